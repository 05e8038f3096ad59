//! The reports printed before and after a recovery.

use std::collections::BTreeSet;
use std::fmt::Write as _;

use coracle::{LogIndex, NodeId, ShardId};
use serde_json::{Value, json};

use super::Recovery;
use super::plan::{Plan, ShardPlan};
use super::survey::Basis;
use crate::date::utc;
use crate::show::{or_dash, shard_list, table};

fn nodes(ids: impl IntoIterator<Item = NodeId>) -> String {
    ids.into_iter().map(|id| id.to_string()).collect::<Vec<_>>().join(" ")
}

fn range(range: Option<(LogIndex, LogIndex)>) -> String {
    range.map_or("-".to_owned(), |(first, last)| format!("{first}-{last}"))
}

fn may_be_lost(plan: &ShardPlan) -> String {
    match plan.from {
        _ if !plan.may_lack => "nothing".to_owned(),
        None => "all of it".to_owned(),
        Some(_) if plan.is_outdated => format!("all after {} (OUTDATED)", plan.last),
        Some(_) => format!("all after {}", plan.last),
    }
}

/// Returns the members that are not among the survivors.
fn given_up(recovery: &Recovery) -> BTreeSet<u64> {
    let all = || recovery.surveys.iter().map(|survey| &survey.contents);
    all().flat_map(|it| &it.members).copied().filter(|id| all().all(|it| it.node != *id)).collect()
}

fn name(plan: &Plan, shard: ShardId) -> Option<&str> {
    plan.created.get(shard)?.name.as_deref()
}

fn is_by_snapshot(plan: &ShardPlan) -> bool {
    matches!(plan.replica.basis, Basis::Snapshot | Basis::Files | Basis::OpaqueFiles)
}

/// Describes the planned recovery and the data that it loses.
pub(super) fn text(recovery: &Recovery) -> String {
    let Recovery { surveys, plan, places, .. } = recovery;
    let mut text = format!("cluster {}\n", recovery.first().cluster_id());
    for survey in surveys {
        // Writing to a `String` cannot fail.
        let _ = writeln!(
            text,
            "surviving node {}: {}",
            survey.contents.node,
            survey.directory.display()
        );
    }
    let lost = given_up(recovery);
    if !lost.is_empty() {
        let _ = writeln!(text, "given up: {}", nodes(lost.into_iter().map(NodeId)));
    }
    let affected = Vec::from_iter(
        plan.catalog.iter().chain(&plan.shards).filter(|it| !recovery.leaves_alone(it)),
    );
    let _ = write!(text, "\n{}\n{}", shard_table(plan, &affected), warnings(plan, &affected));
    for survey in surveys {
        for problem in &survey.problems {
            let _ = writeln!(text, "node {}: {problem}", survey.contents.node);
        }
    }
    let healthy = plan.select(|it| recovery.leaves_alone(it));
    if plan.has_quorum() {
        text += "These nodes are a majority of every shard, and can be started as they are.\n";
    } else if !healthy.is_empty() {
        let _ = writeln!(
            text,
            "shards {}: they have a majority, and are left alone",
            shard_list(healthy)
        );
    }
    let company = match recovery.is_shared {
        true => format!("in a new cluster of the nodes {}", nodes(recovery.member_ids())),
        false => "alone as a new cluster".to_owned(),
    };
    let _ = writeln!(
        text,
        "\nNode {} will continue {company}, with a new data directory in {}.\nThe old data will be \
         kept in {}.",
        recovery.first().node(),
        places.target.display(),
        places.aside.display()
    );
    text
}

pub(super) fn shard_table(all: &Plan, shards: &[&ShardPlan]) -> String {
    let heads = [
        "shard",
        "voters",
        "newest on",
        "committed up to",
        "kept, perhaps never acknowledged",
        "may be lost",
        "last write (UTC)",
    ];
    let row = |plan: &&ShardPlan| {
        let newest = plan.replica.newest_ms.map(utc).unwrap_or_default();
        vec![
            match name(all, plan.shard) {
                Some(name) => format!("{} {}", name.escape_debug(), plan.shard),
                None if plan.shard == ShardId::CATALOG => "catalog".to_owned(),
                None => plan.shard.to_string(),
            },
            nodes(plan.voters.iter().copied()),
            or_dash(plan.from.map(|node| node.to_string()).unwrap_or_default()),
            plan.committed.to_string(),
            range(plan.unconfirmed()),
            may_be_lost(plan),
            or_dash(newest),
        ]
    };
    table(&heads, &[0, 2, 3], &Vec::from_iter(shards.iter().map(row)))
}

