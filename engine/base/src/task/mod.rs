//! Signals, locks, permits and cancellation for the tasks of one core.

pub mod cancel;
pub mod fifo_lock;
pub(crate) mod join;
pub mod origin;
pub(crate) mod permits;
pub mod race;
pub mod report;
pub mod signal;
