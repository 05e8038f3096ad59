//! Tracks sealed segments until their summaries are written.
//!
//! ```text
//! current --next segment's first batch submitted--> sealed --owner: summarize--> waiting
//!    waiting --first batch of the next segment durable--> Task::Summarize --> written, forgotten here
//! ```
//! A segment that is trimmed in the meantime is dropped at any stage.

use super::{State, Task};
use crate::format::{BatchHeader, SegmentId};
use crate::limits::SUMMARIES_WAITING_MAX;
use crate::summary::{self, Tally};
use crate::types::{Lsn, SegmentInfo};

/// A segment that takes no more batches.
pub(super) struct SealedSegment {
    id: SegmentId,
    tally: Tally,
    /// Whether `take_sealed` has returned the segment.
    taken: bool,
    /// The summary that was passed to `Wal::summarize`.
    owner: Option<Vec<u8>>,
}

impl<F: Clone> State<F> {
    /// Counts a submitted batch of segment `id`. The first batch of a segment seals the previous
    /// segment.
    pub(super) fn count(&mut self, id: SegmentId, header: &BatchHeader) {
        let (tail, tally) = &mut self.tail;
        if tail.sequence == id.sequence {
            tally.add(header);
        } else {
            let sealed = SealedSegment { id: *tail, tally: *tally, taken: false, owner: None };
            if self.continued != Some(tail.sequence) {
                self.sealed.push_back(sealed);
            }
            self.tail = (id, Tally::begin(header));
        }
        let live = self.live.iter_mut().rfind(|live| live.sequence == id.sequence);
        if let Some(live) = live {
            live.end = live.end.max(header.end());
        }
    }

    /// Returns the next sealed segment that has not been reported to the owner.
    pub(crate) fn take_sealed(&mut self) -> Option<SegmentInfo> {
        let sealed = self.sealed.iter_mut().find(|sealed| !sealed.taken)?;
        sealed.taken = true;
        let SealedSegment { id, tally, .. } = sealed;
        let (sequence, bytes) = (id.sequence, id.bytes);
        Some(SegmentInfo { sequence, start: id.base, end: tally.last.chain.end, bytes })
    }

    pub(crate) fn summary_bytes_max(&self) -> usize {
        summary::owner_bytes_max(&self.id)
    }

    /// Accepts the summary of a sealed segment. Ignores it if the segment is unknown or already has
    /// one, or if there is no room for it.
    pub(crate) fn summarize(&mut self, sequence: u64, bytes: Vec<u8>) {
        let waiting = self.sealed.iter().filter(|sealed| sealed.owner.is_some()).count();
        let sealed = self.sealed.iter_mut().find(|sealed| sealed.id.sequence == sequence);
        let Some(sealed) = sealed.filter(|sealed| sealed.owner.is_none()) else { return };
        let fits = bytes.len() <= summary::owner_bytes_max(&sealed.id);
        sometimes!(summary_dropped, !fits || waiting >= SUMMARIES_WAITING_MAX);
        if fits && waiting < SUMMARIES_WAITING_MAX {
            sealed.owner = Some(bytes);
            self.wake_driver();
        }
    }

    /// Returns the task that writes a summary, once its segment is fully durable and is known to
    /// have a successor.
    pub(super) fn summary_task(&mut self) -> Option<Task> {
        let durable = self.durable;
        let ready = |sealed: &SealedSegment| {
            sealed.owner.is_some() && sealed.tally.last.chain.end < durable
        };
        let at = self.sealed.iter().position(ready)?;
        let SealedSegment { id, tally, owner, .. } = self.sealed.remove(at)?;
        let buf = summary::encode(&id, &tally, &owner?);
        Some(Task::Summarize { sequence: id.sequence, offset: id.batches_end(), buf })
    }

    pub(crate) fn summarized(&mut self, written: bool) {
        sometimes!(summary_failed, !written);
        self.stats.summaries += u64::from(written);
    }

    /// Forgets segments before `sequence`.
    pub(super) fn forget_sealed(&mut self, sequence: u64) {
        while self.sealed.front().is_some_and(|sealed| sealed.id.sequence < sequence) {
            self.sealed.pop_front();
        }
    }

    /// Returns the segments that hold records, with the current one last.
    pub(crate) fn segments(&self) -> Vec<SegmentInfo> {
        let mut segments: Vec<_> = self.live.iter().map(|live| live.info()).collect();
        if let Some(last) = segments.last_mut() {
            let open = self.open.as_ref().map_or(0, |open| open.padded_bytes() as u64);
            last.end = last.end.max(Lsn(self.id.lsn(self.offset).0 + open));
        }
        segments
    }
}
