//! [`Writer`]: makes the writes to a feed's files durable in time.
//!
//! A machine's records say where the feed ends, so the files must have everything up to there
//! whenever those records are durable. A sync before each commit would double the cost of small
//! batches. [`Durability`] lists the alternatives.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::{io, mem};

use bytes::{BufMut, Bytes};

use super::files::HistoryFiles;
use super::limits::{COPIED_BYTES_MAX, COPIED_RECORDS_MAX};
use super::protocol::take_number;
use super::unsynced::Unsynced;
use crate::machine::durable::DurableMachine;
use crate::machine::feed_sync::FeedSync;

/// How the files keep up with the machine's records.
#[derive(Clone)]
pub enum Durability {
    /// The machine becomes durable only when it is flushed, and the files are synced before that.
    AtFlush,
    /// The machine syncs the files before it becomes durable.
    ByMachine(FeedSync),
    /// The machine can become durable at any commit, so its records hold copies of unsynced writes.
    Copied,
}

impl Durability {
    /// Returns the way in which the feed of `machine` becomes durable.
    pub fn of(machine: &dyn DurableMachine) -> Self {
        match machine.stores_unflushed_commits() {
            true => machine.feed_sync().map_or(Self::Copied, Self::ByMachine),
            false => Self::AtFlush,
        }
    }
}

/// The writes that a job has left to the core: offsets and bytes, by file.
pub(crate) type Deferred = BTreeMap<u64, Vec<(u64, Bytes)>>;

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
    pub(super) durability: Durability,
    pub(super) unsynced: Unsynced,
    /// Set while a job runs on the core.
    pub(super) deferred: Option<Deferred>,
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

    pub(super) fn new(files: Arc<dyn HistoryFiles>, durability: Durability) -> Self {
        let (unsynced, deferred, copies) = Default::default();
        Self { files, durability, unsynced, deferred, copies, unsynced_bytes: 0, records: 0 }
    }

    fn needs_copies(&self) -> bool {
        matches!(self.durability, Durability::Copied)
    }

    /// Carries out a write, or defers it. If its bytes are part of `shared`, that takes no copy.
    pub(super) fn write(&mut self, write: Write<'_>, shared: Option<&Bytes>) -> io::Result<()> {
        let Write { file, offset, bytes } = write;
        if bytes.is_empty() {
            return Ok(());
        }
        if let Some(deferred) = &mut self.deferred {
            let bytes = shared.map_or_else(|| bytes.to_vec().into(), |it| it.slice_ref(bytes));
            deferred.entry(file).or_default().push((offset, bytes));
        } else {
            self.files.write(file, offset, bytes)?;
        }
        self.unsynced.add(file, offset, bytes, self.deferred.is_some());
        self.unsynced_bytes += bytes.len();
        if self.needs_copies() && self.unsynced_bytes <= COPIED_BYTES_MAX {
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
        writes.into_iter().try_for_each(|write| self.write(write, None))?;
        self.sync(changes)
    }

    /// Ensures that the writes so far are durable whenever the commit of `changes` is.
    pub(super) fn commit(&mut self, changes: &mut Changes) -> io::Result<()> {
        if let Durability::ByMachine(feed_sync) = &self.durability {
            self.unsynced.hand_over(&self.files, feed_sync);
        }
        if !self.needs_copies() {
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
        self.unsynced.sync(&*self.files)?;
        changes.extend((0..self.records).map(|number| (Self::RECORDS_FROM + number, None)));
        (self.copies, self.unsynced_bytes, self.records) = (Vec::new(), 0, 0);
        Ok(())
    }

    /// Stops tracking a file that no later commit needs.
    pub(super) fn forget(&mut self, file: u64) {
        self.unsynced.forget(file);
        self.files.close(file);
    }
}
