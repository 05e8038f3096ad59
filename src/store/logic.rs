//! [`Logic`], and the [`Reader`] and [`Transaction`] through which it uses a shard's keys.

use std::cell::{OnceCell, RefCell};
use std::collections::BTreeSet;
use std::ops::{Deref, Range};
use std::panic::{self, AssertUnwindSafe};
use std::{fmt, iter, mem};

use bytes::{Bytes, BytesMut};
use coracle_shard::Apply;
use coracle_shard::machine::digests::Digest;
use coracle_shard::machine::durable::{MachineError, RowChange};
use coracle_shard::machine::versions::Schema;
use coracle_tables::row_map::{Order, Value};
use lsm_tree::{KvPair, Slice};

use super::buffer::{self, Buffers, Item, Writes};
use super::changes;
use super::error::{LogicError, Refusal, StorageError};
use super::gaps::{Gaps, live_pairs};
use super::keys::{DataLayout, KeyRange, Space, in_tree};
use super::limits::{PREFETCH_ROWS_MAX, TRANSACTION_BYTES_MAX};
use super::metadata::{self, Head, Metadata, Stamp};
use super::shard::ShardKeys;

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
    /// It is tried before the switch, and its writes are undone. After a refusal or a panic there, the
    /// shard stays at its version.
    fn migrate(&self, version: u32, keys: &mut Transaction) -> Result<(), LogicError> {
        let _ = (version, keys);
        Ok(())
    }

    /// Writes the reply to a request that was refused into the empty `reply`. The default is `ERR `
    /// followed by the reason as text.
    fn refuse(&self, refusal: Refusal, reply: &mut BytesMut) {
        reply.extend_from_slice(format!("ERR {refusal}").as_bytes());
    }

    /// Returns true if the logic may emit other events than the changes of watched keys.
    fn has_own_events(&self) -> bool {
        true
    }
}

/// Reads the keys of one shard.
pub struct Reader {
    committed: Committed,
    /// The writes since the last commit.
    pending: Writes,
    /// They include the pending writes, so they must not outlive them.
    gaps: RefCell<Gaps>,
    /// `None` until the shard needs any.
    metadata: Option<Box<Metadata>>,
    /// The first failed read. The logic may have ignored it, and would then diverge from its peers.
    failure: OnceCell<StorageError>,
}

/// The keys of a shard as of its last commit.
enum Committed {
    Stored(ShardKeys),
    /// For the simulator: one generation that never ends.
    InMemory(Box<Buffers>),
}

impl Reader {
    /// Reads the keys of `shard`. Without one, the keys start empty and stay in memory.
    pub(super) fn new(shard: impl Into<Option<ShardKeys>>) -> Self {
        let in_memory = || Committed::InMemory(Box::default());
        Self {
            committed: shard.into().map_or_else(in_memory, Committed::Stored),
            pending: Writes::default(),
            gaps: RefCell::default(),
            metadata: None,
            failure: OnceCell::new(),
        }
    }

    /// Tells the shard's buffers how its keys form tables.
    pub(super) fn with_layout(self, layout: DataLayout) -> Self {
        self.buffers().lock().layout = layout;
        self
    }

    fn shard(&self) -> Option<&ShardKeys> {
        match &self.committed {
            Committed::Stored(shard) => Some(shard),
            Committed::InMemory(_) => None,
        }
    }

    fn buffers(&self) -> &Buffers {
        match &self.committed {
            Committed::Stored(shard) => &shard.buffers,
            Committed::InMemory(buffers) => buffers,
        }
    }

    /// Returns the value of `key`.
    ///
    /// # Errors
    /// The key is too long, or the files cannot be read.
    pub fn get(&self, key: impl AsRef<[u8]>) -> Result<Option<Bytes>, LogicError> {
        self.read(key.as_ref(), |value, _| Bytes::copy_from_slice(value))
    }

