//! Chooses and prepares the segment in which writing continues after the log has been read.
//!
//! Bytes that an earlier process still had in flight, or that recovery has truncated, must never be
//! mistaken for batches of this start. A start therefore never writes into existing segments. It
//! begins a new **generation**, which has different checksums:
//!
//! | the last segment with batches | this start |
//! |---|---|
//! | holds little | rewrites its batches at their old positions into a new file, which replaces the old one, and continues after them |
//! | holds much, or is damaged or missing | begins the next segment |
//!
//! In both cases, the first segment's content, up to the batch that begins the generation, is
//! durable before the file gets its name. A start that is killed at any moment therefore leaves the
//! log in either its old or its new state.
//!
//! A start that writes nothing takes up no space after the next start, and one that writes little
//! takes up only what it wrote. Otherwise a process that restarts repeatedly would fill the disk
//! with segments.
//!
//! # Order
//! 1. `tail-N-G` is lowered to the last segment with batches, so later segments count as unused and
//!    may be removed.
//! 2. Unused segments become spares, starting with the last one.
//! 3. The first segment of this start is created, from a spare if possible, and gets its name.
//! 4. `tail-N-G` is set to that segment.
//!
//! If the end of the log is damaged, step 1 uses the highest number that ever existed instead,
//! which preserves the evidence that the newest segment is missing. The first batch links to the
//! end of the lost range, so the damage is reported at every start until it is trimmed.

use std::collections::VecDeque;
use std::io;

use crate::batch::{Batch, Pool};
use crate::buf::AlignedBuf;
use crate::disk::{Disk, DiskFile, OpenMode};
use crate::error::{Fault, OpenError, Trouble};
use crate::format::{self, Chain, FIRST_BATCH_OFFSET, FLAG_CLOSE, FLAG_START, SegmentId};
use crate::limits::{
    BLOCK_BYTES, FILL_BYTES, POSITION_MAX, REWRITTEN_BYTES_MAX, SEGMENT_BYTES_MIN, SEGMENT_SHRINK,
};
use crate::options::Options;
use crate::reader::Reader;
use crate::retry::{RetryState, is_no_room, step};
use crate::scan::{Live, Newest, Segment, Survey, next_batch};
use crate::segment::{self, Fill, Tail};
use crate::state::Start;
use crate::summary::Tally;
use crate::transfer;
use crate::types::{Lsn, Record};

/// The results of scanning a log.
pub(crate) struct Found {
    pub(crate) survey: Survey,
    /// Segments with batches.
    pub(crate) live: Vec<Live>,
    /// The link to the last batch.
    pub(crate) chain: Chain,
    pub(crate) trimmed: Lsn,
    /// The last segment, if it is intact.
    pub(crate) newest: Option<Newest>,
    /// The end of the damage, if no batch follows it.
    pub(crate) lost_to: Option<Lsn>,
}

/// The first segment that the log writes to after it is opened, as it will be on disk.
struct First {
    id: SegmentId,
    /// The segment's content, starting at its first batch.
    bytes: AlignedBuf,
    tally: Tally,
    trimmed: Lsn,
}

impl Found {
    /// Returns the end of the recovered data, after which writing continues.
    pub(crate) fn end(&self) -> Lsn {
        match self.rewritten() {
            Some(newest) if newest.used > FIRST_BATCH_OFFSET => newest.id.lsn(newest.used),
            Some(newest) => newest.before.end,
            None => self.chain.end,
        }
    }

    /// Returns the last segment, if it is to be copied to a new file so that writing can continue
    /// in it.
    fn rewritten(&self) -> Option<Newest> {
        let few = |newest: &Newest| {
            newest.used <= (newest.id.bytes / 2).min(REWRITTEN_BYTES_MAX)
                && newest.used < self.survey.segment_bytes / 2
        };
        self.newest.filter(|newest| self.lost_to.is_none() && few(newest))
    }

    /// Returns the size of this start's first segment, if the log's segments are still growing.
    ///
    /// A log that has a file of the full size has stopped growing. Spares therefore always fit the
    /// next segment.
    fn growing_bytes(&self, options: &Options) -> Option<u64> {
        let has_grown = !self.survey.spares.is_empty()
            || self.live.iter().any(|live| live.bytes >= options.segment_bytes);
        let last = self.live.last().and_then(|live| live.id).map_or(0, |id| id.bytes);
        let grows = options.first_segment_bytes != 0 && !has_grown;
        grows.then(|| last.clamp(options.first_segment_bytes, options.segment_bytes))
    }

