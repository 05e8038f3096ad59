//! Containers that keep the memory and the allocations of thousands of replicas low.

pub(crate) mod on_demand;
pub mod payloads;
pub(crate) mod recycler;
pub(crate) mod shard_map;
