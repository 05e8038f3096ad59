//! Tests that idle sessions expire, and that their shard then becomes quiescent.

use coracle::sessions::{Entry, SessionId, SessionReply};
use coracle::status::CoreCounters;
use coracle::{App, NodeHandle};
use futures_executor::block_on;

use crate::embedding::client::SHARD;
use crate::embedding::cluster::{Cluster, until};
use crate::embedding::machines::counter;

/// Returns the sum of a counter over all cores.
pub fn sum(nodes: &[NodeHandle], counter: impl Fn(CoreCounters) -> u64) -> u64 {
    let status = |node: &NodeHandle| block_on(node.status());
    nodes.iter().flat_map(status).map(|core| counter(core.counters)).sum()
}

/// Sessions get the time only from the leader's hook.
#[test]
fn sessions_expire_without_anybody_telling_the_time() {
    let mut cluster = Cluster::new(3, 2);
    cluster.start_app(&App::new().fixed("counter", counter(), 2));
    let nodes = cluster.handles();
    let ask = |entry: Entry| {
        let propose = |node: &NodeHandle| node.propose(SHARD, entry.encode()).wait().ok();
        let committed = until("a proposal", || nodes.iter().find_map(propose));
        SessionReply::decode(&committed.reply).unwrap()
    };
    let SessionReply::Opened { limits, .. } = ask(Entry::Open) else { panic!("no session") };
    let limits = coracle::sessions::SessionLimits { idle_timeout_ms: 200, ..limits };
    assert_eq!(ask(Entry::Configure(limits)), SessionReply::Done);
    let SessionReply::Opened { session, .. } = ask(Entry::Open) else { panic!("no session") };
    // Using the session would keep it alive, so it is checked only once, at the end. Here, check
    // the reply for an id that does not exist.
    let other = SessionId(session.0 + 1);
    assert_eq!(ask(Entry::Close { session: other }), SessionReply::UnknownSession);
    // Ticks every 20 ms keep the shard from quiescing. They stop when no session is left.
    until("ticks", || (sum(&nodes, |counters| counters.hook_calls) >= 2).then_some(()));
    until("sleep", || (sum(&nodes, |counters| counters.shards_awake) == 0).then_some(()));
    assert_eq!(ask(Entry::Close { session }), SessionReply::UnknownSession);
}
