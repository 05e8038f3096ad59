//! A cluster in this process, which is loaded through the handles of its nodes.

use std::path::Path;

use bytes::Bytes;
use coracle::{
    ClientBuilder, Committed, Config, LocalCluster, LocalClusterConfig, Node, NodeHandle, NodeId,
    Pending, ProposeError, ShardId, StateMachine,
};

use super::drive::Target;

/// The reason that a cluster does not start.
pub type StartError = Box<dyn std::error::Error + Send + Sync>;

/// Creates the state machine of each shard.
pub trait Machines: Fn(ShardId) -> Box<dyn StateMachine> + Clone + Send + Sync + 'static {}

impl<F: Fn(ShardId) -> Box<dyn StateMachine> + Clone + Send + Sync + 'static> Machines for F {}

/// A running cluster with handles to its nodes.
pub struct Cluster {
    nodes: LocalCluster,
    handles: Vec<NodeHandle>,
}

impl Cluster {
    /// Starts `nodes` nodes of `cores` cores on free loopback ports, with their data in `dir`.
    /// `adjust` may change the configuration of each.
    ///
    /// # Errors
    /// Fails if a node cannot start. The error suggests a remedy.
    pub fn start_with(
        dir: &Path,
        (nodes, cores, shards): (u16, u16, u32),
        adjust: impl Fn(&mut Config),
        machines: impl Machines,
    ) -> Result<Self, StartError> {
        let free = LocalClusterConfig::on_free_ports(dir)?;
        let config = LocalClusterConfig { nodes, cores, shards, ..free };
        let nodes = LocalCluster::start_with(&config, |mut node| {
            adjust(&mut node);
            Node::builder(node, machines.clone())
        })?;
        Ok(Self { handles: nodes.handles(), nodes })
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

impl Target for Cluster {
    type Reply = Committed;
    type Error = ProposeError;
    type Answer = Pending<Committed, ProposeError>;

    #[inline]
    fn request(&self, node: usize, shard: ShardId, payload: Bytes) -> Self::Answer {
        self.handles[node].propose(shard, payload)
    }

    fn place(&self, id: NodeId) -> Option<usize> {
        self.handles.iter().position(|handle| handle.id() == id)
    }

    fn nodes(&self) -> usize {
        self.handles.len()
    }
}
