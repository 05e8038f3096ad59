//! The cluster as Redis clients see it: hash slots, nodes and redirections.
//!
//! Each **core** is a cluster node with its own address and ID. Each shard is one contiguous range
//! of the 16,384 hash slots. A core is the master of the ranges whose shards it leads. The cores of
//! other nodes that host one of these shards are its replicas, but only cores that lead no shard
//! are shown to clients as replicas ([`Topology`] explains why).

mod commands;
mod topology;

#[cfg(test)]
mod tests;

pub use commands::{ClusterCommand, reply as cluster_reply};
pub use coracle::service::{shard_of_slot, slot_of};
pub(super) use topology::moved;
pub use topology::{ClusterNode, Route, SlotRange, Topology, node_id, route, slots_of_shard};
