//! Encoding and validation of segment headers, batches and records, without any I/O.
//!
//! All integers are little-endian. `docs/wal-format.md` describes the format with diagrams.
//!
//! A **segment** is one file: a header block, then batches on block boundaries. Its *seed* is the
//! checksum of log id, generation and sequence. Every other checksum in the segment starts from the
//! seed, so bytes from an earlier use of the file never validate.
//!
//! A **batch** is a header, then records, then zero padding to the block boundary. The header
//! checksum covers the header, the header holds a checksum over the record checksums, and each
//! record checksum covers its record. One pass over each payload therefore validates everything.

use crc32fast::Hasher;
use zerocopy::little_endian::{U32, U64};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout};

use crate::limits::{
    BATCH_BYTES_MAX, BLOCK_BYTES, COPY_STEP_BYTES, POSITION_MAX, RECORD_HEADER_BYTES,
    SEGMENT_BYTES_MAX, SEGMENT_BYTES_MIN, SUMMARY_BYTES_MAX, SUMMARY_SHARE,
};
use crate::types::{Lsn, Record, RecordView};

/// The format version that is written, and the newest that can be read.
pub(crate) const FORMAT_VERSION: u32 = 1;

const SEGMENT_MAGIC: [u8; 8] = *b"CORACLEW";
const BATCH_MAGIC: u32 = u32::from_le_bytes(*b"CWb1");

/// Bytes before the first record of a batch.
pub(crate) const BATCH_HEADER_BYTES: usize = size_of::<RawBatchHeader>();
/// Offset of a segment's first batch.
pub(crate) const FIRST_BATCH_OFFSET: u64 = BLOCK_BYTES as u64;

/// Flags the first batch written after the log was opened. The log was truncated at this batch's
/// `prev_end`.
pub(crate) const FLAG_START: u32 = 1;
/// Flags the last batch written before the log was closed cleanly.
pub(crate) const FLAG_CLOSE: u32 = 2;
pub(crate) const FLAGS_KNOWN: u32 = FLAG_START | FLAG_CLOSE;

#[derive(FromBytes, IntoBytes, KnownLayout, Immutable)]
#[repr(C)]
struct RawSegmentHeader {
    checksum: U32,
    version: U32,
    magic: [u8; 8],
    log_id: [u8; 16],
    generation: U64,
    sequence: U64,
    base: U64,
    bytes: U64,
    summary_bytes: U64,
}

#[derive(FromBytes, IntoBytes, KnownLayout, Immutable)]
#[repr(C)]
struct RawBatchHeader {
    checksum: U32,
    magic: U32,
    position: U64,
    generation: U64,
    prev_end: U64,
    durable: U64,
    trimmed: U64,
    prev_checksum: U32,
    bytes: U32,
    records: U32,
    records_checksum: U32,
    flags: U32,
    reserved: U32,
}

#[derive(FromBytes, IntoBytes, KnownLayout, Immutable)]
#[repr(C)]
struct RawRecordHeader {
    checksum: U32,
    bytes: U32,
    stream: U32,
    kind: u8,
    reserved: [u8; 3],
}

const _: () = assert!(size_of::<RawSegmentHeader>() == 72);
const _: () = assert!(BATCH_HEADER_BYTES == 72);
const _: () = assert!(RECORD_HEADER_BYTES == size_of::<RawRecordHeader>());

/// Rounds `bytes` up to whole blocks.
pub(crate) fn padded(bytes: usize) -> usize {
    bytes.next_multiple_of(BLOCK_BYTES)
}

/// Returns the size of a record in a batch.
#[inline]
pub(crate) fn record_bytes(record: &Record<'_>) -> usize {
    RECORD_HEADER_BYTES + record.head.len() + record.body.len()
}

/// Returns the space that a new segment of `segment_bytes` reserves for its summary.
pub(crate) fn summary_bytes(segment_bytes: u64) -> u64 {
    let bytes = (segment_bytes / SUMMARY_SHARE).next_multiple_of(BLOCK_BYTES as u64);
    bytes.clamp(BLOCK_BYTES as u64, SUMMARY_BYTES_MAX)
}

