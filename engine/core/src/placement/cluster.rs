//! The input of the placement policy: the nodes and shards of a cluster at one moment.

use std::fmt;
use std::str::FromStr;

use coracle_base::{NodeId, ShardId};
use coracle_raft::membership::NodeSet;

use crate::error::AdminError;
use crate::limits::ZONE_BYTES_MAX;

/// A node's role, which determines how the balancer may place replicas on the node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum NodeRole {
    /// The node gets its share of the replicas.
    #[default]
    Active,
    /// The node's replicas move to other nodes.
    Leaving,
    /// The balancer neither adds nor removes replicas on the node. Its voters count towards the
    /// replication factor.
    Manual,
}

impl NodeRole {
    /// All roles, indexed by their values on the wire.
    pub(crate) const ALL: [Self; 3] = [Self::Active, Self::Leaving, Self::Manual];
}

impl fmt::Display for NodeRole {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Active => "active",
            Self::Leaving => "leaving",
            Self::Manual => "manual",
        })
    }
}

impl FromStr for NodeRole {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let found = Self::ALL.into_iter().find(|role| role.to_string() == text);
        found.ok_or_else(|| format!("{text:?} is not a role: use active, leaving or manual"))
    }
}

/// Whether a node responds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum Liveness {
    /// The node responds.
    #[default]
    Up,
    /// The node does not respond, and may return.
    Down,
    /// The node has been down for so long that its replicas are replaced.
    Dead,
}

impl fmt::Display for Liveness {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Up => "up",
            Self::Down => "down",
            Self::Dead => "dead",
        })
    }
}

/// The name of a zone, which is a group of nodes that may fail together. It is created with
/// [`str::parse`], from up to 64 bytes of letters, digits and `-_./:`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Zone(String);

impl FromStr for Zone {
    type Err = AdminError;

    fn from_str(name: &str) -> Result<Self, AdminError> {
        let is_allowed = |c: char| c.is_alphanumeric() || "-_./:".contains(c);
        if (1..=ZONE_BYTES_MAX).contains(&name.len()) && name.chars().all(is_allowed) {
            return Ok(Self(name.to_owned()));
        }
        Err(AdminError::Invalid(format!(
            "the name of a zone has 1 to {ZONE_BYTES_MAX} bytes of letters, digits and -_./:"
        )))
    }
}

impl fmt::Display for Zone {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// A member of the cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Node {
    /// The node id.
    pub id: NodeId,
    /// The node's zone. A node without one counts as a zone of its own.
    pub zone: Option<String>,
    /// The number of cores, at least 1.
    pub cores: u16,
    /// The node's role in replica placement.
    pub role: NodeRole,
    /// Whether the node responds.
    pub liveness: Liveness,
    /// Whether the node can take more replicas and leaders. It cannot if it is drained, if its
    /// disk or memory is full, or if its replica of a created shard has failed to start.
    pub has_room: bool,
}

/// A shard, as its leader reports it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Shard {
    /// The shard id.
    pub id: ShardId,
    /// The leader.
    pub leader: NodeId,
    /// The voters. In a joint configuration, the incoming ones.
    pub voters: NodeSet,
    /// The learners.
    pub learners: NodeSet,
    /// The voters and learners that have caught up, including the leader.
    pub caught_up: NodeSet,
    /// Whether the configuration is joint or not committed yet.
    pub is_changing: bool,
    /// The shard's own replication factor, if it has one.
    pub replicas: Option<usize>,
    /// The approximate size of one replica, or 0 if it is unknown.
    pub bytes: u64,
}

/// A cluster at one moment.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Cluster {
    /// The members, ordered by id. A shard may also name nodes that are no longer members.
    pub nodes: Vec<Node>,
    /// The shards whose leader has reported, ordered by id.
    pub shards: Vec<Shard>,
    /// The number of fixed shards in the cluster, including those without a report.
    pub shard_count: u32,
    /// The same for the shards that are not fixed.
    pub created_count: u32,
}

impl Cluster {
    /// Returns the number of shards whose leader has not reported.
    pub(crate) fn unreported(&self) -> usize {
        (self.shard_count as usize + self.created_count as usize).saturating_sub(self.shards.len())
    }
}
