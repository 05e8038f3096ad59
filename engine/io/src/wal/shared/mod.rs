//! [`SharedLog`], a log with its own thread and a handle for all other threads.
//!
//! ```text
//!  callers                    Link                        the log's thread
//!  append --copy--> queue of the next round --swap--> Writer --> Wal --> disk
//!         <--------- one outcome per round <----------'
//!  read, follow, trim --> requests ----------------> Readers --> LogReader
//! ```
//!
//! A **round** is all the appends that the log's thread takes at once. They share one buffer, one
//! durable write and one outcome, so allocations are per round and not per append. The thread is woken only if it
//! can start a write.
//!
//! The only positions that callers see are the ends of durable records, and 0. There is therefore
//! exactly one position between two records, and it stays valid across restarts.

mod append;
mod error;
mod follow;
mod index;
mod limits;
mod link;
mod options;
mod pending;
mod readers;
mod round;
#[cfg(test)]
mod tests;
mod thread;
mod waiters;
mod writer;

use std::fmt;
use std::path::Path;
use std::sync::Arc;
use std::thread::ThreadId;

use bytes::Bytes;
use coracle_wal::Lsn;

pub use self::append::{Append, Enqueue};
pub use self::error::SharedLogError;
pub use self::follow::Follow;
use self::link::Link;
pub use self::options::SharedLogOptions;
pub use self::pending::Pending;
pub use self::round::Durable;
use crate::wait::wait;

/// The positions before and after the records of an append.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Span {
    /// The position before the first record. Reading from here returns that record first.
    pub start: Lsn,
    /// The position after the last record, which is also the start of the next append.
    pub end: Lsn,
}

/// A durable record of a [`SharedLog`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct StoredRecord {
    /// The position before the record. Reading from here returns this record first.
    pub start: Lsn,
    /// The position after the record. Continue reading from here.
    pub end: Lsn,
    /// The bytes that were appended. The records of one read share a buffer.
    pub payload: Bytes,
}

/// A write-ahead log that can be used from any thread, with any async runtime or with none.
///
/// The log runs on its own thread, and clones of the handle share it. Concurrent appends share
/// durable writes. Each operation returns a future that you can await, or block on with `wait()`.
/// The futures do nothing until then, and can be dropped at any time.
///
/// # Positions
/// A position ([`Lsn`]) is a point between two records. Positions increase, but not by the size of
/// the records, so use only those that the log has returned. They stay valid across restarts.
///
/// # Closing
/// Dropping the last handle closes the log, and blocks until the queued appends are durable. Await
/// [`SharedLog::close`] first to avoid blocking, or to see errors.
///
/// # Examples
/// ```
/// # use coracle_io as coracle;
/// use coracle::wal::{SharedLog, SharedLogError};
///
/// async fn recover_and_append(dir: &std::path::Path) -> Result<(), SharedLogError> {
///     let log = SharedLog::open(dir).await?;
///     let mut position = log.first();
///     while position < log.end() {
///         for record in log.read(position).await? {
///             println!("{:?}", record.payload);
///             position = record.end;
///         }
///     }
///     log.append_all(&["debit", "credit"]).await?;
///     log.close().await
/// }
/// # futures_executor::block_on(recover_and_append(tempfile::tempdir().unwrap().path())).unwrap();
/// ```
#[derive(Clone)]
pub struct SharedLog(Arc<Owner>);

/// Closes the log when the last handle is dropped.
struct Owner {
    link: Arc<Link>,
    thread: ThreadId,
}

impl SharedLog {
    /// Opens the log in `dir` with the default options, creating the directory and the log if
    /// necessary.
    ///
    /// Opening verifies all records, and discards those that a crash left incomplete.
    ///
    /// # Errors
    /// [`SharedLogError::InUse`] if the log is already open, in this process or another.
    /// [`SharedLogError::Open`] if the directory is unusable or durable records are damaged.
    pub fn open(dir: impl AsRef<Path>) -> Pending<Self> {
        Self::open_with(dir, SharedLogOptions::default())
    }

    /// Like [`SharedLog::open`], with options.
    ///
    /// # Errors
    /// Same as [`SharedLog::open`]. An invalid option gives [`SharedLogError::Open`].
    pub fn open_with(dir: impl AsRef<Path>, options: SharedLogOptions) -> Pending<Self> {
        Pending::new(thread::start(dir.as_ref().into(), options, thread::open_directory))
    }

