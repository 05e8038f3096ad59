//! Tests of the `Timers` wrapper: leader changes, quiescence, and the layers and hooks around it.

use std::assert_matches;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use bytes::{Buf, BufMut, Bytes, BytesMut};
use coracle::error::ClientError;
use coracle::hook::{HookCall, HookTimes, LeaderHook};
use coracle::status::Layer;
use coracle::testing::MemoryCluster;
use coracle::timers::{Entry, TimerReply, Timers};
use coracle::{App, Apply, Consistency, Error, Kind, NodeHandle, NodeId, ShardId, StateMachine};
use futures_executor::block_on;

use crate::embedding::cluster::{Cluster, open, until};
use crate::embedding::machines::{Counter, counter};
use crate::embedding::session_expiry::sum;
use crate::embedding::versions::bytes::{FORGETFUL, NEW, total};

const SHARD: ShardId = ShardId(1);

/// Stores every payload as a line. Its leader hook proposes "beat" at the interval `beat`.
struct Journal {
    lines: Vec<u8>,
    beat: Option<Duration>,
}

impl StateMachine for Journal {
    fn apply(&mut self, entry: Apply<'_>, _: &mut BytesMut) {
        self.lines.put_slice(entry.payload);
        self.lines.push(b'\n');
    }

    fn query(&self, _: &Bytes, reply: &mut BytesMut) {
        reply.put_slice(&self.lines);
    }

    fn hook(&self) -> Option<&dyn LeaderHook> {
        Some(self)
    }
}

impl LeaderHook for Journal {
    fn times(&self) -> HookTimes {
        HookTimes { every: self.beat, ..HookTimes::NEVER }
    }

    fn call(&self, call: HookCall) -> Vec<Bytes> {
        assert!(call.interval);
        vec![Bytes::from_static(b"beat")]
    }
}

fn unix_ms() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_millis() as u64
}

/// Returns an application whose shards have timers, and no sessions.
fn timed<M: StateMachine + 'static>(
    shards: u32,
    make: impl Fn() -> M + Send + Sync + 'static,
) -> App {
    App::new().fixed("timed", Kind::bytes(move |_| Timers::new(make())).without_sessions(), shards)
}

fn start(beat: Option<Duration>) -> Cluster {
    let mut cluster = Cluster::new(3, 2);
    cluster.start_app(&timed(2, move || Journal { lines: Vec::new(), beat }));
    cluster
}

/// Proposes to the current leader, with a new payload for each attempt.
fn propose_with(nodes: &[NodeHandle], mut payload: impl FnMut() -> Bytes) -> Bytes {
    until("a proposal", || {
        nodes.iter().find_map(|node| {
            let pending = node.propose(SHARD, payload());
            block_on(pending).ok().map(|committed| committed.reply)
        })
    })
}

/// Sets a timer and returns its line. Each attempt has its own line, because an attempt that fails
/// during an election may still set a timer.
fn set(nodes: &[NodeHandle], in_ms: u64, name: &str) -> String {
    let (at_ms, mut attempt, mut line) = (unix_ms() + in_ms, 0, String::new());
    let reply = propose_with(nodes, || {
        attempt += 1;
        line = format!("{name}, attempt {attempt}");
        Entry::Set { at_ms, payload: line.clone().into() }.encode()
    });
    let reply = TimerReply::decode(&reply);
    assert_matches!(reply, Ok(TimerReply::Set(_)));
    line
}

/// Returns how often `line` was applied, according to the leader.
fn count(nodes: &[NodeHandle], line: &str) -> usize {
    let all = until("a read", || {
        nodes
            .iter()
            .find_map(|node| block_on(node.query(SHARD, "", Consistency::Linearizable)).ok())
    });
    all.split(|byte| *byte == b'\n').filter(|found| *found == line.as_bytes()).count()
}

fn hand_over(nodes: &[NodeHandle]) {
    until("a transfer", || {
        nodes.iter().find_map(|node| block_on(node.transfer_leadership(SHARD, None)).ok())
    });
}

