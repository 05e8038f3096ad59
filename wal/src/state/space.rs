//! Space management: which files the log has, which it may create, and what happens to trimmed
//! segments.
//!
//! The **budget** ([`Options::log_bytes_max`](crate::Options::log_bytes_max)) covers every file of
//! the log except archived ones. A segment that would exceed it is not created, and the log then
//! behaves as on a full disk: it accepts what fits in the current and prepared segments, keeps a
//! reserve for its owner's essential records, and resumes when a trim has freed a segment. A
//! segment is *promised* when positions in it are assigned before its file exists, which happens
//! only if the budget has room for it.
//!
//! A log can be far **over its budget**, if the budget was lowered or the process crashed thousands
//! of times before it could trim anything. It then reuses trimmed segments, so it does not grow. An
//! archived segment cannot be reused, so if no other segment is ready, the log may create one in
//! its place. The owner needs that room for the records that allow the next trim.
//!
//! A **spare** is a trimmed segment that is kept for reuse. Reuse avoids filling a new file with
//! zeros, which writes as much as the segment will hold. Within the budget, every trimmed segment
//! becomes a spare. A few spares are always kept. The owner, which has a clock, decides when to
//! remove the others: trims come in bursts, the log may soon need the spares again, and a file
//! system that discards freed blocks can keep the disk busy for longer than a write may take.
//!
//! A **small segment** of a growing log is removed instead. If the disk is full and the log has no
//! budget, the next segment gets the size that this has freed, so the log goes on within its own space.

use std::iter::successors;

use super::State;
use crate::buf::AlignedBuf;
use crate::format::SegmentId;
use crate::limits::{BUDGET_SEGMENTS_MIN, ROOM_RESERVE_BYTES, SPARES_KEPT_PER_READY};
use crate::segment::{Fill, Tail};

/// Background work for the driver.
#[derive(Debug)]
pub(crate) enum Task {
    /// Rename the oldest segment to a spare file for later reuse. `spare` is an unused file number.
    Retire { sequence: u64, spare: u64 },
    /// Remove the oldest segment.
    Remove { sequence: u64 },
    /// Keep the oldest segment under a name that the log ignores.
    Archive { sequence: u64 },
    /// Remove a spare.
    RemoveSpare { spare: String },
    /// Prepare a segment from a spare. `tail` is the last segment created so far.
    Reuse { id: SegmentId, spare: String, tail: Tail },
    /// Prepare a segment from a new file.
    Create { id: SegmentId, tail: Tail },
    /// Write the summary of a sealed segment.
    Summarize { sequence: u64, offset: u64, buf: AlignedBuf },
}

impl<F: Clone> State<F> {
    /// Returns the next background task, or `None` while the log is stopping.
    pub(crate) fn next_task(&mut self) -> Option<Task> {
        if self.is_stopping() {
            return None;
        }
        // A summary is one small write per segment, so it goes before segment preparation.
        // Otherwise it would starve while the log grows quickly, which is when a restart needs it
        // most.
        self.reclaim_task()
            .or_else(|| self.summary_task())
            .or_else(|| self.prepare_task())
            .or_else(|| self.surplus_task())
    }

    /// Returns the task that reclaims the oldest segment, if that has been trimmed.
    fn reclaim_task(&mut self) -> Option<Task> {
        let sequence = self.reclaimable().filter(|_| !self.removal_postponed)?;
        if self.options.archive {
            return Some(Task::Archive { sequence });
        }
        let reusable = self.live.front()?.bytes == self.options.segment_bytes;
        // While over budget, keep the segment only if the log cannot continue without it.
        let wanted = !self.is_over_budget() || (self.spares.is_empty() && self.ready() == 0);
        let keep = reusable && wanted;
        sometimes!(segment_of_other_size, !reusable);
        if !keep {
            return Some(Task::Remove { sequence });
        }
        let spare = self.next_spare;
        self.next_spare += 1;
        Some(Task::Retire { sequence, spare })
    }

    /// Returns the task that prepares the next segment, if one is needed and there is room for it.
    fn prepare_task(&mut self) -> Option<Task> {
        let last = self.files.back().map(|(id, _)| *id)?;
        let ahead = if self.is_over_budget() { 1 } else { self.options.spares };
        if last.sequence >= self.id.sequence + ahead as u64 {
            return None;
        }
        if self.out_of_space && !self.retry {
            return None;
        }
        self.retry = false;
        // A promised segment must keep its size.
        if self.id.sequence <= last.sequence {
            self.resized = self.unusual_size(&last).map(|bytes| (last.sequence + 1, bytes));
        }
        let id = self.next_id(&last);
        let tail = self.marked_tail;
        let task = match self.spares.pop_if(|_| id.bytes == self.options.segment_bytes) {
            Some(spare) => Task::Reuse { id, spare, tail },
            None if self.fits_budget(id.bytes) || self.mark_needs_segment() => {
                Task::Create { id, tail }
            }
            None if std::mem::take(&mut self.may_replace) => {
                sometimes!(segment_replaced_beyond_budget);
                Task::Create { id, tail }
            }
            None => {
                self.use_up_budget();
                return None;
            }
        };
        self.in_work_bytes = id.bytes;
        Some(task)
    }

