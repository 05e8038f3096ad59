//! One or three `serve` processes with their directories, or one `dev` process.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use coracle_testkit::connection::Connection;
use coracle_testkit::slots::parse_cluster_slots;

use super::Reply;
use super::client::{Client, slot_of};
use super::confine::Confinement;
pub use super::harness::REPLY_TIMEOUT;
use super::harness::{Harness, extends_harness};
use super::network::Network;
use super::network::namespace::Namespaces;
use super::process::{Ended, Process, serve_arguments, temporary_directory};
use super::wait::{self, SOON};

/// Number of nodes in a test cluster, unless it has only one.
pub const NODES: u64 = 3;

/// Number of shards in every test cluster, enough for each node to lead some.
pub const SHARDS: u16 = 8;

/// A cluster of `serve` processes on loopback, one core each.
#[derive(Debug)]
pub struct Cluster {
    harness: Harness,
    nodes: u64,
    settings: Vec<String>,
}

extends_harness!(Cluster);

impl Cluster {
    /// Reserves ports and a directory without starting any node.
    pub fn prepare() -> Self {
        Self { harness: Harness::new(), nodes: NODES, settings: Vec::new() }
    }

    /// As [`Cluster::prepare`], with node 1 as the only member.
    pub fn prepare_alone() -> Self {
        Self { nodes: 1, ..Self::prepare() }
    }

    /// As [`Cluster::prepare`], with a proxy between the nodes.
    pub fn prepare_proxied(seed: u64) -> Self {
        let mut cluster = Self::prepare();
        cluster.network = Network::proxied(&cluster.ports, NODES, seed);
        cluster
    }

    /// As [`Cluster::prepare`], with a network namespace for each node.
    ///
    /// # Errors
    /// Returns the reason that namespaces are unavailable.
    pub fn prepare_in_namespaces() -> Result<Self, String> {
        let mut cluster = Self::prepare();
        cluster.network = Network::Namespaces(Namespaces::make(NODES)?);
        Ok(cluster)
    }

    /// Sets extra arguments, separated by spaces, for the nodes started from now on.
    pub fn configure(&mut self, settings: &str) {
        self.settings = settings.split_whitespace().map(str::to_owned).collect();
    }

    /// Starts three nodes and waits until every slot is served.
    pub fn start() -> Self {
        Self::start_with("")
    }

    /// As [`Cluster::start`], with extra arguments, separated by spaces.
    pub fn start_with(settings: &str) -> Self {
        let mut cluster = Self::prepare();
        cluster.configure(settings);
        cluster.start_all();
        cluster
    }

    /// Starts the stopped nodes and waits until every slot is served.
    pub fn start_all(&mut self) {
        for id in 1..=self.nodes {
            if !self.running.contains_key(&id) {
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
        let arguments = self.arguments(id);
        self.start_coracle(id, &arguments, confinement);
    }

    /// Starts `coracle` with arbitrary arguments, logging next to the nodes.
    pub fn spawn(&self, name: &str, arguments: &[String], confinement: Confinement) -> Process {
        let log = self.path(&format!("{}.log", name.replace(' ', "-")));
        Process::start(name, arguments, &log, confinement)
    }

    /// Returns the arguments of `coracle serve` for node `id`.
    pub fn arguments(&self, id: u64) -> Vec<String> {
        let mut more = vec!["--cores".to_owned(), "1".to_owned()];
        for member in 1..=self.nodes {
            more.extend(["--member".to_owned(), self.member_seen_by(id, member)]);
        }
        if matches!(self.network, Network::Namespaces(_)) {
            // In separate namespaces, the nodes assume that they run on separate machines.
            more.extend(["--no-admin", "--insecure"].map(str::to_owned));
        }
        more.extend(self.settings.iter().cloned());
        serve_arguments(id, &self.data_dir(id), SHARDS.into(), more)
    }

    /// Returns the client addresses of all nodes.
    pub fn addresses(&self) -> Vec<SocketAddr> {
        (1..=self.nodes).map(|id| self.address(id)).collect()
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

    /// Returns a new client.
    pub fn client(&self) -> Client {
        self.client_of(1..=self.nodes)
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
                client.set(&key, "yes", Duration::from_secs(1)).done()
            });
        }
    }

