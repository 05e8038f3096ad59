//! The admin protocol: one JSON document per line. The client sends an [`Envelope`] with a
//! [`Request`] and receives a [`Reply`].
//!
//! ```text
//! {"protocol":1,"request":"status"}
//! {"ok":{"status":{"cluster":"coracle","node":1,...}}}
//! {"protocol":1,"node":1,"request":{"transfer":{"shard":3,"to":2}}}
//! {"error":{"kind":"not_leader","leader":3,"admin":"127.0.0.1:9021","message":"..."}}
//! ```
//!
//! A request is a single operation on the node that receives it. Clients such as `coraclectl`
//! compose procedures that involve several steps or nodes. All requests are idempotent and safe to
//! retry.
//!
//! IDs and indices are plain numbers here, as in JSON. A document that is not a valid request
//! closes the connection.

use std::collections::BTreeMap;

use coracle_io::credentials::Secret;
use serde::{Deserialize, Serialize};

use super::balancer::{BalancerInfo, BalancerRequest};
use super::catalog::{CatalogRequest, NamedShard};
use super::verify::Comparison;

/// The protocol version. Requests with any other version are rejected.
pub const PROTOCOL: u32 = 1;

/// A request and its intended recipient.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Envelope {
    /// Must equal [`PROTOCOL`].
    pub protocol: u32,
    /// Name of the intended cluster. Nodes of other clusters reject the request.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cluster: Option<String>,
    /// UUID of the intended cluster ([`NodeStatus::cluster_uuid`]). Nodes of other clusters reject
    /// the request, even if the name matches.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cluster_uuid: Option<String>,
    /// ID of the intended node. Other nodes reject the request.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<u64>,
    /// How long to wait for the outcome, in milliseconds; see [`limits`](super::limits).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub wait_ms: Option<u64>,
    /// The admin token, if the node requires one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub token: Option<Secret>,
    /// The operation to perform.
    pub request: Request,
}

impl Envelope {
    /// Creates an envelope that does not restrict the recipient.
    #[must_use]
    pub fn new(request: Request) -> Self {
        Self {
            protocol: PROTOCOL,
            cluster: None,
            cluster_uuid: None,
            node: None,
            wait_ms: None,
            token: None,
            request,
        }
    }
}

/// One operation on one node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum Request {
    /// Returns the [`NodeStatus`].
    Status,
    /// Lists the members known to the node, including removed ones, as [`MemberInfo`].
    Members,
    /// Lists the node's replicas as [`ReplicaInfo`].
    Shards,
    /// Like [`Request::Shards`], for the fixed shards and these others.
    Replicas(Vec<u32>),
    /// Atomically changes the membership of a shard that the node leads.
    Reconfigure {
        /// The shard.
        shard: u32,
        /// The changes. An empty list makes the shard leave its joint configuration.
        changes: Vec<MemberChange>,
    },
    /// Transfers leadership of a shard that the node leads.
    Transfer {
        /// The shard.
        shard: u32,
        /// The target node. Defaults to the node that can take over soonest.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        to: Option<u64>,
    },
    /// Transfers leadership of all shards away from the node, which then declines to lead until it
    /// restarts or gets [`Request::Undrain`].
    Drain,
    /// Lets a drained node lead again.
    Undrain {},
    /// Takes a snapshot of the node's replica of a shard.
    Snapshot {
        /// The shard.
        shard: u32,
    },
    /// Returns the names and values of the settings that can be changed at run time.
    Settings,
    /// Changes one of the [`Request::Settings`] until the node stops.
    Set {
        /// The setting's name.
        name: String,
        /// The new value.
        value: String,
    },
    /// Adds a member to the member table.
    AddMember {
        /// `ID=[CLIENT_HOST:PORT,]PEER_HOST:PORT`.
        member: String,
    },
    /// Removes a member from the member table.
    RemoveMember {
        /// The member's node ID.
        id: u64,
    },
    /// Changes the settings of the balancer, or asks for its plan.
    Balancer(BalancerRequest),
    /// Finds, creates or deletes shards by name.
    Catalog(CatalogRequest),
    /// Compares the replicas of these shards.
    Verify(Vec<u32>),
    /// Lists the node's running replicas with the newest versions of their machines.
    Versions {},
    /// Sets the machine version whose switch does not wait for some shards.
    Exclude {
        /// The shards.
        shards: Vec<u32>,
        /// The version. `None` makes a switch wait for them again.
        version: Option<u32>,
    },
    /// Switches the connection to the protocol of backups.
    Backup {},
    /// Samples metrics over an interval and returns [`Answer::Overview`].
    Overview {
        /// Length of the interval in milliseconds, capped at the envelope's wait time.
        ms: u64,
    },
    /// Like [`Request::Overview`], with a limited list of shards.
    Summary {
        /// Length of the interval in milliseconds, capped at the envelope's wait time.
        ms: u64,
    },
    /// Traces the node's cores over an interval and returns [`Answer::Trace`].
    Trace {
        /// Length of the interval in milliseconds, capped at the envelope's wait time.
        ms: u64,
        /// Minimum span duration in microseconds. Shorter spans are omitted.
        min_us: u64,
    },
}

