//! A replicated, sharded storage engine: many Raft groups, one pinned thread per core.
//!
//! - A [`Machine`] holds your state and your rules. Its [`Context`] gives it tables, timers and a feed
//!   of events. The leader runs each command, and the replicas copy what it has changed.
//! - An [`App`] lists your [kinds](Kind) of shards. Each [`Node`] of a cluster runs it.
//! - A [`Shard`] writes, reads and follows one shard, from any process and with any runtime.
//!
//! **The [tutorial](guide::tutorial) takes you from an empty project to three processes**, and the
//! [guide] has a page for each task.
//!
//! ```no_run
//! use coracle::{App, Context, Kind, LocalCluster, Machine, Tables};
//!
//! #[derive(Default, serde::Serialize, serde::Deserialize)]
//! struct Counter(u64);
//!
//! impl Machine for Counter {
//!     type Command = u64;
//!     type Query = ();
//!     type Reply = u64;
//!     type Error = String;
//!
//!     fn apply(&mut self, _: &mut Context<Self>, amount: u64) -> Result<u64, String> {
//!         self.0 = self.0.checked_add(amount).ok_or("overflow")?;
//!         Ok(self.0)
//!     }
//!
//!     fn query(&self, _: &Tables, (): ()) -> Result<u64, String> {
//!         Ok(self.0)
//!     }
//! }
//!
//! fn main() -> Result<(), Box<dyn std::error::Error>> {
//!     let app = App::new().fixed("counter", Kind::of::<Counter>(), 16);
//!     let cluster = LocalCluster::for_app("data/counter", &app)?;
//!     let counter = cluster.client().connect().wait()?.shard::<Counter>(0).wait()?;
//!     println!("the counter is {}", counter.write(&5).wait()?);
//!     Ok(())
//! }
//! ```
//!
//! # Where to look
//!
//! | task | use |
//! |---|---|
//! | write the rules | [`Machine`], [`Context`], [`Table`], [`Timer`], [`Emits`] |
//! | send messages between shards | [`Context::send`], [`Address`], [`Group`], [`Returned`] |
//! | define the shards | [`App`], [`Kind`], [`Log`], `Store` |
//! | run a node | [`Node`], [`Config`], [`Member`] |
//! | write and read | [`Client`], [`Shard`], [`Call`], [`Error`], [`Consistency`], [`Producer`] |
//! | follow events | [`Events`], [`Event`], [`Start`], [`KindEvents`] |
//! | serve other languages | `http`, with the feature of that name |
//! | test | [`testing::MemoryCluster`], [`LocalCluster`] |
//!
//! Most applications need no more than that. The rest is for these tasks:
//!
//! | task | use |
//! |---|---|
//! | keep large fields in a [replayed kind](guide::replayed) | [`Kind::replayed`], [`ReplayHints`] |
//! | run a [machine on bytes](guide::bytes) | [`StateMachine`], [`snapshot`], [`effects`], [`versions`], [`digests`], [`hook`] |
//! | bring your own files or protocol | [`durable`], [`service`], [`Batch`], [`sessions`], [`wrappers`], [`wal`] |
//! | [configure](guide::cluster) a node | [`NodeBuilder`], [`config`], [`tls`], [`memory`], [`process`] |
//! | observe and change a cluster | [`NodeHandle`], [`status`], [`membership`], [`placement`], [`backup`] |
//!
//! The crate `coracle-server` is a ready-made key-value server built on this interface.

mod app;
pub mod backup;
mod call;
mod catalog;
mod client;
pub mod durable;
mod handle;
#[cfg(feature = "http")]
pub mod http;
mod inspection;
#[doc(hidden)]
pub mod internals;
pub mod limits;
pub mod logs;
mod node;
pub mod shards;
#[cfg(feature = "store")]
pub mod store;
pub mod testing;
mod typed;

#[doc(no_inline)]
pub use ::bytes;
/// The version of glommio that the cores run; see [`service::GlommioEnv::enable_glommio`].
#[cfg(feature = "glommio")]
pub use ::glommio;
pub use coracle_base::{CoreId, LogIndex, NodeId, ShardId, Term};
pub use coracle_codec::key::Key;
pub use coracle_codec::newtype_key;
pub use coracle_engine::core::{Committed, Consistency, Pending, Position};
pub use coracle_engine::{Batch, CommittedBatch};
pub use coracle_io::wal;
pub use coracle_shard::machine::hook;
pub use coracle_shard::{Apply, ApplyRun, Gauges, StateMachine};

