//! Raft's safety properties, and the facts about the past that they need.

use crate::node::Node;
use crate::quorum::has_quorum;
use crate::shared::Shared;
use crate::violation::{Kind, Violation};
use crate::{LogIndex, NodeId, Term};

#[derive(Clone, Debug, Default, Hash)]
pub struct History {
    /// The leader of each term, with its [`Node::life`].
    leaders: Vec<(Term, NodeId, u64)>,
    /// For each committed entry, the term in which it was committed and the fingerprint of the log.
    committed: Vec<(Term, u64)>,
}

impl History {
    pub fn commit_index(&self) -> u64 {
        self.committed.len() as u64
    }

    /// Returns the history with the leadership and the commits of `node`, unless it has them already.
    pub fn extended(&self, node: &Node) -> Option<Self> {
        let (term, commit) = (node.raft.term(), node.raft.commit().0 as usize);
        let is_new_leader = node.leads() && self.leaders.iter().all(|leader| leader.0 != term);
        let commits = node.prefixes.get(self.committed.len()..commit).unwrap_or_default();
        (is_new_leader || !commits.is_empty()).then(|| {
            let mut history = self.clone();
            history.leaders.extend(is_new_leader.then_some((term, node.id(), node.life)));
            history.leaders.sort();
            history.committed.extend(commits.iter().map(|(_, prefix)| (term, *prefix)));
            history
        })
    }

    /// Returns true if `node` has all committed entries.
    fn is_in_log_of(&self, node: &Node) -> bool {
        self.committed.last().is_none_or(|(_, prefix)| {
            node.prefixes.get(self.committed.len() - 1).is_some_and(|it| it.1 == *prefix)
        })
    }

    /// Checks that no voter without all committed entries could get a majority. This finds a loss
    /// even if the scenario has no timeout left for that election.
    pub fn check_candidates(&self, nodes: &[Shared<Node>]) -> Result<(), Violation> {
        let index = self.commit_index();
        for node in nodes.iter().filter(|node| !self.is_in_log_of(node)) {
            let (id, configuration) = (node.id(), node.raft.configuration());
            let grants = |id| {
                nodes.iter().any(|it| it.id() == id && it.may_vote() && it.last() <= node.last())
            };
            if node.may_vote() && configuration.is_voter(id) && has_quorum(configuration, grants) {
                let what = format!("node {id} can be elected without committed entry {index}");
                return Err(Kind::LostEntry.because(what));
            }
        }
        Ok(())
    }

    /// Checks that no log has two uncommitted configurations. The engine's argument that a majority
    /// can always elect a leader relies on this.
    pub fn check_changes(&self, nodes: &[Shared<Node>]) -> Result<(), Violation> {
        for node in nodes {
            let entries = node.raft.entries(LogIndex(1), node.raft.last_index());
            let uncommitted = entries.skip(self.committed.len());
            if uncommitted.filter_map(|entry| entry.configuration()).count() > 1 {
                let what = format!("node {} has two uncommitted configurations", node.id());
                return Err(Kind::TwoChanges.because(what));
            }
        }
        Ok(())
    }

    /// Checks that `node`, which a notice from `term` frees, is not a voter. A voter that has lost its
    /// data is exempt unless it knows a later term, because nothing shows that the notice is old.
    pub fn check_freeing(
        &self,
        node: &Node,
        term: Term,
        nodes: &[Shared<Node>],
    ) -> Result<(), Violation> {
        let (id, commit) = (node.id(), LogIndex(self.commit_index()));
        let mut complete = nodes.iter().filter(|it| self.is_in_log_of(it));
        let is_voter = complete.any(|it| it.raft.log().configuration_at(commit).is_voter(id));
        if is_voter && (node.may_vote() || node.raft.term() > term) {
            return Err(Kind::FreedVoter.because(format!("node {id} is freed while it is a voter")));
        }
        Ok(())
    }

    /// Checks `node` against the past and against the other `nodes`.
    pub fn check(&self, node: &Node, nodes: &[Shared<Node>]) -> Result<(), Violation> {
        let (id, term) = (node.id(), node.raft.term());
        if node.leads() && !self.leaders.contains(&(term, id, node.life)) {
            let what = format!("node {id} is the second leader of term {term}");
            return Err(Kind::TwoLeaders.because(what));
        }
        for (at, (since, prefix)) in self.committed.iter().enumerate() {
            let (index, has_it) =
                (at as u64 + 1, node.prefixes.get(at).is_some_and(|it| it.1 == *prefix));
            if !has_it && index <= node.raft.commit().0 {
                let what = format!("node {id} commits a different entry {index}");
                return Err(Kind::LostEntry.because(what));
            }
            if !has_it && node.leads() && term >= *since {
                let what = format!("node {id} leads term {term} without committed entry {index}");
                return Err(Kind::LostEntry.because(what));
            }
        }
        for other in nodes {
            if node.prefixes.iter().zip(&other.prefixes).any(|(a, b)| a.0 == b.0 && a.1 != b.1) {
                let other = other.id();
                let what = format!("nodes {id} and {other} have different logs up to one position");
                return Err(Kind::DifferentLogs.because(what));
            }
        }
        Ok(())
    }
}
