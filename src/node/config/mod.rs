//! Node configuration: [`Config`] has the settings, and [`ConfigFile`] reads them from a TOML file.

pub(super) mod admin_address;
mod file;
mod values;

use std::collections::BTreeSet;
use std::fmt;
use std::net::IpAddr;
use std::path::PathBuf;
use std::str::FromStr;
use std::time::Duration;

use coracle_base::limits::VOTERS_MAX;
use coracle_base::{NodeId, ShardId};
use coracle_engine::core::{DISK_SEGMENTS_MIN, Detection};
pub use coracle_engine::core::{Setting, Settings, TierConfig};
use coracle_engine::limits::MEMBERS_MAX;
use coracle_engine::placement::Zone;
use coracle_engine::transport::members::MemberRecord;
pub use coracle_io::credentials::{Secret, read_text};
#[doc(inline)]
pub use coracle_io::runtime::host_port;
use coracle_io::tls::{TlsConfig, config_flaw};
#[doc(inline)]
pub use coracle_io::uring::SyncMethod;
use coracle_raft::limits::PRIORITY_MAX;
use serde::{Deserialize, Serialize};
use thiserror::Error;

use self::admin_address::AdminAddress;
pub use self::file::{ConfigFile, LogFormat};
pub use super::exposure::OpenPort;
use crate::limits::{CORES_MAX, LOG_MEMORY_MIB, SCRUB_MIB_PER_S, SCRUB_PAUSE, SHARDS_MAX};

/// A cluster member and its addresses.
///
/// As text, it is `ID=HOST:PORT`. This is the *peer* address, to which other nodes and a
/// [`Client`](crate::Client) connect. A node with a [service](crate::service) also needs a *client*
/// address for that: `ID=CLIENT_HOST:PORT,PEER_HOST:PORT`. Without one, the client fields repeat the
/// peer address.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
#[serde(try_from = "String", into = "String")]
#[non_exhaustive]
pub struct Member {
    /// The node ID, at least 1.
    pub id: NodeId,
    /// The host that the clients of a service connect to.
    pub client_host: String,
    /// Client port of core 0. Core *i* uses this port + *i*.
    pub client_port: u16,
    /// The host that other nodes connect to.
    pub peer_host: String,
    /// Peer port of core 0. Core *i* uses this port + *i*.
    pub peer_port: u16,
}

impl Member {
    /// Creates a member with this peer address, and no client address.
    #[must_use]
    pub fn at(id: NodeId, host: &str, port: u16) -> Self {
        let (client_host, peer_host) = (host.to_owned(), host.to_owned());
        Self { id, client_host, client_port: port, peer_host, peer_port: port }
    }

    /// Sets the client address, which a node with a service needs.
    #[must_use]
    pub fn with_client_address(self, host: &str, port: u16) -> Self {
        Self { client_host: host.to_owned(), client_port: port, ..self }
    }

    fn has_client_address(&self) -> bool {
        self.record().client_address().is_some()
    }

    /// Checks that the member can run a service.
    ///
    /// # Errors
    /// Fails if the member has no client address.
    pub fn check_client_address(&self) -> Result<(), ConfigError> {
        let flaw = "a node with a service, such as the key-value server, needs a client address \
                    that differs from its peer address; use ID=CLIENT_HOST:PORT,PEER_HOST:PORT";
        self.has_client_address().then_some(()).ok_or(ConfigError::MemberFlaw { id: self.id, flaw })
    }

    /// Returns a member table record with these addresses and version 0.
    #[must_use]
    pub fn record(&self) -> MemberRecord {
        let client = (self.client_host.as_str(), self.client_port);
        MemberRecord::new(self.id, client, (&self.peer_host, self.peer_port))
    }
}

impl fmt::Display for Member {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&self.record(), f)
    }
}

impl FromStr for Member {
    type Err = ConfigError;

    /// Parses `ID=HOST:PORT` or `ID=CLIENT_HOST:PORT,PEER_HOST:PORT`.
    fn from_str(text: &str) -> Result<Self, ConfigError> {
        let malformed = || ConfigError::Member(text.to_owned());
        let (id, addresses) = text.split_once('=').ok_or_else(malformed)?;
        let (client, peer) = addresses.split_once(',').unwrap_or((addresses, addresses));
        let (client_host, client_port) = host_port(client).ok_or_else(malformed)?;
        let (peer_host, peer_port) = host_port(peer).ok_or_else(malformed)?;
        let id = NodeId(id.trim().parse().map_err(|_| malformed())?);
        Ok(Self { id, client_host, client_port, peer_host, peer_port })
    }
}

impl From<Member> for String {
    fn from(member: Member) -> Self {
        member.to_string()
    }
}

impl TryFrom<String> for Member {
    type Error = ConfigError;