pub use self::app::{App, Kind};
pub use self::call::Call;
pub use self::client::{Client, ClientBuilder, Producer};
pub use self::handle::{
    Error, Event, EventBatch, Events, HasEvents, KindError, KindEvent, KindEvents, KindPosition,
    Protocol, Refusals, Shard, ShardGroup, ShardRef,
};
#[doc(no_inline)]
pub use self::logs::{FeedPosition, Log, Retention, Start};
#[doc(inline)]
pub use self::node::config::{Config, ConfigFile, Member};
pub use self::node::local_cluster::{LocalCluster, LocalClusterConfig};
pub use self::node::{Node, NodeBuilder, NodeHandle, admin, config, memory};
#[doc(no_inline)]
pub use self::shards::ShardSpec;
#[cfg(feature = "store")]
#[doc(no_inline)]
pub use self::store::Store;
pub use self::typed::machine::{Emits, Machine};
pub use self::typed::{
    Address, Context, Group, Prefetch, ReplayHints, ReturnCause, Returned, Table, TableChanges,
    TableList, Tables, Timer, VersionChanges,
};

/// The errors of nodes and clients.
///
/// | calls | error | its typed causes |
/// |---|---|---|
/// | of a [`Shard`] | [`Error`]; [`KindError`] adds the shard when following a whole kind | `ClientError`, the machine's own error |
/// | of a [`Client`] | [`ClientError`](error::ClientError) | [`versions::Refusal`] |
/// | of a [`Producer`] | [`ProducerError`](error::ProducerError) | `ClientError` |
/// | [`NodeHandle::propose`] | [`ProposeError`](error::ProposeError) | [`versions::Refusal`] |
/// | [`NodeHandle::query`], [`NodeHandle::shard_status`] | [`QueryError`](error::QueryError) | |
/// | that propose a [`Batch`] | [`BatchError`](error::BatchError) | `ProposeError` or `ClientError` |
/// | that administer a node: members, leaders, snapshots, comparisons, settings and the balancer | [`AdminError`](error::AdminError) | `ReconfigureRefusal`, `TransferRefusal`, `ProposeError` |
/// | that read or check settings | [`ConfigError`](error::ConfigError) | |
/// | that start a node | [`StartError`](error::StartError) | `ConfigError`, `CredentialsError`, `DataDirError`, `OpenError`, `PreflightError`, `ResolveError`, `RuntimeError` |
/// | of [`backup`] | [`BackupError`](backup::BackupError) | |
///
/// Functions that only load [TLS files](tls) return the cause `CredentialsError` itself. The modules
/// [`wal`], `store` and [`testing`] have their own errors, and so do the calls between Coracle and a
/// [machine on bytes](guide::bytes). Every error can gain variants, so end a `match` with a wildcard.
/// Messages are for people: decide by the variant.
///
/// # Retrying a proposal
/// A proposal through a [`NodeHandle`] that fails may still have been applied.
///
/// | [`ProposeError`](error::ProposeError) | is it in the log? | what to do |
/// |---|---|---|
/// | `NotLeader { leader }` | no | send it to `leader`; if none is known, retry after a short pause |
/// | `Overloaded` | no | retry later; a proposal is refused immediately when a limit is reached |
/// | `NoSpace` | no | the disk is full |
/// | `OutOfMemory` | no | delete data, or raise the [memory limit](NodeBuilder::memory_limit) |
/// | `LogFull` | no | trim the feed, or raise its [retention](logs::Retention) |
/// | `TooLarge` | no | the payload exceeds 1,088 KiB |
/// | `OutcomeUnknown` | **perhaps** | leadership was lost while the proposal was in flight. Read the state before you retry, or use a [`Shard`] |
/// | `Stopped { in_log }` | perhaps, if `in_log` is set | this replica has stopped and no other leader is known; `reason` says why |
/// | `Deleted { in_log }` | perhaps, if `in_log` is set | the shard is gone; one that is created with its name has another id |
/// | `Rejected` | perhaps, but it has no effect | only this request failed, as with `ClientError::Rejected`; fix the request |
/// | `StorageFailed` | no | this core's log failed; repair the disk, then restart the node |
/// | `ShuttingDown`, `UnknownShard` | no | use another node; check the shard number |
///
/// `is_retryable()` returns whether a retry, possibly on another node, may succeed and cannot apply the
/// proposal twice. `outcome_is_unknown()` returns whether the proposal may already have been applied.
///
/// **`QueryError`** has the same variants where they make sense, plus `TooStale`. A query changes
/// nothing, so it is always safe to retry, but retrying does not help after `Rejected`.
///
/// **`AdminError`** has the same two methods. If the outcome of a change of membership or of a transfer
/// is unknown, check `shard_status` on the leader once `configuration_committed` is true, and repeat the
/// call if necessary.
pub mod error {
    pub use coracle_engine::core::{OpenError, ReplayError};
    pub use coracle_engine::snapshot::OpenError as SnapshotOpenError;
    pub use coracle_engine::{AdminError, BatchError, ProposeError, QueryError};
    pub use coracle_io::credentials::CredentialsError;
    pub use coracle_io::runtime::preflight::{KernelVersion, PreflightError};
    pub use coracle_io::runtime::{ResolveError, RuntimeError};
    pub use coracle_io::uring::UnknownSyncMethod;
    pub use coracle_raft::{ReconfigureRefusal, StartError as ReplicaStartError, TransferRefusal};

