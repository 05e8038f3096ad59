//! A replicated, sharded storage engine: many Raft groups, one pinned thread per core.
//!
//! You provide a [`StateMachine`] and a [`Config`]. A [`Node`] hosts one replica of each shard and
//! replicates proposals. Futures can be awaited on any thread, with any runtime. A [`Client`]
//! connects to the cluster from any process. **The [guide] takes you from an empty project to a
//! cluster of three machines.**
//!
//! The quickest start is a [`typed`] state machine, which has serde types and built-in snapshots
//! and sessions. A [`StateMachine`] works on bytes, and suits large states and the highest
//! throughput:
//!
//! ```no_run
//! use coracle::bytes::{Bytes, BytesMut};
//! use coracle::{Apply, Config, Consistency, Node, NodeId, ShardId, StateMachine};
//!
//! /// Counts how many bytes were proposed to its shard.
//! #[derive(Default)]
//! struct Counter(u64);
//!
//! impl StateMachine for Counter {
//!     fn apply(&mut self, entry: Apply<'_>, reply: &mut BytesMut) {
//!         self.0 += entry.payload.len() as u64;
//!         reply.extend_from_slice(&self.0.to_be_bytes());
//!     }
//!
//!     fn query(&self, _request: &Bytes, reply: &mut BytesMut) {
//!         reply.extend_from_slice(&self.0.to_be_bytes());
//!     }
//! }
//!
//! # async fn example() -> Result<(), Box<dyn std::error::Error>> {
//! let member = "1=127.0.0.1:7001,127.0.0.1:8001".parse()?;
//! let config = Config::new(NodeId(1), "data", vec![member]);
//! let node = Node::builder(config, |_shard| Box::new(Counter::default())).start()?;
//! let client = node.handle().client().connect().await?;
//! let committed = client.propose(ShardId(0), "five!").await?;
//! println!("{:?} at index {}", committed.reply, committed.index);
//! let count = client.query(ShardId(0), "", Consistency::Linearizable).await?;
//! println!("{count:?}");
//! node.stop();
//! # Ok(())
//! # }
//! ```
//!
//! # Where to look
//!
//! | task | use |
//! |---|---|
//! | run a node | [`Node::builder`] with a [`Config`], or a [`ConfigFile`] |
//! | propose and query from any process | [`Client`] |
//! | propose and query on the local node | [`NodeHandle`] |
//! | apply a request exactly once | [`Client::propose_once`], with [`sessions`] |
//! | stream commands exactly once and in order | [`Producer`], with [`sessions`] |
//! | write at the highest rate | [`Batch`] and [`NodeHandle::propose_batch`] |
//! | keep the log short | [`snapshot`] |
//! | keep more state than fits in memory | [`durable`] |
//! | read or follow the committed commands | [`logs`] |
//! | act later or periodically | [`timers`], [`hook`] |
//! | release a new version of your program | [`versions`] |
//! | find replicas that differ | [`digests`], [`Client::verify`] |
//! | observe or change the cluster | [`status`], [`membership`], [`admin`] |
//! | serve your own protocol on the cores | [`service`] |
//! | grow or shrink a cluster, and place replicas automatically | [`placement`] |
//! | unit-test a state machine | [`testing::MemoryCluster`] |
//! | run a whole cluster in one process | [`LocalCluster`] |
//!
//! The `server` module is a ready-made key-value server built on this interface, and [`wal`]
//! offers the write-ahead log on its own, for any thread or runtime.

#![cfg_attr(
    not(feature = "internals"),
    allow(deprecated, reason = "internal items are deprecated for other crates only")
)]

mod app;
mod call;
mod catalog;
mod client;
mod compat;
pub mod durable;
mod handle;
#[doc(hidden)]
#[cfg_attr(not(feature = "internals"), deprecated = "internal to Coracle; see the upgrade notes")]
pub mod health;
mod io;
pub mod limits;
pub mod logs;
// This module is public only because existing programs use paths such as `coracle::node::Node`.
#[doc(hidden)]
pub mod node;
#[cfg(feature = "server")]
pub mod server;
pub mod shards;
#[cfg(feature = "store")]
pub mod store;
pub mod testing;
#[doc(hidden)]
pub mod typed;

pub use app::{App, Kind};
pub use bytes;
pub use call::Call;
pub use client::{Client, ClientBuilder, Producer};
pub use coracle_engine::core::{Committed, Consistency, Pending, Position};
#[doc(hidden)]
pub use coracle_engine::timers;
pub use coracle_engine::{
    Apply, ApplyRun, Batch, CommittedBatch, CoreId, Gauges, LogIndex, NodeId, ShardId,
    StateMachine, Term, digests, effects, hook, versions,
};
/// The version of glommio that the cores run; see [`service::GlommioEnv::enable_glommio`].
#[cfg(feature = "glommio")]
pub use glommio;
pub use handle::{Error, Event, Events, Shard, ShardRef};
#[doc(hidden)]
pub use handle::{HasEvents, Protocol};
#[doc(inline)]
pub use io::{tls, wal};
#[doc(no_inline)]
pub use logs::{Log, Retention, Start};
#[doc(inline)]
pub use node::config::{Config, ConfigFile, Member};
#[doc(inline)]
pub use node::local_cluster::{LocalCluster, LocalClusterConfig};
#[doc(inline)]
pub use node::{Node, NodeBuilder, NodeHandle, admin, config, memory};
#[doc(no_inline)]
pub use shards::ShardSpec;
#[cfg(feature = "store")]
#[doc(no_inline)]
pub use store::Store;
#[doc(inline)]
pub use typed::machine::{Emits, Machine};
#[doc(inline)]
pub use typed::{Context, Key, Table, Tables, Timer};

