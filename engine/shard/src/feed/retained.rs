//! [`Retained`]: finds and reads the records of a feed as it was at one moment.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use coracle_base::LogIndex;
use coracle_wal::prefetch;

use super::buffers;
use super::files::HistoryFiles;
use super::format::{Place, Record, SLOT_BYTES, STRIDE, TABLE_BYTES};
use super::limits::READ_BYTES_MAX;
use crate::machine::durable::MachineError;

/// One file of a feed. It ends where the next one starts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Segment {
    /// The number of the file. Later segments have higher numbers.
    pub(super) file: u64,
    pub(super) start: Place,
}

/// The bounds and the segments of a feed. It is cheap to clone, and can be read on any thread.
#[derive(Clone)]
pub struct Retained {
    /// The files of the segments.
    pub files: Arc<dyn HistoryFiles>,
    /// Files with lower numbers have been dropped since, and may be removed at any time.
    pub(super) dropped_below: Arc<AtomicU64>,
    /// The oldest segment may start before `first`. Only the newest may be empty.
    pub(super) segments: Arc<Vec<Segment>>,
    pub(super) first: Place,
    pub(super) end: Place,
}

/// The records of a read whose checksums are verified.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verify {
    /// Every record.
    All,
    /// The first and the last command, which say where the read starts and ends. The receiver must
    /// verify the others.
    Ends,
}

/// The record at which a condition becomes true.
pub(super) struct Found {
    pub(super) before: Place,
    pub(super) after: Place,
    /// That record and later ones of its segment, up to the requested size.
    pub(super) records: Bytes,
    /// The place after `records`.
    pub(super) end: Place,
}

impl Found {
    /// Searches and verifies the records in `buffer`, which starts at `before`. The error is the
    /// place of a record that is incomplete or damaged.
    pub(super) fn search(
        buffer: &Bytes,
        mut before: Place,
        is_reached: impl Fn(&Place) -> bool,
        max_bytes: usize,
        verify: Verify,
    ) -> Result<Self, Place> {
        let mut from = 0;
        let (after, mut to) = loop {
            let record = Record::verified(&buffer[from..]).ok_or(before)?;
            let after = before.after(&record);
            if is_reached(&after) {
                break (after, from + record.len());
            }
            (before, from) = (after, from + record.len());
        };
        // Damage only ends the result. The next read starts there, and reports it.
        let (limit, mut end) = (buffer.len().min(from + max_bytes), after);
        if verify == Verify::Ends
            && let Some(last) = buffer.get(to..limit).and_then(|rest| skim(rest, end))
        {
            (to, end) = (to + (last.offset - end.offset) as usize, last);
        }
        while let Some(record) = buffer.get(to..limit).and_then(Record::verified) {
            (to, end) = (to + record.len(), end.after(&record));
        }
        Ok(Self { before, after, records: buffer.slice(from..to), end })
    }
}

/// Returns the place after the last whole command in `records`, which start at `place`. Returns `None` if
/// that command or a mark is damaged, or if the commands are out of order.
fn skim(mut records: &[u8], mut place: Place) -> Option<Place> {
    let mut last = None;
    while let Some(record) = Record::unverified(records) {
        match record {
            Record::Command(index, _) if index <= place.last => return None,
            Record::Command(..) => last = Some((records, place)),
            Record::Mark(_) => _ = Record::verified(records)?,
        }
        prefetch::later_header(records, record.len());
        (records, place) = (&records[record.len()..], place.after(&record));
    }
    last.and_then(|(records, before)| Some(before.after(&Record::verified(records)?)))
}

impl Retained {
    /// Returns the stored bytes for each index, rounded down.
    pub fn mean_record_bytes(&self) -> usize {
        let indexes = self.end.last.0.saturating_sub(self.first.last.0);
        self.end.offset.saturating_sub(self.first.offset).checked_div(indexes).unwrap_or(0) as usize
    }

    /// Returns the size of the records that are kept.
    pub fn bytes(&self) -> u64 {
        self.end.offset - self.first.offset
    }

    /// Returns true if the segments are in order, and `first` is within them.
    pub(super) fn can_start_at(&self, first: Place) -> bool {
        let Some(oldest) = self.segments.first() else {
            return first == self.end && !first.is_unmarked;
        };
        let in_order = |a: &Place, b: &Place| a.offset <= b.offset && a.last <= b.last;
        self.segments.iter().map(|it| it.start).chain([self.end]).is_sorted_by(in_order)
            && [oldest.start, first, self.end].is_sorted_by(in_order)
    }

    /// Returns the size of the records in the segment at position `at`.
    pub(super) fn segment_bytes(&self, at: usize) -> u64 {
        let end = self.segments.get(at + 1).map_or(self.end, |next| next.start);
        end.offset - self.segments[at].start.offset
    }

    /// Returns records from the first command at or after `from`, which must be kept. Returns `None`
    /// if they have been dropped meanwhile.
    pub fn read(&self, from: LogIndex, max_bytes: usize) -> Result<Option<Bytes>, MachineError> {
        let is_reached = |place: &Place| place.last >= from;
        let is_dropped = || {
            self.segments[self.segment_of(is_reached)].file
                < self.dropped_below.load(Ordering::SeqCst)
        };
        match self.find(is_reached, max_bytes) {
            Err(_) if is_dropped() => Ok(None),
            found => Ok(Some(found?.records)),
        }
    }

