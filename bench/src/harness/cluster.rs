//! A cluster in this process, which is loaded through the handles of its nodes.

use std::path::Path;
use std::thread;
use std::time::Duration;

use bytes::Bytes;
use coracle::shards::ShardSpec;
use coracle::{
    App, ClientBuilder, Config, Consistency, LocalCluster, LocalClusterConfig, Node, NodeBuilder,
    NodeHandle, ShardId,
};

use crate::driver::calls::{LEADERS_WITHIN, Shape};
use crate::frame::Fallible;
use crate::wait::{Deadline, answer};

/// Shards that are created together. The time of each creation counts from its call.
pub const CREATIONS_MAX: usize = 256;
/// Pause between two checks of a replica that has not started yet.
const REPLICA_PAUSE: Duration = Duration::from_millis(5);

/// Returns the application, given the number of fixed shards that the options ask for.
pub type Define<'a> = &'a dyn Fn(u32) -> App;

/// A running cluster with handles to its nodes.
pub struct Cluster {
    nodes: LocalCluster,
    handles: Vec<NodeHandle>,
    /// The shards under load.
    shards: Vec<ShardId>,
}

impl Cluster {
    /// Starts `nodes` nodes of `cores` cores on free loopback ports, with their data in `dir`.
    /// `adjust` may change the configuration of each.
    ///
    /// # Errors
    /// Fails if a node cannot start. The error suggests a remedy.
    pub fn start_with(
        dir: &Path,
        size: (u16, u16, u32),
        adjust: impl Fn(&mut Config),
        app: Define<'_>,
    ) -> Fallible<Self> {
        Self::build(dir, size, &|mut node| {
            adjust(&mut node);
            Node::for_app(node, &app(size.2))
        })
    }

    /// Like [`Cluster::start_with`], with a function that creates the builder of each node.
    ///
    /// # Errors
    /// Fails if a node cannot start. The error suggests a remedy.
    pub fn build(
        dir: &Path,
        (nodes, cores, shards): (u16, u16, u32),
        builder: &dyn Fn(Config) -> NodeBuilder,
    ) -> Fallible<Self> {
        let free = LocalClusterConfig::on_free_ports(dir)?;
        let config = LocalClusterConfig { nodes, cores, shards, ..free };
        let nodes = LocalCluster::start_with(&config, builder)
            .map_err(|error| format!("cannot start the cluster: {error}"))?;
        Ok(Self { handles: nodes.handles(), nodes, shards: (0..shards).map(ShardId).collect() })
    }

    /// Creates `count` shards of `kind` on all nodes. They get the load instead of the fixed shards.
    ///
    /// # Errors
    /// Fails if a shard cannot be created, or after an interrupt.
    pub fn create_shards(&mut self, kind: &str, count: u32) -> Fallible {
        let client = answer("connect", self.client().timeout(LEADERS_WITHIN).connect())?;
        let spec = ShardSpec::new(kind).replicas(self.handles.len());
        let create = |number: &u32| client.create::<Bytes>(number.to_string(), spec.clone());
        self.shards.clear();
        for numbers in Vec::from_iter(0..count).chunks(CREATIONS_MAX) {
            for creation in Vec::from_iter(numbers.iter().map(create)) {
                let shard = answer("create a shard", creation)?.id();
                self.wait_for_replicas(shard)?;
                self.shards.push(shard);
            }
        }
        Ok(())
    }

    /// A creation may end before all replicas run, and a node without one refuses the load.
    fn wait_for_replicas(&self, shard: ShardId) -> Fallible {
        let mut deadline = Deadline::after(LEADERS_WITHIN);
        for node in &self.handles {
            while let Some(Err(error)) = deadline.wait(node.query(shard, "", Consistency::Stale)) {
                if deadline.has_passed() {
                    return Err(format!("a replica of shard {shard} did not start: {error}").into());
                }
                thread::sleep(REPLICA_PAUSE);
            }
        }
        Ok(())
    }

    /// Returns the shape of single writes to the shards under load, through the nodes' handles.
    pub fn shape(&self) -> Shape {
        Shape { nodes: self.handles.len(), ..Shape::new(self.shards.clone()) }
    }

    /// Returns the node handles, ordered by node id.
    pub fn handles(&self) -> &[NodeHandle] {
        &self.handles
    }

    /// Returns a builder for a client of this cluster.
    pub fn client(&self) -> ClientBuilder {
        self.nodes.client()
    }

    /// Stops all nodes.
    pub fn stop(self) {
        self.nodes.stop();
    }
}