    fn try_from(text: String) -> Result<Self, ConfigError> {
        text.parse()
    }
}

/// Policy for pinning cores to CPUs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum Pin {
    /// Pins each core to its own CPU if the machine has enough CPUs for all cores, including those
    /// of other members on the same host. Otherwise leaves placement to the kernel.
    #[default]
    Auto,
    /// Pins core *i* to the *i*-th CPU that this process may use.
    Always,
    /// Leaves placement to the kernel.
    Never,
}

/// The built-in methods for detecting that another node has failed.
///
/// To use your own, implement [`FailureDetector`](crate::detector::FailureDetector).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum DetectorKind {
    /// Phi accrual detection, which adapts to how regularly the node's heartbeats have arrived.
    /// Never waits longer than the election timeout.
    #[default]
    Phi,
    /// Suspects a node after the election timeout.
    Fixed,
}

impl From<DetectorKind> for Detection {
    fn from(detector: DetectorKind) -> Self {
        match detector {
            DetectorKind::Phi => Self::Phi,
            DetectorKind::Fixed => Self::Fixed,
        }
    }
}

/// A node's configuration.
///
/// Start from [`Config::new`], which fills in the defaults, and change the fields that you need.
///
/// In a TOML file, each key has the name of its field. Any key with a default may be omitted,
/// and unknown keys are an error. Nodes can share a file that omits `id` and `data_dir`, which are
/// then set per node. [`ConfigFile`] reads such a file.
#[derive(Clone, Debug, Deserialize, Serialize)]
#[serde(default = "Config::unset", deny_unknown_fields)]
#[non_exhaustive]
pub struct Config {
    /// This node's ID, which must appear in `members`.
    #[serde(with = "values::node_id")]
    pub id: NodeId,
    /// The data directory. It is created if missing, and belongs to exactly one node and one
    /// process.
    pub data_dir: PathBuf,
    /// Number of cores to run, each with its own log, ports and shards. A start with another number
    /// than before first copies the node's logs and snapshots.
    pub cores: u16,
    /// Number of fixed shards (Raft groups) in the cluster. Must be the same on all nodes and cannot
    /// be changed later. It may be 0 if all shards are [created at run time](crate::shards).
    pub shards: u32,
    /// The known members, including this node. A running cluster propagates added, removed and
    /// moved members, and each node persists those changes. An entry that was edited since the last
    /// start takes precedence.
    pub members: Vec<Member>,
    /// Host to listen on, if it differs from the hosts in this node's member entry. For example,
    /// use `0.0.0.0` in a container whose external address differs from its own. The ports stay the
    /// same.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub listen: Option<String>,
    /// IDs of the initial voters of every shard in a new cluster.
    ///
    /// The list must be the same on all nodes and must never change, even if the shards' voters
    /// change later: a node stores the list from its first start and rejects a different one.
    /// Defaults to all members, or to none with `join`, in which case the shard leaders notify the
    /// node when it is added. Unlisted members belong to no shard until they are added.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub voters: Option<Vec<u64>>,
    /// Joins an existing cluster through the peer address (`HOST:PORT`) of any core of any member.
    ///
    /// The node learns the other members from that address, so `members` only needs to list this
    /// node. It belongs to no shard until a membership change adds it. This setting has no effect
    /// once the cluster knows the node.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub join: Option<String>,
    /// Creates a new cluster even though this node has no data and knows no other node.
    ///
    /// Use it only for the first start of a cluster's first node when peers are reached over a
    /// network, because a node without data cannot distinguish a new cluster from one whose other
    /// nodes are down. Remove it after that start. Otherwise, if the node loses its disk, it
    /// creates a second, empty cluster and serves it until a member of the old one makes contact.
    pub new_cluster: bool,
    /// The cluster name, the same on all nodes. Clusters are distinguished by a UUID assigned at
    /// creation, not by this name.
    pub cluster_id: String,
    /// Minimum time without a leader before a replica starts an election, in milliseconds. Each
    /// replica waits a random time between one and two times this value.
    pub election_timeout_ms: u64,
    /// Interval between leader heartbeats in milliseconds. At most a fifth of the election timeout.
    pub heartbeat_interval_ms: u64,
    /// Enables leader leases, which serve linearizable reads without contacting other nodes.
    ///
    /// The value is the maximum clock drift between any two nodes, in parts per million: 200000 for
    /// chrony with its default settings, 1500 for chrony with `maxslewrate 500` or for ntpd. It
    /// must be the same on all nodes. Do not use leases on machines that can be suspended or
    /// paused, such as virtual machines, because their clocks stop. If unset, no read depends on a
    /// clock.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub lease_drift_ppm: Option<u32>,
    /// Leader priority, from -8 to 8. A node with a negative priority leads only if no other node
    /// can. A leader transfers leadership to a node with a higher priority.
    pub priority: i8,
    /// Balances leadership, a few shards at a time, until all nodes lead about the same number of
    /// shards. A restarted node soon regains its share. Balancing can also undo manual transfers.
    pub spread_leaders: bool,
    /// The node's zone, such as a rack or an availability zone. The [balancer](crate::placement)
    /// keeps the replicas of a shard in different zones.
    #[serde(skip_serializing_if = "Option::is_none", with = "values::zone")]
    pub zone: Option<Zone>,
    /// Maximum staleness of follower reads in milliseconds, for connections that have sent
    /// `READONLY`. A follower that cannot prove that its state is recent enough asks the leader
    /// and, failing that, redirects the client there. 0 means no limit.
    ///
    /// Only a [service](crate::service) such as the server can use this setting. Other queries
    /// choose their own [`Consistency`](crate::Consistency).
    pub replica_read_staleness_ms: u64,
    /// The method for detecting that another node has failed. Quiescent shards exchange no
    /// heartbeats, so their replicas rely on it.
    pub failure_detector: DetectorKind,
    /// How writes are made durable.
    pub sync_method: SyncMethod,
    /// Size of a log segment in MiB.
    pub segment_mib: u32,
    /// The [memory limit](crate::NodeBuilder::memory_limit) of the state machines in bytes. 0 means
    /// no limit. A file may also give a size with a unit, such as `"4gb"`. By default, the node
    /// [derives](crate::memory::default_limit) its limit.
    ///
    /// The node warns if this is set and a machine lacks
    /// [`StateMachine::memory_bytes`](crate::StateMachine::memory_bytes).
    #[serde(skip_serializing_if = "Option::is_none", deserialize_with = "values::size")]
    pub maxmemory: Option<u64>,
    /// Memory for the log in MiB, for the whole node, divided equally among the cores. Three
    /// quarters hold the newest entries, and older entries are only on disk. The rest is for read,
    /// write and send buffers. Must be at least 1 per core. The default, 0, means an eighth of the
    /// memory that the node may use, up to 256 MiB.
    pub log_memory_mib: u64,
    /// Disk space for logs and snapshots in MiB, for the whole node, divided equally among the
    /// cores. Old log is freed as usage nears the limit, and writes are rejected at the limit. 0
    /// means no limit. Other values must cover at least 8 segments per core, and four times the
    /// size of the state is recommended.
    pub log_disk_mib: u64,
    /// Log size in MiB that triggers a snapshot. A shard takes a snapshot when its log since the
    /// last one exceeds both this value and the size of that snapshot. Small values speed up
    /// restarts, which read at most about `shards` times this much log.
    pub snapshot_log_mib: u64,
    /// Interval in seconds after which a shard with any writes takes a snapshot, regardless of log
    /// size. 0 disables it.
    pub snapshot_interval_s: u64,
    /// Log to retain per shard after a snapshot, in MiB, for followers that lag slightly.
    pub keep_log_mib: u64,
    /// Time in seconds to retain extra log for a follower that is down or slow, as far as
    /// `log_disk_mib` allows. After that, the follower is sent a snapshot.
    pub keep_log_s: u64,
    /// Rate limit for sending snapshots to other nodes, in MiB per second per core. 0 means no
    /// limit.
    pub transfer_mib_per_s: u64,
    /// Keeps obsolete segments as `archive-N` files instead of recycling them. You must delete
    /// these files yourself, and they do not count toward `log_disk_mib`.
    pub archive: bool,
    /// Policy for pinning cores to CPUs.
    pub pin: Pin,
    /// Takes snapshots on another thread; see
    /// [`NodeBuilder::fold_snapshots`](crate::NodeBuilder::fold_snapshots). A file cannot set it,
    /// because only the program knows whether its machines allow it.
    #[serde(skip)]
    pub fold_snapshots: bool,
    /// Rate at which each core reads its snapshots, tables and feeds in search of damage, in MiB
    /// per second. The default is 4, and 0 turns this scrub off.
    pub scrub_mib_per_s: u64,
    /// Pause between two passes of the scrub. The default is one minute. After a start, the scrub
    /// waits this long or ten seconds, whichever is shorter. A file cannot set it.
    #[serde(skip)]
    pub scrub_pause: Duration,
    /// The address of the [admin port](crate::admin): `HOST:PORT` or `off`. By default there is no
    /// admin port, unless the program [opens one](crate::NodeBuilder::admin).
    #[serde(skip_serializing_if = "AdminAddress::is_default")]
    pub admin: AdminAddress,
    /// `HOST:PORT` of the HTTP port for metrics, health checks and the live page. Disabled by
    /// default.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub metrics: Option<String>,
    /// Starts even if the log is damaged before a position known to be durable. The damaged data is
    /// lost on this node, so use this only if the peers have the data or you accept the loss.
    pub start_on_damage: bool,
    /// A file with the token that grants access to the admin port.
    pub admin_token_file: Option<PathBuf>,
    /// Lets the node start with open ports, through which anyone can read and change all data.
    ///
    /// By default, a port beyond loopback must require [TLS](Self::tls), and once the node has any
    /// credential, every port that gives data must ask for one. This setting turns no protection
    /// off. Use it while you upgrade an open cluster, or change it over to TLS.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub insecure: bool,
    /// Certificates and the ports that use them. If omitted, all ports use plain text, and must be
    /// on loopback.
    pub tls: Option<TlsConfig>,
}

