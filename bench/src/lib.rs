//! Load tests for Coracle and for your own state machine.
//!
//! Pass your application, one of its kinds and a command generator to [`run_app`], and your program
//! has the command line of a load tester:
//!
//! ```no_run
//! use coracle::{App, Log, Shard};
//!
//! fn main() -> std::process::ExitCode {
//!     let app = App::new().kind("topic", Log::new());
//!     coracle_bench::run_app(&app, "topic", |topic: &Shard<Log>, next| {
//!         topic.write(next.number.to_string())
//!     })
//! }
//! ```
//!
//! | options | effect |
//! |---|---|
//! | none | loads three nodes in this process for 10 seconds, with 512 commands in flight |
//! | `--created N` | loads N created shards of the kind, instead of its fixed shards |
//! | `--processes` | runs each node in a child process, and loads them through a client |
//! | `--addr HOST:PORT` | loads a running cluster, over TLS with `--tls-ca` and `--tls-cert` |
//! | `--rate N` | sends N commands per second, and measures each from the time at which it is due |
//! | `--sweep` | raises the rate step by step, and draws latency against throughput |
//! | `--batch N` | proposes batches (only with [`run`]) |
//! | `--kill-leader S`, `--pause-leader S` | injects a fault at second S, and times the outage |
//! | `--json`, `--html`, `--hdr-log`, `--flamegraph` | write reports |
//! | `serve FILE` | runs one node of a cluster for `--addr` |
//! | `compare A.json B.json` | compares two runs, and fails on a regression |
//!
//! The exit code is 1 if nothing was committed, if a command failed in a run without a fault, or if
//! the cluster did not recover from a fault. After Ctrl-C, the program reports its results so far
//! and exits with 130.
//!
//! The generator runs on the thread that sends the commands, so keep it fast; the report says when
//! that thread was the bottleneck. Commands go to the shards in turn. If a node refuses a command,
//! for example because it is not the leader, the generator is called again for the retry.
//!
//! Child processes run your `main` again with other arguments, so do nothing before the call that
//! must happen only once.

mod busy;
mod cli;
mod compare;
mod compat;
mod embedded;
mod environment;
mod files;
mod flame;
mod frame;
mod handover;
mod harness;
mod interrupt;
mod interval_log;
mod latency;
mod load;
mod nodes;
mod output;
mod page;
mod reads;
mod report;
mod scenarios;
mod scratch;
mod store;
mod suite;
mod sweep;
#[cfg(test)]
mod testing;
mod trend;
mod usage;
mod wait;

#[doc(hidden)]
pub use cli::main as run_tool;
pub use harness::program::{run, run_app, run_typed};
pub use harness::workload::Next;
// For the profiler of the criterion benches.
#[doc(hidden)]
pub use flame::{FlameError, Profile};
