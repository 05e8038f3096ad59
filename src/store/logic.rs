//! [`Logic`], and the [`Reader`] and [`Transaction`] through which it uses a shard's keys.

use std::cell::OnceCell;
use std::ops::Deref;
use std::panic::{self, AssertUnwindSafe};
use std::{fmt, mem};

use bytes::{Bytes, BytesMut};
use lsm_tree::Slice;

use super::buffer::{self, Writes};
use super::error::{LogicError, Refusal, StorageError};
use super::keys::{KeyRange, Space};
use super::limits::TRANSACTION_BYTES_MAX;
use super::shard::Shard;
use crate::Apply;
use crate::digests::Digest;
use crate::durable::MachineError;
use crate::versions::Schema;

/// The application's commands and queries over the keys of a shard. See
/// [`Store::with_logic`](super::Store::with_logic).
///
/// One instance serves all shards of a node, on threads beside the cores. Keep all state in the
/// store, because nothing else is replicated or survives a restart.
pub trait Logic: Send + Sync + 'static {
    /// Applies one committed entry, and writes the proposer's reply into the empty `reply`. It must
    /// be deterministic. The writes of an entry are atomic.
    ///
    /// # Errors
    /// A [`Refusal`] undoes the entry's writes and its [effects](crate::effects), and a storage error
    /// stops the replica.
    fn apply(
        &self,
        entry: Apply<'_>,
        keys: &mut Transaction,
        reply: &mut BytesMut,
    ) -> Result<(), LogicError>;

    /// Answers a read by writing into the empty `reply`.
    ///
    /// # Errors
    /// As for [`apply`](Self::apply).
    fn query(&self, request: &Bytes, keys: &Reader, reply: &mut BytesMut)
    -> Result<(), LogicError>;

    /// Returns the logic's [version](crate::versions), and the check of its commands. The default
    /// has version 1 and accepts all commands.
    fn schema(&self) -> Schema {
        Schema::default()
    }

    /// Converts a shard's keys from the previous version to `version`, like
    /// [`StateMachine::migrate`](crate::StateMachine::migrate). It may write as much as one entry.
    /// Convert more data with commands of the new version, or when it is read.
    ///
    /// # Errors
    /// Any error stops the replica, and leaves its keys unchanged.
    fn migrate(&self, version: u32, keys: &mut Transaction) -> Result<(), LogicError> {
        let _ = (version, keys);
        Ok(())
    }

    /// Writes the reply to a request that was refused into the empty `reply`. The default is `ERR `
    /// followed by the reason as text.
    fn refuse(&self, refusal: Refusal, reply: &mut BytesMut) {
        reply.extend_from_slice(format!("ERR {refusal}").as_bytes());
    }
}

/// Reads the keys of one shard.
pub struct Reader {
    /// `None` in the simulator, where all keys stay in `pending`.
    shard: Option<Shard>,
    /// The writes since the last commit.
    pending: Writes,
    /// The first failed read. The logic may have ignored it, and would then diverge from its peers.
    failure: OnceCell<StorageError>,
}

impl Reader {
    pub(super) fn new(shard: impl Into<Option<Shard>>) -> Self {
        Self { shard: shard.into(), pending: Writes::new(), failure: OnceCell::new() }
    }

    /// Returns the value of `key`.
    ///
    /// # Errors
    /// The key is too long, or the files cannot be read.
    pub fn get(&self, key: impl AsRef<[u8]>) -> Result<Option<Bytes>, LogicError> {
        Refusal::check(key.as_ref(), None)?;
        let key = Space::Data.key(key.as_ref());
        let value = match (self.pending.get(&key), &self.shard) {
            (Some(value), _) => value.clone(),
            (None, Some(shard)) => shard.get(&key).map_err(|error| self.latch(error))?,
            (None, None) => None,
        };
        Ok(value.map(|value| Bytes::copy_from_slice(&value)))
    }

    /// Returns the keys in `range` with their values, in ascending order. They are read on demand.
    pub fn scan<'a>(
        &'a self,
        range: &KeyRange,
    ) -> impl Iterator<Item = Result<(Bytes, Bytes), LogicError>> + use<'a> {
        let range = Space::Data.range(range);
        let mut stored = self.shard.as_ref().map(|shard| shard.range(&range));
        let stored = std::iter::from_fn(move || stored.as_mut()?.next());
        let stored = stored.map(|pair| pair.map(|(key, value)| (key, Some(value))));
        let copy = Bytes::copy_from_slice;
        buffer::overlay(Some(&self.pending), &range, stored).filter_map(move |item| match item {
            Ok((key, value)) => value.map(|value| Ok((copy(Space::strip(&key)), copy(&value)))),
            Err(error) => Some(Err(self.latch(error))),
        })
    }

    fn latch(&self, error: StorageError) -> LogicError {
        self.failure.get_or_init(|| error).clone().into()
    }

    /// Returns the refusal, if any, in the `outcome` of a logic that used this reader.
    pub(super) fn settle(
        &self,
        outcome: Result<(), LogicError>,
    ) -> Result<Option<Refusal>, StorageError> {
        self.shard.iter().try_for_each(|shard| shard.database.check())?;
        match (self.failure.get().cloned(), outcome) {
            (Some(error), _) | (None, Err(LogicError::Storage(error))) => Err(error),
            (None, Err(LogicError::Refused(refusal))) => Ok(Some(refusal)),
            (None, Ok(())) => Ok(None),
        }
    }
}

