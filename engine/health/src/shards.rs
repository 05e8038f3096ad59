//! Sorts the shards into groups that are in the same state, and describes their problems.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::LazyLock;

use coracle_base::ShardId;

use super::group::{Finding, Group, ShardState, Shortfall};
use super::network::Network;
use super::text;
use crate::names::Names;
use crate::problem::{Kind, Problem};
use crate::report::{Replicas, State};

/// Stands for the replica of a created shard on a node that has none. It cannot vote.
static ABSENT: LazyLock<Replicas> =
    LazyLock::new(|| Replicas { state: State::Recovering, ..Replicas::default() });

/// The health of one shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ShardHealth {
    /// The leader, if one is known.
    pub leader: Option<u64>,
    /// The state.
    pub state: ShardState,
}

/// Shards that have the same health and members.
#[derive(Clone, Debug)]
pub struct ShardGroup {
    /// The ids, in order.
    pub shards: Vec<u32>,
    /// The leader and the state.
    pub health: ShardHealth,
    /// The voters and learners.
    pub members: BTreeSet<u64>,
    /// Whether any of the replicas has a problem.
    pub has_problem: bool,
}

/// The refusal to let nodes stop.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Unsafe {
    /// Why it is not safe, or why that cannot be told.
    pub reason: String,
    /// Whether waiting cannot help, because the shards have too few voters.
    pub is_lasting: bool,
}

/// All shards of the cluster.
pub(super) struct Shards<'a> {
    network: &'a Network<'a>,
    groups: Vec<Group<'a>>,
}

impl<'a> Shards<'a> {
    pub(super) fn new(network: &'a Network<'a>) -> Self {
        let reports = network.witnesses();
        let mut all: Vec<_> =
            reports.flat_map(|it| it.replicas.iter().map(|group| (it.node, group))).collect();
        // For each shard, the positions in `all` of its replicas.
        let mut positions = vec![Vec::new(); network.observation.shards as usize];
        let mut created = BTreeMap::<u32, Vec<_>>::new();
        for (at, (_, replicas)) in all.iter().enumerate() {
            for &shard in &replicas.shards {
                match positions.get_mut(shard as usize) {
                    Some(positions) => positions.push(at),
                    None if ShardId(shard).is_fixed() => {}
                    None => created.entry(shard).or_default().push(at),
                }
            }
        }
        let held = all.len();
        for report in network.witnesses() {
            let Some(absent) = &report.absent_shards else { continue };
            let absent = absent.iter().filter(|shard| !ShardId(**shard).is_fixed());
            absent.for_each(|shard| created.entry(*shard).or_default().push(all.len()));
            all.push((report.node, &ABSENT));
        }
        // A shard without replicas that only some nodes know is being created or deleted.
        let lists = all.len() - held;
        created.retain(|_, at| at[0] < held || at.len() == lists);
        // No client can use these yet.
        for shard in network.witnesses().flat_map(|report| &report.unfinished_shards) {
            created.remove(shard);
        }
        // Without fixed shards, a cluster serves nothing until its catalog has started.
        if positions.is_empty() && network.is_known() {
            created.entry(ShardId::CATALOG.0).or_default();
        }
        let mut alike = BTreeMap::<_, Vec<_>>::new();
        for (shard, at) in (0..).zip(positions).chain(created) {
            alike.entry(at).or_default().push(shard);
        }
        let groups = alike.into_iter().map(|(positions, shards)| {
            Group::new(network, shards, positions.into_iter().map(|at| all[at]).collect())
        });
        Self { network, groups: groups.collect() }
    }

    /// Returns the health of each fixed shard, in order.
    pub(super) fn each(&self) -> Vec<ShardHealth> {
        let unknown = ShardHealth { leader: None, state: ShardState::Unknown };
        let mut all = vec![unknown; self.network.observation.shards as usize];
        for group in &self.groups {
            let health = ShardHealth { leader: group.leader, state: group.state() };
            for shard in &group.shards {
                all.get_mut(*shard as usize).into_iter().for_each(|it| *it = health);
            }
        }
        all
    }

