//! State machines that keep their state on disk, and run on threads beside the core.
//!
//! The jobs themselves, and the records that they store, are in [`coracle_shard::on_disk`].
//!
//! | file | contents |
//! |---|---|
//! | `host.rs` | what the node or the simulator provides: threads and files |
//! | `worker.rs` | the core's handle, which lends the applier to one job at a time |
//! | `readers.rs` | serving the readers of a feed |
//! | `feed_io.rs` | the jobs and the file operations of a feed that the core runs itself |
//! | `export.rs` | the whole state, served to a follower like a snapshot |
//! | `scan.rs` | the same chunks in one pass, for a backup |
//! | `check.rs` | reads the machine's files and the feed in search of damage |
//!
//! # Checkpoints
//! A machine's files are self-contained: they also hold the applied index, the membership and the
//! rest of the applier. A *checkpoint* is therefore a snapshot without chunks. It is written after
//! the machine has made its index durable, and it frees the log as any snapshot does.
//!
//! # Starting
//! | the machine is | result |
//! |---|---|
//! | at or after the checkpoint, and the log has its last entry | the later entries are replayed |
//! | ahead of a log that was damaged | a new checkpoint replaces the log |
//! | behind a snapshot from the leader | the interrupted installation is repeated |
//! | behind the checkpoint, or empty | it has lost data, and is rebuilt from the log or the peers |
//! | at an entry that this node's log never had | the core does not start |
//! | that of a freed replica | it is cleared |
//!
//! A machine applies only entries that are durable in the local log, so that a crash alone never
//! leaves it ahead of the log. After damage or a full disk, a machine starts again while its core
//! runs (`core/lifecycle/healing.rs`).

mod check;
mod export;
mod feed_io;
mod host;
mod readers;
#[cfg(test)]
mod replay_tests;
mod scan;
#[cfg(test)]
pub(crate) mod tests;
mod worker;

pub(crate) use check::{Extent, Files};
pub(crate) use export::Export;
pub(crate) use host::ReadQueue;
pub use host::{DurableShards, KeptLog, Workers};
pub(crate) use readers::{FeedSource, Lanes};
pub(crate) use scan::Scan;
pub(crate) use worker::{Failure, Worker};
