//! Starts the replicas of a core, and drops those that are deleted or moved away.
//!
//! `start.rs` describes the steps that every replica takes.

pub(crate) mod blueprint;
pub(crate) mod builder;
pub(crate) mod created;
mod findings;
pub(crate) mod healing;
mod import;
pub(crate) mod kind_check;
pub(crate) mod kinds;
pub(crate) mod machines;
pub(crate) mod open;
pub(crate) mod removals;
mod restore;
pub(crate) mod start;
