//! Tests of a client's batches, producers and ordered proposals.

use coracle::batch::Replies;
use coracle::bytes::{Buf, BufMut, Bytes, BytesMut};
use coracle::error::{BatchError, ClientError};
use coracle::limits::PAYLOAD_BYTES_MAX;
use coracle::sessions::{Entry, SessionLimits};
use coracle::snapshot::{Restore, SnapshotBuffer, SnapshotError, SnapshotStream};
use coracle::{App, Apply, Batch, Kind, Node, ShardId, StateMachine};

use crate::embedding::client::SHARD;
use crate::embedding::cluster::{Cluster, Fixture, open};
use crate::embedding::machines::plain_counter;
use crate::support::wait::{self, SOON};

/// Counts all commands, and the out-of-order ones, whose payload differs from their position.
#[derive(Default)]
pub struct Sequence([u64; 2], SnapshotBuffer);

impl StateMachine for Sequence {
    fn apply(&mut self, entry: Apply<'_>, _: &mut BytesMut) {
        self.0[1] += u64::from(entry.payload[..] != self.0[0].to_le_bytes());
        self.0[0] += 1;
    }

    fn query(&self, _: &Bytes, reply: &mut BytesMut) {
        self.0.iter().for_each(|number| reply.put_u64(*number));
    }

    fn snapshot(&mut self) -> Result<Box<dyn SnapshotStream>, SnapshotError> {
        self.1.stream(self.0.map(u64::to_be_bytes).concat())
    }

    fn restore(&mut self, part: Restore<'_>) -> Result<(), SnapshotError> {
        if let Some(mut image) = self.1.take(part)?.map(Bytes::from) {
            self.0 = [image.get_u64(), image.get_u64()];
        }
        Ok(())
    }
}

fn sequence() -> Kind {
    Kind::bytes(|_| Sequence::default())
}

fn counts(client: &coracle::Client, shard: ShardId) -> [u64; 2] {
    let mut reply = open::<Bytes>(client, shard).read("").wait().unwrap();
    [reply.get_u64(), reply.get_u64()]
}

#[test]
fn batches_have_replies_and_limits() {
    let Fixture { client, .. } = &Fixture::start(1, plain_counter());
    let propose = |batch| client.propose_batch(SHARD, batch).wait();
    assert_eq!(propose(Batch::new()), Err(BatchError::Empty));
    let large = |count| std::iter::repeat_n(vec![0; 1_000_000], count).collect::<Batch>();
    assert!(matches!(propose(large(5)), Err(BatchError::TooLarge { .. })));
    let applied = propose(large(4).with_replies(Replies::All)).unwrap();
    assert!(applied.replies.iter().map(|mut reply| reply.get_u64()).eq(1..=4));
    let mut producer = open::<Bytes>(client, SHARD).producer();
    producer.blocking_send("x").unwrap();
    assert_eq!(producer.blocking_flush().unwrap_err().cause, ClientError::NoSessions(SHARD));
}

#[test]
fn an_interrupted_batch_reports_its_applied_commands() {
    struct Fragile;

    impl StateMachine for Fragile {
        fn apply(&mut self, entry: Apply<'_>, reply: &mut BytesMut) {
            assert_ne!(entry.payload, "stone");
            reply.put_slice(entry.payload);
        }

        fn query(&self, _: &Bytes, _: &mut BytesMut) {}
    }

    let Fixture { client, .. } = &Fixture::start(1, Kind::bytes(|_| Fragile).without_sessions());
    let batch = ["a", "b", "stone", "c"].into_iter().collect::<Batch>().with_replies(Replies::All);
    let error = client.propose_batch(SHARD, batch).wait().unwrap_err();
    let BatchError::Interrupted { applied, cause } = error else { panic!("{error:?}") };
    assert_eq!(applied.replies.iter_shared().collect::<Vec<_>>(), ["a", "b"]);
    assert!(applied.count == 2 && cause.outcome_is_unknown(), "{applied:?}, {cause}");
}

#[test]
fn a_producer_needs_no_flush_and_renews_its_session() {
    let Fixture { client, .. } = &Fixture::start(1, sequence());
    let limits = SessionLimits { sessions: 1, ..SessionLimits::default() };
    client.propose(SHARD, Entry::Configure(limits).encode()).wait().unwrap();
    let mut producer = open::<Bytes>(client, SHARD).producer();
    let refused = producer.blocking_send(vec![0; PAYLOAD_BYTES_MAX]).unwrap_err();
    assert!(matches!(refused.cause, ClientError::TooLarge { .. }));
    for number in 0..3_u64 {
        producer.blocking_send(number.to_le_bytes()).unwrap();
        wait::until("the acknowledgement", SOON, || {
            (producer.acknowledged() > number).then_some(()).ok_or(String::new())
        });
        client.propose(SHARD, Entry::Open.encode()).wait().unwrap();
    }
    producer.blocking_send(3_u64.to_le_bytes()).unwrap();
    drop(producer);
    wait::until("the last command", SOON, || {
        (counts(client, SHARD) == [4, 0]).then_some(()).ok_or(String::new())
    });
}

/// Unlike a killed leader, a leader that stops gracefully transfers leadership and refuses
/// proposals in the meantime.
#[test]
fn order_holds_while_leaders_stop_and_restart() {
    let total: u64 = 7500;
    let app = App::new().fixed("sequence", sequence(), 2);
    let (mut cluster, build) = (Cluster::new(3, 2), |config| Node::for_app(config, &app));
    let client = cluster.start_all(build);
    let [first, second] = [SHARD, ShardId(1)].map(|shard| open::<Bytes>(&client, shard));
    let (mut producer, mut calls) = (first.producer().max_in_flight(1024), Vec::new());
    for round in 0..6 {
        for number in total * round / 6..total * (round + 1) / 6 {
            producer.blocking_send(number.to_le_bytes()).unwrap();
        }
        let once = |number: u64| second.write(number.to_le_bytes());
        calls.extend((round * 1500..(round + 1) * 1500).map(once));
        if round < 5 {
            cluster.start(cluster.leader(SHARD), build);
        }
    }
    producer.blocking_flush().unwrap();
    calls.into_iter().for_each(|call| drop(call.wait().unwrap()));
    assert_eq!((producer.acknowledged(), counts(&client, SHARD)), (total, [total, 0]));
    assert_eq!(counts(&client, ShardId(1)), [9000, 0]);
}
