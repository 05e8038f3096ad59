//! A single-node cluster that can be restarted repeatedly.

use std::net::SocketAddr;
use std::path::Path;

use coracle_testkit::connection::Connection;

use super::Reply;
use super::confine::Confinement;
use super::harness::Harness;
use super::process::serve_arguments;
use super::wait::{self, SOON};

/// A single-node cluster.
#[derive(Debug)]
pub struct Single {
    harness: Harness,
    arguments: Vec<String>,
}

impl Single {
    /// Reserves ports without starting the node. `settings` holds extra arguments, separated by
    /// spaces.
    pub fn new(data: &Path, settings: &str) -> Self {
        let harness = Harness::new();
        let (client, peer) = (harness.address(1), harness.peer_address(1));
        let more =
            format!("--snapshot-log-mib 16 --client {client} --peer {peer} --no-admin {settings}");
        Self { harness, arguments: serve_arguments(1, data, 4, more.split_whitespace()) }
    }

    /// Returns the client address.
    pub fn address(&self) -> SocketAddr {
        self.harness.address(1)
    }

    /// Returns the process id. The node must be running.
    pub fn id(&self) -> u32 {
        self.harness.node(1).id()
    }

    /// Starts the node, in place of any earlier process, without waiting for it to be ready.
    pub fn launch(&mut self) {
        self.harness.running.clear();
        self.harness.start_coracle(1, &self.arguments, Confinement::default());
    }

    /// Starts the node and waits until it serves `keys` keys.
    pub fn start(&mut self, keys: usize) -> Connection {
        self.launch();
        wait::until(&format!("a node with {keys} keys"), SOON, || {
            self.harness.assert_running();
            self.serves(keys)
        })
    }

    /// Waits until the node serves `keys` keys, restarting it like a supervisor if it exits.
    pub fn recovers(&mut self, keys: usize) -> Connection {
        wait::until(&format!("a node with {keys} keys"), SOON, || {
            if !self.harness.running.get_mut(&1).unwrap().is_running() {
                self.launch();
            }
            self.serves(keys).map_err(|error| format!("{error}\n{}", self.output()))
        })
    }

    fn serves(&self, keys: usize) -> Result<Connection, String> {
        let mut connection =
            Connection::open(self.address(), SOON).map_err(|error| error.to_string())?;
        match connection.command("DBSIZE").map_err(|error| error.to_string())? {
            Reply::Integer(found) if found == keys as i64 => Ok(connection),
            other => Err(other.to_string()),
        }
    }

    /// Returns the output of the running node since its start.
    pub fn output(&self) -> String {
        self.harness.running.get(&1).map_or_else(String::new, |process| process.output())
    }

    /// Stops the node, with `kill -9` if `kills` is set and with SIGTERM otherwise.
    pub fn end(&mut self, kills: bool) {
        if kills {
            return self.harness.kill(1);
        }
        let ended = self.harness.terminate(1);
        // A node that is still starting exits immediately, and indicates this in its exit code.
        let is_well = ended.status.success() || ended.status.code() == Some(128 + libc::SIGTERM);
        assert!(is_well, "{}\n{}", ended.status, ended.output);
    }
}