    /// Returns the leader of the shard of `key`, according to the running node `asked`.
    pub fn leader_of(&self, key: &str, asked: u64) -> Option<u64> {
        let mut connection = Connection::open(self.address(asked), REPLY_TIMEOUT).ok()?;
        let slots = connection.command("CLUSTER SLOTS").ok()?;
        let slots = parse_cluster_slots(&slots, self.address(asked)).ok()?;
        let slot = slot_of(key.as_bytes());
        let range = slots.iter().find(|range| (range.first..=range.last).contains(&slot))?;
        (1..=self.nodes).find(|id| self.address(*id) == range.owner)
    }

    /// Waits until node `asked` knows a leader of the shard of `key`, and returns that leader.
    #[track_caller]
    pub fn wait_for_leader(&self, key: &str, asked: u64) -> u64 {
        wait::until("a leader", SOON, || self.leader_of(key, asked).ok_or_else(String::new))
    }

    /// Returns the value of `key` on the local replica of node `id`, which may be stale.
    pub fn replica_value(&self, id: u64, key: &str) -> Result<Option<String>, String> {
        match read_replica(self.address(id), key)? {
            Reply::Nil => Ok(None),
            Reply::Bulk(bytes) => Ok(Some(String::from_utf8_lossy(&bytes).into_owned())),
            other => Err(other.to_string()),
        }
    }
}

/// Reads `key` from the node at `address` over a `READONLY` connection.
pub fn read_replica(address: SocketAddr, key: &str) -> Result<Reply, String> {
    let run = || {
        let mut connection = Connection::open(address, REPLY_TIMEOUT)?;
        connection.command("READONLY")?;
        connection.call(&[b"GET", key.as_bytes()])
    };
    run().map_err(|error| error.to_string())
}

/// Returns a key that starts with `stem` and maps to `shard`.
pub fn key_in_shard(stem: &str, shard: u16) -> String {
    let per_shard = 16_384 / SHARDS;
    (0..)
        .map(|nth| format!("{stem}-{nth}"))
        .find(|key| slot_of(key.as_bytes()) / per_shard == shard)
        .unwrap()
}

/// One `coracle dev` process. It hosts all nodes, and the harness knows it as node 1.
#[derive(Debug)]
pub struct Dev {
    harness: Harness,
}

extends_harness!(Dev);

impl Dev {
    /// Starts `coracle dev` on a free port with `more` arguments and waits until it serves.
    pub fn start(more: &[&str]) -> Self {
        Self::start_at(Harness::new(), more)
    }

    /// As [`Dev::start`], with ports and a directory that may be reused from an earlier run.
    pub fn start_at(harness: Harness, more: &[&str]) -> Self {
        let mut dev = Self { harness };
        let mut arguments = vec!["dev".to_owned(), "--port".to_owned(), dev.port().to_string()];
        arguments.extend(more.iter().map(|argument| (*argument).to_owned()));
        dev.start_coracle(1, &arguments, Confinement::default());
        dev.wait_ready();
        dev
    }

    /// Returns the process.
    pub fn process(&self) -> &Process {
        self.node(1)
    }

    /// Returns the first client port.
    pub fn port(&self) -> u16 {
        self.ports.base
    }

    /// Returns a client whose only seed is node `id`.
    pub fn client(&self, id: u64) -> Client {
        self.client_of([id])
    }

    /// Waits until all nodes have started and the cluster acknowledges a write, through node 1.
    #[track_caller]
    pub fn wait_ready(&mut self) {
        wait::until("the start of all nodes", SOON, || {
            self.assert_running();
            let output = self.process().output();
            if output.contains("Ctrl-C stops it.") { Ok(()) } else { Err(output) }
        });
        let mut client = self.client(1);
        wait::until("the first write", SOON, || {
            self.assert_running();
            client.set("ready", "yes", Duration::from_secs(1)).done()
        });
    }

    /// Sends `signal` to the process and waits for it to exit.
    #[track_caller]
    pub fn end(mut self, signal: libc::c_int) -> (Ended, Harness) {
        (self.end_with(1, signal), self.harness)
    }
}

/// Lists the temporary files of the `coracle dev` process that runs or ran in `harness`.
pub fn temporary_files(harness: &Harness) -> Vec<PathBuf> {
    let entries = std::fs::read_dir(temporary_directory(&harness.log(1))).unwrap();
    entries.map(|entry| entry.unwrap().path()).collect()
}
