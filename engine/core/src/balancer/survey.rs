//! Turns the reports of the nodes into the input of the placement policy.

use std::collections::BTreeMap;
use std::time::Duration;

use coracle_base::{NodeId, ShardId, Term};
use coracle_raft::membership::NodeSet;

use crate::placement::{Cluster, Directives, Liveness, Node, NodeRole, Rules, Shard};

/// A node's report of its own state.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Report {
    pub(super) zone: Option<String>,
    pub(super) cores: u16,
    pub(super) has_room: bool,
    pub(super) priority: i8,
    pub(super) spreads_leaders: bool,
    /// The members that the node is connected to.
    pub(super) reaches: NodeSet,
    /// The shards that it leads, each with its term.
    pub(super) shards: Vec<(Term, Shard)>,
}

/// The shards that this node knows, and that a leader should therefore report.
#[derive(Debug, Default)]
pub(super) struct KnownShards {
    /// The number of fixed shards.
    pub(super) fixed: u32,
    pub(super) created: Vec<ShardId>,
    /// The highest replication factor that any shard has of its own.
    pub(super) highest_factor: Option<usize>,
}

impl KnownShards {
    pub(super) fn iter(&self) -> impl Iterator<Item = ShardId> {
        (0..self.fixed).map(ShardId).chain(self.created.iter().copied())
    }

    pub(super) fn newest(&self) -> ShardId {
        self.created.iter().copied().max().unwrap_or(ShardId::CATALOG)
    }

    /// Expects no report of the shards that were created after `newest`. They may still be holding
    /// their first election, so steady creations would otherwise look like a lasting outage.
    pub(super) fn forget_after(&mut self, newest: ShardId) {
        self.created.retain(|shard| *shard <= newest);
    }
}

/// The members of the cluster, and the reports of those that responded.
#[derive(Debug, Default)]
pub(super) struct Survey {
    pub(super) members: Vec<NodeId>,
    pub(super) reports: BTreeMap<NodeId, Report>,
}

impl Survey {
    pub(super) fn has_majority(&self) -> bool {
        2 * self.reports.len() > self.members.len()
    }

    /// Returns the members that did not report, and that no reporting node is connected to.
    pub(super) fn unreachable(&self) -> impl Iterator<Item = NodeId> {
        self.members.iter().copied().filter(|node| {
            !self.reports.iter().any(|(id, report)| id == node || report.reaches.contains(*node))
        })
    }

    /// Returns the policy's rules, unless the cluster has no replication factor.
    ///
    /// Leaders are left to priorities and to `spread_leaders` wherever those are in use, because
    /// two mechanisms would undo each other's transfers.
    pub(super) fn rules(&self, directives: &Directives) -> Option<Rules> {
        let settings = directives.settings.1;
        let priority = self.reports.values().next().map(|report| report.priority);
        let is_plain =
            |report: &Report| !report.spreads_leaders && Some(report.priority) == priority;
        let mut rules = Rules::new(settings.replicas?, settings.moves_max);
        rules.balances_leaders = self.reports.values().all(is_plain);
        Some(rules)
    }

    /// Builds the cluster with at least the `known` shards. `down` says how long nodes have been
    /// unreachable.
    pub(super) fn into_cluster(
        self,
        known: &KnownShards,
        directives: &Directives,
        down: &BTreeMap<NodeId, Duration>,
    ) -> Cluster {
        let node = |&id: &NodeId| {
            let report = self.reports.get(&id);
            let is_dead =
                down.get(&id).is_some_and(|time| *time >= directives.settings.1.dead_after);
            let liveness = match report {
                Some(_) => Liveness::Up,
                None if is_dead => Liveness::Dead,
                None => Liveness::Down,
            };
            Node {
                id,
                zone: report.and_then(|report| report.zone.clone()),
                cores: report.map_or(1, |report| report.cores.max(1)),
                role: directives.role(id),
                liveness,
                has_room: report.is_some_and(|report| report.has_room),
            }
        };
        let nodes: Vec<Node> = self.members.iter().map(node).collect();
        let mut led: Vec<_> = self.reports.into_values().flat_map(|report| report.shards).collect();
        // A deposed leader may still report its shard, so keep the latest term.
        led.retain(|(_, shard)| shard.id < ShardId(known.fixed) || !shard.id.is_fixed());
        led.sort_by_key(|(term, shard)| (shard.id, std::cmp::Reverse(*term)));
        led.dedup_by_key(|(_, shard)| shard.id);
        let mut shards: Vec<Shard> = led.into_iter().map(|(_, shard)| shard).collect();
        // A replica cannot be rebuilt without the catalog, so no shard may be safer than it.
        let factors = shards.iter().filter_map(|shard| shard.replicas).chain(known.highest_factor);
        let active = nodes.iter().filter(|node| node.role == NodeRole::Active).count();
        let highest = factors.max().min(Some(active));
        if let Some(catalog) = shards.iter_mut().find(|shard| shard.id == ShardId::CATALOG) {
            catalog.replicas = highest.max(directives.settings.1.replicas);
        }
        // A leader may know of a new shard before this node does, so compare ids and not counts.
        let is_unreported = |id: &&ShardId| shards.binary_search_by_key(*id, |it| it.id).is_err();
        let reported = shards.iter().filter(|shard| !shard.id.is_fixed()).count();
        let created_count = (reported + known.created.iter().filter(is_unreported).count()) as u32;
        Cluster { nodes, shards, shard_count: known.fixed, created_count }
    }
}

