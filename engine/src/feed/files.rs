//! The files of a history, and what makes writes to them durable.
//!
//! A machine's records say where the history ends, so the files must have everything up to there
//! whenever those records are durable. Most machines can become durable at any commit, and a sync
//! before each commit would double the cost of small batches. Their records therefore hold copies
//! of the writes since the last sync.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::mem;
use std::sync::Arc;

use bytes::BufMut;

use super::limits::{COPIED_BYTES_MAX, COPIED_RECORDS_MAX};
use super::protocol::take_number;

/// The numbered files of one shard's history. The methods may block, and [`read`](Self::read) is
/// called from several threads while others run.
#[allow(clippy::missing_errors_doc)] // any error of the disk
pub trait HistoryFiles: Send + Sync + 'static {
    /// Returns the size of each file by its number.
    fn list(&self) -> io::Result<BTreeMap<u64, u64>>;

    /// Writes into a file, which is created if necessary. Until the next [`sync`](Self::sync), a
    /// crash may lose any part of the write.
    fn write(&self, file: u64, offset: u64, bytes: &[u8]) -> io::Result<()>;

    /// Makes a file's content and name durable. A failed sync is never retried.
    fn sync(&self, file: u64) -> io::Result<()>;

    /// Fills `buffer`. Fails with `NotFound` or `UnexpectedEof` if the data is missing.
    fn read(&self, file: u64, offset: u64, buffer: &mut [u8]) -> io::Result<()>;

    /// Gives up the unsynced writes of a file that gets no more of them. It can still be read.
    fn close(&self, _file: u64) {}

    /// Removes a file if it exists. A crash may bring it back.
    fn remove(&self, file: u64) -> io::Result<()>;
}

/// Changes to a machine's records: the new value of each number, or `None` to remove it.
pub(super) type Changes = BTreeMap<u64, Option<Vec<u8>>>;

/// The copy of one write.
pub(super) struct Write<'a> {
    pub(super) file: u64,
    pub(super) offset: u64,
    pub(super) bytes: &'a [u8],
}

impl<'a> Write<'a> {
    /// Decodes the writes of a record.
    pub(super) fn decode_all(mut record: &'a [u8]) -> Option<Vec<Self>> {
        let take = |rest: &mut &'a [u8]| {
            let (file, offset, len) = (take_number(rest)?, take_number(rest)?, take_number(rest)?);
            Some(Self { file, offset, bytes: rest.split_off(..len.try_into().ok()?)? })
        };
        std::iter::from_fn(|| (!record.is_empty()).then(|| take(&mut record))).collect()
    }
}

/// Writes to the files, and keeps track of what is not synced.
pub(super) struct Writer {
    pub(super) files: Arc<dyn HistoryFiles>,
    /// Whether the machine can become durable without a flush.
    pub(super) needs_copies: bool,
    unsynced: BTreeSet<u64>,
    /// Copies of the writes since the last commit.
    copies: Vec<u8>,
    /// The size of the writes since the last sync.
    unsynced_bytes: usize,
    /// The number of records that hold copies.
    records: u64,
}

impl Writer {
    /// The number of the first record with copies.
    pub(super) const RECORDS_FROM: u64 = 5 << 60;

    pub(super) fn new(files: Arc<dyn HistoryFiles>, needs_copies: bool) -> Self {
        let (unsynced, copies) = Default::default();
        Self { files, needs_copies, unsynced, copies, unsynced_bytes: 0, records: 0 }
    }

    pub(super) fn write(&mut self, Write { file, offset, bytes }: Write<'_>) -> io::Result<()> {
        if bytes.is_empty() {
            return Ok(());
        }
        self.files.write(file, offset, bytes)?;
        self.unsynced.insert(file);
        self.unsynced_bytes += bytes.len();
        if self.needs_copies && self.unsynced_bytes <= COPIED_BYTES_MAX {
            [file, offset, bytes.len() as u64].iter().for_each(|it| self.copies.put_u64_le(*it));
            self.copies.put_slice(bytes);
        }
        Ok(())
    }

    /// Repeats the `writes` that were copied into this many `records`, and syncs them.
    pub(super) fn repeat(
        &mut self,
        writes: Vec<Write<'_>>,
        records: u64,
        changes: &mut Changes,
    ) -> io::Result<()> {
        self.records = records;
        writes.into_iter().try_for_each(|write| self.write(write))?;
        self.sync(changes)
    }

    /// Ensures that the writes so far are durable whenever the commit of `changes` is.
    pub(super) fn commit(&mut self, changes: &mut Changes) -> io::Result<()> {
        if !self.needs_copies {
            return Ok(());
        }
        if self.unsynced_bytes > COPIED_BYTES_MAX || self.records == COPIED_RECORDS_MAX {
            return self.sync(changes);
        }
        if !self.copies.is_empty() {
            changes.insert(Self::RECORDS_FROM + self.records, Some(mem::take(&mut self.copies)));
            self.records += 1;
        }
        Ok(())
    }

    /// Makes all writes durable. The next commit removes their copies.
    pub(super) fn sync(&mut self, changes: &mut Changes) -> io::Result<()> {
        mem::take(&mut self.unsynced).into_iter().try_for_each(|file| self.files.sync(file))?;
        changes.extend((0..self.records).map(|number| (Self::RECORDS_FROM + number, None)));
        (self.copies, self.unsynced_bytes, self.records) = (Vec::new(), 0, 0);
        Ok(())
    }

    /// Stops tracking a file that no later commit needs.
    pub(super) fn forget(&mut self, file: u64) {
        self.unsynced.remove(&file);
        self.files.close(file);
    }
}
