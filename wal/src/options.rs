//! [`Options`], the configuration of a log.

use crate::format::{self, BATCH_HEADER_BYTES, FIRST_BATCH_OFFSET};
use crate::limits::{
    BATCH_BYTES_MAX, BESIDE_BYTES_MIN, BLOCK_BYTES, BUDGET_SEGMENTS_MIN, MARK_RESERVE_BYTES,
    SEGMENT_BYTES_MAX, SEGMENT_BYTES_MIN, SPARES_MAX, WRITES_IN_FLIGHT_MAX,
};

/// Configuration of a log.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Options {
    /// Size of new segments in bytes, a multiple of the block size. Existing segments keep their
    /// size.
    pub segment_bytes: u64,
    /// Size of a new log's first segment in bytes, a multiple of the block size. Each further
    /// segment is `segment_growth` times as large, up to `segment_bytes`, so a small log takes
    /// little disk space. The default is 0, which gives every segment its full size.
    pub first_segment_bytes: u64,
    /// Factor by which the segments of a new log grow. The default and the minimum is 2.
    pub segment_growth: u8,
    /// Average batch size from which new segments are no longer filled with zeros. Zeros spare each
    /// flush an update of the file's metadata, but for large batches they cost more than they save.
    pub unfilled_batch_bytes: usize,
    /// Number of segments to keep prepared ahead of the current one.
    pub spares: usize,
    /// Maximum number of durable writes in flight.
    pub writes_in_flight: usize,
    /// Size of the collected records at which a durable write starts immediately, even while
    /// another is in flight. Smaller batches wait for that write to complete, or for the core to
    /// become idle.
    pub beside_bytes_min: usize,
    /// Maximum size of a batch, including header and padding. Must be a multiple of the block size
    /// and at most [`BATCH_BYTES_MAX`]. It also limits the size of a group: see
    /// [`Options::group_bytes_max`].
    pub batch_bytes_max: usize,
    /// Maximum bytes that are appended but not yet durable. Further appends are rejected as full.
    pub buffer_bytes_max: usize,
    /// The identity of the log. Opening fails if the directory has segments of another log.
    pub log_id: [u8; 16],
    /// Whether to open the log even if acknowledged records are damaged. The recovery report lists
    /// what is lost.
    pub start_on_damage: bool,
    /// Like `start_on_damage`, for an owner that uses [`Recovery::damage`](crate::Recovery::damage)
    /// to identify untrustworthy data and restores it from elsewhere.
    ///
    /// Damage is reported at every start until it is trimmed. This includes damage at the end of
    /// the log, because new records are placed after all positions that may be lost.
    pub start_on_gaps: bool,
    /// Maximum total size of the log's segments: in use, prepared and spare. 0 means that only the
    /// disk limits it.
    ///
    /// At the limit, the log creates no more segments and behaves as on a full disk
    /// ([`Wal::has_room`](crate::Wal::has_room)) until a trim frees some. Opening the log may
    /// exceed the limit if it has to create a segment.
    pub log_bytes_max: u64,
    /// Whether to keep trimmed segments as `archive-N` files. The log ignores these files and does
    /// not count them in `log_bytes_max`; the operator must remove them.
    pub archive: bool,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            segment_bytes: 64 << 20,
            first_segment_bytes: 0,
            segment_growth: 2,
            unfilled_batch_bytes: 64 << 10,
            spares: 2,
            writes_in_flight: 2,
            beside_bytes_min: BESIDE_BYTES_MIN,
            batch_bytes_max: BATCH_BYTES_MAX,
            buffer_bytes_max: 16 << 20,
            log_id: [0; 16],
            start_on_damage: false,
            start_on_gaps: false,
            log_bytes_max: 0,
            archive: false,
        }
    }
}

impl Options {
    /// Returns the maximum size of a group of records, counting [`RECORD_HEADER_BYTES`] for each. A
    /// group must fit in one batch, and a batch in one segment.
    ///
    /// [`RECORD_HEADER_BYTES`]: crate::limits::RECORD_HEADER_BYTES
    #[must_use]
    pub fn group_bytes_max(&self) -> usize {
        let summary = format::summary_bytes(self.segment_bytes);
        let reserved = FIRST_BATCH_OFFSET + MARK_RESERVE_BYTES + summary;
        let room = usize::try_from(self.segment_bytes.saturating_sub(reserved));
        self.batch_bytes_max.min(room.unwrap_or(usize::MAX)).saturating_sub(BATCH_HEADER_BYTES)
    }

    /// Returns the size of the segment that follows one of `bytes` bytes.
    pub(crate) fn segment_bytes_after(&self, bytes: u64) -> u64 {
        match self.first_segment_bytes {
            0 => self.segment_bytes,
            _ => (u64::from(self.segment_growth.max(2)) * bytes).min(self.segment_bytes),
        }
    }

    /// Describes the first invalid option.
    pub(crate) fn flaw(&self) -> Option<String> {
        let segment = SEGMENT_BYTES_MIN..=SEGMENT_BYTES_MAX;
        if !segment.contains(&self.segment_bytes)
            || !self.segment_bytes.is_multiple_of(BLOCK_BYTES as u64)
        {
            return Some(format!(
                "segment_bytes is {}; it must be a multiple of {BLOCK_BYTES} from {} to {}",
                self.segment_bytes,
                segment.start(),
                segment.end()
            ));
        }
        let first = self.first_segment_bytes;
        let fits = (SEGMENT_BYTES_MIN..=self.segment_bytes).contains(&first);
        if first != 0 && !(fits && first.is_multiple_of(BLOCK_BYTES as u64)) {
            return Some(format!(
                "first_segment_bytes is {first}; it must be 0 or a multiple of {BLOCK_BYTES} from \
                 {SEGMENT_BYTES_MIN} to segment_bytes, {}",
                self.segment_bytes
            ));
        }
        if !(1..=SPARES_MAX).contains(&self.spares) {
            return Some(format!("spares is {}; it must be 1 to {SPARES_MAX}", self.spares));
        }
        if !(1..=WRITES_IN_FLIGHT_MAX).contains(&self.writes_in_flight) {
            return Some(format!(
                "writes_in_flight is {}; it must be 1 to {WRITES_IN_FLIGHT_MAX}",
                self.writes_in_flight
            ));
        }
        let batch = 2 * BLOCK_BYTES..=BATCH_BYTES_MAX;
        if !batch.contains(&self.batch_bytes_max)
            || !self.batch_bytes_max.is_multiple_of(BLOCK_BYTES)
        {
            return Some(format!(
                "batch_bytes_max is {}; it must be a multiple of {BLOCK_BYTES} from {} to {}",
                self.batch_bytes_max,
                batch.start(),
                batch.end()
            ));
        }
        if self.buffer_bytes_max < self.batch_bytes_max {
            return Some(format!(
                "buffer_bytes_max is {}; it must be at least one batch, {}",
                self.buffer_bytes_max, self.batch_bytes_max
            ));
        }
        let fewest = BUDGET_SEGMENTS_MIN * self.segment_bytes;
        if self.log_bytes_max != 0 && self.log_bytes_max < fewest {
            return Some(format!(
                "log_bytes_max is {}; it must be 0 or at least {BUDGET_SEGMENTS_MIN} segments, {fewest}",
                self.log_bytes_max
            ));
        }
        None
    }
}