impl fmt::Debug for Reader {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Reader")
            .field("shard", &self.shard.as_ref().map(|it| it.id))
            .finish_non_exhaustive()
    }
}

/// Reads and writes the keys of one shard. Reads see all earlier writes.
#[derive(Debug)]
pub struct Transaction {
    reader: Reader,
    /// The values in `pending` that the current entry has replaced.
    undo: Vec<(Slice, Option<Option<Slice>>)>,
    /// The size of the current entry's writes.
    bytes: usize,
    /// The size of the writes of earlier entries since the last commit.
    earlier_bytes: usize,
}

impl Transaction {
    pub(super) fn new(reader: Reader) -> Self {
        Self { reader, undo: Vec::new(), bytes: 0, earlier_bytes: 0 }
    }

    /// Sets `key` to `value`.
    ///
    /// # Errors
    /// The key, the value or the sum of this entry's writes exceeds its [limit](super::limits).
    pub fn put(&mut self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Result<(), Refusal> {
        self.write(key.as_ref(), Some(value.as_ref()))
    }

    /// Removes `key`, if it exists.
    ///
    /// # Errors
    /// The key or the sum of this entry's writes exceeds its [limit](super::limits).
    pub fn delete(&mut self, key: impl AsRef<[u8]>) -> Result<(), Refusal> {
        self.write(key.as_ref(), None)
    }

    fn write(&mut self, key: &[u8], value: Option<&[u8]>) -> Result<(), Refusal> {
        Refusal::check(key, value)?;
        if self.bytes + buffer::cost(key, value) > TRANSACTION_BYTES_MAX {
            return Err(Refusal::TransactionTooLarge);
        }
        self.write_unchecked(key, value);
        Ok(())
    }

    pub(super) fn write_unchecked(&mut self, key: &[u8], value: Option<&[u8]>) {
        self.bytes += buffer::cost(key, value);
        let key = Space::Data.key(key);
        let replaced = self.reader.pending.insert(key.clone(), value.map(Slice::new));
        self.undo.push((key, replaced));
    }

    /// Runs `code`, which does not see failed reads. Such a read is the error even if `code` panics
    /// over the missing key.
    pub(super) fn guard(&mut self, code: impl FnOnce(&mut Self)) -> Result<(), MachineError> {
        let outcome = panic::catch_unwind(AssertUnwindSafe(|| code(self)));
        self.settle(Ok(()))?;
        outcome.map_err(|payload| panic::resume_unwind(payload))
    }

    /// Starts the next entry.
    pub(super) fn begin(&mut self) {
        self.undo.clear();
        self.earlier_bytes += mem::take(&mut self.bytes);
    }

    /// Returns true if the writes since the last commit are as large as those of one entry may be.
    pub(super) fn is_full(&self) -> bool {
        self.earlier_bytes + self.bytes >= TRANSACTION_BYTES_MAX
    }

    /// Returns a digest of the current entry's writes, regardless of their order.
    pub(super) fn digest(&self) -> Digest {
        let of_write = |(key, _): &(Slice, _)| match self.reader.pending.get(key) {
            Some(Some(value)) => Digest::of(key).and(value),
            _ => Digest::of(key),
        };
        self.undo.iter().map(of_write).sum()
    }

    /// Undoes the writes of the current entry.
    pub(super) fn roll_back(&mut self) {
        for (key, replaced) in self.undo.drain(..).rev() {
            match replaced {
                Some(value) => self.reader.pending.insert(key, value),
                None => self.reader.pending.remove(&key),
            };
        }
    }

    /// Removes and returns the writes of all entries since the last call.
    pub(super) fn take_writes(&mut self) -> Writes {
        (self.undo, self.bytes, self.earlier_bytes) = (Vec::new(), 0, 0);
        mem::take(&mut self.reader.pending)
    }
}

impl Deref for Transaction {
    type Target = Reader;

    fn deref(&self) -> &Reader {
        &self.reader
    }
}
