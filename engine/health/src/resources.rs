//! Finds the problems that one node's report shows by itself: its membership, cores, disks, memory,
//! clock and certificates.

use coracle_base::limits::CERTIFICATE_WARNING;

use super::text::{duration, thousands};
use crate::limits::{DISK_WARNING_PERCENT, MEMORY_WARNING_PERCENT};
use crate::problem::{Kind, Problem};
use crate::report::{Certificate, CoreReport, Link, Report, Usage};

const REPLACE: &str = "Replace the file. The node reloads it without a restart.";

pub(super) fn problems(report: &Report, unix_s: u64) -> Vec<Problem> {
    let node = report.node;
    let problem = |(kind, text, advice): Finding| Problem::new(kind, [node], text, advice);
    let cores = report.cores.iter().enumerate();
    let mut found: Vec<_> = cores.filter_map(|(at, core)| of_core(node, at, core)).collect();
    if report.is_removed {
        let text = format!("Node {node} was removed from the cluster, but is still running.");
        found.push((Kind::Removed, text, "Stop it, or add it again with coraclectl add."));
        return found.into_iter().map(problem).collect();
    }
    if let Some(waiting) = &report.waits_for {
        found.push((Kind::NoCluster, format!("No cluster yet on node {node}: {waiting}"), ""));
    }
    found.extend(of_memory(node, report.memory));
    found.extend(of_clock(report));
    found.extend(report.certificates.iter().filter_map(|it| of_certificate(node, it, unix_s)));
    // The other nodes may trust an authority that this one does not. A connection proves that.
    let is_isolated = !report.links.is_empty() && !report.links.values().any(|it| *it == Link::Up);
    found.extend(report.certificate_flaw.iter().filter(|_| is_isolated).map(|flaw| {
        let text = format!("Other nodes refuse the certificate of node {node}: {flaw}.");
        (Kind::CertificateInvalid, text, REPLACE)
    }));
    found.extend(report.rejected_files.iter().map(|error| {
        let text = format!("Node {node} has rejected a changed file: {error}.");
        (
            Kind::FileRejected,
            text,
            "It uses the previous contents. Correct the file before a restart.",
        )
    }));
    found.into_iter().map(problem).collect()
}

/// The kind, text and advice of a problem.
type Finding = (Kind, String, &'static str);

fn of_clock(report: &Report) -> Option<Finding> {
    let node = report.node;
    if let Some(other) = report.disputes_time_with {
        let text = format!(
            "Node {node} disagrees with node {other} about the time, and no majority decides. It \
             refuses writes that need the time, and fires no timers."
        );
        let advice = "Correct the wrong clock, or start another node. No restart is needed.";
        return Some((Kind::TimeDisputed, text, advice));
    }
    let ahead_ms = report.clock_ahead_ms?;
    let distance = duration((ahead_ms.unsigned_abs() + 500) / 1000);
    let side = if ahead_ms > 0 { "ahead of" } else { "behind" };
    let text = format!(
        "The clock of node {node} is {distance} {side} the cluster's time. The node leads only the \
         shards that no other can lead."
    );
    Some((Kind::ClockWrong, text, "Correct its clock, for example with NTP. No restart is needed."))
}

fn of_core(node: u64, number: usize, core: &CoreReport) -> Option<Finding> {
    let make_room = "Delete data, enlarge the disk, or raise log_disk_mib.";
    let (kind, text, advice) = match core {
        CoreReport { is_hung: true, .. } => {
            let advice = "It is overloaded or blocked. If this persists, restart the node.";
            (Kind::CoreHung, "does not answer".to_owned(), advice)
        }
        CoreReport { log_failure: Some(reason), .. } => {
            let text = format!("cannot write its log: {reason}");
            (Kind::LogFailed, text, "Check the disk and restart the node.")
        }
        CoreReport { disk_is_stalled: true, .. } => {
            (Kind::DiskStalled, "gets no response from its disk".to_owned(), "Check the disk.")
        }
        CoreReport { disk_is_full: true, .. } => {
            (Kind::DiskFull, "refuses writes for lack of space".to_owned(), make_room)
        }
        CoreReport { disk, .. } if disk.reaches(DISK_WARNING_PERCENT) => {
            let text = format!("is running out of disk space: {}", in_use(*disk));
            (Kind::DiskNearlyFull, text, make_room)
        }
        _ => return None,
    };
    Some((kind, format!("Core {number} of node {node} {text}."), advice))
}

fn of_memory(node: u64, memory: Usage) -> Option<Finding> {
    let (kind, text) = if memory.reaches(100) {
        (Kind::MemoryFull, "has reached its memory limit, so writes that add data fail")
    } else if memory.reaches(MEMORY_WARNING_PERCENT) {
        (Kind::MemoryNearlyFull, "is close to its memory limit")
    } else {
        return None;
    };
    let text = format!("Node {node} {text}: {}.", in_use(memory));
    let advice = "Delete data, or raise the limit on each node: its MemoryLimit, or on the Redis \
        server with CONFIG SET maxmemory.";
    Some((kind, text, advice))
}

fn of_certificate(node: u64, certificate: &Certificate, unix_s: u64) -> Option<Finding> {
    let Certificate { role, file, expires_unix_s } = certificate;
    let what = if role == "node" { "certificate" } else { "certificate authority" };
    let (kind, when) = match expires_unix_s.checked_sub(unix_s) {
        Some(left) if left > CERTIFICATE_WARNING.as_secs() => return None,
        Some(left) => (Kind::CertificateExpiring, format!("expires in {}", duration(left))),
        None => {
            (Kind::CertificateExpired, format!("expired {} ago", duration(unix_s - expires_unix_s)))
        }
    };
    let text = format!("The {what} in {file} on node {node} {when}.");
    Some((kind, text, REPLACE))
}

fn in_use(Usage { used_bytes, limit_bytes }: Usage) -> String {
    let (shift, unit) = if limit_bytes < 16 << 20 { (10, "KiB") } else { (20, "MiB") };
    format!(
        "{} of {} {unit} in use",
        thousands(used_bytes >> shift),
        thousands(limit_bytes >> shift)
    )
}
