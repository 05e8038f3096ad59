//! Shard membership and its changes: joint consensus with learners (Raft thesis, 4.2.1 and 4.3).
//!
//! A [`Configuration`] has voters, which elect and commit, and learners, which only receive
//! entries. A change of at most one voter takes one step, because any majority before it intersects
//! any majority after it. Larger changes go through a **joint** configuration, in which elections
//! and commits need a majority of both the new voters (*incoming*) and the old voters (*outgoing*).
//!
//! ```text
//!               one voter, or learners only
//!             +----------------------------+
//!             v                            |
//!   voters=(1 2 3)  -------------->  voters=(1 2 4)
//!             |  enter                     ^  leave
//!             v                            |
//!   voters=(2 4 5)&&(1 2 3) learners_next=(1) ...
//! ```
//!
//! A voter that is demoted in a joint configuration must keep its vote until the outgoing half is
//! removed, and a node is never both voter and learner. It therefore waits in *learners next*, and
//! becomes a learner when the joint configuration ends.
//!
//! # Usage
//! A [`Reconfiguration`] is a log entry. When the entry takes effect, a replica moves to
//! [`Configuration::after`]. The result depends only on the previous configuration and the entry,
//! so all replicas agree. Only one change may be in progress: the next is proposed only after the
//! previous one is committed. If [`Configuration::auto_leave`] is set, the leader proposes
//! [`Reconfiguration::Leave`] once the joint configuration is committed.
//!
//! ```
//! use coracle_base::NodeId;
//! use coracle_raft::membership::{Change, Configuration, Reconfiguration, Transition};
//!
//! let three = Configuration::of_voters([NodeId(1), NodeId(2), NodeId(3)])?;
//! let replace = Reconfiguration::Change {
//!     changes: vec![Change::Remove(NodeId(1)), Change::AddVoter(NodeId(4))],
//!     transition: Transition::Auto,
//! };
//! let joint = three.after(&replace)?;
//! assert_eq!(joint.to_string(), "voters=(2 3 4)&&(1 2 3) autoleave");
//! assert_eq!(joint.after(&Reconfiguration::Leave)?.to_string(), "voters=(2 3 4)");
//! # Ok::<(), coracle_raft::membership::ChangeError>(())
//! ```

use std::fmt;

use coracle_base::limits::VOTERS_MAX;
use coracle_base::{LogIndex, NodeId};
use thiserror::Error;

use crate::limits::LEARNERS_MAX;
use crate::quorum::{VoteResult, joint_committed, joint_vote};

/// A small sorted set of nodes.
///
/// It is an array rather than a tree, because it has at most [`VOTERS_MAX`] or [`LEARNERS_MAX`] ids
/// and is scanned on every acknowledgement.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct NodeSet(Vec<NodeId>);

impl NodeSet {
    /// Iterates over the nodes in ascending order of id.
    pub fn iter(&self) -> impl DoubleEndedIterator<Item = NodeId> + ExactSizeIterator {
        self.0.iter().copied()
    }

    /// Returns true if the set contains `node`.
    #[must_use]
    pub fn contains(&self, node: NodeId) -> bool {
        self.0.binary_search(&node).is_ok()
    }

    /// Returns the number of nodes.
    #[must_use]
    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// Returns true if the set is empty.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    fn insert(&mut self, node: NodeId) {
        if let Err(place) = self.0.binary_search(&node) {
            self.0.insert(place, node);
        }
    }

    fn remove(&mut self, node: NodeId) {
        if let Ok(place) = self.0.binary_search(&node) {
            self.0.remove(place);
        }
    }

    fn is_disjoint(&self, other: &Self) -> bool {
        self.iter().all(|node| !other.contains(node))
    }

    /// Returns the size of the symmetric difference of the two sets.
    fn difference(&self, other: &Self) -> usize {
        let only = |a: &Self, b: &Self| a.iter().filter(|node| !b.contains(*node)).count();
        only(self, other) + only(other, self)
    }
}

impl FromIterator<NodeId> for NodeSet {
    fn from_iter<I: IntoIterator<Item = NodeId>>(nodes: I) -> Self {
        let mut ids: Vec<NodeId> = nodes.into_iter().collect();
        ids.sort_unstable();
        ids.dedup();
        Self(ids)
    }
}

