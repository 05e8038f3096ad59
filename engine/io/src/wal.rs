//! The write-ahead log without Raft: segmented, group-committed and verified on recovery.
//!
//! [`SharedLog`] works from any thread and with any runtime, or with none:
//!
//! ```
//! # use coracle_io as coracle;
//! use coracle::wal::SharedLog;
//!
//! # let dir = tempfile::tempdir()?;
//! let log = SharedLog::open(&dir).wait()?;
//! let span = log.append("hello").wait()?; // or `.await`
//! let records = log.read(span.start).wait()?;
//! assert_eq!(records[0].payload, "hello");
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```
//!
//! An append completes when its records are durable. Concurrent appends share writes. Unlike a call of a
//! `Client`, an append does nothing until it is awaited, and takes its place in the log only then.
//!
//! A position is a point between two records, and stays valid across restarts. To recover your state,
//! read from [`SharedLog::first`] to [`SharedLog::end`] after opening the log.
//!
//! - **Back-pressure.** When 4 MiB are queued, appends wait for room. Readers never hold back appends.
//! - **Disk space.** A new log takes 768 KiB, and its files double in size up to 16 MiB. Each durable
//!   write takes at least 4 KiB. Trimming frees whole files.
//! - **A full disk.** New appends fail with `NoSpace` until you trim the log or free some space.
//!   Appends that the log has already accepted wait for that space, and later ones then wait behind
//!   them instead of failing.
//! - **A failed write.** All waiting and later appends fail with `Failed`. Reopen the log to see which
//!   records survived.
//! - **Restarts.** Opening reads and verifies the whole log, so trim what you no longer need. It fails
//!   if the log is open elsewhere, or if durable records are damaged.
//!
//! See `examples/wal.rs` for a complete program.
//!
//! # On a core
//! Code that runs on a core started by [`run`] or [`spawn_core`] can use a [`Log`] directly, which
//! avoids the hand-off to another thread. [`open`] replays the existing records and spawns the
//! log's driver. [`Log::append`](coracle_wal::Wal::append) then accepts groups of records
//! immediately and in order, and [`until_durable`] waits for a record to become durable.

mod shared;

use std::io;
use std::path::{Path, PathBuf};

pub use coracle_wal::recovery::{Extent, Label};
pub use coracle_wal::{
    AlignedBuf, AppendError, Appended, Disk, DiskFile, Driver, DurableBatch, DurableBeyond,
    DurableRecord, LogReader, Lsn, OpenError, OpenMode, Options, ReadError, Record, RecordView,
    Recovery, Replay, SegmentInfo, Stats, Wal, WalFailure,
};
use thiserror::Error;

pub use self::shared::{
    Append, Durable, Enqueue, Follow, Pending, SharedLog, SharedLogError, SharedLogOptions, Span,
    StoredRecord,
};
use crate::executor;
#[doc(inline)]
pub use crate::runtime::{CoreHandle as CoreThread, CoreSpec, spawn_core};
use crate::runtime::{GlommioEnv, RuntimeError};
#[doc(inline)]
pub use crate::uring::{SyncChoice, UringDisk, UringFile, UringOptions};

/// A log on a local disk. Clones are handles to the same log.
pub type Log = Wal<UringDisk>;

/// An error from opening a log.
#[derive(Debug, Error)]
#[non_exhaustive]
pub enum OpenLogError {
    /// The directory could not be created or opened.
    #[error("cannot open the log's directory {dir}: {source}")]
    Directory {
        /// The directory.
        dir: PathBuf,
        /// The underlying error.
        source: io::Error,
    },
    /// The directory does not contain a compatible log, or the log is damaged.
    #[error("cannot open the log in {dir}: {source}")]
    Log {
        /// The directory.
        dir: PathBuf,
        /// The underlying error.
        source: OpenError,
    },
}

/// Opens or creates the log in `dir` on this core, creating the directory if necessary. Passes the
/// existing records to `replay`, oldest first, and spawns the log's driver on this core.
///
/// Close the log with [`Log::close`](coracle_wal::Wal::close) before the core ends. If you do not,
/// no acknowledged record is lost, but the next open may find a torn tail.
///
/// # Errors
/// See [`OpenLogError`]. On error, discard any records already passed to `replay`.
///
/// # Panics
/// Panics if called outside a core. Use [`SharedLog::open`] on other threads.
pub async fn open(
    dir: &Path,
    disk: UringOptions,
    options: Options,
    replay: &mut dyn Replay,
) -> Result<(Log, Recovery), OpenLogError> {
    assert!(
        executor::is_core(),
        "cannot open the log in {}: `wal::open` must run on a Coracle core; use \
         `wal::SharedLog::open`, which works on any thread, or call it inside `wal::run`",
        dir.display()
    );
    let at = |source| OpenLogError::Directory { dir: dir.to_owned(), source };
    make_dir(dir).map_err(at)?;
    let disk = UringDisk::open_with(dir, disk).await.map_err(at)?;
    let (log, driver, recovery) = Wal::open(disk, options, replay)
        .await
        .map_err(|source| OpenLogError::Log { dir: dir.to_owned(), source })?;
    let run = async {
        if let Err(failure) = driver.run().await {
            // The failure is latched, so all later appends and waits also report it.
            coracle_wal::log_error!(%failure, "the log failed");
        }
    };
    executor::spawn_first(run);
    Ok((log, recovery))
}

/// Waits until the record at `lsn`, as returned by [`Log::append`](coracle_wal::Wal::append), is
/// durable.
///
/// # Errors
/// [`WalFailure`] if the log stops first.
pub async fn until_durable(log: &Log, lsn: Lsn) -> Result<(), WalFailure> {
    // An LSN points just past its record, so the record is durable once the log is durable beyond
    // `lsn - 1`.
    log.durable_beyond(Lsn(lsn.0.saturating_sub(1))).await?;
    Ok(())
}

/// Runs `task` on a new, unpinned core and waits for it to finish. Intended for programs that need
/// only the log. Other programs should call [`spawn_core`] and keep the handle.
///
/// # Errors
/// Fails if the host cannot run a core (the message gives the cause and the remedy), or if the task
/// panics.
pub fn run<T, F, Fut>(task: F) -> Result<T, RuntimeError>
where
    F: FnOnce(GlommioEnv) -> Fut + Send + 'static,
    Fut: Future<Output = T> + 'static,
    T: Send + 'static,
{
    spawn_core(CoreSpec::new("coracle-log"), task)?.join()
}

/// Durably creates the directory `dir` and its parents. Blocking.
fn make_dir(dir: &Path) -> io::Result<()> {
    std::fs::create_dir_all(dir)?;
    super::volatile::warn_if_in_memory(dir);
    super::directory::sync_parents(dir)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::rc::Rc;

    use super::*;

    fn record(body: &[u8]) -> [Record<'_>; 1] {
        [Record { stream: 7, kind: 1, head: b"#", body }]
    }

    async fn reopen(dir: &Path) -> (Log, Vec<Vec<u8>>) {
        let mut found = Vec::new();
        let mut visit = |record: RecordView<'_>| found.push(record.payload.to_vec());
        let opened = open(dir, UringOptions::default(), Options::default(), &mut visit).await;
        (opened.unwrap().0, found)
    }

    #[test]
    fn what_was_durable_is_read_back_after_a_close_and_after_none() {
        let dir = tempfile::tempdir().unwrap();
        for close in [true, false] {
            let path = dir.path().join(format!("new/log-{close}"));
            let writer = path.clone();
            run(move |_| async move {
                let (log, found) = reopen(&writer).await;
                assert!(found.is_empty());
                let mut last = Lsn(0);
                for i in 0..100_u8 {
                    last = log.append(&record(&[i; 300])).unwrap().end;
                }
                until_durable(&log, last).await.unwrap();
                if close {
                    log.close().await;
                }
            })
            .unwrap();
            run(move |_| async move {
                let (log, found) = reopen(&path).await;
                assert_eq!(found.len(), 100);
                for (i, payload) in found.iter().enumerate() {
                    assert_eq!(payload[0], b'#');
                    assert!(payload.len() == 301 && payload[1..].iter().all(|b| *b == i as u8));
                }
                log.close().await;
            })
            .unwrap();
        }
    }

    #[test]
    fn many_tasks_share_durable_writes() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().to_owned();
        run(move |_| async move {
            let (log, _) = reopen(&path).await;
            let log = Rc::new(log);
            let tasks = (0..500_u32).map(|i| {
                let log = log.clone();
                async move {
                    let lsn = log.append(&record(&i.to_le_bytes())).unwrap().end;
                    until_durable(&log, lsn).await.unwrap();
                }
            });
            futures_util::future::join_all(tasks).await;
            let stats = log.stats();
            assert_eq!(stats.records, 500);
            assert!(stats.batches < 250, "{} batches for 500 records", stats.batches);
            log.close().await;
        })
        .unwrap();
    }

    #[test]
    fn a_directory_that_cannot_be_made_is_named() {
        let error = run(|_| async {
            let dir = Path::new("/proc/no-such/log");
            open(dir, UringOptions::default(), Options::default(), &mut |_: RecordView<'_>| {})
                .await
                .err()
        });
        let error = error.unwrap().unwrap().to_string();
        assert!(error.contains("/proc/no-such"), "{error}");
    }
}
