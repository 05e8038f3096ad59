//! [`Site`]: the cluster of one measurement, and its directory.

use coracle::{Log, Shard};
use coracle_bench::frame::Fallible;
use coracle_bench::nodes::{Cluster, Spec, call_all, finish, fixed_shards};
use coracle_bench::scratch::scratch;
use tempfile::TempDir;

use super::options::{FollowArgs, Settings};

/// The most shards that get a single call at once.
pub const CALLS_MAX: usize = 1024;

/// A running cluster. Dropping it kills the nodes and deletes their data.
pub struct Site {
    pub cluster: Cluster,
    /// Declared after the cluster, which has to end first.
    _dir: TempDir,
}

impl Site {
    /// Starts nodes with further `options`.
    pub fn start(args: &FollowArgs, shards: u32, options: &str) -> Fallible<Self> {
        let Settings { nodes, log_disk_mib, log_memory_mib, .. } = args.settings;
        let budgets = format!("--log-disk-mib {log_disk_mib} --log-memory-mib {log_memory_mib}");
        let spec = Spec::own(&format!("node follow {budgets} {options}"), nodes, 1, shards);
        let dir = scratch(&args.files.dir)?;
        Ok(Self { cluster: Cluster::start(&spec, dir.path())?, _dir: dir })
    }

    /// Returns the logs through a new client, which has found the leader of each.
    pub fn connect(&self) -> Fallible<Vec<Shard<Log>>> {
        let logs = fixed_shards::<Log>(&finish(self.cluster.client().connect())??)?;
        call_all(CALLS_MAX, logs.iter().map(Shard::feed_info))?;
        Ok(logs)
    }
}
