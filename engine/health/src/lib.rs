//! The health of a cluster, as a pure function of what its nodes report.
//!
//! ```text
//! Report of each node -> Observation -> assess -> Health -> /healthz, /readyz, metrics, alerts,
//!                                                           the live page, coraclectl
//! ```
//!
//! A node reports only what it knows first-hand. Any report may be missing, and the reports are
//! taken at slightly different moments. `network` decides which nodes and links are up, `shards`
//! and `group` decide which shards have a quorum, `resources` checks disks, memory and
//! certificates, and `machines` and `upgrades` check the state machines.

mod group;
pub mod limits;
mod machines;
mod names;
mod network;
mod problem;
mod report;
mod resources;
mod shards;
pub mod text;
mod top;
mod upgrades;

use std::collections::{BTreeMap, BTreeSet};

use coracle_base::ShardId;
use serde::Serialize;

pub use self::group::ShardState;
pub use self::names::{NameMap, Names};
use self::network::Network;
pub use self::problem::{Kind, Problem, Severity, Status};
pub use self::report::{
    Certificate, CoreReport, Divergence, FailedRehearsal, Link, MachineVersion, Replicas, Report,
    ShardLoad, Skips, State, Upgrade, Usage, Wait,
};
use self::shards::Shards;
pub use self::shards::{ShardGroup, ShardHealth, Unsafe};
pub use self::top::Top;

/// Everything that is known about a cluster at one moment.
#[derive(Clone, Debug, Default)]
pub struct Observation {
    /// The number of shards.
    pub shards: u32,
    /// The peer address of each member. Empty if the members are not known.
    pub members: BTreeMap<u64, String>,
    /// The report of each node that was asked, or the reason why there is none.
    pub reports: BTreeMap<u64, Result<Report, String>>,
    /// The time, in seconds since the Unix epoch.
    pub unix_s: u64,
}

/// The result of [`assess`].
#[derive(Clone, Debug, Serialize)]
pub struct Health {
    /// The overall status.
    pub status: Status,
    /// Describes replication in one or two sentences.
    pub summary: String,
    /// The problems, most serious first, and causes before their effects.
    pub problems: Vec<Problem>,
    /// How many more nodes may fail, whichever they are, without stopping the writes of any shard.
    /// `None` if missing reports leave this open.
    pub failures_tolerated: Option<usize>,
    /// The shards that accept no writes.
    pub unavailable_shards: Vec<u32>,
    /// The shards in which a voter is not caught up.
    pub under_replicated_shards: Vec<u32>,
    /// The shards whose replicas differ.
    pub diverged_shards: Vec<Divergence>,
    /// Describes a switch to a new machine version, while one is in progress.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub upgrade: Vec<String>,
    /// The members.
    pub nodes: Vec<NodeHealth>,
    /// The fixed shards, in order.
    #[serde(skip)]
    pub shards: Vec<ShardHealth>,
}

/// The health of one member.
#[derive(Clone, Debug, Serialize)]
pub struct NodeHealth {
    /// Its id.
    pub id: u64,
    /// Its state.
    pub state: NodeState,
    /// Whether it was drained, and so cannot become leader.
    pub is_drained: bool,
    /// The number of shards that it leads.
    pub leads: usize,
    /// The number of its replicas that are caught up, if it sent a report.
    pub caught_up: Option<usize>,
    /// The number of its replicas, if it sent a report.
    pub replicas: Option<usize>,
    /// The committed entries that it lacks in all shards, according to their leaders.
    pub lag_entries: u64,
    /// The machine versions of its replicas, if it reports them.
    pub machines: Vec<MachineVersion>,
    /// When the scrub last finished on the core where that is longest ago, in seconds since the Unix
    /// epoch. `None` if a core has not reported a pass.
    pub scrubbed_unix_s: Option<u64>,
}

/// The state of a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum NodeState {
    /// It is running, and keeps up with the shards that have a leader.
    Up,
    /// It is running, but some of its replicas are not caught up.
    Behind,
    /// It is running, but some of its replicas are suspended.
    Suspended,
    /// It is running, but a core hangs, a log has failed, or all its replicas have stopped.
    Failed,
    /// It is running, but has not found the cluster yet.
    Waiting,
    /// It is connected to other nodes, but sent no report.
    Connected,
    /// No node that sent a report reaches it.
    Down,
    /// No node can tell.
    Unknown,
}

impl NodeState {
    /// Returns the name of the state, as in JSON.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Up => "up",
            Self::Behind => "behind",
            Self::Suspended => "suspended",
            Self::Failed => "failed",
            Self::Waiting => "waiting",
            Self::Connected => "connected",
            Self::Down => "down",
            Self::Unknown => "unknown",
        }
    }
}

