//! The server that `--flamegraph` runs in this process.

use std::path::Path;
use std::time::{Duration, Instant};

use coracle::{LocalCluster, LocalClusterConfig};
use coracle_bench::scratch::scratch;
use tempfile::TempDir;

use super::access::Access;
use super::error::LoadError;
use super::prepare::find_servers;

/// Startup timeout of the server.
const OWN_SERVER_MAX: Duration = Duration::from_secs(10);

/// A server in this process, with its data in the working directory's file system.
pub struct OwnServer {
    pub cluster: LocalCluster,
    pub address: String,
    _dir: TempDir,
}

impl OwnServer {
    /// Starts the server, and waits until it serves its slots.
    pub fn start() -> Result<Self, LoadError> {
        let dir = scratch(Path::new(".")).map_err(|error| LoadError::OwnServer(error.into()))?;
        let config = LocalClusterConfig::on_free_ports(dir.path());
        let config = config.map_err(|error| LoadError::OwnServer(error.into()))?;
        let config = LocalClusterConfig { nodes: 1, ..config };
        let address = format!("127.0.0.1:{}", config.port);
        let cluster = LocalCluster::start_with(&config, coracle_server::builder);
        let cluster = cluster.map_err(|error| LoadError::OwnServer(error.into()))?;
        let began = Instant::now();
        while let Err(error) =
            find_servers(std::slice::from_ref(&address), false, Access::default())
        {
            if began.elapsed() > OWN_SERVER_MAX {
                return Err(error);
            }
            std::thread::sleep(Duration::from_millis(10)); // until its shards have leaders
        }
        Ok(Self { cluster, address, _dir: dir })
    }
}
