//! Detects problems in a sample and attaches advice to each.

use coracle_engine::core::CoreMetrics;
use coracle_engine::members::MemberRecord;
use serde::Serialize;

use super::sample::{Sample, behind, led_by};

/// Disk usage of a core, as a percentage of its limit, above which a warning is raised.
const DISK_WARNING_PERCENT: u64 = 85;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Severity {
    /// The node is serving but needs attention.
    Warning,
    /// The node is not fully participating yet. A restart would not help.
    NotReady,
    /// The node needs a restart.
    Failed,
}

#[derive(Debug, Serialize)]
pub(super) struct Problem {
    pub(super) severity: Severity,
    pub(super) text: String,
    advice: &'static str,
}

/// Indicators of whether a node's replicas are participating in their shards.
#[derive(Clone, Copy, Debug, Default)]
struct Participation {
    is_removed: bool,
    leaderless: u64,
    recovering: u64,
    behind: u64,
    stopped: u64,
}

impl Participation {
    fn of(sample: &Sample) -> Self {
        let sum = |count: fn(&CoreMetrics) -> u64| sample.cores().map(count).sum();
        Self {
            is_removed: sample.is_removed,
            leaderless: sum(|core| led_by(core, None)),
            recovering: sum(|core| core.counters.shards_returning),
            behind: sum(behind),
            stopped: sum(|core| core.counters.shards_halted),
        }
    }

    /// Returns the reasons why the node is not ready, that is, why it is not safe to stop another
    /// node.
    fn problems(self) -> Vec<Problem> {
        let problem = |text, advice| Problem { severity: Severity::NotReady, text, advice };
        if self.is_removed {
            let text = "This node was removed from the cluster.".to_owned();
            return vec![problem(text, "Stop it, or add it again with coraclectl add.")];
        }
        let counts = [
            (
                self.leaderless,
                "Shards without a leader",
                "An election takes about a second. If this persists, start the nodes that are down \
                 and check the network.",
            ),
            (
                self.recovering,
                "Replicas that are catching up",
                "They do not vote yet. Wait before you stop another node.",
            ),
            (self.behind, "Replicas that are behind", "Wait before you stop another node."),
            (self.stopped, "Replicas that have stopped", "coraclectl status gives the reason."),
        ];
        let found = counts.into_iter().filter(|(count, ..)| *count > 0);
        found.map(|(count, text, advice)| problem(format!("{text}: {count}."), advice)).collect()
    }
}

/// Returns the problems in `sample`, most severe first.
pub(super) fn problems(sample: &Sample) -> Vec<Problem> {
    let cores = sample.answers.iter().enumerate();
    let mut found: Vec<_> =
        cores.filter_map(|(number, core)| of_core(number, core.as_ref())).collect();
    if let Some(waiting) = &sample.waiting {
        let text = format!("No cluster yet: {waiting}");
        found.push(Problem { severity: Severity::NotReady, text, advice: "" });
        return found;
    }
    found.extend(Participation::of(sample).problems());
    for member in &sample.members {
        let MemberRecord { id, peer_host, peer_port, .. } = &member.record;
        let (text, advice) = if sample.cores().any(|core| core.failed_links.contains(id)) {
            (
                format!("The link to node {id} at {peer_host}:{peer_port} is down."),
                "Other nodes reach it. Check the network and firewall between the two nodes.",
            )
        } else if !member.up {
            (
                format!("Node {id} is down or unreachable at {peer_host}:{peer_port}."),
                "Start it or check the network. If it is lost, use coraclectl replace.",
            )
        } else {
            continue;
        };
        found.push(Problem { severity: Severity::Warning, text, advice });
    }
    found.sort_by_key(|problem| std::cmp::Reverse(problem.severity));
    found
}

fn of_core(number: usize, core: Option<&CoreMetrics>) -> Option<Problem> {
    let is_nearly_full = |core: &CoreMetrics| {
        core.disk_limit_bytes > 0
            && core.counters.disk_bytes > core.disk_limit_bytes / 100 * DISK_WARNING_PERCENT
    };
    let make_room = "Delete data, enlarge the disk, or raise log_disk_mib.";
    let (severity, text, advice) = match core {
        None => {
            (Severity::Failed, "does not answer", "It is overloaded, or a state machine blocks it.")
        }
        Some(core) if core.log_has_failed => {
            (Severity::Failed, "cannot write its log", "Check the disk and restart the node.")
        }
        Some(core) if core.disk_is_stalled => {
            (Severity::NotReady, "gets no response from its disk", "Check the disk.")
        }
        Some(core) if core.disk_is_full => {
            (Severity::Warning, "refuses writes for lack of space", make_room)
        }
        Some(core) if is_nearly_full(core) => {
            (Severity::Warning, "is running out of disk space", make_room)
        }
        Some(_) => return None,
    };
    Some(Problem { severity, text: format!("Core {number} {text}."), advice })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_is_ready_only_if_all_its_replicas_take_part() {
        let well = Participation::default();
        let cases: [(Participation, &[&str]); 7] = [
            (well, &[]),
            (Participation { leaderless: 2, ..well }, &["Shards without a leader: 2."]),
            (Participation { recovering: 1, ..well }, &["Replicas that are catching up: 1."]),
            (Participation { behind: 3, ..well }, &["Replicas that are behind: 3."]),
            (
                Participation { behind: 1, stopped: 1, ..well },
                &["Replicas that are behind: 1.", "Replicas that have stopped: 1."],
            ),
            (
                Participation { is_removed: true, ..well },
                &["This node was removed from the cluster."],
            ),
            (
                Participation { is_removed: true, leaderless: 4, ..well },
                &["This node was removed from the cluster."],
            ),
        ];
        for (node, expected) in cases {
            let problems = node.problems();
            assert!(problems.iter().all(|problem| problem.severity == Severity::NotReady));
            assert_eq!(Vec::from_iter(problems.iter().map(|it| &*it.text)), expected, "{node:?}");
        }
    }
}
