//! Tests of using a node's handle without an async runtime, and of its event stream.

use std::ops::Range;

use bytes::{Bytes, BytesMut};
use coracle::snapshot::{Restore, SnapshotBuffer, SnapshotError, SnapshotStream};
use coracle::status::ClusterEvent;
use coracle::{
    App, Apply, Config, Consistency, Kind, Node, NodeBuilder, NodeHandle, ShardId, StateMachine,
};
use futures_util::StreamExt;

use crate::embedding::cluster::Cluster;
use crate::support::wait::{self, SOON};

/// Replies with the number of entries applied before.
#[derive(Default)]
struct Count {
    entries: u64,
    buffer: SnapshotBuffer,
}

impl StateMachine for Count {
    fn apply(&mut self, _entry: Apply<'_>, reply: &mut BytesMut) {
        reply.extend_from_slice(&self.entries.to_be_bytes());
        self.entries += 1;
    }

    fn query(&self, _request: &Bytes, reply: &mut BytesMut) {
        reply.extend_from_slice(&self.entries.to_be_bytes());
    }

    fn snapshot(&mut self) -> Result<Box<dyn SnapshotStream>, SnapshotError> {
        self.buffer.stream(self.entries.to_be_bytes().to_vec())
    }

    fn restore(&mut self, part: Restore<'_>) -> Result<(), SnapshotError> {
        if let Some(bytes) = self.buffer.take(part)? {
            self.entries = u64::from_be_bytes(bytes.try_into().unwrap());
        }
        Ok(())
    }
}

fn counting(config: Config) -> NodeBuilder {
    let count = Kind::bytes(|_| Count::default()).without_sessions();
    let app = App::new().fixed("count", count, config.shards);
    Node::for_app(config, &app)
}

#[test]
fn many_payloads_are_applied_in_their_order_and_events_come_as_a_stream() {
    let mut cluster = Cluster::new(1, 4);
    cluster.start(0, counting);
    let handle = cluster.node(0);
    let shard = handle.shard_of(b"{user7}.name");
    assert_eq!(shard, handle.shard_of(b"{user7}.mail"));
    wait::until("a leader", SOON, || {
        let outcome = handle.propose(shard, "first").wait();
        outcome
            .inspect_err(|error| assert!(error.is_retryable(), "{error}"))
            .map_err(|error| error.to_string())
    });
    let answers = ["a", "b", "c"]
        .map(|it| handle.propose(shard, it))
        .into_iter()
        .map(|it| it.wait().unwrap());
    let replies: Vec<Bytes> = answers.map(|answer| answer.reply).collect();
    assert_eq!(replies, [1_u64, 2, 3].map(|count| Bytes::copy_from_slice(&count.to_be_bytes())));
    let now = handle.query(shard, "", Consistency::Linearizable).wait().unwrap();
    assert_eq!(now, 4_u64.to_be_bytes()[..]);

    let events = handle.subscribe().unwrap();
    let index = handle.snapshot(shard).wait().unwrap();
    let wanted = ClusterEvent::SnapshotTaken { shard, index };
    let mut taken = events.filter(|event| std::future::ready(*event == wanted)).boxed();
    assert_eq!(futures_executor::block_on(taken.next()), Some(wanted.clone()));
}

#[test]
fn entries_stay_in_memory_only_while_a_follower_lacks_them() {
    let mut cluster = Cluster::new(3, 1);
    // Write on every poll, because a quiescent shard frees its entries anyway.
    let write_until = |cluster: &Cluster, bytes: usize, wanted: Range<u64>| {
        wait::until("the memory of the leader", SOON, || {
            let takes = |node: &NodeHandle| node.propose(ShardId(0), vec![0; bytes]).wait().is_ok();
            let leader = cluster.handles().into_iter().find(takes).ok_or("no leader")?;
            let held = futures_executor::block_on(leader.status())[0].counters.log_memory_bytes;
            wanted.contains(&held).then_some(()).ok_or(format!("{held} bytes"))
        });
    };
    cluster.start_all(counting);
    write_until(&cluster, 1, 0..u64::MAX);
    for node in cluster.handles() {
        wait::until("the first entry", SOON, || {
            let count = node.query(ShardId(0), "", Consistency::Stale).wait();
            count.ok().filter(|count| count[..] != [0; 8]).ok_or("not applied".to_owned())
        });
    }
    cluster.stop(2);
    write_until(&cluster, 512 << 10, 4 << 20..u64::MAX);
    cluster.start(2, counting);
    write_until(&cluster, 1, 0..2 << 20);
}
