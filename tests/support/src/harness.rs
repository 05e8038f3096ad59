//! Starts, stops and observes the processes of a test's nodes.
//!
//! The caller chooses each node's command line, and decides when a node counts as ready.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use serde::Serialize;
use tempfile::TempDir;

use super::child;
use super::client::Client;
use super::confine::Confinement;
use super::network::Network;
use super::ports::Ports;
use super::process::{self, Ended, Process};
use super::wait::{self, SOON};

/// A test client's timeout for one reply. It only matters if a node hangs, because a killed node
/// closes its connections immediately.
pub const REPLY_TIMEOUT: Duration = Duration::from_secs(2);

/// The processes, ports and directories of a test's nodes, which are numbered from 1.
#[derive(Debug)]
pub struct Harness {
    // Declared first, so that the processes are killed before the other fields are dropped.
    pub running: BTreeMap<u64, Process>,
    pub network: Network,
    pub ports: Ports,
    /// Whether each data directory has its own parent directory.
    apart: bool,
    directory: TempDir,
}

impl Harness {
    /// Reserves ports and a directory without starting any node.
    pub fn new() -> Self {
        let directory = super::scratch::directory();
        let (running, ports) = (BTreeMap::new(), Ports::reserve());
        Self { running, network: Network::Plain, ports, apart: false, directory }
    }

    /// Keeps the data on a real file system. Call it before any node starts.
    pub fn use_disk(&mut self) {
        self.directory = super::scratch::on_disk();
    }

    /// Puts each data directory in its own parent directory.
    pub fn keep_apart(&mut self) {
        self.apart = true;
    }

    /// Keeps the directory for later inspection, and returns its path.
    pub fn keep_directory(&mut self) -> PathBuf {
        self.directory.disable_cleanup(true);
        self.directory.path().to_owned()
    }

    /// Returns a path in the temporary directory.
    pub fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    /// Returns the data directory of node `id`.
    pub fn data_dir(&self, id: u64) -> PathBuf {
        let parent = if self.apart { format!("home-{id}/") } else { String::new() };
        self.path(&format!("{parent}node-{id}"))
    }

    /// Returns the file to which all processes of node `id` append their output.
    pub fn log(&self, id: u64) -> PathBuf {
        self.path(&format!("node-{id}.log"))
    }

    /// Returns the client address of node `id`.
    pub fn address(&self, id: u64) -> SocketAddr {
        (self.network.host(id), self.ports.client(id)).into()
    }

    /// Returns the peer address of node `id`.
    pub fn peer_address(&self, id: u64) -> SocketAddr {
        (self.network.host(id), self.ports.peer(id)).into()
    }

    /// Returns the admin address of node `id`.
    pub fn admin_address(&self, id: u64) -> SocketAddr {
        (Ipv4Addr::LOCALHOST, self.ports.admin(id)).into()
    }

    /// Returns the value of `--member` for node `id`.
    pub fn member(&self, id: u64) -> String {
        self.member_seen_by(id, id)
    }

    /// Returns the value of `--member` for node `id`, as passed to node `viewer`.
    pub fn member_seen_by(&self, viewer: u64, id: u64) -> String {
        let peer = self.network.peer(viewer, id, self.ports.peer(id));
        format!("{id}={},{peer}", self.address(id))
    }

    /// Returns a new client whose seeds are the nodes `ids`.
    pub fn client_of(&self, ids: impl IntoIterator<Item = u64>) -> Client {
        Client::new(ids.into_iter().map(|id| self.address(id)).collect(), REPLY_TIMEOUT)
    }

    /// Starts `command` as node `id`, which must not be running.
    #[track_caller]
    pub fn start_command(&mut self, id: u64, command: Command) {
        let process = Process::start_command(&format!("node {id}"), command, &self.log(id));
        assert!(self.running.insert(id, process).is_none(), "node {id} runs already");
    }

