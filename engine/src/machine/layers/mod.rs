//! State machines that wrap another state machine to add a feature: [client sessions](session),
//! [timers], [long entries](long) or a [register].
//!
//! A layer's state is replicated with that of the inner machine, and precedes it in snapshots.

pub(crate) mod detect;
mod fields;
mod forward;
pub mod long;
mod map;
pub mod register;
mod section;
pub mod session;
mod snapshots;
pub(crate) mod stack;
#[cfg(test)]
pub(crate) mod testing;
pub mod timers;
pub(crate) mod varint;

pub use crate::machine::layer::Layer;
pub use map::{LayerMap, LayerRun};