    /// Returns the place before the first command at or after `index`, but not one that is dropped.
    pub(super) fn place_of(&self, index: LogIndex) -> Result<Place, MachineError> {
        if index <= self.first.last {
            Ok(self.first)
        } else if index > self.end.last {
            Ok(self.end)
        } else {
            Ok(self.find(|place| place.last >= index, 0)?.before)
        }
    }

    /// Returns the place after the last mark that is older than `time_ms`, or `None` if no such
    /// mark is kept.
    pub(super) fn place_at(&self, time_ms: u64) -> Result<Option<Place>, MachineError> {
        let mark_ms = if time_ms <= self.first.time_ms {
            return Ok(None);
        } else if time_ms > self.end.time_ms {
            self.end.time_ms
        } else {
            self.find(|place| place.time_ms >= time_ms, 0)?.before.time_ms
        };
        let find = || Ok(self.find(|place| place.time_ms >= mark_ms, 0)?.after);
        (mark_ms > self.first.time_ms).then(find).transpose()
    }

    /// Finds the record after which `is_reached` turns true. It must be false at the start of the
    /// oldest segment, and true at the end.
    pub(super) fn find(
        &self,
        is_reached: impl Fn(&Place) -> bool,
        max_bytes: usize,
    ) -> Result<Found, MachineError> {
        let at = self.segment_of(&is_reached);
        let Segment { file, start } = self.segments[at];
        let damaged = |place: Place| corrupt(file, TABLE_BYTES + place.offset - start.offset);
        if is_reached(&start) {
            return Err(damaged(start));
        }
        let table = self.read_file(file, 0, self.table_bytes(at))?;
        let (before, distance) = self.narrow(at, &table, &is_reached)?;
        let (offset, length) = self.span(at, before.offset, distance + max_bytes);
        let buffer = self.read_file(file, offset, length)?;
        Found::search(&buffer, before, is_reached, max_bytes, Verify::All).map_err(damaged)
    }

    /// Returns the file offset and the length for a read of up to `bytes` from the segment at `at`.
    /// `offset` is that of a place.
    pub(super) fn span(&self, at: usize, offset: u64, bytes: usize) -> (u64, usize) {
        let skipped = offset - self.segments[at].start.offset;
        let left = (self.segment_bytes(at) - skipped) as usize;
        (TABLE_BYTES + skipped, bytes.min(left).min(READ_BYTES_MAX))
    }

    /// Returns the size of the used part of a segment's table.
    pub(super) fn table_bytes(&self, at: usize) -> usize {
        ((self.segment_bytes(at) / STRIDE) as usize + 1) * SLOT_BYTES
    }

    pub(super) fn segment_of(&self, is_reached: impl Fn(&Place) -> bool) -> usize {
        self.segments.partition_point(|segment| !is_reached(&segment.start)).saturating_sub(1)
    }

    /// Searches the table of a segment. Returns a place that is not reached, and the distance to
    /// the next one that is.
    pub(super) fn narrow(
        &self,
        at: usize,
        table: &[u8],
        is_reached: impl Fn(&Place) -> bool,
    ) -> Result<(Place, usize), MachineError> {
        let (Segment { file, start }, size) = (self.segments[at], self.segment_bytes(at));
        let count = self.table_bytes(at) / SLOT_BYTES;
        let damaged = || {
            MachineError::damaged(format!(
                "segment {file} in its `state/log-*` or `events-*` directory has a corrupt table"
            ))
        };
        let slot = |number: usize| Place::take(&mut &table[number * SLOT_BYTES..]);
        let mut low = (0, slot(0).filter(|place| *place == start).ok_or_else(damaged)?);
        let mut high = (count, start.offset + size);
        while low.0 + 1 < high.0 {
            let middle = low.0.midpoint(high.0);
            let is_between = |place: &Place| (low.1.offset..=high.1).contains(&place.offset);
            let place = slot(middle).filter(is_between).ok_or_else(damaged)?;
            if is_reached(&place) {
                high = (middle, place.offset);
            } else {
                low = (middle, place);
            }
        }
        Ok((low.1, (high.1 - low.1.offset) as usize))
    }

    fn read_file(&self, file: u64, offset: u64, length: usize) -> Result<Bytes, MachineError> {
        let mut buffer = buffers::take(length);
        buffer.resize(length, 0);
        self.files.read(file, offset, &mut buffer).map_err(read_error)?;
        Ok(buffers::share(buffer))
    }
}

pub(super) fn read_error(error: io::Error) -> MachineError {
    match error.kind() {
        io::ErrorKind::NotFound | io::ErrorKind::UnexpectedEof => MachineError::damaged(error),
        _ if coracle_wal::is_unreadable(&error) => MachineError::damaged(error),
        _ => MachineError::failed(error),
    }
}

pub(super) fn corrupt(file: u64, offset: u64) -> MachineError {
    MachineError::damaged(format!(
        "segment {file} in its `state/log-*` or `events-*` directory is corrupt at byte {offset}"
    ))
}