    /// Returns the size of the segment after `last`, if a spare or a full disk decides it.
    fn unusual_size(&self, last: &SegmentId) -> Option<u64> {
        if !self.spares.is_empty() {
            return Some(self.options.segment_bytes);
        }
        let is_smaller =
            (1..self.options.segment_bytes_after(last.bytes)).contains(&self.freed_bytes);
        (is_smaller && self.options.log_bytes_max == 0).then_some(self.freed_bytes)
    }

    /// Returns the task that removes a spare file, if the log is over budget or
    /// `Wal::give_back_spares` has requested a removal.
    fn surplus_task(&mut self) -> Option<Task> {
        let over_budget = self.is_over_budget();
        if !over_budget {
            self.surplus = self.surplus.min(self.removable());
            self.surplus = self.surplus.checked_sub(1)?;
        }
        if self.removal_postponed {
            return None;
        }
        let spare = self.spares.pop()?;
        sometimes!(spare_over_budget, over_budget);
        sometimes!(spare_given_back, !over_budget);
        Some(Task::RemoveSpare { spare })
    }

    /// Returns the number of spares beyond those that are always kept.
    fn removable(&self) -> usize {
        self.spares.len().saturating_sub(self.options.spares * SPARES_KEPT_PER_READY)
    }

    pub(crate) fn give_back_spares(&mut self, most: usize) {
        self.surplus = self.surplus.max(most).min(self.removable());
        if self.surplus > 0 {
            self.wake_driver();
        }
    }

    /// Returns whether the current segment has no room for the mark (a batch without records) that
    /// would record a trim. The next segment is then created regardless of the budget, because
    /// trimmed segments cannot be freed until the mark is durable.
    fn mark_needs_segment(&self) -> bool {
        let last = self.files.back().is_some_and(|(id, _)| id.sequence == self.id.sequence);
        let needs = last && self.is_full_up() && self.wanted_mark().is_some();
        sometimes!(budget_exceeded_for_mark, needs);
        needs
    }

    /// Returns the number of segments prepared in advance.
    pub(crate) fn ready(&self) -> usize {
        self.files.iter().filter(|(id, _)| id.sequence > self.id.sequence).count()
    }

    /// Returns the total size of the log's files, including one that is being created.
    pub(crate) fn disk_bytes(&self) -> u64 {
        let made = self.files.back().map_or(0, |(id, _)| id.sequence);
        let live = self.live.iter().filter(|live| live.sequence <= made);
        let ready = self.files.iter().filter(|(id, _)| id.sequence > self.id.sequence);
        let segments = live.map(|live| live.bytes).chain(ready.map(|(id, _)| id.bytes));
        let spares = self.spares.len() as u64 * self.options.segment_bytes;
        segments.sum::<u64>() + spares + self.in_work_bytes
    }

    /// Returns the space that the log currently needs: [`State::disk_bytes`] without the spare
    /// files, plus the segments that have positions assigned but no file yet.
    pub(crate) fn needed_bytes(&self) -> u64 {
        let made = self.files.back().map_or(0, |(id, _)| id.sequence);
        let promised = self.id.sequence.saturating_sub(made);
        let coming = self.future_bytes(promised, u64::from(self.in_work_bytes > 0));
        let spares = self.spares.len() as u64 * self.options.segment_bytes;
        self.disk_bytes() - spares + coming
    }

    /// Returns the total size of the next `count` segments to be prepared, without the first `skip`.
    fn future_bytes(&self, count: u64, skip: u64) -> u64 {
        let last = self.files.back().map(|(id, _)| id.bytes);
        let sizes = successors(last, |bytes| Some(self.options.segment_bytes_after(*bytes)));
        sizes.skip(1).take(count as usize).skip(skip as usize).sum()
    }

    fn is_over_budget(&self) -> bool {
        let max = self.options.log_bytes_max;
        max != 0 && self.disk_bytes() > max
    }

    /// Returns whether the budget has room for `bytes` more.
    fn fits_budget(&self, bytes: u64) -> bool {
        let max = self.options.log_bytes_max;
        max == 0 || self.disk_bytes() + bytes <= max
    }

    /// Returns whether the budget allows moving to the next segment before its file exists.
    pub(super) fn may_promise(&mut self) -> bool {
        let made = self.files.back().map_or(0, |(id, _)| id.sequence);
        let promised = self.id.sequence.saturating_sub(made) + 1;
        let coming = self.spares.len() as u64 + u64::from(self.in_work_bytes > 0);
        let missing = self.future_bytes(promised, coming);
        let may = missing == 0 || self.fits_budget(missing);
        if !may {
            self.use_up_budget();
            // Keep preparing the segments that already have positions assigned, because the budget
            // has room for those.
            self.retry = true;
        }
        may
    }

    fn use_up_budget(&mut self) {
        sometimes!(budget_used_up);
        if !self.out_of_space {
            let (bytes, max) = (self.disk_bytes(), self.options.log_bytes_max);
            crate::log_warn!(bytes, max, "the log's budget has no room for another segment");
        }
        self.out_of_space = true;
    }

