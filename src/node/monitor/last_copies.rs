//! Keeps a member in the cluster while it may have the last intact copy of a shard.

use std::thread;
use std::time::Instant;

use coracle_base::NodeId;
use coracle_health::Report;
use futures_channel::oneshot;

use super::exchange::observe_cluster;
use super::sample::Sample;
use crate::limits::{REMOVAL_POLL_PAUSE_MAX, REMOVAL_SILENCE_MAX};
use crate::node::NodeHandle;

const NEEDED: &str = "the node has left a shard whose only voter cannot read or save its data (see \
    coraclectl health); to remove the node anyway, stop it first and keep its files";

const UNCONFIRMED: &str = "the node may have the last intact copy of a shard, and it or the shard's \
    only voter does not answer (see coraclectl health); try again, or stop the node first and keep \
    its files";

/// Whether a leaving node's data is needed, according to the reports.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Need {
    Spare,
    Needed,
    /// A voter is reading its own copy.
    Checking,
    /// No voter is known to read. Has the number of replicas that wait for one, if the node has said.
    Unconfirmed(Option<usize>),
}

/// Waits until the only voters of the shards that member `id` has left have read their data. A member
/// that is down can always be removed.
pub(in crate::node) async fn wait_until_spare(
    node: &NodeHandle,
    id: NodeId,
) -> Result<(), &'static str> {
    let (node, (answer, result)) = (node.clone(), oneshot::channel());
    let poll = move || {
        let mut pause = REMOVAL_POLL_PAUSE_MAX / 64;
        let (mut fewest, mut last_progress) = (usize::MAX, Instant::now());
        while !answer.is_canceled() {
            let result = match observe(&node, id) {
                Need::Spare => Some(Ok(())),
                Need::Needed => Some(Err(NEEDED)),
                Need::Checking => {
                    last_progress = Instant::now();
                    None
                }
                Need::Unconfirmed(count) => {
                    if let Some(count) = count.filter(|it| *it < fewest) {
                        (fewest, last_progress) = (count, Instant::now());
                    }
                    (last_progress.elapsed() >= REMOVAL_SILENCE_MAX).then_some(Err(UNCONFIRMED))
                }
            };
            if let Some(result) = result {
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

fn observe(node: &NodeHandle, id: NodeId) -> Need {
    let sample = Sample::take(node, false);
    if !sample.members.iter().any(|it| it.record.id == id && (it.up || id == sample.node)) {
        return Need::Spare;
    }
    decide(&Vec::from_iter(observe_cluster(node, &sample).reports.into_values().flatten()), id)
}

/// Any report may be missing, so only that of the leaving node can show that nothing is needed.
fn decide(reports: &[Report], id: NodeId) -> Need {
    let cores = reports.iter().flat_map(|report| &report.cores);
    let own = reports.iter().find(|it| it.node == id.0 && !it.cores.iter().any(|it| it.is_hung));
    let waiting = own.map(|it| it.cores.iter().map(|it| it.unreleased_replicas).sum::<usize>());
    match cores.filter_map(|core| core.needed_nodes.get(&id.0).copied()).max() {
        Some(true) => Need::Needed,
        Some(false) => Need::Checking,
        None if waiting == Some(0) => Need::Spare,
        None => Need::Unconfirmed(waiting),
    }
}

#[cfg(test)]
mod tests {
    use coracle_health::CoreReport;

    use super::*;

    #[test]
    fn a_missing_report_holds_up_a_removal_only_if_a_copy_may_be_needed() {
        let decide = |node, unreleased_replicas, is_hung| {
            let cores = vec![CoreReport { unreleased_replicas, is_hung, ..CoreReport::default() }];
            decide(&[Report { node, cores, ..Report::default() }], NodeId(2))
        };
        assert_eq!(decide(2, 0, false), Need::Spare);
        assert_eq!(decide(2, 1, false), Need::Unconfirmed(Some(1)));
        assert_eq!(decide(2, 0, true), Need::Unconfirmed(None));
        assert_eq!(decide(1, 0, false), Need::Unconfirmed(None));
    }
}