/// The identity of a segment: all values against which its batches are validated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct SegmentId {
    /// Sequence number of the segment; unique within a generation.
    pub(crate) sequence: u64,
    /// The generation that created the segment. Each opening of the log begins a new generation.
    pub(crate) generation: u64,
    /// Position of the segment's first byte.
    pub(crate) base: Lsn,
    /// Size of the file.
    pub(crate) bytes: u64,
    /// Bytes at the end of the file that are reserved for the summary and hold no batches.
    pub(crate) summary_bytes: u64,
    /// Initial value of the checksums in the segment's batches.
    pub(crate) seed: u32,
}

impl SegmentId {
    pub(crate) fn new(
        log_id: &[u8; 16],
        generation: u64,
        sequence: u64,
        base: Lsn,
        bytes: u64,
    ) -> Self {
        let mut hasher = Hasher::new();
        hasher.update(log_id);
        hasher.update(&generation.to_le_bytes());
        hasher.update(&sequence.to_le_bytes());
        let (summary_bytes, seed) = (summary_bytes(bytes), hasher.finalize());
        Self { sequence, generation, base, bytes, summary_bytes, seed }
    }

    /// Returns the offset at which the space for batches ends and the summary starts.
    pub(crate) fn batches_end(&self) -> u64 {
        self.bytes - self.summary_bytes
    }

    /// Returns the position just past the segment.
    pub(crate) fn end(&self) -> Lsn {
        Lsn(self.base.0 + self.bytes)
    }

    /// Converts a file offset into a log position.
    pub(crate) fn lsn(&self, offset: u64) -> Lsn {
        Lsn(self.base.0 + offset)
    }
}

/// The result of decoding a segment's header block.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum SegmentHeader {
    /// A segment of this log.
    Ours(SegmentId),
    /// A segment of another log.
    Foreign { found: [u8; 16] },
    /// A segment of a newer format.
    Newer { version: u32 },
    /// No valid header.
    Unreadable,
}

/// Fills `block` with the header of `id`.
pub(crate) fn encode_segment_header(block: &mut [u8], log_id: &[u8; 16], id: &SegmentId) {
    let mut raw = RawSegmentHeader {
        checksum: U32::ZERO,
        version: U32::new(FORMAT_VERSION),
        magic: SEGMENT_MAGIC,
        log_id: *log_id,
        generation: U64::new(id.generation),
        sequence: U64::new(id.sequence),
        base: U64::new(id.base.0),
        bytes: U64::new(id.bytes),
        summary_bytes: U64::new(id.summary_bytes),
    };
    let block = &mut block[..BLOCK_BYTES];
    block.fill(0);
    block[..raw.as_bytes().len()].copy_from_slice(raw.as_bytes());
    raw.checksum = U32::new(crc32fast::hash(&block[4..]));
    block[..4].copy_from_slice(raw.checksum.as_bytes());
}

/// Decodes a segment's header block. Checksum, version and magic have the same offsets in every
/// version, so that a newer version can be distinguished from damage.
pub(crate) fn decode_segment_header(block: &[u8], log_id: &[u8; 16]) -> SegmentHeader {
    if block.len() < BLOCK_BYTES {
        return SegmentHeader::Unreadable;
    }
    let block = &block[..BLOCK_BYTES];
    let Ok((raw, _)) = RawSegmentHeader::read_from_prefix(block) else {
        return SegmentHeader::Unreadable;
    };
    if raw.magic != SEGMENT_MAGIC || raw.checksum.get() != crc32fast::hash(&block[4..]) {
        return SegmentHeader::Unreadable;
    }
    if raw.version.get() != FORMAT_VERSION {
        return SegmentHeader::Newer { version: raw.version.get() };
    }
    if raw.log_id != *log_id {
        return SegmentHeader::Foreign { found: raw.log_id };
    }
    if !is_sane(&raw) {
        return SegmentHeader::Unreadable;
    }
    let (generation, sequence) = (raw.generation.get(), raw.sequence.get());
    let id = SegmentId::new(log_id, generation, sequence, Lsn(raw.base.get()), raw.bytes.get());
    SegmentHeader::Ours(SegmentId { summary_bytes: raw.summary_bytes.get(), ..id })
}

