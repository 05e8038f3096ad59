//! [`Readers`] serves reads and trims on the thread of a shared log.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::rc::Rc;
use std::sync::Arc;

use bytes::BytesMut;
use coracle_wal::{Disk, DurableRecord, LogReader, Lsn, ReadError, Wal};

use super::index::Index;
use super::limits::{CURSORS_MAX, PAGE_BYTES};
use super::link::{Link, Request};
use super::{SharedLogError, StoredRecord};
use crate::io::executor;

/// A reader that moves record by record.
struct Cursor<D: Disk> {
    /// The end of the last record that was passed.
    position: Lsn,
    /// The remaining records of the current batch.
    records: VecDeque<DurableRecord>,
    reader: LogReader<D>,
}

impl<D: Disk> Cursor<D> {
    /// Returns the next record and moves past it, unless the record ends after `limit`.
    async fn next(&mut self, limit: Lsn) -> Result<Option<DurableRecord>, ReadError> {
        if self.position >= limit {
            return Ok(None);
        }
        if self.records.is_empty()
            && let Some(batch) = self.reader.next().await?
        {
            self.records.extend(batch.records());
        }
        let Some(record) = self.records.front().filter(|record| record.lsn <= limit) else {
            return Ok(None);
        };
        self.position = record.lsn;
        Ok(self.records.pop_front())
    }
}

pub(super) struct Readers<D: Disk> {
    wal: Wal<D>,
    link: Arc<Link>,
    index: Rc<RefCell<Index>>,
    /// The cursors of recent reads, oldest first. A read that continues one of them needs no seek.
    cursors: RefCell<VecDeque<Cursor<D>>>,
}

impl<D: Disk> Readers<D> {
    pub(super) fn new(wal: Wal<D>, link: Arc<Link>, index: Rc<RefCell<Index>>) -> Self {
        let readers = Self { wal, link, index, cursors: RefCell::default() };
        readers.publish_trim();
        readers
    }

    /// Serves one request after another, forever.
    pub(super) async fn serve(&self) {
        loop {
            // Sending fails if the caller has dropped its future.
            match self.link.next_request().await {
                Request::Read { reply, .. } if reply.is_canceled() => {}
                Request::Read { from, reply } => drop(reply.send(self.read(from).await)),
                Request::Trim { before, reply } => drop(reply.send(self.trim(before).await)),
            }
            // A read from a cursor's buffers never waits, so let the writer run.
            executor::yield_now().await;
        }
    }

    /// Drops the oldest cursor, with its buffers and open files.
    pub(super) fn drop_cursor(&self) {
        self.cursors.borrow_mut().pop_front();
    }

    async fn read(&self, from: Lsn) -> Result<Vec<StoredRecord>, SharedLogError> {
        // The log may be durable beyond this end, but callers must not see positions after it.
        let end = self.link.end();
        if from == end {
            return Ok(Vec::new());
        }
        let mut cursor = self.seek(from).await?;
        let (mut found, mut bytes) = (Vec::new(), 0);
        while bytes < PAGE_BYTES {
            match cursor.next(end).await {
                Ok(Some(record)) => {
                    bytes += size_of::<StoredRecord>() + record.payload.len();
                    found.push(record);
                }
                Err(error) if found.is_empty() => return Err(self.read_error(from, error)),
                // The next read reports an error that persists.
                Ok(None) | Err(_) => break,
            }
        }
        if found.is_empty() {
            return Err(self.unknown(from));
        }
        let mut cursors = self.cursors.borrow_mut();
        if cursors.len() == CURSORS_MAX {
            cursors.pop_front();
        }
        cursors.push_back(cursor);
        Ok(copy(from, &found))
    }

    async fn trim(&self, before: Lsn) -> Result<(), SharedLogError> {
        if before != self.link.end() {
            match self.seek(before).await {
                Ok(_) | Err(SharedLogError::Trimmed { .. }) => {}
                Err(error) => return Err(error),
            }
        }
        if let Some(failure) = self.wal.failure() {
            return Err(self.link.failed(failure));
        }
        self.wal.trim(before);
        self.publish_trim();
        Ok(())
    }

    /// Makes the log's trim position the first position that can be read.
    fn publish_trim(&self) {
        let first = self.wal.trimmed();
        if let Some(oldest) = self.wal.segments().iter().find(|segment| segment.end >= first) {
            self.index.borrow_mut().trim(oldest.start);
        }
        self.cursors.borrow_mut().retain(|cursor| cursor.position >= first);
        self.link.set_first(first);
    }

    /// Returns a cursor whose next record is the first one after `position`.
    async fn seek(&self, position: Lsn) -> Result<Cursor<D>, SharedLogError> {
        loop {
            let first = self.link.first();
            if position < first {
                return Err(self.trimmed(position));
            }
            if position > self.link.end() {
                return Err(self.unknown(position));
            }
            if let Some(cursor) = self.take_cursor(position) {
                return Ok(cursor);
            }
            match self.scan_to(position).await {
                Ok(cursor) if cursor.position == position || position == first => {
                    return Ok(cursor);
                }
                Ok(_) => return Err(self.unknown(position)),
                // The scan began in an earlier segment, which has been trimmed in the meantime.
                Err(ReadError::Trimmed { .. }) if self.link.first() > first => {}
                Err(error) => return Err(self.read_error(position, error)),
            }
        }
    }

    fn take_cursor(&self, position: Lsn) -> Option<Cursor<D>> {
        let mut cursors = self.cursors.borrow_mut();
        let found = cursors.iter().rposition(|cursor| cursor.position == position)?;
        cursors.remove(found)
    }

    /// Returns a new cursor that has passed all records up to `position`.
    async fn scan_to(&self, position: Lsn) -> Result<Cursor<D>, ReadError> {
        let reader = self.wal.reader(self.index.borrow().before(position)).ahead(1);
        let mut cursor = Cursor { position: Lsn(0), records: VecDeque::new(), reader };
        while cursor.next(position).await?.is_some() {}
        Ok(cursor)
    }

    fn read_error(&self, position: Lsn, source: ReadError) -> SharedLogError {
        match source {
            ReadError::Trimmed { .. } => self.trimmed(position),
            source => SharedLogError::Read { dir: self.link.dir.to_path_buf(), source },
        }
    }

    fn trimmed(&self, position: Lsn) -> SharedLogError {
        let (dir, first) = (self.link.dir.to_path_buf(), self.link.first());
        SharedLogError::Trimmed { dir, position, first }
    }

    fn unknown(&self, position: Lsn) -> SharedLogError {
        let (dir, end) = (self.link.dir.to_path_buf(), self.link.end());
        SharedLogError::UnknownPosition { dir, position, end }
    }
}

/// Copies the records that follow `from` into one new buffer, so that a caller who keeps a record
/// does not keep a much larger read buffer alive.
fn copy(from: Lsn, records: &[DurableRecord]) -> Vec<StoredRecord> {
    let bytes = records.iter().map(|record| record.payload.len()).sum();
    let (mut buffer, mut position) = (BytesMut::with_capacity(bytes), from);
    let stored = records.iter().map(|record| {
        buffer.extend_from_slice(&record.payload);
        let start = std::mem::replace(&mut position, record.lsn);
        StoredRecord { start, end: record.lsn, payload: buffer.split().freeze() }
    });
    stored.collect()
}
