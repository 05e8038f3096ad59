//! The batch that collects records for one write, and the small pool of batch buffers.

use crc32fast::Hasher;

use crate::buf::AlignedBuf;
use crate::format::{self, BATCH_HEADER_BYTES, BatchHeader, Chain, SegmentId};
use crate::limits::{
    BATCH_BYTES_MAX, BLOCK_BYTES, BUFFER_BYTES_MIN, BUFFER_GROWTH, HUGE_PAGE_BYTES,
};
use crate::types::{Lsn, Record};

/// Record checksums are computed once this many bytes of records lack them, while those bytes are
/// still in the L1 cache.
const UNSUMMED_BYTES_MAX: usize = 8 << 10;

/// Buffers for batches, reused so that an append allocates nothing.
pub(crate) struct Pool {
    buffers: Vec<AlignedBuf>,
    kept_max: usize,
    /// Size that recent batches needed, so that the next buffer rarely has to grow.
    wanted: usize,
}

impl Pool {
    pub(crate) fn new(kept_max: usize) -> Self {
        Self { buffers: Vec::with_capacity(kept_max + 1), kept_max, wanted: BUFFER_BYTES_MIN }
    }

    /// Returns a buffer of at least `bytes`, with arbitrary content.
    fn take(&mut self, bytes: usize) -> AlignedBuf {
        let bytes = class(bytes.max(self.wanted));
        match self.buffers.iter().rposition(|buf| buf.len() >= bytes) {
            Some(found) => self.buffers.swap_remove(found),
            None => AlignedBuf::arbitrary(bytes),
        }
    }

    /// Returns a buffer to the pool after `used` bytes of it were needed. The pool keeps the
    /// largest buffers.
    pub(crate) fn put(&mut self, buf: AlignedBuf, used: usize) {
        // Grow at once, shrink slowly: growing costs a copy, shrinking saves only memory.
        self.wanted = used.max(self.wanted - self.wanted / 16);
        self.buffers.push(buf);
        if self.buffers.len() > self.kept_max {
            let smallest = (0..self.buffers.len()).min_by_key(|i| self.buffers[*i].len());
            self.buffers.swap_remove(smallest.unwrap_or(0));
        }
    }

    /// Frees the large buffers. An idle log would otherwise keep the huge pages of its last burst.
    pub(crate) fn shrink(&mut self) {
        self.wanted = BUFFER_BYTES_MIN;
        self.buffers.retain(|buf| buf.len() <= BUFFER_BYTES_MIN);
    }
}

/// Returns the buffer size to allocate for `bytes`. Small sizes are not rounded up to huge pages,
/// which a lightly loaded log does not need.
fn class(bytes: usize) -> usize {
    if bytes <= BUFFER_BYTES_MIN {
        BUFFER_BYTES_MIN
    } else {
        bytes.next_multiple_of(HUGE_PAGE_BYTES)
    }
}

/// Records that will be written as one batch.
pub(crate) struct Batch {
    id: SegmentId,
    offset: u64,
    buf: AlignedBuf,
    used: usize,
    records: u32,
    /// The checksum over the checksums of the records before `unsummed`.
    sums: Hasher,
    /// Offset of the first record that has no checksum yet. Small records are checksummed several
    /// at a time, because reading bytes right after writing them stalls the processor.
    unsummed: usize,
    limit: usize,
}

impl Batch {
    /// Creates an empty batch at `offset` of segment `id`. It has capacity for `bytes` of records
    /// and may grow to `limit` bytes.
    pub(crate) fn new(
        id: SegmentId,
        offset: u64,
        limit: usize,
        bytes: usize,
        pool: &mut Pool,
    ) -> Self {
        Self {
            id,
            offset,
            buf: pool.take(BATCH_HEADER_BYTES + bytes),
            used: BATCH_HEADER_BYTES,
            records: 0,
            sums: Hasher::new_with_initial(id.seed),
            unsummed: BATCH_HEADER_BYTES,
            limit,
        }
    }

    /// Returns whether `bytes` more of records fit within the limit.
    #[inline]
    pub(crate) fn fits(&self, bytes: usize) -> bool {
        self.used + bytes <= self.limit
    }

