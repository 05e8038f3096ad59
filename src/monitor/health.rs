//! The problems that a sample shows, each with advice.

use serde::Serialize;

use super::sample::{Sample, led_by};
use crate::CoreMetrics;

/// Share of its limit from which the disk of a core is worth a warning.
const DISK_WARNING_PERCENT: u64 = 85;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Severity {
    /// The node serves, and needs attention.
    Warning,
    /// The node does not do its part yet; restarting it would not help.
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

/// The most severe problems come first.
pub(super) fn problems(sample: &Sample) -> Vec<Problem> {
    let cores = sample.answers.iter().enumerate();
    let mut found: Vec<_> =
        cores.filter_map(|(number, core)| of_core(number, core.as_ref())).collect();
    let mut report = |severity, text, advice| found.push(Problem { severity, text, advice });
    if let Some(waiting) = &sample.waiting {
        report(Severity::NotReady, format!("No cluster yet: {waiting}"), "");
        return found;
    }
    let mut count = |severity, text, advice, count: fn(&CoreMetrics) -> u64| {
        if let count @ 1.. = sample.cores().map(count).sum::<u64>() {
            report(severity, format!("{text}: {count}."), advice);
        }
    };
    let advice = "An election takes about a second. If this stays, start the nodes that are down.";
    count(Severity::NotReady, "Shards without a leader", advice, |core| led_by(core, None));
    let advice = "They do not vote yet. Wait before you stop another node.";
    count(Severity::NotReady, "Replicas that are catching up", advice, |core| {
        core.counters.shards_returning
    });
    let advice = "coraclectl status gives the reason.";
    count(Severity::Warning, "Replicas that have stopped", advice, |core| {
        core.counters.shards_halted
    });
    for down in sample.members.iter().filter(|member| !member.up).map(|member| &member.record) {
        report(
            Severity::Warning,
            format!(
                "Node {} is down or unreachable at {}:{}.",
                down.id, down.peer_host, down.peer_port
            ),
            "Start it or check the network. If it is lost, use coraclectl replace.",
        );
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
