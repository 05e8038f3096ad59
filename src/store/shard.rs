//! [`Shard`]: one shard's keys, in its buffers and in the tree.

use std::iter;
use std::ops::Range;
use std::sync::Arc;

use lsm_tree::{KvPair, Slice};

use super::buffer::{Buffers, Item, Writes};
use super::database::Database;
use super::error::StorageError;
use super::gaps::Gaps;
use super::keys::{from_tree, in_tree, range_in_tree};
use super::limits::GAP_KEYS_MIN;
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

    /// Returns the pairs in `range`, in ascending order, up to the first error. The shard must not be
    /// written to meanwhile.
    pub fn range<'a>(
        &'a self,
        range: &Range<Slice>,
    ) -> impl Iterator<Item = Result<KvPair, StorageError>> + use<'a> {
        live_pairs(&self.buffers, range, |range| self.items(range))
    }

    /// Like [`range`](Self::range), but includes the deleted keys.
    pub fn items<'a>(
        &'a self,
        range: &Range<Slice>,
    ) -> impl Iterator<Item = Result<Item, StorageError>> + use<'a> {
        let stored = range_in_tree(self.id, range);
        let strip = |(key, value): Item| (Slice::from(from_tree(&key)), value);
        self.buffers.over(range, move || self.database.range(stored).map(move |it| it.map(strip)))
    }

    /// Stores `writes` atomically, and returns their generation.
    pub fn write(&self, writes: Writes) -> Result<u64, StorageError> {
        self.database.write(self.id, &self.buffers, writes)
    }

    /// Removes the tables that lie wholly in `range`. This may uncover older values in the range.
    pub fn drop_tables(&self, range: &Range<Slice>) -> Result<(), StorageError> {
        *self.buffers.gaps() = Gaps::default();
        self.database.drop_tables(range_in_tree(self.id, range))
    }
}

/// Returns the live pairs among the items that `seek` finds. Skips known gaps, and records new ones.
pub(super) fn live_pairs<'a, E, I, F>(
    buffers: &'a Buffers,
    range: &Range<Slice>,
    seek: F,
) -> impl Iterator<Item = Result<KvPair, E>> + use<'a, E, I, F>
where
    I: Iterator<Item = Result<Item, E>>,
    F: Fn(&Range<Slice>) -> I,
{
    let (mut items, end) = (Some(seek(range)), range.end.clone());
    iter::from_fn(move || {
        let (mut passed, mut deleted) = (None::<Range<Slice>>, 0);
        let pair = loop {
            let key = match items.as_mut().and_then(Iterator::next) {
                Some(Ok((key, None))) => key,
                Some(Ok((key, Some(value)))) => break Some(Ok((key, value))),
                Some(Err(error)) => {
                    // Later items would lack the keys of the table that failed.
                    items = None;
                    return Some(Err(error));
                }
                None => break None,
            };
            let start = passed.take().map_or_else(|| key.clone(), |passed| passed.start);
            let gap = buffers.gaps().around(&key);
            if let Some(gap) = gap {
                items = (gap.end < end).then(|| seek(&(gap.end.clone()..end.clone())));
                (passed, deleted) = (Some(start..gap.end), GAP_KEYS_MIN);
            } else {
                (passed, deleted) = (Some(start..key), deleted + 1);
            }
        };
        if let Some(passed) = passed.filter(|_| deleted >= GAP_KEYS_MIN) {
            buffers.gaps().add(passed);
        }
        pair
    })
}
