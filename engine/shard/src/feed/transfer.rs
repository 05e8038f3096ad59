//! Sends a feed to another replica, in front of the state of its machine.
//!
//! | first byte of a chunk | rest |
//! |---|---|
//! | [`SEGMENT`] | the place at which a segment starts, and its first records |
//! | [`RECORDS`] | further records of that segment |
//! | [`END`] | the bounds, the settings and the stored positions; the machine's chunks follow |
//!
//! All replicas have the same records at the same places, and start their segments at the same
//! places. A replica that is behind can therefore make many of these chunks itself ([`OwnChunks`]).

use std::sync::Arc;

use bytes::{BufMut, Bytes};

use super::buffers;
use super::files::CoreFiles;
use super::format::{Place, Record};
use super::protocol::take_number;
use super::retained::Retained;
use super::state::StoredFeed;
use crate::machine::durable::{MachineError, StateView};
use crate::machine::sink::ChunkSink;

const SEGMENT: u8 = 0;
const RECORDS: u8 = 1;
const END: u8 = 2;

/// Starts a position in the feed. The number of a segment and an offset in it follow.
const IN_FEED: u8 = 0;
/// Starts a position of the machine.
const IN_MACHINE: u8 = 1;

struct View {
    retained: Retained,
    last_chunk: Vec<u8>,
    machine: Box<dyn StateView>,
    _pin: Arc<()>,
}

impl StoredFeed {
    /// Returns a view of this feed, followed by that of its `machine`.
    pub(crate) fn view(&mut self, machine: Box<dyn StateView>) -> Box<dyn StateView> {
        let mut last_chunk = vec![END];
        self.put_head(&mut last_chunk);
        self.put_positions(&mut last_chunk);
        let retained = self.retained().clone();
        Box::new(View { retained, last_chunk, machine, _pin: self.segments.pin() })
    }

    /// Adds a chunk to a feed that was cleared. Returns true if it was the last one.
    pub(crate) fn load(&mut self, chunk: &[u8]) -> Result<bool, MachineError> {
        let invalid = || MachineError::failed("the log that it received is invalid");
        let (&kind, mut rest) = chunk.split_first().ok_or_else(invalid)?;
        let is_started = self.segments.newest_bytes().is_some();
        match kind {
            SEGMENT => {
                let start = Place::take(&mut rest).ok_or_else(invalid)?;
                if !is_started {
                    self.segments.start_at(start);
                } else if start != self.retained().end {
                    return Err(invalid());
                }
                self.segments.sync()?;
                self.segments.roll()?;
            }
            RECORDS if is_started => {}
            END => {
                let head = rest;
                let (first, end) = self.restore_head(&mut rest)?;
                if end != self.retained().end || !self.retained().can_start_at(first) {
                    return Err(invalid());
                }
                self.restore_positions(head, rest).ok_or_else(invalid)?;
                self.has_new_positions = true;
                self.segments.drop_before(first);
                return Ok(true);
            }
            _ => return Err(invalid()),
        }
        while !rest.is_empty() {
            let record = Record::unverified(rest).ok_or_else(invalid)?;
            let last = self.retained().end.last;
            if matches!(record, Record::Command(index, _) if index <= last || index.0 == u64::MAX) {
                return Err(invalid());
            }
            self.segments.append(&record);
            rest = &rest[record.len()..];
        }
        self.segments.end_batch()?;
        Ok(false)
    }
}

impl StateView for View {
    fn read(
        &self,
        from: &[u8],
        chunk: &mut ChunkSink<'_>,
    ) -> Result<Option<Vec<u8>>, MachineError> {
        let in_machine = |position: Vec<u8>| [&[IN_MACHINE], &position[..]].concat();
        let (at, offset) = match from.split_first() {
            Some((&IN_MACHINE, from)) => {
                return Ok(self.machine.read(from, chunk)?.map(in_machine));
            }
            Some((_, mut rest)) => {
                take_number(&mut rest).zip(take_number(&mut rest)).unwrap_or_default()
            }
            None => (0, 0),
        };
        let Some(segment) = self.retained.segments.get(at as usize) else {
            chunk.put(&self.last_chunk).map_err(MachineError::failed)?;
            return Ok(Some(in_machine(Vec::new())));
        };
        let mut header = Vec::new();
        put_header(&mut header, segment.start, offset);
        chunk.put(&header).map_err(MachineError::failed)?;
        let (size, mut end) = (self.retained.segment_bytes(at as usize), offset);
        if size > 0 {
            let is_reached = |place: &Place| place.offset > segment.start.offset + offset;
            let records = self.retained.find(is_reached, chunk.until_full())?.records;
            chunk.put(&records).map_err(MachineError::failed)?;
            end += records.len() as u64;
        }
        let mut next = vec![IN_FEED];
        let numbers = if end < size { [at, end] } else { [at + 1, 0] };
        numbers.into_iter().for_each(|number| next.put_u64_le(number));
        Ok(Some(next))
    }
}

/// Makes the chunks of another replica's view from this replica's older feed.
///
/// One received `SEGMENT` chunk says where it is in the feed. The places of the later chunks
/// follow from their lengths. The caller must compare each chunk with the sender's checksum.
pub struct OwnChunks {
    retained: Retained,
    files: Box<dyn CoreFiles>,
    /// The number of the next chunk, and the offset at which its records start.
    next: Option<(u32, u64)>,
}

impl OwnChunks {
    /// Prepares to make chunks of the `retained` feed by reading `files`.
    pub fn new(retained: Retained, files: Box<dyn CoreFiles>) -> Self {
        Self { retained, files, next: None }
    }

    /// Learns from a chunk that is known to be right.
    pub fn note(&mut self, number: u32, chunk: &[u8]) {
        let Some((&kind, mut rest)) = chunk.split_first() else { return };
        let start = match kind {
            SEGMENT => Place::take(&mut rest).map(|place| place.offset),
            RECORDS => self.offset_of(number),
            _ => None,
        };
        self.next = start.map(|start| (number + 1, start.saturating_add(rest.len() as u64)));
    }

    fn offset_of(&self, number: u32) -> Option<u64> {
        self.next.filter(|(next, _)| *next == number).map(|(_, offset)| offset)
    }

    /// Returns true if this replica has none of the later chunks.
    pub fn is_exhausted(&self) -> bool {
        self.next.map_or(0, |(_, offset)| offset) >= self.retained.end.offset
    }

    /// Returns the chunk with this number and size, if it is the next one and is stored here.
    pub async fn make(&self, number: u32, bytes: usize) -> Option<Bytes> {
        let offset = self.offset_of(number).filter(|_| !self.is_exhausted())?;
        let segments = &self.retained.segments;
        let at = segments.partition_point(|it| it.start.offset <= offset).checked_sub(1)?;
        let mut chunk = buffers::take(bytes);
        put_header(&mut chunk, segments[at].start, offset - segments[at].start.offset);
        let wanted = bytes.checked_sub(chunk.len())?;
        let (offset, length) =
            Some(self.retained.span(at, offset, wanted)).filter(|it| it.1 == wanted)?;
        self.files.read(segments[at].file, offset, length, chunk).await.ok().map(buffers::share)
    }
}

/// Starts a chunk whose records are `offset` bytes into the segment at `start`.
fn put_header(out: &mut Vec<u8>, start: Place, offset: u64) {
    out.push(if offset == 0 { SEGMENT } else { RECORDS });
    if offset == 0 {
        start.put(out);
    }
}