impl fmt::Display for NodeSet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "(")?;
        for (place, node) in self.iter().enumerate() {
            write!(f, "{}{node}", if place > 0 { " " } else { "" })?;
        }
        write!(f, ")")
    }
}

/// One step of a membership change.
///
/// Steps are idempotent, because a proposal may be repeated: adding a voter twice or removing a
/// non-member is not an error. Node id 0 is reserved, and a step that names it does nothing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Change {
    /// Adds the node as a voter, or promotes it if it is a learner.
    AddVoter(NodeId),
    /// Adds the node as a learner, or demotes it if it is a voter.
    AddLearner(NodeId),
    /// Removes the node from the shard.
    Remove(NodeId),
}

/// The way in which a membership change is applied.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Transition {
    /// Applies a single change in one step. Several changes use a joint configuration, which the
    /// leader leaves automatically.
    #[default]
    Auto,
    /// Always uses a joint configuration, which the leader leaves automatically.
    Joint,
    /// Always uses a joint configuration, which lasts until [`Reconfiguration::Leave`] is proposed.
    JointUntilLeft,
}

/// A change of a shard's configuration.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Reconfiguration {
    /// Applies several changes atomically, in order.
    Change {
        /// The changes.
        changes: Vec<Change>,
        /// Whether to use a joint configuration, and how to leave it.
        transition: Transition,
    },
    /// Ends the joint configuration: only the incoming voters remain.
    Leave,
}

/// An invalid configuration change. The configuration is unchanged.
#[derive(Clone, Copy, Debug, Error, PartialEq, Eq)]
#[non_exhaustive]
pub enum ChangeError {
    /// Another change is in progress.
    #[error("the configuration is already joint; leave it before the next change")]
    AlreadyJoint,
    /// There is no joint configuration to leave.
    #[error("the configuration is not joint, there is nothing to leave")]
    NotJoint,
    /// No voter would remain.
    #[error("the change removes all voters")]
    NoVoters,
    /// A joint configuration cannot be entered from a configuration without voters, because no
    /// majority could commit it.
    #[error("a configuration without voters can't become joint")]
    NothingToJoin,
    /// Majorities before and after the change might not intersect.
    #[error("{changed} voters change at once; more than one needs a joint configuration")]
    NeedsJoint {
        /// The number of voters added or removed.
        changed: usize,
    },
    /// The result would exceed [`VOTERS_MAX`].
    #[error("{voters} voters, at most {VOTERS_MAX} are allowed")]
    TooManyVoters {
        /// The resulting number of voters.
        voters: usize,
    },
    /// The result would exceed [`LEARNERS_MAX`].
    #[error("{learners} learners, at most {LEARNERS_MAX} are allowed")]
    TooManyLearners {
        /// The resulting number of learners, including future learners that still vote.
        learners: usize,
    },
    /// The parts of a stored or received configuration contradict each other.
    #[error("the configuration is inconsistent: {0}")]
    Contradiction(&'static str),
}

/// The members of a shard. The default is empty, as on a replica that has not learned its
/// configuration yet.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Configuration {
    incoming: NodeSet,
    /// Empty unless joint.
    outgoing: NodeSet,
    learners: NodeSet,
    /// Outgoing voters that become learners when the joint configuration ends.
    learners_next: NodeSet,
    auto_leave: bool,
}

/// The parts of a [`Configuration`], as they are stored and sent.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Parts {
    /// The voters, or the new voters of a joint configuration.
    pub incoming: NodeSet,
    /// The old voters of a joint configuration. Otherwise empty.
    pub outgoing: NodeSet,
    /// Nodes that receive entries but do not vote.
    pub learners: NodeSet,
    /// Outgoing voters that become learners when the joint configuration is left.
    pub learners_next: NodeSet,
    /// Whether the leader leaves the joint configuration automatically.
    pub auto_leave: bool,
}

impl Configuration {
    /// Creates a non-joint configuration with these voters.
    ///
    /// # Errors
    /// Returns [`ChangeError::NoVoters`] or [`ChangeError::TooManyVoters`].
    pub fn of_voters(voters: impl IntoIterator<Item = NodeId>) -> Result<Self, ChangeError> {
        let incoming: NodeSet = voters.into_iter().filter(|node| node.0 != 0).collect();
        Self { incoming, ..Self::default() }.checked()
    }

