//! [`Follower`] reads a log from outside, batch by batch as they become durable.
//!
//! Recovery reads a log once, while there is no writer. A follower reads the durable bytes of a log
//! that is in use: each call continues where the last one stopped and yields the records that have
//! become durable since. It shares batch decoding with recovery but no state with the log, so a
//! test can compare what *is* durable with what the log *reports* as durable.
//!
//! The follower walks the chain of batches. The next batch lies either directly after the last one,
//! or at the start of a later segment whose first batch links to the last one. Once a segment is
//! continued in that way, the follower leaves it permanently: any later batches in it were
//! truncated by a restart. A restart may also rewrite the current segment in order to continue in
//! it. The follower then finds the records it has already seen in the new file, and continues after
//! them. A restart that truncates records that the follower has seen has lost durable data:
//! [`FollowError::Rewound`].

use thiserror::Error;

use crate::format::{
    self, BATCH_HEADER_BYTES, BatchHeader, Chain, FIRST_BATCH_OFFSET, SegmentHeader, SegmentId,
};
use crate::limits::BLOCK_BYTES;
use crate::segment::FileName;
use crate::types::{Lsn, RecordView};

/// The durable content of a log's directory: what a power cut would leave now.
pub trait DurableFiles {
    /// Returns each file's name and the number with which to read it. A file keeps its number when
    /// it is renamed.
    fn files(&self) -> Vec<(String, u32)>;
    /// Fills the start of `buf` with a file's durable bytes from `position` on. Returns the number
    /// of bytes read, which is short only at the end of the file.
    fn read(&self, file: u32, position: u64, buf: &mut [u8]) -> usize;
}

/// A state that a correct log can never reach.
#[derive(Clone, Debug, Error, PartialEq, Eq)]
pub enum FollowError {
    /// A segment continues the log from before the end of its durable batches.
    #[error(
        "segment {sequence} continues the log at {continues}, but batches up to {durable} were durable"
    )]
    Rewound {
        /// Sequence number of the segment.
        sequence: u64,
        /// The previous end of the log, according to the segment's first batch.
        continues: Lsn,
        /// The end of the durable batches that the follower has seen.
        durable: Lsn,
    },
}

#[derive(Clone, Copy, Debug)]
struct Segment {
    file: u32,
    id: SegmentId,
}

/// Follows one log. See the [module](self).
#[derive(Debug)]
pub struct Follower {
    log_id: [u8; 16],
    /// The current and later segments, ordered by sequence.
    segments: Vec<Segment>,
    /// The current segment and the offset at which the next batch is expected.
    place: Option<(Segment, u64)>,
    chain: Chain,
    /// The link to the last batch before the current segment.
    before: Chain,
    seen: Seen,
    trimmed: Lsn,
    batches: u64,
    buf: Vec<u8>,
}

/// Count and digest of the records seen in the current segment.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Seen {
    count: u64,
    digest: u32,
}

impl Seen {
    fn add(&mut self, record: &RecordView<'_>) {
        let mut hasher = crc32fast::Hasher::new_with_initial(self.digest);
        hasher.update(&record.lsn.0.to_le_bytes());
        hasher.update(&record.stream.to_le_bytes());
        hasher.update(&[record.kind]);
        hasher.update(record.payload);
        *self = Self { count: self.count + 1, digest: hasher.finalize() };
    }
}

impl Follower {
    /// Creates a follower that has not read any of the log yet.
    #[must_use]
    pub fn new(log_id: [u8; 16]) -> Self {
        Self {
            log_id,
            segments: Vec::new(),
            place: None,
            chain: Chain::default(),
            before: Chain::default(),
            seen: Seen::default(),
            trimmed: Lsn(0),
            batches: 0,
            buf: Vec::new(),
        }
    }

    /// Returns the position up to which the log has been read.
    #[must_use]
    pub fn end(&self) -> Lsn {
        self.chain.end
    }

    /// Returns the trim position in the last batch read. Records before it have been trimmed.
    #[must_use]
    pub fn trimmed(&self) -> Lsn {
        self.trimmed
    }

    /// Returns the number of batches read.
    #[must_use]
    pub fn batches(&self) -> u64 {
        self.batches
    }

    /// Rescans the directory. Call it once at the start and whenever file names have changed.
    pub fn refresh(&mut self, files: &dyn DurableFiles) {
        let from = self.place.map_or(0, |(segment, _)| segment.id.sequence);
        self.segments.clear();
        let mut block = [0; BLOCK_BYTES];
        for (name, file) in files.files() {
            let Some(FileName::Segment(sequence)) = FileName::parse(&name) else { continue };
            if sequence < from {
                continue;
            }
            let got = files.read(file, 0, &mut block);
            if let SegmentHeader::Ours(id) =
                format::decode_segment_header(&block[..got], &self.log_id)
                && id.sequence == sequence
            {
                self.segments.push(Segment { file, id });
            }
        }
        self.segments.sort_by_key(|segment| segment.id.sequence);
    }