    /// Starts `coracle` with `arguments` as node `id`.
    #[track_caller]
    pub fn start_coracle(&mut self, id: u64, arguments: &[String], confinement: Confinement) {
        self.start_command(id, process::coracle(arguments, &self.log(id), confinement));
    }

    /// Starts the current test again as node `id`. See [`child::main`].
    #[track_caller]
    pub fn start_child(&mut self, id: u64, arguments: &impl Serialize) {
        self.start_command(id, child::command(arguments));
    }

    /// Returns the process of node `id`.
    #[track_caller]
    pub fn node(&self, id: u64) -> &Process {
        self.running.get(&id).unwrap_or_else(|| panic!("node {id} does not run"))
    }

    /// Takes ownership of the process of node `id`, so that the caller can wait for it to exit.
    #[track_caller]
    pub fn take(&mut self, id: u64) -> Process {
        self.running.remove(&id).unwrap_or_else(|| panic!("node {id} does not run"))
    }

    /// Kills node `id`, like `kill -9`.
    #[track_caller]
    pub fn kill(&mut self, id: u64) {
        self.take(id).kill();
    }

    /// Kills all nodes as close to simultaneously as possible.
    pub fn kill_all(&mut self) {
        for process in self.running.values() {
            process.signal(libc::SIGKILL);
        }
        self.running.clear();
    }

    /// Sends `signal` to node `id` and waits for it to exit.
    #[track_caller]
    pub fn end_with(&mut self, id: u64, signal: libc::c_int) -> Ended {
        self.node(id).signal(signal);
        self.take(id).wait_end(SOON)
    }

    /// Sends SIGTERM to node `id` and waits for it to exit.
    #[track_caller]
    pub fn terminate(&mut self, id: u64) -> Ended {
        self.end_with(id, libc::SIGTERM)
    }

    /// As [`Harness::terminate`], and asserts that the node exits successfully.
    #[track_caller]
    pub fn stop(&mut self, id: u64) {
        let ended = self.terminate(id);
        assert!(ended.status.success(), "node {id}: {}\n{}", ended.status, ended.output);
    }

    /// Deletes the data of node `id`, which must not be running.
    #[track_caller]
    pub fn wipe(&self, id: u64) {
        assert!(!self.running.contains_key(&id), "node {id} runs");
        std::fs::remove_dir_all(self.data_dir(id)).unwrap();
    }

    /// Panics if a started node has exited.
    #[track_caller]
    pub fn assert_running(&mut self) {
        for (id, process) in &mut self.running {
            assert!(process.is_running(), "node {id} has ended:\n{}", process.output());
        }
    }

    /// Succeeds if node `id` has stored `protocol` as the version that all members support.
    pub fn has_floor(&self, id: u64, protocol: u8) -> Result<(), String> {
        let file = self.data_dir(id).join("cluster.toml");
        let text = std::fs::read_to_string(file).unwrap_or_default();
        let line = format!("protocol = {protocol}");
        if text.lines().any(|found| found == line) { Ok(()) } else { Err(text) }
    }

    /// Waits until node `id` has logged `text` since its last start.
    #[track_caller]
    pub fn wait_for_output(&self, id: u64, text: &str) {
        wait::until(&format!("node {id} to log {text:?}"), SOON, || {
            let output = self.node(id).output();
            if output.contains(text) { Ok(()) } else { Err(output) }
        });
    }
}

/// Makes the methods of [`Harness`] available on a type that has one in its field `harness`.
#[macro_export]
macro_rules! extends_harness {
    ($wrapper:ty) => {
        impl std::ops::Deref for $wrapper {
            type Target = $crate::harness::Harness;

            fn deref(&self) -> &Self::Target {
                &self.harness
            }
        }

        impl std::ops::DerefMut for $wrapper {
            fn deref_mut(&mut self) -> &mut Self::Target {
                &mut self.harness
            }
        }
    };
}
pub use extends_harness;
