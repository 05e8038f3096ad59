//! Raft's safety properties, and the facts about the past that they need.

use crate::node::Node;
use crate::shared::Shared;
use crate::{NodeId, Term};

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

    /// Checks that no voter without all committed entries could get a majority. This finds a loss
    /// even if the scenario has no timeout left for that election.
    pub fn check_candidates(&self, nodes: &[Shared<Node>]) -> Result<(), String> {
        let Some((_, prefix)) = self.committed.last() else { return Ok(()) };
        let index = self.committed.len();
        for node in
            nodes.iter().filter(|it| it.prefixes.get(index - 1).is_none_or(|it| it.1 != *prefix))
        {
            let (id, configuration) = (node.id(), node.raft.configuration());
            let grants = |id| {
                nodes.iter().any(|it| it.id() == id && it.may_vote() && it.last() <= node.last())
            };
            if node.may_vote() && configuration.is_voter(id) && configuration.has_quorum(grants) {
                return Err(format!("node {id} can be elected without committed entry {index}"));
            }
        }
        Ok(())
    }

    /// Checks `node` against the past and against the other `nodes`.
    pub fn check(&self, node: &Node, nodes: &[Shared<Node>]) -> Result<(), String> {
        let (id, term) = (node.id(), node.raft.term());
        if node.leads() && !self.leaders.contains(&(term, id, node.life)) {
            return Err(format!("node {id} is the second leader of term {term}"));
        }
        for (at, (since, prefix)) in self.committed.iter().enumerate() {
            let (index, has_it) =
                (at as u64 + 1, node.prefixes.get(at).is_some_and(|it| it.1 == *prefix));
            if !has_it && index <= node.raft.commit().0 {
                return Err(format!("node {id} commits a different entry {index}"));
            }
            if !has_it && node.leads() && term >= *since {
                return Err(format!("node {id} leads term {term} without committed entry {index}"));
            }
        }
        for other in nodes {
            if node.prefixes.iter().zip(&other.prefixes).any(|(a, b)| a.0 == b.0 && a.1 != b.1) {
                let other = other.id();
                return Err(format!(
                    "nodes {id} and {other} have different logs up to one position"
                ));
            }
        }
        Ok(())
    }
}