/// An invalid configuration. The message says what to change.
#[derive(Clone, Debug, Error, PartialEq, Eq)]
#[non_exhaustive]
pub enum ConfigError {
    /// A configuration file cannot be read or used. The error does not quote the line, which may
    /// contain a password.
    #[error("{}", file::describe(.path, .line, .reason))]
    #[non_exhaustive]
    File {
        /// The file, if the text was read from one.
        path: Option<PathBuf>,
        /// The line, starting at 1, if it is known.
        line: Option<usize>,
        /// The flaw, and the key that has it.
        reason: String,
    },
    /// The text given to [`parse_size`](crate::memory::parse_size) is not a size.
    #[error("expected a number of bytes, optionally with a unit, such as 100mb or 2gb")]
    Size,
    /// `--member` or an item of `members` is malformed.
    #[error("member '{0}' is not of the form ID=HOST:PORT or ID=CLIENT_HOST:PORT,PEER_HOST:PORT")]
    Member(String),
    /// Neither the file nor a flag sets the node ID.
    #[error("no node id: set --id, or 'id' in the file; ids start at 1")]
    NoId,
    /// Neither the file nor a flag sets the data directory.
    #[error("no data directory: set --data-dir, or 'data_dir' in the file")]
    NoDataDir,
    /// A member's host is a wildcard address such as `0.0.0.0`.
    #[error(
        "member {id}: {host} is not a reachable address. Specify the host that clients and other \
         nodes use, and set the listen address with --listen {host}, or with --client, --peer and \
         --announce"
    )]
    Unreachable {
        /// The member.
        id: NodeId,
        /// The wildcard host.
        host: String,
    },
    /// The member list is empty.
    #[error("no members: list every node of the cluster, including this one, with --member")]
    NoMembers,
    /// A member has the node ID 0.
    #[error("node ids start at 1")]
    IdZero,
    /// This node is not among the members.
    #[error("node {0} is not among the members: repeat --member for every node, itself included")]
    NotAMember(NodeId),
    /// An initial voter is not a member, or is listed twice.
    #[error(
        "voter {0} is not among the members, or is listed twice: list only member ids, each once"
    )]
    Voter(u64),
    /// A member has an invalid address.
    #[error("member {id}: {flaw}")]
    MemberFlaw {
        /// The member.
        id: NodeId,
        /// A description of the problem.
        flaw: &'static str,
    },
    /// The `join` address is malformed.
    #[error(
        "'{0}' is not a valid join address: specify the peer address of any cluster member, as \
         HOST:PORT"
    )]
    Join(String),
    /// `join` and `voters` cannot be combined.
    #[error("--join and --voter (or 'voters') cannot be combined: remove one of them")]
    JoiningVoters,
    /// Two members have the same ID.
    #[error("member {0} is listed twice: every node needs a unique id")]
    DuplicateMember(NodeId),
    /// Two cores would listen on the same address.
    #[error(
        "{0} is used twice: with {1} cores, each node uses {1} consecutive client ports and {1} \
         consecutive peer ports"
    )]
    DuplicateAddress(String, u16),
    /// A number is out of range.
    #[error("{what} is {value}, but must be between {min} and {max}")]
    Range {
        /// The name of the setting.
        what: &'static str,
        /// The configured value.
        value: u64,
        /// The minimum value.
        min: u64,
        /// The maximum value.
        max: u64,
    },
    /// There are fewer shards than cores.
    #[error("{shards} shards are too few for {cores} cores: each core needs at least one shard")]
    FewShards {
        /// Number of shards.
        shards: u32,
        /// Number of cores.
        cores: u16,
    },
    /// The disk budget is too small for the log.
    #[error(
        "log_disk_mib is {value}: with {cores} cores and segments of {segment_mib} MiB it must be \
         0 (no limit) or at least {min}; raise it, or lower segment_mib"
    )]
    LogDisk {
        /// The configured value in MiB.
        value: u64,
        /// The minimum value in MiB.
        min: u64,
        /// Number of cores.
        cores: u16,
        /// Segment size in MiB.
        segment_mib: u32,
    },
    /// The cluster ID is invalid.
    #[error("the cluster id must have 1 to 64 characters from a-z A-Z 0-9 - _ .")]
    ClusterId,
    /// The settings for TLS or credentials are inconsistent.
    #[error("{0}")]
    Security(&'static str),
    /// Ports lack protection, and the node is not [`insecure`](Config::insecure).
    #[error(
        "{}. `coraclectl certs` creates the certificates for TLS. To start with open ports, as in \
         an upgrade, set `insecure` (--insecure)",
        OpenPort::list(.0)
    )]
    OpenPorts(Vec<OpenPort>),
}

