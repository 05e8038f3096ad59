//! Three `serve` processes with their directories, or one `dev` process.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use coracle::server::slot_of;
use coracle_testkit::slots::parse_cluster_slots;
use tempfile::TempDir;

use super::client::{Client, Outcome};
use super::confine::Confinement;
use super::network::Network;
use super::network::namespace::Namespaces;
use super::ports::Ports;
use super::process::{Ended, Process, temporary_directory};
use super::wait::{self, SOON};
use super::{Connection, Reply};

/// Number of nodes in every test cluster.
pub const NODES: u64 = 3;

/// Number of shards in every test cluster, enough for each node to lead some.
pub const SHARDS: u16 = 8;

/// A test client's timeout for one reply. It only matters if a node hangs, because a killed node
/// closes its connections immediately.
pub const REPLY_TIMEOUT: Duration = Duration::from_secs(2);

/// A cluster of `serve` processes on loopback, one core each.
#[derive(Debug)]
pub struct Cluster {
    // Declared before the directory, so that the processes are killed before it is removed.
    nodes: BTreeMap<u64, Process>,
    network: Network,
    ports: Ports,
    settings: Vec<String>,
    directory: TempDir,
}

impl Cluster {
    /// Reserves ports and a directory without starting any node.
    pub fn prepare() -> Self {
        Self::on(Network::Plain, Ports::reserve())
    }

    /// As [`Cluster::prepare`], with a proxy between the nodes.
    pub fn prepare_proxied(seed: u64) -> Self {
        let ports = Ports::reserve();
        Self::on(Network::proxied(&ports, NODES, seed), ports)
    }

    /// As [`Cluster::prepare`], with a network namespace for each node.
    ///
    /// # Errors
    /// Returns the reason that namespaces are unavailable.
    pub fn prepare_in_namespaces() -> Result<Self, String> {
        Ok(Self::on(Network::Namespaces(Namespaces::make(NODES)?), Ports::reserve()))
    }

    fn on(network: Network, ports: Ports) -> Self {
        let directory = tempfile::Builder::new().prefix("coracle-test-").tempdir().unwrap();
        Self { nodes: BTreeMap::new(), network, ports, settings: Vec::new(), directory }
    }

    /// Returns the network between the nodes.
    pub fn network(&mut self) -> &mut Network {
        &mut self.network
    }

    /// Sets extra arguments, separated by spaces, for the nodes started from now on.
    pub fn configure(&mut self, settings: &str) {
        self.settings = settings.split_whitespace().map(str::to_owned).collect();
    }

    /// Keeps the directory after the cluster is dropped, and returns its path.
    pub fn keep_directory(&mut self) -> PathBuf {
        self.directory.disable_cleanup(true);
        self.directory.path().to_owned()
    }

    /// Starts three nodes and waits until every slot is served.
    pub fn start() -> Self {
        let mut cluster = Self::prepare();
        cluster.start_all();
        cluster
    }

    /// Starts the stopped nodes and waits until every slot is served.
    pub fn start_all(&mut self) {
        for id in 1..=NODES {
            if !self.nodes.contains_key(&id) {
                self.start_node(id);
            }
        }
        self.wait_ready();
    }

    /// Starts node `id` without waiting for it to be ready.
    pub fn start_node(&mut self, id: u64) {
        let network = self.network.namespace(id);
        self.start_node_in(id, Confinement { network, ..Confinement::default() });
    }

    /// Starts node `id` under `confinement` without waiting for it to be ready.
    pub fn start_node_in(&mut self, id: u64, confinement: Confinement) {
        let process = self.spawn(&format!("node {id}"), &self.arguments(id), confinement);
        assert!(self.nodes.insert(id, process).is_none(), "node {id} runs already");
    }

    /// Starts `coracle` with arbitrary arguments, logging next to the nodes.
    pub fn spawn(&self, name: &str, arguments: &[String], confinement: Confinement) -> Process {
        let log = self.directory.path().join(format!("{}.log", name.replace(' ', "-")));
        Process::start(name, arguments, &log, confinement)
    }

