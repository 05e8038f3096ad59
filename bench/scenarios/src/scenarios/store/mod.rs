//! `scenario store`: runs the YCSB workloads and three faults on the store, with each node in
//! its own process.
//!
//! | file | contents |
//! |---|---|
//! | `ycsb.rs` | the keys, values and operations of each workload |
//! | `operations.rs` | performs and checks the operations |
//! | `phases.rs` | the events during each phase |
//! | `node.rs` | a node's process |
//! | `outcome.rs` | the results |

pub mod node;
mod operations;
mod outcome;
mod phases;
mod ycsb;

use std::path::PathBuf;

use clap::{Args, value_parser};
use coracle_bench::driver::{DriverArgs, PaceArgs, Plan};
use coracle_bench::frame::{self, Fallible};
use coracle_bench::nodes::{Cluster, Spec};
use coracle_bench::scratch::{FileArgs, scratch};
use serde::Serialize;

use self::outcome::Outcome;
use self::phases::{Phase, Run};
use self::ycsb::{Distribution, Placement};

/// Options of `scenario store`.
#[derive(Args, Clone, Debug)]
pub struct StoreArgs {
    /// Phases to run after the records are loaded, in this order. --seconds sets the length of a to
    /// f and of churn; a sweep and faults apply to each of a to f
    #[arg(long, value_enum, value_delimiter = ',', default_value = "a,b,c,d,e,f", num_args = 0..=1)]
    phases: Vec<Phase>,
    #[command(flatten)]
    load: LoadArgs,
    #[command(flatten)]
    node: NodeSettings,
    /// Limit each node's memory, including its page cache, with a cgroup of this size
    #[arg(long, value_name = "MIB", value_parser = value_parser!(u64).range(64..=1 << 30))]
    cgroup_mib: Option<u64>,
    /// Parent of these cgroups [default: this process's own with cgroup v1, else /sys/fs/cgroup]
    #[arg(long, value_name = "DIR", requires = "cgroup_mib")]
    cgroup_parent: Option<PathBuf>,
    #[command(flatten)]
    files: FileArgs,
    #[command(flatten)]
    pace: PaceArgs,
    #[command(flatten)]
    driver: DriverArgs,
}

impl StoreArgs {
    fn plan(&self) -> Plan {
        self.pace.plan(self.load.in_flight, 0.0)
    }

    fn spec(&self) -> Spec {
        let NodeSettings { nodes, cores, shards, memory_mib, log_memory_mib, scrub_mib_per_s } =
            self.node;
        let scrub =
            scrub_mib_per_s.map(|mib| format!(" --scrub-mib-per-s {mib}")).unwrap_or_default();
        let command = format!(
            "{} --memory-mib {memory_mib} --log-memory-mib {log_memory_mib}{scrub}",
            node::SUBCOMMAND
        );
        let (cgroup_mib, cgroup_parent) = (self.cgroup_mib, self.cgroup_parent.clone());
        Spec { cgroup_mib, cgroup_parent, ..Spec::own(&command, nodes, cores, shards) }
    }
}

/// The size of the data and of the load.
#[derive(Args, Clone, Copy, Debug, Serialize)]
struct LoadArgs {
    /// Number of records to load; each has a key of 16 bytes
    #[arg(long, default_value_t = 1_000_000, value_parser = value_parser!(u64).range(1..=1 << 40))]
    records: u64,
    /// Size of each value in bytes
    #[arg(long, default_value_t = 256, value_parser = value_parser!(u32).range(8..=65_536))]
    value_bytes: u32,
    /// Operations in flight at the same time
    #[arg(long, default_value_t = 1024, value_parser = value_parser!(u32).range(1..=16_384))]
    in_flight: u32,
    /// How records are chosen
    #[arg(long, value_enum, default_value_t = Distribution::Zipfian)]
    distribution: Distribution,
    /// How keys are spread over the shards
    #[arg(long, value_enum, default_value_t = Placement::Hash)]
    placement: Placement,
}

/// The settings that all nodes share.
#[derive(Args, Clone, Copy, Debug, Serialize)]
struct NodeSettings {
    /// Number of nodes, each in its own process
    #[arg(long, default_value_t = 3, value_parser = value_parser!(u16).range(1..=9))]
    nodes: u16,
    /// Cores per node
    #[arg(long, default_value_t = 1, value_parser = value_parser!(u16).range(1..=10))]
    cores: u16,
    /// Number of shards
    #[arg(long, default_value_t = 16, value_parser = value_parser!(u32).range(1..=16_384))]
    shards: u32,
    /// The store's memory budget on each node
    #[arg(long, value_name = "MIB", default_value_t = 128, value_parser = value_parser!(u64).range(1..=1 << 20))]
    memory_mib: u64,
    /// The log's memory budget on each node
    #[arg(long, value_name = "MIB", default_value_t = 32, value_parser = value_parser!(u64).range(10..=1 << 20))]
    log_memory_mib: u64,
    /// The rate of each core's scrub, in place of the default; 0 turns it off
    #[arg(long, value_name = "MIB")]
    #[serde(skip_serializing_if = "Option::is_none")]
    scrub_mib_per_s: Option<u64>,
}

/// Runs the command: loads the records, runs the phases, and reports the results.
pub fn run(args: &StoreArgs) -> Fallible {
    if args.phases.contains(&Phase::Rebuild) && args.node.nodes < 3 {
        return Err("the phase `rebuild` needs --nodes 3 or more".into());
    }
    if args.driver.has_sweep_or_faults() && !args.phases.iter().any(|it| it.is_ycsb()) {
        return Err("--sweep and --fault need one of the phases a to f".into());
    }
    args.driver.check(&args.plan(), args.node.nodes)?;
    frame::begin_in(&args.files.dir)?;
    let dir = scratch(&args.files.dir)?;
    let mut outcome = Outcome::new(args);
    let mut measure = || {
        let mut run = Run::new(Cluster::start(&args.spec(), dir.path())?, args)?;
        for part in [Phase::Load].iter().chain(&args.phases).flat_map(|it| it.parts()) {
            let result = run.part(part)?;
            result.results.print_conclusions(&part.title());
            let verdict = result.check();
            outcome.phases.push(result);
            verdict?;
        }
        Ok(())
    };
    let ending = measure();
    outcome.print();
    frame::conclude(&outcome, ending)
}