    pub(super) fn into_groups(self) -> Vec<ShardGroup> {
        let summarize = |group: Group<'_>| ShardGroup {
            health: ShardHealth { leader: group.leader, state: group.state() },
            members: group.voters().chain(group.learners.iter().copied()).collect(),
            has_problem: !group.findings().is_empty(),
            shards: group.shards,
        };
        self.groups.into_iter().map(summarize).collect()
    }

    /// Returns the number of shards, including the created ones that some node has reported.
    pub(super) fn count(&self) -> usize {
        self.groups.iter().map(|group| group.shards.len()).sum()
    }

    pub(super) fn led_by(&self, node: u64) -> usize {
        self.shards_where(|group| group.leader == Some(node)).len()
    }

    pub(super) fn unavailable(&self) -> Vec<u32> {
        let mut shards = self.shards_where(|group| group.state() == ShardState::Unavailable);
        shards.sort_unstable();
        shards
    }

    pub(super) fn under_replicated(&self) -> Vec<u32> {
        let mut shards = self.shards_where(Group::is_under_replicated);
        shards.sort_unstable();
        shards
    }

    pub(super) fn have_quorum(&self) -> bool {
        self.groups.iter().all(|group| group.shortfall().is_none())
    }

    pub(super) fn failures_tolerated(&self) -> Option<usize> {
        let each: Vec<_> = self.groups.iter().map(Group::failures_tolerated).collect();
        if each.contains(&Some(0)) { Some(0) } else { each.into_iter().min()? }
    }

    /// Returns the number of replicas on `node` that are caught up, and the number of all.
    pub(super) fn replicas_on(&self, node: u64) -> (usize, usize) {
        let held = self.groups.iter().filter(|group| group.replicas.contains_key(&node));
        let caught_up = held.clone().filter(|group| group.is_caught_up(node));
        (caught_up.map(|it| it.shards.len()).sum(), held.map(|it| it.shards.len()).sum())
    }

    pub(super) fn check_stop(&self, nodes: &BTreeSet<u64>, names: &Names) -> Result<(), Unsafe> {
        // No stop can harm a created shard that has no replica on any node that is up.
        let is_gone = |group: &Group<'_>| {
            group.replicas.is_empty()
                && group.shortfall().is_some()
                && !ShardId(group.shards[0]).is_fixed()
        };
        let unknown = self.shards_where(|group| group.voter_sets.is_empty() && !is_gone(group));
        if !unknown.is_empty() {
            let reason = format!("no node reports the voters of {}", names.shards(unknown));
            return Err(Unsafe { reason, is_lasting: false });
        }
        let fails = |group: &Group<'_>| {
            // A shard loses nothing with a replica that has stopped, and a restart may repair it.
            // The same holds if all its replicas are suspended.
            let is_lost =
                |node| nodes.contains(&node) && group.state_of(node) != Some(State::Stopped);
            let remains = |node| !nodes.contains(&node) && group.acknowledges(node);
            group.voters().any(is_lost)
                && !group.is_all_suspended()
                && !group.can_write_with(remains)
        };
        let Some(first) = self.groups.iter().find(|group| fails(group)) else { return Ok(()) };
        let left: BTreeSet<u64> = first.voters().filter(|it| !nodes.contains(it)).collect();
        let up = || left.iter().copied().filter(|node| self.network.wants_links(*node));
        let mut pairs = up().flat_map(|a| up().map(move |b| (a, b)));
        let unlinked = pairs.find(|(a, b)| !self.network.is_linked(*a, *b));
        let unlinked = unlinked.map(|(a, b)| format!("nodes {a} and {b} are not connected"));
        let obstacles =
            unlinked.into_iter().chain(left.iter().filter_map(|it| first.obstacle(*it)));
        let is_lasting = !first.is_quorum(|node| left.contains(&node));
        let cause = match is_lasting {
            true => "too few voters would be left".to_owned(),
            false => Vec::from_iter(obstacles).join(", and "),
        };
        let shards = names.shards(self.shards_where(fails));
        Err(Unsafe { reason: format!("writes would stop in {shards}: {cause}"), is_lasting })
    }

    fn shards_where(&self, wanted: impl Fn(&Group<'a>) -> bool) -> Vec<u32> {
        let groups = self.groups.iter().filter(|group| wanted(group));
        groups.flat_map(|group| &group.shards).copied().collect()
    }

    /// Returns the problems, each with whether it leaves the nodes ready. It does if its shards have
    /// stopped or are slow everywhere while others run, because no other node would serve them better.
    pub(super) fn problems(&self, names: &Names) -> Vec<(Problem, bool)> {
        let has_others = self.groups.iter().any(|group| {
            group.shards != [ShardId::CATALOG.0]
                && !(group.has_stopped_everywhere() || group.is_slow())
        });
        let mut found = BTreeMap::<_, Vec<_>>::new();
        for group in &self.groups {
            let is_dispensable = has_others && !group.shards.contains(&ShardId::CATALOG.0);
            let has_stopped = group.has_stopped_everywhere();
            for finding in group.findings() {
                let is_slow = matches!(finding, Finding::Behind(_)) && group.is_slow();
                let is_contained = is_dispensable && (has_stopped || is_slow);
                found.entry((finding, is_contained)).or_default().push(group);
            }
        }
        let problems = found.iter().map(|((finding, is_contained), groups)| {
            (self.describe(finding, groups, names), *is_contained)
        });
        problems.collect()
    }

    fn describe(&self, finding: &Finding<'_>, groups: &[&Group<'_>], names: &Names) -> Problem {
        let shards = names.shards(groups.iter().flat_map(|it| &it.shards).copied().collect());
        let holders: BTreeSet<u64> =
            groups.iter().flat_map(|it| it.replicas.keys()).copied().collect();
        let wait = "Do not stop another node until coraclectl health --wait succeeds.";
        let cause = |reason: Option<&str>| {
            reason.map(|it| format!(": {}", it.trim_end_matches('.'))).unwrap_or_default()
        };
        let is_empty = self.network.observation.shards == 0 && self.count() == 1;
        match *finding {
            Finding::NoQuorum(_) if is_empty && holders.is_empty() => {
                let nodes = self.network.witnesses().map(|report| report.node);
                let text = "The catalog of shards is not running.".to_owned();
                let advice = "It starts once all members are up, each with its kinds registered.";
                Problem::new(Kind::NoQuorum, nodes, text, advice)
            }
            Finding::NoQuorum(shortfall) => {
                let text = format!("No quorum: writes fail in {shards}.");
                Problem::new(Kind::NoQuorum, holders, text, self.advice(shortfall, groups))
            }
            Finding::NoLeader { is_drained } => {
                let advice = match is_drained {
                    true => {
                        "All voters that could lead were drained. Restart one of them, or run `coraclectl undrain`."
                    }
                    false => {
                        "An election takes about a second. If this persists, check the network."
                    }
                };
                Problem::new(Kind::NoLeader, holders, format!("No leader in {shards}."), advice)
            }
            Finding::Stopped(node, reason) => {
                let text = format!("Node {node} has stopped in {shards}{}.", cause(reason));
                let advice = "Its log has the details. Correct the cause and restart the node.";
                Problem::new(Kind::ReplicasStopped, [node], text, advice)
            }
            Finding::AllSuspended => {
                let text = format!("No leader in {shards}: all reachable voters are suspended.");
                let advice = "Remove the cause on one of them. If its program cannot read the \
                    data, start one that can.";
                Problem::new(Kind::NoLeader, holders, text, advice)
            }
            Finding::Suspended(node, reason) => {
                let text = format!("Node {node} is suspended in {shards}{}.", cause(reason));
                let advice = "It serves nothing there. It votes, and stores entries up to its \
                    share of the disk. If its program is the cause, do not start that on other nodes.";
                Problem::new(Kind::ReplicasSuspended, [node], text, advice)
            }
            Finding::NoContact(node) => {
                let text = format!("Node {node} has no contact with the leader of {shards}.");
                let advice = format!("Its replicas fall behind until it has. {wait}");
                Problem::new(Kind::NoContact, [node], text, advice)
            }
            Finding::Recovering(node) => {
                let text = format!("Node {node} is new or has lost data in {shards}.");
                let advice = format!("It does not vote there until it has caught up. {wait}");
                Problem::new(Kind::ReplicasRecovering, [node], text, advice)
            }
            Finding::Behind(node) if groups.iter().all(|group| group.is_slow()) => {
                let text = format!("Node {node} is behind in {shards}.");
                let advice = "So is the leader. If that lasts, the state machine is slow, \
                    overloaded, or hangs in a call.";
                Problem::new(Kind::ReplicasBehind, [node], text, advice)
            }
            Finding::Behind(node) => {
                let text = format!("Node {node} is behind in {shards}.");
                let advice = format!(
                    "{wait} If its lag does not shrink, check its disk and network, and \
                     transfer_mib_per_s on the other nodes."
                );
                Problem::new(Kind::ReplicasBehind, [node], text, advice)
            }
            Finding::FormerMember(node) => {
                let text =
                    format!("Node {node} is not a member, but is still a voter in {shards}.");
                let advice = "The leaders remove it as soon as other nodes can vote there.";
                Problem::new(Kind::FormerMember, [node], text, advice)
            }
        }
    }

    fn advice(&self, shortfall: Shortfall, groups: &[&Group<'_>]) -> String {
        let mut shards = groups.iter().flat_map(|group| &group.shards);
        let has_created = self.groups.iter().any(|it| it.shards.last() > Some(&ShardId::CATALOG.0));
        let recover = match shards.all(|shard| ShardId(*shard) > ShardId::CATALOG) {
            true => "delete these shards with coraclectl catalog",
            false if has_created => "restore all data directories from a backup",
            false => "stop the remaining nodes and use coraclectl recover",
        };
        match shortfall {
            Shortfall::NodesDown => {
                let members = self.network.observation.members.keys().copied();
                let may_vote = |node: &u64| groups.iter().any(|group| group.may_be_voter(*node));
                let down: Vec<_> =
                    members.filter(|it| !self.network.is_up(*it) && may_vote(it)).collect();
                format!(
                    "Start {} or repair the network. Members cannot be changed without a quorum. \
                     Only if the data is lost for good, {recover}.",
                    text::nodes(&down)
                )
            }
            Shortfall::ReplicasStopped => "Too many replicas have stopped; see below.".to_owned(),
            Shortfall::DataLost => format!(
                "Too few voters have their data. In a new cluster, wait a moment. Otherwise bring \
                 back a lost disk, or {recover}."
            ),
        }
    }
}