    /// Returns whether background work is no longer useful, because the log is stopping and no
    /// batch waits for a segment.
    pub(crate) fn is_stopping(&self) -> bool {
        let prepared = self.files.back().is_some_and(|(id, _)| id.sequence >= self.id.sequence);
        self.failure.is_some() || (self.closing && prepared)
    }

    /// Decides how the filling of a new segment goes on.
    pub(crate) fn fill(&self) -> Fill {
        if self.is_stopping() {
            Fill::Stop
        } else if self.recent_batch_bytes >= self.options.unfilled_batch_bytes {
            Fill::Skip
        } else {
            Fill::Continue
        }
    }

    /// Returns the oldest segment if a durable batch records it as trimmed. That batch shows
    /// recovery that the segment's absence is not damage.
    fn reclaimable(&self) -> Option<u64> {
        let front = self.live.front()?;
        let given_up = self.live.len() > 1 && front.end < self.trim_durable;
        given_up.then_some(front.sequence)
    }

    /// Records that a background task has finished, with any outcome.
    pub(crate) fn task_ended(&mut self) {
        self.in_work_bytes = 0;
    }

    /// Records that the oldest segment is gone.
    pub(crate) fn retired(&mut self, spare: Option<String>, archived: bool) {
        let is_last = self.spares.is_empty() && self.ready() == 0;
        self.may_replace = archived && is_last && self.is_over_budget();
        if let Some(live) = self.live.pop_front() {
            if self.out_of_space && spare.is_none() && !archived {
                self.freed_bytes += live.bytes;
            }
            self.gone = self.gone.max(live.end);
            self.forget_sealed(live.sequence + 1);
        }
        self.stats.segments_archived += u64::from(archived);
        self.spares.extend(spare);
        self.stats.segments_trimmed += 1;
        // Removing a file has freed space.
        self.retry = true;
    }

    pub(crate) fn prepared(&mut self, id: SegmentId, file: F, filled: bool) {
        self.files.push_back((id, file));
        self.marked_tail = Tail::of(&id);
        self.stats.segments_filled += u64::from(filled);
        self.out_of_space = false;
        self.freed_bytes = 0;
        self.refusals = 0;
    }

    /// Records that a segment could not be prepared because of a lack of space or another transient
    /// error. Returns whether the log can wait for a retry, which it cannot if it is closing and
    /// records wait for that segment.
    pub(crate) fn no_room(&mut self, spare: Option<String>) -> bool {
        self.spares.extend(spare);
        self.out_of_space = true;
        !self.closing || self.is_stopping()
    }

    /// Records that removing a file failed temporarily. If the file is a spare, it stays available
    /// for reuse. Returns `false` if a removal was already postponed.
    pub(crate) fn postpone_removal(&mut self, spare: Option<String>) -> bool {
        sometimes!(removal_postponed);
        self.spares.extend(spare);
        !std::mem::replace(&mut self.removal_postponed, true)
    }

    pub(crate) fn has_room(&self) -> bool {
        let room = !self.out_of_space || self.ready() > 0 || self.room() >= self.last_reserve();
        room && self.refused_writes.is_empty()
    }

    pub(crate) fn is_waiting_for_space(&self) -> bool {
        self.out_of_space || !self.refused_writes.is_empty()
    }

    pub(crate) fn is_stalled(&self) -> bool {
        let lacks_file = self.files.back().is_none_or(|(id, _)| id.sequence < self.id.sequence);
        self.out_of_space && lacks_file || !self.refused_writes.is_empty()
    }

    /// Returns whether no next segment can be prepared and half of the current one is used.
    pub(crate) fn is_nearly_full(&self) -> bool {
        self.out_of_space && self.ready() == 0 && self.room() < self.id.bytes / 2
    }

    /// Returns whether appending `bytes` bytes would leave room for essential records, such as
    /// votes, when the log cannot get another segment.
    pub(crate) fn keeps_reserve(&self, bytes: usize) -> bool {
        let rest = self.last_reserve() / 4;
        let room = !self.out_of_space || self.ready() > 0 || self.room() >= rest + bytes as u64;
        room && self.refused_writes.is_empty()
    }

    /// Returns the space that the log reserves in its current segment when it has no other.
    fn last_reserve(&self) -> u64 {
        ROOM_RESERVE_BYTES.min(self.id.bytes / 2)
    }

    pub(crate) fn set_log_bytes_max(&mut self, bytes: u64) {
        let max = bytes.max(BUDGET_SEGMENTS_MIN * self.options.segment_bytes);
        if self.options.log_bytes_max == 0 || self.options.log_bytes_max == max {
            return;
        }
        self.options.log_bytes_max = max;
        if self.is_over_budget() && !self.spares.is_empty() {
            self.wake_driver();
        }
    }

    pub(crate) fn retry_space(&mut self) {
        self.refusals = 0;
        self.refused_writes.repeat();
        if self.out_of_space || self.removal_postponed {
            self.retry = true;
            self.removal_postponed = false;
            self.wake_driver();
        }
    }
}
