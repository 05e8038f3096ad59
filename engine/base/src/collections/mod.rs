//! Containers that keep the memory and the allocations of thousands of replicas low.

pub mod buffer;
pub mod on_demand;
pub mod payloads;
pub mod recycler;
pub mod shard_map;
