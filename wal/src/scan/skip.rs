//! Skips segments whose summary provides everything that recovery needs.
//!
//! A summary replaces its segment only under two conditions: the scan reaches the segment's first
//! batch and finds it intact and linked, and the next segment's first batch is intact and links to
//! the last batch in the summary. A summary therefore cannot hide a torn tail, a truncation, or a
//! missing or unreadable neighbor. It can hide damage inside the segment, which is detected when
//! the segment is read.

use super::{Place, Scan, Segment};
use crate::buf::AlignedBuf;
use crate::disk::{Disk, OpenMode};
use crate::error::Fault;
use crate::format::{Chain, FIRST_BATCH_OFFSET, SegmentId};
use crate::limits::BLOCK_BYTES;
use crate::summary::{self, Tally};
use crate::transfer;
use crate::types::Replay;

impl<D: Disk> Scan<'_, D> {
    /// Skips the segments from `here` on whose summaries `replay` accepts. Returns the place at
    /// which the scan continues.
    pub(super) async fn skip(
        &mut self,
        mut here: Place,
        mut linked: bool,
        replay: &mut dyn Replay,
    ) -> Result<Place, Fault> {
        while here.1 == FIRST_BATCH_OFFSET
            && let Some((id, end)) = self.summarized_end(here.0, linked)
            && let Some(buf) = read(self.disk, &self.segments[here.0], &id).await
        {
            let decoded = summary::decode(&buf, &id);
            let confirmed = decoded.filter(|(tally, _)| tally.last.chain == end);
            sometimes!(recovery_summary_unfit, confirmed.is_none());
            let Some((tally, owner)) = confirmed else { break };
            let info = super::Live::new(&id, end.end).info();
            if !replay.summary(&info, owner) {
                sometimes!(recovery_summary_refused);
                break;
            }
            self.take_summary(&id, &tally);
            linked = true;
            here = (here.0 + 1, FIRST_BATCH_OFFSET);
        }
        Ok(here)
    }

    /// If segment `index` may be skipped, returns its id and the next segment's link to its last
    /// batch.
    fn summarized_end(&self, index: usize, linked: bool) -> Option<(SegmentId, Chain)> {
        let segment = self.segments.get(index)?;
        let (id, first) = (segment.id?, segment.first.as_ref()?);
        let follows =
            if linked { first.prev == self.chain() } else { first.position >= self.chain().end };
        let next = self.segments.get(index + 1)?;
        let adjacent = next.sequence == id.sequence + 1;
        let end = next.first.as_ref()?.prev;
        (follows && adjacent && id.summary_bytes > 0).then_some((id, end))
    }

    fn take_summary(&mut self, id: &SegmentId, tally: &Tally) {
        self.records += tally.records;
        self.batches += tally.batches;
        self.bytes += tally.bytes;
        self.known_durable = self.known_durable.max(tally.durable);
        self.last = Some(tally.last);
        self.live.push(super::Live::new(id, tally.last.chain.end));
        self.newest = None;
        self.summarized += 1;
    }
}

/// Reads the bytes of a segment's summary, if it appears to have one. An unreadable summary is
/// treated as absent.
async fn read<D: Disk>(disk: &D, segment: &Segment, id: &SegmentId) -> Option<AlignedBuf> {
    let file = disk.open(&segment.name, OpenMode::Existing).await.ok()?;
    let place = id.batches_end();
    let buf = AlignedBuf::zeroed(BLOCK_BYTES);
    let (result, block) = transfer::read(&file, place, buf, BLOCK_BYTES).await;
    if !matches!(result, Ok(BLOCK_BYTES)) {
        return None;
    }
    let used = summary::used_bytes(&block, id)?;
    if used <= BLOCK_BYTES {
        return Some(block);
    }
    let buf = AlignedBuf::zeroed(used);
    let len = buf.len();
    let (result, buf) = transfer::read(&file, place, buf, len).await;
    matches!(result, Ok(got) if got == len).then_some(buf)
}
