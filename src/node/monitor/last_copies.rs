//! Keeps a member in the cluster while it may have the last intact copy of a shard.

use std::thread;

use coracle_engine::NodeId;
use futures_channel::oneshot;

use super::exchange::observe_cluster;
use super::sample::Sample;
use crate::limits::REMOVAL_POLL_PAUSE_MAX;
use crate::node::NodeHandle;

const NEEDED: &str = "the node has left a shard whose only voter cannot read or save its data (see \
    coraclectl health); to remove the node anyway, stop it first and keep its files";

/// Waits until the only voters of the shards that member `id` has left have read their data. A member
/// that is down can always be removed.
pub(in crate::node) async fn wait_until_spare(
    node: &NodeHandle,
    id: NodeId,
) -> Result<(), &'static str> {
    let (node, (answer, result)) = (node.clone(), oneshot::channel());
    let poll = move || {
        let mut pause = REMOVAL_POLL_PAUSE_MAX / 64;
        while !answer.is_canceled() {
            if let Some(result) = decide(&node, id) {
                let _ = answer.send(result);
                return;
            }
            thread::sleep(pause);
            pause = (2 * pause).min(REMOVAL_POLL_PAUSE_MAX);
        }
    };
    // A failure drops the sender.
    drop(thread::Builder::new().name("health".to_owned()).spawn(poll));
    result.await.unwrap_or(Err("a thread cannot be started"))
}

/// Returns `None` while a voter is reading.
fn decide(node: &NodeHandle, id: NodeId) -> Option<Result<(), &'static str>> {
    let sample = Sample::take(node, false);
    if !sample.members.iter().any(|it| it.record.id == id && (it.up || id == sample.node)) {
        return Some(Ok(()));
    }
    let reports = observe_cluster(node, &sample).reports.into_values().flatten();
    let cores = reports.flat_map(|report| report.cores);
    match cores.filter_map(|core| core.needed_nodes.get(&id.0).copied()).max() {
        None => Some(Ok(())),
        Some(has_failed) => has_failed.then_some(Err(NEEDED)),
    }
}