/// The result of [`examine`].
#[derive(Clone, Debug)]
pub struct Assessment {
    /// The health of the cluster.
    pub health: Health,
    /// All shards.
    pub groups: Vec<ShardGroup>,
    /// The shards whose state machines have a problem.
    faulty: BTreeSet<u32>,
    /// The problems of shards that have stopped everywhere, while others run.
    contained: Vec<Problem>,
}

impl Assessment {
    /// Returns the problems for which `node` fails the health check with the severity `least`.
    pub fn failures_of(&self, node: u64, least: Severity) -> impl Iterator<Item = &Problem> {
        self.health.problems_of(node, least).filter(|problem| !self.contained.contains(problem))
    }

    /// Returns the number of shards in the groups that are `wanted`.
    pub fn count(&self, wanted: impl Fn(&ShardGroup) -> bool) -> usize {
        self.groups.iter().filter(|group| wanted(group)).map(|group| group.shards.len()).sum()
    }

    /// Returns up to `max` shards that are not fixed, starting with the most serious problems.
    #[must_use]
    pub fn worst_created(&self, max: usize) -> Vec<(u32, ShardHealth)> {
        let rank = |shard: u32, group: &ShardGroup| match group.health.state {
            ShardState::Unavailable => 0,
            _ if self.faulty.contains(&shard) => 1,
            ShardState::UnderReplicated => 2,
            _ if group.has_problem => 3,
            ShardState::Unknown => 4,
            ShardState::Replicated => 5,
        };
        let mut all = Vec::new();
        for group in &self.groups {
            let created = group.shards.iter().filter(|shard| !ShardId(**shard).is_fixed());
            all.extend(created.map(|shard| (rank(*shard, group), *shard, group.health)));
        }
        all.sort_by_key(|(rank, shard, _)| (*rank, *shard));
        all.into_iter().take(max).map(|(_, shard, health)| (shard, health)).collect()
    }
}

/// Assesses the health of a cluster.
#[must_use]
pub fn assess(observation: &Observation) -> Health {
    examine(observation, |_| NameMap::new()).health
}

/// Assesses a cluster and each of its shards. The problems have the names that `look_up` finds.
pub fn examine(observation: &Observation, look_up: impl FnOnce(&[u32]) -> NameMap) -> Assessment {
    let network = Network::new(observation);
    let shards = Shards::new(&network);
    let diverged_shards = machines::diverged(network.witnesses());
    let reports = Vec::from_iter(network.witnesses());
    let (mut problems, contained, upgrade) = Names::render(look_up, |names| {
        let found = shards.problems(names);
        let contained = Vec::from_iter(found.iter().filter(|it| it.1).map(|it| it.0.clone()));
        let mut problems = Vec::from_iter(found.into_iter().map(|it| it.0));
        problems.extend(machines::divergence_problems(&diverged_shards, names));
        problems.extend(network.witnesses().flat_map(|report| machines::problems(report, names)));
        problems.extend(upgrades::problems(&reports, names));
        (problems, contained, upgrades::progress(&reports, names))
    });
    problems.extend(network.problems(shards.have_quorum()));
    for report in observation.reports.values().flatten() {
        problems.extend(resources::problems(report, observation.unix_s));
    }
    problems.sort_by_key(|problem| problem.kind);

    let unavailable_shards = shards.unavailable();
    let node = |id: &u64| node_health(*id, &network, &shards, &problems);
    let nodes = observation.members.keys().map(node).collect();
    let worst = problems.iter().map(|problem| problem.kind.impact()).max();
    let is_serving = unavailable_shards.is_empty() && network.witnesses().next().is_some();
    let mut health = Health {
        status: if is_serving { worst.unwrap_or(Status::Healthy) } else { Status::Unavailable },
        summary: String::new(),
        problems,
        failures_tolerated: shards.failures_tolerated(),
        unavailable_shards,
        under_replicated_shards: shards.under_replicated(),
        diverged_shards,
        upgrade,
        nodes,
        shards: shards.each(),
    };
    health.summary = health.summarize(shards.count());
    let reported = network.witnesses().flat_map(|it| {
        it.failing_snapshots
            .keys()
            .chain(it.skipped.keys())
            .chain(&it.commands_in_log)
            .chain(it.large_fields.keys())
            .chain(it.unreadable.keys())
            .chain(&it.full_feeds)
            .chain(it.holding_readers.keys())
            .chain(it.refusing.keys())
            .chain(it.late_timers.keys())
            .chain(it.stuck_messages.keys())
            .chain(it.upgrade.failed.keys())
    });
    let faulty =
        reported.copied().chain(health.diverged_shards.iter().map(|it| it.shard)).collect();
    Assessment { health, groups: shards.into_groups(), faulty, contained }
}

