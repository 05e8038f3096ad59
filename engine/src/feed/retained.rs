//! [`Retained`]: finds and reads the records of a history as it was at one moment.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;

use super::files::HistoryFiles;
use super::format::{Place, Record, SLOT_BYTES, STRIDE, TABLE_BYTES};
use crate::LogIndex;
use crate::machine::durable::MachineError;

/// One file of a history. It ends where the next one starts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Segment {
    /// The number of the file. Later segments have higher numbers.
    pub(super) file: u64,
    pub(super) start: Place,
}

/// The bounds and the segments of a history. It is cheap to clone, and can be read on any thread.
#[derive(Clone)]
pub(crate) struct Retained {
    pub(super) files: Arc<dyn HistoryFiles>,
    /// Files with lower numbers have been dropped since, and may be removed at any time.
    pub(super) dropped_below: Arc<AtomicU64>,
    /// The oldest segment may start before `first`. Only the newest may be empty.
    pub(super) segments: Arc<Vec<Segment>>,
    pub(super) first: Place,
    pub(super) end: Place,
}

/// The record at which a condition becomes true.
pub(super) struct Found {
    pub(super) before: Place,
    pub(super) after: Place,
    /// That record and later ones of its segment, up to the requested size.
    pub(super) records: Bytes,
}

impl Retained {
    /// Returns the size of the records that are kept.
    pub(super) fn bytes(&self) -> u64 {
        self.end.offset - self.first.offset
    }

    /// Returns the size of the records in the segment at position `at`.
    pub(super) fn segment_bytes(&self, at: usize) -> u64 {
        let end = self.segments.get(at + 1).map_or(self.end, |next| next.start);
        end.offset - self.segments[at].start.offset
    }

    /// Returns records from the first command at or after `from`, which must be kept. Returns `None`
    /// if they have been dropped meanwhile.
    pub(crate) fn read(
        &self,
        from: LogIndex,
        max_bytes: usize,
    ) -> Result<Option<Bytes>, MachineError> {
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
        let (Segment { file, start }, size) = (self.segments[at], self.segment_bytes(at));
        let damaged = |place: Place| {
            let offset = TABLE_BYTES + place.offset - start.offset;
            MachineError::damaged(format!(
                "segment {file} in its `state/log-*` directory is corrupt at byte {offset}"
            ))
        };
        let (mut before, until) = self.narrow(at, &is_reached)?;
        let skipped = before.offset - start.offset;
        let length = (until - before.offset + max_bytes as u64).min(size - skipped);
        let buffer = self.read_file(file, TABLE_BYTES + skipped, length as usize)?;
        let mut from = 0;
        let (after, mut to) = loop {
            let record = Record::verified(&buffer[from..]).ok_or_else(|| damaged(before))?;
            let after = before.after(&record);
            if is_reached(&after) {
                break (after, from + record.len());
            }
            (before, from) = (after, from + record.len());
        };
        // Damage only ends the result. The next read starts there, and reports it.
        let limit = buffer.len().min(from + max_bytes);
        while let Some(record) = buffer.get(to..limit).and_then(Record::verified) {
            to += record.len();
        }
        Ok(Found { before, after, records: Bytes::from(buffer).slice(from..to) })
    }

    fn segment_of(&self, is_reached: impl Fn(&Place) -> bool) -> usize {
        self.segments.partition_point(|segment| !is_reached(&segment.start)) - 1
    }

    /// Searches the table of a segment. Returns a place that is not reached, and the offset of the
    /// next one that is.
    fn narrow(
        &self,
        at: usize,
        is_reached: impl Fn(&Place) -> bool,
    ) -> Result<(Place, u64), MachineError> {
        let (Segment { file, start }, size) = (self.segments[at], self.segment_bytes(at));
        let count = (size / STRIDE) as usize + 1;
        let table = self.read_file(file, 0, count * SLOT_BYTES)?;
        let damaged = || {
            MachineError::damaged(format!(
                "segment {file} in its `state/log-*` directory has a corrupt table"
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
        Ok((low.1, high.1))
    }

    fn read_file(&self, file: u64, offset: u64, length: usize) -> Result<Vec<u8>, MachineError> {
        let mut buffer = vec![0; length];
        self.files.read(file, offset, &mut buffer).map_err(|error| match error.kind() {
            io::ErrorKind::NotFound | io::ErrorKind::UnexpectedEof => MachineError::damaged(error),
            _ => MachineError::failed(error),
        })?;
        Ok(buffer)
    }
}
