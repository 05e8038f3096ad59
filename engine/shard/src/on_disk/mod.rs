//! The applier of a machine on disk: what it stores with each batch, and the jobs that it runs.
//!
//! All this may block, so a core lends the applier to a thread for one [`Job`] at a time.

mod files;
mod frozen;
mod job;
mod records;
mod stored;

pub use files::MachineFiles;
pub use frozen::{Frozen, decode_header, describe};
pub use job::{Compared, Job, Outcome};
pub use records::{Applied, Item, Progress, Records, Stored, applied_in, is_same_node, version_in};
pub use stored::{DiskApplier, OnDisk, Status, verify_feed};
