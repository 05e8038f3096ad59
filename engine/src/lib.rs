//! Coracle's Raft implementation, shard loop and peer protocol.
//!
//! This crate does not depend on a specific runtime, clock or source of randomness. All effects go
//! through [`env::Env`].

#[macro_use]
mod macros;
#[macro_use]
mod probe;

mod apply;
pub mod balancer;
mod call;
mod client;
mod collections;
pub mod core;
pub mod directory;
pub mod durable;
pub mod env;
mod error;
mod feed;
pub mod fuzzing;
mod host;
pub mod identity;
pub mod legacy;
pub mod limits;
pub mod log;
mod machine;
pub mod memory;
pub mod placement;
pub mod raft;
mod replica;
mod services;
pub mod snapshot;
pub mod stored;
mod task;
pub mod transport;
mod types;
pub mod wrappers;

pub(crate) use coracle_wal::{log_error, log_warn};

pub use call::batch::{Batch, BatchError, CommittedBatch, Replies, SealedBatch};
pub use call::{batch, gate, pending, round};
pub use client::{backup, courier};
pub use collections::payloads::{self, PayloadIter, Payloads};
pub use error::{AdminError, ProposeError, QueryError};
pub use machine::buffered::{BufferedSnapshot, SnapshotBuffer, restore_chunks, snapshot_chunks};
pub use machine::contract::{Apply, Restore, SnapshotError, SnapshotStream, StateMachine};
pub use machine::gauges::Gauges;
pub use machine::run::ApplyRun;
pub use machine::{digests, hook, layers, versions};
pub use memory::MemoryLimit;
pub use probe::probes;
pub use services::effects;
pub use task::permits::{Permit, Permits};
pub use task::{join::join_all, origin, race::unless};
pub use types::{CoreId, HistoryId, LogIndex, NodeId, ShardId, Term, is_unnamed, new_history};
pub use {machine::identified, services::mail};