    /// Validates parts from disk or from another node, and builds a configuration from them.
    ///
    /// # Errors
    /// Returns [`ChangeError::Contradiction`] if no sequence of changes can produce the parts.
    /// Other errors are as for [`Configuration::after`].
    pub fn from_parts(parts: Parts) -> Result<Self, ChangeError> {
        let Parts { incoming, outgoing, learners, learners_next, auto_leave } = parts;
        let configuration = Self { incoming, outgoing, learners, learners_next, auto_leave };
        if let Some(what) = configuration.contradiction() {
            return Err(ChangeError::Contradiction(what));
        }
        if configuration == Self::default() {
            return Ok(configuration);
        }
        configuration.checked()
    }

    /// Returns the parts, for storing or sending.
    #[must_use]
    pub fn into_parts(self) -> Parts {
        let Self { incoming, outgoing, learners, learners_next, auto_leave } = self;
        Parts { incoming, outgoing, learners, learners_next, auto_leave }
    }

    /// Returns the configuration after an entry takes effect.
    ///
    /// # Errors
    /// Returns [`ChangeError`] if the change is not allowed. All replicas reject the same changes,
    /// so a rejected entry has no effect on any of them.
    pub fn after(&self, entry: &Reconfiguration) -> Result<Self, ChangeError> {
        match entry {
            Reconfiguration::Leave => self.leave_joint(),
            Reconfiguration::Change { changes, transition } => match transition {
                Transition::Auto if changes.len() <= 1 => self.simple(changes),
                Transition::Auto | Transition::Joint => self.enter_joint(changes, true),
                Transition::JointUntilLeft => self.enter_joint(changes, false),
            },
        }
    }

    /// Applies changes in one step. In total they may change at most one voter, and any number of
    /// learners.
    ///
    /// # Errors
    /// See [`ChangeError`].
    pub fn simple(&self, changes: &[Change]) -> Result<Self, ChangeError> {
        if self.is_joint() {
            return Err(ChangeError::AlreadyJoint);
        }
        let after = self.changed(changes)?;
        let changed = self.incoming.difference(&after.incoming);
        if changed > 1 {
            return Err(ChangeError::NeedsJoint { changed });
        }
        Ok(after)
    }

    /// Applies changes by entering a joint configuration. The current voters become its outgoing
    /// voters.
    ///
    /// # Errors
    /// See [`ChangeError`].
    pub fn enter_joint(&self, changes: &[Change], auto_leave: bool) -> Result<Self, ChangeError> {
        if self.is_joint() {
            return Err(ChangeError::AlreadyJoint);
        }
        if self.incoming.is_empty() {
            return Err(ChangeError::NothingToJoin);
        }
        Self { outgoing: self.incoming.clone(), auto_leave, ..self.clone() }.changed(changes)
    }

    /// Ends a joint configuration. Only the incoming voters remain voters, and the next learners
    /// become learners.
    ///
    /// # Errors
    /// Returns [`ChangeError::NotJoint`] if the configuration is not joint.
    pub fn leave_joint(&self) -> Result<Self, ChangeError> {
        if !self.is_joint() {
            return Err(ChangeError::NotJoint);
        }
        Self {
            incoming: self.incoming.clone(),
            learners: self.learners.iter().chain(self.learners_next.iter()).collect(),
            ..Self::default()
        }
        .checked()
    }

    /// Returns true if decisions need two majorities.
    #[must_use]
    pub fn is_joint(&self) -> bool {
        !self.outgoing.is_empty()
    }

    /// Returns true if the leader should propose [`Reconfiguration::Leave`] automatically.
    #[must_use]
    pub fn auto_leave(&self) -> bool {
        self.auto_leave
    }

    /// Returns the voters, or the new voters of a joint configuration.
    #[must_use]
    pub fn incoming(&self) -> &NodeSet {
        &self.incoming
    }

    /// Returns the old voters of a joint configuration, or an empty set.
    #[must_use]
    pub fn outgoing(&self) -> &NodeSet {
        &self.outgoing
    }

