//! Bookkeeping for a core's log: where the entries of its shards are stored, which of them are in
//! memory, how they are recovered after a restart, and when old segments can be freed.
//!
//! This module only makes decisions; the core's event loop performs the I/O.
//!
//! # Parts
//! - [`records`](LogRecord): the records that shards write to their core's log.
//! - [`Runs`]: the locations of one shard's entries, tracked per range instead of per entry.
//! - [`Index`]: the runs of all shards of a core, and the locations of their newest hard states and
//!   bases. It is updated with every record in log order, both on append and during recovery.
//! - [`Summaries`](Index::take_summary): a compact description of a sealed segment, stored beside
//!   it so that a restart need not read the segment.
//! - [`Memory`]: tracks which entries are in memory, under one budget for all shards, and which to
//!   evict next.
//! - [`Storage`]: groups of records waiting to be appended, and the acknowledgements waiting for
//!   them to become durable.
//! - [`Recovery`]: rebuilds the shards from records and summaries.
//! - [`Compactor`]: decides what to compact, snapshot, rewrite and free.
//!
//! # Positions
//! A record is found by reading its *batch*, the log's unit of writing, from the first byte. A run
//! therefore stores the position of its first record's batch and the end of its last record.
//! Between the two lie records of other shards, and possibly replaced entries of the same shard. An
//! entry is identified by index and term, so a reader of a run selects the records with the run's
//! term and indexes.

mod compaction;
pub(crate) mod config;
pub(crate) mod disk_share;
#[cfg(test)]
mod fake_log;
pub(crate) mod fetcher;
mod index;
pub(crate) mod maintenance;
mod memory;
mod place;
mod records;
mod recovery;
mod runs;
mod storage;
mod summary;

pub use compaction::{
    Action, Budget, Compactor, Decision, Pin, Pressure, Segment, ShardState, ShardStates, Situation,
};
pub use index::{Appended, Index, ShardIndex};
pub use memory::{Eviction, Memory};
pub use place::{Place, Stretch, Trail};
pub use records::{LogRecord, ReplayError, decode_record, decode_records};
pub(crate) use records::{
    base_head, base_record, copy_run, hard_state_head, hard_state_record, run_head, run_of,
    run_record, run_record_bytes, single_record,
};
pub use recovery::{Recovered, RecoveredShard, Recovery, ShardError, Unusable};
pub use runs::{Run, Runs};
pub(crate) use storage::LogSlots;
#[cfg(test)]
pub(crate) use storage::tests as storage_tests;
pub use storage::{Again, PendingSync, Storage};
