//! A single-node cluster that can be restarted repeatedly.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};

use tempfile::TempDir;

use super::confine::Confinement;
use super::ports::Ports;
use super::process::Process;
use super::wait::{self, SOON};
use super::{Connection, Reply};

/// A single-node cluster.
#[derive(Debug)]
pub struct Single {
    process: Option<Process>,
    arguments: Vec<String>,
    address: SocketAddr,
    log: PathBuf,
    _ports: Ports,
    // Declared last, so that the process is killed before the directory is removed.
    _directory: TempDir,
}

impl Single {
    /// Reserves ports without starting the node. `settings` holds extra arguments, each preceded by
    /// a space.
    pub fn new(data: &Path, settings: &str) -> Self {
        let (ports, directory) = (Ports::reserve(), tempfile::tempdir().unwrap());
        let text = format!(
            "serve --id 1 --data-dir {} --shards 4 --segment-mib 16 --snapshot-log-mib 16 --client 127.0.0.1:{} \
             --peer 127.0.0.1:{} --no-admin{settings}",
            data.display(),
            ports.client(1),
            ports.peer(1)
        );
        Self {
            process: None,
            arguments: text.split(' ').map(str::to_owned).collect(),
            address: (Ipv4Addr::LOCALHOST, ports.client(1)).into(),
            log: directory.path().join("node.log"),
            _ports: ports,
            _directory: directory,
        }
    }

    /// Returns the client address.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Returns the process id. The node must be running.
    pub fn id(&self) -> u32 {
        self.process.as_ref().unwrap().id()
    }

    /// Starts the node without waiting for it to be ready.
    pub fn launch(&mut self) {
        let confinement = Confinement::default();
        self.process = Some(Process::start("the node", &self.arguments, &self.log, confinement));
    }

    /// Starts the node and waits until it serves `keys` keys.
    pub fn start(&mut self, keys: usize) -> Connection {
        self.launch();
        wait::until(&format!("a node with {keys} keys"), SOON, || {
            let process = self.process.as_mut().unwrap();
            assert!(process.is_running(), "it has ended:\n{}", process.output());
            self.serves(keys)
        })
    }

    /// Waits until the node serves `keys` keys, restarting it like a supervisor if it exits.
    pub fn recovers(&mut self, keys: usize) -> Connection {
        wait::until(&format!("a node with {keys} keys"), SOON, || {
            if !self.process.as_mut().unwrap().is_running() {
                self.launch();
            }
            self.serves(keys).map_err(|error| format!("{error}\n{}", self.output()))
        })
    }

    fn serves(&self, keys: usize) -> Result<Connection, String> {
        let mut connection =
            Connection::open(self.address, SOON).map_err(|error| error.to_string())?;
        match connection.command("DBSIZE").map_err(|error| error.to_string())? {
            Reply::Integer(found) if found == keys as i64 => Ok(connection),
            other => Err(other.to_string()),
        }
    }

    /// Returns the output of the running node since its start.
    pub fn output(&self) -> String {
        self.process.as_ref().map_or_else(String::new, |process| process.output())
    }

    /// Stops the node, with `kill -9` if `kills` is set and with SIGTERM otherwise.
    pub fn end(&mut self, kills: bool) {
        let process = self.process.take().unwrap();
        if kills {
            return process.kill();
        }
        process.signal(libc::SIGTERM);
        let ended = process.wait_end(SOON);
        // A node that is still starting exits immediately, and indicates this in its exit code.
        let is_well = ended.status.success() || ended.status.code() == Some(128 + libc::SIGTERM);
        assert!(is_well, "{}\n{}", ended.status, ended.output);
    }
}
