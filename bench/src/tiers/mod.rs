//! `coracle-bench tiers`: black-box tests of a log that outgrows memory and disk, its snapshots,
//! and snapshot transfer.
//!
//! Each scenario starts a cluster of real `coracle serve` processes on loopback, loads it over
//! RESP, samples the processes and their directories ([`monitor`]), measures the machine's baseline
//! in the same run ([`raw`]), and prints the results next to their targets ([`targets`]). Its
//! directory and processes are always cleaned up, even after Ctrl-C or a failure.
//!
//! | scenario | question |
//! |---|---|
//! | [`memory`] | does resident memory stay near its budget, while a follower catches up, too? |
//! | [`endurance`] | does disk stay within its budget, and throughput and memory flat, for many GiB? |
//! | [`rejoin`] | how quickly is a wiped node a full member again, and what do clients notice? |
//! | [`restart`] | how quickly is a long log read, and the first write accepted? |
//! | [`snapshot`] | what do clients and memory notice of a snapshot? |

pub(crate) mod cluster;
mod control;
mod endurance;
mod memory;
pub(crate) mod monitor;
mod raw;
mod rejoin;
mod restart;
mod settings;
mod snapshot;
mod spans;
mod stage;
mod targets;

use std::io;
use std::path::PathBuf;
use std::process::ExitStatus;
use std::time::Duration;

use clap::{Args, Subcommand};
use thiserror::Error;

use crate::frame;
use crate::interrupt::Interrupted;
use crate::load::LoadError;
use crate::report::JsonError;
use crate::scratch::ScratchError;
use settings::Common;
use stage::Stage;
use targets::Report;

/// Options of `coracle-bench tiers`.
#[derive(Args, Clone, Debug)]
pub struct TiersArgs {
    #[command(subcommand)]
    scenario: Scenario,
}

#[derive(Subcommand, Clone, Debug)]
enum Scenario {
    /// Write large entries with a small memory budget, then let a stopped follower catch up
    Memory(memory::MemoryArgs),
    /// Write many GiB of small values to the same keys, and track disk, throughput and memory
    Endurance(endurance::EnduranceArgs),
    /// Wipe a node under full load, and let it recover from snapshots
    Rejoin(rejoin::RejoinArgs),
    /// Replay a long log after kill -9
    Restart(restart::RestartArgs),
    /// Take snapshots of a large state under steady load
    Snapshot(snapshot::SnapshotArgs),
}

