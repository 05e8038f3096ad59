//! The options that `coracle-bench embedded` and the library's command line have in common.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, value_parser};
use coracle::BATCH_COMMANDS_MAX;
use coracle::tls::ConnectorArgs;

use super::drive::{Demand, Plan};
use super::error::HarnessError;
use super::fault::FaultArgs;
use crate::frame;
use crate::report::check_output;
use crate::sweep::SweepArgs;

/// Maximum number of proposals in flight. More would be refused as overloaded.
const IN_FLIGHT_MAX: i64 = 64 << 10;
/// Maximum number of cores if there are several nodes, whose ports are this far apart.
const CLUSTER_CORES_MAX: u16 = 10;

/// The cluster, the load and the output files of a run.
#[derive(Args, Clone, Debug)]
pub struct RunArgs {
    /// Commands in flight at the same time; with --rate, the upper limit
    #[arg(long, default_value_t = 512, value_parser = value_parser!(u32).range(1..=IN_FLIGHT_MAX))]
    pub in_flight: u32,
    /// Propose batches of N commands instead of single commands; N must divide --in-flight
    #[arg(long, value_name = "N")]
    #[arg(value_parser = value_parser!(u32).range(1..=BATCH_COMMANDS_MAX as i64))]
    pub batch: Option<u32>,
    /// Commands per second; selects an open loop, which measures from the time a command is due
    #[arg(long, value_parser = parse_rate)]
    pub rate: Option<f64>,
    /// Seconds to measure
    #[arg(long, default_value_t = 10, value_parser = value_parser!(u32).range(1..=86_400))]
    pub seconds: u32,
    /// Seconds of warm-up before the measurement
    #[arg(long, default_value_t = 1, value_parser = value_parser!(u32).range(0..=3_600))]
    pub warmup: u32,
    /// Milliseconds after which a command without an answer has failed
    #[arg(long, value_name = "MS", default_value_t = 30_000)]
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
    /// Write the latencies of each second to this HdrHistogram interval log
    #[arg(long, value_name = "FILE", help_heading = "Report")]
    pub hdr_log: Option<PathBuf>,
    #[command(flatten)]
    pub faults: FaultArgs,
    #[command(flatten)]
    pub tls: ConnectorArgs,
    #[command(flatten)]
    pub sweep: SweepArgs,
}

fn parse_rate(text: &str) -> Result<f64, String> {
    match text.parse::<f64>() {
        Ok(rate) if (1.0..=1e9).contains(&rate) => Ok(rate),
        _ => Err("expected commands per second, from 1 to 1000000000".to_owned()),
    }
}

impl RunArgs {
    /// Rejects incompatible options.
    ///
    /// # Errors
    /// A message that suggests other options.
    pub fn check(&self) -> Result<(), String> {
        let in_flight = self.in_flight;
        if let Some(batch) = self.batch.filter(|&batch| !in_flight.is_multiple_of(batch)) {
            let next = in_flight.next_multiple_of(batch);
            let fitting = if i64::from(next) <= IN_FLIGHT_MAX { next } else { next - batch };
            return Err(format!(
                "--in-flight {in_flight} counts commands, so it must be a multiple of --batch \
                 {batch}: try --in-flight {fitting}"
            ));
        }
        if self.nodes > 1 && self.cores > CLUSTER_CORES_MAX {
            return Err(format!("more than {CLUSTER_CORES_MAX} cores need --nodes 1"));
        }
        let is_one_load = self.rate.is_some() || self.hdr_log.is_some() || self.faults.is_on();
        if self.sweep.is_on() && is_one_load {
            return Err("--sweep cannot be combined with --rate, --hdr-log or a fault".to_owned());
        }
        self.faults.check(self.nodes, self.seconds)
    }

    /// Checks that the output files can be written, and begins the run. Call this after all other
    /// checks of the options, because a later failure replaces the results of an earlier run.
    ///
    /// # Errors
    /// [`HarnessError::Output`].
    pub fn check_outputs(&self) -> Result<(), HarnessError> {
        check_output(self.hdr_log.as_deref())?;
        if self.addr.is_empty() {
            frame::begin_in(&self.dir)?;
        } else {
            frame::begin();
        }
        Ok(())
    }

    /// Returns the time after which a command has failed.
    pub fn timeout(&self) -> Duration {
        Duration::from_millis(self.timeout_ms)
    }

    /// Returns the plan for a cluster of `shards` shards. The payloads are empty.
    pub fn plan(&self, shards: u32) -> Plan {
        let demand = Demand {
            shards,
            value_bytes: 0,
            in_flight: self.in_flight as usize,
            warmup: Duration::from_secs(self.warmup.into()),
            duration: Duration::from_secs(self.seconds.into()),
        };
        Plan { demand, rate: self.rate, timeout: self.timeout() }
    }
}
