//! [`Segments`]: appends records to the newest segment of a feed, and removes the old ones.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::{io, mem};

use bytes::Bytes;
use coracle_base::LogIndex;

use super::buffers;
use super::files::HistoryFiles;
use super::format::{Place, Record, SLOT_BYTES, STRIDE, TABLE_BYTES};
use super::limits::{SHARED_BATCH_BYTES_MAX, UNSUMMED_BYTES_MAX};
use super::retained::{Retained, Segment};
use super::writer::{Changes, Durability, Write, Writer};
use crate::machine::durable::MachineError;

/// The records of one commit, for the readers that are waiting for them.
#[derive(Clone)]
pub(crate) struct Appended {
    /// The reads that start with exactly these records.
    pub(super) from: RangeInclusive<LogIndex>,
    pub(super) records: Bytes,
}

/// A file that is no longer part of the feed.
struct Dropped {
    bytes: u64,
    /// The first commit whose records do not list it, or `None` if that is the next one.
    commit: Option<LogIndex>,
}

impl Dropped {
    fn is_gone_by(&self, flushed: LogIndex) -> bool {
        self.commit.is_some_and(|commit| commit <= flushed)
    }
}

pub(super) struct Segments {
    /// Its files lack the end of `batch` until [`Segments::readable`] is called.
    retained: Retained,
    pub(super) writer: Writer,
    pub(super) changes: Changes,
    next_file: u64,
    /// The records since the last commit, and the reads that they serve.
    batch: Vec<u8>,
    batch_from: Option<RangeInclusive<LogIndex>>,
    /// The expected size of the next batch.
    pub(super) usual_bytes: usize,
    /// The bytes at the end of `batch` that are not in the file yet.
    unwritten: usize,
    /// The bytes at the end of `batch` whose records have no checksums yet.
    unsummed: usize,
    /// The end of the newest segment's table, which is not in the file yet.
    slots: Vec<u8>,
    dropped: BTreeMap<u64, Dropped>,
    /// The files that views need, for as long as each view exists.
    pins: Vec<(Weak<()>, RangeInclusive<u64>)>,
}

impl Segments {
    /// The number of the record that describes file 0.
    pub(super) const RECORDS_FROM: u64 = 6 << 60;

    pub(super) fn new(files: Arc<dyn HistoryFiles>, durability: Durability) -> Self {
        let (dropped_below, segments, first, end) = Default::default();
        Self {
            retained: Retained { files: files.clone(), dropped_below, segments, first, end },
            writer: Writer::new(files, durability),
            changes: Changes::new(),
            next_file: 0,
            batch: Vec::new(),
            batch_from: None,
            usual_bytes: 0,
            unwritten: 0,
            unsummed: 0,
            slots: Vec::new(),
            dropped: BTreeMap::new(),
            pins: Vec::new(),
        }
    }

    /// Adopts the files that `records` describe, and repeats the writes that they may have lost.
    pub(super) fn open(
        &mut self,
        (first, end): (Place, Place),
        records: &BTreeMap<u64, Vec<u8>>,
    ) -> Result<(), MachineError> {
        let corrupt = || MachineError::damaged("its record of the log's files is corrupt");
        let segment = |(number, record): (&u64, &Vec<u8>)| {
            Some(Segment {
                file: number - Self::RECORDS_FROM,
                start: Place::take(&mut &record[..])?,
            })
        };
        let segments: Option<Vec<_>> = records.range(Self::RECORDS_FROM..).map(segment).collect();
        let segments = segments.ok_or_else(corrupt)?;
        self.next_file = segments.last().map_or(0, |newest| newest.file + 1);
        let copies: Vec<_> = records.range(Writer::RECORDS_FROM..Self::RECORDS_FROM).collect();
        let writes: Option<Vec<_>> = copies.iter().map(|(_, it)| Write::decode_all(it)).collect();
        let mut writes: Vec<_> = writes.ok_or_else(corrupt)?.into_iter().flatten().collect();
        writes.retain(|write| segments.binary_search_by_key(&write.file, |it| it.file).is_ok());
        self.retained =
            Retained { segments: Arc::new(segments), first, end, ..self.retained.clone() };
        if !self.retained.can_start_at(first) {
            return Err(corrupt());
        }
        let mut sizes = self.writer.files.list()?;
        for (at, Segment { file, .. }) in self.retained.segments.iter().enumerate() {
            // Each copy starts within what the file and the earlier copies hold.
            let stored = sizes.remove(file).unwrap_or(0).max(TABLE_BYTES);
            let size = writes.iter().filter(|it| it.file == *file).try_fold(stored, |size, it| {
                (it.offset <= size).then(|| size.max(it.offset + it.bytes.len() as u64))
            });
            if size.is_none_or(|size| size < TABLE_BYTES + self.retained.segment_bytes(at)) {
                return Err(MachineError::damaged(format!(
                    "segment {file} in its `state/log-*` or `events-*` directory is missing or too short"
                )));
            }
        }
        self.drop_unlisted(sizes);
        Ok(self.writer.repeat(writes, copies.len() as u64, &mut self.changes)?)
    }

