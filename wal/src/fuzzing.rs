//! The format's decoders and encoders as plain functions, for the fuzz targets in `tests/fuzz`.
//! This is not public API: the format is private, but its input comes from a disk.

use crate::batch::{Batch, Pool};
use crate::format::{self, BatchHeader, Chain, SegmentHeader, SegmentId};
use crate::limits::BATCH_BYTES_MAX;
use crate::types::{Lsn, Record, RecordView};

/// The identity against which a segment's batches are validated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Segment(SegmentId);

impl Segment {
    /// Creates a segment with the given identity, position and size.
    #[must_use]
    pub fn new(log_id: &[u8; 16], generation: u64, sequence: u64, base: u64, bytes: u64) -> Self {
        Self(SegmentId::new(log_id, generation, sequence, Lsn(base), bytes))
    }

    /// Decodes a header block. Returns `None` unless it is a valid header of this log.
    #[must_use]
    pub fn decode(block: &[u8], log_id: &[u8; 16]) -> Option<Self> {
        match format::decode_segment_header(block, log_id) {
            SegmentHeader::Ours(id) => Some(Self(id)),
            _ => None,
        }
    }

    /// Writes the header block.
    pub fn encode(&self, block: &mut [u8], log_id: &[u8; 16]) {
        format::encode_segment_header(block, log_id, &self.0);
    }

    /// Returns the size of the file.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.0.bytes
    }
}

/// The header fields of a batch that do not describe its records.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Claims {
    /// End of the previous batch.
    pub prev_end: u64,
    /// Header checksum of the previous batch.
    pub prev_checksum: u32,
    /// The log's durable position.
    pub durable: u64,
    /// The log's trim position.
    pub trimmed: u64,
    /// The batch flags.
    pub flags: u32,
}

/// Decodes the batch at `offset` of `segment` and passes its records to `visit`. If the batch is
/// invalid, returns `None` without visiting any record.
pub fn decode_batch(
    bytes: &[u8],
    segment: &Segment,
    offset: u64,
    visit: &mut dyn FnMut(RecordView<'_>),
) -> Option<Claims> {
    let header: BatchHeader = format::decode_batch_header(bytes, &segment.0, offset).ok()?;
    if bytes.len() < header.padded_bytes() || !format::records_are_valid(bytes, &segment.0, &header)
    {
        return None;
    }
    format::visit_records(bytes, &header, visit);
    Some(Claims {
        prev_end: header.prev.end.0,
        prev_checksum: header.prev.checksum,
        durable: header.durable.0,
        trimmed: header.trimmed.0,
        flags: header.flags,
    })
}

/// Encodes a batch for `offset` of `segment`, including padding.
#[must_use]
pub fn encode_batch(
    segment: &Segment,
    offset: u64,
    claims: &Claims,
    records: &[Record<'_>],
) -> Vec<u8> {
    let bytes = records.iter().map(format::record_bytes).sum();
    let mut batch = Batch::new(segment.0, offset, BATCH_BYTES_MAX, bytes, &mut Pool::new(0));
    records.iter().for_each(|record| batch.push(record, None));
    let chain = Chain { end: Lsn(claims.prev_end), checksum: claims.prev_checksum };
    let sealed = batch.seal(chain, Lsn(claims.durable), Lsn(claims.trimmed), claims.flags);
    sealed.buf[..sealed.header.padded_bytes()].to_vec()
}

/// Returns true if `body` is a valid summary of `segment`, once it has a checksum in front.
#[must_use]
pub fn is_summary(segment: &Segment, body: &[u8]) -> bool {
    let checksum = format::checksum(segment.0.seed, body).to_le_bytes();
    crate::summary::decode(&[&checksum, body].concat(), &segment.0).is_some()
}
