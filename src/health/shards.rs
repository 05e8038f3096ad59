//! Decides which shards accept writes, which lack replicas, and which failures they would survive.

use std::collections::{BTreeMap, BTreeSet};

use coracle_engine::limits::VOTERS_MAX;
use serde::Serialize;

use super::network::Network;
use super::{Kind, Problem, Replicas, State, text};

/// The health of one shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ShardHealth {
    /// The leader, if one is known.
    pub leader: Option<u64>,
    /// The state.
    pub state: ShardState,
}

/// The state of a shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum ShardState {
    /// All voters are caught up.
    Replicated,
    /// It accepts writes, but a voter is not caught up.
    UnderReplicated,
    /// It accepts no writes.
    Unavailable,
    /// Reports are missing, and the others show nothing wrong.
    Unknown,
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

/// Shards about which all nodes report the same.
struct Group<'a> {
    network: &'a Network<'a>,
    shards: Vec<u32>,
    /// The reported replicas, by node.
    replicas: BTreeMap<u64, &'a Replicas>,
    leader: Option<u64>,
    /// The voters according to the best-informed replica: one set, or two in a joint configuration.
    /// Empty if no replica knows them.
    voter_sets: Vec<&'a [u64]>,
}

/// Why shards have no quorum.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Shortfall {
    NodesDown,
    ReplicasStopped,
    DataLost,
}

/// A problem of shards. Shards with equal findings share a [`Problem`].
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Finding<'a> {
    NoQuorum(Shortfall),
    NoLeader { is_drained: bool },
    Stopped(u64, Option<&'a str>),
    NoContact(u64),
    Recovering(u64),
    Behind(u64),
    FormerMember(u64),
}

impl<'a> Shards<'a> {
    pub(super) fn new(network: &'a Network<'a>) -> Self {
        let reports = network.witnesses();
        let all: Vec<_> =
            reports.flat_map(|it| it.replicas.iter().map(|group| (it.node, group))).collect();
        // For each shard, the positions in `all` of its replicas.
        let mut positions = vec![Vec::new(); network.observation.shards as usize];
        for (at, (_, replicas)) in all.iter().enumerate() {
            for shard in &replicas.shards {
                positions.get_mut(*shard as usize).into_iter().for_each(|it| it.push(at));
            }
        }
        let mut alike = BTreeMap::<_, Vec<_>>::new();
        (0..).zip(positions).for_each(|(shard, at)| alike.entry(at).or_default().push(shard));
        let groups = alike.into_iter().map(|(positions, shards)| {
            Group::new(network, shards, positions.into_iter().map(|at| all[at]).collect())
        });
        Self { network, groups: groups.collect() }
    }

    /// Returns the health of each shard, in order.
    pub(super) fn each(&self) -> Vec<ShardHealth> {
        let unknown = ShardHealth { leader: None, state: ShardState::Unknown };
        let mut all = vec![unknown; self.network.observation.shards as usize];
        for group in &self.groups {
            let health = ShardHealth { leader: group.leader, state: group.state() };
            group.shards.iter().for_each(|shard| all[*shard as usize] = health);
        }
        all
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

    pub(super) fn check_stop(&self, nodes: &BTreeSet<u64>) -> Result<(), Unsafe> {
        let unknown = self.shards_where(|group| group.voter_sets.is_empty());
        if !unknown.is_empty() {
            let reason = format!("no node reports the voters of {}", text::shards(unknown));
            return Err(Unsafe { reason, is_lasting: false });
        }
        let fails = |group: &Group<'_>| {
            // A shard loses nothing with a replica that has stopped, and a restart may repair it.
            let is_lost =
                |node| nodes.contains(&node) && group.state_of(node) != Some(State::Stopped);
            let is_caught_up = |node| !nodes.contains(&node) && group.is_caught_up(node);
            group.voters().any(is_lost) && !group.can_write_with(is_caught_up)
        };
        let Some(first) = self.groups.iter().find(|group| fails(group)) else { return Ok(()) };
        let left: BTreeSet<u64> = first.voters().filter(|it| !nodes.contains(it)).collect();
        let obstacles: Vec<_> = left.iter().filter_map(|node| first.obstacle(*node)).collect();
        let is_lasting = !first.is_quorum(|node| left.contains(&node));
        let cause = if is_lasting {
            "too few voters would be left".to_owned()
        } else if obstacles.is_empty() {
            format!("{} are not connected to each other", text::nodes(&left))
        } else {
            obstacles.join(", and ")
        };
        let shards = text::shards(self.shards_where(fails));
        Err(Unsafe { reason: format!("writes would stop in {shards}: {cause}"), is_lasting })
    }