    #[doc(inline)]
    pub use crate::client::{ClientError, ProducerError};
    #[doc(inline)]
    pub use crate::node::StartError;
    #[doc(inline)]
    pub use crate::node::config::ConfigError;
    #[doc(inline)]
    pub use crate::node::data_dir::DataDirError;
}

/// The commands and replies of a [`Batch`].
///
/// A batch returns no replies unless [`Batch::with_replies`] asks for them.
pub mod batch {
    pub use coracle_base::{PayloadIter, Payloads};
    pub use coracle_engine::Replies;
}

/// Detecting replicas that differ, which a [replayed](guide::replayed) machine causes if it is not deterministic.
///
/// Replicas that run commands continuously exchange digests of a sample of their results. All replicas
/// compare whole states on request. Typed machines and the store take part. Any other machine opts in by
/// calling [`sample`](digests::sample) in `apply`, and by implementing `digest`.
///
/// The bytes of results and states differ between releases, so they are compared only between programs
/// with the same [version](crate::versions). All replicas compare whether a session has admitted a
/// command, and whether a replayed typed machine has refused it or sent messages.
pub mod digests {
    pub use coracle_shard::machine::digests::{Digest, Verification, sample};
}

/// The time, timers and events of a state machine that works on bytes.
///
/// Call these functions from `apply` or `migrate`, on the thread that called that method. A typed
/// machine has them in its context. Their effects are replicated state, like the machine's own.
///
/// A shard pays for them only once it uses them. If a later release of your program starts to, it
/// must do so from a new [version](crate::versions) on.
pub mod effects {
    pub use coracle_shard::services::effects::{
        EffectError, TimerId, after, cancel, emit, history, now, number_of,
    };
}

/// Per-core interfaces for serving your own protocol.
///
/// A service is an async function that runs on every core alongside the shards, with a listener
/// on the core's client port. Pass it to [`NodeBuilder::service`]. The crate `coracle-server` is
/// one such service.
///
/// # Glommio tasks
/// With the feature `glommio`, a service can run glommio tasks, timers and I/O on its core's
/// thread. Call `context.env.enable_glommio()`, then use `coracle::glommio`. That call fails if
/// io_uring is denied or locked memory is limited to less than 512 KiB.
///
/// A CPU-bound task delays the core's shards by glommio's time slice, which is 100 ms by
/// default. Put such a task in a queue with `Latency::Matters`, and call `yield_if_needed` in
/// its loop.
pub mod service {
    pub use coracle_base::env::{Env, Listener, StreamReader, StreamWriter};
    pub use coracle_engine::core::{ClusterView, CoreHandle, CorePending, MemberView, Replicas};
    pub use coracle_io::affinity::unpin_thread;
    pub use coracle_io::runtime::{GlommioEnv, TcpListener, TcpReader, TcpWriter};
    /// Logs a warning like `tracing::warn!`, or to stderr if the program has no subscriber.
    pub use coracle_wal::log_warn;

