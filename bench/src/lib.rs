//! Load tests for Coracle and for your own state machine.
//!
//! Pass your application, one of its kinds, a write and a read to [`run_app`], and your program has
//! the command line of a load tester:
//!
//! ```no_run
//! use coracle::{App, Shard, Store};
//!
//! fn main() -> std::process::ExitCode {
//!     let key = |next: coracle_bench::Next| (next.number % 1000).to_string();
//!     coracle_bench::run_app(
//!         &App::new().kind("store", Store::new()),
//!         "store",
//!         |store: &Shard<Store>, next| store.put(key(next), "value"),
//!         |store, next| store.get(key(next)),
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

mod busy;
mod cli;
mod compare;
mod compat;
mod driver;
mod embedded;
mod environment;
mod files;
mod flame;
mod frame;
mod harness;
mod interrupt;
mod latency;
mod load;
mod log;
mod nodes;
mod output;
mod page;
mod report;
mod scenarios;
mod scratch;
mod suite;
#[cfg(test)]
mod testing;
mod usage;
mod wait;

#[doc(hidden)]
pub use cli::main as run_tool;
#[doc(hidden)]
pub use compat::typed::run_typed;
pub use harness::program::{run, run_app};
pub use harness::workload::Next;
// For the profiler of the criterion benches.
#[doc(hidden)]
pub use flame::{FlameError, Profile};