    /// Returns the learners.
    #[must_use]
    pub fn learners(&self) -> &NodeSet {
        &self.learners
    }

    /// Returns the outgoing voters that will become learners.
    #[must_use]
    pub fn learners_next(&self) -> &NodeSet {
        &self.learners_next
    }

    /// Returns true if `node` is a voter, and so may campaign. In a joint configuration, this
    /// includes both old and new voters.
    #[must_use]
    pub fn is_voter(&self, node: NodeId) -> bool {
        self.incoming.contains(node) || self.outgoing.contains(node)
    }

    /// Returns true if `node` is a voter or a learner.
    #[must_use]
    pub fn is_member(&self, node: NodeId) -> bool {
        self.is_voter(node) || self.learners.contains(node)
    }

    /// Returns all voters. In a joint configuration, this includes both old and new voters.
    #[must_use]
    pub fn voters(&self) -> NodeSet {
        self.incoming.iter().chain(self.outgoing.iter()).collect()
    }

    /// Returns all voters and learners. This includes the outgoing voters of a joint configuration,
    /// which vote until it ends.
    #[must_use]
    pub fn members(&self) -> NodeSet {
        self.incoming.iter().chain(self.outgoing.iter()).chain(self.learners.iter()).collect()
    }

    /// Returns the highest index that is durable on a quorum, given each voter's match index.
    ///
    /// Without voters the result is `u64::MAX`, so a replica without a configuration must not call
    /// this.
    #[must_use]
    #[inline]
    pub fn committed(&self, mut matched: impl FnMut(NodeId) -> LogIndex) -> LogIndex {
        if let ([a, b, c], []) = (&self.incoming.0[..], &self.outgoing.0[..]) {
            let (a, b, c) = (matched(*a), matched(*b), matched(*c));
            return a.max(b).min(a.min(b).max(c)); // the median
        }
        let (mut incoming, mut outgoing) = ([LogIndex(0); VOTERS_MAX], [LogIndex(0); VOTERS_MAX]);
        for (slot, node) in incoming.iter_mut().zip(self.incoming.iter()) {
            *slot = matched(node);
        }
        for (slot, node) in outgoing.iter_mut().zip(self.outgoing.iter()) {
            *slot = matched(node);
        }
        joint_committed(&mut incoming[..self.incoming.len()], &mut outgoing[..self.outgoing.len()])
    }

    /// Returns the result of a vote. `answer` gives each voter's reply, or `None` if it has not
    /// replied.
    pub fn vote(&self, answer: impl Fn(NodeId) -> Option<bool>) -> VoteResult {
        joint_vote(self.incoming.iter().map(&answer), self.outgoing.iter().map(&answer))
    }

    /// Returns true if the voters that satisfy `is_in` form a quorum. Used for check-quorum and
    /// read rounds.
    pub fn has_quorum(&self, is_in: impl Fn(NodeId) -> bool) -> bool {
        self.vote(|node| Some(is_in(node))) == VoteResult::Won
    }

    /// Applies the changes without limiting how many voters they affect.
    fn changed(&self, changes: &[Change]) -> Result<Self, ChangeError> {
        let mut after = self.clone();
        for change in changes {
            match *change {
                Change::AddVoter(node) => after.make_voter(node),
                Change::AddLearner(node) => after.make_learner(node),
                Change::Remove(node) => after.remove(node),
            }
        }
        after.checked()
    }

    fn make_voter(&mut self, node: NodeId) {
        if node.0 == 0 {
            return;
        }
        self.remove(node);
        self.incoming.insert(node);
    }

    fn make_learner(&mut self, node: NodeId) {
        if node.0 == 0 {
            return;
        }
        self.remove(node);
        if self.outgoing.contains(node) {
            self.learners_next.insert(node);
        } else {
            self.learners.insert(node);
        }
    }

    /// Removes a node from all sets except the outgoing voters, which are fixed until the joint
    /// configuration ends.
    fn remove(&mut self, node: NodeId) {
        self.incoming.remove(node);
        self.learners.remove(node);
        self.learners_next.remove(node);
    }