    #[doc(inline)]
    pub use crate::client::slots::{SLOTS, shard_of_slot, slot_of};
    #[doc(inline)]
    pub use crate::node::{Login, Reloaded, ServiceContext, ServiceMetrics, ServiceSetup};
}

/// Client sessions, which apply a request exactly once however often it is retried.
///
/// Every [`Kind`] has sessions unless it [opts out](Kind::without_sessions), and a [`Shard`]
/// opens them and retries as needed. A session keeps the reply to each request until the client
/// has received it, so a retry gets the original reply. Sessions are replicated state (section
/// 6.3 of Ongaro's thesis).
///
/// You need the types here only to change the limits, or to propose through a [`NodeHandle`].
/// Every such proposal must be an [`Entry`](sessions::Entry), such as `Entry::Plain`, and every
/// reply is a [`SessionReply`](sessions::SessionReply). `docs/log-records.md` describes their
/// formats.
///
/// # Expiry
/// A session is dropped if it is not used for the idle timeout. Every entry of the session
/// counts as use, including refused and duplicate ones. While a shard has sessions, its leader
/// proposes its wall-clock time (`Entry::Tick`) at intervals of a tenth of the idle timeout.
/// Only these entries advance the session clock, so all replicas agree on when a session
/// expires. If the wall clock goes backwards, the tick has no effect. If it jumps ahead, the
/// session clock advances by at most a quarter of the timeout. After a period without sessions,
/// the first tick may age new sessions by the same amount.
///
/// # Limits
/// Limits are part of the replicated state: a shard starts with the defaults, and
/// `Entry::Configure` changes them on all replicas.
///
/// | limit | default | maximum | when it is reached |
/// |---|---|---|---|
/// | sessions per shard | 4,096 | 16,384 | the least recently used one is dropped |
/// | window: requests from `first` on | 64 | 1,024 | *window full*. A `Client` has its own window of 4,096. That drops to 1,024 while the shard's replies exceed a quarter of their limit |
/// | size of one reply | 16 KiB | 1 MiB | the reply is not kept: duplicates get *reply gone* |
/// | replies of one session | 256 KiB | 1 GiB | *replies full*. A `Client` limits its calls in flight so that their replies fit, so raise this limit if replies are large |
/// | replies of all sessions of a shard | 8 MiB | 1 GiB | new replies are not kept. An idle `Client` frees its replies after 100 ms, unless they are small. Those of a client that has crashed stay until its session is dropped |
/// | idle timeout | 1 hour | | the session is dropped |
///
/// Each stored reply counts as its size plus 64 bytes. The number of sessions multiplied by the
/// window may not exceed 1,048,576. Tracking which requests were applied therefore takes at
/// most 64 MiB per shard, or 16 MiB with the defaults. Starting a snapshot copies one pointer
/// per session.
pub mod sessions {
    pub use coracle_shard::machine::layers::session::{
        Answer, Entry, Malformed, OrderedEntry, Owner, RequestId, SessionId, SessionLimits,
        SessionReply,
    };
}

/// Types for implementing [`StateMachine::snapshot`] and [`StateMachine::restore`].
///
/// Without snapshots, a shard's log grows without bound. For a small state, a
/// [`SnapshotBuffer`](snapshot::SnapshotBuffer) builds and restores the whole snapshot in memory. For a large state,
/// implement [`SnapshotStream`](snapshot::SnapshotStream), which writes one chunk at a time while the shard keeps
/// applying entries. The [guide](guide::bytes#snapshots) shows both.
pub mod snapshot {
    pub use coracle_shard::machine::sink::{ChunkFull, ChunkSink};
    pub use coracle_shard::{
        BufferedSnapshot, Restore, SnapshotBuffer, SnapshotError, SnapshotStream, restore_chunks,
        snapshot_chunks,
    };
}

