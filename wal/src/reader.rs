//! Sequential reading of ranges of several files, with many large reads in flight.
//!
//! Unreadable blocks are recorded and read as [`HOLE`], which is neither part of a batch nor blank.

use std::cell::RefCell;
use std::collections::{BTreeSet, VecDeque};
use std::future::Future;
use std::pin::Pin;
use std::rc::Rc;

use futures_util::StreamExt;
use futures_util::stream::FuturesOrdered;

use crate::buf::AlignedBuf;
use crate::disk::{Disk, DiskFile, OpenMode};
use crate::error::Fault;
use crate::limits::{BLOCK_BYTES, READ_BYTES_MAX, READS_IN_FLIGHT_MAX};
use crate::retry::{is_unreadable, while_opening};
use crate::transfer;

/// A part of a file to read.
#[derive(Clone)]
pub(crate) struct Range {
    pub(crate) name: String,
    /// The index by which the caller identifies the segment.
    pub(crate) segment: usize,
    pub(crate) from: u64,
    pub(crate) to: u64,
}

/// The byte value that is substituted for an unreadable block.
const HOLE: u8 = 0xee;

/// The segment and offset of each unreadable block.
pub(crate) type Holes = Rc<RefCell<BTreeSet<(usize, u64)>>>;

struct Chunk {
    segment: usize,
    /// Offset in the file of the first byte that was not consumed.
    offset: u64,
    buf: AlignedBuf,
    at: usize,
    len: usize,
}

impl Chunk {
    fn rest(&self) -> &[u8] {
        &self.buf[self.at..self.len]
    }
}

type Read = Pin<Box<dyn Future<Output = Result<Chunk, Fault>>>>;

/// Reads ranges one after another. The caller peeks at the bytes at the cursor and then advances
/// it.
///
/// A file is open only while it is being read, because a log can have more segments than a process
/// may have open files.
pub(crate) struct Reader<D: Disk> {
    disk: D,
    ranges: VecDeque<Range>,
    /// The segment number and file of the first range.
    open: Option<(usize, D::File)>,
    reads: FuturesOrdered<Read>,
    chunks: VecDeque<Chunk>,
    /// Scratch space for bytes that span several chunks.
    joined: Vec<u8>,
    holes: Holes,
}

impl<D: Disk> Reader<D> {
    pub(crate) fn new(disk: &D, ranges: impl IntoIterator<Item = Range>) -> Self {
        Self {
            disk: disk.clone(),
            open: None,
            ranges: ranges.into_iter().filter(|range| range.from < range.to).collect(),
            reads: FuturesOrdered::new(),
            chunks: VecDeque::new(),
            joined: Vec::new(),
            holes: Holes::default(),
        }
    }

    /// Records unreadable blocks in `holes`.
    pub(crate) fn noting(self, holes: &Holes) -> Self {
        Self { holes: holes.clone(), ..self }
    }

    /// Returns the segment and offset of the cursor, or `None` at the end of the last range.
    pub(crate) async fn place(&mut self) -> Result<Option<(usize, u64)>, Fault> {
        while self.chunks.is_empty() {
            if !self.load().await? {
                return Ok(None);
            }
        }
        Ok(self.chunks.front().map(|chunk| (chunk.segment, chunk.offset)))
    }

    /// Returns the next `bytes` bytes of the current range, or fewer at its end. The caller has
    /// checked with `place` that the cursor is in a range.
    pub(crate) async fn peek(&mut self, bytes: usize) -> Result<&[u8], Fault> {
        let Some((segment, _)) = self.place().await? else { return Ok(&[]) };
        let mut there: usize = self.here(segment).map(|chunk| chunk.rest().len()).sum();
        while there < bytes {
            if self.chunks.back().is_some_and(|chunk| chunk.segment != segment)
                || !self.load().await?
            {
                break;
            }
            there = self.here(segment).map(|chunk| chunk.rest().len()).sum();
        }
        if self.chunks[0].rest().len() >= bytes || self.here(segment).count() == 1 {
            let rest = self.chunks[0].rest();
            return Ok(&rest[..rest.len().min(bytes)]);
        }
        self.join(segment, bytes);
        Ok(&self.joined)
    }

