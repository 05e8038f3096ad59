//! The entries and tables of [client sessions](session) and of the [timers] that clients set.
//!
//! Their state is replicated with that of the machine, and precedes it in snapshots.

pub mod fields;
pub(crate) mod framing;
mod map;
pub mod section;
pub mod session;
pub(crate) mod snapshots;
pub mod stack;
#[cfg(test)]
pub(crate) mod testing;
pub mod timers;
pub mod varint;

pub use map::{LayerMap, LayerRecord, LayerRun};

pub use crate::machine::layer::Layer;
