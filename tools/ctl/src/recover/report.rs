//! The reports printed before and after a recovery.

use std::fmt::Write as _;

use coracle::{ClusterUuid, LogIndex, NodeId, ShardId};
use serde_json::{Value, json};

use super::plan::ShardPlan;
use super::{Recovery, Survivor};
use crate::date::utc;
use crate::inspect::report::problems;
use crate::show::{or_dash, shard_list, table};

fn nodes(ids: impl IntoIterator<Item = NodeId>) -> String {
    ids.into_iter().map(|id| id.to_string()).collect::<Vec<_>>().join(" ")
}

fn range(range: Option<(LogIndex, LogIndex)>) -> String {
    range.map_or("-".to_owned(), |(first, last)| format!("{first}-{last}"))
}

fn may_be_lost(plan: &ShardPlan) -> String {
    match (plan.from, plan.may_lack) {
        (None, _) => "all of it".to_owned(),
        (Some(_), true) => format!("all behind {}", plan.last),
        (Some(_), false) => "nothing".to_owned(),
    }
}

/// Describes the planned recovery and the data that it loses.
pub(super) fn text(recovery: &Recovery) -> String {
    let first = recovery.first();
    let mut text = format!("cluster {}\n", first.cluster_id());
    for survivor in &recovery.survivors {
        let node = &survivor.stored.node;
        // Writing to a `String` cannot fail.
        let _ = writeln!(text, "surviving node {}: {}", node.node(), node.path().display());
    }
    if !recovery.lost.is_empty() {
        let _ = writeln!(text, "given up: {}", nodes(recovery.lost.iter().copied()));
    }
    let heads = [
        "shard",
        "voters",
        "newest on",
        "committed up to",
        "kept, perhaps never acknowledged",
        "may be lost",
        "last write (UTC)",
    ];
    let row = |plan: &ShardPlan| {
        let newest = recovery.newest_ms.get(&plan.shard).map(|ms| utc(*ms)).unwrap_or_default();
        vec![
            plan.shard.to_string(),
            nodes(plan.voters.iter().copied()),
            or_dash(plan.from.map(|node| node.to_string()).unwrap_or_default()),
            plan.committed.to_string(),
            range(plan.unconfirmed()),
            may_be_lost(plan),
            or_dash(newest),
        ]
    };
    let rows: Vec<Vec<String>> = recovery.shards.iter().map(row).collect();
    text += "\n";
    text += &table(&heads, &[0, 2, 3], &rows);
    text += "\n";
    if recovery.shards.iter().any(|plan| plan.unconfirmed().is_some()) {
        text += "Nodes persist the commit index only periodically, so most of the kept entries \
                 were probably acknowledged.\n";
    }
    if recovery.shards.iter().any(|plan| plan.may_lack) {
        text += "The lost nodes may have acknowledged writes after the surviving entries. Only \
                 their disks show how many.\nIf one of these disks is readable, stop here and ";
        text += match first.is_durable() {
            true => "compare its entries with coraclectl inspect.\n",
            false => "also specify a copy of its data directory.\n",
        };
    }
    if recovery.shards.iter().any(|plan| !plan.may_lack) {
        text += "Shards listed without possible loss are safe only if their voters did not change \
                 after the last entry shown here.\n";
    }
    for plan in &recovery.shards {
        let Some(lost) = plan.surely_lost() else { continue };
        let lost = range(Some(lost));
        let _ = writeln!(text, "shard {}: entries {lost} were committed and ARE LOST", plan.shard);
    }
    let damaged = recovery.shards.iter().filter(|plan| plan.by_snapshot).map(|plan| plan.shard);
    let damaged: Vec<ShardId> = damaged.collect();
    if !damaged.is_empty() {
        let _ = writeln!(
            text,
            "shards {}: the newest log is damaged; they will continue from their newest snapshot",
            shard_list(damaged)
        );
    }
    for Survivor { stored, .. } in &recovery.survivors {
        for problem in problems(stored) {
            let _ = writeln!(text, "node {}: {problem}", stored.node.node());
        }
    }
    if recovery.has_quorum() {
        text.push_str(
            "These nodes are a majority of every shard, and can be started as they are.\n",
        );
    }
    let (node, target, aside) = (first.node(), recovery.target.display(), recovery.aside.display());
    let _ = writeln!(
        text,
        "\nNode {node} will continue alone as a new cluster, with a new data directory in \
         {target}.\nThe old data will be kept in {aside}."
    );
    text
}

/// Describes the completed recovery and the next steps.
pub(super) fn done(recovery: &Recovery, cluster: ClusterUuid) -> String {
    let (node, target) = (recovery.first().node(), recovery.target.display());
    format!(
        "done: node {node} is the only member of cluster {cluster}; the old data is in {}\nStart \
         it on {target} (a clone needs its own addresses), and add new nodes with empty data \
         directories: coraclectl add\n",
        recovery.aside.display()
    )
}

/// Returns the plan as JSON. The caller adds the result later.
pub(super) fn json(recovery: &Recovery) -> Value {
    let survivors = recovery
        .survivors
        .iter()
        .map(|it| json!({"node": it.stored.node.node().0, "directory": it.stored.node.path()}));
    let range = |range: Option<(LogIndex, LogIndex)>| {
        range.map(|(first, last)| json!({"first": first.0, "last": last.0}))
    };
    let shard = |plan: &ShardPlan| {
        json!({
            "shard": plan.shard.0,
            "voters": plan.voters.iter().map(|node| node.0).collect::<Vec<_>>(),
            "from_node": plan.from.map(|node| node.0),
            "by_snapshot": plan.by_snapshot,
            "committed": plan.committed.0,
            "last": plan.last.0,
            "unconfirmed": range(plan.unconfirmed()),
            "lost": range(plan.surely_lost()),
            "more_may_be_lost": plan.may_lack || plan.from.is_none(),
            "last_write_ms": recovery.newest_ms.get(&plan.shard),
        })
    };
    json!({
        "cluster": recovery.first().cluster_id(),
        "node": recovery.first().node().0,
        "survivors": survivors.collect::<Vec<_>>(),
        "given_up": recovery.lost.iter().map(|node| node.0).collect::<Vec<_>>(),
        "shards": recovery.shards.iter().map(shard).collect::<Vec<_>>(),
        "directory": recovery.target,
        "old_directory": recovery.aside,
    })
}
