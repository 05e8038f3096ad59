//! Load tests for Coracle and for your own state machine.

mod cli;
mod compare;
mod embedded;
mod ending;
mod environment;
mod flame;
mod handover;
mod heartbeat;
mod idle;
mod interrupt;
mod interval_log;
mod latency;
mod load;
mod output;
mod page;
mod pauses;
mod reads;
mod recovery;
mod report;
mod ring;
mod scratch;
mod suite;
mod sweep;
#[cfg(test)]
mod testing;
mod tiers;
mod transfer;
mod wal;

#[doc(hidden)]
pub use cli::main as run_tool;