/// Returns the log id of a segment, given the first [`BLOCK_BYTES`] of its file. Returns `None` if
/// they are not a valid header.
#[must_use]
pub fn log_id_of(block: &[u8]) -> Option<[u8; 16]> {
    match decode_segment_header(block, &[0; 16]) {
        SegmentHeader::Ours(_) => Some([0; 16]),
        SegmentHeader::Foreign { found } => Some(found),
        SegmentHeader::Newer { .. } | SegmentHeader::Unreadable => None,
    }
}

/// Returns whether a header's fields are within the ranges that later arithmetic relies on.
fn is_sane(raw: &RawSegmentHeader) -> bool {
    let (base, bytes, summary) = (raw.base.get(), raw.bytes.get(), raw.summary_bytes.get());
    (SEGMENT_BYTES_MIN..=SEGMENT_BYTES_MAX).contains(&bytes)
        && bytes.is_multiple_of(BLOCK_BYTES as u64)
        && base.is_multiple_of(BLOCK_BYTES as u64)
        && summary.is_multiple_of(BLOCK_BYTES as u64)
        && summary <= bytes / 4
        && [base, raw.generation.get(), raw.sequence.get()].iter().all(|it| *it <= POSITION_MAX)
}

/// The link from a batch to the one before it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Chain {
    /// End of the previous batch, including padding; 0 for the first batch of a log.
    pub(crate) end: Lsn,
    /// Header checksum of the previous batch.
    pub(crate) checksum: u32,
}

/// The header of a batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct BatchHeader {
    /// Position of the batch's first byte.
    pub(crate) position: Lsn,
    /// Link to the previous batch.
    pub(crate) prev: Chain,
    /// The log's durable position when this batch was submitted.
    pub(crate) durable: Lsn,
    /// The log's trim position when this batch was submitted.
    pub(crate) trimmed: Lsn,
    /// Bytes of header and records, without padding.
    pub(crate) bytes: u32,
    /// Count of records.
    pub(crate) records: u32,
    /// Checksum over the checksums of the records.
    pub(crate) records_checksum: u32,
    /// A combination of the `FLAG_*` bits.
    pub(crate) flags: u32,
    /// Checksum of the header itself; set by encoding and decoding.
    pub(crate) checksum: u32,
}

impl BatchHeader {
    /// Returns the size of the batch, including padding.
    pub(crate) fn padded_bytes(&self) -> usize {
        padded(self.bytes as usize)
    }

    /// Returns the end of the batch, including padding.
    pub(crate) fn end(&self) -> Lsn {
        Lsn(self.position.0 + self.padded_bytes() as u64)
    }

    /// Returns the link to this batch (its end and header checksum) that the next batch must store.
    pub(crate) fn chain(&self) -> Chain {
        Chain { end: self.end(), checksum: self.checksum }
    }
}

/// Writes `header` to the start of `dst`, and stores its checksum in both.
pub(crate) fn encode_batch_header(dst: &mut [u8], id: &SegmentId, header: &mut BatchHeader) {
    let raw = RawBatchHeader {
        checksum: U32::ZERO,
        magic: U32::new(BATCH_MAGIC),
        position: U64::new(header.position.0),
        generation: U64::new(id.generation),
        prev_end: U64::new(header.prev.end.0),
        durable: U64::new(header.durable.0),
        trimmed: U64::new(header.trimmed.0),
        prev_checksum: U32::new(header.prev.checksum),
        bytes: U32::new(header.bytes),
        records: U32::new(header.records),
        records_checksum: U32::new(header.records_checksum),
        flags: U32::new(header.flags),
        reserved: U32::ZERO,
    };
    let dst = &mut dst[..BATCH_HEADER_BYTES];
    dst.copy_from_slice(raw.as_bytes());
    header.checksum = checksum(id.seed, &dst[4..]);
    dst[..4].copy_from_slice(&header.checksum.to_le_bytes());
}

/// The reason why there is no valid batch at a position.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Flaw {
    /// No batch starts here, or only a stale one from before the file was reused.
    Blank,
    /// A batch of this segment starts here but is not intact.
    Broken,
}

