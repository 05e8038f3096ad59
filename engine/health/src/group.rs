//! Decides whether a shard has a leader and a quorum, and which failures it would survive.

use std::collections::{BTreeMap, BTreeSet};

use coracle_base::limits::VOTERS_MAX;
use serde::Serialize;

use super::network::Network;
use crate::report::{Replicas, State};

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

/// Shards about which all nodes report the same.
pub(super) struct Group<'a> {
    network: &'a Network<'a>,
    pub(super) shards: Vec<u32>,
    /// The reported replicas, by node.
    pub(super) replicas: BTreeMap<u64, &'a Replicas>,
    pub(super) leader: Option<u64>,
    /// The voters according to the best-informed replica: one set, or two in a joint configuration.
    /// Empty if no replica knows them.
    pub(super) voter_sets: Vec<&'a [u64]>,
    pub(super) learners: &'a [u64],
}

/// Why shards have no quorum.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Shortfall {
    NodesDown,
    ReplicasStopped,
    DataLost,
}

/// A problem of shards. Shards with equal findings share a [`Problem`].
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Finding<'a> {
    NoQuorum(Shortfall),
    NoLeader { is_drained: bool },
    AllSuspended,
    Stopped(u64, Option<&'a str>),
    Suspended(u64, Option<&'a str>),
    NoContact(u64),
    Recovering(u64),
    Behind(u64),
    FormerMember(u64),
}

impl<'a> Group<'a> {
    pub(super) fn new(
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
        // Nothing says which nodes have held a created shard that has no replica left.
        if best.is_none() {
            replicas.retain(|_, own| !own.shards.is_empty());
        }
        let sets = best.into_iter().flat_map(|it| [&it.voters[..], &it.outgoing[..]]);
        let voter_sets = sets.filter(|set| (1..=VOTERS_MAX).contains(&set.len())).collect();
        let learners = best.map_or(&[][..], |it| &it.learners);
        Self { network, shards, replicas, leader, voter_sets, learners }
    }

    pub(super) fn voters(&self) -> impl Iterator<Item = u64> + use<> {
        let all: BTreeSet<u64> = self.voter_sets.iter().copied().flatten().copied().collect();
        all.into_iter()
    }

    pub(super) fn may_be_voter(&self, node: u64) -> bool {
        self.voter_sets.is_empty() || self.voter_sets.iter().any(|set| set.contains(&node))
    }

    pub(super) fn state_of(&self, node: u64) -> Option<State> {
        match self.replicas.get(&node) {
            Some(replicas) => Some(replicas.state),
            None => self.network.is_opaque(node).then_some(State::Unknown),
        }
    }

    pub(super) fn is_caught_up(&self, node: u64) -> bool {
        self.state_of(node) == Some(State::CaughtUp) && !self.is_blocked(node)
    }

    fn is_suspended(&self, node: u64) -> bool {
        self.state_of(node) == Some(State::Suspended)
    }

    /// Returns whether `node` acknowledges new entries, as a suspended replica does too.
    pub(super) fn acknowledges(&self, node: u64) -> bool {
        self.is_caught_up(node) || self.is_suspended(node) && !self.is_blocked(node)
    }

    /// Returns whether only suspended replicas are able to vote, so that none can serve.
    pub(super) fn is_all_suspended(&self) -> bool {
        let mut able = self.voters().filter(|node| self.can_vote(*node)).peekable();
        able.peek().is_some() && able.all(|node| self.is_suspended(node))
    }

    /// Returns whether the shard cannot serve, and a stopped or suspended replica is part of the cause.
    pub(super) fn has_stopped_everywhere(&self) -> bool {
        let has_stopped = |it: &&Replicas| matches!(it.state, State::Stopped | State::Suspended);
        self.replicas.values().any(has_stopped)
            && (self.shortfall().is_some() || self.is_all_suspended())
    }

    /// Returns whether even the leader is behind, which makes the state machine the likely cause.
    pub(super) fn is_slow(&self) -> bool {
        self.leader.is_some_and(|it| self.state_of(it) == Some(State::Behind))
    }

    fn declines_to_lead(&self, node: u64) -> bool {
        self.is_drained(node) || self.is_suspended(node)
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

    pub(super) fn is_quorum(&self, counts: impl Fn(u64) -> bool) -> bool {
        let is_majority =
            |set: &&[u64]| set.iter().filter(|it| counts(**it)).count() > set.len() / 2;
        !self.voter_sets.is_empty() && self.voter_sets.iter().all(is_majority)
    }

    /// Returns whether the voters that `counts` accepts include a possible leader that is connected
    /// to a quorum of them.
    pub(super) fn can_write_with(&self, counts: impl Fn(u64) -> bool) -> bool {
        let mut leaders =
            self.voters().filter(|node| counts(*node) && !self.declines_to_lead(*node));
        leaders.any(|leader| self.is_quorum(|it| counts(it) && self.network.is_linked(leader, it)))
    }

    pub(super) fn shortfall(&self) -> Option<Shortfall> {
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
            || self.replicas.iter().any(|(node, it)| !it.is_on_disk && is_full(node))
    }

    pub(super) fn is_under_replicated(&self) -> bool {
        let lags = |node| !self.is_caught_up(node) && !self.is_unknown(node);
        self.network.is_known() && self.voters().any(lags)
    }

    pub(super) fn state(&self) -> ShardState {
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

    pub(super) fn failures_tolerated(&self) -> Option<usize> {
        if self.state() == ShardState::Unavailable {
            return Some(0);
        }
        if !self.network.is_known() || self.voter_sets.is_empty() {
            return None;
        }
        let may_acknowledge = |node| self.acknowledges(node) || self.is_unknown(node);
        let at_least =
            self.spare_voters(&Vec::from_iter(self.voters().filter(|it| self.acknowledges(*it))));
        let at_most =
            self.spare_voters(&Vec::from_iter(self.voters().filter(|it| may_acknowledge(*it))));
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
    pub(super) fn obstacle(&self, node: u64) -> Option<String> {
        let what = match self.state_of(node) {
            _ if !self.network.is_up(node) => "is down",
            _ if self.is_blocked(node) => "cannot store entries",
            Some(State::CaughtUp) if self.is_drained(node) => "was drained and cannot lead",
            Some(State::CaughtUp) => return None,
            Some(State::Behind) | None => "is behind",
            Some(State::Recovering) => "does not vote yet",
            Some(State::Suspended) => "is suspended and cannot lead",
            Some(State::Stopped) => "has stopped its replica",
            Some(State::Unknown) => "does not report whether it is caught up",
        };
        Some(format!("node {node} {what}"))
    }

    pub(super) fn findings(&self) -> Vec<Finding<'a>> {
        let network = self.network;
        let outage = self.shortfall().map(Finding::NoQuorum).or_else(|| {
            if self.is_all_suspended() {
                return Some(Finding::AllSuspended);
            }
            let is_drained =
                self.voters().all(|it| self.declines_to_lead(it) || !self.can_vote(it));
            self.is_leaderless().then_some(Finding::NoLeader { is_drained })
        });
        let of_replicas =
            self.replicas.iter().filter_map(|(&node, replicas)| match replicas.state {
                State::Stopped => Some(Finding::Stopped(node, replicas.reason.as_deref())),
                State::Suspended => Some(Finding::Suspended(node, replicas.reason.as_deref())),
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
