//! One core of a node: its shards, its log and its connections to the cores of its peers.
//!
//! # The loop
//! A core has three queues: commands from other threads ([`Mailbox`]), commands from its own tasks
//! ([`CoreHandle`]), and events from its connections and its disk. Its loop ([`Core::run`]) works
//! in *turns*. Safety depends on the order of these steps:
//!
//! 1. Writes that became durable since the last turn are reported to Raft. Messages that waited for
//!    them are sent.
//! 2. Commands and events are processed in order. Each goes to its replica, whose Raft core records
//!    the resulting work in its [`Ready`](coracle_raft::Ready).
//! 3. Each touched shard is visited once. Its proposals and reads from this turn enter Raft
//!    together, and its messages go to the connections. Its hard state and entries are appended to
//!    the log as one group, and messages that depend on them are held until that group is durable.
//!    Then its committed entries are applied, and their clients get replies.
//! 4. After the turn, each connection sends its queued messages in one write.
//!
//! Nothing calls back into the loop. The log, the connections and the clients are other tasks;
//! their results arrive as events in a later turn.
//!
//! # When the log is full
//! The log can refuse a group that Raft has already accepted, because its backlog or the disk is
//! full. Refused groups are kept in order and retried each turn. Until they are in the log, the
//! core appends nothing newer and refuses proposals and entries from peers, except one small write
//! of each shard that has none waiting. Those, votes and acknowledgements queue after them, up to a
//! limit at which the core stops reading from its peers.
//!
//! If the log has *failed*, the core reports the failure to all clients, closes its connections,
//! steps down as leader of its shards and does nothing more.

// The fields of `Core` are private to `event_loop`. A component owns its state, and takes the
// components that it needs as arguments.
mod admission;
mod cluster;
mod commit_announcer;
mod config;
mod event_loop;
mod event_queue;
mod inspect;
mod job_pacer;
mod leadership;
mod lifecycle;
mod memory_guard;
mod receipts;
mod replicas;
mod storage;
pub mod testing;
mod wake_gate;
mod wakeups;

pub use config::{CoreConfig, OpenError};
pub use event_loop::Core;
pub use inspect::observe::{CoreView, Observer, Queues, ShardView};
pub use lifecycle::blueprint::{Blueprint, Factory, MemoryOptions, SessionPlan};
pub use lifecycle::kind_check::{Admitted, CoreLayers, LayerHost, NewReplica};
pub use lifecycle::kinds::{CreatedShards, Kinds};
pub use lifecycle::machines::{CheckedOpenError, TryMachine};
pub use lifecycle::open::applications_of_members;
pub use storage::scrub::ScrubProgress;

pub use crate::call::pending::{CorePending, Pending};
pub use crate::error::DELETED;
pub use crate::intake::command::{Committed, Consistency, Position};
pub use crate::intake::created::{Capacity, Presence, REMOVED};
pub use crate::intake::events::{ClusterEvent, ClusterEvents};
pub use crate::intake::handle::CoreHandle;
pub use crate::intake::mailbox::{Mailbox, RemoteCore};
pub use crate::intake::metrics::{
    CoreMetrics, Histogram, KindMetrics, MachineIssue, ReplicaGroup, ReplicaState, ShardMetrics,
    UpgradeState, UpgradeWait, next_timer, was_checked,
};
pub use crate::intake::remote::guard::{Decision, Guard};
pub use crate::intake::settings::{Setting, Settings};
pub use crate::intake::status::{
    CoreCounters, CoreStatus, DrainReport, PartialStatus, ShardLocation, ShardStatus,
};
pub use crate::intake::trace::{Span, Trace};
pub use crate::log::config::{DISK_SEGMENTS_MIN, TRANSFER_BYTES_PER_S_MIN, TierConfig};
pub use crate::log::{LogRecord, ReplayError, decode_record, decode_records};
pub use crate::transport::clocks::ClockProblem;
pub use crate::transport::detector::{Detection, DetectorFactory, FailureDetector, Fixed, Phi};
pub use crate::transport::membership_queue::{MembershipEvent, MembershipEvents, MembershipQueue};
pub use crate::transport::view::{ClusterView, MemberStatus, MemberUpdate, MemberView, Replicas};