#[test]
fn timers_fire_once_and_hooks_go_on_while_leaders_change() {
    let cluster = start(Some(Duration::from_millis(20)));
    let nodes = cluster.handles();
    let mut lines = Vec::new();
    for number in 0..30 {
        lines.push(set(&nodes, number * 20, &format!("timer {number}")));
        if number % 10 == 5 {
            hand_over(&nodes);
        }
    }
    for line in &lines {
        until(line, || (count(&nodes, line) > 0).then_some(()));
    }
    hand_over(&nodes);
    let before = count(&nodes, "beat");
    until("beats", || (count(&nodes, "beat") > before + 3).then_some(()));
    for line in &lines {
        assert_eq!(count(&nodes, line), 1);
    }
}

#[test]
fn a_shard_sleeps_until_its_next_timer_is_due() {
    let cluster = start(None);
    let nodes = cluster.handles();
    let awake = |nodes: &[NodeHandle]| sum(nodes, |counters| counters.shards_awake);
    let late = set(&nodes, 3_600_000, "in an hour");
    until("sleep", || (awake(&nodes) == 0).then_some(()));
    // The delay lets all replicas quiesce before the timer is due. On a slow machine they may not,
    // which is not a failure.
    let soon = set(&nodes, 3_000, "soon");
    until("a timer of a quiescent shard", || (count(&nodes, &soon) > 0).then_some(()));
    until("sleep", || (awake(&nodes) == 0).then_some(()));
    assert_eq!((count(&nodes, &soon), count(&nodes, &late)), (1, 0));
}

#[test]
fn timers_fire_in_a_cluster_in_memory() {
    let cluster = MemoryCluster::for_app(&timed(1, Counter::default)).unwrap();
    let (client, shard) = (cluster.client(), ShardId(0));
    let set = Entry::Set { at_ms: unix_ms() + 50, payload: Bytes::new() }.encode();
    client.propose(shard, set).wait().unwrap();
    let count = || client.query(shard, "", Consistency::Linearizable).wait().unwrap().get_u64();
    until("the timer", || (count() == 1).then_some(()));
}

#[test]
fn a_payload_that_the_timers_drop_is_not_acknowledged() {
    let timed = Kind::bytes(|_| Timers::new(Counter::default()));
    let app = App::new().fixed("counter", counter(), 1).fixed("timed", timed, 1);
    let cluster = MemoryCluster::builder().nodes(1).start_app(&app).unwrap();
    let client = cluster.client();
    assert_eq!(client.layers(SHARD).wait(), Ok(Some(vec![Layer::Sessions, Layer::Timers])));
    let error = open::<Bytes>(&client, SHARD).write("+1").wait().unwrap_err();
    assert!(
        matches!(&error, Error::NotApplied(ClientError::Rejected(why)) if why.contains("has timers")),
        "{error}"
    );
}

#[test]
fn a_timer_that_the_program_cannot_read_waits_for_one_that_can() {
    let (node, shard) = (NodeId(1), ShardId(0));
    let program = |release| timed(1, move || total(release));
    let cluster = MemoryCluster::builder().nodes(1).start_app(&program(NEW)).unwrap();
    let propose = |entry: Entry| {
        let committed = cluster.client_of(node).unwrap().propose(shard, entry.encode()).wait();
        committed.map(|it| TimerReply::decode(&it.reply).unwrap())
    };
    let at_ms = 1 << 50;
    let Ok(TimerReply::Set(timer)) = propose(Entry::Set { at_ms, payload: "1".into() }) else {
        panic!()
    };
    cluster.snapshot(shard).unwrap();
    cluster.upgrade(node, &program(FORGETFUL)).unwrap();
    assert!(propose(Entry::Fire { timer, now_ms: at_ms }).unwrap_err().outcome_is_unknown());
    cluster.upgrade(node, &program(NEW)).unwrap();
    assert_eq!(propose(Entry::Plain("1".into())), Ok(TimerReply::Applied(vec![0, 0, 0, 6].into())));
}

/// The store's client did not add the header of the timers that clients set.
#[cfg(feature = "store")]
#[test]
fn the_built_in_commands_work_in_a_store_with_timers() {
    use coracle::Store;

    let cluster =
        MemoryCluster::for_app(&App::new().fixed("s", Store::new().with_timers(), 1)).unwrap();
    let store = cluster.client().shard::<Store>(0).wait().unwrap();
    let puts = Vec::from_iter((0..100).map(|number| store.put("key", [number])));
    puts.into_iter().for_each(|put| put.wait().unwrap());
    assert_eq!(store.read("key").wait().unwrap().unwrap(), [99][..]);
}
