//! The types of the log's interface: positions, records and counters.

use std::fmt;

/// A byte position in a core's log. Positions increase across segments and restarts, and are never
/// reused.
///
/// A record's position is the byte just past it. The record is durable once
/// [`Wal::durable`](crate::Wal::durable) is at or beyond that position. The unused ends of segments
/// leave gaps between positions.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Lsn(pub u64);

impl fmt::Display for Lsn {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:#x}", self.0)
    }
}

/// A record to append. `head` and `body` are concatenated into one payload, which saves the caller
/// a copy when it puts a small header before existing data.
#[derive(Clone, Copy, Debug)]
pub struct Record<'a> {
    /// The stream that the record belongs to. The log stores it without interpreting it.
    pub stream: u32,
    /// The kind of the record. The log stores it without interpreting it.
    pub kind: u8,
    /// First part of the payload.
    pub head: &'a [u8],
    /// Second part of the payload.
    pub body: &'a [u8],
}

/// The position of an appended group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Appended {
    /// The first byte of the batch that holds the group. Pass it to
    /// [`Wal::reader`](crate::Wal::reader) to read the group back.
    pub batch: Lsn,
    /// The position of the group's last record. The group is durable once
    /// [`Wal::durable`](crate::Wal::durable) has reached it.
    pub end: Lsn,
}

/// A record read during recovery.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RecordView<'a> {
    /// The stream that the record belongs to.
    pub stream: u32,
    /// The kind of the record.
    pub kind: u8,
    /// The concatenated `head` and `body` of the appended record.
    pub payload: &'a [u8],
    /// Position just past the record.
    pub lsn: Lsn,
    /// The first byte of the batch that holds the record.
    pub batch: Lsn,
}

/// Information about a segment, for the log's owner.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SegmentInfo {
    /// Sequence number of the segment. Later segments have higher numbers.
    pub sequence: u64,
    /// Position of the first byte of the file.
    pub start: Lsn,
    /// End of the segment's records, including padding.
    pub end: Lsn,
    /// Size of the file.
    pub bytes: u64,
}

/// A visitor that receives the content of a log from [`Wal::open`](crate::Wal::open), oldest first.
///
/// Every `FnMut(RecordView<'_>)` implements this trait and receives all records.
pub trait Replay {
    /// Receives the next record.
    fn record(&mut self, record: RecordView<'_>);

    /// Receives the summary that the owner passed to [`Wal::summarize`](crate::Wal::summarize) for
    /// `segment`.
    ///
    /// Return `true` to accept the summary and skip the segment's records, or `false` (the default)
    /// to receive the records.
    fn summary(&mut self, segment: &SegmentInfo, summary: &[u8]) -> bool {
        let _ = (segment, summary);
        false
    }
}

impl<F: FnMut(RecordView<'_>)> Replay for F {
    fn record(&mut self, record: RecordView<'_>) {
        self(record);
    }
}

/// A log's counters since it was opened, and its current size.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Stats {
    /// Records appended.
    pub records: u64,
    /// Payload bytes appended.
    pub payload_bytes: u64,
    /// Batches submitted, including those without records.
    pub batches: u64,
    /// Batches without records, which record a trim or a close. These are called marks.
    pub marks: u64,
    /// Bytes submitted, headers and padding included.
    pub written_bytes: u64,
    /// Bytes of padding in `written_bytes`.
    pub padding_bytes: u64,
    /// Size of the largest batch.
    pub batch_bytes_max: u64,
    /// Durable writes completed.
    pub durable_writes: u64,
    /// Short writes, whose rest was resubmitted.
    pub short_writes: u64,
    /// Writes resubmitted after `WouldBlock` or `Interrupted`.
    pub resubmitted_writes: u64,
    /// Segments that hold records, the current one included.
    pub segments: u64,
    /// Segments prepared in advance.
    pub segments_ready: u64,
    /// Segments that were filled with zeros.
    pub segments_filled: u64,
    /// Segments that were trimmed and kept for reuse, archived or removed.
    pub segments_trimmed: u64,
    /// Trimmed segments that were archived.
    pub segments_archived: u64,
    /// Files kept for reuse as segments.
    pub spares: u64,
    /// Summaries that were written.
    pub summaries: u64,
    /// Bytes appended that are not durable yet.
    pub backlog_bytes: u64,
}