    /// Returns the configuration if it is within the limits.
    fn checked(self) -> Result<Self, ChangeError> {
        if self.incoming.is_empty() {
            return Err(ChangeError::NoVoters);
        }
        let voters = self.incoming.len().max(self.outgoing.len());
        if voters > VOTERS_MAX {
            return Err(ChangeError::TooManyVoters { voters });
        }
        // Count future learners too. Otherwise leaving the joint configuration could exceed the
        // limit and fail.
        let learners = self.learners.len() + self.learners_next.len();
        if learners > LEARNERS_MAX {
            return Err(ChangeError::TooManyLearners { learners });
        }
        assert_eq!(self.contradiction(), None, "{self}");
        Ok(self)
    }

    /// Returns the first violated invariant, if any.
    fn contradiction(&self) -> Option<&'static str> {
        let sets = [&self.incoming, &self.outgoing, &self.learners, &self.learners_next];
        let rules = [
            (sets.iter().all(|set| !set.contains(NodeId(0))), "node id 0 is invalid"),
            (self.learners.is_disjoint(&self.incoming), "a learner is also a voter"),
            (self.learners.is_disjoint(&self.outgoing), "a learner is also an outgoing voter"),
            (
                self.learners_next.iter().all(|node| self.outgoing.contains(node)),
                "a future learner is not an outgoing voter",
            ),
            (
                self.learners_next.is_disjoint(&self.incoming),
                "a future learner is also an incoming voter",
            ),
            (
                self.is_joint() || self.learners_next.is_empty(),
                "future learners require a joint configuration",
            ),
            (self.is_joint() || !self.auto_leave, "auto-leave requires a joint configuration"),
        ];
        rules.iter().find(|(holds, _)| !holds).map(|(_, what)| *what)
    }
}

