//! Tests of reading a feed in batches and from a chosen replica, and of feeds that fill up.

use std::assert_matches;
use std::time::Duration;

use coracle::internals::unchecked_shard;
use coracle::logs::WhenFull;
use coracle::status::MachineIssue;
use coracle::testing::MemoryCluster;
use coracle::{
    App, Consistency, Context, Emits, EventBatch, Kind, Log, Machine, Node, NodeId, Retention,
    Shard, Start, Tables,
};

use crate::embedding::cluster::Cluster;

type Records = Vec<(u64, Vec<u8>)>;

fn app() -> App {
    App::new().fixed("log", Log::new(), 1)
}

/// Appends ten records of 1,000 bytes.
fn fill(log: &Shard<Log>) -> Records {
    (0..10_u8).map(|n| vec![n; 1000]).map(|it| (log.write(&it).wait().unwrap(), it)).collect()
}

fn records(batch: &EventBatch<Log>) -> Records {
    batch.slices().map(|(number, bytes)| (number, bytes.to_vec())).collect()
}

#[test]
fn a_batch_keeps_its_limit_and_says_where_to_continue() {
    let cluster = MemoryCluster::for_app(&app()).unwrap();
    let log = cluster.client().shard::<Log>(0).wait().unwrap();
    let written = fill(&log);
    for (max_bytes, most) in [(1, 1), (3500, 3), (usize::MAX, 10)] {
        let (mut start, mut read) = (Start::First, Records::new());
        while read.len() < written.len() {
            let batch = log.read_batch(start, max_bytes).wait().unwrap();
            assert!((1..=most).contains(&batch.len()), "{batch:?}");
            read.extend(records(&batch));
            let end = batch.end();
            assert_eq!(batch.last().unwrap().unwrap().position(), end);
            start = end.into();
        }
        assert_eq!(read, written);
        assert!(log.read_batch(start, max_bytes).wait().unwrap().is_empty());
    }
}

#[test]
fn a_stream_mixes_events_and_batches_without_a_gap() {
    let cluster = MemoryCluster::for_app(&app()).unwrap();
    let log = cluster.client().shard::<Log>(0).wait().unwrap();
    let written = fill(&log);
    let mut events = log.follow(Start::First).wait().unwrap().max_bytes(3500);
    let first = futures_executor::block_on(events.next()).unwrap().unwrap();
    let mut read = vec![(first.number, first.value.to_vec())];
    while read.len() < written.len() {
        let batch = events.blocking_next_batch().unwrap().unwrap();
        assert!((1..=3).contains(&batch.len()), "{batch:?}");
        read.extend(records(&batch));
    }
    assert_eq!(read, written);
}

#[test]
fn a_replica_can_be_followed_without_the_other_nodes() {
    let mut cluster = Cluster::new(2, 1);
    let client = cluster.start_all(|config| Node::for_app(config, &app()));
    let log = client.shard::<Log>(0).wait().unwrap();
    let numbers = Vec::from_iter(fill(&log).iter().map(|it| it.0));
    let leader = cluster.leader(log.id());
    let client = cluster.node(1 - leader).client().connect().wait().unwrap();
    let own = client.shard::<Log>(0).wait().unwrap().with_consistency(Consistency::Stale);
    let followed = || {
        let events = own.follow(Start::First).wait().unwrap().blocking();
        Vec::from_iter(events.take(numbers.len()).map(|it| it.unwrap().number))
    };
    assert_eq!(followed(), numbers);
    cluster.stop(leader);
    assert_eq!(followed(), numbers);
}

#[test]
fn a_batch_reports_each_unreadable_event_with_its_number() {
    let cluster = MemoryCluster::for_app(&app()).unwrap();
    let log = cluster.client().shard::<Log>(0).wait().unwrap();
    let numbers = Vec::from_iter(fill(&log).iter().map(|it| it.0));
    let misread = unchecked_shard::<super::ledger::Ledger>(cluster.client(), log.id());
    let batch = misread.read_batch(Start::First, usize::MAX).wait().unwrap();
    let reported = batch.map(|event| match event {
        Err(coracle::Error::UnreadableEvent { number, .. }) => number,
        other => panic!("{other:?}"),
    });
    assert_eq!(Vec::from_iter(reported), numbers);
}

/// Emits an event of the given size. It may repeat the command every second.
#[derive(Default, serde::Serialize, serde::Deserialize)]
struct Beacon {}

impl Emits for Beacon {
    type Event = String;
}

impl Machine for Beacon {
    type Command = (usize, bool);
    type Query = ();
    type Reply = ();
    type Error = String;

    fn apply(&mut self, cx: &mut Context<Self>, command: (usize, bool)) -> Result<(), String> {
        let (bytes, repeats) = command;
        if repeats {
            cx.after(Duration::from_secs(1), &command)?;
        }
        Ok(cx.emit(&"x".repeat(bytes))?)
    }

    fn query(&self, _: &Tables, (): ()) -> Result<(), String> {
        Ok(())
    }
}

fn start_beacon(kind: Kind) -> (MemoryCluster, Shard<Beacon>) {
    let app = App::new().fixed("beacon", kind, 1);
    let cluster = MemoryCluster::builder().nodes(1).start_app(&app).unwrap();
    cluster.pause_time().unwrap();
    let shard = cluster.client().shard(0).wait().unwrap();
    (cluster, shard)
}

#[test]
fn a_stored_position_holds_its_events_and_health_names_its_reader() {
    let (cluster, shard) = start_beacon(Kind::of::<Beacon>());
    let refusal = shard.store_position("mailer", 2).wait().unwrap_err();
    assert!(refusal.to_string().contains("beyond the end"), "{refusal}");
    shard.store_position("mailer", 1).wait().unwrap();
    // The leader's first tick puts the retention into effect.
    cluster.advance(Duration::from_secs(2)).unwrap();
    // A program that changes one part of the retention sends the others back as it has read them.
    let reported = shard.feed_info().wait().unwrap().retention;
    shard.set_retention(reported).wait().unwrap();
    for _ in 0..18 {
        shard.write(&(1_000_000, false)).wait().unwrap();
    }
    assert_eq!(shard.feed_info().wait().unwrap().first.0, 1);
    assert_matches!(
        &cluster.issues(NodeId(1)).unwrap()[..],
        [MachineIssue::ReaderBehind { reader, .. }] if reader == "mailer"
    );

    shard.remove_position("mailer").wait().unwrap();
    assert!(shard.feed_info().wait().unwrap().bytes <= 16 << 20);
    assert_eq!(cluster.issues(NodeId(1)).unwrap(), []);
}

#[test]
fn health_reports_timers_that_wait() {
    let retention = Retention::new().max_bytes(100).when_full(WhenFull::Refuse);
    let (cluster, shard) = start_beacon(Kind::of::<Beacon>().retention(retention));
    let is_late = || {
        let issues = cluster.issues(NodeId(1)).unwrap();
        issues.iter().any(|issue| matches!(issue, MachineIssue::TimersLate { .. }))
    };
    shard.write(&(100, true)).wait().unwrap();
    assert!(!is_late());
    for _ in 0..15 {
        cluster.advance(Duration::from_secs(1)).unwrap();
    }
    assert!(is_late());
    shard.set_retention(Retention::new()).wait().unwrap();
    cluster.advance(Duration::from_secs(2)).unwrap();
    assert!(!is_late());
}
