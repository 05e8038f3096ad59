//! Coracle's Raft implementation, shard loop and peer protocol.
//!
//! This crate does not depend on a specific runtime, clock or source of randomness. All effects go
//! through [`env::Env`].

#[macro_use]
mod probe;

mod answer;
pub mod balancer;
mod batch;
mod cancel;
mod client;
mod committed;
mod compat;
pub mod core;
pub mod digests;
pub mod directory;
pub mod durable;
pub mod env;
mod error;
mod fifo_lock;
pub mod hook;
pub mod identity;
mod layer;
pub mod layers;
pub mod limits;
pub mod log;
mod memory;
mod on_demand;
#[doc(hidden)]
pub mod origin;
mod payloads;
mod pending;
pub mod placement;
pub mod raft;
mod recycler;
mod replica;
mod report;
#[doc(hidden)]
pub mod round;
mod shard_map;
mod signal;
pub mod snapshot;
mod state_machine;
pub mod stored;
pub mod transport;
mod types;
pub mod versions;

pub use batch::{Batch, BatchError, CommittedBatch, Replies, SealedBatch};
#[allow(deprecated)]
pub use compat::{Fold, ImageBuffer, WholeImage};
pub use error::{
    AddMemberError, ProposeError, QueryError, ReconfigureError, RemoveMemberError,
    SnapshotRequestError, TransferError,
};
pub use memory::MemoryLimit;
pub use payloads::{PayloadIter, Payloads};
pub use probe::probes;
pub use state_machine::{
    Apply, ApplyRun, BufferedSnapshot, Restore, SnapshotBuffer, SnapshotError, SnapshotStream,
    StateMachine, restore_chunks, snapshot_chunks,
};
pub use types::{CoreId, LogIndex, NodeId, ShardId, Term};

#[doc(hidden)]
pub use crate::compat::root::*;
