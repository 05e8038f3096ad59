//! [`Error`], the error type of a cluster in memory, and [`ShardFailure`].

use std::fmt;

use coracle_base::{NodeId, ShardId};
use coracle_engine::AdminError;

use crate::client::ClientError;

/// An error from a [`MemoryCluster`](super::MemoryCluster).
#[derive(Clone, Debug, thiserror::Error, PartialEq, Eq)]
#[non_exhaustive]
pub enum Error {
    /// A setting of the builder is invalid.
    #[error("`{setting}` is {value}; it must be 1 to {max}")]
    OutOfRange {
        /// The name of the setting.
        setting: &'static str,
        /// The given value.
        value: u32,
        /// The largest valid value.
        max: u32,
    },
    /// The cluster's thread could not be started.
    #[error("cannot start the cluster's thread: {0}")]
    Thread(String),
    /// There is no such node.
    #[error("there is no node {0}: nodes are numbered from 1")]
    UnknownNode(NodeId),
    /// There is no such shard.
    #[error("there is no shard {0}: shards are numbered from 0")]
    UnknownShard(ShardId),
    /// The call needs a running node.
    #[error("node {0} is stopped: restart it first")]
    Stopped(NodeId),
    /// A node could not start, for example because the state machine factory panicked.
    #[error("cannot start node {node}: {reason}")]
    Start {
        /// The node.
        node: NodeId,
        /// A description of the failure.
        reason: String,
    },
    /// The shard did not elect a leader.
    #[error("shard {0} has no leader: restart nodes or heal partitions to connect a majority")]
    NoLeader(ShardId),
    /// Messages between shards do not get through.
    #[error("{waiting} messages are still waiting: {reason}")]
    #[non_exhaustive]
    Undelivered {
        /// The number of messages in all outboxes.
        waiting: u64,
        /// The first cause.
        reason: String,
    },
    /// A replica has halted, because its state machine panicked, or is [suspended](crate::versions).
    #[error("the replica of shard {shard} on node {node} has halted: {reason}")]
    Halted {
        /// The node.
        node: NodeId,
        /// The shard.
        shard: ShardId,
        /// The cause, including the message of a panic.
        reason: String,
    },
    /// A node's new program does not fit the data of a shard. The node keeps running.
    #[error("the upgrade of node {node} fails for {failure}")]
    #[non_exhaustive]
    Upgrade {
        /// The node.
        node: NodeId,
        /// The first shard that has failed.
        failure: ShardFailure,
    },
    /// A node refused a setting, or the replicas of a shard could not be compared.
    #[error(transparent)]
    Admin(#[from] AdminError),
    /// A replica could not take a snapshot.
    #[error("node {node} cannot take a snapshot: {source}")]
    Snapshot {
        /// The node.
        node: NodeId,
        /// The underlying error.
        source: AdminError,
    },
    /// A client could not connect.
    #[error(transparent)]
    Client(#[from] ClientError),
    /// The cluster did not complete the call in time, or its thread has panicked.
    #[error("the cluster does not respond: check that no state machine blocks or loops forever")]
    Unresponsive,
}

/// A shard whose data a new program cannot take over.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ShardFailure {
    /// The shard.
    pub shard: ShardId,
    /// Its name, unless it is a fixed shard or the catalog is unavailable.
    pub name: Option<String>,
    /// The cause.
    pub reason: String,
}

impl fmt::Display for ShardFailure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { shard, name, reason } = self;
        match name {
            Some(name) => write!(f, "shard {shard} ({name:?}): {reason}"),
            None => write!(f, "shard {shard}: {reason}"),
        }
    }
}
