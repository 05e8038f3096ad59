//! Load tests for Coracle and for your own state machine.
//!
//! Pass your application, one of its kinds, a write and a read to [`run_app`], and your program has
//! the command line of a load tester:
//!
//! ```no_run
//! use coracle::{App, Log, Shard, Start};
//!
//! fn main() -> std::process::ExitCode {
//!     coracle_bench::run_app(
//!         &App::new().kind("topic", Log::new()),
//!         "topic",
//!         |log: &Shard<Log>, next| log.write(next.number.to_string()),
//!         |log, _| log.read_batch(Start::First, 1024),
//!     )
//! }
//! ```
//!
//! These options find the highest rate of a mix at which p99 stays under 20 ms, and then kill the
//! leader at that rate. `--help` and the manual's page on load testing describe the others.
//!
//! ```text
//! --processes --read-percent 80 --sweep --p99-ms 20 --fault kill-leader@3
//! ```
//!
//! Your functions run on the thread that sends the load, so keep them fast; the report says when
//! that thread was the bottleneck. Requests go to the shards in turn. If a node refuses a request,
//! for example because it is not the leader, your function is called again for the retry.
//!
//! Child processes run your `main` again with other arguments, so do nothing before the call that
//! must happen only once.
//!
//! Add this crate with `--no-default-features`. Its default feature `program` is the
//! `coracle-bench` command, which needs the key-value server.

#![cfg_attr(
    not(feature = "program"),
    allow(dead_code, unused_imports, reason = "the program uses the rest of the shared modules")
)]

#[cfg(feature = "program")]
mod apps;
mod busy;
#[cfg(feature = "program")]
mod cli;
mod compare;
mod driver;
#[cfg(feature = "program")]
mod embedded;
mod environment;
mod files;
mod flame;
mod frame;
mod harness;
mod interrupt;
mod latency;
#[cfg(feature = "program")]
mod load;
#[cfg(feature = "program")]
mod log;
mod nodes;
mod output;
mod page;
mod report;
#[cfg(feature = "program")]
mod scenarios;
mod scratch;
#[cfg(feature = "program")]
mod suite;
#[cfg(test)]
mod testing;
mod tls;
mod usage;
mod wait;

#[cfg(feature = "program")]
pub use cli::main as run_tool;
pub use harness::program::{run, run_app};
pub use harness::workload::Next;
// For the criterion benches.
#[cfg(feature = "program")]
pub use apps::{Application, bank::Bank, shop::Shop};
pub use flame::{FlameError, Profile};
