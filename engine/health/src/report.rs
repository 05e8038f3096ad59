//! The health report of a node. Nodes of different versions exchange reports as JSON, so every
//! field is optional and unknown fields are ignored.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

/// The first-hand knowledge of one node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Report {
    /// The node's id.
    pub node: u64,
    /// The UUID of its cluster, if it has one.
    pub cluster_uuid: Option<String>,
    /// Its software version.
    pub version: String,
    /// The address (`host:port`) of its live page, if it has one.
    pub page: Option<String>,
    /// Whether it was removed from the cluster.
    pub is_removed: bool,
    /// Whether it was drained, and so cannot become leader.
    pub is_drained: bool,
    /// The reason why it has not found a cluster yet, if it has not.
    pub waits_for: Option<String>,
    /// Its cores, in order.
    pub cores: Vec<CoreReport>,
    /// Its connection to each other member.
    pub links: BTreeMap<u64, Link>,
    /// The members that keep failing, each with its number of recent failures.
    pub flapping: BTreeMap<u64, u32>,
    /// Its replicas.
    pub replicas: Vec<Replicas>,
    /// The created shards that it knows, and has no replica of. `None` in a relayed report.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub absent_shards: Option<Vec<u32>>,
    /// The shards that are still being created or restored, if it leads the catalog.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub unfinished_shards: Vec<u32>,
    /// The committed entries that each follower lacks, in all shards that this node leads.
    pub lag: BTreeMap<u64, u64>,
    /// The memory of its state machines.
    pub memory: Usage,
    /// How far its clock is ahead of the cluster's time, if it is wrong. Negative if it is behind.
    pub clock_ahead_ms: Option<i64>,
    /// The node with which it disagrees about the time, if no majority decides.
    pub disputes_time_with: Option<u64>,
    /// The certificates that it uses.
    pub certificates: Vec<Certificate>,
    /// Why its peers refuse its certificate, apart from the dates.
    pub certificate_flaw: Option<String>,
    /// The errors in its certificate, password or user files, for which it has not reloaded them.
    pub rejected_files: Vec<String>,
    /// The machine versions of its replicas.
    pub machines: Vec<MachineVersion>,
    /// The first shards in which it has seen replicas differ.
    pub diverged: Vec<Divergence>,
    /// The first shards whose last snapshot failed, each with the cause.
    pub failing_snapshots: BTreeMap<u32, String>,
    /// The first shards that its scrub can neither read nor repair, each with the cause.
    pub unreadable: BTreeMap<u32, String>,
    /// The first shards in which it has skipped commands since its start.
    pub skipped: BTreeMap<u32, Skips>,
    /// The first shards whose kinds are not replayed, and in which it has run commands that no snapshot covers.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub commands_in_log: BTreeSet<u32>,
    /// The first shards that log outcomes and have large fields, each with the name of its machine and the size.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub large_fields: BTreeMap<u32, String>,
    /// Its progress towards the machine versions of its program.
    pub upgrade: Upgrade,
    /// The first shards that it leads, and that refuse writes because their feeds are full.
    pub full_feeds: Vec<u32>,
    /// The first shards that it leads, and whose feeds a reader keeps above their limits, each with a
    /// description of that reader.
    pub holding_readers: BTreeMap<u32, String>,
    /// The first shards that refuse writes at a limit or in a lasting overload, each with the cause.
    pub refusing: BTreeMap<u32, String>,
    /// The first shards that it leads, and whose next timer is overdue, each with the delay in seconds.
    pub late_timers: BTreeMap<u32, u64>,
    /// The first shards that it leads, and whose messages do not get through, each with the cause.
    pub stuck_messages: BTreeMap<u32, String>,
    /// Its replicas with the most calls, time and bytes.
    pub top_shards: Vec<ShardLoad>,
}

/// The recent load and the size of a shard.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ShardLoad {
    /// The shard.
    pub shard: u32,
    /// The name of its kind, which is empty if it has none.
    pub kind: String,
    /// The commands and queries of clients.
    pub calls_per_minute: u64,
    /// The time for which its state machine has run.
    pub busy_us_per_minute: u64,
    /// An estimate of the size of its state.
    pub bytes: u64,
}

impl Report {
    /// Replaces each text that may quote data or a panic, for a reader without credentials.
    pub fn redact(&mut self) {
        let reasons = (self.replicas.iter_mut().flat_map(|it| &mut it.reason))
            .chain(self.failing_snapshots.values_mut())
            .chain(self.unreadable.values_mut())
            .chain(self.refusing.values_mut())
            .chain(self.stuck_messages.values_mut())
            .chain(self.holding_readers.values_mut())
            .chain(self.skipped.values_mut().map(|it| &mut it.reason))
            .chain(self.upgrade.failed.values_mut().map(|it| &mut it.reason));
        reasons.for_each(|reason| "coraclectl health shows the cause".clone_into(reason));
    }

    /// Returns whether the node may have closed its own connections, as it does when a log fails or
    /// when it is fenced off. A link that is down then says nothing about the other end.
    #[must_use]
    pub fn has_withdrawn(&self) -> bool {
        let is_stopped = |replicas: &Replicas| replicas.state == State::Stopped;
        self.cores.iter().any(|core| core.log_failure.is_some())
            || !self.replicas.is_empty() && self.replicas.iter().all(is_stopped)
    }
}

