//! Everything that a shard replicates: its machine, sessions, timers, request ids, messages, feed
//! and version.
//!
//! The [`apply`] module turns committed entries into changes of that state. Nothing here knows how
//! entries are agreed, stored or sent.

pub mod apply;
pub mod directory;
pub mod feed;
pub mod host;
pub mod limits;
pub mod machine;
pub mod memory;
pub mod on_disk;
mod probe;
pub mod services;
pub mod wrappers;

pub use machine::buffered::{BufferedSnapshot, SnapshotBuffer, restore_chunks, snapshot_chunks};
pub use machine::contract::{Apply, Restore, SnapshotError, SnapshotStream, StateMachine};
pub use machine::gauges::Gauges;
pub use machine::run::ApplyRun;
pub use memory::MemoryLimit;
pub use probe::probes;