    /// Appends one record. The future completes when the record is durable.
    ///
    /// The record takes its place in the log when the future is first polled. If the log's queue is
    /// full, the future first waits for room. To have several appends of one task in flight in a
    /// fixed order, use [`Append::enqueue`].
    ///
    /// # Errors
    /// [`SharedLogError::TooLarge`], [`NoSpace`](SharedLogError::NoSpace) and
    /// [`Closed`](SharedLogError::Closed) mean that nothing was appended. After
    /// [`Failed`](SharedLogError::Failed), reopen the log to find out.
    ///
    /// # Cancel safety
    /// If the future is dropped, the record is either appended as a whole or not at all.
    pub fn append<T: AsRef<[u8]>>(&self, record: T) -> Append<'_, T> {
        Append::one(&self.0.link, record)
    }

    /// Like [`SharedLog::append`] for several records. They are adjacent in the log, and after a
    /// crash either all of them are present or none.
    ///
    /// Without records, the future completes when all earlier appends have completed.
    ///
    /// # Errors
    /// Same as [`SharedLog::append`].
    pub fn append_all<'a, T: AsRef<[u8]>>(&'a self, records: &'a [T]) -> Append<'a, T> {
        Append::many(&self.0.link, records)
    }

    /// Reads the durable records that follow the position `from`, usually 256 to 512 KiB of
    /// them. If the log has many readers, a read also returns the rest of its last batch, which has
    /// up to 4 MiB, so that the batch is read from the disk only once.
    ///
    /// Returns at least one record, unless `from` is the [end](SharedLog::end) of the log. To
    /// continue, read from the [`end`](StoredRecord::end) of the last record.
    ///
    /// # Errors
    /// [`SharedLogError::Trimmed`] or [`UnknownPosition`](SharedLogError::UnknownPosition) if the
    /// log does not have the position, and [`Read`](SharedLogError::Read) if the disk fails.
    pub fn read(&self, from: Lsn) -> Pending<Vec<StoredRecord>> {
        let link = self.0.link.clone();
        Pending::new(async move { link.read(from).await })
    }

    /// Returns a stream of the records that follow the position `from`. At the end of the log, the
    /// stream waits for the next record to become durable.
    ///
    /// The stream reads only when it is polled, so a slow consumer never holds back appends or
    /// trims. It does not keep the log open.
    pub fn follow(&self, from: Lsn) -> Follow {
        Follow::new(self.0.link.clone(), from)
    }

    /// Removes the records before the position `before`. Does nothing if they are already removed.
    ///
    /// Disk space is freed in the background, in whole segments. The trim becomes durable with the
    /// next append or when the log is closed, so the records can reappear after a crash.
    ///
    /// # Errors
    /// [`SharedLogError::UnknownPosition`] if the log does not have the position.
    pub fn trim(&self, before: Lsn) -> Pending<()> {
        let link = self.0.link.clone();
        Pending::new(async move { link.trim(before).await })
    }

    /// Returns the position before the oldest record. It is `Lsn(0)` until the log is trimmed.
    pub fn first(&self) -> Lsn {
        self.0.link.first()
    }

    /// Returns the position after the newest durable record, or [`SharedLog::first`] if the log is
    /// empty.
    pub fn end(&self) -> Lsn {
        self.0.link.end()
    }

    /// Closes the log for all handles. The future completes when the queued appends are durable and
    /// the directory can be opened again.
    ///
    /// # Errors
    /// [`SharedLogError::Failed`] if the log has failed. It is closed nevertheless.
    pub fn close(&self) -> Pending<()> {
        let link = self.0.link.clone();
        Pending::new(async move { link.close().await })
    }
}

impl fmt::Debug for SharedLog {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut log = f.debug_struct("SharedLog");
        log.field("dir", &self.0.link.dir).field("first", &self.first());
        log.field("end", &self.end()).finish()
    }
}

impl Drop for Owner {
    fn drop(&mut self) {
        // The log's thread drops the handle if `open` was cancelled, or if it wakes a task whose
        // runtime has shut down. It must not wait for itself.
        if std::thread::current().id() == self.thread {
            self.link.begin_close();
        } else {
            let _ = wait(self.link.close()); // the thread has already logged a failure
        }
    }
}
