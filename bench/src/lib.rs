//! Load tests for Coracle and for your own state machine.

mod cli;
mod embedded;
mod flame;
mod handover;
mod heartbeat;
mod idle;
mod interrupt;
mod load;
mod page;
mod pauses;
mod reads;
mod recovery;
mod report;
mod ring;
mod scratch;
#[cfg(test)]
mod testing;
mod tiers;
mod transfer;
mod wal;

#[doc(hidden)]
pub use cli::main as run_tool;
// For the profiler of the criterion benches.
#[doc(hidden)]
pub use flame::{FlameError, Profile};