impl Config {
    /// Creates a configuration for node `id` with default values for all other settings.
    pub fn new(id: NodeId, data_dir: impl Into<PathBuf>, members: Vec<Member>) -> Self {
        Self {
            id,
            data_dir: data_dir.into(),
            cores: 1,
            shards: 16,
            members,
            listen: None,
            voters: None,
            join: None,
            new_cluster: false,
            cluster_id: "coracle".to_owned(),
            election_timeout_ms: 500,
            heartbeat_interval_ms: 100,
            lease_drift_ppm: None,
            priority: 0,
            spread_leaders: false,
            zone: None,
            replica_read_staleness_ms: 0,
            failure_detector: DetectorKind::default(),
            sync_method: SyncMethod::default(),
            segment_mib: 64,
            maxmemory: None,
            log_memory_mib: 0,
            log_disk_mib: 0,
            snapshot_log_mib: 64,
            snapshot_interval_s: 0,
            keep_log_mib: 32,
            keep_log_s: 60,
            transfer_mib_per_s: 0,
            archive: false,
            pin: Pin::default(),
            fold_snapshots: false,
            scrub_mib_per_s: SCRUB_MIB_PER_S,
            scrub_pause: SCRUB_PAUSE,
            admin: AdminAddress::default(),
            metrics: None,
            start_on_damage: false,
            admin_token_file: None,
            insecure: false,
            tls: None,
        }
    }

