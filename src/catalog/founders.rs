//! Chooses the nodes on which a new shard begins, and its machine version.
//!
//! The nodes form a ring in which zones alternate. Consecutive shards start at consecutive nodes,
//! which spreads replicas and leaders without counting them. The balancer corrects what remains.

use std::collections::BTreeMap;

use coracle_base::NodeId;
use coracle_shard::directory::Definition;

use super::messages::NodeReport;
use crate::limits::DEFAULT_REPLICAS;
use crate::shards::ShardSpec;

/// All members of the cluster, with the reports of those that responded.
pub(crate) type Survey = BTreeMap<NodeId, Option<NodeReport>>;

/// Why a shard cannot be placed.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Shortage {
    /// No node that responded has the kind. They have these.
    Kind(Vec<String>),
    /// Only `nodes` members could hold the shard.
    Nodes { replicas: usize, nodes: usize },
    /// Fewer than a majority of its replicas would be on nodes that responded.
    Responses,
}

/// Returns the node and the process of each founder of the `nth` shard. Nodes that are down or full
/// are used only if the others are too few.
pub(crate) fn choose(
    survey: &Survey,
    spec: &ShardSpec,
    nth: usize,
) -> Result<Vec<(u64, Option<u128>)>, Shortage> {
    let reports = || survey.values().flatten();
    if !reports().any(|report| report.kinds.contains(&spec.kind)) {
        let mut kinds: Vec<String> = reports().flat_map(|report| report.kinds.clone()).collect();
        kinds.sort_unstable();
        kinds.dedup();
        return Err(Shortage::Kind(kinds));
    }
    let is_fit = |report: &NodeReport| report.is_active && report.kinds.contains(&spec.kind);
    let fit = survey.iter().filter(|(_, report)| report.as_ref().is_none_or(is_fit));
    let mut ring: Vec<_> = fit.map(|(node, report)| (*node, report.as_ref())).collect();
    let (nodes, factor) = (ring.len(), reports().find_map(|report| report.replicas));
    // A node that lacks the kind must not silently lower the replication factor.
    let members =
        survey.len() - reports().filter(|it| !it.is_active && !it.kinds.is_empty()).count();
    let replicas = spec.replicas.or(factor).unwrap_or(members.clamp(1, DEFAULT_REPLICAS));
    if nodes < replicas {
        return Err(Shortage::Nodes { replicas, nodes });
    }
    let zone = |node: NodeId| survey[&node].as_ref()?.zone.as_deref();
    let share_zone = |a, b| zone(a).is_some() && zone(a) == zone(b);
    let rank = |node| survey.range(..node).filter(|(it, _)| share_zone(**it, node)).count();
    ring.sort_by_cached_key(|(node, _)| (rank(*node), zone(*node)));
    ring.rotate_left(nth % nodes);

    let mut chosen: Vec<(NodeId, Option<&NodeReport>)> = Vec::new();
    while let Some(at) = (0..ring.len()).filter(|_| chosen.len() < replicas).min_by_key(|at| {
        let (node, report) = ring[*at];
        let neighbours = chosen.iter().filter(|(other, _)| share_zone(*other, node)).count();
        (report.is_none(), report.is_some_and(|report| !report.has_room), neighbours)
    }) {
        chosen.push(ring.remove(at));
    }
    if 2 * chosen.iter().filter(|(_, report)| report.is_some()).count() <= replicas {
        return Err(Shortage::Responses);
    }
    Ok(chosen.iter().map(|(node, report)| (node.0, report.map(|it| it.instance))).collect())
}

/// Returns the version that `kind` has in the cluster, if it is above 1. That is the highest that any of
/// its shards has reached. Its first shard takes that of the founders, even if a member is down.
pub(crate) fn first_version(survey: &Survey, kind: &str) -> Option<u32> {
    let reports = survey.values().flatten().filter(|report| !report.kinds.is_empty());
    let all: Vec<_> = reports.map(|report| report.versions.as_ref()).collect::<Option<_>>()?;
    match all.iter().filter_map(|it| it.get(kind)).max() {
        Some(reached) => (*reached > 1).then_some(*reached),
        None => survey.values().any(Option::is_none).then_some(Definition::ANY_VERSION),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    /// Returns a cluster with a node in each of `zones`. The zone `-` stands for a node that is down.
    fn survey(zones: &str) -> Survey {
        let report = |zone: char| NodeReport {
            zone: Some(zone.to_string()),
            kinds: vec!["ledger".to_owned()],
            is_active: true,
            has_room: true,
            ..NodeReport::default()
        };
        (1..).map(NodeId).zip(zones.chars().map(|it| (it != '-').then(|| report(it)))).collect()
    }

    fn nodes(survey: &Survey, replicas: usize, nth: usize) -> Result<Vec<u64>, Shortage> {
        let founders = choose(survey, &ShardSpec::new("ledger").replicas(replicas), nth)?;
        Ok(founders.into_iter().map(|(node, _)| node).collect())
    }

    #[test]
    fn consecutive_shards_fill_all_nodes_evenly_and_span_the_zones() {
        let survey = survey("aabbcc");
        let (mut replicas, mut leaders) = ([0; 6], [0; 6]);
        for nth in 0..60 {
            let nodes = nodes(&survey, 3, nth).unwrap();
            let mut zones: Vec<u64> = nodes.iter().map(|node| (node - 1) / 2).collect();
            zones.sort_unstable();
            assert_eq!(zones, [0, 1, 2]);
            nodes.iter().for_each(|node| replicas[*node as usize - 1] += 1);
            leaders[nodes[0] as usize - 1] += 1;
        }
        assert_eq!((replicas, leaders), ([30; 6], [10; 6]));
    }

    #[test]
    fn nodes_that_are_down_or_full_come_last() {
        let mut survey = survey("-abc");
        survey.get_mut(&NodeId(2)).unwrap().as_mut().unwrap().has_room = false;
        assert_eq!(nodes(&survey, 2, 0), Ok(vec![3, 4]));
        assert_eq!(nodes(&survey, 4, 0), Ok(vec![3, 4, 2, 1]));
    }

    #[test]
    fn a_node_without_the_kind_does_not_lower_the_default_factor() {
        let mut survey = survey("abc");
        survey.get_mut(&NodeId(3)).unwrap().as_mut().unwrap().kinds = vec!["queue".to_owned()];
        let chosen = choose(&survey, &ShardSpec::new("ledger"), 0);
        assert_eq!(chosen, Err(Shortage::Nodes { replicas: 3, nodes: 2 }));
    }

    #[test]
    fn each_shortage_is_named() {
        assert_eq!(nodes(&survey("ab"), 3, 0), Err(Shortage::Nodes { replicas: 3, nodes: 2 }));
        assert_eq!(nodes(&survey("a--"), 3, 0), Err(Shortage::Responses));
        let unknown = choose(&survey("ab"), &ShardSpec::new("queue"), 0);
        assert_eq!(unknown, Err(Shortage::Kind(vec!["ledger".to_owned()])));
        assert_eq!(choose(&survey("ab"), &ShardSpec::new("ledger"), 0).unwrap().len(), 2);
    }
}