    fn shards_where(&self, wanted: impl Fn(&Group<'a>) -> bool) -> Vec<u32> {
        let groups = self.groups.iter().filter(|group| wanted(group));
        groups.flat_map(|group| &group.shards).copied().collect()
    }

    pub(super) fn problems(&self) -> Vec<Problem> {
        let mut found = BTreeMap::<_, Vec<_>>::new();
        for group in &self.groups {
            group.findings().into_iter().for_each(|it| found.entry(it).or_default().push(group));
        }
        found.iter().map(|(finding, groups)| self.describe(finding, groups)).collect()
    }

    fn describe(&self, finding: &Finding<'_>, groups: &[&Group<'_>]) -> Problem {
        let shards = text::shards(groups.iter().flat_map(|it| &it.shards).copied().collect());
        let holders: BTreeSet<u64> =
            groups.iter().flat_map(|it| it.replicas.keys()).copied().collect();
        let wait = "Do not stop another node until coraclectl health --wait succeeds.";
        match *finding {
            Finding::NoQuorum(shortfall) => {
                let text = format!("No quorum: writes fail in {shards}.");
                Problem::new(Kind::NoQuorum, holders, text, self.advice(shortfall, groups))
            }
            Finding::NoLeader { is_drained } => {
                let advice = match is_drained {
                    true => "All voters that are up were drained. Restart one of them.",
                    false => {
                        "An election takes about a second. If this persists, check the network."
                    }
                };
                Problem::new(Kind::NoLeader, holders, format!("No leader in {shards}."), advice)
            }
            Finding::Stopped(node, reason) => {
                let reason = reason.map(|it| format!(": {}", it.trim_end_matches('.')));
                let text =
                    format!("Node {node} has stopped in {shards}{}.", reason.unwrap_or_default());
                let advice = "Its log has the details. Correct the cause and restart the node.";
                Problem::new(Kind::ReplicasStopped, [node], text, advice)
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
        let recover = "stop the remaining nodes and use coraclectl recover";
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

impl<'a> Group<'a> {
    fn new(
        network: &'a Network<'a>,
        shards: Vec<u32>,
        mut replicas: BTreeMap<u64, &'a Replicas>,
    ) -> Self {
        // A node that sent a report is a leader only if it says so. Otherwise its followers are
        // believed, as long as it is up.
        let leads = |node: &u64| match replicas.get(node) {
            Some(own) => own.leader == Some(*node),
            None => network.is_up(*node),
        };
        let followers =
            |node: &u64| replicas.values().filter(|it| it.leader == Some(*node)).count();
        let named = || replicas.values().filter_map(|it| it.leader);
        // The reports are not simultaneous, so during a transfer each node may name another.
        let is_moving = |node: &u64| replicas.get(node).is_some_and(|own| own.leader.is_some());
        let leader =
            named().filter(leads).max_by_key(followers).or_else(|| named().find(is_moving));
        let best = replicas.iter().max_by_key(|(node, it)| {
            let has_data = it.state != State::Recovering;
            (!it.voters.is_empty(), Some(**node) == leader, it.leader.is_some(), has_data)
        });
        let best = best.map(|(_, it)| *it).filter(|it| !it.voters.is_empty());
        // A node keeps blank replicas for the shards that it is not in, and an outdated one if it
        // was down when it left a shard. No leader ever contacts these.
        replicas.retain(|node, own| {
            let is_excluded = |best: &Replicas| {
                !best.has_member(*node) && (best.leader.is_some() || own.voters.is_empty())
            };
            own.leader.is_some() || own.state == State::Stopped || !best.is_some_and(is_excluded)
        });
        let sets = best.into_iter().flat_map(|it| [&it.voters[..], &it.outgoing[..]]);
        let voter_sets = sets.filter(|set| (1..=VOTERS_MAX).contains(&set.len())).collect();
        Self { network, shards, replicas, leader, voter_sets }
    }

    fn voters(&self) -> impl Iterator<Item = u64> + use<> {
        let all: BTreeSet<u64> = self.voter_sets.iter().copied().flatten().copied().collect();
        all.into_iter()
    }

    fn may_be_voter(&self, node: u64) -> bool {
        self.voter_sets.is_empty() || self.voter_sets.iter().any(|set| set.contains(&node))
    }

    fn state_of(&self, node: u64) -> Option<State> {
        match self.replicas.get(&node) {
            Some(replicas) => Some(replicas.state),
            None => self.network.is_opaque(node).then_some(State::Unknown),
        }
    }

    fn is_caught_up(&self, node: u64) -> bool {
        self.state_of(node) == Some(State::CaughtUp) && !self.is_blocked(node)
    }

    fn is_unknown(&self, node: u64) -> bool {
        self.state_of(node) == Some(State::Unknown)
    }

    fn is_blocked(&self, node: u64) -> bool {
        self.replicas.get(&node).is_some_and(|replicas| replicas.is_blocked)
    }

    fn is_drained(&self, node: u64) -> bool {
        self.network.witness(node).is_some_and(|report| report.is_drained)
    }

    fn can_vote(&self, node: u64) -> bool {
        let state = self.state_of(node);
        self.network.is_up(node) && !matches!(state, Some(State::Recovering | State::Stopped))
    }

    fn is_quorum(&self, counts: impl Fn(u64) -> bool) -> bool {
        let is_majority =
            |set: &&[u64]| set.iter().filter(|it| counts(**it)).count() > set.len() / 2;
        !self.voter_sets.is_empty() && self.voter_sets.iter().all(is_majority)
    }

    /// Returns whether the voters that `counts` accepts include a possible leader that is connected
    /// to a quorum of them.
    fn can_write_with(&self, counts: impl Fn(u64) -> bool) -> bool {
        let mut leaders = self.voters().filter(|node| counts(*node) && !self.is_drained(*node));
        leaders.any(|leader| self.is_quorum(|it| counts(it) && self.network.is_linked(leader, it)))
    }

    fn shortfall(&self) -> Option<Shortfall> {
        let network = self.network;
        let mut members = network.observation.members.keys().copied();
        let may_be_elsewhere = members.clone().any(|node| network.is_opaque(node));
        let is_unknown = !network.is_known() || self.voter_sets.is_empty() && may_be_elsewhere;
        if is_unknown || self.is_quorum(|node| self.can_vote(node)) {
            None
        } else if members.any(|node| self.may_be_voter(node) && !network.is_up(node)) {
            Some(Shortfall::NodesDown)
        } else if self.replicas.values().any(|it| it.state == State::Stopped) {
            Some(Shortfall::ReplicasStopped)
        } else {
            Some(Shortfall::DataLost)
        }
    }

    /// Returns whether there is no leader, not even one that the reporting replicas cannot reach.
    fn is_leaderless(&self) -> bool {
        let is_out_of_reach = |node: u64| {
            self.is_unknown(node)
                && self.replicas.keys().all(|holder| !self.network.is_linked(*holder, node))
        };
        self.leader.is_none() && !self.voter_sets.is_empty() && !self.voters().any(is_out_of_reach)
    }

    fn refuses_writes(&self) -> bool {
        let is_blocked = |node| self.is_blocked(node);
        let is_full =
            |node: &u64| self.network.witness(*node).is_some_and(|it| it.memory.reaches(100));
        self.leader.is_some_and(is_blocked)
            || self.voters().any(is_blocked)
                && !self.is_quorum(|it| self.can_vote(it) && !is_blocked(it))
            || self.replicas.keys().any(is_full)
    }

    fn is_under_replicated(&self) -> bool {
        let lags = |node| !self.is_caught_up(node) && !self.is_unknown(node);
        self.network.is_known() && self.voters().any(lags)
    }

    fn state(&self) -> ShardState {
        if self.shortfall().is_some() || self.is_leaderless() || self.refuses_writes() {
            ShardState::Unavailable
        } else if self.is_under_replicated() {
            ShardState::UnderReplicated
        } else if !self.voter_sets.is_empty() && self.voters().all(|it| self.is_caught_up(it)) {
            ShardState::Replicated
        } else {
            ShardState::Unknown
        }
    }

    fn failures_tolerated(&self) -> Option<usize> {
        if self.state() == ShardState::Unavailable {
            return Some(0);
        }
        if !self.network.is_known() || self.voter_sets.is_empty() {
            return None;
        }
        let may_be_caught_up = |node| self.is_caught_up(node) || self.is_unknown(node);
        let at_least =
            self.spare_voters(&Vec::from_iter(self.voters().filter(|it| self.is_caught_up(*it))));
        let at_most =
            self.spare_voters(&Vec::from_iter(self.voters().filter(|it| may_be_caught_up(*it))));
        (at_least == at_most).then_some(at_least)
    }

    /// Returns the largest number such that writes survive the failure of any that many of `voters`.
    fn spare_voters(&self, voters: &[u64]) -> usize {
        // Each bit of `failed` stands for a voter. A shard has at most 18, and nearly always 3 or 5.
        let survives = |failed: u32| {
            let position = |node| voters.iter().position(|it| *it == node);
            self.can_write_with(|node| position(node).is_some_and(|at| failed >> at & 1 == 0))
        };
        let sets_of =
            |size| (0..1u32 << voters.len()).filter(move |it| it.count_ones() as usize == size);
        (1..voters.len()).take_while(|size| sets_of(*size).all(survives)).count()
    }

    /// Returns why a shard cannot rely on the voter `node`, if it cannot.
    fn obstacle(&self, node: u64) -> Option<String> {
        let what = match self.state_of(node) {
            _ if !self.network.is_up(node) => "is down",
            _ if self.is_blocked(node) => "cannot store entries",
            Some(State::CaughtUp) if self.is_drained(node) => "was drained and cannot lead",
            Some(State::CaughtUp) => return None,
            Some(State::Behind) | None => "is behind",
            Some(State::Recovering) => "does not vote yet",
            Some(State::Stopped) => "has stopped its replica",
            Some(State::Unknown) => "does not report whether it is caught up",
        };
        Some(format!("node {node} {what}"))
    }

    fn findings(&self) -> Vec<Finding<'a>> {
        let network = self.network;
        let outage = self.shortfall().map(Finding::NoQuorum).or_else(|| {
            let is_drained = self.voters().all(|it| self.is_drained(it) || !self.can_vote(it));
            self.is_leaderless().then_some(Finding::NoLeader { is_drained })
        });
        let of_replicas =
            self.replicas.iter().filter_map(|(&node, replicas)| match replicas.state {
                State::Stopped => Some(Finding::Stopped(node, replicas.reason.as_deref())),
                State::Recovering => Some(Finding::Recovering(node)),
                _ if outage.is_some() => None,
                _ if replicas.leader.is_none() => Some(Finding::NoContact(node)),
                State::Behind => Some(Finding::Behind(node)),
                State::CaughtUp | State::Unknown => None,
            });
        let of_voters = self.voters().filter_map(|node| match self.state_of(node) {
            _ if !network.is_known() => None,
            _ if !network.is_member(node) => Some(Finding::FormerMember(node)),
            // The node has not yet received the entry that made it a voter.
            None if network.is_up(node) => Some(Finding::Behind(node)),
            _ => None,
        });
        let mut found: Vec<_> = of_replicas.chain(of_voters).collect();
        found.extend(outage);
        found
    }
}