    /// Returns the arguments of `coracle serve` for node `id`.
    pub fn arguments(&self, id: u64) -> Vec<String> {
        let mut arguments = vec!["serve".to_owned()];
        let mut option = |name: &str, value: String| arguments.extend([name.to_owned(), value]);
        option("--id", id.to_string());
        option("--data-dir", self.data_dir(id).to_str().unwrap().to_owned());
        option("--cores", "1".to_owned());
        option("--shards", SHARDS.to_string());
        for member in 1..=NODES {
            option("--member", self.member_seen_by(id, member));
        }
        if matches!(self.network, Network::Namespaces(_)) {
            // Their addresses make the nodes look like separate machines.
            option("--pin", "never".to_owned());
            arguments.push("--no-admin".to_owned());
        }
        arguments.extend(self.settings.iter().cloned());
        arguments
    }

    /// Returns the value of `--member` for node `id`.
    pub fn member(&self, id: u64) -> String {
        self.member_seen_by(id, id)
    }

    /// Returns the value of `--member` for node `id`, as passed to node `viewer`.
    fn member_seen_by(&self, viewer: u64, id: u64) -> String {
        let peer = self.network.peer(viewer, id, self.ports.peer(id));
        format!("{id}={},{peer}", self.address(id))
    }

    /// Returns the data directory of node `id`.
    pub fn data_dir(&self, id: u64) -> PathBuf {
        self.directory.path().join(format!("node-{id}"))
    }

    /// Returns a path in the cluster's temporary directory.
    pub fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    /// Returns the client address of node `id`.
    pub fn address(&self, id: u64) -> SocketAddr {
        (self.network.host(id), self.ports.client(id)).into()
    }

    /// Returns the client addresses of all nodes.
    pub fn addresses(&self) -> Vec<SocketAddr> {
        (1..=NODES).map(|id| self.address(id)).collect()
    }

    /// Returns the peer address of node `id`.
    pub fn peer_address(&self, id: u64) -> SocketAddr {
        (self.network.host(id), self.ports.peer(id)).into()
    }

    /// Asserts that `coracle` rejects `arguments` with a nonzero exit code, without panicking, and
    /// with a message that contains all of `fragments` (ignoring case).
    #[track_caller]
    pub fn refuses(&self, arguments: &[String], confinement: Confinement, fragments: &[&str]) {
        let ended = self.spawn("refused", arguments, confinement).wait_end(SOON);
        let output = &ended.output;
        assert!(!ended.status.success(), "{arguments:?} was not refused:\n{output}");
        assert!(
            ended.status.code().is_some(),
            "{arguments:?} crashed, {}:\n{output}",
            ended.status
        );
        assert!(!output.contains("panicked"), "{arguments:?} panicked:\n{output}");
        for fragment in fragments {
            let found = output.to_lowercase().contains(&fragment.to_lowercase());
            assert!(found, "the refusal of {arguments:?} does not say {fragment:?}:\n{output}");
        }
    }

    /// Returns the admin address of node `id`.
    pub fn admin_address(&self, id: u64) -> SocketAddr {
        (Ipv4Addr::LOCALHOST, self.ports.admin(id)).into()
    }

    /// Returns the process of node `id`.
    #[track_caller]
    pub fn node(&self, id: u64) -> &Process {
        self.nodes.get(&id).unwrap_or_else(|| panic!("node {id} does not run"))
    }

    /// Returns the process of node `id`, or `None` if it is not running.
    pub fn process(&mut self, id: u64) -> Option<&mut Process> {
        self.nodes.get_mut(&id)
    }

    /// Takes ownership of the process of node `id`, so that the caller can wait for it to exit.
    pub fn take_process(&mut self, id: u64) -> Option<Process> {
        self.nodes.remove(&id)
    }

