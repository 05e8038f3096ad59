//! [`Readers`] serves reads and trims on the thread of a shared log.
//!
//! A batch can only be read and verified as a whole. A few readers get a cursor, which keeps the rest
//! of a batch and reads ahead. The others get whole batches up to a start in the index, so their next
//! read needs no state. All readers share the results of recent reads, and wait for one that is
//! already under way at their position.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::rc::Rc;
use std::sync::Arc;

use bytes::BytesMut;
use coracle_wal::{Disk, DurableRecord, LogReader, Lsn, Notifier, ReadError, Wal};

use super::index::Index;
use super::limits::{CURSORS_MAX, PAGE_BYTES, SHARED_BYTES_MAX, SHARED_PAGES_MAX};
use super::link::{Link, Request};
use super::{SharedLogError, StoredRecord};
use crate::executor;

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

/// The result of a read from the disk.
struct Page {
    from: Lsn,
    bytes: usize,
    records: Vec<StoredRecord>,
    /// Whether it has grown since the last tick.
    is_recent: bool,
}

impl Page {
    /// Returns the records that follow `position`, if there are any.
    fn after(&self, position: Lsn) -> Option<&[StoredRecord]> {
        let at = self.records.binary_search_by_key(&position, |record| record.start).ok()?;
        Some(&self.records[at..])
    }
}

pub(super) struct Readers<D: Disk> {
    wal: Wal<D>,
    link: Arc<Link>,
    index: Rc<RefCell<Index>>,
    /// The cursors of recent reads, oldest first. A read that continues one of them needs no seek.
    cursors: RefCell<VecDeque<Cursor<D>>>,
    /// The results of recent reads, oldest first.
    pages: RefCell<VecDeque<Page>>,
    /// The positions from which pages are being read.
    reading: RefCell<Vec<Lsn>>,
    read_ended: Notifier,
}

impl<D: Disk> Readers<D> {
    pub(super) fn new(wal: Wal<D>, link: Arc<Link>, index: Rc<RefCell<Index>>) -> Self {
        let (cursors, pages, reading, read_ended) = Default::default();
        let readers = Self { wal, link, index, cursors, pages, reading, read_ended };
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

    /// Drops the older shared results, and the oldest cursor with its buffers and open files.
    pub(super) fn shrink(&self) {
        self.pages.borrow_mut().retain_mut(|page| std::mem::take(&mut page.is_recent));
        self.cursors.borrow_mut().pop_front();
    }

    async fn read(&self, from: Lsn) -> Result<Vec<StoredRecord>, SharedLogError> {
        // The log may be durable beyond this end, but callers must not see positions after it.
        let end = self.link.end();
        if from == end {
            return Ok(Vec::new());
        }
        if from < self.link.first() {
            return Err(self.trimmed(from));
        }
        let (mut records, mut bytes, mut position) = (Vec::new(), 0, from);
        loop {
            let page = match self.shared_page(position).await {
                Ok(page) => page,
                Err(error) if records.is_empty() => return Err(error),
                // The next read reports an error that persists.
                Err(_) => return Ok(records),
            };
            bytes += page.iter().map(|record| cost(&record.payload)).sum::<usize>();
            position = page.last().map_or(end, |last| last.end);
            records.extend(page);
            if bytes >= PAGE_BYTES || position >= end {
                return Ok(records);
            }
        }
    }

    /// Returns at least one of the records that follow `from`.
    async fn shared_page(&self, from: Lsn) -> Result<Vec<StoredRecord>, SharedLogError> {
        self.read_ended.until(|| !self.reading.borrow().contains(&from)).await;
        if let Some(records) = self.pages.borrow().iter().rev().find_map(|page| page.after(from)) {
            return Ok(records.to_vec());
        }
        self.reading.borrow_mut().push(from);
        let page = self.read_page(from).await;
        self.reading.borrow_mut().retain(|it| *it != from);
        self.read_ended.notify();
        let page = page?;
        let records = page.records.clone();
        self.share(page);
        Ok(records)
    }

    async fn read_page(&self, from: Lsn) -> Result<Page, SharedLogError> {
        let end = self.link.end();
        let mut cursor = self.take_cursor(from);
        if cursor.is_none() && self.cursors.borrow().len() < CURSORS_MAX {
            cursor = Some(self.seek(from, Lsn(u64::MAX)).await?);
        }
        if let Some(mut cursor) = cursor {
            let page = self.fill(&mut cursor, from, end, PAGE_BYTES).await?;
            self.cursors.borrow_mut().push_back(cursor);
            Ok(page)
        } else {
            let (_, next) =
                self.index.borrow().around(Lsn(from.0.saturating_add(PAGE_BYTES as u64)));
            let limit = next.map_or(end, |start| start.after.min(end));
            self.fill(&mut self.seek(from, limit).await?, from, limit, usize::MAX).await
        }
    }

    /// Reads the records between `from` and `limit`, until they take `bytes_max`.
    async fn fill(
        &self,
        cursor: &mut Cursor<D>,
        from: Lsn,
        limit: Lsn,
        bytes_max: usize,
    ) -> Result<Page, SharedLogError> {
        let (mut found, mut bytes) = (Vec::new(), 0);
        while bytes < bytes_max {
            match cursor.next(limit).await {
                Ok(Some(record)) => {
                    bytes += cost(&record.payload);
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
        Ok(Page { from, bytes, records: copy(from, &found), is_recent: true })
    }

    fn share(&self, page: Page) {
        let mut pages = self.pages.borrow_mut();
        // Followers at the end of the log read many small pages.
        let continues = |it: &&mut Page| {
            it.bytes + page.bytes <= PAGE_BYTES
                && it.records.last().is_some_and(|last| last.end == page.from)
        };
        if let Some(earlier) = pages.iter_mut().rfind(continues) {
            (earlier.bytes, earlier.is_recent) = (earlier.bytes + page.bytes, true);
            earlier.records.extend(page.records);
        } else {
            pages.push_back(page);
        }
        while pages.len() > SHARED_PAGES_MAX
            || pages.iter().map(|page| page.bytes).sum::<usize>() > SHARED_BYTES_MAX
        {
            pages.pop_front();
        }
    }

    async fn trim(&self, before: Lsn) -> Result<(), SharedLogError> {
        if before != self.link.end() {
            match self.seek(before, before).await {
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
        self.pages.borrow_mut().retain(|page| page.from >= first);
        self.link.set_first(first);
    }

    /// Returns a new cursor whose next record is the first one after `position`. It reads ahead up to
    /// `until`.
    async fn seek(&self, position: Lsn, until: Lsn) -> Result<Cursor<D>, SharedLogError> {
        loop {
            let first = self.link.first();
            if position < first {
                return Err(self.trimmed(position));
            }
            if position > self.link.end() {
                return Err(self.unknown(position));
            }
            match self.scan_to(position, until).await {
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
    async fn scan_to(&self, position: Lsn, until: Lsn) -> Result<Cursor<D>, ReadError> {
        let (start, _) = self.index.borrow().around(position);
        let reader = self.wal.reader(start.batch).ahead(1).until(until);
        let mut cursor = Cursor { position: start.after, records: VecDeque::new(), reader };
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

/// Returns the memory that a record takes in a page.
fn cost(payload: &[u8]) -> usize {
    size_of::<StoredRecord>() + payload.len()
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