/// The commands and replies of a [`Batch`].
///
/// A batch returns no replies unless [`Batch::with_replies`] asks for them.
pub mod batch {
    pub use coracle_engine::{PayloadIter, Payloads, Replies};
}

/// Failure detectors, for [`NodeBuilder::failure_detector`].
///
/// To choose between the built-in detectors, set [`Config::failure_detector`] instead.
pub mod detector {
    pub use coracle_engine::core::{Detection, FailureDetector, Phi};
}

/// The errors of nodes and clients.
///
/// | call | error |
/// |---|---|
/// | [`NodeBuilder::start`] | [`StartError`] |
/// | [`NodeHandle::propose`] | [`ProposeError`] |
/// | [`NodeHandle::propose_batch`] | [`BatchError`] |
/// | [`NodeHandle::query`] | [`QueryError`] |
/// | any call of a [`Client`] | [`ClientError`] |
/// | any call of a [`Producer`] | [`ProducerError`] |
///
/// The other types are causes of these errors, or belong to administrative calls. A failed proposal
/// may still have been applied: the [guide](guide#errors) explains when a retry is safe.
pub mod error {
    pub use coracle_engine::core::{OpenError, ReplayError, SettingError};
    pub use coracle_engine::raft::{
        ReconfigureRefusal, StartError as ReplicaStartError, TransferRefusal,
    };
    pub use coracle_engine::snapshot::OpenError as SnapshotOpenError;
    pub use coracle_engine::{
        AddMemberError, BatchError, ProposeError, QueryError, ReconfigureError, RemoveMemberError,
        SnapshotRequestError, TransferError,
    };

    #[doc(inline)]
    pub use crate::{
        client::{ClientError, ProducerError},
        io::credentials::CredentialsError,
        io::runtime::preflight::{KernelVersion, PreflightError},
        io::runtime::{ResolveError, RuntimeError},
        io::uring::UnknownSyncMethod,
        node::StartError,
        node::config::{ConfigError, ConfigFileError},
        node::data_dir::DataDirError,
    };
}

/// The members of the cluster, and the voters and learners of each shard.
///
/// To add a replica, pass a [`MemberRecord`] to [`NodeHandle::add_member`], and then a
/// [`Reconfiguration`](membership::Reconfiguration) to [`NodeHandle::reconfigure`] on the shard's
/// leader.
///
/// A shard's [`Configuration`](membership::Configuration) has voters, which elect and commit, and
/// learners, which only receive entries. Only one change may be in progress at a time. A change of
/// more than one voter goes through a *joint* configuration, in which elections and commits need a
/// majority of both the old and the new voters.
///
/// ```
/// use coracle::NodeId;
/// use coracle::membership::{Change, Configuration, Reconfiguration, Transition};
///
/// let three = Configuration::of_voters([NodeId(1), NodeId(2), NodeId(3)])?;
/// let replace = Reconfiguration::Change {
///     changes: vec![Change::Remove(NodeId(1)), Change::AddVoter(NodeId(4))],
///     transition: Transition::Auto,
/// };
/// assert_eq!(three.after(&replace)?.to_string(), "voters=(2 3 4)&&(1 2 3) autoleave");
/// # Ok::<(), coracle::membership::ChangeError>(())
/// ```
pub mod membership {
    pub use coracle_engine::members::MemberRecord;
    pub use coracle_engine::raft::membership::*;
    pub use coracle_engine::raft::quorum::VoteResult;
    pub use coracle_engine::raft::{Membership, Readiness};
}

/// Automatic placement of replicas: a replication factor, zones, and growing or shrinking a
/// cluster with one call. The balancer is off until you switch it on.
///
/// ```no_run
/// use coracle::membership::MemberRecord;
/// use coracle::placement::{BalancerError, Change};
/// use coracle::{NodeHandle, NodeId};
///
/// /// Replaces node 1 with node 4, which was started with `Config::join`.
/// async fn replace(node: &NodeHandle) -> Result<(), BalancerError> {
///     let balancer = node.balancer();
///     balancer.change(Change::new().replicas(3).enabled(true)).await?;
///     let new = MemberRecord::new(NodeId(4), ("10.0.0.4", 7000), ("10.0.0.4", 8000));
///     balancer.grow([new]).await?;
///     balancer.shrink([NodeId(1)]).await
/// }
/// ```
pub mod placement {
    pub use coracle_engine::placement::{
        Action, Activity, BalancerError, Change, Liveness, Node, NodeLoad, NodeRole, Obstacle,
        Plan, Reason, Settings, Status, Step, Zone,
    };

