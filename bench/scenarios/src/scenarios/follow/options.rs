//! The options of the scenario `follow`.

use std::time::Duration;

use clap::{Args, ValueEnum, value_parser};
use coracle_bench::scratch::FileArgs;
use serde::Serialize;

/// Options of the scenario `follow`.
#[derive(Args, Clone, Debug)]
pub struct FollowArgs {
    /// Phases to run, in this order
    #[arg(
        long,
        value_enum,
        value_delimiter = ',',
        default_value = "stream,latency,idle,catch-up,retention"
    )]
    pub(super) phases: Vec<Phase>,
    #[command(flatten)]
    pub(super) settings: Settings,
    #[command(flatten)]
    pub(super) files: FileArgs,
}

/// A part of a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub enum Phase {
    /// Appends and consumes messages as fast as possible
    Stream,
    /// Times commits and deliveries at half of that rate
    Latency,
    /// Measures the CPU time that idle followers cost
    Idle,
    /// Reads one shard's backlog from disk: on an idle cluster, and while all shards are written
    CatchUp,
    /// Writes ten times the retention limit
    Retention,
    /// Runs many logs, a tenth of them busy, with a limit on open files
    Many,
}

impl Phase {
    /// Returns the name for tables.
    pub fn title(self) -> &'static str {
        match self {
            Self::Stream => "stream",
            Self::Latency => "latency",
            Self::Idle => "idle",
            Self::CatchUp => "catch-up",
            Self::Retention => "retention",
            Self::Many => "many",
        }
    }
}

/// The size of the clusters and of the load.
#[derive(Args, Clone, Copy, Debug, Serialize)]
pub struct Settings {
    /// Number of nodes, each in its own process with one core
    #[arg(long, default_value_t = 3, value_parser = value_parser!(u16).range(1..=9))]
    pub nodes: u16,
    /// Number of shards, except in the phases catch-up and many
    #[arg(long, default_value_t = 4, value_parser = value_parser!(u32).range(1..=1024))]
    pub shards: u32,
    /// Unacknowledged messages of all producers together
    #[arg(long, default_value_t = 16_384, value_parser = value_parser!(u32).range(1..=1 << 20))]
    pub in_flight: u32,
    /// Duration of a measurement, in seconds; the phase idle takes four times as long
    #[arg(long, default_value_t = 10.0, value_parser = amount)]
    pub seconds: f64,
    /// Number of followers in the phase idle
    #[arg(long, default_value_t = 1000, value_parser = value_parser!(u32).range(1..=4000))]
    pub idle_followers: u32,
    /// Number of shards in the phase catch-up
    #[arg(long, default_value_t = 100, value_parser = value_parser!(u32).range(1..=1024))]
    pub busy_shards: u32,
    /// Number of shards in the phase many
    #[arg(long, default_value_t = 10_000, value_parser = value_parser!(u32).range(1..=16_384))]
    pub logs: u32,
    /// Each node's limit on open files in the phase many
    #[arg(long, default_value_t = 1024, value_parser = value_parser!(u64).range(128..))]
    pub open_files: u64,
    /// Size of the log that the reader catches up on
    #[arg(long, value_name = "MIB", default_value_t = 256.0, value_parser = amount)]
    pub backlog_mib: f64,
    /// Each shard's limit in the phase retention
    #[arg(long, value_name = "MIB", default_value_t = 96.0, value_parser = amount)]
    pub retention_mib: f64,
    /// Each node's disk budget for the Raft log, in addition to these limits
    #[arg(long, value_name = "MIB", default_value_t = 512, value_parser = value_parser!(u32).range(128..=1 << 20))]
    pub log_disk_mib: u32,
    /// The Raft log's memory budget on each node
    #[arg(long, value_name = "MIB", default_value_t = 32, value_parser = value_parser!(u64).range(10..=1 << 20))]
    pub log_memory_mib: u64,
}

impl Settings {
    /// Returns the duration of a measurement.
    pub fn length(&self) -> Duration {
        Duration::from_secs_f64(self.seconds)
    }

    /// Returns the time that the nodes get to adapt to a new load.
    pub fn warm_up(&self) -> Duration {
        self.length() / 5
    }
}

/// Converts MiB to bytes.
pub fn bytes(mib: f64) -> u64 {
    (mib * f64::from(1 << 20)) as u64
}

fn amount(text: &str) -> Result<f64, &'static str> {
    let number = text.parse().ok().filter(|number| (0.01..=100_000.0).contains(number));
    number.ok_or("expected a number from 0.01 to 100000")
}