    /// Returns the keys in `range` with their values, in ascending order. They are read on demand.
    pub fn scan<'a>(
        &'a self,
        range: &KeyRange,
    ) -> impl Iterator<Item = Result<(Bytes, Bytes), LogicError>> + use<'a> {
        self.copies(range, Order::Ascending)
    }

    /// Like [`scan`](Self::scan), in descending order.
    pub fn scan_rev<'a>(
        &'a self,
        range: &KeyRange,
    ) -> impl Iterator<Item = Result<(Bytes, Bytes), LogicError>> + use<'a> {
        self.copies(range, Order::Descending)
    }

    fn copies<'a>(
        &'a self,
        range: &KeyRange,
        order: Order,
    ) -> impl Iterator<Item = Result<(Bytes, Bytes), LogicError>> + use<'a> {
        self.stored_pairs(&Space::Data.range(range), order).filter_map(|pair| {
            let copy = Bytes::copy_from_slice;
            let visible = pair.map(|(key, stored)| {
                let (value, _) = self.metadata().visible(&stored)?;
                Some((copy(Space::strip(&key)), copy(value)))
            });
            visible.map_err(LogicError::from).transpose()
        })
    }

    /// Passes the value and the stamp of `key` to `take`, if the key exists and has not expired.
    pub(super) fn read<T>(
        &self,
        key: &[u8],
        take: impl FnOnce(&[u8], Stamp) -> T,
    ) -> Result<Option<T>, LogicError> {
        Refusal::check(key, None)?;
        let visible = |it: &[u8]| self.metadata().visible(it).map(|(it, stamp)| take(it, stamp));
        Ok(Space::Data.with_key(key, |key| self.read_stored(key, visible))?.flatten())
    }

    /// Returns the length of the value of `key` and its stamp, even if it has expired.
    pub(super) fn inspect(&self, key: &[u8]) -> Result<Option<(usize, Stamp)>, StorageError> {
        let measure = |stored: &[u8]| {
            let (value, stamp) = self.metadata().split(stored);
            (value.len(), stamp)
        };
        Space::Data.with_key(key, |key| self.read_stored(key, measure))
    }

    /// Returns the bytes under a key of any space.
    pub(super) fn stored(&self, key: &[u8]) -> Result<Option<Slice>, StorageError> {
        self.read_stored(key, Slice::new)
    }

    /// Like [`stored`](Self::stored), without a copy. `take` must not use the store.
    #[inline]
    pub(super) fn read_stored<T>(
        &self,
        key: &[u8],
        take: impl FnOnce(&[u8]) -> T,
    ) -> Result<Option<T>, StorageError> {
        if let Some(value) = self.pending.get(key) {
            return Ok(value.map(take));
        }
        match &self.committed {
            Committed::Stored(shard) => shard.read(key, take).map_err(|error| self.latch(error)),
            Committed::InMemory(buffers) => Ok(buffers.lock().get(key).flatten().map(take)),
        }
    }

    /// Starts to read the keys that `name` passes to its argument.
    pub(super) fn prefetch(&self, name: impl FnOnce(&mut dyn FnMut(&[u8]))) {
        let mut keys = Vec::new();
        name(&mut |key| {
            let Some(shard) = self.shard().filter(|_| keys.len() < PREFETCH_ROWS_MAX) else {
                return;
            };
            Space::Data.with_key(key, |key| {
                if self.pending.get(key).is_none() && !shard.is_in_memory(key) {
                    keys.push(in_tree(shard.id, key));
                }
            });
        });
        if let Some(ShardKeys { database, .. }) = self.shard().filter(|_| !keys.is_empty()) {
            database.prefetch(keys);
        }
    }

    /// Returns keys of any space with their bytes.
    pub(super) fn stored_pairs<'a>(
        &'a self,
        range: &Range<Slice>,
        order: Order,
    ) -> impl Iterator<Item = Result<KvPair, StorageError>> + use<'a> {
        let seek = move |range: &Range<Slice>| self.items(range, order);
        live_pairs(&self.gaps, range, order, seek).map(|it| it.map_err(|error| self.latch(error)))
    }

    /// Like [`stored_pairs`](Self::stored_pairs), with the deleted keys.
    fn items<'a>(
        &'a self,
        range: &Range<Slice>,
        order: Order,
    ) -> impl Iterator<Item = Result<Item, StorageError>> + use<'a> {
        let keys = range.clone();
        let committed = self.buffers().over(range, order, move || {
            let mut stored = self.shard().map(|shard| shard.flushed_items(&keys, order));
            iter::from_fn(move || stored.as_mut()?.next())
        });
        let pending = (!self.pending.is_empty()).then(|| self.pending.sorted());
        buffer::overlay(pending, range, order, committed)
    }

    pub(super) fn metadata(&self) -> &Metadata {
        self.metadata.as_deref().unwrap_or(&metadata::UNUSED)
    }

    pub(super) fn has_metadata(&self) -> bool {
        self.metadata.is_some()
    }

    fn latch(&self, error: StorageError) -> StorageError {
        self.failure.get_or_init(|| error).clone()
    }

    /// Returns the refusal, if any, in the `outcome` of a logic that used this reader.
    pub(super) fn settle(
        &self,
        outcome: Result<(), LogicError>,
    ) -> Result<Option<Refusal>, StorageError> {
        if let Some(shard) = self.shard() {
            shard.database.check()?;
        }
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
            .field("shard", &self.shard().map(|it| it.id))
            .finish_non_exhaustive()
    }
}