    /// Starts again without any records, and removes the files that no view needs.
    pub(super) fn clear(&mut self) -> io::Result<()> {
        let empty = Self::new(self.writer.files.clone(), self.writer.durability.clone());
        let old = mem::replace(self, empty);
        (self.next_file, self.pins) = (old.next_file, old.pins);
        self.drop_unlisted(self.writer.files.list()?);
        old.retained.dropped_below.store(u64::MAX, Ordering::SeqCst);
        self.remove_dropped(LogIndex(0))
    }

    fn drop_unlisted(&mut self, sizes: BTreeMap<u64, u64>) {
        for (file, bytes) in sizes {
            self.next_file = self.next_file.max(file + 1);
            self.dropped.insert(file, Dropped { bytes, commit: Some(LogIndex(0)) });
        }
    }

    /// Returns the bounds. Use [`Segments::readable`] to read the records of the current batch.
    pub(super) fn retained(&self) -> &Retained {
        &self.retained
    }

    /// Returns the size of the newest segment, if there is one.
    pub(super) fn newest_bytes(&self) -> Option<u64> {
        self.retained.segments.last().map(|newest| self.retained.end.offset - newest.start.offset)
    }

    pub(super) fn batch_bytes(&self) -> usize {
        self.batch.len()
    }

    /// Sets the place at which an empty feed starts.
    pub(super) fn start_at(&mut self, place: Place) {
        (self.retained.first, self.retained.end) = (place, place);
    }

    /// Ends the newest segment, and starts an empty one. Its file is created with its first record.
    pub(super) fn roll(&mut self) -> io::Result<()> {
        self.write(None)?;
        let segment = Segment { file: self.next_file, start: self.retained.end };
        self.next_file += 1;
        let mut record = Vec::new();
        segment.start.put(&mut record);
        self.changes.insert(Self::RECORDS_FROM + segment.file, Some(record));
        Arc::make_mut(&mut self.retained.segments).push(segment);
        Ok(())
    }

    /// Appends a record to the newest segment, which must exist.
    pub(super) fn append(&mut self, record: &Record<'_>) {
        let (before, size) = (self.retained.end, self.newest_bytes().expect("a segment exists"));
        if size == 0 {
            before.put(&mut self.slots);
        }
        if self.batch.is_empty() {
            self.batch = buffers::take(self.usual_bytes);
        }
        if let Record::Command(index, _) = *record {
            self.batch_from.get_or_insert(before.last.next()..=index);
        }
        record.put(&mut self.batch);
        self.unwritten += record.len();
        self.unsummed += record.len();
        if self.unsummed >= UNSUMMED_BYTES_MAX {
            self.sum();
        }
        self.retained.end = before.after(record);
        for _ in size / STRIDE..(size + record.len() as u64) / STRIDE {
            self.retained.end.put(&mut self.slots);
        }
    }

    fn sum(&mut self) {
        let start = self.batch.len() - mem::take(&mut self.unsummed);
        Record::sum_all(&mut self.batch[start..]);
    }

    /// Writes the appended records to their file, so that all records can be read.
    pub(super) fn readable(&mut self) -> io::Result<&Retained> {
        assert!(self.writer.deferred.is_none(), "a job on the core reads no files");
        self.write(None)?;
        Ok(&self.retained)
    }

