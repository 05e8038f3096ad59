//! The core of Coracle: its turn, replicas, intake of calls, log, snapshots and peer protocol.
//!
//! This crate does not depend on a specific runtime, clock or source of randomness. All effects go
//! through [`Env`](coracle_base::env::Env).

pub mod balancer;
pub mod call;
pub mod core;
pub mod durable;
mod error;
pub mod fuzzing;
pub mod identity;
pub mod intake;
pub mod legacy;
pub mod limits;
pub mod log;
pub mod placement;
mod probe;
mod replica;
pub mod snapshot;
pub mod stored;
pub mod transport;

pub use call::batch::{Batch, BatchError, CommittedBatch, Replies, SealedBatch};
pub use error::{AdminError, ProposeError, QueryError};
pub use probe::probes;