/// Reads and writes the keys of one shard. Reads see all earlier writes.
#[derive(Debug)]
pub struct Transaction {
    reader: Reader,
    /// The number of pending writes that precede the current entry.
    earlier_writes: usize,
    /// The size of the writes that the current entry has asked for.
    bytes: usize,
    /// The size of all writes since the last commit, including the store's own.
    batch_bytes: usize,
    /// Whether the current command has taken a revision.
    has_revision: bool,
    /// Whether the current entry has changed the head.
    has_new_head: bool,
}

impl Transaction {
    pub(super) fn new(reader: Reader) -> Self {
        Self {
            reader,
            earlier_writes: 0,
            bytes: 0,
            batch_bytes: 0,
            has_revision: false,
            has_new_head: false,
        }
    }

    /// Sets `key` to `value`.
    ///
    /// # Errors
    /// The key, the value or the sum of this entry's writes exceeds its [limit](super::limits).
    pub fn put(&mut self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Result<(), Refusal> {
        self.write(key.as_ref(), Some(value.as_ref()), None)
    }

    /// Removes `key`, if it exists.
    ///
    /// # Errors
    /// The key or the sum of this entry's writes exceeds its [limit](super::limits).
    pub fn delete(&mut self, key: impl AsRef<[u8]>) -> Result<(), Refusal> {
        self.write(key.as_ref(), None, None)
    }

    pub(super) fn write(
        &mut self,
        key: &[u8],
        value: Option<&[u8]>,
        deadline_ms: Option<u64>,
    ) -> Result<(), Refusal> {
        Refusal::check(key, value)?;
        let bytes = self.bytes + buffer::cost(key, value);
        if bytes > TRANSACTION_BYTES_MAX {
            return Err(Refusal::TransactionTooLarge);
        }
        self.bytes = bytes;
        self.remove_if_expired(key);
        let metadata = self.metadata();
        match value {
            _ if !metadata.has_revisions() => self.write_unchecked(key, value),
            Some(value) => self.put_stamped(key, value, deadline_ms),
            None if metadata.head.may_expire(key) || metadata.is_watched(key) => {
                if let Some(stamp) = self.stamp_of(key) {
                    self.remove(key, stamp, false);
                }
            }
            None => self.remove(key, Stamp::default(), false),
        }
        Ok(())
    }

    /// Sets or removes the bytes under an application's key, regardless of the limits.
    pub(super) fn write_unchecked(&mut self, key: &[u8], value: Option<&[u8]>) {
        Space::Data.with_key(key, |key| self.store(key, value));
    }

    fn put_stamped(&mut self, key: &[u8], value: &[u8], deadline_ms: Option<u64>) {
        let stamp = Stamp { revision: self.revision(), deadline_ms };
        if self.metadata().head.may_expire(key)
            && let Some(old) = self.stamp_of(key).and_then(|old| old.deadline_key(key))
        {
            self.store(&old, None);
        }
        if let Some(new) = stamp.deadline_key(key) {
            self.store(&new, Some(&[]));
        }
        self.write_unchecked(key, Some(&self.metadata().join(value, stamp)));
        if self.metadata().is_watched(key) {
            changes::emit_put(stamp.revision, key, value);
        }
    }

    /// Removes a key that has this `stamp`, regardless of the limits.
    pub(super) fn remove(&mut self, key: &[u8], stamp: Stamp, is_expired: bool) {
        self.write_unchecked(key, None);
        if let Some(deadline) = stamp.deadline_key(key) {
            self.store(&deadline, None);
        }
        let revision = self.revision();
        if self.metadata().is_watched(key) {
            changes::emit_removal(revision, key, is_expired);
        }
    }

    /// Removes `key` ahead of the timer if it has expired, so that watchers learn of that first. The
    /// removal has a revision of its own, unless the current command has taken one.
    #[inline]
    pub(super) fn remove_if_expired(&mut self, key: &[u8]) {
        let head = &self.metadata().head;
        if head.expired_ms > 0
            && head.may_expire(key)
            && let Some(stamp) = self.stamp_of(key).filter(|it| head.hides(*it))
        {
            let had_revision = self.has_revision;
            self.remove(key, stamp, true);
            self.has_revision = had_revision;
        }
    }

    /// A failed read is latched, and stops the replica after this entry.
    fn stamp_of(&self, key: &[u8]) -> Option<Stamp> {
        Some(self.inspect(key).ok()??.1)
    }

    /// Sets or removes the bytes under a key of any space.
    #[inline]
    pub(super) fn store(&mut self, key: &[u8], value: Value<'_>) {
        self.batch_bytes += buffer::cost(key, value);
        self.reader.pending.push(key, value);
        if value.is_some() {
            self.reader.gaps.get_mut().fill(key);
        }
    }

    /// Adds the changes to the reserved rows, right before the commit.
    pub(super) fn store_reserved(&mut self, rows: &[RowChange]) {
        for row in rows {
            Space::Reserved.with_key(row.key(), |key| self.reader.pending.push(key, row.value()));
        }
    }

    /// Gives all later writes revisions, unless the shard does that already.
    pub(super) fn start_revisions(&mut self, entry: Apply<'_>) -> Result<(), Refusal> {
        if !self.metadata().has_revisions() {
            let head = Head::first(entry, metadata::now_ms()?);
            *self.head_mut() = head;
        }
        Ok(())
    }

    /// Returns the revision of the current command's writes.
    fn revision(&mut self) -> u64 {
        if self.metadata().has_revisions() && !mem::replace(&mut self.has_revision, true) {
            // Revisions are fencing tokens, so they must exceed those that a rollback has undone.
            let head = self.head_mut();
            head.revision =
                head.revision.saturating_add(1).max(coracle_shard::services::effects::history().0);
        }
        self.metadata().head.revision
    }

    /// Gives the next write a new revision.
    pub(super) fn end_revision(&mut self) {
        self.has_revision = false;
    }

    pub(super) fn head_mut(&mut self) -> &mut Head {
        self.has_new_head = true;
        &mut self.reader.metadata.get_or_insert_default().head
    }

    /// Changes the range that the shard owns, or those that are watched.
    pub(super) fn set_ranges(&mut self, change: impl FnOnce(&mut Metadata)) {
        change(self.reader.metadata.get_or_insert_default());
        self.store(&Metadata::ranges_key(), Some(&self.metadata().encode_ranges()));
    }

    /// Reads the metadata from the keys.
    pub(super) fn load_metadata(&mut self) -> Result<(), StorageError> {
        let (head, ranges) = (self.stored(&Head::key())?, self.stored(&Metadata::ranges_key())?);
        self.has_new_head = false;
        self.reader.metadata =
            Metadata::decode(head.as_deref(), ranges.as_deref()).map_err(|_| {
                let path = self.shard().map(|it| it.database.path.clone()).unwrap_or_default();
                StorageError::failed(&path, "this release cannot read a shard's metadata")
            })?;
        Ok(())
    }

    /// Runs `code`, which does not see failed reads. Such a read is the error even if `code` panics
    /// over the missing key.
    pub(super) fn guard<T>(
        &mut self,
        code: impl FnOnce(&mut Self) -> T,
    ) -> Result<T, MachineError> {
        let outcome = panic::catch_unwind(AssertUnwindSafe(|| code(self)));
        self.settle(Ok(()))?;
        outcome.map_err(|payload| panic::resume_unwind(payload))
    }

    /// Runs `entry` for each of `versions` until one fails, and then undoes all their writes.
    pub(super) fn try_out(
        &mut self,
        mut versions: impl Iterator<Item = u32>,
        entry: impl Fn(u32, &mut Self) -> Result<(), String>,
    ) -> Result<Result<(), String>, StorageError> {
        let batch_bytes = self.batch_bytes;
        let result = versions.try_for_each(|version| {
            (self.bytes, self.has_revision) = (0, false);
            entry(version, self)
        });
        self.roll_back();
        self.batch_bytes = batch_bytes;
        if self.pending.is_empty() {
            // No commit follows that would free the memory.
            self.take_pending();
        }
        self.settle(Ok(()))?;
        self.load_metadata().map(|()| result)
    }

    /// Starts the next entry.
    pub(super) fn begin(&mut self) {
        (self.bytes, self.has_revision, self.earlier_writes) = (0, false, self.pending.len());
    }

    /// Ends the entry of a logic.
    pub(super) fn end(&mut self) {
        if mem::take(&mut self.has_new_head) {
            self.store(&Head::key(), Some(&self.metadata().head.encode()));
        }
    }

    /// Returns true if the writes since the last commit are as large as those of one entry may be.
    pub(super) fn is_full(&self) -> bool {
        self.batch_bytes >= TRANSACTION_BYTES_MAX
    }

    /// Returns a digest of the current entry's writes, regardless of their order.
    pub(super) fn digest(&self) -> Digest {
        let of_write = |(key, _)| match self.pending.get(key).flatten() {
            Some(value) => Digest::of(key).and(value),
            None => Digest::of(key),
        };
        self.pending.after(self.earlier_writes).map(of_write).sum()
    }

    /// Undoes the writes of the current entry.
    pub(super) fn roll_back(&mut self) {
        let (pending, gaps) = (&mut self.reader.pending, self.reader.gaps.get_mut());
        // The entry may have scanned past keys that it had removed. In descending order, they
        // leave both ends of a gap intact.
        let keys = pending.after(self.earlier_writes).map(|(key, _)| key);
        let passed = BTreeSet::from_iter(keys.filter(|key| gaps.around(key).is_some()));
        for key in passed.into_iter().rev() {
            gaps.fill(key);
        }
        pending.truncate(self.earlier_writes, |_| {});
    }

    /// Forgets the uncommitted writes and all that was read, because the shard's keys are replaced.
    pub(super) fn clear(&mut self) {
        self.take_pending();
        self.reader.gaps.take();
        (self.reader.metadata, self.has_new_head) = (None, false);
    }

    /// Adds the pending writes to the shard, atomically, and returns their generation.
    pub(super) fn commit(&mut self) -> Result<u64, StorageError> {
        let writes = self.take_pending();
        match &self.committed {
            Committed::Stored(shard) => shard.write(writes),
            Committed::InMemory(buffers) => {
                buffers.lock().commit(&writes, |_, _| {});
                Ok(1)
            }
        }
    }

    fn take_pending(&mut self) -> Writes {
        (self.bytes, self.batch_bytes, self.earlier_writes) = (0, 0, 0);
        mem::take(&mut self.reader.pending)
    }
}

impl Deref for Transaction {
    type Target = Reader;

    fn deref(&self) -> &Reader {
        &self.reader
    }
}
