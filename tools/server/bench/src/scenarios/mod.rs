//! Scenarios that start `coracle serve` processes, and observe them from outside.
//!
//! A [`stage::Stage`] loads the cluster over RESP, samples its processes and directories
//! ([`monitor`]), and collects the [`outcome`]. [`raw`] measures the machine in the same run.
//! Some scenarios can run an [`app`] instead of the server.

mod app;
mod control;
mod endurance;
mod idle;
mod memory;
mod monitor;
mod node;
mod outcome;
mod pauses;
mod raw;
mod rejoin;
mod restart;
mod settings;
mod snapshot;
mod spans;
mod stage;

use clap::Subcommand;
use coracle_bench::frame::{self, Fallible};
use coracle_scenarios::scenarios as library;

/// The scenarios, from the machine up to the Redis server.
#[derive(Subcommand)]
pub enum Scenario {
    #[command(flatten)]
    Library(library::Scenario),
    /// Server: the cost of idle shards, and their failover
    Idle(idle::IdleArgs),
    /// Server: memory while large entries are written and a node catches up
    Memory(memory::MemoryArgs),
    /// Server: disk, throughput and memory over many GiB of writes
    Endurance(endurance::EnduranceArgs),
    /// Server: rebuilding a wiped node under full load
    Rejoin(rejoin::RejoinArgs),
    /// Server: replaying a long log after kill -9
    Restart(restart::RestartArgs),
    /// Server: latency and memory during snapshots of a large state
    Snapshot(snapshot::SnapshotArgs),
    /// Server: how long clients wait while one command affects many keys
    Pauses(pauses::PausesArgs),
}

impl Scenario {
    /// Runs the scenario. The results so far are reported even if it fails.
    pub fn run(&self) -> Fallible {
        frame::profiled(|| match self {
            Self::Library(scenario) => scenario.run(),
            Self::Idle(args) => idle::run(args),
            Self::Memory(args) => memory::run(args),
            Self::Endurance(args) => endurance::run(args),
            Self::Rejoin(args) => rejoin::run(args),
            Self::Restart(args) => restart::run(args),
            Self::Snapshot(args) => snapshot::run(args),
            Self::Pauses(args) => pauses::run(args),
        })
    }
}

/// The child processes of the scenarios: `coracle-bench node NAME`.
#[derive(Subcommand)]
pub enum Child {
    #[command(flatten)]
    Library(library::Child),
    Server(node::NodeArgs),
}

impl Child {
    /// Runs the node until the process is killed.
    pub fn run(&self) -> Fallible {
        match self {
            Self::Library(child) => child.run(),
            Self::Server(args) => node::run(args),
        }
    }
}
