//! What the tasks of one core use to wait for each other, and to stop.

pub(crate) mod cancel;
pub(crate) mod fifo_lock;
pub mod origin;
pub(crate) mod report;
pub(crate) mod signal;