/// One step of [`Request::Reconfigure`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum MemberChange {
    /// Makes the node a voter.
    AddVoter(u64),
    /// Makes the node a learner, which receives entries but does not vote.
    AddLearner(u64),
    /// Removes the node from the shard.
    Remove(u64),
}

/// The outcome of a request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Reply {
    /// The request succeeded.
    Ok(Answer),
    /// The request failed, or its outcome is unknown.
    Error(Failure),
}

/// The result of a successful request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Answer {
    /// Response to [`Request::Status`].
    Status(Box<NodeStatus>),
    /// Response to [`Request::Members`].
    Members(Vec<MemberInfo>),
    /// Response to [`Request::Shards`].
    Shards(Vec<ReplicaInfo>),
    /// Response to [`Request::Replicas`].
    Replicas(Vec<ReplicaInfo>),
    /// Response to [`Request::Reconfigure`]: the log entry that made the change.
    Reconfigured {
        /// The entry's term.
        term: u64,
        /// The entry's index.
        index: u64,
    },
    /// Response to [`Request::Transfer`].
    Transferred {
        /// The new leader.
        leader: u64,
    },
    /// Response to [`Request::Drain`].
    Drained {
        /// Number of shards whose leadership was transferred.
        handed_over: u64,
        /// Shards that the node still leads because no other node could take over in time.
        kept: Vec<u32>,
    },
    /// Response to [`Request::Undrain`].
    Undrain(()),
    /// Response to [`Request::Snapshot`].
    Snapshot {
        /// Index of the last entry in the snapshot.
        index: u64,
    },
    /// Response to [`Request::Settings`]: values by name.
    Settings(BTreeMap<String, String>),
    /// The request succeeded and returns no data.
    Done,
    /// Response to [`Request::Balancer`].
    Balancer(Box<BalancerInfo>),
    /// Response to [`Request::Catalog`]: the shards that were found, created or deleted.
    Catalog(Vec<NamedShard>),
    /// Response to [`Request::Verify`].
    Verify(Vec<Comparison>),
    /// Response to [`Request::Versions`]: pairs of a shard and a version.
    Versions(Vec<(u32, u32)>),
    /// Response to [`Request::Exclude`].
    Exclude(()),
    /// Response to [`Request::Backup`]. It is the last line on its connection.
    Backup(()),
    /// The data shown on the live page, with a single history sample.
    Overview(serde_json::Value),
    /// Response to [`Request::Summary`].
    Summary(serde_json::Value),
    /// Response to [`Request::Trace`].
    Trace {
        /// The spans of all cores.
        spans: Vec<SpanInfo>,
        /// Number of spans dropped for lack of space.
        dropped: u64,
    },
}

/// A timed unit of work on a core.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SpanInfo {
    /// `commit`, `flush`, `apply`, or the name of a command.
    pub name: String,
    /// The core.
    pub core: u16,
    /// The shard, for `commit` spans.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub shard: Option<u32>,
    /// Start time in microseconds since the Unix epoch.
    pub unix_us: u64,
    /// Duration in microseconds.
    pub us: u64,
}

/// The start of the message for a line that is not a request. No [`FailureKind`] tells this from other
/// invalid requests, so it is part of the protocol.
const MALFORMED: &str = "this is no request of the admin protocol: ";

/// The reason that a request failed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Failure {
    /// The category, which determines how the client should react.
    pub kind: FailureKind,
    /// Human-readable description of the problem and the remedy.
    pub message: String,
    /// For `not_leader`, the leader's ID, if known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub leader: Option<u64>,
    /// For `not_leader`, the leader's admin address, if known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub admin: Option<String>,
}

impl Failure {
    /// Creates a failure without a leader hint.
    #[must_use]
    pub fn new(kind: FailureKind, message: impl Into<String>) -> Self {
        Self { kind, message: message.into(), leader: None, admin: None }
    }

    /// Creates the failure for a line that is not a request.
    pub(super) fn malformed(error: impl std::fmt::Display) -> Self {
        Self::new(FailureKind::Invalid, format!("{MALFORMED}{error}"))
    }

    /// Returns true if the node does not know the request, or one of its fields.
    #[must_use]
    pub fn is_unknown_request(&self) -> bool {
        self.message.strip_prefix(MALFORMED).is_some_and(|cause| cause.starts_with("unknown"))
    }
}