/// Reads the header of the batch at `offset` of segment `id`.
pub(crate) fn decode_batch_header(
    block: &[u8],
    id: &SegmentId,
    offset: u64,
) -> Result<BatchHeader, Flaw> {
    let (raw, _) = RawBatchHeader::read_from_prefix(block).map_err(|_| Flaw::Blank)?;
    let position = id.lsn(offset);
    let this_use = raw.generation.get() == id.generation;
    let this_place = raw.position.get() == position.0;
    if raw.magic.get() != BATCH_MAGIC || !this_use || !this_place {
        sometimes!(recovery_stale_batch, raw.magic.get() == BATCH_MAGIC);
        return Err(Flaw::Blank);
    }
    let sum = checksum(id.seed, &block[4..BATCH_HEADER_BYTES]);
    if raw.checksum.get() != sum {
        return Err(Flaw::Broken);
    }
    let header = BatchHeader {
        position,
        prev: Chain { end: Lsn(raw.prev_end.get()), checksum: raw.prev_checksum.get() },
        durable: Lsn(raw.durable.get()),
        trimmed: Lsn(raw.trimmed.get()),
        bytes: raw.bytes.get(),
        records: raw.records.get(),
        records_checksum: raw.records_checksum.get(),
        flags: raw.flags.get(),
        checksum: sum,
    };
    let fits = (BATCH_HEADER_BYTES..=BATCH_BYTES_MAX).contains(&(header.bytes as usize))
        && header.padded_bytes() as u64 <= id.batches_end().saturating_sub(offset);
    let ordered = header.prev.end <= position && header.durable <= position;
    let sane = header.flags & !FLAGS_KNOWN == 0 && ordered && header.trimmed <= header.durable;
    if fits && sane { Ok(header) } else { Err(Flaw::Broken) }
}

/// Returns the position stored in a block that looks like the start of a batch, without validating
/// it.
pub(crate) fn claimed_position(block: &[u8]) -> Option<Lsn> {
    let (raw, _) = RawBatchHeader::read_from_prefix(block).ok()?;
    (raw.magic.get() == BATCH_MAGIC).then(|| Lsn(raw.position.get()))
}

/// Writes the header of `record`, except for the checksum, to `dst`, which has exactly the record's
/// size. Returns the part of `dst` after the header.
#[inline]
fn put_record_header<'a>(dst: &'a mut [u8], record: &Record<'_>) -> &'a mut [u8] {
    let (header, payload) = dst.split_at_mut(RECORD_HEADER_BYTES);
    header[4..8].copy_from_slice(&(payload.len() as u32).to_le_bytes());
    header[8..12].copy_from_slice(&record.stream.to_le_bytes());
    header[12..].copy_from_slice(&[record.kind, 0, 0, 0]);
    payload
}

/// Writes `record` to `dst`, which has exactly its size, and returns its checksum.
pub(crate) fn encode_record(dst: &mut [u8], seed: u32, record: &Record<'_>) -> u32 {
    put_record_header(dst, record);
    let mut hasher = Hasher::new_with_initial(seed);
    hasher.update(&dst[4..RECORD_HEADER_BYTES]);
    let mut at = RECORD_HEADER_BYTES;
    for step in record.head.chunks(COPY_STEP_BYTES).chain(record.body.chunks(COPY_STEP_BYTES)) {
        let copy = &mut dst[at..at + step.len()];
        copy.copy_from_slice(step);
        hasher.update(copy);
        at += step.len();
    }
    let sum = hasher.finalize();
    dst[..4].copy_from_slice(&sum.to_le_bytes());
    sum
}

/// Like [`encode_record`], for a body whose own checksum is known.
pub(crate) fn encode_summed(dst: &mut [u8], seed: u32, record: &Record<'_>, body_sum: u32) -> u32 {
    debug_assert_eq!(body_sum, crc32fast::hash(record.body));
    copy_record(dst, record);
    let mut hasher = Hasher::new_with_initial(seed);
    hasher.update(&dst[4..dst.len() - record.body.len()]);
    hasher.combine(&Hasher::new_with_initial_len(body_sum, record.body.len() as u64));
    let sum = hasher.finalize();
    dst[..4].copy_from_slice(&sum.to_le_bytes());
    sum
}