    /// Passes the records of all batches that have become durable since the last call to `visit`,
    /// in order. Returns the number of batches.
    ///
    /// # Errors
    /// [`FollowError`] if durable batches have been truncated.
    pub fn advance(
        &mut self,
        files: &dyn DurableFiles,
        visit: &mut dyn FnMut(RecordView<'_>),
    ) -> Result<u64, FollowError> {
        let before = self.batches;
        if self.place.is_none() && !self.begin(files) {
            return Ok(0);
        }
        self.find_again(files)?;
        let mut next = self.continuation(files);
        while let Some((segment, offset)) = self.place {
            if let Some((later, header)) = next {
                if header.prev == self.chain {
                    self.place = Some((later, FIRST_BATCH_OFFSET));
                    (self.before, self.seen) = (self.chain, Seen::default());
                    next = self.continuation(files);
                    continue;
                }
                if header.prev.end <= self.chain.end {
                    return Err(FollowError::Rewound {
                        sequence: later.id.sequence,
                        continues: header.prev.end,
                        durable: self.chain.end,
                    });
                }
            }
            let Some(header) = self.batch(files, segment, offset) else { break };
            if self.batches > 0 && header.prev != self.chain {
                break;
            }
            let seen = &mut self.seen;
            format::visit_records(&self.buf, &header, &mut |record| {
                seen.add(&record);
                visit(record);
            });
            self.chain = header.chain();
            self.trimmed = header.trimmed;
            self.batches += 1;
            self.place = Some((segment, offset + header.padded_bytes() as u64));
        }
        Ok(self.batches - before)
    }

    /// Switches to the new file if a restart has replaced the current segment.
    fn find_again(&mut self, files: &dyn DurableFiles) -> Result<(), FollowError> {
        let Some((segment, _)) = self.place else { return Ok(()) };
        let mut later = self.segments.iter().copied();
        let anew = later.find(|later| {
            let SegmentId { sequence, generation, .. } = later.id;
            sequence == segment.id.sequence && generation > segment.id.generation
        });
        let Some(anew) = anew else { return Ok(()) };
        let (mut offset, mut chain, mut seen) = (FIRST_BATCH_OFFSET, self.before, Seen::default());
        while seen.count < self.seen.count {
            let header = self.batch(files, anew, offset).filter(|header| header.prev == chain);
            let Some(header) = header else { break };
            format::visit_records(&self.buf, &header, &mut |record| seen.add(&record));
            chain = header.chain();
            offset += header.padded_bytes() as u64;
        }
        if seen != self.seen {
            return Err(FollowError::Rewound {
                sequence: anew.id.sequence,
                continues: chain.end,
                durable: self.chain.end,
            });
        }
        self.chain = chain;
        self.place = Some((anew, offset));
        Ok(())
    }

    /// Finds the first batch of the log.
    fn begin(&mut self, files: &dyn DurableFiles) -> bool {
        for segment in self.segments.clone() {
            if let Some(first) = self.batch(files, segment, FIRST_BATCH_OFFSET) {
                self.before = first.prev;
                self.place = Some((segment, FIRST_BATCH_OFFSET));
                return true;
            }
        }
        false
    }

    /// Returns the first later segment that has a batch.
    fn continuation(&mut self, files: &dyn DurableFiles) -> Option<(Segment, BatchHeader)> {
        let here = self.place.map_or(0, |(segment, _)| segment.id.sequence);
        for at in 0..self.segments.len() {
            let segment = self.segments[at];
            if segment.id.sequence > here
                && let Some(header) = self.batch(files, segment, FIRST_BATCH_OFFSET)
            {
                return Some((segment, header));
            }
        }
        None
    }

    /// Reads the batch at `offset` of `segment` into the buffer. Returns `None` if there is no
    /// intact batch.
    fn batch(
        &mut self,
        files: &dyn DurableFiles,
        segment: Segment,
        offset: u64,
    ) -> Option<BatchHeader> {
        // Usually there is no batch, so read only the header first.
        self.buf.resize(self.buf.len().max(BATCH_HEADER_BYTES), 0);
        let head = &mut self.buf[..BATCH_HEADER_BYTES];
        if files.read(segment.file, offset, head) < head.len() {
            return None;
        }
        let header = format::decode_batch_header(head, &segment.id, offset).ok()?;
        let bytes = header.padded_bytes();
        self.buf.resize(self.buf.len().max(bytes), 0);
        if files.read(segment.file, offset, &mut self.buf[..bytes]) < bytes {
            return None;
        }
        format::records_are_valid(&self.buf, &segment.id, &header).then_some(header)
    }
}
