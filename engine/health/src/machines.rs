//! Problems with state machines that keep serving: replicas that differ, failing snapshots,
//! unreadable files, full feeds, stuck messages and skipped commands. A problem covers many shards, and describes the first.

use std::collections::BTreeMap;

use super::text;
use crate::names::Names;
use crate::problem::{Kind, Problem};
use crate::report::{Divergence, Report, Skips};

/// Merges the nodes' verdicts into one for each shard. A node that has missed a digest may blame
/// too many, so the narrowest verdict wins, and then the earliest.
pub(super) fn diverged<'a>(reports: impl Iterator<Item = &'a Report>) -> Vec<Divergence> {
    let mut all: Vec<_> = reports.flat_map(|report| &report.diverged).cloned().collect();
    all.sort_by_key(|it| (it.shard, it.odd.len(), it.index));
    all.dedup_by_key(|it| it.shard);
    all
}

pub(super) fn divergence_problems(
    diverged: &[Divergence],
    names: &Names,
) -> impl Iterator<Item = Problem> {
    let mut by_nodes = BTreeMap::<_, Vec<_>>::new();
    diverged.iter().for_each(|it| by_nodes.entry(&it.odd).or_default().push(it));
    by_nodes.into_iter().map(|(odd, all)| {
        let (place, index) = (place(all.iter().map(|it| it.shard), names), all[0].index);
        let text = format!("Replicas differ in {place}: at index {index}, {}.", text::odd(odd));
        let advice = "The state machine is not deterministic, or was changed without a new \
            version. Run coraclectl verify, fix the machine, and rebuild the odd replicas. This \
            report ends when coraclectl verify finds all replicas equal.";
        Problem::new(Kind::ReplicasDiverged, odd.iter().copied(), text, advice)
    })
}

pub(super) fn problems(report: &Report, names: &Names) -> impl Iterator<Item = Problem> {
    let Report { node, failing_snapshots, skipped, .. } = report;
    let snapshots = failing_snapshots.values().next().map(|reason| {
        let (place, reason) =
            (place(failing_snapshots.keys().copied(), names), reason.trim_end_matches('.'));
        let text = format!("Snapshots fail on node {node} in {place}: {reason}.");
        let advice = "The log is kept, and grows until a snapshot succeeds. Correct the cause \
            before the disk is full.";
        Problem::new(Kind::SnapshotsFailing, [*node], text, advice)
    });
    let skips = skipped.values().next().map(|Skips { count, first, last, reason }| {
        let (place, reason) = (place(skipped.keys().copied(), names), reason.trim_end_matches('.'));
        let which = match count {
            1 => format!("one at index {first}"),
            _ => format!("{} from index {first} to {last}", text::thousands(*count)),
        };
        let text = format!("Node {node} has skipped commands in {place}: {which} ({reason}).");
        let advice = "They entered the log unchecked, as in Coracle 0.2. If the previous program \
            could read them, go back to it before a snapshot replaces the log. Otherwise a \
            snapshot and a restart end this report.";
        Problem::new(Kind::CommandsSkipped, [*node], text, advice)
    });
    let unreadable = report.unreadable.values().next().map(|reason| {
        let (place, reason) =
            (place(report.unreadable.keys().copied(), names), reason.trim_end_matches('.'));
        let text = format!("Node {node} cannot read stored data in {place}: {reason}.");
        let advice = "The replicas keep serving what they can read. Take a backup before you \
            restart the node, and check its disk. A repair needs an intact leader, and a majority \
            without this node.";
        Problem::new(Kind::FilesUnreadable, [*node], text, advice)
    });
    let feeds = (!report.full_feeds.is_empty()).then(|| {
        let text = format!(
            "Writes fail in {}, because the feed has reached its limit.",
            names.shards(report.full_feeds.clone())
        );
        let advice = "A consumer may have stopped: see coraclectl consumers. Restart it, drop old \
            events with coraclectl trim, or raise the retention.";
        Problem::new(Kind::FeedFull, [*node], text, advice)
    });
    let messages = report.stuck_messages.values().next().map(|reason| {
        let (place, reason) =
            (place(report.stuck_messages.keys().copied(), names), reason.trim_end_matches('.'));
        let advice = "They are kept. Those for a target that is unavailable or not upgraded go on by themselves. \
            For the others, see coraclectl messages, which also lets you decide on them.";
        Problem::new(Kind::MessagesStuck, [*node], format!("Messages are stuck in {place}: {reason}."), advice)
    });
    let found = snapshots.into_iter().chain(skips).chain(unreadable).chain(feeds).chain(messages);
    found
        .chain(obstacles(report, names))
        .chain(commands_in_log(report, names))
        .chain(large_fields(report, names))
}

