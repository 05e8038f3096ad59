//! The output of the placement policy: the next steps, and the reason for each.

use std::fmt;

use coracle_base::{NodeId, ShardId};

/// One operation on the leader of a shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Action {
    /// Adds a learner, which starts a move.
    AddLearner(NodeId),
    /// Makes a learner a voter, and removes the voter that it replaces in the same change.
    Promote {
        /// The learner, which has caught up.
        learner: NodeId,
        /// The voter to remove, if any.
        replaces: Option<NodeId>,
    },
    /// Removes a learner, or a voter beyond the replication factor.
    Remove(NodeId),
    /// Transfers leadership to a voter.
    Transfer(NodeId),
}

/// Why a step is taken. Earlier variants are more urgent.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum Reason {
    /// The shard has fewer voters than the replication factor.
    TooFewReplicas,
    /// The shard has a replica on this dead node.
    Dead(NodeId),
    /// The shard has a replica on this leaving node.
    Leaving(NodeId),
    /// The shard has more voters than the replication factor.
    TooManyReplicas,
    /// The shard's voters could cover more zones.
    Zones,
    /// A learner is not needed, or its node cannot take the replica.
    Abandoned,
    /// This node has more than its share of the replicas.
    Replicas(NodeId),
    /// This node has more than its share of the bytes.
    Bytes(NodeId),
    /// This node has more than its share of the leaders.
    Leaders(NodeId),
}

/// A step for one shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Step {
    /// The shard.
    pub shard: ShardId,
    /// The shard's leader, which carries out the step.
    pub leader: NodeId,
    /// The action to perform.
    pub action: Action,
    /// Why.
    pub reason: Reason,
}

/// Why the policy leaves some work undone.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Obstacle {
    /// So many nodes are unreachable that nothing is moved.
    Unreachable {
        /// The number of unreachable nodes.
        down: usize,
        /// The number of nodes.
        nodes: usize,
    },
    /// This node is down but not dead, so only urgent moves start.
    Down(NodeId),
    /// No leader has reported for this many shards, so only urgent moves start.
    Leaderless(usize),
    /// This many shards need another replica, and no node can take it.
    NoTarget(usize),
    /// This node is receiving a copy, but has no [room](super::Node::has_room).
    NoRoom(NodeId),
}

/// The next steps for a cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Plan {
    /// At most one step per shard.
    pub steps: Vec<Step>,
    /// The learners that are still catching up.
    pub copying: Vec<(ShardId, NodeId)>,
    /// The obstacles that block further steps.
    pub obstacles: Vec<Obstacle>,
    /// Whether the cluster is placed as well as the rules ask, with no change in progress.
    pub is_balanced: bool,
}

impl fmt::Display for Action {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::AddLearner(node) => write!(f, "copy to node {node}"),
            Self::Promote { learner, replaces: None } => write!(f, "promote node {learner}"),
            Self::Promote { learner, replaces: Some(voter) } => {
                write!(f, "replace node {voter} with node {learner}")
            }
            Self::Remove(node) => write!(f, "remove from node {node}"),
            Self::Transfer(node) => write!(f, "transfer leadership to node {node}"),
        }
    }
}

impl fmt::Display for Reason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::TooFewReplicas => write!(f, "it has too few replicas"),
            Self::Dead(node) => write!(f, "node {node} is dead"),
            Self::Leaving(node) => write!(f, "node {node} is leaving"),
            Self::Zones => write!(f, "its replicas share a zone"),
            Self::TooManyReplicas => write!(f, "it has too many replicas"),
            Self::Abandoned => write!(f, "the copy is no longer useful"),
            Self::Replicas(node) => write!(f, "node {node} has more than its share of replicas"),
            Self::Bytes(node) => write!(f, "node {node} has more than its share of data"),
            Self::Leaders(node) => write!(f, "node {node} has more than its share of leaders"),
        }
    }
}

impl fmt::Display for Obstacle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Unreachable { down, nodes } => write!(
                f,
                "{down} of {nodes} nodes are unreachable, so nothing moves; if they are lost \
                 permanently, mark them as leaving"
            ),
            Self::Down(node) => write!(f, "node {node} is down, so only urgent moves start"),
            Self::Leaderless(shards) => {
                write!(f, "shards without a leader: {shards}, so only urgent moves start")
            }
            Self::NoRoom(node) => write!(
                f,
                "the copies to node {node} may not finish: it is full or drained, or a replica has \
                 failed to start; see its log, or mark it as leaving"
            ),
            Self::NoTarget(shards) => write!(
                f,
                "shards with a replica that no node can take: {shards}; add a node, free space or \
                 lower the replication factor"
            ),
        }
    }
}
