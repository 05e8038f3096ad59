//! The harness for clusters whose nodes run in the test's process.
//!
//! The tests of the tools include this file by its path. It cannot be a part of
//! `coracle-test-support`, which the library's own tests use and which must not depend on it.

use std::fmt::Debug;
use std::path::PathBuf;

use coracle::config::Pin;
use coracle::error::StartError;
use coracle::membership::{Change, Reconfiguration, Transition};
use coracle::{
    App, Client, Config, Consistency, Kind, LocalClusterConfig, Member, Node, NodeBuilder,
    NodeHandle, Protocol, Shard, ShardId,
};
use tempfile::TempDir;

use crate::support::ports::Ports;
use crate::support::wait::{self, SOON};

/// Nodes with their ports and directories, which outlive restarts. A node's position is one less
/// than its id.
pub struct Cluster {
    nodes: Vec<Option<Node>>,
    /// The configuration for the next start of each node.
    pub configs: Vec<Config>,
    pub dir: TempDir,
    ports: Ports,
}

impl Cluster {
    /// Prepares nodes with one core each, without starting them.
    pub fn new(nodes: u16, shards: u32) -> Self {
        Self::with_cores(nodes, 1, shards)
    }

    pub fn with_cores(nodes: u16, cores: u16, shards: u32) -> Self {
        let (ports, dir) = (Ports::reserve(), crate::support::scratch::directory());
        let (port, data_dir) = (ports.base, dir.path().into());
        let configs = LocalClusterConfig { nodes, cores, shards, port, data_dir }.nodes();
        let nodes = configs.iter().map(|_| None).collect();
        Self { nodes, configs, dir, ports }
            .with(|config| (config.segment_mib, config.pin) = (16, Pin::Never))
    }

    /// Returns the first port of the cluster.
    pub fn port(&self) -> u16 {
        self.ports.base
    }

    /// Changes the configuration of every node.
    pub fn with(mut self, change: fn(&mut Config)) -> Self {
        for config in &mut self.configs {
            change(config);
        }
        self
    }

    /// Starts a node. Stops it first if it runs.
    pub fn try_start(
        &mut self,
        at: usize,
        build: impl Fn(Config) -> NodeBuilder,
    ) -> Result<(), StartError> {
        self.stop(at);
        self.nodes[at] = Some(build(self.configs[at].clone()).start()?);
        Ok(())
    }

    #[track_caller]
    pub fn start(&mut self, at: usize, build: impl Fn(Config) -> NodeBuilder) {
        self.try_start(at, build).unwrap();
    }

    /// Stops the nodes that run, starts all nodes, and returns a new client.
    #[track_caller]
    pub fn start_all(&mut self, build: impl Fn(Config) -> NodeBuilder) -> Client {
        self.stop_all();
        for at in 0..self.nodes.len() {
            self.start(at, &build);
        }
        self.client()
    }

    /// Like [`start_all`](Self::start_all), for nodes that run `app` without further options.
    #[track_caller]
    pub fn start_app(&mut self, app: &App) -> Client {
        self.start_all(|config| Node::for_app(config, app))
    }

    /// Stops a node, if it runs, after it has handed over the shards that it leads.
    pub fn stop(&mut self, at: usize) {
        if let Some(node) = self.nodes[at].take() {
            node.stop();
        }
    }

    /// Stops a node, if it runs, without a handover.
    pub fn stop_abruptly(&mut self, at: usize) {
        self.nodes[at] = None;
    }

    /// Stops the nodes in parallel and without handovers, so that none waits for one that is gone.
    pub fn stop_all(&mut self) {
        std::thread::scope(|scope| {
            for node in self.nodes.iter_mut().filter_map(Option::take) {
                scope.spawn(|| drop(node));
            }
        });
    }

    #[track_caller]
    pub fn node(&self, at: usize) -> NodeHandle {
        self.nodes[at].as_ref().expect("the node runs").handle()
    }

    /// Returns the nodes that run.
    pub fn handles(&self) -> Vec<NodeHandle> {
        self.nodes.iter().flatten().map(Node::handle).collect()
    }

    #[track_caller]
    pub fn client(&self) -> Client {
        connect(&self.handles()[0])
    }

    /// Waits until `shard` has a leader, and returns its position.
    #[track_caller]
    pub fn leader(&self, shard: ShardId) -> usize {
        let leads = |node: &Node| node.handle().shard_status(shard).wait().is_ok();
        until("a leader", || self.nodes.iter().position(|it| it.as_ref().is_some_and(leads)))
    }

    /// Changes the members of `shard`.
    #[track_caller]
    pub fn reconfigure(&self, shard: ShardId, change: Change) {
        let change =
            Reconfiguration::Change { changes: vec![change], transition: Transition::Auto };
        let leader = || self.node(self.leader(shard));
        until("a change", || leader().reconfigure(shard, change.clone()).wait().ok());
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        self.stop_all();
    }
}

/// Returns a new client that begins with `node`.
#[track_caller]
pub fn connect(node: &NodeHandle) -> Client {
    node.client().timeout(SOON).connect().wait().unwrap()
}

/// Returns the configuration of node `id` of three, each of which has a process of its own. `port`
/// is the first port of their cluster.
pub fn child_config(id: u64, port: u16, data_dir: PathBuf, shards: u32) -> Config {
    let layout = LocalClusterConfig { nodes: 3, cores: 1, shards, port, data_dir: PathBuf::new() };
    let mut config = layout.nodes().remove(id as usize - 1);
    (config.data_dir, config.segment_mib) = (data_dir, 16);
    config
}

/// Runs a node in a child process of the test, until that process is killed.
pub fn run_until_killed(builder: NodeBuilder) {
    let _node = builder.start().unwrap();
    loop {
        std::thread::park();
    }
}

/// Returns a handle to a shard that `K` must fit.
#[track_caller]
pub fn open<K: Protocol<Refusal: Debug>>(client: &Client, shard: ShardId) -> Shard<K> {
    client.shard::<K>(shard).wait().unwrap()
}

/// Like [`wait::until`], for a condition that has no reason to report.
#[track_caller]
pub fn until<T>(what: &str, mut look: impl FnMut() -> Option<T>) -> T {
    wait::until(what, 2 * SOON, || look().ok_or_else(String::new))
}

/// For [`Cluster::with`]: replaces a lost leader sooner.
pub fn quick_elections(config: &mut Config) {
    (config.election_timeout_ms, config.heartbeat_interval_ms) = (400, 80);
}

/// For [`Cluster::with`]: keeps no entries that a snapshot covers.
pub fn short_log(config: &mut Config) {
    (config.keep_log_mib, config.keep_log_s) = (0, 0);
}

/// For [`Cluster::with`]: gives the members only peer addresses, as most applications do.
pub fn no_client_addresses(config: &mut Config) {
    for member in &mut config.members {
        *member = Member::at(member.id, &member.peer_host, member.peer_port);
    }
}

/// A running cluster with six shards of one kind, and a client of it.
pub struct Fixture {
    pub client: Client,
    pub cluster: Cluster,
}

impl Fixture {
    /// Starts a cluster in which node *n* has *n* cores, so that a shard's port differs between
    /// nodes.
    pub fn start(nodes: u16, kind: Kind) -> Self {
        let mut cluster = Cluster::new(nodes, 6).with(|config| config.cores = config.id.0 as u16);
        let client = cluster.start_app(&App::new().fixed("fixture", kind, 6));
        client.query(ShardId(0), "", Consistency::Linearizable).wait().unwrap();
        Self { client, cluster }
    }
}