fn large_fields(report: &Report, names: &Names) -> Option<Problem> {
    let size = report.large_fields.values().next()?;
    let place = place(report.large_fields.keys().copied(), names);
    let text = format!("Fields are large on node {} in {place}: {size}.", report.node);
    let advice = "Each command encodes all fields, and logs them if they have changed. Move the large \
        data into a table, or register the machine with `Kind::replayed`.";
    Some(Problem::new(Kind::LargeFields, [report.node], text, advice))
}

fn commands_in_log(report: &Report, names: &Names) -> Option<Problem> {
    if report.commands_in_log.is_empty() {
        return None;
    }
    let shards = names.shards(Vec::from_iter(report.commands_in_log.iter().copied()));
    let text = format!("Node {} still has commands in the log of {shards}.", report.node);
    let advice = "Do not change the rules of their machines yet, because a restart runs those \
        commands again. Once all nodes log outcomes, each replica takes a snapshot by itself, which \
        ends this report.";
    Some(Problem::new(Kind::CommandsInLog, [report.node], text, advice))
}

/// Returns the problems of shards that hold events, refuse writes or delay timers.
fn obstacles(report: &Report, names: &Names) -> Vec<Problem> {
    let mut found = Vec::new();
    if let Some(reader) = report.holding_readers.values().next() {
        let place = place(report.holding_readers.keys().copied(), names);
        let text = format!("Unread events pile up in {place}: {reader}.");
        let advice = "They take memory or disk space, and writes fail once they are too many. Restart \
            the reader, or retire it with coraclectl consumers SHARD --remove NAME.";
        found.push(Problem::new(Kind::ReaderBehind, [report.node], text, advice));
    }
    let mut by_reason = BTreeMap::<_, Vec<_>>::new();
    for (shard, reason) in &report.refusing {
        by_reason.entry(reason).or_default().push(*shard);
    }
    for (reason, shards) in by_reason {
        let text = format!("Writes are refused in {}: {reason}.", names.shards(shards));
        let advice = "Remove that cause, or spread the load over more shards. This report ends \
            shortly after the last refusal.";
        found.push(Problem::new(Kind::WritesRefused, [report.node], text, advice));
    }
    if let Some(delay_s) = report.late_timers.values().next() {
        let place = place(report.late_timers.keys().copied(), names);
        let text = format!(
            "Timers are late in {place}: the next was due {} ago.",
            text::duration(*delay_s)
        );
        let advice = "Timers wait while their shard lacks room on disk, in memory, in its feed or in \
            its outbox. If no other problem is listed, they are due faster than the machine runs them.";
        found.push(Problem::new(Kind::TimersLate, [report.node], text, advice));
    }
    found
}

/// Names ascending shards, and leads up to the details of the first.
pub(super) fn place(shards: impl Iterator<Item = u32>, names: &Names) -> String {
    let shards: Vec<_> = shards.collect();
    match shards[..] {
        [first, _, ..] => format!("{}. Shard {first}", names.shards(shards)),
        _ => names.shards(shards),
    }
}