/// Like [`encode_record`], but leaves the checksum to [`sum_records`].
#[inline]
pub(crate) fn copy_record(dst: &mut [u8], record: &Record<'_>) {
    let (head, body) = put_record_header(dst, record).split_at_mut(record.head.len());
    head.copy_from_slice(record.head);
    body.copy_from_slice(record.body);
}

/// Fills in the checksums of consecutive records that [`copy_record`] has written, and adds them to
/// `sums`.
pub(crate) fn sum_records(mut records: &mut [u8], seed: u32, sums: &mut Hasher) {
    let seeded = Hasher::new_with_initial(seed);
    // The hasher is much faster with many checksums in one call.
    let mut group = [[0; 4]; 64];
    while !records.is_empty() {
        let mut count = 0;
        while count < group.len()
            && let Some(bytes) = split_record(records).map(|(record, _)| record.len())
        {
            let record;
            (record, records) = records.split_at_mut(bytes);
            let mut hasher = seeded.clone();
            hasher.update(&record[4..]);
            group[count] = hasher.finalize().to_le_bytes();
            record[..4].copy_from_slice(&group[count]);
            count += 1;
        }
        assert!(count > 0, "the buffer holds whole records");
        sums.update(group[..count].as_flattened());
    }
}

/// Returns whether all records of a batch are intact and match its header. `batch` starts with the
/// header.
pub(crate) fn records_are_valid(batch: &[u8], id: &SegmentId, header: &BatchHeader) -> bool {
    let Some(batch) = batch.get(..header.bytes as usize) else { return false };
    let mut sums = Hasher::new_with_initial(id.seed);
    let mut rest = &batch[BATCH_HEADER_BYTES..];
    for _ in 0..header.records {
        let Some((record, after)) = split_record(rest) else { return false };
        let sum = checksum(id.seed, &record[4..]);
        if record[..4] != sum.to_le_bytes() {
            return false;
        }
        sums.update(&sum.to_le_bytes());
        rest = after;
    }
    rest.is_empty() && sums.finalize() == header.records_checksum
}

/// Passes the records of a batch to `visit`, in order. [`records_are_valid`] must have accepted the
/// batch.
pub(crate) fn visit_records(
    batch: &[u8],
    header: &BatchHeader,
    visit: &mut dyn FnMut(RecordView<'_>),
) {
    let batch = &batch[..header.bytes as usize];
    let mut rest = &batch[BATCH_HEADER_BYTES..];
    while let Some((record, after)) = split_record(rest) {
        let Ok((raw, payload)) = RawRecordHeader::ref_from_prefix(record) else { return };
        let lsn = Lsn(header.position.0 + (batch.len() - after.len()) as u64);
        visit(RecordView {
            stream: raw.stream.get(),
            kind: raw.kind,
            payload,
            lsn,
            batch: header.position,
        });
        rest = after;
    }
}

/// A record in the bytes of a batch.
pub(crate) struct RecordAt {
    pub(crate) stream: u32,
    pub(crate) kind: u8,
    pub(crate) payload: std::ops::Range<usize>,
}

/// Returns the record at offset `at`, or `None` at the end. `batch` excludes padding, and
/// [`records_are_valid`] must have accepted it.
pub(crate) fn record_at(batch: &[u8], at: usize) -> Option<RecordAt> {
    let (raw, after) = RawRecordHeader::ref_from_prefix(batch.get(at..)?).ok()?;
    let bytes = raw.bytes.get() as usize;
    let start = at + RECORD_HEADER_BYTES;
    let (stream, kind) = (raw.stream.get(), raw.kind);
    (bytes <= after.len()).then_some(RecordAt { stream, kind, payload: start..start + bytes })
}

/// Splits off the first record, including its header. Returns `None` if the record is incomplete.
fn split_record(bytes: &[u8]) -> Option<(&[u8], &[u8])> {
    let (raw, after) = RawRecordHeader::ref_from_prefix(bytes).ok()?;
    let payload_bytes = raw.bytes.get() as usize;
    (payload_bytes <= after.len()).then(|| bytes.split_at(RECORD_HEADER_BYTES + payload_bytes))
}

pub(crate) fn checksum(seed: u32, bytes: &[u8]) -> u32 {
    let mut hasher = Hasher::new_with_initial(seed);
    hasher.update(bytes);
    hasher.finalize()
}
