//! The options that `coracle-bench embedded` and the library's command line have in common.

use std::path::PathBuf;
use std::sync::OnceLock;
use std::time::Duration;

use clap::{Args, value_parser};
use coracle::limits::BATCH_COMMANDS_MAX;
use coracle::tls::Connector;
use tempfile::TempDir;

use crate::driver::{DriverArgs, PaceArgs, Plan};
use crate::frame::{self, Fallible};
use crate::scratch::scratch;
use crate::tls::TlsArgs;

/// Maximum number of proposals in flight. More would be refused as overloaded.
const IN_FLIGHT_MAX: i64 = 64 << 10;
/// Maximum number of cores if there are several nodes, whose ports are this far apart.
const CLUSTER_CORES_MAX: u16 = 10;

/// The cluster and the load of a run.
#[derive(Args, Clone, Debug)]
pub struct RunArgs {
    /// The rate and the length of the load.
    #[command(flatten)]
    pub pace: PaceArgs,
    /// Percentage of requests that are reads (queries); the others are writes
    #[arg(long, value_name = "N", default_value_t = 0, help_heading = "Workload")]
    #[arg(value_parser = value_parser!(u8).range(0..=100))]
    pub read_percent: u8,
    /// Requests in flight at the same time; with --rate or --sweep, the upper limit
    #[arg(help_heading = "Workload")]
    #[arg(long, default_value_t = 512, value_parser = value_parser!(u32).range(1..=IN_FLIGHT_MAX))]
    pub in_flight: u32,
    /// Propose batches of N commands instead of single commands; N must divide --in-flight
    #[arg(long, value_name = "N", help_heading = "Workload")]
    #[arg(value_parser = value_parser!(u32).range(1..=BATCH_COMMANDS_MAX as i64))]
    pub batch: Option<u32>,
    /// Milliseconds after which a request without an answer has failed
    #[arg(long, value_name = "MS", default_value_t = 30_000, help_heading = "Workload")]
    #[arg(value_parser = value_parser!(u64).range(1..=600_000))]
    pub timeout_ms: u64,
    /// Number of nodes
    #[arg(long, default_value_t = 3, value_parser = value_parser!(u16).range(1..=9))]
    #[arg(help_heading = "Cluster")]
    pub nodes: u16,
    /// Cores per node; more than 10 need --nodes 1
    #[arg(long, default_value_t = 1, value_parser = value_parser!(u16).range(1..=256))]
    #[arg(help_heading = "Cluster")]
    pub cores: u16,
    /// Number of shards; proposals are spread round-robin
    #[arg(long, default_value_t = 1, value_parser = value_parser!(u32).range(1..=16_384))]
    #[arg(help_heading = "Cluster")]
    pub shards: u32,
    /// Parent of the nodes' temporary data directory; choose one on the disk to measure
    #[arg(long, default_value = ".", help_heading = "Cluster")]
    pub dir: PathBuf,
    /// Run each node in its own process, and load the cluster through a client
    #[arg(long, help_heading = "Cluster")]
    pub processes: bool,
    /// Load a running cluster through a client, given the peer address of one or more nodes
    #[arg(long, value_name = "HOST:PORT", value_delimiter = ',', help_heading = "Cluster")]
    #[arg(conflicts_with_all = ["nodes", "cores", "shards", "dir", "processes"])]
    pub addr: Vec<String>,
    /// The sweep, the faults and the interval log.
    #[command(flatten)]
    pub driver: DriverArgs,
    #[command(flatten)]
    tls: TlsArgs,
    #[arg(skip)]
    connector: OnceLock<Option<Connector>>,
}

impl RunArgs {
    /// Rejects incompatible options, and begins the run. Returns the directory for the nodes,
    /// unless they are remote.
    pub fn begin(&self) -> Fallible<Option<TempDir>> {
        let in_flight = self.in_flight;
        if let Some(batch) = self.batch.filter(|&batch| !in_flight.is_multiple_of(batch)) {
            let next = in_flight.next_multiple_of(batch);
            let fitting = if i64::from(next) <= IN_FLIGHT_MAX { next } else { next - batch };
            Err(format!(
                "--in-flight {in_flight} counts commands, so it must be a multiple of --batch \
                 {batch}: try --in-flight {fitting}"
            ))?;
        }
        if self.nodes > 1 && self.cores > CLUSTER_CORES_MAX {
            Err(format!("more than {CLUSTER_CORES_MAX} cores need --nodes 1"))?;
        }
        self.driver.check(&self.plan(), if self.processes { self.nodes } else { 0 })?;
        if !self.addr.is_empty() {
            frame::check_addresses(&self.addr)?;
            self.connector()?;
        }
        let dir = self.addr.is_empty().then(|| scratch(&self.dir)).transpose()?;
        frame::begin();
        Ok(dir)
    }

    /// Returns the TLS settings. Their files are read only once, because they may be pipes.
    pub fn connector(&self) -> Fallible<Option<Connector>> {
        let connector = self.connector.get().cloned().map_or_else(|| self.tls.connector(), Ok)?;
        Ok(self.connector.get_or_init(|| connector).clone())
    }

    /// Returns the time after which a command has failed.
    pub fn timeout(&self) -> Duration {
        Duration::from_millis(self.timeout_ms)
    }

    /// Returns the plan of the load that these options describe.
    pub fn plan(&self) -> Plan {
        Plan { timeout: self.timeout(), ..self.pace.plan(self.in_flight, 1.0) }
    }
}