/// The state of a core.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct CoreReport {
    /// Whether it failed to respond in time. Nothing else is known then, not even its replicas.
    pub is_hung: bool,
    /// Why its log has failed, if it has.
    pub log_failure: Option<String>,
    /// Whether its disk is unresponsive.
    pub disk_is_stalled: bool,
    /// Whether it refuses writes for lack of space.
    pub disk_is_full: bool,
    /// The space of its log and snapshots.
    pub disk: Usage,
    /// When its scrub last finished a pass, in seconds since the Unix epoch.
    pub scrubbed_unix_s: Option<u64>,
    /// The nodes that have left a shard whose only voter is here and has not read its data yet. The
    /// value is true if that has failed.
    pub needed_nodes: BTreeMap<u64, bool>,
    /// The number of removed replicas here that an only voter may still need.
    pub unreleased_replicas: usize,
}

impl CoreReport {
    /// Returns whether the core can store new entries.
    #[must_use]
    pub fn can_store(&self) -> bool {
        self.log_failure.is_none() && !self.disk_is_stalled && !self.disk_is_full
    }
}

/// The use of a limited resource.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Usage {
    /// Bytes in use.
    pub used_bytes: u64,
    /// The limit, or 0 if there is none.
    pub limit_bytes: u64,
}

impl Usage {
    /// Returns whether at least `percent` of the limit is in use.
    pub(super) fn reaches(self, percent: u8) -> bool {
        let (used, limit) = (u128::from(self.used_bytes), u128::from(self.limit_bytes));
        limit > 0 && used * 100 >= limit * u128::from(percent)
    }
}

/// A node's connection to another member.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Link {
    /// They are connected.
    Up,
    /// They are not connected, but a third node reaches the member.
    Failed,
    /// They are not connected.
    #[serde(other)]
    Down,
}

/// Replicas of one node that have the same state, leader and members.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Replicas {
    /// Their shards.
    pub shards: Vec<u32>,
    /// Their state.
    pub state: State,
    /// Whether their core cannot store entries.
    pub is_blocked: bool,
    /// Whether their states are on disk, so that the memory limit does not apply to them.
    pub is_on_disk: bool,
    /// Why they have stopped or are suspended, if that is known.
    pub reason: Option<String>,
    /// Their leader, if they know one.
    pub leader: Option<u64>,
    /// The voters. In a joint configuration, the incoming voters.
    pub voters: Vec<u64>,
    /// In a joint configuration, the outgoing voters.
    pub outgoing: Vec<u64>,
    /// The learners.
    pub learners: Vec<u64>,
}

impl Replicas {
    pub(super) fn has_member(&self, node: u64) -> bool {
        [&self.voters, &self.outgoing, &self.learners].into_iter().any(|set| set.contains(&node))
    }
}

/// How far a replica takes part in its shard.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum State {
    /// It keeps pace with its leader.
    CaughtUp,
    /// It lacks committed entries, or has no leader.
    Behind,
    /// It is new or has lost its data, and does not vote yet.
    Recovering,
    /// It has stopped.
    Stopped,
    /// It stores entries and votes, but its program cannot read what it has to apply next.
    Suspended,
    /// The state cannot be determined, or this version does not know it.
    #[default]
    #[serde(other)]
    Unknown,
}

/// Replicas of one node that have the same machine versions.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct MachineVersion {
    /// The newest version that the node's program supports.
    pub supported: u32,
    /// The version in effect.
    pub in_effect: u32,
    /// The number of replicas.
    pub replicas: usize,
    /// Their first shards, as [ranges](super::text::ranges).
    pub shards: String,
}

/// The progress of a node's replicas towards the machine versions of its program.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Upgrade {
    /// The number of replicas that have yet to finish their rehearsal.
    pub rehearsing: usize,
    /// The first shards whose rehearsal has failed.
    pub failed: BTreeMap<u32, FailedRehearsal>,
    /// The first shards that are excluded.
    pub excluded: Vec<u32>,
    /// The first shards that have steps left.
    pub working: Vec<u32>,
    /// Why the shards that it leads do not switch.
    pub wait: Option<Wait>,
}

/// A replica's failed rehearsal.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct FailedRehearsal {
    /// The program's version.
    pub version: u32,
    /// The cause.
    pub reason: String,
    /// Whether the other shards may switch without this one.
    pub is_excluded: bool,
}

/// The reason why a switch waits. See `UpgradeWait`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(tag = "cause", rename_all = "snake_case")]
#[allow(missing_docs, reason = "the variants are those of `UpgradeWait`")]
pub enum Wait {
    Failed {
        node: u64,
        shard: u32,
    },
    Unusable {
        node: u64,
        shard: u32,
    },
    Silent {
        node: u64,
    },
    OldProgram {
        node: u64,
    },
    OtherBuild {
        node: u64,
        other: u64,
    },
    Rehearsal {
        node: u64,
        shard: u32,
    },
    #[serde(other)]
    Unknown,
}

/// A shard whose replicas differ.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Divergence {
    /// The shard.
    pub shard: u32,
    /// The log index at which the difference was found.
    pub index: u64,
    /// The nodes that differ from the majority, or all compared nodes if there is none.
    pub odd: Vec<u64>,
}

/// The unreadable commands that a replica has skipped.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Skips {
    /// The number of commands.
    pub count: u64,
    /// The index of the first command.
    pub first: u64,
    /// The index of the last command.
    pub last: u64,
    /// Why the first command could not be read.
    pub reason: String,
}

/// A certificate that a node uses.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Certificate {
    /// `node`, `ca`, `client_ca` or `app_ca`.
    pub role: String,
    /// The file that it was loaded from.
    pub file: String,
    /// When it expires, in seconds since the Unix epoch.
    pub expires_unix_s: u64,
}
