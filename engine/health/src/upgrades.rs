//! The state of a switch to a new machine version. Only a failed rehearsal counts as a problem.

use std::collections::{BTreeMap, BTreeSet};

use super::machines::place;
use super::text;
use crate::limits::HEALTH_MACHINE_ITEMS_MAX;
use crate::names::Names;
use crate::problem::{Kind, Problem};
use crate::report::{FailedRehearsal, Report, Upgrade, Wait};

/// Returns one problem for the shards that are excluded, and one for the others.
pub(super) fn problems(reports: &[&Report], names: &Names) -> impl Iterator<Item = Problem> {
    [false, true].into_iter().filter_map(move |is_excluded| {
        let (mut nodes, mut shards) = (BTreeSet::new(), BTreeMap::new());
        for Report { node, upgrade, .. } in reports {
            for (shard, failure) in
                upgrade.failed.iter().filter(|it| it.1.is_excluded == is_excluded)
            {
                nodes.insert(*node);
                shards.entry(*shard).or_insert(failure);
            }
        }
        let FailedRehearsal { version, reason, .. } = shards.values().next()?;
        let (place, reason) = (place(shards.keys().copied(), names), reason.trim_end_matches('.'));
        let text =
            format!("The rehearsal of machine version {version} fails in {place}: {reason}.");
        let advice = match is_excluded {
            false => {
                "The shards keep serving at their old version. Correct the program or the \
                data. Until a shard has begun to switch, you can also go back to the previous \
                program, or let the others go ahead with coraclectl exclude."
            }
            true => {
                "The shards are excluded, and keep serving at their old version. They switch \
                once you have corrected the program or the data."
            }
        };
        Some(Problem::new(Kind::RehearsalFailed, nodes, text, advice))
    })
}

/// Describes what a switch waits for, and the work that is left.
pub(super) fn progress(reports: &[&Report], names: &Names) -> Vec<String> {
    let all = || reports.iter().map(|report| &report.upgrade);
    let shards = |pick: fn(&Upgrade) -> &Vec<u32>| {
        let shards = BTreeSet::from_iter(all().flat_map(pick).copied());
        let is_cut = all().any(|it| pick(it).len() >= HEALTH_MACHINE_ITEMS_MAX);
        let more = if is_cut { ", and possibly others" } else { "" };
        (!shards.is_empty()).then(|| names.shards(Vec::from_iter(shards)) + more)
    };
    let wait = all().filter_map(|it| it.wait).min().and_then(|wait| describe(wait, names));
    let rehearsing = all().map(|it| it.rehearsing).fold(0, usize::saturating_add);
    let lines = [
        wait.map(|what| format!("The switch waits for {what}.")),
        (rehearsing > 0)
            .then(|| format!("Still rehearsing: {}.", text::count_of(rehearsing, "replica"))),
        shards(|it| &it.working).map(|it| format!("Tables are still being changed in {it}.")),
        shards(|it| &it.excluded).map(|it| format!("Excluded from the upgrade: {it}.")),
    ];
    lines.into_iter().flatten().collect()
}

fn describe(wait: Wait, names: &Names) -> Option<String> {
    let name = |shard| names.shards(vec![shard]);
    Some(match wait {
        Wait::Failed { node, shard } => {
            format!("{}, whose rehearsal has failed on node {node}", name(shard))
        }
        Wait::Unusable { node, shard } => {
            format!("{}, which does not serve on node {node}", name(shard))
        }
        Wait::Silent { node } => format!("node {node}, which does not answer"),
        Wait::OldProgram { node } => format!("node {node}, which runs an older program"),
        Wait::OtherBuild { node, other } => {
            format!("nodes {node} and {other}, which run different builds of the new version")
        }
        Wait::Rehearsal { node, shard } => {
            format!("the rehearsal of {} on node {node}", name(shard))
        }
        Wait::Unknown => return None,
    })
}