/// Changing a state machine between releases of a program.
///
/// A machine declares its version and the commands that it can read in a [`Schema`](versions::Schema). Each shard has
/// a version [in effect](versions::in_effect), which starts at 1. Once the programs of all members support a
/// higher one, and all shards have passed a rehearsal, the leader appends an entry that switches to
/// it. The state is migrated at that entry on every replica.
///
/// A typed machine needs a new version for [other types or tables](guide::versions). A
/// [replayed](guide::replayed#releases) one, or one on bytes, also needs one for other rules.
///
/// A replica is *suspended* when it reaches a version, an entry or a snapshot that its program
/// cannot read. It keeps storing entries and voting, but applies nothing, serves nothing and hands
/// leadership on. It deletes nothing, and continues when it is started with a suitable program.
pub mod versions {
    pub use coracle_shard::machine::versions::{
        Refusal, Schema, in_effect, unreadable, with_version,
    };
}

/// Failure detectors, for [`NodeBuilder::failure_detector`].
///
/// To choose between the built-in detectors, set [`Config::failure_detector`] instead.
///
/// Each connection to a peer has a failure detector. When the detector suspects the peer, it
/// wakes the quiescent shards that depend on that peer, so that they can hold an election or
/// run check-quorum. Active shards also use their own heartbeats and the election timeout, and
/// leases depend only on the clock, so a wrong verdict never affects safety.
pub mod detector {
    pub use coracle_engine::core::{Detection, FailureDetector, Phi};
}

/// The members of the cluster, and the voters and learners of each shard.
///
/// To add a replica, pass a [`MemberRecord`](membership::MemberRecord) to [`NodeHandle::add_member`], and then a
/// [`Reconfiguration`](membership::Reconfiguration) to [`NodeHandle::reconfigure`] on the
/// shard's leader.
///
/// A shard's [`Configuration`](membership::Configuration) has voters, which elect and commit,
/// and learners, which only receive entries. Only one change may be in progress at a time. A
/// change of more than one voter goes through a *joint* configuration, in which elections and
/// commits need a majority of both the old and the new voters.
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
    pub use coracle_engine::transport::members::MemberRecord;
    pub use coracle_raft::membership::{
        Change, ChangeError, Configuration, NodeSet, Parts, Reconfiguration, Transition,
    };
    pub use coracle_raft::quorum::VoteResult;
    pub use coracle_raft::{Membership, Readiness};
}

/// Automatic placement of replicas: a replication factor, zones, and growing or shrinking a
/// cluster with one call. The balancer is off until you switch it on.
///
/// ```no_run
/// use coracle::error::AdminError;
/// use coracle::membership::MemberRecord;
/// use coracle::placement::Change;
/// use coracle::{NodeHandle, NodeId};
///
/// /// Replaces node 1 with node 4, which was started with `Config::join`.
/// async fn replace(node: &NodeHandle) -> Result<(), AdminError> {
///     let balancer = node.balancer();
///     balancer.change(Change::new().replicas(3).enabled(true)).await?;
///     let new = MemberRecord::at(NodeId(4), "10.0.0.4", 8000);
///     balancer.grow([new]).await?;
///     balancer.shrink([NodeId(1)]).await
/// }
/// ```
pub mod placement {
    pub use coracle_engine::placement::{
        Action, Activity, Change, Liveness, Node, NodeLoad, NodeRole, Obstacle, Plan, Reason,
        Settings, Status, Step, Zone,
    };

    #[doc(inline)]
    pub use crate::node::Balancer;
}

