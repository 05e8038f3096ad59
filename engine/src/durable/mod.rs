//! State machines that keep their state on disk, and run on threads beside the core.
//!
//! | file | contents |
//! |---|---|
//! | `../machine/durable.rs` | what the application implements |
//! | `host.rs` | what the node or the simulator provides: threads and files |
//! | `job.rs`, `stored.rs` | the work of each job; opening, storing and replacing the applier |
//! | `records.rs` | the applied index, sessions and timers, stored with each batch |
//! | `worker.rs` | the core's handle, which lends the applier to one job at a time |
//! | `readers.rs` | serving the readers of a feed |
//! | `feed_io.rs` | the jobs and the file operations of a feed that the core runs itself |
//! | `frozen.rs`, `export.rs` | the whole state, served to a follower like a snapshot |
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
mod frozen;
mod host;
mod job;
mod readers;
mod records;
#[cfg(test)]
mod replay_tests;
mod scan;
mod stored;
#[cfg(test)]
pub(crate) mod tests;
mod worker;

pub use crate::machine::durable::{Commit, DiskUse, DurableMachine, MachineError, StateView};
pub use crate::machine::durable::{
    ID_ROWS, RowChange, StoredRows, cured_by_flush, in_shared_files, losing, rows_of, rows_of_mut,
};
pub use crate::machine::extended::{ExtendedMachine, Plain};
pub use crate::machine::feed_sync::{FeedSync, sync_with};
pub use crate::machine::stored_files::{Cursor, StoredFiles};
pub(crate) use check::{Extent, Files};
pub(crate) use export::Export;
pub(crate) use frozen::{Frozen, decode_header};
pub(crate) use host::ReadQueue;
pub use host::{DurableShards, KeptLog, MachineFiles, Workers};
pub(crate) use job::{Job, Outcome};
pub(crate) use readers::{FeedSource, Lanes};
pub use records::{Applied, applied_in, version_in};
pub(crate) use records::{Progress, Records, Stored, is_same_node};
pub(crate) use scan::Scan;
pub use stored::verify_feed;
pub(crate) use worker::{Failure, Worker};

/// The *feed* of a shard: the commands that its state machine has seen, kept in files of their
/// own so that readers can follow them.
///
/// A feed depends only on the applied entries, so all replicas have the same one. After a crash
/// it ends exactly where the machine does, and the replay of the Raft log writes the rest again.
pub mod history {
    pub use crate::apply::inspection::{Inspection, Timers};
    pub use crate::feed::buffers;
    pub use crate::feed::{
        Change, Entries, Entry, FeedPosition, HistoryFiles, Info, IntoIter, Located, Question,
        Read, Reply, Retention, Start, WhenFull, limits,
    };
    pub use crate::feed::{
        CoreFiles, KeyFilter, Lineage, Stamp, Started, decode_info, implicit_retention,
    };
    pub use crate::machine::versions::schema::Encoding;
}
