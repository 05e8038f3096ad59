//! [`Shard`]: one shard's keys, in its buffers and in the tree.

use std::ops::Range;
use std::sync::Arc;

use lsm_tree::{KvPair, Slice};

use super::buffer::{Buffers, Writes};
use super::database::Database;
use super::error::StorageError;
use super::keys::{from_tree, in_tree, range_in_tree};
use crate::ShardId;

/// Reads and writes keys that were made by [`Space`](super::keys::Space).
#[derive(Clone)]
pub(super) struct Shard {
    pub id: ShardId,
    pub database: Arc<Database>,
    buffers: Arc<Buffers>,
}

impl Shard {
    pub fn new(database: Arc<Database>, id: ShardId) -> Self {
        Self { id, buffers: database.buffers(id), database }
    }

    pub fn get(&self, key: &Slice) -> Result<Option<Slice>, StorageError> {
        self.buffers.get(key).map_or_else(|| self.database.get(&in_tree(self.id, key)), Ok)
    }

    /// Returns the pairs in `range`, in ascending order.
    pub fn range<'a>(
        &'a self,
        range: &Range<Slice>,
    ) -> impl Iterator<Item = Result<KvPair, StorageError>> + use<'a> {
        let stored = range_in_tree(self.id, range);
        let strip = |(key, value): KvPair| (Slice::from(from_tree(&key)), value);
        self.buffers.over(range, move || self.database.range(stored).map(move |it| it.map(strip)))
    }

    /// Stores `writes` atomically, and returns their generation.
    pub fn write(&self, writes: Writes) -> Result<u64, StorageError> {
        self.database.write(self.id, &self.buffers, writes)
    }
}
