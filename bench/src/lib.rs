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
//! The three names at the top of this crate are supported. Its modules are public for the program
//! `coracle-bench`, and may change in any release.

pub mod busy;
pub mod compare;
pub mod driver;
pub mod environment;
pub mod files;
pub mod flame;
pub mod frame;
pub mod harness;
pub mod interrupt;
pub mod latency;
pub mod nodes;
mod output;
pub mod page;
pub mod report;
pub mod scratch;
pub mod testing;
pub mod tls;
pub mod usage;
pub mod wait;

pub use harness::program::{run, run_app};
pub use harness::workload::Next;
