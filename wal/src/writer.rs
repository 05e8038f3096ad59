//! [`Wal`], the handle to a log.

use std::cell::RefCell;
use std::future::Future;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, ready};

use crate::disk::Disk;
use crate::error::{AppendError, WalFailure};
use crate::state::State;
use crate::types::{Appended, Lsn, Record, SegmentInfo, Stats};

/// A handle to a write-ahead log. Clones refer to the same log, and all must stay on one thread.
pub struct Wal<D: Disk> {
    pub(crate) disk: D,
    pub(crate) state: Rc<RefCell<State<D::File>>>,
}

impl<D: Disk> Clone for Wal<D> {
    fn clone(&self) -> Self {
        Self { disk: self.disk.clone(), state: self.state.clone() }
    }
}

impl<D: Disk> std::fmt::Debug for Wal<D> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Wal").field("durable", &self.durable()).finish_non_exhaustive()
    }
}

impl<D: Disk> Wal<D> {
    /// Appends a group of records atomically: after a crash, either all of them are present or
    /// none.
    ///
    /// Returns the group's position. The records are durable once [`Wal::durable`] has reached
    /// [`Appended::end`]. For an empty group, the position is the end of the log.
    ///
    /// # Errors
    /// [`AppendError`]; nothing is appended in that case.
    pub fn append(&self, records: &[Record<'_>]) -> Result<Appended, AppendError> {
        append_summed(self, records, |_| None)
    }

    /// Returns the durable position. Every record up to it survives any crash.
    pub fn durable(&self) -> Lsn {
        self.state.borrow().durable
    }

    /// Returns the bytes that are appended but not yet durable.
    pub fn backlog_bytes(&self) -> usize {
        self.state.borrow().backlog_bytes()
    }

    /// Waits until [`Wal::durable`] is beyond `lsn`, and returns the new position. Any number of
    /// tasks may wait.
    ///
    /// # Errors
    /// [`WalFailure`] if the log fails or is closed first.
    pub fn durable_beyond(&self, lsn: Lsn) -> DurableBeyond<D> {
        DurableBeyond { wal: self.clone(), lsn, slot: None }
    }

    /// Poll-based version of [`Wal::durable_beyond`], for loops that wait for several things at
    /// once. The task is woken once, at the next change.
    ///
    /// # Errors
    /// [`WalFailure`] if the log fails or is closed first.
    pub fn poll_durable_beyond(
        &self,
        cx: &mut Context<'_>,
        lsn: Lsn,
    ) -> Poll<Result<Lsn, WalFailure>> {
        let mut state = self.state.borrow_mut();
        let outcome = state.outcome(lsn);
        if outcome.is_pending() {
            state.waiters.once(cx);
        }
        outcome
    }

    /// Returns the log's directory.
    pub fn disk(&self) -> &D {
        &self.disk
    }

    /// Returns the failure that stopped the log, if any.
    pub fn failure(&self) -> Option<WalFailure> {
        self.state.borrow().failure.clone()
    }

    /// Returns whether the log has room beyond the space that it reserves for essential records.
    ///
    /// Returns `false` when the disk is full: no segment is ready and the current one is nearly
    /// used up. The owner should then reject all optional writes and leave the reserve for
    /// essential ones.
    pub fn has_room(&self) -> bool {
        self.state.borrow().has_room()
    }

    /// Returns whether the log will soon run out of room ([`Wal::has_room`]): there is no next
    /// segment, and half of the current one is used. The owner can use this to warn its writers.
    pub fn is_nearly_full(&self) -> bool {
        self.state.borrow().is_nearly_full()
    }

    /// Returns whether the log can accept a group of `bytes` bytes on a full disk and still keep
    /// part of the space that it reserves for essential records.
    ///
    /// When [`Wal::has_room`] is false, use this for groups that eventually free space. The
    /// remaining reserve is for the records without which no space can be freed.
    pub fn keeps_reserve(&self, bytes: usize) -> bool {
        self.state.borrow().keeps_reserve(bytes)
    }

    /// Returns whether an operation failed because the disk was full, and waits for
    /// [`Wal::retry_space`].
    pub fn is_waiting_for_space(&self) -> bool {
        self.state.borrow().is_waiting_for_space()
    }

    /// Returns whether the disk has rejected a batch or the file of the current segment, so that nothing more
    /// becomes durable until it has space.
    pub fn is_stalled(&self) -> bool {
        self.state.borrow().is_stalled()
    }

    /// Retries the operations that failed because the disk was full. Call this periodically; it is
    /// cheap when the disk is not full.
    pub fn retry_space(&self) {
        self.state.borrow_mut().retry_space();
    }

    /// Changes [`Options::log_bytes_max`](crate::Options::log_bytes_max),
    /// for an owner that keeps other files in the same budget.
    ///
    /// This has no effect on a log without a budget, and never lowers the budget below the minimum
    /// number of segments. Spares that no longer fit are removed; other files are not.
    pub fn set_log_bytes_max(&self, bytes: u64) {
        self.state.borrow_mut().set_log_bytes_max(bytes);
    }

    /// Removes up to `most` spares (trimmed segments kept for reuse) beyond the few that are always
    /// kept. An earlier, larger request stays in effect.
    ///
    /// Call it on the owner's tick; until then, spares keep their disk space. They are removed one
    /// at a time when there is no other background work. On a file system that discards freed
    /// blocks, a removal can delay other writes for a while.
    pub fn give_back_spares(&self, most: usize) {
        self.state.borrow_mut().give_back_spares(most);
    }

    /// Trims all records whose position is below `before`.
    ///
    /// Segments that hold only trimmed records are reused. Recovery still returns a trimmed record
    /// that shares a segment with a retained one.
    pub fn trim(&self, before: Lsn) {
        self.state.borrow_mut().trim(before);
    }

    /// Returns the position up to which the log has been [trimmed](Wal::trim).
    ///
    /// A trim becomes durable with the next batch, so the position can be lower after a crash.
    pub fn trimmed(&self) -> Lsn {
        self.state.borrow().trimmed
    }

    /// Writes a one-block batch whose header states that all records are durable, unless an earlier
    /// batch already states this.
    ///
    /// Only a later batch can prove that a batch was durable. Without that proof, damage to the
    /// batch looks like a write torn by a crash. Call this after a short period without appends.
    pub fn vouch(&self) {
        self.state.borrow_mut().vouch();
    }

    /// Returns the counters since the log was opened.
    pub fn stats(&self) -> Stats {
        self.state.borrow().stats()
    }

    /// Returns the segments that hold records, oldest first and the current one last.
    pub fn segments(&self) -> Vec<SegmentInfo> {
        self.state.borrow().segments()
    }

    /// Returns the total size of the log's files: segments in use, prepared segments and spares.
    /// Archived segments are not included.
    pub fn disk_bytes(&self) -> u64 {
        self.state.borrow().disk_bytes()
    }

    /// Returns the minimum value that should be passed to [`Wal::set_log_bytes_max`]: the size of
    /// all files except spares, plus the segments that have positions assigned but no file yet.
    pub fn needed_bytes(&self) -> u64 {
        self.state.borrow().needed_bytes()
    }

    /// Returns the next segment that was sealed since the log was opened. Each segment is returned
    /// once, in order.
    pub fn take_sealed(&self) -> Option<SegmentInfo> {
        self.state.borrow_mut().take_sealed()
    }

    /// Attaches a summary to a sealed segment, so that the next start need not read its records
    /// ([`Replay::summary`](crate::Replay::summary)). The summary is written once the whole segment
    /// is durable.
    ///
    /// A summary may be lost. It is ignored if the segment was trimmed or already has one, if more
    /// than [`SUMMARIES_WAITING_MAX`](crate::limits::SUMMARIES_WAITING_MAX) are waiting, or if it
    /// is longer than [`Wal::summary_bytes_max`]. Without a summary, recovery reads the records.
    pub fn summarize(&self, sequence: u64, bytes: Vec<u8>) {
        self.state.borrow_mut().summarize(sequence, bytes);
    }

    /// Returns the maximum size of a summary.
    pub fn summary_bytes_max(&self) -> usize {
        self.state.borrow().summary_bytes_max()
    }

    /// Closes the log: rejects further appends, makes all appended records durable, writes the
    /// closing mark and stops the driver. Returns when that is done or the log has failed.
    pub async fn close(&self) {
        {
            let mut state = self.state.borrow_mut();
            state.closing = true;
            // Retry once more if the disk was full, because records may be waiting for a segment
            // that could not be created.
            state.retry_space();
            state.wake_driver();
        }
        std::future::poll_fn(|cx| {
            let mut state = self.state.borrow_mut();
            if state.closed || state.failure.is_some() {
                return Poll::Ready(());
            }
            state.waiters.once(cx);
            Poll::Pending
        })
        .await;
    }
}

/// Like [`Wal::append`]. `sum` returns the CRC-32 of the body of the record at a position, if it
/// is known. A wrong value makes the record unreadable.
///
/// # Errors
/// As for `append`.
pub fn append_summed<D: Disk>(
    wal: &Wal<D>,
    records: &[Record<'_>],
    sum: impl Fn(usize) -> Option<u32>,
) -> Result<Appended, AppendError> {
    wal.state.borrow_mut().append(records, sum)
}

impl<F: Clone> State<F> {
    /// Returns the current poll result for a task that waits for `durable > lsn`.
    fn outcome(&self, lsn: Lsn) -> Poll<Result<Lsn, WalFailure>> {
        if self.durable > lsn {
            return Poll::Ready(Ok(self.durable));
        }
        match &self.failure {
            Some(failure) => Poll::Ready(Err(failure.clone())),
            None if self.closed => Poll::Ready(Err(WalFailure::Closed)),
            None => Poll::Pending,
        }
    }
}

/// A future that waits until a log is durable beyond a position: see [`Wal::durable_beyond`].
#[must_use = "a future does nothing unless it is awaited"]
pub struct DurableBeyond<D: Disk> {
    wal: Wal<D>,
    lsn: Lsn,
    slot: Option<usize>,
}

/// No field is structurally pinned.
impl<D: Disk> Unpin for DurableBeyond<D> {}

impl<D: Disk> Future for DurableBeyond<D> {
    type Output = Result<Lsn, WalFailure>;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let this = self.get_mut();
        let mut state = this.wal.state.borrow_mut();
        let outcome = state.outcome(this.lsn);
        if outcome.is_pending() {
            state.waiters.beyond(&mut this.slot, this.lsn, cx);
        }
        Poll::Ready(ready!(outcome))
    }
}

impl<D: Disk> Drop for DurableBeyond<D> {
    fn drop(&mut self) {
        if let Some(slot) = self.slot {
            self.wal.state.borrow_mut().waiters.release(slot);
        }
    }
}
