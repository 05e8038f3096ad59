//! Status reports of a core, for operators, tests and embedding programs.

use coracle_base::{CoreId, LogIndex, NodeId, ShardId, Term};
use coracle_raft::membership::{Configuration, NodeSet};
use coracle_raft::{FollowerStatus, Role};

use crate::identity::ClusterIdentity;
use crate::intake::settings::Settings;

/// The status of one replica, as seen by its core.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ShardStatus {
    /// The shard.
    pub shard: ShardId,
    /// Current term.
    pub term: Term,
    /// The replica's role in the current term.
    pub role: Role,
    /// The leader, if this replica knows it. A replica that is not a member does not.
    pub leader: Option<NodeId>,
    /// Last entry known to be committed.
    pub commit: LogIndex,
    /// Last entry applied to the state machine.
    pub applied: LogIndex,
    /// Last entry in the log, durable or not.
    pub last: LogIndex,
    /// The shard's membership, according to the newest entry in this replica's log.
    pub configuration: Configuration,
    /// Whether this replica knows the configuration to be committed. A follower may not have received
    /// a later change or rollback yet.
    pub configuration_committed: bool,
    /// The status of each other member, including learners. Empty unless this replica is the
    /// leader. A learner whose [`matched`](FollowerStatus::matched) is close to `commit` can be
    /// promoted to voter.
    pub followers: Vec<FollowerStatus>,
    /// If this replica is not serving: the cause, its location and the suggested remedy. Either the
    /// replica has stopped participating in the shard, or its state machine rejects the leader's
    /// snapshot, which is retried periodically.
    pub halted: Option<String>,
}

/// The leader and members of a shard, as last known to a node that need not be a member.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ShardLocation {
    /// The shard.
    pub shard: ShardId,
    /// The leader, if known.
    pub leader: Option<NodeId>,
    /// The voters and learners. Empty if they are not known yet.
    pub members: NodeSet,
}

/// A core's counters since it started. All are monotonic, except for gauges that describe the
/// current state.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CoreCounters {
    /// Proposals that this core appended as leader.
    pub proposals: u64,
    /// Proposals and queries rejected because a limit was reached.
    pub refused: u64,
    /// Entries applied.
    pub applied: u64,
    /// Queries answered.
    pub queries: u64,
    /// Calls to state machine hooks.
    pub hook_calls: u64,
    /// Frames received from peers.
    pub frames_in: u64,
    /// Messages sent to peers.
    pub messages_out: u64,
    /// Messages dropped because a peer's buffer was full or it was not connected.
    pub messages_dropped: u64,
    /// Peer messages that violate a Raft invariant. Each indicates corruption or a bug.
    pub faults: u64,
    /// Turns of the event loop.
    pub turns: u64,
    /// Batches that the log wrote durably.
    pub wal_batches: u64,
    /// Durable writes that the log issued.
    pub wal_durable_writes: u64,
    /// Bytes that the log wrote, padding included.
    pub wal_bytes: u64,
    /// Current size of the core's directory: log segments, preallocated segments and snapshots.
    pub disk_bytes: u64,
    /// Current bytes of in-memory log entries, across all shards.
    pub log_memory_bytes: u64,
    /// Durable snapshots taken by this core, excluding snapshots received from other nodes.
    pub snapshots: u64,
    /// Snapshots that this core started and aborted.
    pub snapshots_failed: u64,
    /// Snapshots currently in progress.
    pub snapshots_now: u64,
    /// Time at which the oldest of the shards' latest snapshots became durable, in milliseconds
    /// since the Unix epoch. A snapshot found at startup counts with the startup time. 0 while any
    /// shard has no snapshot.
    pub snapshot_oldest_ms: u64,
    /// Snapshots received from leaders and installed.
    pub snapshots_received: u64,
    /// Snapshot bytes received from leaders.
    pub snapshot_bytes_received: u64,
    /// Leadership transfers made because this core led more than its share of shards.
    pub leaders_spread: u64,
    /// Replicas that are currently not quiescent. They receive ticks and, if they are leaders, send
    /// heartbeats.
    pub shards_awake: u64,
    /// Replicas that currently neither vote nor count toward a quorum, because they are recovering
    /// from data loss or have not yet determined whether their cluster is new.
    pub shards_returning: u64,
    /// Replicas that are currently not serving. See [`ShardStatus::halted`].
    pub shards_halted: u64,
}

/// The status of a core and its shards at one moment.
#[derive(Clone, Debug)]
pub struct CoreStatus {
    /// The core.
    pub core: CoreId,
    /// The cluster that the node belongs to, or `None` if the node has not found one yet.
    pub identity: Option<ClusterIdentity>,
    /// The core's shards, ordered by id.
    pub shards: Vec<ShardStatus>,
    /// The core's counters.
    pub counters: CoreCounters,
    /// The current values of the settings that can be changed at runtime.
    pub settings: Settings,
    /// Why the log stopped, if it did.
    pub storage_failure: Option<String>,
}

/// The status of a core with only some of its replicas.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct PartialStatus {
    /// The status, which lists only the requested replicas.
    pub status: CoreStatus,
    /// The number of all replicas.
    pub replicas: usize,
    /// The number of replicas that lead and are in service.
    pub led: usize,
}

/// The result of draining a core.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DrainReport {
    /// Number of shards that this core no longer leads.
    pub handed_over: usize,
    /// Shards that this core still leads because no other replica could take over in time.
    pub kept: Vec<ShardId>,
}
