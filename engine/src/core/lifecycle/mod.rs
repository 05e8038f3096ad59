//! Starts the replicas of a core, and drops those that are deleted or moved away.

pub(crate) mod created;
pub(crate) mod created_layers;
pub(crate) mod created_start;
pub(crate) mod durable_start;
pub(crate) mod kinds;
pub(crate) mod machines;
pub(crate) mod open;
pub(crate) mod removals;
pub(crate) mod start;