    #[doc(inline)]
    pub use crate::node::Balancer;
}

/// Optional settings for the whole process: resource limits, the allocator and panic hooks.
///
/// The library changes none of them unless you call these functions, usually at the start of
/// `main`.
pub mod process {
    #[doc(inline)]
    pub use crate::io::tuning::{release_freed_memory, tune_process};
    #[doc(inline)]
    pub use crate::node::panics::{abort_on_panic, silence_request_panics};
}

/// Per-core interfaces for serving your own protocol.
///
/// A service is an async function that runs on every core alongside the shards, with a listener on
/// the core's client port. Pass it to [`NodeBuilder::service`]. The built-in server is one such
/// service.
pub mod service {
    pub use coracle_engine::core::{ClusterView, CoreHandle, CorePending, MemberView, Replicas};
    pub use coracle_engine::env::{Env, Listener, StreamReader, StreamWriter};

    #[doc(inline)]
    pub use crate::io::runtime::{GlommioEnv, TcpListener, TcpReader, TcpWriter};
    #[doc(inline)]
    pub use crate::node::ServiceContext;
}

/// Client sessions, which apply a request exactly once however often it is retried.
///
/// Wrap the state machine in [`Sessions`] on all nodes, and write with [`Client::propose_once`] or
/// a [`Producer`]. They open sessions and retry as needed. A session keeps the reply to each
/// request until the client has received it, so a retry gets the original reply. Sessions are
/// replicated state, and survive leader changes, restarts and snapshots.
///
/// The other types describe the entries and replies of a wrapped shard. You need them only to
/// change the [limits](sessions::SessionLimits), or to propose through a [`NodeHandle`]. The
/// [guide](guide#sessions) describes the protocol, expiry and limits.
pub mod sessions {
    // Items that are not listed below, such as `ClientSession`, are exported only for
    // compatibility.
    #[doc(hidden)]
    pub use coracle_engine::session::*;
    pub use coracle_engine::session::{
        Answer, Entry, Malformed, OrderedEntry, Owner, RequestId, SessionId, SessionLimits,
        SessionReply, Sessions,
    };
}

/// Types for implementing [`StateMachine::snapshot`] and [`StateMachine::restore`].
///
/// Without snapshots, a shard's log grows without bound. For a small state, a [`SnapshotBuffer`]
/// builds and restores the whole snapshot in memory. For a large state, implement
/// [`SnapshotStream`], which writes one chunk at a time while the shard keeps applying entries. The
/// [guide](guide#snapshots) shows both.
pub mod snapshot {
    pub use coracle_engine::snapshot::{ChunkFull, ChunkSink};
    pub use coracle_engine::{
        BufferedSnapshot, Restore, SnapshotBuffer, SnapshotError, SnapshotStream, restore_chunks,
        snapshot_chunks,
    };
}

/// The status, metrics and events that a node reports.
///
/// | call | returns |
/// |---|---|
/// | [`NodeHandle::status`] | a [`CoreStatus`] per core, as seen locally |
/// | [`NodeHandle::shard_status`] | a [`ShardStatus`] confirmed by a quorum |
/// | [`NodeHandle::members`] | a [`MemberStatus`] per member |
/// | [`NodeHandle::metrics`] | [`CoreMetrics`] per core |
/// | [`NodeHandle::subscribe`] | a stream of [`ClusterEvent`]s |
pub mod status {
    pub use coracle_engine::core::{
        ClusterEvent, CoreCounters, CoreMetrics, CoreStatus, DrainReport, Histogram, KindMetrics,
        MachineIssue, MemberStatus, ReplicaGroup, ReplicaState, ShardMetrics, ShardStatus,
    };
    pub use coracle_engine::identity::{ClusterIdentity, ClusterUuid, Phase as ClusterPhase};
    pub use coracle_engine::layers::Layer;
    pub use coracle_engine::members::Waiting;
    pub use coracle_engine::raft::{FollowerStatus, Role};

    #[doc(inline)]
    pub use crate::node::Subscription;
}

// The guide's listings are not complete programs, so `tests/embedding/guide.rs` tests them instead.
#[cfg(all(doc, not(doctest)))]
#[doc = include_str!(concat!(env!("OUT_DIR"), "/guide.md"))]
pub mod guide {}

// Internals for the programs of this workspace.

#[cfg(feature = "server")]
#[doc(hidden)]
#[path = "cli/manual.rs"]
pub mod manual;

#[cfg(feature = "server")]
#[doc(hidden)]
pub use io::credentials::decode_text;

#[cfg(feature = "internals")]
#[doc(hidden)]
pub use self::{
    catalog::machine as catalog_machine,
    client::{ClientEnv, LocalClient},
};
#[doc(hidden)]
pub use self::{
    io::{runtime, uring},
    node::{data_dir, stored_node},
};

#[doc(hidden)]
pub use crate::compat::root::*;
