//! [`CoreConfig`]: the startup configuration of a core, and the errors that startup can return.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use coracle_base::{CoreId, NodeId, ShardId};
use coracle_raft as raft;
use coracle_raft::LeaseConfig;
use thiserror::Error;

use crate::identity::ClusterIdentity;
use crate::intake::mailbox::Mailbox;
use crate::limits::{Limits, SILENCE_TIMEOUTS};
use crate::log::ReplayError;
use crate::log::config::TierConfig;
use crate::snapshot;
use crate::transport::detector::Detection;
use crate::transport::members::MemberTable;
use crate::transport::membership_queue::MembershipQueue;
use crate::transport::view::MemberView;

/// The startup configuration of a core. All cores of a node have the same values, except for
/// `core`.
#[derive(Clone, Debug)]
pub struct CoreConfig {
    /// The name that distinguishes this cluster from others.
    pub cluster_id: String,
    /// The identity of this node's cluster, if known.
    pub identity: Option<ClusterIdentity>,
    /// This node.
    pub node: NodeId,
    /// This core.
    pub core: CoreId,
    /// The number of cores of this node.
    pub cores: u16,
    /// The number of shards in the cluster.
    pub shards: u32,
    /// All nodes that may host replicas, including this one, with their addresses. Each shard's log
    /// records which of them belong to the shard.
    pub members: Vec<MemberView>,
    /// The member table that `members` is derived from, and that is sent to other nodes. Empty if
    /// membership is static.
    pub book: Arc<MemberTable>,
    /// The queue to the membership service, which owns the member table and receives the tables of
    /// peers. `None` if membership is static.
    pub news: Option<MembershipQueue>,
    /// The peer address (`IP:PORT`) of a core in the cluster that this node joins. That core is
    /// asked for the member table until a connection is established.
    pub join: Option<String>,
    /// The initial voters of every shard, usually all of `members`. Must be the same on all nodes
    /// and never change.
    ///
    /// Empty on a node that joins a running cluster, which learns the voters from the leaders.
    /// Members that are not listed belong to no shard until a reconfiguration adds them.
    pub voters: Vec<NodeId>,
    /// A number that uniquely identifies this process.
    pub instance: u128,
    /// Shortest time without a leader before an election; each replica waits up to twice this.
    pub election_timeout: Duration,
    /// The interval between a leader's heartbeats.
    pub heartbeat_interval: Duration,
    /// Whether leaders may answer reads by lease; the same on all nodes.
    pub lease: Option<LeaseConfig>,
    /// Whether idle shards quiesce.
    pub quiesce: bool,
    /// The failure detector that decides when a silent peer is considered down.
    pub detection: Detection,
    /// Leader priority of this node; see [`raft::Config::priority`].
    pub priority: i8,
    /// Whether this core transfers leaderships until all nodes lead about the same number of
    /// shards.
    pub spread_leaders: bool,
    /// Maximum staleness of follower reads, for services that let the operator choose it. `None`
    /// means unbounded. See [`CoreHandle::replica_reads`](super::CoreHandle::replica_reads).
    pub replica_read_staleness: Option<Duration>,
    /// The `host:port` on which this core listens for peers.
    pub peer_listen: String,
    /// Options of the write-ahead log.
    pub wal: coracle_wal::Options,
    /// Limits on queues, replication windows and turns.
    pub limits: Limits,
    /// Log retention in memory and on disk, and the snapshot schedule.
    pub tiers: TierConfig,
    /// The mailboxes of all cores of this node, in order.
    pub mailboxes: Vec<Mailbox>,
}

impl CoreConfig {
    /// Returns true if `shard`, which is not fixed, belongs to this core.
    pub(crate) fn hosts(&self, shard: ShardId) -> bool {
        CoreId::hosting(shard, self.shards, self.cores) == self.core
    }

    /// Returns the fixed shards of this core, in order.
    pub(crate) fn hosted_shards(&self) -> impl Iterator<Item = ShardId> {
        let all = (0..self.shards).map(ShardId);
        all.filter(|id| CoreId::hosting(*id, self.shards, self.cores) == self.core)
    }

    /// Returns how long a connection may be silent before it counts as dead. Both sides send
    /// something every heartbeat interval.
    pub(crate) fn silence_max(&self) -> Duration {
        SILENCE_TIMEOUTS * self.election_timeout
    }
}

/// Why a core could not start.
#[derive(Debug, Error)]
#[non_exhaustive]
pub enum OpenError {
    /// The limits or the tier settings conflict with each other or with the log's options.
    #[error("core {core}: {flaw}")]
    Limits {
        /// The core.
        core: CoreId,
        /// A description of the conflict and the allowed values.
        flaw: String,
    },
    /// The log could not be opened.
    #[error("core {core}: {source}")]
    Wal {
        /// The core.
        core: CoreId,
        /// The underlying error.
        source: coracle_wal::OpenError,
    },
    /// The log contains records that the engine did not write.
    #[error("core {core}: {source}")]
    Replay {
        /// The core.
        core: CoreId,
        /// The underlying error.
        source: ReplayError,
    },
    /// The snapshot directory could not be read.
    #[error("core {core}: {source}")]
    Snapshots {
        /// The core.
        core: CoreId,
        /// The underlying error.
        source: snapshot::OpenError,
    },
    /// A shard's records in the log contradict each other or the configuration.
    #[error("core {core}, shard {shard}: {source}")]
    Replica {
        /// The core.
        core: CoreId,
        /// The shard.
        shard: ShardId,
        /// The underlying error.
        source: raft::StartError,
    },
    /// The peer port could not be opened.
    #[error("core {core} cannot listen for peers on {address}: {source}")]
    Listen {
        /// The core.
        core: CoreId,
        /// The address.
        address: String,
        /// The operating system's error.
        source: io::Error,
    },
}