    /// Prepares the log for writing; see the module documentation. Clears
    /// [`Options::first_segment_bytes`] if the segments have stopped growing.
    pub(crate) async fn begin<D: Disk>(
        mut self,
        disk: &D,
        options: &mut Options,
    ) -> Result<Start<D::File>, OpenError> {
        let last = self.live.last().map_or(0, |live| live.sequence);
        let highest = self.survey.last_sequence();
        let generation = self.survey.generation + 1;
        let end = self.survey.end();
        // Do not reuse the number of a missing segment.
        let known = if self.lost_to.is_some() { highest } else { last };
        let next = known + 1;
        if [next, generation, end.0].iter().any(|number| *number > POSITION_MAX) {
            return Err(OpenError::Exhausted);
        }
        let mut tail = self.survey.tail;
        let back = Tail { sequence: known, generation };
        if tail.is_some() || highest > last {
            step(disk, async || segment::set_tail(disk, tail, back).await).await?;
            let _ = tail.insert(back);
        }
        self.retire_unused(disk).await?;
        let rewritten = self.rewritten();
        let mut bytes = options.segment_bytes;
        match self.growing_bytes(options) {
            Some(smaller) => bytes = smaller,
            None => options.first_segment_bytes = 0,
        }
        let wanted = bytes;
        let (file, first) = loop {
            let first = match &rewritten {
                Some(newest) => self.write_anew(disk, options, generation, newest, bytes).await?,
                None => None,
            };
            let first = first.unwrap_or_else(|| {
                let id = SegmentId::new(&options.log_id, generation, next, end, bytes);
                self.first_batch(id, AlignedBuf::zeroed(BLOCK_BYTES), self.chain, None)
            });
            match self.make(disk, options, &first).await {
                Ok(file) => break (file, first),
                Err(fault) if !is_no_room(&fault.source) => return Err(fault.into()),
                // Even a small segment lets the log be read and trimmed, which frees space.
                Err(_) if bytes > SEGMENT_BYTES_MIN => {
                    sometimes!(start_in_small_segment);
                    let smaller = (bytes / SEGMENT_SHRINK).next_multiple_of(BLOCK_BYTES as u64);
                    bytes = smaller.max(SEGMENT_BYTES_MIN);
                }
                Err(_) => return Err(OpenError::NoSpace { bytes: wanted }),
            }
        };
        step(disk, async || segment::set_tail(disk, tail, Tail::of(&first.id)).await).await?;
        let continues = self.live.last().is_some_and(|live| live.sequence == first.id.sequence);
        if continues {
            self.live.pop();
        }
        let offset = FIRST_BATCH_OFFSET + first.tally.bytes;
        let mut live = VecDeque::from(self.live);
        live.push_back(Live::new(&first.id, first.id.lsn(offset)));
        Ok(Start {
            id: first.id,
            file,
            offset,
            tally: first.tally,
            continues,
            trimmed: first.trimmed,
            live,
            spares: self.survey.spares,
            next_spare: self.survey.next_spare,
        })
    }

    /// Turns all segments without recovered records into spares. Their batches were truncated or
    /// never written.
    async fn retire_unused<D: Disk>(&mut self, disk: &D) -> Result<(), Fault> {
        let Survey { segments, spares, next_spare, segment_bytes, .. } = &mut self.survey;
        for unused in segments.iter().rev() {
            let Segment { sequence, id, name, .. } = unused;
            if self.live.iter().any(|live| live.sequence == *sequence) {
                continue;
            }
            sometimes!(recovery_segment_discarded);
            if id.is_some_and(|id| id.bytes == *segment_bytes) {
                let retire = async || segment::retire(disk, *sequence, *next_spare).await;
                spares.extend(step(disk, retire).await?);
                *next_spare += 1;
            } else {
                step(disk, async || segment::remove(disk, name).await).await?;
            }
        }
        Ok(())
    }

    /// Re-encodes the last segment with the new generation's checksums, for a file of `bytes`
    /// bytes. Returns `None` if the segment does not fit, or if its content has changed since the
    /// scan.
    async fn write_anew<D: Disk>(
        &self,
        disk: &D,
        options: &Options,
        generation: u64,
        newest: &Newest,
        bytes: u64,
    ) -> Result<Option<First>, Fault> {
        let old = newest.id;
        let id = SegmentId::new(&options.log_id, generation, old.sequence, old.base, bytes);
        if newest.used + BLOCK_BYTES as u64 > id.batches_end() / 2 {
            return Ok(None);
        }
        let mut segments = self.survey.segments.iter();
        let Some(segment) = segments.find(|segment| segment.sequence == old.sequence) else {
            return Ok(None);
        };
        let used = (newest.used - FIRST_BATCH_OFFSET) as usize;
        let mut copy = AlignedBuf::zeroed(used + BLOCK_BYTES);
        let (mut at, mut chain, mut tally) = (0, newest.before, None::<Tally>);
        let range = segment.range(0, FIRST_BATCH_OFFSET, Some(newest.used));
        let (mut reader, mut pool) = (Reader::new(disk, [range]), Pool::new(1));
        while at < used {
            let offset = FIRST_BATCH_OFFSET + at as u64;
            let Ok((header, batch)) = next_batch(&mut reader, &old, offset).await? else {
                return Ok(None);
            };
            let (padded, records) = (header.padded_bytes(), header.bytes as usize);
            let records = records - format::BATCH_HEADER_BYTES;
            let mut anew = Batch::new(id, offset, padded, records, &mut pool);
            format::visit_records(batch, &header, &mut |record| {
                let (stream, kind) = (record.stream, record.kind);
                anew.push(&Record { stream, kind, head: record.payload, body: &[] }, None);
            });
            // More batches will follow, so clear the close flag.
            let flags = header.flags & !FLAG_CLOSE;
            let sealed = anew.seal(chain, header.durable, header.trimmed, flags);
            copy[at..at + padded].copy_from_slice(&sealed.buf[..padded]);
            chain = sealed.header.chain();
            match &mut tally {
                Some(tally) => tally.add(&sealed.header),
                None => tally = Some(Tally::begin(&sealed.header)),
            }
            pool.put(sealed.buf, padded);
            reader.consume(padded);
            at += padded;
        }
        Ok(Some(self.first_batch(id, copy, chain, tally)))
    }