    /// Returns the configuration of an empty file, which supplies the values of omitted keys.
    fn unset() -> Self {
        Self::new(NodeId(0), "", Vec::new())
    }

    /// Checks that the values are valid and consistent.
    ///
    /// # Errors
    /// Returns the first problem found. Its message says what to change.
    pub fn validate(&self) -> Result<(), ConfigError> {
        if self.id == NodeId(0) {
            return Err(ConfigError::NoId);
        }
        if self.data_dir.as_os_str().is_empty() {
            return Err(ConfigError::NoDataDir);
        }
        range("cores", self.cores.into(), 1, CORES_MAX.into())?;
        range("shards", self.shards.into(), 0, SHARDS_MAX.into())?;
        range("members", self.members.len() as u64, 0, MEMBERS_MAX as u64)?;
        range("election_timeout_ms", self.election_timeout_ms, 50, 60_000)?;
        range(
            "heartbeat_interval_ms",
            self.heartbeat_interval_ms,
            10,
            self.election_timeout_ms / 5,
        )?;
        // Even at the maximum drift, a lease is longer than two heartbeat intervals.
        range("lease_drift_ppm", self.lease_drift_ppm.unwrap_or(0).into(), 0, 1_000_000)?;
        let priority_max = u64::from(PRIORITY_MAX.unsigned_abs());
        range("priority (absolute value)", self.priority.unsigned_abs().into(), 0, priority_max)?;
        range("replica_read_staleness_ms", self.replica_read_staleness_ms, 0, STALENESS_MS_MAX)?;
        range("segment_mib", self.segment_mib.into(), 16, 4096)?;
        self.validate_tiers()?;
        self.validate_security()?;
        if (1..u32::from(self.cores)).contains(&self.shards) {
            return Err(ConfigError::FewShards { shards: self.shards, cores: self.cores });
        }
        let allowed = |c: char| c.is_ascii_alphanumeric() || "-_.".contains(c);
        if !(1..=64).contains(&self.cluster_id.len()) || !self.cluster_id.chars().all(allowed) {
            return Err(ConfigError::ClusterId);
        }
        self.validate_members()
    }

    fn validate_security(&self) -> Result<(), ConfigError> {
        let flaw =
            self.tls.as_ref().and_then(|tls| config_flaw(tls, self.admin_token_file.is_some()));
        flaw.map_or(Ok(()), |flaw| Err(ConfigError::Security(flaw)))
    }