    /// Reserves buffer space for `bytes` of records, which must fit within the limit.
    #[inline]
    pub(crate) fn reserve(&mut self, bytes: usize, pool: &mut Pool) {
        if self.used + bytes > self.buf.len() {
            self.grow(bytes, pool);
        }
    }

    #[cold]
    fn grow(&mut self, bytes: usize, pool: &mut Pool) {
        let wanted = (self.used + bytes).max(self.buf.len() * BUFFER_GROWTH).min(BATCH_BYTES_MAX);
        let mut larger = pool.take(wanted);
        larger[..self.used].copy_from_slice(&self.buf[..self.used]);
        let smaller = std::mem::replace(&mut self.buf, larger);
        pool.put(smaller, self.used);
    }

    /// Adds a record. Its space must have been reserved.
    #[inline]
    pub(crate) fn push(&mut self, record: &Record<'_>, body_sum: Option<u32>) {
        let end = self.used + format::record_bytes(record);
        if end - self.used > UNSUMMED_BYTES_MAX {
            self.sum_records();
            let (dst, seed) = (&mut self.buf[self.used..end], self.id.seed);
            let sum = match body_sum {
                Some(body_sum) => format::encode_summed(dst, seed, record, body_sum),
                None => format::encode_record(dst, seed, record),
            };
            self.sums.update(&sum.to_le_bytes());
            self.unsummed = end;
        } else {
            format::copy_record(&mut self.buf[self.used..end], record);
        }
        self.used = end;
        self.records += 1;
        if end - self.unsummed >= UNSUMMED_BYTES_MAX {
            self.sum_records();
        }
    }

    /// Computes the checksums of the records from offset `unsummed` on.
    fn sum_records(&mut self) {
        let records = &mut self.buf[self.unsummed..self.used];
        format::sum_records(records, self.id.seed, &mut self.sums);
        self.unsummed = self.used;
    }

    /// Returns the position just past the last record.
    #[inline]
    pub(crate) fn end(&self) -> Lsn {
        self.id.lsn(self.offset + self.used as u64)
    }

    /// Returns the position of the batch's first byte.
    #[inline]
    pub(crate) fn position(&self) -> Lsn {
        self.id.lsn(self.offset)
    }

    /// Returns the total size of the records.
    pub(crate) fn record_bytes(&self) -> usize {
        self.used - BATCH_HEADER_BYTES
    }

    pub(crate) fn id(&self) -> SegmentId {
        self.id
    }

    pub(crate) fn sequence(&self) -> u64 {
        self.id.sequence
    }

    /// Returns the size of the batch on disk.
    pub(crate) fn padded_bytes(&self) -> usize {
        format::padded(self.used)
    }

    /// Fills in the header and padding, making the batch ready to write.
    pub(crate) fn seal(mut self, prev: Chain, durable: Lsn, trimmed: Lsn, flags: u32) -> Sealed {
        self.sum_records();
        let mut header = BatchHeader {
            position: self.id.lsn(self.offset),
            prev,
            durable,
            trimmed,
            bytes: self.used as u32,
            records: self.records,
            records_checksum: self.sums.finalize(),
            flags,
            checksum: 0,
        };
        let padded = format::padded(self.used);
        sometimes!(batch_of_max_size, self.records > 0 && padded + BLOCK_BYTES > self.limit);
        self.buf[self.used..padded].fill(0);
        format::encode_batch_header(&mut self.buf, &self.id, &mut header);
        Sealed { header, offset: self.offset, buf: self.buf }
    }
}

/// A batch that is ready to be written.
pub(crate) struct Sealed {
    pub(crate) header: BatchHeader,
    /// Offset in the segment file.
    pub(crate) offset: u64,
    /// The encoded batch. The first [`BatchHeader::padded_bytes`] bytes are written.
    pub(crate) buf: AlignedBuf,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pool_that_has_shrunk_hands_out_small_buffers() {
        let mut pool = Pool::new(2);
        let large = pool.take(1 << 20);
        pool.put(large, 1 << 20);
        pool.shrink();
        assert_eq!(pool.take(1).len(), BUFFER_BYTES_MIN);
    }
}
