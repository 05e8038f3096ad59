//! The command-line options of `coracle-bench load`.

use std::path::PathBuf;

use clap::Args;
use coracle_bench::driver::DriverArgs;

use super::access::AccessArgs;
use super::error::LoadError;
use super::mix::Shares;
use super::spec::{Spec, SpecArgs};
use super::spec_file;
use super::workload::STAMP_BYTES;

/// Options of `coracle-bench load`.
#[derive(Args, Clone, Debug)]
pub struct LoadArgs {
    /// Seed servers as host:port; one member of a cluster is enough [default: 127.0.0.1:7001, or
    /// with --flamegraph a server in this process]
    #[arg(long, value_delimiter = ',')]
    pub(super) addr: Vec<String>,
    /// Treat the address as a single RESP server, not a cluster
    #[arg(long)]
    pub(super) single: bool,
    /// End each batch that has writes with `WAITAOF 1 N 0`, so that they count only when they are
    /// also on disk on N replicas (Redis 7.2 or newer)
    #[arg(long, value_name = "N", conflicts_with = "rate")]
    #[arg(value_parser = clap::value_parser!(u32).range(1..=9))]
    pub(super) waitaof: Option<u32>,
    /// Verify every value read, read back all acknowledged writes at the end, and compare replicas
    #[arg(long)]
    pub(super) check: bool,
    /// Number of load threads; one is enough unless it is the bottleneck
    #[arg(long, default_value_t = 1)]
    #[arg(value_parser = clap::value_parser!(u32).range(1..=256))]
    pub(super) threads: u32,
    /// Reply timeout in milliseconds, after which the connection is closed
    #[arg(long, default_value_t = 5_000)]
    #[arg(value_parser = clap::value_parser!(u64).range(1..=600_000))]
    pub(super) timeout_ms: u64,
    /// How long to retry a temporarily refused request, and to wait for a replica that lags or is
    /// unavailable at the end of --check, in milliseconds
    #[arg(long, default_value_t = 10_000)]
    #[arg(value_parser = clap::value_parser!(u64).range(1..=600_000))]
    pub(super) retry_ms: u64,
    /// Read the workload options from a TOML file, as in `read_percent = 50`; flags override it
    #[arg(long, value_name = "FILE", help_heading = "Workload")]
    pub(super) workload: Option<PathBuf>,
    #[command(flatten)]
    pub(super) spec: SpecArgs,
    #[command(flatten)]
    pub(super) driver: DriverArgs,
    #[command(flatten)]
    pub(super) access: AccessArgs,
}

impl LoadArgs {
    /// Combines the flags with the workload file, and checks that the result is consistent.
    pub(super) fn resolve(&self) -> Result<Spec, LoadError> {
        let file = self.workload.as_deref().map(spec_file::read).transpose()?;
        let mut spec = Spec::new(self.spec.clone(), file.unwrap_or_default());
        if self.driver.sweep.is_on() {
            // A sweep overrides the file, but contradicts these flags.
            (spec.pace.rate, spec.pace.requests) = (self.spec.pace.rate, self.spec.pace.requests);
        }
        let Shares { read_percent, insert_percent, rmw_percent } = spec.shares;
        if read_percent + insert_percent + rmw_percent > 100 {
            return Err(LoadError::Shares { read_percent, insert_percent, rmw_percent });
        }
        if self.waitaof.is_some() && (spec.pace.rate.is_some() || self.driver.sweep.is_on()) {
            return Err(LoadError::WaitAofWithRate);
        }
        if self.check && spec.sizes.iter().any(|bytes| bytes < STAMP_BYTES) {
            return Err(LoadError::ValueTooSmall);
        }
        Ok(spec)
    }
}
