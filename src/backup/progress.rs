//! [`Meter`]: reports the progress of an operation, limits its rate, and stops its threads.

use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use super::limits::{BYTES_PER_S_MIN, RETRY_PAUSE};
use super::{BackupError, Backups};

/// The progress of an operation on [`Backups`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Progress {
    /// The number of shards that are done. The restore of a cluster counts replicas.
    pub shards_done: usize,
    /// The number of shards in all, or 0 until it is known.
    pub shards: usize,
    /// The bytes that were copied or checked so far.
    pub bytes: u64,
}

pub(super) type Observer = Arc<dyn Fn(Progress) + Send + Sync>;

/// The state that the threads of one operation share.
pub struct Meter {
    bytes_per_s: u64,
    observer: Option<Observer>,
    /// The progress, and the time at which the rate limit allows its bytes.
    state: Mutex<(Progress, Instant)>,
    is_stopped: AtomicBool,
}

impl Meter {
    /// Starts an operation with the options of `backups`.
    #[must_use]
    pub fn new(backups: &Backups) -> Self {
        Self {
            bytes_per_s: backups.bytes_per_s,
            observer: backups.observer.clone(),
            state: Mutex::new((Progress::default(), Instant::now())),
            is_stopped: AtomicBool::new(false),
        }
    }

    /// Adds to the number of shards to do.
    pub fn expect(&self, shards: usize) {
        self.update(|progress, _| progress.shards += shards);
    }

    /// Counts a shard as done.
    pub fn add_shard(&self) {
        self.update(|progress, _| progress.shards_done += 1);
    }

    /// Counts bytes, and waits until the rate limit allows them.
    ///
    /// # Errors
    /// Fails once the operation is stopped.
    pub fn add_bytes(&self, bytes: usize) -> Result<(), BackupError> {
        self.pace(bytes, bytes)
    }

    /// Like [`Self::add_bytes`], for `bytes` that were read, of which only some were `copied`.
    pub(super) fn pace(&self, bytes: usize, copied: usize) -> Result<(), BackupError> {
        let due = self.update(|progress, due| {
            progress.bytes += copied as u64;
            if self.bytes_per_s > 0 {
                let seconds = bytes as f64 / self.bytes_per_s.max(BYTES_PER_S_MIN) as f64;
                // Only a short delay is made up for, so that no burst follows a stall.
                *due +=
                    due.elapsed().saturating_sub(RETRY_PAUSE) + Duration::from_secs_f64(seconds);
            }
            *due
        });
        while let Some(left) = due.checked_duration_since(Instant::now()) {
            self.pause(left.min(RETRY_PAUSE))?;
        }
        self.pause(Duration::ZERO)
    }

    /// Sleeps, unless the operation is stopped.
    pub(super) fn pause(&self, time: Duration) -> Result<(), BackupError> {
        if self.is_stopped.load(Relaxed) {
            return Err(BackupError::Unavailable("the operation was cancelled".to_owned()));
        }
        std::thread::sleep(time);
        Ok(())
    }

    /// Makes all threads fail soon. Returns true for the first call.
    pub(super) fn stop(&self) -> bool {
        !self.is_stopped.swap(true, Relaxed)
    }

    fn update<T>(&self, change: impl FnOnce(&mut Progress, &mut Instant) -> T) -> T {
        let (progress, due) = &mut *self.state.lock().unwrap_or_else(PoisonError::into_inner);
        let result = change(progress, due);
        self.observer.iter().for_each(|report| report(*progress));
        result
    }
}