/// Uses etcd's format: `voters=(2 3)&&(1 2) learners=(4) learners_next=(1) autoleave`.
impl fmt::Display for Configuration {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "voters={}", self.incoming)?;
        if self.is_joint() {
            write!(f, "&&{}", self.outgoing)?;
        }
        if !self.learners.is_empty() {
            write!(f, " learners={}", self.learners)?;
        }
        if !self.learners_next.is_empty() {
            write!(f, " learners_next={}", self.learners_next)?;
        }
        if self.auto_leave {
            write!(f, " autoleave")?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use std::assert_matches;

    use super::*;

    fn voters(ids: impl IntoIterator<Item = u64>) -> Configuration {
        Configuration::of_voters(ids.into_iter().map(NodeId)).unwrap()
    }

    fn set(ids: &[u64]) -> NodeSet {
        ids.iter().copied().map(NodeId).collect()
    }

    #[test]
    fn a_change_goes_the_way_its_transition_says() {
        let one = voters([1]);
        let add = |transition, ids: &[u64]| {
            let changes = ids.iter().map(|id| Change::AddVoter(NodeId(*id))).collect();
            one.after(&Reconfiguration::Change { changes, transition }).unwrap().to_string()
        };
        assert_eq!(add(Transition::Auto, &[2]), "voters=(1 2)");
        assert_eq!(add(Transition::Auto, &[2, 3]), "voters=(1 2 3)&&(1) autoleave");
        assert_eq!(add(Transition::Joint, &[2]), "voters=(1 2)&&(1) autoleave");
        assert_eq!(add(Transition::JointUntilLeft, &[2]), "voters=(1 2)&&(1)");
        assert_eq!(one.after(&Reconfiguration::Leave), Err(ChangeError::NotJoint));
    }

    #[test]
    fn decisions_of_a_joint_configuration_need_both_halves() {
        let change = [Change::Remove(NodeId(1)), Change::AddVoter(NodeId(4))];
        let joint = voters([1, 2, 3]).enter_joint(&change, false).unwrap();
        assert_eq!(joint.voters(), set(&[1, 2, 3, 4]));
        // Nodes 3 and 4 have index 9. They are a majority of the voters (2 3 4), but not of (1 2
        // 3).
        let matched = |node: NodeId| LogIndex(if node.0 >= 3 { 9 } else { 5 });
        assert_eq!(joint.committed(matched), LogIndex(5));
        assert_eq!(joint.leave_joint().unwrap().committed(matched), LogIndex(9));
        assert!(!joint.has_quorum(|node| node.0 >= 3));
        assert!(joint.has_quorum(|node| node.0 == 2 || node.0 == 3));
        assert_eq!(joint.vote(|node| (node.0 != 3).then_some(true)), VoteResult::Won);
        assert_eq!(joint.vote(|node| (node.0 == 2).then_some(true)), VoteResult::Pending);
        assert_eq!(joint.vote(|node| Some(node.0 == 4)), VoteResult::Lost);
    }

    #[test]
    fn a_demoted_voter_votes_until_the_joint_configuration_is_left() {
        let joint = voters([1, 2, 3]).enter_joint(&[Change::AddLearner(NodeId(3))], true).unwrap();
        assert_eq!(joint.to_string(), "voters=(1 2)&&(1 2 3) learners_next=(3) autoleave");
        assert!(joint.is_voter(NodeId(3)) && joint.auto_leave());
        let after = joint.leave_joint().unwrap();
        assert_eq!(after.to_string(), "voters=(1 2) learners=(3)");
        assert!(!after.is_voter(NodeId(3)) && after.is_member(NodeId(3)));
        assert_eq!(after.members(), set(&[1, 2, 3]));
    }

    #[test]
    fn limits_hold_before_a_joint_configuration_is_entered() {
        let most = VOTERS_MAX as u64;
        let full = voters(1..=most);
        let voter = full.simple(&[Change::AddVoter(NodeId(most + 1))]);
        assert_eq!(voter, Err(ChangeError::TooManyVoters { voters: VOTERS_MAX + 1 }));
        let learners: Vec<Change> =
            (0..LEARNERS_MAX as u64).map(|place| Change::AddLearner(NodeId(100 + place))).collect();
        let crowd = full.simple(&learners).unwrap();
        let demote = crowd.enter_joint(&[Change::AddLearner(NodeId(1))], true);
        assert_eq!(demote, Err(ChangeError::TooManyLearners { learners: LEARNERS_MAX + 1 }));
        // Replace all voters at once, so that both the old and the new voter set have the maximum
        // size.
        let replace: Vec<Change> = (1..=most)
            .flat_map(|id| [Change::Remove(NodeId(id)), Change::AddVoter(NodeId(id + most))])
            .collect();
        let joint = full.enter_joint(&replace, true).unwrap();
        assert_eq!(joint.members().len(), 2 * VOTERS_MAX);
        assert_eq!(joint.committed(|node| LogIndex(node.0)), LogIndex(most / 2 + 1));
    }

    #[test]
    fn parts_that_contradict_each_other_are_refused() {
        let good = Parts {
            incoming: set(&[2, 3]),
            outgoing: set(&[1, 2]),
            learners: set(&[4]),
            learners_next: set(&[1]),
            auto_leave: true,
        };
        let same = Configuration::from_parts(good.clone()).unwrap();
        assert_eq!(
            same.to_string(),
            "voters=(2 3)&&(1 2) learners=(4) learners_next=(1) autoleave"
        );
        assert_eq!(same.into_parts(), good);
        let spoil = |change: fn(&mut Parts)| {
            let mut parts = good.clone();
            change(&mut parts);
            Configuration::from_parts(parts)
        };
        for found in [
            spoil(|parts| parts.learners = set(&[2])),
            spoil(|parts| parts.learners = set(&[1])),
            spoil(|parts| parts.learners_next = set(&[5])),
            spoil(|parts| parts.learners_next = set(&[2])),
            spoil(|parts| parts.outgoing = set(&[])),
            spoil(|parts| parts.incoming = set(&[0, 2])),
            spoil(|parts| (parts.outgoing, parts.learners_next) = (set(&[]), set(&[]))),
        ] {
            assert_matches!(found, Err(ChangeError::Contradiction(_)));
        }
        let empty = spoil(|parts| parts.incoming = set(&[]));
        assert_eq!(empty, Err(ChangeError::NoVoters));
        assert_eq!(Configuration::from_parts(Parts::default()), Ok(Configuration::default()));
    }

    #[test]
    fn voters_are_named_once_and_node_0_is_nobody() {
        assert_eq!(voters([3, 0, 1, 3]).to_string(), "voters=(1 3)");
        assert_eq!(Configuration::of_voters([NodeId(0)]), Err(ChangeError::NoVoters));
        assert_eq!(Configuration::default().to_string(), "voters=()");
    }
}