    /// Kills node `id`, like `kill -9`.
    #[track_caller]
    pub fn kill(&mut self, id: u64) {
        self.nodes.remove(&id).unwrap_or_else(|| panic!("node {id} does not run")).kill();
    }

    /// Kills all nodes as close to simultaneously as possible.
    pub fn kill_all(&mut self) {
        for process in self.nodes.values() {
            process.signal(libc::SIGKILL);
        }
        self.nodes.clear();
    }

    /// Deletes the data of node `id`, which must not be running.
    #[track_caller]
    pub fn wipe(&mut self, id: u64) {
        assert!(!self.nodes.contains_key(&id), "node {id} runs");
        std::fs::remove_dir_all(self.data_dir(id)).unwrap();
    }

    /// Sends SIGTERM to node `id` and waits for it to exit.
    #[track_caller]
    pub fn terminate(&mut self, id: u64) -> Ended {
        self.node(id).signal(libc::SIGTERM);
        self.nodes.remove(&id).unwrap().wait_end(SOON)
    }

    /// Returns a new client.
    pub fn client(&self) -> Client {
        Client::new(self.addresses(), REPLY_TIMEOUT)
    }

    /// Opens a connection to node `id`.
    #[track_caller]
    pub fn connect(&self, id: u64) -> Connection {
        wait::until(&format!("a connection to node {id}"), SOON, || {
            Connection::open(self.address(id), SOON).map_err(|error| error.to_string())
        })
    }

    /// Waits until a write to every shard is acknowledged. Panics if a node has exited.
    #[track_caller]
    pub fn wait_ready(&mut self) {
        let mut client = self.client();
        for shard in 0..SHARDS {
            let key = key_in_shard("ready", shard);
            wait::until(&format!("a write to shard {shard}"), SOON, || {
                self.assert_running();
                match client.set(&key, "yes", Duration::from_millis(500)) {
                    Outcome::Done(_) => Ok(()),
                    other => Err(format!("{other:?}")),
                }
            });
        }
    }

    /// Panics if a started node has exited.
    #[track_caller]
    pub fn assert_running(&mut self) {
        for (id, process) in &mut self.nodes {
            assert!(process.is_running(), "node {id} has ended:\n{}", process.output());
        }
    }

    /// Returns the leader of the shard of `key`, according to the running node `asked`.
    pub fn leader_of(&self, key: &str, asked: u64) -> Option<u64> {
        let mut connection = Connection::open(self.address(asked), REPLY_TIMEOUT).ok()?;
        let slots = connection.command("CLUSTER SLOTS").ok()?;
        let slots = parse_cluster_slots(&slots, self.address(asked)).ok()?;
        let slot = slot_of(key.as_bytes());
        let range = slots.iter().find(|range| (range.first..=range.last).contains(&slot))?;
        (1..=NODES).find(|id| self.address(*id) == range.owner)
    }

    /// Returns the value of `key` on the local replica of node `id`, which may be stale.
    pub fn replica_value(&self, id: u64, key: &str) -> Result<Option<String>, String> {
        let run = || {
            let mut connection = Connection::open(self.address(id), REPLY_TIMEOUT)?;
            connection.command("READONLY")?;
            connection.call(&[b"GET", key.as_bytes()])
        };
        match run().map_err(|error| error.to_string())? {
            Reply::Nil => Ok(None),
            Reply::Bulk(bytes) => Ok(Some(String::from_utf8_lossy(&bytes).into_owned())),
            other => Err(other.to_string()),
        }
    }
}

/// Returns a key that starts with `stem` and maps to `shard`.
pub fn key_in_shard(stem: &str, shard: u16) -> String {
    let per_shard = 16_384 / SHARDS;
    (0..)
        .map(|nth| format!("{stem}-{nth}"))
        .find(|key| slot_of(key.as_bytes()) / per_shard == shard)
        .unwrap()
}

