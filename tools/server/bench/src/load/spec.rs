//! Describes a workload, from flags, a workload file, a YCSB preset and the defaults.

use clap::{Args, ValueEnum, value_parser};
use coracle_bench::driver::{PaceArgs, Plan};

use super::mix::{Distribution, Shares};
use super::sizes::Sizes;
use super::workload::KEYS_MAX;

/// Maximum number of clients. Each has at least one connection.
const CLIENTS_MAX: i64 = 100_000;
/// Maximum number of commands in one write.
const PIPELINE_MAX: i64 = 100_000;
/// The size of a YCSB record, which has ten fields of 100 bytes.
const YCSB_VALUE_BYTES: usize = 1000;
const HEADING: &str = "Workload";

/// A core workload of YCSB. Workload E is missing because it needs range scans.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum, serde::Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Ycsb {
    /// 50 % reads, 50 % updates, zipfian
    A,
    /// 95 % reads, 5 % updates, zipfian
    B,
    /// Only reads, zipfian
    C,
    /// 95 % reads, 5 % inserts, latest
    D,
    /// 50 % reads, 50 % read-modify-writes, zipfian
    F,
}

/// The workload settings that one source gives. A workload file has the same settings as the flags.
#[derive(Args, Clone, Debug, Default)]
pub struct SpecArgs {
    /// Run a YCSB workload; implies --preload and --value-bytes 1000
    #[arg(long, value_name = "LETTER", ignore_case = true, help_heading = HEADING)]
    ycsb: Option<Ycsb>,
    /// Number of independent clients [default: 64]
    #[arg(long, help_heading = HEADING, value_parser = value_parser!(u32).range(1..=CLIENTS_MAX))]
    clients: Option<u32>,
    /// Commands that a client sends before it waits for the replies [default: 1]
    #[arg(long, help_heading = HEADING, value_parser = value_parser!(u32).range(1..=PIPELINE_MAX))]
    pipeline: Option<u32>,
    #[command(flatten)]
    pub pace: PaceArgs,
    /// Number of distinct keys [default: 100000]
    #[arg(long, help_heading = HEADING)]
    #[arg(value_parser = value_parser!(u32).range(1..=i64::from(KEYS_MAX)))]
    keys: Option<u32>,
    /// Popularity of the keys [default: uniform]
    #[arg(long, value_name = "NAME", ignore_case = true, help_heading = HEADING)]
    distribution: Option<Distribution>,
    /// Size of each value in bytes, or sizes with weights such as 100:9,4096:1 [default: 128]
    #[arg(long, help_heading = HEADING)]
    value_bytes: Option<Sizes>,
    /// Percentage of reads (GET); requests without a percentage are writes (SET) [default: 0]
    #[arg(long, help_heading = HEADING, value_parser = value_parser!(u32).range(0..=100))]
    read_percent: Option<u32>,
    /// Percentage of writes that add a new key [default: 0]
    #[arg(long, help_heading = HEADING, value_parser = value_parser!(u32).range(0..=100))]
    insert_percent: Option<u32>,
    /// Percentage of read-modify-writes: a GET and then a SET, timed as one request [default: 0]
    #[arg(long, help_heading = HEADING, value_parser = value_parser!(u32).range(0..=100))]
    rmw_percent: Option<u32>,
    /// Write every key once before the warm-up
    #[arg(long, value_name = "BOOL", help_heading = HEADING)]
    #[arg(num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    preload: Option<bool>,
    /// Seed for choosing keys, to repeat a run [default: 1]
    #[arg(long, help_heading = HEADING)]
    seed: Option<u64>,
}

impl SpecArgs {
    /// Fills in the requests and the distribution of the YCSB workload that these settings name.
    fn expanded(self) -> Self {
        let (reads, inserts, rmws, distribution) = match self.ycsb {
            None => return self,
            Some(Ycsb::A) => (50, 0, 0, Distribution::Zipfian),
            Some(Ycsb::B) => (95, 0, 0, Distribution::Zipfian),
            Some(Ycsb::C) => (100, 0, 0, Distribution::Zipfian),
            Some(Ycsb::D) => (95, 5, 0, Distribution::Latest),
            Some(Ycsb::F) => (50, 0, 50, Distribution::Zipfian),
        };
        Self {
            read_percent: self.read_percent.or(Some(reads)),
            insert_percent: self.insert_percent.or(Some(inserts)),
            rmw_percent: self.rmw_percent.or(Some(rmws)),
            distribution: self.distribution.or(Some(distribution)),
            ..self
        }
    }
}

/// A complete workload. The fields are those of [`SpecArgs`].
#[derive(Clone, Debug, PartialEq)]
pub struct Spec {
    pub clients: u32,
    pub pipeline: u32,
    pub pace: PaceArgs,
    pub keys: u32,
    pub distribution: Distribution,
    pub sizes: Sizes,
    pub shares: Shares,
    pub preload: bool,
    pub seed: u64,
}

impl Spec {
    pub fn plan(&self) -> Plan {
        self.pace.plan(self.clients.saturating_mul(self.pipeline), 0.0)
    }

    /// Takes each setting from the `flags`, or else from the `file`, or else from the defaults.
    pub fn new(flags: SpecArgs, file: SpecArgs) -> Self {
        let (flags, file) = (flags.expanded(), file.expanded());
        let is_ycsb = flags.ycsb.or(file.ycsb).is_some();
        let value_bytes = if is_ycsb { YCSB_VALUE_BYTES } else { 128 };
        Self {
            clients: flags.clients.or(file.clients).unwrap_or(64),
            pipeline: flags.pipeline.or(file.pipeline).unwrap_or(1),
            pace: flags.pace.or(file.pace),
            keys: flags.keys.or(file.keys).unwrap_or(100_000),
            distribution: flags.distribution.or(file.distribution).unwrap_or(Distribution::Uniform),
            sizes: flags.value_bytes.or(file.value_bytes).unwrap_or(value_bytes.into()),
            shares: Shares {
                read_percent: flags.read_percent.or(file.read_percent).unwrap_or(0),
                insert_percent: flags.insert_percent.or(file.insert_percent).unwrap_or(0),
                rmw_percent: flags.rmw_percent.or(file.rmw_percent).unwrap_or(0),
            },
            preload: flags.preload.or(file.preload).unwrap_or(is_ycsb),
            seed: flags.seed.or(file.seed).unwrap_or(1),
        }
    }
}

#[cfg(test)]
mod tests {
    use coracle_bench::testing::parse;

    use super::*;

    fn spec(flags: &str, file: &str) -> Spec {
        let [flags, file] =
            [flags, file].map(|text| parse(["load"].into_iter().chain(text.split_whitespace())));
        Spec::new(flags, file)
    }

    #[test]
    fn a_preset_overrides_the_requests_of_the_file_but_not_its_sizes() {
        let mixed = spec("--ycsb B --preload=false", "--read-percent 1 --value-bytes 50 --keys 9");
        assert_eq!((mixed.shares.read_percent, mixed.distribution), (95, Distribution::Zipfian));
        assert_eq!((mixed.sizes, mixed.keys, mixed.preload), (50.into(), 9, false));
    }

    #[test]
    fn flags_override_the_preset_of_the_file() {
        let mixed = spec("--read-percent 80 --keys 5", "--ycsb d --keys 9");
        assert_eq!(mixed.shares, Shares { read_percent: 80, insert_percent: 5, rmw_percent: 0 });
        assert_eq!((mixed.sizes, mixed.keys, mixed.preload), (1000.into(), 5, true));
    }
}
