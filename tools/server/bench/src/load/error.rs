//! The errors of `coracle-bench load`.

use std::io;

use thiserror::Error;

use super::spec_file::SpecFileError;
use super::topology::ReachError;
use super::workload::STAMP_BYTES;

/// The reason that a run failed or is invalid.
#[derive(Debug, Error)]
pub enum LoadError {
    /// A name in `--addr` cannot be resolved.
    #[error("cannot resolve {address}: {source}; give --addr as host:port")]
    Resolve {
        /// The address as given.
        address: String,
        /// The resolver's error.
        source: io::Error,
    },
    /// None of the servers can be reached.
    #[error("no server can be reached:{}", list(.0))]
    Unreachable(Vec<ReachError>),
    /// The values are too small to hold the stamp that `--check` needs.
    #[error(
        "--check needs --value-bytes {STAMP_BYTES} or more, because each value identifies its \
         key and write"
    )]
    ValueTooSmall,
    /// The workload file cannot be used.
    #[error(transparent)]
    SpecFile(#[from] SpecFileError),
    /// The percentages of the requests exceed 100.
    #[error(
        "{read_percent} % reads, {insert_percent} % inserts and {rmw_percent} % read-modify-writes \
         exceed 100 %; lower --read-percent, --insert-percent or --rmw-percent"
    )]
    Shares {
        /// Percentage of reads.
        read_percent: u32,
        /// Percentage of inserts.
        insert_percent: u32,
        /// Percentage of read-modify-writes.
        rmw_percent: u32,
    },
    /// The options select an open loop, which `--waitaof` does not support.
    #[error("--waitaof needs a closed loop; omit --sweep, and `rate` in the workload file")]
    WaitAofWithRate,
    /// The connections would exceed the open file limit.
    #[error(
        "{needed} open files are needed for {clients} clients, but only {limit} are allowed; \
         raise the limit (ulimit -n) or lower --clients"
    )]
    OpenFiles {
        /// Descriptors needed.
        needed: u64,
        /// The requested number of clients.
        clients: u32,
        /// The hard limit.
        limit: u64,
    },
    /// A write of the preload phase failed.
    #[error("the preload failed, so nothing was measured: {0}")]
    Preload(String),
    /// The servers were still failing at the end of the run.
    #[error("the servers had not recovered at the end of the run: {0}")]
    Outage(String),
    /// The check found incorrect values.
    #[error("the check failed: {0} values were incorrect; see the table")]
    Violations(u64),
    /// The check is incomplete.
    #[error("the check is incomplete: {keys} keys could not be read back: {reason}")]
    Unverified {
        /// Number of keys.
        keys: u64,
        /// The error of the last read.
        reason: String,
    },
    /// The in-process server for `--flamegraph` does not start.
    #[error("cannot start the in-process server: {0}")]
    OwnServer(Box<dyn std::error::Error + Send + Sync>),
}

fn list(errors: &[ReachError]) -> String {
    errors.iter().map(|error| format!("\n  {error}")).collect()
}
