//! [`ShardKeys`]: one shard's keys, in its buffers and in the tree.

use std::ops::Range;
use std::sync::Arc;
use std::{iter, mem};

use coracle_base::ShardId;
use coracle_tables::row_map::Order;
use lsm_tree::{KvPair, Slice};

use super::buffer::{Buffers, Item, Writes};
use super::database::Database;
use super::error::StorageError;
use super::keys::{range_in_tree, shared_from_tree, with_in_tree};
use super::recent_ids;
use super::tables::Tables;
use super::values::Owner;

/// Reads and writes keys that were made by [`Space`](super::keys::Space).
#[derive(Clone)]
pub(super) struct ShardKeys {
    pub id: ShardId,
    pub database: Arc<Database>,
    pub buffers: Arc<Buffers>,
}

impl ShardKeys {
    pub fn new(database: Arc<Database>, id: ShardId) -> Self {
        Self { id, buffers: database.buffers(id), database }
    }

    /// Passes the value of `key` to `take`, which runs under the lock of the buffers.
    #[inline]
    pub fn read<T>(
        &self,
        key: &[u8],
        take: impl FnOnce(&[u8]) -> T,
    ) -> Result<Option<T>, StorageError> {
        let (values, mut buffers) = (&self.database.values, self.buffers.lock());
        if let Some(cached) = values.get(&buffers.cached, key) {
            return Ok(Some(take(&cached)));
        } else if let Some(written) = buffers.get(key) {
            return Ok(written.map(take));
        }
        // The end of a generation must not wait for the disk.
        drop(buffers);
        let stored = with_in_tree(self.id, key, |key| self.database.get(key))?;
        if let Some(value) = stored.as_ref().filter(|value| values.admits(key, value)) {
            values.add(&mut self.buffers.lock().cached, key, value);
        }
        Ok(stored.as_deref().map(take))
    }

    /// Like [`read`](Self::read), for a key that is seldom read twice, or that is probably missing. It neither
    /// searches the caches nor takes room in them.
    pub fn read_once<T>(
        &self,
        key: &[u8],
        take: impl FnOnce(&[u8]) -> T,
    ) -> Result<Option<T>, StorageError> {
        let tree = &self.database;
        let search = |tables: &Tables| with_in_tree(self.id, key, |key| tree.get_in(tables, key));
        if let Some(id) = key.strip_prefix(&recent_ids::PREFIX)
            && let Some(stored) = tree.recent_ids.narrow(self.id, id, search)
        {
            return Ok(stored?.as_deref().map(take));
        } else if let Some(written) = self.buffers.lock().unflushed(key) {
            return Ok(written.map(take));
        }
        Ok(with_in_tree(self.id, key, |key| self.database.get(key))?.as_deref().map(take))
    }

    #[cfg(test)]
    pub fn get(&self, key: &[u8]) -> Result<Option<Slice>, StorageError> {
        self.read(key, Slice::new)
    }

    pub fn unflushed_bytes(&self) -> u64 {
        self.buffers.lock().unflushed_bytes() as u64
    }

    /// Returns true if reading `key` needs no table.
    pub fn is_in_memory(&self, key: &[u8]) -> bool {
        let mut buffers = self.buffers.lock();
        self.database.values.has(&buffers.cached, key) || buffers.get(key).is_some()
    }

    /// Returns the pairs in `range`, in ascending order, up to the first error. The shard must not be
    /// written to meanwhile.
    pub fn range<'a>(
        &'a self,
        range: &Range<Slice>,
    ) -> impl Iterator<Item = Result<KvPair, StorageError>> + use<'a> {
        let mut has_failed = false;
        let items = self.items(range, Order::Ascending);
        items
            .take_while(move |item| !mem::replace(&mut has_failed, item.is_err()))
            .filter_map(|item| item.map(|(key, value)| Some((key, value?))).transpose())
    }

    /// Like [`range`](Self::range), in either order and with the deleted keys. Stop at the first error.
    pub fn items<'a>(
        &'a self,
        range: &Range<Slice>,
        order: Order,
    ) -> impl Iterator<Item = Result<Item, StorageError>> + use<'a> {
        let keys = range.clone();
        self.buffers.over(range, order, move || self.flushed_items(&keys, order))
    }

    /// Like [`items`](Self::items), without the buffers.
    pub fn flushed_items<'a>(
        &'a self,
        range: &Range<Slice>,
        order: Order,
    ) -> impl Iterator<Item = Result<Item, StorageError>> + use<'a> {
        let mut items = self.database.range(range_in_tree(self.id, range));
        let strip = |(key, value): Item| (shared_from_tree(key), value);
        iter::from_fn(move || Some(order.next(&mut items)?.map(strip)))
    }

    /// Stores `writes` atomically, and returns their generation.
    pub fn write(&self, writes: Writes) -> Result<u64, StorageError> {
        self.database.write(self.id, &self.buffers, &writes)
    }

    /// Must be called if keys change without a write.
    pub fn forget_reads(&self) {
        let buffers = &mut *self.buffers.lock();
        (buffers.cached, buffers.flushed) = (Owner::default(), None);
    }

    /// Removes the tables that lie wholly in `range`. This may uncover older values in the range.
    pub fn drop_tables(&self, range: &Range<Slice>) -> Result<(), StorageError> {
        self.forget_reads();
        self.database.drop_tables(range_in_tree(self.id, range))
    }
}
