//! [`Site`]: the cluster of one measurement, and its directory.

use coracle::{Client, ShardId};
use futures_util::future::try_join_all;
use tempfile::TempDir;

use super::error::FollowError;
use super::node::SUBCOMMAND;
use super::options::{FollowArgs, Settings};
use crate::nodes::{Cluster, Spec, finish};
use crate::scratch::scratch;

/// The most shards that get a single call at once.
pub const CALLS_MAX: usize = 1024;

/// A running cluster. Dropping it kills the nodes and deletes their data.
pub struct Site {
    pub cluster: Cluster,
    /// Declared after the cluster, which has to end first.
    _dir: TempDir,
}

impl Site {
    /// Starts nodes whose shards each keep `retention_bytes`, or else everything.
    ///
    /// # Errors
    /// A node cannot start.
    pub fn start(
        args: &FollowArgs,
        shards: u32,
        retention_bytes: Option<u64>,
    ) -> Result<Self, FollowError> {
        let retention = retention_bytes.map(|bytes| format!(" --retention-bytes {bytes}"));
        Self::start_with(args, shards, &retention.unwrap_or_default())
    }

    /// Starts nodes with further `options`, each after a space.
    ///
    /// # Errors
    /// A node cannot start.
    pub fn start_with(args: &FollowArgs, shards: u32, options: &str) -> Result<Self, FollowError> {
        let Settings { nodes, log_disk_mib, log_memory_mib, .. } = args.settings;
        let spec = Spec {
            command: format!("{SUBCOMMAND} --log-disk-mib {log_disk_mib}{options}"),
            nodes,
            cores: 1,
            shards,
            log_memory_mib,
            cgroup_mib: None,
            cgroup_parent: None,
        };
        let dir = scratch(&args.files.dir)?;
        Ok(Self { cluster: Cluster::start(&spec, dir.path())?, _dir: dir })
    }

    /// Returns a client with connections of its own, which has found the leader of every shard.
    ///
    /// # Errors
    /// A shard does not answer.
    pub fn connect(&self) -> Result<Client, FollowError> {
        let client = finish(self.cluster.client().connect())??;
        let log = client.log();
        for shards in Vec::from_iter((0..client.shards()).map(ShardId)).chunks(CALLS_MAX) {
            finish(try_join_all(shards.iter().map(|shard| log.info(*shard))))??;
        }
        Ok(client)
    }
}