    /// Adds the batch that begins this generation to `bytes`, which holds the segment's earlier
    /// batches followed by one free block.
    fn first_batch(
        &self,
        id: SegmentId,
        mut bytes: AlignedBuf,
        chain: Chain,
        tally: Option<Tally>,
    ) -> First {
        let at = bytes.len() - BLOCK_BYTES;
        let offset = FIRST_BATCH_OFFSET + at as u64;
        // Link to the end of the lost range, if there is one.
        let prev = self.lost_to.map_or(chain, |end| Chain { end, checksum: 0 });
        // Cap the trim position at this batch. It may come from an empty batch after the last
        // record, and such batches are dropped when the segment is rewritten.
        let trimmed = self.trimmed.min(id.lsn(offset));
        let durable = prev.end.max(trimmed);
        let batch = Batch::new(id, offset, BLOCK_BYTES, 0, &mut Pool::new(0));
        let sealed = batch.seal(prev, durable, trimmed, FLAG_START);
        bytes[at..].copy_from_slice(&sealed.buf[..BLOCK_BYTES]);
        let tally = match tally {
            Some(mut tally) => {
                tally.add(&sealed.header);
                tally
            }
            None => Tally::begin(&sealed.header),
        };
        First { id, bytes, tally, trimmed }
    }

    /// Creates the first segment from a spare or a new file.
    async fn make<D: Disk>(
        &mut self,
        disk: &D,
        options: &Options,
        first: &First,
    ) -> Result<D::File, Fault> {
        let mut retry = RetryState::default();
        loop {
            let spare = match first.id.bytes == options.segment_bytes {
                true => self.survey.spares.pop(),
                false => None,
            };
            match make_of(disk, options, first, spare).await {
                Ok(file) => return Ok(file),
                Err(Trouble::Passing(fault)) if is_no_room(&fault.source) => return Err(fault),
                Err(Trouble::Passing(fault)) => retry.wait(disk, fault).await?,
                Err(Trouble::Final(fault)) => return Err(fault),
                Err(Trouble::Stopped) => unreachable!("opening cannot be stopped"),
            }
        }
    }
}

/// Writes the first segment to an otherwise unused file and renames it. If the write fails, the
/// file's content is in doubt and it is discarded.
async fn make_of<D: Disk>(
    disk: &D,
    options: &Options,
    first: &First,
    spare: Option<String>,
) -> Result<D::File, Trouble> {
    let (file, name) = match spare {
        Some(name) => {
            let opened = disk.open(&name, OpenMode::Existing).await;
            let failed = |error| Trouble::Passing(Fault::new("opening", &name, error));
            (opened.map_err(failed)?, name)
        }
        None => segment::create(disk, &first.id, async |_| Fill::Continue).await?,
    };
    match write(&file, options, first).await {
        Ok(()) => {}
        Err(error) => {
            drop(file);
            segment::discard(disk, &name).await;
            return Err(Trouble::Passing(Fault::new("writing", &name, error)));
        }
    }
    segment::give_name(disk, &name, first.id.sequence).await?;
    Ok(file)
}

async fn write<F: DiskFile>(file: &F, options: &Options, first: &First) -> io::Result<()> {
    segment::write_header(file, &options.log_id, &first.id).await?;
    let mut buf = AlignedBuf::arbitrary(first.bytes.len().min(FILL_BYTES));
    let mut position = FIRST_BATCH_OFFSET;
    for part in first.bytes.chunks(FILL_BYTES) {
        buf[..part.len()].copy_from_slice(part);
        let (result, returned) = transfer::write_durable(file, position, buf, part.len()).await;
        buf = returned;
        result?;
        position += part.len() as u64;
    }
    Ok(())
}