/// Ports and a directory for `coracle dev`, which outlive the process.
#[derive(Debug)]
pub struct Place {
    ports: Ports,
    directory: TempDir,
}

impl Place {
    /// Reserves the ports and the directory.
    pub fn reserve() -> Self {
        let directory = tempfile::Builder::new().prefix("coracle-test-").tempdir().unwrap();
        Self { ports: Ports::reserve(), directory }
    }

    fn log(&self) -> PathBuf {
        self.directory.path().join("dev.log")
    }

    /// Lists the files in the temporary directory of the `coracle dev` process.
    pub fn temporary_files(&self) -> Vec<PathBuf> {
        let entries = std::fs::read_dir(temporary_directory(&self.log())).unwrap();
        entries.map(|entry| entry.unwrap().path()).collect()
    }
}

/// One `coracle dev` process.
#[derive(Debug)]
pub struct Dev {
    process: Process,
    place: Place,
}

impl Dev {
    /// Starts `coracle dev` on a free port with `more` arguments and waits until it serves.
    pub fn start(more: &[&str]) -> Self {
        Self::start_at(Place::reserve(), more)
    }

    /// As [`Dev::start`], with ports and a directory that may be reused from an earlier run.
    pub fn start_at(place: Place, more: &[&str]) -> Self {
        let mut arguments =
            vec!["dev".to_owned(), "--port".to_owned(), place.ports.base.to_string()];
        arguments.extend(more.iter().map(|argument| (*argument).to_owned()));
        let process = Process::start("dev", &arguments, &place.log(), Confinement::default());
        let mut dev = Self { process, place };
        dev.wait_ready();
        dev
    }

    /// Returns the ports and the directory.
    pub fn place(&self) -> &Place {
        &self.place
    }

    /// Returns the process.
    pub fn process(&self) -> &Process {
        &self.process
    }

    /// Returns the first client port.
    pub fn port(&self) -> u16 {
        self.place.ports.base
    }

    /// Returns the client address of node `id`.
    pub fn address(&self, id: u64) -> SocketAddr {
        (Ipv4Addr::LOCALHOST, self.place.ports.client(id)).into()
    }

    /// Returns the peer address of node `id`.
    pub fn peer_address(&self, id: u64) -> SocketAddr {
        (Ipv4Addr::LOCALHOST, self.place.ports.peer(id)).into()
    }

    /// Returns the maximum size of a command argument in bytes, as reported by the server.
    #[track_caller]
    pub fn bulk_bytes_max(&self) -> usize {
        let mut connection = Connection::open(self.address(1), SOON).unwrap();
        let reply = connection.command("CONFIG GET proto-max-bulk-len").unwrap();
        let Reply::Array(pair) = &reply else { panic!("{reply}") };
        pair[1].text().unwrap().parse().unwrap()
    }

    /// Returns a client whose only seed is node `id`.
    pub fn client(&self, id: u64) -> Client {
        Client::new(vec![self.address(id)], REPLY_TIMEOUT)
    }

    /// Waits until all nodes have started and the cluster acknowledges a write, through node 1.
    #[track_caller]
    pub fn wait_ready(&mut self) {
        wait::until("the start of all nodes", SOON, || {
            assert!(self.process.is_running(), "dev has ended:\n{}", self.process.output());
            let output = self.process.output();
            if output.contains("Ctrl-C stops it.") { Ok(()) } else { Err(output) }
        });
        let mut client = self.client(1);
        wait::until("the first write", SOON, || {
            assert!(self.process.is_running(), "dev has ended:\n{}", self.process.output());
            match client.set("ready", "yes", Duration::from_millis(500)) {
                Outcome::Done(_) => Ok(()),
                other => Err(format!("{other:?}")),
            }
        });
    }

    /// Sends `signal` to the process and waits for it to exit.
    #[track_caller]
    pub fn end(self, signal: libc::c_int) -> (Ended, Place) {
        self.process.signal(signal);
        (self.process.wait_end(SOON), self.place)
    }
}