/// Explains the table of `shards`.
pub(super) fn warnings(all: &Plan, shards: &[&ShardPlan]) -> String {
    let mut text = String::new();
    if shards.iter().any(|plan| plan.unconfirmed().is_some()) {
        text += "Nodes persist the commit index only periodically, so most of the kept entries \
                 were probably acknowledged.\n";
    }
    if shards.iter().any(|plan| plan.may_lack) {
        text += "The lost nodes may have acknowledged writes after the surviving entries. Only \
                 their disks show how many.\nIf one of these disks is readable, stop here and \
                 include its data directory.\n";
    }
    if shards.iter().any(|plan| !plan.may_lack && !plan.has_quorum) {
        text += "Shards listed without possible loss are safe only if their voters did not change \
                 after the last entry shown here.\n";
    }
    for plan in shards.iter().filter(|plan| plan.surely_lost().is_some()) {
        let lost = range(plan.surely_lost());
        let _ = writeln!(text, "shard {}: entries {lost} were committed and ARE LOST", plan.shard);
    }
    let select = |wanted: fn(&ShardPlan) -> bool| {
        Vec::from_iter(shards.iter().filter(|it| wanted(it)).map(|it| it.shard))
    };
    let notes = [
        (
            select(|it| it.replica.has_damaged_feed),
            "their feeds are DAMAGED, and they will stop when that is noticed; restore them from a backup",
        ),
        (
            select(|it| it.is_outdated),
            "their replicas were moved away, were still arriving or are behind a damaged one, and \
             may lack any number of writes",
        ),
        (
            select(is_by_snapshot),
            "the newest log is damaged; they will continue from their newest snapshot or their files",
        ),
        (
            select(|it| it.replica.basis == Basis::OpaqueFiles),
            "only their program can read their files; the node will not start if those are ahead of \
             the entry shown here",
        ),
        (
            Vec::from_iter(all.undefined.iter().copied()),
            "no survivor knows their kinds, so they ARE LOST",
        ),
    ];
    for (shards, note) in notes.into_iter().filter(|(shards, _)| !shards.is_empty()) {
        let _ = writeln!(text, "shards {}: {note}", shard_list(shards));
    }
    for id in &all.renamed {
        let kind = all.created.get(*id).map_or("", |it| it.kind());
        let _ = writeln!(
            text,
            "shard {id} of kind {kind:?} has LOST ITS NAME; to choose one, add --name {id}=NAME"
        );
    }
    text
}

/// Describes a completed recovery and the next steps, given its report in JSON.
pub(super) fn done(report: &Value) -> String {
    let [cluster, target, aside] = ["cluster_uuid", "directory", "old_directory"]
        .map(|key| report[key].as_str().unwrap_or("?"));
    let (role, others) = match report["members"].get(1) {
        Some(_) => (
            "a",
            "Run the same command on the other survivors; all must report this cluster.\nThen \
             delete the surveys: another recovery needs new ones.\n",
        ),
        None => ("the only", ""),
    };
    format!(
        "done: node {} is {role} member of cluster {cluster}; the old data is in {aside}\nStart it \
         on {target} (a clone needs its own addresses), and add new nodes with empty data \
         directories: coraclectl add\n{others}",
        report["node"]
    )
}

/// Returns the plan as JSON. The caller adds the result later.
pub(super) fn json(recovery: &Recovery) -> Value {
    let survivors = recovery
        .surveys
        .iter()
        .map(|it| json!({"node": it.contents.node, "directory": it.directory.to_string_lossy()}));
    let range = |range: Option<(LogIndex, LogIndex)>| {
        range.map(|(first, last)| json!({"first": first.0, "last": last.0}))
    };
    let shard = |plan: &ShardPlan| {
        json!({
            "shard": plan.shard.0,
            "voters": plan.voters.iter().map(|node| node.0).collect::<Vec<_>>(),
            "from_node": plan.from.map(|node| node.0),
            "by_snapshot": is_by_snapshot(plan),
            "name": name(&recovery.plan, plan.shard),
            "left_alone": recovery.leaves_alone(plan),
            "outdated": plan.is_outdated,
            "committed": plan.committed.0,
            "last": plan.last.0,
            "unconfirmed": range(plan.unconfirmed()),
            "lost": range(plan.surely_lost()),
            "more_may_be_lost": plan.may_lack,
            "last_write_ms": plan.replica.newest_ms,
        })
    };
    json!({
        "cluster": recovery.first().cluster_id(),
        "node": recovery.first().node().0,
        "survivors": survivors.collect::<Vec<_>>(),
        "members": Vec::from_iter(recovery.member_ids().iter().map(|node| node.0)),
        "given_up": given_up(recovery),
        "shards": Vec::from_iter(recovery.plan.shards.iter().map(shard)),
        "catalog": recovery.plan.catalog.as_ref().map(shard),
        "renamed": Vec::from_iter(recovery.plan.renamed.iter().map(|shard| shard.0)),
        "undefined": Vec::from_iter(recovery.plan.undefined.iter().map(|shard| shard.0)),
        "directory": recovery.places.target.to_string_lossy(),
        "old_directory": recovery.places.aside.to_string_lossy(),
    })
}