    /// Advances the cursor by `bytes` within the current range.
    pub(crate) fn consume(&mut self, mut bytes: usize) {
        while bytes > 0 {
            let Some(chunk) = self.chunks.front_mut() else { return };
            let step = bytes.min(chunk.len - chunk.at);
            chunk.at += step;
            chunk.offset += step as u64;
            bytes -= step;
            if chunk.at == chunk.len {
                self.chunks.pop_front();
            }
        }
    }

    fn here(&self, segment: usize) -> impl Iterator<Item = &Chunk> {
        self.chunks.iter().take_while(move |chunk| chunk.segment == segment)
    }

    fn join(&mut self, segment: usize, bytes: usize) {
        let mut joined = std::mem::take(&mut self.joined);
        joined.clear();
        for chunk in self.here(segment) {
            let rest = chunk.rest();
            joined.extend_from_slice(&rest[..rest.len().min(bytes - joined.len())]);
        }
        self.joined = joined;
    }

    /// Waits for the next chunk, keeping further reads in flight. Returns `false` after the last
    /// range.
    async fn load(&mut self) -> Result<bool, Fault> {
        while self.reads.len() < READS_IN_FLIGHT_MAX {
            let Some(Range { name, segment, .. }) = self.ranges.front() else { break };
            let file = match &self.open {
                Some((open, file)) if open == segment => file.clone(),
                _ => {
                    let open = async || self.disk.open(name, OpenMode::Existing).await;
                    let file = while_opening(&self.disk, "opening", name, open).await?;
                    self.open = Some((*segment, file.clone()));
                    file
                }
            };
            let Some(range) = self.ranges.front_mut() else { break };
            let len = (range.to - range.from).min(READ_BYTES_MAX as u64) as usize;
            let part = Range { to: range.from + len as u64, ..range.clone() };
            range.from = part.to;
            if range.from >= range.to {
                self.ranges.pop_front();
            }
            self.reads.push_back(Box::pin(read_chunk(
                self.disk.clone(),
                file,
                part,
                self.holes.clone(),
            )));
        }
        match self.reads.next().await {
            None => Ok(false),
            Some(chunk) => {
                let chunk = chunk?;
                if chunk.len > 0 {
                    self.chunks.push_back(chunk);
                }
                Ok(true)
            }
        }
    }
}

async fn read_chunk<D: Disk>(
    disk: D,
    file: D::File,
    range: Range,
    holes: Holes,
) -> Result<Chunk, Fault> {
    let len = (range.to - range.from) as usize;
    let read = async || {
        let buf = AlignedBuf::arbitrary(len);
        let (result, buf) = transfer::read(&file, range.from, buf, len).await;
        result.map(|got| (got, buf))
    };
    let (got, buf) = match while_opening(&disk, "reading", &range.name, read).await {
        Err(fault) if is_unreadable(&fault.source) => {
            sometimes!(recovery_unreadable_block);
            crate::log_error!(error = %fault.source, "part of {} can't be read", range.name);
            read_around(&file, &range, &holes).await?
        }
        done => done?,
    };
    let len = got / BLOCK_BYTES * BLOCK_BYTES;
    Ok(Chunk { segment: range.segment, offset: range.from, buf, at: 0, len })
}

/// Reads a range block by block and records the unreadable blocks.
async fn read_around<F: DiskFile>(
    file: &F,
    range: &Range,
    holes: &Holes,
) -> Result<(usize, AlignedBuf), Fault> {
    let len = (range.to - range.from) as usize;
    let mut all = AlignedBuf::zeroed(len);
    let mut block = AlignedBuf::zeroed(BLOCK_BYTES);
    for at in (0..len).step_by(BLOCK_BYTES) {
        let offset = range.from + at as u64;
        let (result, returned) = transfer::read(file, offset, block, BLOCK_BYTES).await;
        block = returned;
        match result {
            Ok(BLOCK_BYTES) => {}
            // The file ends here.
            Ok(_) => return Ok((at, all)),
            Err(error) if is_unreadable(&error) => {
                block.fill(HOLE);
                holes.borrow_mut().insert((range.segment, offset));
            }
            Err(error) => return Err(Fault::new("reading", &range.name, error)),
        }
        all[at..at + BLOCK_BYTES].copy_from_slice(&block);
    }
    Ok((len, all))
}
