//! The command line.

use std::num::ParseFloatError;
use std::path::PathBuf;
use std::time::Duration;

use clap::builder::RangedU64ValueParser as Ranged;
use clap::error::ErrorKind;
use clap::{CommandFactory, Parser, ValueEnum};

/// Size of the random buffer of which all values are slices.
pub const NOISE_BYTES: usize = 1 << 20;

/// Runs YCSB workloads on a storage engine, and prints the results as JSON.
#[derive(Parser)]
pub struct Options {
    pub engine: EngineName,
    /// Data directory of an embedded engine.
    #[arg(long, required_if_eq_any = ["fjall", "lsm-tree", "redb"].map(|name| ("engine", name)))]
    pub dir: Option<PathBuf>,
    /// Client URLs of the etcd cluster.
    #[arg(long, value_delimiter = ',', required_if_eq("engine", "etcd"))]
    pub endpoints: Vec<String>,
    /// Number of records to load, or that an earlier run has loaded.
    #[arg(long, value_parser = Ranged::<u64>::new().range(1..))]
    pub records: u64,
    /// Size of each value.
    #[arg(long, default_value_t = 256)]
    #[arg(value_parser = Ranged::<usize>::new().range(..=NOISE_BYTES as u64))]
    pub value_bytes: usize,
    /// Operations per batch of each thread. For etcd, the total of concurrent requests.
    #[arg(long, default_value_t = 1024, value_parser = Ranged::<usize>::new().range(1..=1 << 20))]
    pub in_flight: usize,
    /// Duration of each workload other than the load.
    #[arg(long, default_value = "10", value_parser = parse_seconds)]
    pub seconds: Duration,
    /// Ends the load early. Later workloads use the records that were loaded.
    #[arg(long, value_parser = parse_seconds)]
    pub load_seconds_max: Option<Duration>,
    /// Number of threads that issue operations.
    #[arg(long, default_value_t = 1, value_parser = Ranged::<usize>::new().range(1..=1024))]
    pub threads: usize,
    /// Memory budget of an embedded engine.
    #[arg(long, default_value_t = 128, value_parser = Ranged::<u64>::new().range(1..=1 << 20))]
    pub memory_mib: u64,
    /// Workloads to run, in order.
    #[arg(long, value_delimiter = ',', default_value = "load,a,b,c,d,e,f")]
    pub workloads: Vec<Workload>,
    /// Distribution of record numbers.
    #[arg(long, default_value = "zipfian")]
    pub distribution: Distribution,
}

#[derive(Clone, Copy, ValueEnum)]
pub enum EngineName {
    Fjall,
    LsmTree,
    Redb,
    Etcd,
}

#[derive(Clone, Copy, PartialEq, ValueEnum)]
pub enum Workload {
    /// Inserts all records.
    Load,
    /// 50 % reads, 50 % updates.
    A,
    /// 95 % reads, 5 % updates.
    B,
    /// Reads only.
    C,
    /// 95 % reads of the latest records, 5 % inserts.
    D,
    /// 95 % short scans, 5 % inserts.
    E,
    /// 50 % reads, 50 % read-modify-writes.
    F,
}

#[derive(Clone, Copy, PartialEq, ValueEnum)]
pub enum Distribution {
    Zipfian,
    Uniform,
}

impl Options {
    /// Parses the arguments, and exits if they are invalid.
    pub fn from_command_line() -> Self {
        let options = Self::parse();
        if options.workloads.iter().skip(1).any(|&workload| workload == Workload::Load) {
            let message = "`load` can only be the first workload";
            Self::command().error(ErrorKind::InvalidValue, message).exit();
        }
        options
    }
}

/// Returns the name that `value` has on the command line.
pub fn name_of(value: impl ValueEnum) -> String {
    value.to_possible_value().expect("no variant is skipped").get_name().into()
}

#[derive(Debug, thiserror::Error)]
enum SecondsError {
    #[error(transparent)]
    Syntax(#[from] ParseFloatError),
    #[error("must be positive and finite")]
    Range,
}

fn parse_seconds(text: &str) -> Result<Duration, SecondsError> {
    let duration = Duration::try_from_secs_f64(text.parse()?).ok();
    duration.filter(|duration| !duration.is_zero()).ok_or(SecondsError::Range)
}
