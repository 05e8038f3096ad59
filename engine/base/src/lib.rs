//! The ids, the I/O seam and the task primitives that all parts of the engine share.
//!
//! All effects of the engine go through [`env::Env`], so it depends on no runtime, clock or source
//! of randomness.

pub mod collections;
pub mod env;
pub mod ids;
pub mod limits;
mod macros;
pub mod panics;
pub mod task;

pub use collections::payloads::{PayloadIter, Payloads};
pub use ids::{CoreId, HistoryId, LogIndex, NodeId, ShardId, Term, is_unnamed, new_history};
pub use task::join::join_all;
pub use task::permits::{Permit, Permits};
pub use task::race::unless;
