//! The *feed* of a shard: the events that its state machine has emitted, or the commands that it
//! has seen, kept in files of their own so that readers can follow them.
//!
//! | file | contents |
//! |---|---|
//! | `protocol.rs`, `retention.rs` | what clients send and receive |
//! | `format.rs` | records, and places between them |
//! | `files.rs` | the interface to the files |
//! | `writer.rs`, `unsynced.rs` | making writes durable |
//! | `memory.rs` | the files of a shard in memory |
//! | `segments.rs` | appending to the newest segment, and removing old ones |
//! | `retained.rs` | finding and reading records, on any thread |
//! | `state.rs` | retention, time and stored positions |
//! | `stamps.rs` | applying a repeated change only once |
//! | `lineage.rs` | where restores and recoveries have cut the feed |
//! | `clock.rs` | the replica's own clock, and how it relates to the recorded time |
//! | `transfer.rs` | the feed as part of a state that is sent to a follower |
//! | `waiting.rs` | the readers that wait on a core |
//! | `cache.rs`, `buffers.rs` | reading on a core: cursors, read-ahead, tables and spare buffers |
//!
//! # Consistency
//! A feed is written by the jobs of a durable machine, inside its sessions. It
//! depends only on the applied entries, so all replicas have the same one. Its bounds are stored in
//! the machine's [records](crate::machine::durable::Commit::records). After a crash it therefore ends exactly
//! where the machine does, and the replay of the Raft log writes the rest again.
//!
//! | after a crash | result |
//! |---|---|
//! | the files have more than the records say | the excess is never read, and is overwritten |
//! | the files lack writes that were not synced | only if the records hold copies, which are written again |
//! | the files lack anything else | the state is damaged, and is rebuilt from the peers |
//! | a file is not in the records | it is removed by the first job |
//!
//! A segment is removed only after a flush has made durable that it is no longer needed.

mod budget;
pub mod buffers;
mod cache;
mod check;
mod clock;
mod files;
mod filter;
mod format;
pub mod limits;
mod lineage;
mod memory;
mod protocol;
mod retained;
mod retention;
mod segments;
mod stamps;
mod state;
#[cfg(test)]
mod tests;
mod transfer;
mod unsynced;
mod waiting;
mod writer;

pub use budget::{BudgetClient, Lease, ReadBudget};
pub use cache::ReadCache;
pub use files::{CoreFiles, HistoryFiles, Started};
pub use filter::KeyFilter;
pub use format::{Entries, Entry, IntoIter, intact_bytes};
pub use lineage::{FeedPosition, Lineage};
pub use memory::MemoryFiles;
pub(crate) use protocol::INSPECTION;
pub use protocol::{Change, Info, Located, Question, Read, Reply, Start, decode_info};
pub use retained::{Retained, Verify};
pub use retention::{Retention, WhenFull, implicit_retention};
pub use stamps::Stamp;
pub use state::{RECORDS_FROM, StoredFeed};
pub use transfer::OwnChunks;
pub use waiting::{Feed, Next};
pub use writer::Durability;

pub use crate::machine::reserved::is_reserved;