    fn validate_tiers(&self) -> Result<(), ConfigError> {
        if self.log_memory_mib != 0 {
            range("log_memory_mib", self.log_memory_mib, self.cores.into(), MIB_MAX)?;
        }
        range("log_disk_mib", self.log_disk_mib, 0, MIB_MAX)?;
        range("snapshot_log_mib", self.snapshot_log_mib, 1, MIB_MAX)?;
        range("snapshot_interval_s", self.snapshot_interval_s, 0, SECONDS_MAX)?;
        range("keep_log_mib", self.keep_log_mib, 0, MIB_MAX)?;
        range("keep_log_s", self.keep_log_s, 0, SECONDS_MAX)?;
        range("transfer_mib_per_s", self.transfer_mib_per_s, 0, MIB_MAX)?;
        let min = DISK_SEGMENTS_MIN * u64::from(self.segment_mib) * u64::from(self.cores);
        if self.log_disk_mib != 0 && self.log_disk_mib < min {
            let Self { cores, segment_mib, log_disk_mib: value, .. } = *self;
            return Err(ConfigError::LogDisk { value, min, cores, segment_mib });
        }
        Ok(())
    }

    fn validate_members(&self) -> Result<(), ConfigError> {
        if self.members.is_empty() {
            return Err(ConfigError::NoMembers);
        }
        let mut ids = BTreeSet::new();
        let mut addresses = BTreeSet::new();
        for member in &self.members {
            if member.id == NodeId(0) {
                return Err(ConfigError::IdZero);
            }
            if let Some(flaw) = member.record().flaw() {
                return Err(ConfigError::MemberFlaw { id: member.id, flaw });
            }
            if !ids.insert(member.id) {
                return Err(ConfigError::DuplicateMember(member.id));
            }
            let client =
                member.has_client_address().then_some((&member.client_host, member.client_port));
            for (host, first) in client.into_iter().chain([(&member.peer_host, member.peer_port)]) {
                if is_unspecified(host) {
                    return Err(ConfigError::Unreachable { id: member.id, host: host.clone() });
                }
                range("a port", u64::from(first) + u64::from(self.cores) - 1, 1, 65_535)?;
                // Other members may have different core counts, so only this node's full port range
                // is known.
                let cores = if member.id == self.id { self.cores } else { 1 };
                for port in first..=first + (cores - 1) {
                    if !addresses.insert((host.clone(), port)) {
                        let address = format!("{host}:{port}");
                        return Err(ConfigError::DuplicateAddress(address, self.cores));
                    }
                }
            }
        }
        if let Some(join) = self.join.as_ref().filter(|join| host_port(join).is_none()) {
            return Err(ConfigError::Join(join.clone()));
        }
        if self.join.is_some() && self.voters.as_ref().is_some_and(|voters| !voters.is_empty()) {
            return Err(ConfigError::JoiningVoters);
        }
        let voters = self.initial_voters().len() as u64;
        range("voters (all members by default)", voters, 0, VOTERS_MAX as u64)?;
        for (place, voter) in self.voters.iter().flatten().enumerate() {
            let twice = self.voters.iter().flatten().take(place).any(|other| other == voter);
            if twice || !ids.contains(&NodeId(*voter)) {
                return Err(ConfigError::Voter(*voter));
            }
        }
        if ids.contains(&self.id) { Ok(()) } else { Err(ConfigError::NotAMember(self.id)) }
    }

    /// Returns the voters of every shard before its first entry; see [`Config::voters`].
    pub fn initial_voters(&self) -> Vec<NodeId> {
        match &self.voters {
            Some(voters) => voters.iter().copied().map(NodeId).collect(),
            None if self.join.is_some() => Vec::new(),
            None => self.members.iter().map(|member| member.id).collect(),
        }
    }

    /// Returns the address of the admin port, if the node has one.
    pub fn admin_address(&self) -> Option<&str> {
        match &self.admin {
            AdminAddress::Default | AdminAddress::Off => None,
            AdminAddress::At(address) => Some(address),
        }
    }

    /// Returns this node's entry in `members`.
    pub fn own_member(&self) -> Option<&Member> {
        self.members.iter().find(|member| member.id == self.id)
    }

    /// Returns the minimum time without a leader before an election.
    pub fn election_timeout(&self) -> Duration {
        Duration::from_millis(self.election_timeout_ms)
    }

    /// Returns the interval between leader heartbeats.
    pub fn heartbeat_interval(&self) -> Duration {
        Duration::from_millis(self.heartbeat_interval_ms)
    }

    /// Returns the log retention settings of one core, with the node's budgets divided equally
    /// among the cores. Without `log_memory_mib`, they are those of a large host.
    pub fn tiers(&self) -> TierConfig {
        let log_mib = if self.log_memory_mib == 0 { LOG_MEMORY_MIB } else { self.log_memory_mib };
        let share = |mib: u64| (mib << 20) / u64::from(self.cores.max(1));
        TierConfig {
            // The remaining quarter is for I/O buffers; see `log_memory_mib`.
            log_memory_bytes: share(log_mib) / 4 * 3,
            disk_bytes_max: share(self.log_disk_mib),
            snapshot_log_bytes: self.snapshot_log_mib << 20,
            snapshot_interval: (self.snapshot_interval_s != 0)
                .then(|| Duration::from_secs(self.snapshot_interval_s)),
            keep_log_bytes: self.keep_log_mib << 20,
            keep_log_time: Duration::from_secs(self.keep_log_s),
            transfer_bytes_per_s: self.transfer_mib_per_s << 20,
            archive: self.archive,
        }
    }

