//! A segmented write-ahead log with group commit, crash recovery that classifies what it finds, and
//! a replaceable disk.
//!
//! This crate does not depend on Raft, on a runtime or on file descriptors: all I/O goes through
//! [`Disk`] and [`DiskFile`]. One thread owns a log, and its futures run on any executor.
//!
//! # Usage
//! 1. [`Wal::open`] reads the log and passes every record to a visitor. It reports how the log
//!    ended ([`Recovery`]), and fails if acknowledged records are damaged.
//! 2. Run the [`Driver`] as a task. It performs the writes and prepares segments in advance.
//! 3. [`Wal::append`] copies a group of records into the current batch and returns their position
//!    without waiting. All groups that arrive while writes are in flight share the next write.
//! 4. Acknowledge a record once [`Wal::durable`] has reached its position. Use
//!    [`Wal::durable_beyond`] to wait for that.
//! 5. [`Wal::trim`] frees records that are no longer needed, and [`Wal::close`] closes the log
//!    cleanly.
//!
//! When a write or flush fails, the log **latches** the failure: nothing more is acknowledged or
//! retried, and [`Wal::failure`] returns the cause. A full disk is handled differently: see
//! [`Wal::has_room`].
//!
//! ```
//! use coracle_wal::mem::{MemDisk, run_to_end};
//! use coracle_wal::{Options, Record, RecordView, Wal};
//! use futures_util::future::join;
//!
//! let disk = MemDisk::new();
//! run_to_end(async {
//!     let (wal, driver, _) = Wal::open(disk.clone(), Options::default(), &mut |_: RecordView<'_>| ()).await?;
//!     let work = async {
//!         let record = Record { stream: 7, kind: 1, head: b"hello, ", body: b"world" };
//!         let lsn = wal.append(&[record])?.end;
//!         while wal.durable() < lsn {
//!             wal.durable_beyond(wal.durable()).await?;
//!         }
//!         // The record survives any crash from here on.
//!         wal.close().await;
//!         Ok::<_, Box<dyn std::error::Error>>(())
//!     };
//!     let (driver, work) = join(driver.run(), work).await;
//!     driver?;
//!     work
//! })?;
//!
//! let mut found = Vec::new();
//! let mut visit = |record: RecordView<'_>| found.push((record.stream, record.payload.to_vec()));
//! let (_wal, _driver, recovery) = run_to_end(Wal::open(disk, Options::default(), &mut visit))?;
//! assert_eq!(found, [(7, b"hello, world".to_vec())]);
//! assert_eq!(recovery.label, coracle_wal::recovery::Label::CleanEnd);
//! # Ok::<_, Box<dyn std::error::Error>>(())
//! ```
//!
//! The on-disk format is described in `docs/wal-format.md`.

#[macro_use]
mod probe;

mod batch;
mod buf;
mod commit;
mod disk;
mod driver;
mod error;
pub mod follow;
mod format;
pub mod fuzzing;
pub mod limits;
mod log_reader;
pub mod mem;
mod notifier;
mod open;
mod options;
pub mod prefetch;
mod read_only;
mod reader;
pub mod recovery;
mod retry;
mod scan;
mod segment;
mod start;
mod state;
mod stored;
mod summary;
pub mod transfer;
mod types;
mod waiters;
pub mod warnings;
mod writer;

pub use buf::AlignedBuf;
pub use disk::{Disk, DiskFile, OpenMode, SyncLatch};
pub use driver::Driver;
pub use error::{AppendError, OpenError, WalFailure};
pub use format::log_id_of;
pub use log_reader::{DurableBatch, DurableRecord, IndexedBatch, LogReader, ReadError};
pub use notifier::Notifier;
pub use options::Options;
pub use probe::probes;
pub use read_only::ReadOnly;
pub use recovery::Recovery;
pub use retry::{RetryState, is_unreadable, patiently, system_code};
pub use stored::StoredLog;
pub use types::{Appended, Lsn, Record, RecordView, Replay, SegmentInfo, Stats};
pub use writer::{DurableBeyond, Wal, append_summed};