/// Why a scenario has no result.
#[derive(Debug, Error)]
pub enum TiersError {
    /// The run was interrupted, for example by Ctrl-C.
    #[error(transparent)]
    Interrupted(#[from] Interrupted),
    /// The `coracle` executable was not found.
    #[error("{0} not found; build it (cargo build --release), or specify it with --server")]
    NoServer(String),
    /// The data directory cannot be created.
    #[error(transparent)]
    Scratch(#[from] ScratchError),
    /// The directory cannot be used.
    #[error("directory {dir}: {source}; choose another place with --dir")]
    Dir {
        /// The directory.
        dir: String,
        /// The operating system error.
        source: io::Error,
    },
    /// There is less free space than the scenario may need.
    #[error(
        "{dir} has {free_mib} MiB free, this run may need {needed_mib}: choose another place with --dir, \
         or smaller sizes"
    )]
    Space {
        /// The directory.
        dir: String,
        /// Free space in MiB.
        free_mib: u64,
        /// Required space in MiB.
        needed_mib: u64,
    },
    /// There are not enough consecutive free ports.
    #[error("not enough consecutive free ports on 127.0.0.1 between 20000 and 32000")]
    Ports,
    /// A node does not start.
    #[error("cannot start node {id} with {server}: {source}")]
    Start {
        /// The node's id.
        id: u64,
        /// The path of the executable.
        server: String,
        /// The operating system error.
        source: io::Error,
    },
    /// A node exited unexpectedly.
    #[error("node {id} exited, {status}; last output:\n  {lines}")]
    NodeEnded {
        /// The node's id.
        id: u64,
        /// The exit status.
        status: ExitStatus,
        /// The last lines of the node's output.
        lines: String,
    },
    /// A wait timed out.
    #[error("waited {bound:?} for {what}; last: {last}")]
    Timeout {
        /// The awaited condition.
        what: String,
        /// The timeout.
        bound: Duration,
        /// The result of the last check.
        last: String,
    },
    /// A required field is missing from the nodes' `INFO`.
    #[error("cannot measure this server: INFO has no field {0}")]
    NoField(&'static str),
    /// The kernel does not report the CPU time or the memory of the nodes.
    #[error("cannot read /proc/PID/task/*/schedstat or /proc/PID/status of the nodes")]
    NoProcessStatistics,
    /// A node refuses a command.
    #[error("node {id} refuses {command}: {reason}")]
    Refused {
        /// The node's id.
        id: u64,
        /// The command.
        command: &'static str,
        /// The node's reply.
        reason: String,
    },
    /// Required writes failed.
    #[error("{what}: {ok} of {wanted} writes were acknowledged; errors: {errors}")]
    Incomplete {
        /// The phase of the scenario.
        what: &'static str,
        /// Acknowledged writes.
        ok: u64,
        /// Requested writes.
        wanted: u64,
        /// The errors, by kind.
        errors: String,
    },
    /// The baseline cannot be measured.
    #[error("cannot measure the raw baseline: {0}")]
    Raw(io::Error),
    /// The load failed.
    #[error(transparent)]
    Load(#[from] LoadError),
    /// The nodes lost data or stopped serving.
    #[error("{0}")]
    Check(String),
    /// A figure has no samples.
    #[error("too few samples to measure \"{0}\"; use larger sizes or more time")]
    NoSamples(String),
    /// The results cannot be written.
    #[error(transparent)]
    Json(#[from] JsonError),
}

/// Runs the command.
///
/// # Errors
/// [`TiersError`]. A failed check or a target without samples is always an error, and a missed
/// target only with `--strict`.
pub fn run(args: &TiersArgs) -> Result<(), TiersError> {
    match &args.scenario {
        Scenario::Memory(args) => play("memory", args, &args.common, args.needs(), memory::run),
        Scenario::Endurance(args) => {
            play("endurance", args, &args.common, args.needs(), endurance::run)
        }
        Scenario::Rejoin(args) => play("rejoin", args, &args.common, args.needs(), rejoin::run),
        Scenario::Restart(args) => play("restart", args, &args.common, args.needs(), restart::run),
        Scenario::Snapshot(args) => {
            play("snapshot", args, &args.common, args.needs(), snapshot::run)
        }
    }
}

/// The requirements of a scenario.
#[derive(Clone, Debug)]
pub struct Needs {
    /// Number of nodes.
    nodes: u64,
    /// Disk space that the scenario may use over all nodes, in MiB.
    disk_mib: u64,
    /// Node settings that apply unless the command line overrides them.
    defaults: settings::Tier,
}

fn play<A>(
    name: &'static str,
    args: &A,
    common: &Common,
    needs: Needs,
    scenario: fn(&A, &mut Stage, &mut Report) -> Result<(), TiersError>,
) -> Result<(), TiersError> {
    frame::begin_in(&common.dir)?;
    let mut stage = Stage::set_up(common, &needs)?;
    let mut report = Report::new(name, common.node_settings(&needs.defaults));
    let ending = scenario(args, &mut stage, &mut report).and_then(|()| stage.cluster.check_nodes());
    drop(stage);
    report.tables.iter().for_each(crate::report::Table::print);
    frame::conclude(&report, ending.and(report.verdict()))
}

/// Parses a directory path, which must not be empty.
fn parse_dir(text: &str) -> Result<PathBuf, String> {
    if text.is_empty() { Err("expected a directory".to_owned()) } else { Ok(text.into()) }
}
