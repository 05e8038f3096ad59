//! The entries and tables of [client sessions](session) and of the [timers] that clients set.
//!
//! Their state is replicated with that of the machine, and precedes it in snapshots.

pub(crate) mod fields;
pub(crate) mod framing;
mod map;
pub(crate) mod section;
pub mod session;
pub(crate) mod snapshots;
pub(crate) mod stack;
#[cfg(test)]
pub(crate) mod testing;
pub mod timers;
pub(crate) mod varint;

pub use crate::machine::layer::Layer;
pub use map::{LayerMap, LayerRun};