/// Optional settings for the whole process: resource limits, the allocator and panic hooks.
///
/// The library changes none of them unless you call these functions, usually at the start of
/// `main`.
///
/// # Memory
/// Without [`tune_process`](process::tune_process), a node needs about a quarter more memory than its budget. With it,
/// every allocation of 128 KiB or more in your program is slower. With glibc, call
/// [`release_freed_memory`](process::release_freed_memory) from one of your own threads to
/// return freed memory to the system. A node does so only after at least 1,024 shards were
/// created or deleted.
///
/// # Panics
/// Each core logs the 1st, 2nd, 4th, 8th ... panic that fails only a request. Rust's default
/// hook prints all of them, unless you call [`silence_request_panics`](process::silence_request_panics) or [`abort_on_panic`](process::abort_on_panic).
///
/// # Forking
/// A child process can start its own `Node` and `Client`. It cannot use the ones that it
/// inherits, because `fork` does not copy their threads:
///
/// | inherited | in the child |
/// |---|---|
/// | `Client` | calls fail with `ClientError::Inherited` |
/// | `NodeHandle`, `Subscription` | behave as if the node had stopped: requests fail with `ShuttingDown` |
/// | an unresolved `Pending` | fails immediately; the outcome of a proposal is unknown, because the parent may still complete it |
/// | `Node` | `stop` and `drop` return immediately and leave the parent's node running |
///
/// A `pthread_atfork` handler releases the child's copies of a node's locks and ports, so the
/// parent can restart its node while the child runs.
pub mod process {
    pub use coracle_base::panics::is_panic_contained;
    pub use coracle_io::tuning::{release_freed_memory, tune_process};

    #[doc(inline)]
    pub use crate::node::panics::{abort_on_panic, silence_request_panics};
}

/// The status, metrics and events that a node reports.
///
/// | call | returns |
/// |---|---|
/// | [`NodeHandle::status`] | a [`CoreStatus`](status::CoreStatus) per core, as seen locally |
/// | [`NodeHandle::shard_status`] | a [`ShardStatus`](status::ShardStatus) confirmed by a quorum |
/// | [`NodeHandle::members`] | a [`MemberStatus`](status::MemberStatus) per member |
/// | [`NodeHandle::metrics`] | [`CoreMetrics`](status::CoreMetrics) per core |
/// | [`NodeHandle::subscribe`] | a stream of [`ClusterEvent`](status::ClusterEvent)s |
///
/// Subscriptions never slow a node down. Each has a queue of 4,096 events, and a node has at
/// most 64 subscriptions. A subscriber that falls behind gets `ClusterEvent::Missed` and should
/// read `status()` again. Events of one core arrive in order; there is no order between cores.
pub mod status {
    pub use coracle_engine::core::{
        ClusterEvent, CoreCounters, CoreMetrics, CoreStatus, DrainReport, Histogram, KindMetrics,
        MachineIssue, MemberStatus, ReplicaGroup, ReplicaState, ShardMetrics, ShardStatus,
        UpgradeState, UpgradeWait,
    };
    pub use coracle_engine::identity::{ClusterIdentity, ClusterUuid, Phase as ClusterPhase};
    pub use coracle_engine::transport::members::Waiting;
    pub use coracle_raft::{FollowerStatus, Role};

    #[doc(inline)]
    pub use crate::node::Subscription;
}

/// TLS for clients, peers and the admin port, using rustls.
///
/// A node has one certificate, and a [`TlsMode`](tls::TlsMode) for each kind of port. TLS and plain
/// text share a port and are distinguished by the first byte, so the addresses in redirects work
/// for both. Files are reloaded when they change, and open connections keep the certificates that
/// they started with.
///
/// [`TlsConfig`](tls::TlsConfig) configures a node, and [`Connector`](tls::Connector) configures a
/// program that connects to one.
pub mod tls {
    pub use coracle_io::tls::{Connector, Stream, TlsConfig, TlsMode};
}

/// Wrappers that give a machine on bytes more kinds of entries, for a [service] with its own protocol.
///
/// A [`Kind`] needs none of them: it has sessions, and [`effects`] has timers. Use them where the order
/// matters, for example to put sessions inside long entries, as `coracle-server` does. A shard records its
/// wrappers, and a node refuses to start with others.
pub mod wrappers {
    pub use coracle_shard::wrappers::{Sessions, Timers, long, register};
}

// The guide's listings are not complete programs, so `tests/embedding/guide.rs` tests them instead.
#[cfg(all(doc, not(doctest)))]
#[allow(rustdoc::redundant_explicit_links, reason = "`build.rs` gives every link a target")]
#[doc = include_str!(concat!(env!("OUT_DIR"), "/embedding.md"))]
pub mod guide {
    include!(concat!(env!("OUT_DIR"), "/guide.rs"));
}

/// The items that this crate's macros expand to.
#[doc(hidden)]
pub mod for_macros {
    pub use crate::typed::{AnyTable, EventsOf, NoEvents, table_list};
}
