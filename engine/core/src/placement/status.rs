//! Balancer status reports for operators.

use std::collections::BTreeMap;

use coracle_base::{NodeId, ShardId};

use super::{Cluster, Node, Plan, Settings, Step};

/// The placement of a cluster, and what the balancer does about it or would do if it were on.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Status {
    /// The settings.
    pub settings: Settings,
    /// The members, ordered by id.
    pub nodes: Vec<NodeLoad>,
    /// The nodes that are not members, and will be [manual](super::NodeRole::Manual) when added.
    pub manual_newcomers: Vec<NodeId>,
    /// The highest replication factor of the cluster or any shard.
    pub replicas_max: Option<usize>,
    /// The number of shards whose leader has not reported. The loads do not include them.
    pub unreported_shards: usize,
    /// A few of those shards.
    pub unreported_examples: Vec<ShardId>,
    /// The number of shards whose members are being changed. The loads may omit a node that such a
    /// shard still needs.
    pub changing_shards: usize,
    /// The next steps. Empty while the cluster has no replication factor.
    pub plan: Plan,
    /// The first steps that follow if all of them succeed.
    pub forecast: Vec<Step>,
    /// Whether the cluster is balanced after the steps of `forecast`.
    pub forecast_ends_balanced: bool,
}

/// A node, and how much it holds.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct NodeLoad {
    /// The node.
    pub node: Node,
    /// The number of shards in which it votes.
    pub voters: usize,
    /// The number of shards in which it is a learner.
    pub learners: usize,
    /// The number of shards that it leads.
    pub leaders: usize,
    /// The approximate size of its replicas.
    pub bytes: u64,
}

impl NodeLoad {
    /// Returns the load of each node of `cluster`.
    pub(crate) fn of_all(cluster: &Cluster) -> Vec<Self> {
        let new = |node: &Node| (node.id, Self { node: node.clone(), ..Self::default() });
        let mut loads: BTreeMap<NodeId, Self> = cluster.nodes.iter().map(new).collect();
        for shard in &cluster.shards {
            for node in shard.voters.iter().chain(shard.learners.iter()) {
                let Some(load) = loads.get_mut(&node) else { continue };
                load.voters += usize::from(shard.voters.contains(node));
                load.learners += usize::from(shard.learners.contains(node));
                load.leaders += usize::from(shard.leader == node);
                load.bytes = load.bytes.saturating_add(shard.bytes);
            }
        }
        loads.into_values().collect()
    }
}

/// The balancer's latest round, as a node has heard of it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Activity {
    /// Whether the balancer is on.
    pub is_enabled: bool,
    /// The node that plans the moves. `None` if the balancer is off, or no round was heard of
    /// recently. The next three fields are then zero.
    pub coordinator: Option<NodeId>,
    /// Whether the cluster was balanced.
    pub is_balanced: bool,
    /// Whether an [obstacle](super::Obstacle) held back some steps.
    pub is_obstructed: bool,
    /// The number of replicas that were being copied or promoted in the whole cluster.
    pub moves: u32,
    /// The number of steps that this node has carried out since it started.
    pub steps_done: u64,
}