/// How long nodes have been unreachable. Coordinators pass this on with their orders.
#[derive(Clone, Debug, Default)]
pub(super) struct Outages {
    pub(super) down: BTreeMap<NodeId, Duration>,
    /// The time to which `down` refers.
    pub(super) at: Duration,
}

impl Outages {
    /// Returns the outages at `now`, when exactly the nodes in `unreachable` are down. After a gap
    /// of more than `gap_max` they start anew, because a node may have been up meanwhile.
    pub(super) fn at(
        &self,
        now: Duration,
        unreachable: impl Iterator<Item = NodeId>,
        gap_max: Duration,
    ) -> Self {
        let gap = now.saturating_sub(self.at);
        let time = |node| self.down.get(&node).filter(|_| gap <= gap_max);
        let time = |node| time(node).map_or(Duration::ZERO, |time| time.saturating_add(gap));
        Self { down: unreachable.map(|node| (node, time(node))).collect(), at: now }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MINUTE: Duration = Duration::from_mins(1);

    fn survey(reports: impl IntoIterator<Item = (u64, Report)>) -> Survey {
        let reports = reports.into_iter().map(|(id, report)| (NodeId(id), report)).collect();
        Survey { members: (1..=4).map(NodeId).collect(), reports }
    }

    #[test]
    fn a_node_is_dead_only_if_no_node_has_reached_it_for_long_enough() {
        let reaches = [NodeId(3)].into_iter().collect();
        let survey = survey([(1, Report::default()), (2, Report { reaches, ..Report::default() })]);
        assert!(!survey.has_majority());
        let later =
            |outages: Outages, minute| outages.at(minute * MINUTE, survey.unreachable(), MINUTE);
        let outages = (0..=15).fold(Outages::default(), later);
        let interrupted = later(outages.clone(), 17);
        assert_eq!(interrupted.down, [(NodeId(4), Duration::ZERO)].into());
        let cluster =
            survey.into_cluster(&KnownShards::default(), &Directives::default(), &outages.down);
        let all: Vec<_> = cluster.nodes.iter().map(|node| node.liveness).collect();
        assert_eq!(all, [Liveness::Up, Liveness::Up, Liveness::Down, Liveness::Dead]);
    }

    #[test]
    fn the_leader_of_the_latest_term_describes_a_shard() {
        let report = |leader, term, shard| {
            let shard = Shard { id: ShardId(shard), leader: NodeId(leader), ..Shard::default() };
            (leader, Report { shards: vec![(Term(term), shard)], ..Report::default() })
        };
        let survey = survey([report(1, 4, 0), report(2, 6, 0), report(3, 5, 0), report(4, 9, 1)]);
        let known = KnownShards { fixed: 1, ..KnownShards::default() };
        let cluster = survey.into_cluster(&known, &Directives::default(), &BTreeMap::new());
        assert_eq!(
            cluster.shards.iter().map(|shard| shard.leader).collect::<Vec<_>>(),
            [NodeId(2)]
        );
    }

    #[test]
    fn a_new_shard_does_not_hide_one_without_a_leader() {
        let [leaderless, new, electing] = [1, 2, 3].map(|nth| ShardId(ShardId::CATALOG.0 + nth));
        let shards = vec![(Term(1), Shard { id: new, ..Shard::default() })];
        let survey = survey([(1, Report { shards, ..Report::default() })]);
        let mut known =
            KnownShards { created: vec![electing, leaderless], ..KnownShards::default() };
        known.forget_after(leaderless);
        let cluster = survey.into_cluster(&known, &Directives::default(), &BTreeMap::new());
        assert_eq!(cluster.unreported(), 1);
    }

    #[test]
    fn the_catalog_keeps_the_factor_of_a_shard_without_a_leader() {
        let shards = vec![(Term(1), Shard { id: ShardId::CATALOG, ..Shard::default() })];
        let survey = survey([(1, Report { shards, ..Report::default() })]);
        let known = KnownShards { highest_factor: Some(4), ..KnownShards::default() };
        let cluster = survey.into_cluster(&known, &Directives::default(), &BTreeMap::new());
        assert_eq!(cluster.shards[0].replicas, Some(4));
    }

    #[test]
    fn leaders_are_left_to_priorities_and_to_spreading() {
        let mut directives = Directives::default();
        directives.settings.1.replicas = Some(3);
        let balances = |other: Report| {
            let rules = survey([(1, Report::default()), (2, other)]).rules(&directives);
            rules.is_some_and(|rules| rules.balances_leaders)
        };
        assert!(balances(Report::default()));
        assert!(!balances(Report { priority: 1, ..Report::default() }));
        assert!(!balances(Report { spreads_leaders: true, ..Report::default() }));
    }
}