/// The category of a [`Failure`], which determines how the client should react.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum FailureKind {
    /// The request had no effect. Send it to the leader.
    NotLeader,
    /// The request had no effect but may succeed soon. Retry it.
    NotYet,
    /// The outcome is unknown. Check the state or retry.
    Unknown,
    /// The request had no effect, and retrying will not help.
    Refused,
    /// The request is malformed or addressed to another node. The connection is closed.
    Invalid,
}

/// The status that a node reports about itself.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeStatus {
    /// The cluster name.
    pub cluster: String,
    /// The UUID assigned when the cluster was created. Omitted until the node belongs to a cluster.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cluster_uuid: Option<String>,
    /// If the node does not belong to a cluster yet, describes what it is waiting for and what to
    /// do.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub waits_for: Option<String>,
    /// The node ID.
    pub node: u64,
    /// The software version.
    pub version: String,
    /// Number of shards in the cluster.
    pub shards: u32,
    /// Minimum time without a leader before an election starts.
    pub election_timeout_ms: u64,
    /// Whether the node is drained, and so declines to lead.
    pub drained: bool,
    /// Whether a core's disk is stalled. That core declines to lead until the stall ends.
    pub stalled: bool,
    /// Current values of the settings that can be changed at run time.
    pub settings: BTreeMap<String, String>,
    /// Status of each core. Cores that have exited are omitted.
    pub cores: Vec<CoreInfo>,
}

/// The status of one core.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CoreInfo {
    /// The core's index.
    pub core: u16,
    /// Number of replicas on this core.
    pub shards: u32,
    /// Number of shards that this core leads.
    pub led: u32,
    /// Number of recovering replicas. They have lost their data or just joined, and do not yet vote
    /// or count toward a quorum.
    pub returning: u64,
    /// Number of halted or suspended replicas.
    pub halted: u64,
    /// Number of proposals that this core has appended as leader since startup.
    pub proposals: u64,
    /// Size in bytes of the log entries in memory.
    pub log_memory_bytes: u64,
    /// Size in bytes of the core's directory.
    pub disk_bytes: u64,
    /// The error that stopped the core's log, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub storage_failure: Option<String>,
}

/// One node's view of a cluster member. If two nodes disagree, the record with the higher version
/// is newer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberInfo {
    /// The node ID.
    pub id: u64,
    /// Increases whenever the member's addresses or membership change.
    pub version: u64,
    /// Whether the member has been removed.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub removed: bool,
    /// Client address (`host:port`) of core 0. It repeats `peer` if the member has none.
    pub client: String,
    /// Peer address (`host:port`) of core 0.
    pub peer: String,
    /// Admin address (`host:port`), if the member has one and it is known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub admin: Option<String>,
    /// Number of cores, if known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cores: Option<u16>,
    /// Whether the member is connected. Always true for the reporting node.
    pub up: bool,
}

/// The Raft role of a replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Role {
    /// Follows a leader, or waits for one.
    Follower,
    /// Is running an election or a pre-vote.
    Candidate,
    /// Leads the shard.
    Leader,
}

/// The status of a replica, as reported by its node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicaInfo {
    /// The shard.
    pub shard: u32,
    /// The core that hosts the replica.
    pub core: u16,
    /// The current role.
    pub role: Role,
    /// The current term.
    pub term: u64,
    /// The leader, if known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub leader: Option<u64>,
    /// Index of the last entry known to be committed.
    pub commit: u64,
    /// Index of the last applied entry.
    pub applied: u64,
    /// Index of the last entry in the log.
    pub last: u64,
    /// The voters. In a joint configuration, the incoming voters.
    pub voters: Vec<u64>,
    /// In a joint configuration, the outgoing voters.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub outgoing: Vec<u64>,
    /// Members that receive entries but do not vote.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub learners: Vec<u64>,
    /// Voters that become learners when the shard leaves the joint configuration.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub learners_next: Vec<u64>,
    /// Whether the shard leaves the joint configuration automatically.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub auto_leave: bool,
    /// Whether this configuration is known to be committed.
    pub settled: bool,
    /// On a leader, the progress of the other members.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub followers: Vec<FollowerInfo>,
    /// The reason that the replica has halted or is suspended.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub halted: Option<String>,
}

/// The leader's view of a follower.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FollowerInfo {
    /// The node.
    pub node: u64,
    /// The highest index up to which the follower has acknowledged all entries.
    pub matched: u64,
    /// The replication state.
    pub state: FollowerState,
}

/// The replication state of a follower.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum FollowerState {
    /// The follower receives entries as they are appended.
    Replicating,
    /// The leader does not know the follower's log position, or whether it is reachable.
    Probing,
    /// The follower is being sent a snapshot.
    Snapshot,
    /// The follower has just joined or lost its data, and does not yet count toward a quorum.
    Returning,
}
