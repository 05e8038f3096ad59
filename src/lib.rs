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
//! To apply a request exactly once despite retries, wrap the state machine in [`Sessions`] and call
//! [`Client::propose_once`]. [`Timers`] deliver a payload to the state machine at a later time,
//! once per cluster, and a [`LeaderHook`] runs periodic work on a shard's leader. [`LocalCluster`]
//! runs a whole cluster in one process. The `server` module is a ready-made key-value server built
//! on this interface, and [`wal`] exposes the write-ahead log on its own.

#![cfg_attr(
    not(feature = "internals"),
    allow(deprecated, reason = "internal items are deprecated for other crates only")
)]

mod acceptor;
pub mod admin;
mod admin_address;
mod affinity;
mod client;
pub mod config;
mod credentials;
#[doc(hidden)]
pub mod data_dir;
mod executor;
mod fork;
mod layer_record;
pub mod limits;
mod local_cluster;
#[cfg(feature = "server")]
#[doc(hidden)]
pub mod manual;
mod members;
pub mod memory;
mod monitor;
pub mod node;
mod panics;
#[doc(hidden)]
pub mod runtime;
mod sealed;
mod security;
#[cfg(feature = "server")]
pub mod server;
mod session;
mod slots;
#[doc(hidden)]
#[cfg_attr(not(feature = "internals"), deprecated = "internal to Coracle; see the upgrade notes")]
pub mod stored_node;
pub mod testing;
pub mod tls;
mod tuning;
pub mod typed;
#[doc(hidden)]
pub mod uring;
mod wait;
pub mod wal;

pub use bytes;
pub use client::{Client, ClientBuilder, ClientError, Producer, ProducerError};
#[cfg(feature = "internals")]
#[doc(hidden)]
pub use client::{ClientEnv, LocalClient};
pub use config::{Config, ConfigError, FailureDetector, Member, Pin};
pub use coracle_engine::core::{
    ClusterEvent, Committed, Consistency, CoreCounters, CoreMetrics, CoreStatus, DrainReport,
    Histogram, MemberStatus, OpenError, Pending, Position, ReplayError, Setting, SettingError,
    Settings, ShardMetrics, ShardStatus, TierConfig,
};
pub use coracle_engine::hook::{self, HookCall, HookTimes, LeaderHook};
pub use coracle_engine::identity::{ClusterIdentity, ClusterUuid, Phase as ClusterPhase};
pub use coracle_engine::layers::Layer;
pub use coracle_engine::limits::{
    BATCH_BYTES_MAX, BATCH_COMMANDS_MAX, BATCH_REPLY_BYTES_MAX, PAYLOAD_BYTES_MAX,
};
pub use coracle_engine::members::{MemberRecord, Waiting};
pub use coracle_engine::raft::quorum::VoteResult;
pub use coracle_engine::raft::{
    FollowerStatus, Membership, Readiness, ReconfigureRefusal, Role,
    StartError as ReplicaStartError, TransferRefusal, membership,
};
pub use coracle_engine::session::{self as sessions, ClientSession, Sessions};
pub use coracle_engine::snapshot::{ChunkFull, ChunkSink, OpenError as SnapshotOpenError};
pub use coracle_engine::timers::{self, Timers};
pub use coracle_engine::{
    AddMemberError, Apply, ApplyRun, Batch, BatchError, BufferedSnapshot, CommittedBatch, CoreId,
    LogIndex, NodeId, PayloadIter, Payloads, ProposeError, QueryError, ReconfigureError,
    RemoveMemberError, Replies, Restore, ShardId, SnapshotBuffer, SnapshotError,
    SnapshotRequestError, SnapshotStream, StateMachine, Term, TransferError, restore_chunks,
    snapshot_chunks,
};
#[allow(deprecated)]
pub use coracle_engine::{Fold, ImageBuffer, WholeImage};
pub use credentials::{CredentialsError, Secret};
pub use data_dir::DataDirError;
/// The version of glommio that the cores run; see [`service::GlommioEnv::enable_glommio`].
#[cfg(feature = "glommio")]
pub use glommio;
pub use local_cluster::{LocalCluster, LocalClusterConfig};
pub use memory::MemoryLimit;
pub use node::{Node, NodeBuilder, NodeHandle, StartError, Subscription};
pub use panics::{abort_on_panic, silence_request_panics};
pub use runtime::preflight::{KernelVersion, PreflightError};
pub use runtime::{ResolveError, RuntimeError};
pub use session::{SessionClient, SessionError};
pub use tuning::tune_process;
pub use uring::{SyncMethod, UnknownSyncMethod};

/// Failure detectors, for [`NodeBuilder::failure_detector`].
pub mod detector {
    pub use coracle_engine::core::{Detection, FailureDetector, Phi};
}

/// Per-core interfaces for serving your own protocol; see [`NodeBuilder::service`].
pub mod service {
    pub use coracle_engine::core::{ClusterView, CoreHandle, CorePending, MemberView, Replicas};
    pub use coracle_engine::env::{Env, Listener, StreamReader, StreamWriter};

    pub use crate::node::ServiceContext;
    #[doc(inline)]
    pub use crate::runtime::{GlommioEnv, TcpListener, TcpReader, TcpWriter};
}

// The guide's listings are not complete programs, so `tests/embedding/guide.rs` tests them instead.
#[cfg(all(doc, not(doctest)))]
#[doc = include_str!(concat!(env!("OUT_DIR"), "/guide.md"))]
pub mod guide {}