/// Checks whether stopping `nodes` leaves every shard that they vote in with a quorum of voters
/// that are caught up and connected, so that writes pause for at most an election.
///
/// # Errors
/// Fails if it is not safe, or if that cannot be told.
pub fn check_stop(observation: &Observation, nodes: &BTreeSet<u64>) -> Result<(), Unsafe> {
    check_stop_with_names(observation, nodes, |_| NameMap::new())
}

/// Like [`check_stop`], with the names that `look_up` finds.
///
/// # Errors
/// As [`check_stop`].
pub fn check_stop_with_names(
    observation: &Observation,
    nodes: &BTreeSet<u64>,
    look_up: impl FnOnce(&[u32]) -> NameMap,
) -> Result<(), Unsafe> {
    let network = Network::new(observation);
    let shards = Shards::new(&network);
    Names::render(look_up, |names| shards.check_stop(nodes, names))
}

fn node_health(
    id: u64,
    network: &Network<'_>,
    shards: &Shards<'_>,
    problems: &[Problem],
) -> NodeHealth {
    use Kind::{NoContact, ReplicasBehind, ReplicasRecovering, ReplicasStopped};
    let is_behind = problems.iter().filter(|it| it.nodes == [id]).any(|problem| {
        matches!(problem.kind, NoContact | ReplicasBehind | ReplicasRecovering | ReplicasStopped)
    });
    let is_suspended =
        problems.iter().any(|it| it.kind == Kind::ReplicasSuspended && it.nodes == [id]);
    let report = network.witness(id);
    let (caught_up, replicas) = report.map(|_| shards.replicas_on(id)).unzip();
    let state = match report {
        Some(report) if report.has_withdrawn() || report.cores.iter().any(|core| core.is_hung) => {
            NodeState::Failed
        }
        Some(_) if is_suspended => NodeState::Suspended,
        Some(_) if is_behind => NodeState::Behind,
        Some(_) => NodeState::Up,
        None if network.is_waiting(id) => NodeState::Waiting,
        None if network.is_up(id) => NodeState::Connected,
        None if network.is_known() => NodeState::Down,
        None => NodeState::Unknown,
    };
    let leads = shards.led_by(id);
    let is_drained = report.is_some_and(|report| report.is_drained);
    let machines = report.map(|report| report.machines.clone()).unwrap_or_default();
    let lag_entries = network.lag(id);
    let scrubbed_unix_s =
        report.and_then(|it| it.cores.iter().map(|it| it.scrubbed_unix_s).min()?);
    NodeHealth {
        id,
        state,
        is_drained,
        leads,
        caught_up,
        replicas,
        lag_entries,
        machines,
        scrubbed_unix_s,
    }
}

impl Health {
    /// Returns the problems of `node` that have at least the severity `least`.
    pub fn problems_of(&self, node: u64, least: Severity) -> impl Iterator<Item = &Problem> {
        self.problems.iter().filter(move |problem| problem.severity_for(node) >= least)
    }

    /// Returns whether any node has a machine version above 1. Otherwise versions are not shown.
    #[must_use]
    pub fn has_machine_versions(&self) -> bool {
        let mut all = self.nodes.iter().flat_map(|node| &node.machines);
        all.any(|it| it.supported.max(it.in_effect) > 1)
    }

    fn summarize(&self, all: usize) -> String {
        let of_all = |shards: &[u32]| {
            format!("{} of {}", text::thousands(shards.len() as u64), text::count_of(all, "shard"))
        };
        if !self.unavailable_shards.is_empty() {
            return format!("Writes fail in {}.", of_all(&self.unavailable_shards));
        }
        if !self.diverged_shards.is_empty() {
            return "Some replicas differ, so replies may depend on the node.".to_owned();
        }
        let replication = match (&self.under_replicated_shards[..], self.failures_tolerated) {
            ([], None) => return "The state of some replicas is not known.".to_owned(),
            ([], Some(_)) => "All voters are caught up.".to_owned(),
            (shards, _) => format!("Under-replicated: {}.", of_all(shards)),
        };
        match self.failures_tolerated {
            _ if !self.nodes.is_empty() && self.nodes.iter().all(|node| node.is_drained) => {
                format!("{replication} All nodes are drained: run coraclectl undrain.")
            }
            None => replication,
            Some(0) => format!("{replication} One more failure can stop writes."),
            Some(1) => format!("{replication} Any one node may fail."),
            Some(count) => format!("{replication} Any {count} nodes may fail."),
        }
    }
}

#[cfg(test)]
mod tests;