    /// Returns the maximum staleness of follower reads, or `None` if there is no limit.
    pub(crate) fn replica_read_staleness(&self) -> Option<Duration> {
        let ms = self.replica_read_staleness_ms;
        (ms != 0).then(|| Duration::from_millis(ms))
    }

    /// Returns the IDs of all shards in the cluster.
    pub fn shard_ids(&self) -> impl Iterator<Item = ShardId> + use<> {
        (0..self.shards).map(ShardId)
    }
}

/// Largest size that can be configured, in MiB: 1 PiB.
pub(crate) const MIB_MAX: u64 = 1 << 30;

/// Longest time that can be configured, in seconds: a year.
pub(crate) const SECONDS_MAX: u64 = 366 * 86_400;

/// Longest time that can be configured, in milliseconds.
pub(crate) const STALENESS_MS_MAX: u64 = SECONDS_MAX * 1000;

/// Returns true if `host` is a wildcard address.
fn is_unspecified(host: &str) -> bool {
    host.trim_matches(['[', ']']).parse().is_ok_and(|ip: IpAddr| ip.is_unspecified())
}

fn range(what: &'static str, value: u64, min: u64, max: u64) -> Result<(), ConfigError> {
    if (min..=max).contains(&value) {
        Ok(())
    } else {
        Err(ConfigError::Range { what, value, min, max })
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    const FILE: &str = r#"
        id = 2
        data_dir = "data"
        cores = 2
        sync_method = "linked"
        members = [
            "1=10.0.0.1:7001,10.0.0.1:8001",
            "2=10.0.0.2:7001,10.0.0.2:8001",
        ]
    "#;

    fn parse(text: &str) -> Result<Config, ConfigError> {
        ConfigFile::parse(text).map(|file| file.config)
    }

    #[test]
    fn reads_a_file_and_fills_in_defaults() {
        let config = parse(FILE).unwrap();
        config.validate().unwrap();
        assert_eq!((config.id, config.cores, config.shards), (NodeId(2), 2, 16));
        assert_eq!(config.own_member().unwrap().client_host, "10.0.0.2");
        assert_eq!(config.sync_method, SyncMethod::Linked);
        assert_eq!(config.failure_detector, DetectorKind::Phi);
        let config = parse(&format!("{FILE}\nfailure_detector = 'fixed'")).unwrap();
        assert_eq!(config.failure_detector, DetectorKind::Fixed);
    }

    #[test]
    fn an_unknown_key_is_named() {
        let error = parse(&format!("{FILE}\nshardz = 4")).unwrap_err();
        assert!(error.to_string().contains("shardz"), "{error}");
    }

    #[test]
    fn nodes_can_share_a_file() {
        let shared: String =
            FILE.lines().filter(|line| !line.contains("id =")).collect::<Vec<_>>().join("\r\n");
        let shared = format!("\u{feff}{}", shared.replace("data_dir = \"data\"", ""));
        let mut config = parse(&shared).unwrap();
        assert_eq!(config.validate(), Err(ConfigError::NoId));
        config.id = NodeId(2);
        assert_eq!(config.validate(), Err(ConfigError::NoDataDir));
        config.data_dir = "data".into();
        config.validate().unwrap();
    }

    #[test]
    fn a_number_typed_as_text_is_refused_with_its_line() {
        let error = parse(&FILE.replace("cores = 2", "cores = '2'")).unwrap_err();
        assert!(error.to_string().contains("line 4"), "{error}");
    }

    #[test]
    fn a_configuration_reads_as_it_is_written() {
        let mut config = parse(FILE).unwrap();
        config.admin = "off".parse().unwrap();
        config.voters = Some(vec![2]);
        (config.zone, config.maxmemory) = ("eu-1a".parse().ok(), Some(4 << 30));
        let text = toml::to_string(&config).unwrap();
        let read = parse(&text).unwrap();
        assert_eq!(toml::to_string(&read).unwrap(), text);
        assert_eq!((read.zone, read.maxmemory), (config.zone, config.maxmemory));
        assert_eq!((read.members, read.admin), (config.members, config.admin));
        let text = toml::to_string(&Config::new(NodeId(1), "data", Vec::new())).unwrap();
        assert!(!text.contains("admin"), "{text}");
    }

    #[test]
    fn refuses_what_cannot_work() {
        let config = parse(FILE).unwrap();
        let refused = |change: fn(&mut Config)| {
            let mut config = config.clone();
            change(&mut config);
            config.validate().unwrap_err()
        };
        assert_eq!(refused(|c| c.id = NodeId(9)), ConfigError::NotAMember(NodeId(9)));
        assert_eq!(refused(|c| c.members.clear()), ConfigError::NoMembers);
        let twice = refused(|c| c.members[0].id = NodeId(2));
        assert_eq!(twice, ConfigError::DuplicateMember(NodeId(2)));
        assert_eq!(refused(|c| c.members[0].id = NodeId(0)), ConfigError::IdZero);
        let same = refused(|c| c.members[1].peer_port = 7002);
        assert_eq!(same, ConfigError::DuplicateAddress("10.0.0.2:7002".into(), 2));
        assert!(matches!(refused(|c| c.members[1].peer_port = 65_535), ConfigError::Range { .. }));
        for host in ["0.0.0.0", "[::]"] {
            let mut config = config.clone();
            config.members[1].client_host = host.to_owned();
            let (id, host) = (NodeId(2), host.to_owned());
            assert_eq!(config.validate(), Err(ConfigError::Unreachable { id, host }));
        }
        assert!(matches!(refused(|c| c.cores = 0), ConfigError::Range { what: "cores", .. }));
        assert!(matches!(refused(|c| c.shards = 1), ConfigError::FewShards { .. }));
        assert_eq!(refused(|c| c.cluster_id = "a b".into()), ConfigError::ClusterId);
        assert!(matches!(refused(|c| c.heartbeat_interval_ms = 400), ConfigError::Range { .. }));
    }

    #[test]
    fn budgets_are_shared_out_over_the_cores() {
        let text = format!("{FILE}\nlog_disk_mib = 4096\nsnapshot_interval_s = 60\narchive = true");
        let config = parse(&text).unwrap();
        config.validate().unwrap();
        let tiers = config.tiers();
        assert_eq!((tiers.log_memory_bytes, tiers.disk_bytes_max), (96 << 20, 2048 << 20));
        assert_eq!(tiers.snapshot_interval, Some(Duration::from_secs(60)));
        assert!(tiers.archive);
        let mut wal = coracle_wal::Options::default();
        wal.segment_bytes = u64::from(config.segment_mib) << 20;
        assert_eq!(tiers.flaw(&wal), None);
        let single = Config::new(NodeId(1), "data", Vec::new());
        assert_eq!(single.tiers(), TierConfig::default(), "the same defaults in both places");
    }

    #[test]
    fn a_disk_budget_too_small_for_the_segments_is_refused() {
        let mut config = parse(FILE).unwrap();
        config.log_disk_mib = 1023;
        let (value, min, cores, segment_mib) = (1023, 1024, 2, 64);
        let refused = ConfigError::LogDisk { value, min, cores, segment_mib };
        assert_eq!(config.validate(), Err(refused));
        config.segment_mib = 32;
        config.validate().unwrap();
        config.log_memory_mib = 1;
        let refused = config.validate().unwrap_err();
        assert!(matches!(refused, ConfigError::Range { what: "log_memory_mib", min: 2, .. }));
    }

    #[test]
    fn the_last_port_can_be_used() {
        let mut config = parse(FILE).unwrap();
        config.cores = 1;
        config.members[1].peer_port = 65_535;
        config.validate().unwrap();
    }

    #[test]
    fn a_member_needs_no_client_address() {
        let mut config = parse(&FILE.replace("10.0.0.2:7001,", "")).unwrap();
        config.validate().unwrap();
        let member = Member::at(NodeId(2), "10.0.0.2", 8001);
        assert_eq!(config.members[1], member);
        assert_eq!(member.to_string(), "2=10.0.0.2:8001");
        assert_eq!(format!("{member:#}"), "2=10.0.0.2:8001,10.0.0.2:8001");
        assert_eq!(format!("{member:#}").parse(), Ok(member));
        config.members[0] = Member::at(NodeId(1), "10.0.0.2", 8002);
        assert!(matches!(config.validate(), Err(ConfigError::DuplicateAddress(..))));
    }

    #[test]
    fn a_member_reads_as_it_prints() {
        let text = "3=localhost:7021,[::1]:8021";
        assert_eq!(text.parse::<Member>().unwrap().to_string(), text);
        for bad in [
            "",
            "1",
            "1=a",
            "1=a:1,",
            "1=,a:1",
            "x=a:1,b:2",
            "1=a:0,b:2",
            "1=:1,b:2",
            "1=a:99999,b:2",
        ] {
            assert_eq!(bad.parse::<Member>(), Err(ConfigError::Member(bad.into())));
        }
    }
}
