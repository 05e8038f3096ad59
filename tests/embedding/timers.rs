//! Tests of hooks and timers across leader changes and quiescence, on in-process nodes with real
//! logs and connections.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use bytes::{BufMut, Bytes, BytesMut};
use coracle::sessions::{Entry as SessionEntry, SessionId, SessionReply};
use coracle::timers::{Entry, TimerReply};
use coracle::{
    Apply, Consistency, HookCall, HookTimes, LeaderHook, Node, NodeHandle, Sessions, ShardId,
    StateMachine, Timers,
};
use coracle_engine::core::CoreCounters;
use futures_executor::block_on;

use crate::embedding::cluster::{Cluster, until};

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

fn start(beat: Option<Duration>) -> Cluster {
    let mut cluster = Cluster::new(3, 2);
    let machine = move |_| {
        Box::new(Timers::new(Journal { lines: Vec::new(), beat })) as Box<dyn StateMachine>
    };
    cluster.start_all(|config| Node::builder(config, machine));
    cluster
}

/// Proposes to the current leader.
fn propose(nodes: &[NodeHandle], payload: &Bytes) -> Bytes {
    propose_with(nodes, || payload.clone())
}

/// As [`propose`], with a new payload for each attempt.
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
    assert!(matches!(reply, Ok(TimerReply::Set(_))), "{reply:?}");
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

/// Returns the sum of a counter over all cores.
fn sum(nodes: &[NodeHandle], counter: impl Fn(CoreCounters) -> u64) -> u64 {
    let status = |node: &NodeHandle| block_on(node.status());
    nodes.iter().flat_map(status).map(|core| counter(core.counters)).sum()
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

/// Sessions get the time only from the leader's hook.
#[test]
fn sessions_expire_without_anybody_telling_the_time() {
    let mut cluster = Cluster::new(3, 2);
    let machine = |_| {
        let journal = Journal { lines: Vec::new(), beat: None };
        Box::new(Sessions::new(journal)) as Box<dyn StateMachine>
    };
    cluster.start_all(|config| Node::builder(config, machine));
    let nodes = cluster.handles();
    let ask =
        |entry: SessionEntry| SessionReply::decode(&propose(&nodes, &entry.encode())).unwrap();
    let SessionReply::Opened { limits, .. } = ask(SessionEntry::Open) else { panic!("no session") };
    let limits = coracle::sessions::SessionLimits { idle_timeout_ms: 200, ..limits };
    assert_eq!(ask(SessionEntry::Configure(limits)), SessionReply::Done);
    let SessionReply::Opened { session, .. } = ask(SessionEntry::Open) else {
        panic!("no session")
    };
    // Using the session would keep it alive, so it is checked only once, at the end. Here, check
    // the reply for an id that does not exist.
    let other = SessionId(session.0 + 1);
    assert_eq!(ask(SessionEntry::Close { session: other }), SessionReply::UnknownSession);
    // Ticks every 20 ms keep the shard from quiescing. They stop when no session is left.
    until("ticks", || (sum(&nodes, |counters| counters.hook_calls) >= 2).then_some(()));
    until("sleep", || (sum(&nodes, |counters| counters.shards_awake) == 0).then_some(()));
    assert_eq!(ask(SessionEntry::Close { session }), SessionReply::UnknownSession);
}
