//! Signals, locks, permits and cancellation for the tasks of one core.

pub(crate) mod cancel;
pub(crate) mod fifo_lock;
pub(crate) mod join;
pub mod origin;
pub(crate) mod permits;
pub(crate) mod race;
pub(crate) mod report;
pub(crate) mod signal;