    /// Writes the rest of the current batch, or of the one that has just `ended`.
    fn write(&mut self, ended: Option<&Bytes>) -> io::Result<()> {
        self.sum();
        if let Some((newest, size)) = self.retained.segments.last().zip(self.newest_bytes()) {
            let (file, unwritten) = (newest.file, mem::take(&mut self.unwritten));
            let offset = TABLE_BYTES + size - unwritten as u64;
            let batch = ended.map_or(&self.batch[..], |it| it);
            let bytes = &batch[batch.len() - unwritten..];
            self.writer.write(Write { file, offset, bytes }, ended)?;
            let offset = (size / STRIDE + 1) * SLOT_BYTES as u64 - self.slots.len() as u64;
            self.writer.write(Write { file, offset, bytes: &self.slots }, None)?;
            self.slots.clear();
        }
        Ok(())
    }

    /// Drops the records before `place`, unless they are dropped already.
    pub(super) fn drop_before(&mut self, place: Place) {
        if place.offset < self.retained.first.offset {
            return;
        }
        self.retained.first = place;
        let started = self.retained.segments.partition_point(|it| it.start.offset <= place.offset);
        if started < 2 {
            return;
        }
        for at in 0..started - 1 {
            let (file, bytes) = (self.retained.segments[at].file, self.retained.segment_bytes(at));
            self.dropped.insert(file, Dropped { bytes, commit: None });
            self.writer.forget(file);
            if self.changes.remove(&(Self::RECORDS_FROM + file)).is_none() {
                self.changes.insert(Self::RECORDS_FROM + file, None);
            }
            self.retained.dropped_below.store(file + 1, Ordering::SeqCst);
        }
        Arc::make_mut(&mut self.retained.segments).drain(..started - 1);
    }

    /// Ends the batch. Returns its records if they include a command and are few.
    pub(super) fn end_batch(&mut self) -> io::Result<Option<Appended>> {
        if self.batch.is_empty() {
            return Ok(None);
        }
        self.sum();
        let batch = buffers::share(mem::take(&mut self.batch));
        self.write(Some(&batch))?;
        self.usual_bytes = batch.len();
        let from = self.batch_from.take().filter(|_| batch.len() <= SHARED_BATCH_BYTES_MAX);
        Ok(from.map(|from| Appended { from, records: batch }))
    }

    /// Returns the changes to the machine's records since the last commit.
    pub(super) fn commit(&mut self, applied: LogIndex) -> io::Result<Changes> {
        self.dropped.values_mut().for_each(|dropped| _ = dropped.commit.get_or_insert(applied));
        self.writer.commit(&mut self.changes)?;
        Ok(mem::take(&mut self.changes))
    }

    /// Makes the written records durable.
    pub(super) fn sync(&mut self) -> io::Result<()> {
        self.writer.sync(&mut self.changes)
    }

    /// Returns the size of the dropped files that a machine needs as of the commit `flushed`.
    pub(super) fn unflushed_dropped_bytes(&self, flushed: LogIndex) -> u64 {
        self.dropped.values().filter(|it| !it.is_gone_by(flushed)).map(|it| it.bytes).sum()
    }

    /// Returns a dropped file that neither a view nor the commit `flushed` needs.
    pub(super) fn unused(&self, flushed: LogIndex) -> Option<u64> {
        let is_pinned =
            |file| self.pins.iter().any(|(view, it)| view.strong_count() > 0 && it.contains(file));
        let mut dropped = self.dropped.iter();
        dropped.find(|(file, it)| it.is_gone_by(flushed) && !is_pinned(*file)).map(|it| *it.0)
    }

    /// Removes the [unused](Self::unused) files.
    pub(super) fn remove_dropped(&mut self, flushed: LogIndex) -> io::Result<()> {
        self.pins.retain(|(view, _)| view.strong_count() > 0);
        while let Some(file) = self.unused(flushed) {
            self.dropped.remove(&file);
            self.writer.files.remove(file)?;
        }
        Ok(())
    }

    /// Keeps the current files on disk until the result is dropped.
    pub(super) fn pin(&mut self) -> Arc<()> {
        let (pin, segments) = (Arc::new(()), &self.retained.segments);
        if let Some((oldest, newest)) = segments.first().zip(segments.last()) {
            self.pins.push((Arc::downgrade(&pin), oldest.file..=newest.file));
        }
        pin
    }

    /// Returns the size of all files, without their tables.
    pub(super) fn disk_bytes(&self) -> u64 {
        let Retained { segments, end, .. } = &self.retained;
        let listed = segments.first().map_or(0, |oldest| end.offset - oldest.start.offset);
        listed + self.dropped.values().map(|dropped| dropped.bytes).sum::<u64>()
    }
}
