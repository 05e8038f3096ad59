//! Record positions, and detection of segment boundaries from them.

use coracle_wal::Lsn;
use coracle_wal::limits::{BLOCK_BYTES, MARK_RESERVE_BYTES};

/// The position of a record, or of several records in one batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Place {
    /// First byte of the batch, where reading starts.
    pub batch: Lsn,
    /// Position just past the record.
    pub end: Lsn,
}

/// A part of the log that contains no segment boundary, identified by its first batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Stretch(pub Lsn);

/// Minimum distance between a segment's last batch with records and the next segment's first: the
/// block reserved for a mark (a batch without records) plus the next segment's header.
const BOUNDARY_BYTES_MIN: u64 = MARK_RESERVE_BYTES + BLOCK_BYTES as u64;

/// Detects possible segment boundaries in the sequence of a core's records.
///
/// Within a segment, a batch follows the previous one directly or after a mark, a one-block batch
/// without records. At a segment boundary the distance is larger. Several consecutive marks may be
/// mistaken for a boundary, which only splits a run of entries in the index.
#[derive(Clone, Debug, Default)]
pub struct Trail {
    last: Option<(Stretch, Place)>,
}

impl Trail {
    /// Advances to the next record and returns its stretch, a part of the log without a segment
    /// boundary.
    #[inline]
    pub fn step(&mut self, place: Place) -> Stretch {
        let stretch = match self.last {
            Some((stretch, last)) => {
                assert!(
                    place.batch >= last.batch,
                    "records come in order: {place:?} after {last:?}"
                );
                let end = last.end.0.next_multiple_of(BLOCK_BYTES as u64);
                let follows = place.batch == last.batch || place.batch.0 < end + BOUNDARY_BYTES_MIN;
                if follows { stretch } else { Stretch(place.batch) }
            }
            None => Stretch(place.batch),
        };
        self.last = Some((stretch, place));
        stretch
    }

    /// Treats the next record as if it followed a segment boundary, because records before it were
    /// skipped.
    pub fn interrupt(&mut self) {
        self.last = None;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn place(batch: u64, end: u64) -> Place {
        Place { batch: Lsn(batch), end: Lsn(end) }
    }

    #[test]
    fn a_stretch_ends_with_its_segment_and_not_at_a_mark() {
        let mut trail = Trail::default();
        let first = trail.step(place(4096, 4200));
        assert_eq!(first, Stretch(Lsn(4096)));
        assert_eq!(trail.step(place(4096, 4300)), first, "the same batch");
        assert_eq!(trail.step(place(8192, 12_288)), first, "the next batch");
        assert_eq!(trail.step(place(16_384, 16_400)), first, "behind a mark");
        // The previous batch ends at 20480. The gap fits a reserved block and a segment header, so
        // it counts as a segment boundary.
        let second = trail.step(place(28_672, 28_700));
        assert_eq!(second, Stretch(Lsn(28_672)));
        trail.interrupt();
        assert_eq!(trail.step(place(32_768, 32_800)), Stretch(Lsn(32_768)));
    }
}
