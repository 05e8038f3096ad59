//! Starts the programs under test and a server for them, and waits for conditions.

use std::net::SocketAddr;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use coracle::{LocalCluster, LocalClusterConfig};
use coracle_process::Process;

pub const TOOL: &str = env!("CARGO_BIN_EXE_coracle-bench");

/// Starts `program` in `dir` with the words of `line`. Its output goes to the file `log` there.
pub fn start(program: impl AsRef<Path>, dir: &Path, line: &str, log: &str) -> Process {
    let mut command = Command::new(program.as_ref());
    command.args(line.split_whitespace()).current_dir(dir);
    Process::start(line, command, &dir.join(log)).unwrap()
}

/// Starts a server with one node and one shard in this process. Returns its client address too.
pub fn start_server(dir: &Path) -> (LocalCluster, SocketAddr) {
    let free = LocalClusterConfig::on_free_ports(dir).unwrap();
    let config = LocalClusterConfig { nodes: 1, shards: 1, ..free };
    let server = LocalCluster::start_with(&config, |mut node| {
        node.segment_mib = 16;
        coracle_server::builder(node)
    });
    (server.unwrap(), ([127, 0, 0, 1], config.port).into())
}

/// Calls `poll` until it returns a value. It does not back off, because some tests wait for a phase
/// of a run that they interrupt.
#[track_caller]
pub fn until<T>(what: &str, timeout: Duration, mut poll: impl FnMut() -> Option<T>) -> T {
    let begun = Instant::now();
    loop {
        if let Some(found) = poll() {
            return found;
        }
        assert!(begun.elapsed() < timeout, "timed out waiting for {what}");
        std::thread::sleep(Duration::from_millis(10));
    }
}
