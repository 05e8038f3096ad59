//! Maps log positions to segment files, for log readers.

use super::State;
use crate::format::{FIRST_BATCH_OFFSET, SegmentId};
use crate::recovery::Extent;
use crate::segment::FileName;
use crate::types::Lsn;

/// The result of locating a position.
pub(crate) enum Locate<F> {
    /// A durable batch.
    At(Spot<F>),
    /// The position is not durable yet.
    End,
    /// The position has been trimmed.
    Trimmed,
    /// A segment that recovery could not read at all.
    Lost(Extent),
}

/// The location of a durable batch.
pub(crate) struct Spot<F> {
    pub(crate) id: SegmentId,
    /// Offset of the batch in the file.
    pub(crate) offset: u64,
    /// Offset at which the durable part of the segment ends.
    pub(crate) limit: u64,
    /// The segment's file, if the log has it open.
    pub(crate) file: Option<F>,
}

impl<F> Spot<F> {
    pub(crate) fn lsn(&self) -> Lsn {
        self.id.lsn(self.offset)
    }
}

impl<F: Clone> State<F> {
    /// Locates `position`, or the point after it at which the log continues.
    pub(crate) fn locate(&self, position: Lsn) -> Locate<F> {
        if position >= self.durable {
            return Locate::End;
        }
        let after = self.live.partition_point(|live| live.start <= position);
        if after == 0 && position < self.gone {
            return Locate::Trimmed;
        }
        for index in after.saturating_sub(1)..self.live.len() {
            let live = &self.live[index];
            let position = position.max(live.start);
            if live.lost && position < self.lost_until(index) {
                return Locate::Lost(self.lost(index));
            }
            let Some(id) = live.id else { continue };
            let offset = (position.0 - id.base.0).max(FIRST_BATCH_OFFSET);
            let limit = live.end.min(self.durable).0.saturating_sub(id.base.0);
            if offset < limit {
                if self.is_given_up(id.sequence) {
                    return Locate::Trimmed;
                }
                return Locate::At(Spot { id, offset, limit, file: self.file_of(id.sequence) });
            }
            // If the log is durable beyond this segment's end, it continues in a later segment and
            // this one is complete.
            if self.durable <= live.end {
                return Locate::End;
            }
        }
        Locate::End
    }

    /// Returns whether a segment has been removed or may be removed at any time.
    pub(crate) fn is_given_up(&self, sequence: u64) -> bool {
        let live = self.live.iter().find(|live| live.sequence == sequence);
        live.is_none_or(|live| live.end < self.trim_durable)
    }

    /// Returns the sequence number of the oldest segment.
    pub(crate) fn oldest_sequence(&self) -> u64 {
        self.live.front().map_or(0, |live| live.sequence)
    }

    fn lost_until(&self, index: usize) -> Lsn {
        let live = &self.live[index];
        self.live.get(index + 1).map_or(live.start, |next| next.start)
    }

    fn lost(&self, index: usize) -> Extent {
        let live = &self.live[index];
        let segment = FileName::Segment(live.sequence).text();
        Extent { segment, offset: 0, from: live.start, to: self.lost_until(index) }
    }
}
