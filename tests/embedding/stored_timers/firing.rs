//! Tests of the timers that clients have set: leader changes, quiescence, and the layers and hooks around it.

use std::assert_matches;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use bytes::{BufMut, Bytes, BytesMut};
use coracle::error::ClientError;
use coracle::hook::{HookCall, HookTimes, LeaderHook};
use coracle::{App, Apply, Consistency, Kind, NodeHandle, ShardId, StateMachine};
use coracle_shard::machine::layers::timers::{Entry, TimerReply};
use futures_executor::block_on;

use super::{record_alone, write_record};
use crate::embedding::cluster::{Cluster, open, until};
use crate::embedding::machines::counter;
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

fn app(kind: impl Into<Kind>) -> App {
    App::new().fixed("timed", kind, 2)
}

/// Starts `nodes` whose records give these `layers` to [`SHARD`].
fn start_with_layers(nodes: u16, app: &App, layers: &[&str]) -> Cluster {
    let mut cluster = Cluster::new(nodes, 2);
    record_alone(&mut cluster, app);
    for config in &cluster.configs {
        write_record(config, &[SHARD], layers);
    }
    cluster.start_app(app);
    cluster
}

fn start(beat: Option<Duration>) -> Cluster {
    let journal = Kind::bytes(move |_| Journal { lines: Vec::new(), beat });
    start_with_layers(3, &app(journal.without_sessions()), &["timers"])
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
fn a_payload_that_the_timers_drop_is_not_acknowledged() {
    let cluster = start_with_layers(1, &app(counter()), &["sessions", "timers"]);
    let (client, shard) = (cluster.client(), open::<Bytes>(&cluster.client(), SHARD));
    let entry = coracle::sessions::Entry::Plain("+1".into()).encode();
    let error = client.propose(SHARD, entry).wait().unwrap_err();
    assert_matches!(&error, ClientError::Rejected(why) if why.contains("has timers"));
    let error = shard.write_with_id("id", "+1").wait().unwrap_err();
    assert!(error.to_string().contains("without a request id"), "{error}");
    assert_eq!(shard.write("+1").wait().unwrap(), 1_u64.to_be_bytes()[..]);
}

#[test]
fn a_timer_that_the_program_cannot_read_waits_for_one_that_can() {
    let program = |release| app(Kind::bytes(move |_| total(release)).without_sessions());
    let mut cluster = start_with_layers(1, &program(NEW), &["timers"]);
    let propose = |cluster: &Cluster, entry: Entry| {
        let committed = cluster.client().propose(SHARD, entry.encode()).wait();
        committed.map(|it| TimerReply::decode(&it.reply).unwrap())
    };
    let at_ms = 1 << 50;
    let Ok(TimerReply::Set(timer)) = propose(&cluster, Entry::Set { at_ms, payload: "1".into() })
    else {
        panic!()
    };
    cluster.node(0).snapshot(SHARD).wait().unwrap();
    cluster.start_app(&program(FORGETFUL));
    assert!(
        propose(&cluster, Entry::Fire { timer, now_ms: at_ms }).unwrap_err().outcome_is_unknown()
    );
    cluster.start_app(&program(NEW));
    assert_eq!(
        propose(&cluster, Entry::Plain("1".into())),
        Ok(TimerReply::Applied(vec![0, 0, 0, 6].into()))
    );
}

/// The store's client did not add the header of the timers that clients set.
#[cfg(feature = "store")]
#[test]
fn the_built_in_commands_work_in_a_store_with_timers() {
    use coracle::Store;

    let layers = ["sessions-over-old-log", "timers", "durable"];
    let cluster = start_with_layers(2, &app(Store::new()), &layers);
    let store = open::<Store>(&cluster.client(), SHARD);
    let puts = Vec::from_iter((0..100).map(|number| store.put("key", [number])));
    puts.into_iter().for_each(|put| put.wait().unwrap());
    assert_eq!(store.read("key").wait().unwrap().unwrap(), [99][..]);
}
