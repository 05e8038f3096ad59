//! Disk I/O for a core, through a dedicated io_uring on the same thread as the core's tasks.
//!
//! * A task submits its operation immediately.
//! * Completions are checked in user space whenever an operation is polled, and by the core's loop
//!   between tasks. The ring signals an eventfd to wake an idle core.
//! * Large, non-durable transfers are throttled while the log is writing; see `pace.rs`.
//! * A durable write takes one submission and one completion; see [`SyncMethod`].
//!
//! The ring uses the default setup flags, because `DEFER_TASKRUN` would hide completions until the
//! next system call.

#![allow(
    unsafe_code,
    reason = "the ring: the kernel reads and writes memory that slots keep alive"
)]

mod cached;
mod device;
mod disk;
pub mod files;
mod operation;
mod pace;
pub mod preflight;
mod quick_sync;
mod ring;
mod threads;

pub use cached::{CachedFile, CoreRing};
pub use device::{
    DeviceFacts, SyncChoice, SyncMethod, UnknownSyncMethod, WriteCache, choose_sync_method,
};
pub use disk::{
    LOCKS_NEEDED, Tuning, UringDisk, UringFile, UringOptions, on as disk_error, open_tuned,
};
/// The underlying crate, for a probe that measures the device without any Coracle code in between.
pub use io_uring as bare;

#[cfg(test)]
mod tests;
