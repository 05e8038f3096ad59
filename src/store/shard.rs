//! [`ShardKeys`]: one shard's keys, in its buffers and in the tree.

use std::iter;
use std::ops::Range;
use std::sync::Arc;

use lsm_tree::{KvPair, Slice};

use super::buffer::{Buffers, Item, Writes};
use super::database::Database;
use super::error::StorageError;
use super::gaps::Gaps;
use super::keys::{Order, in_tree, range_in_tree, shared_from_tree};
use super::limits::GAP_KEYS_MIN;
use super::values::Owner;
use crate::ShardId;

/// Reads and writes keys that were made by [`Space`](super::keys::Space).
#[derive(Clone)]
pub(super) struct ShardKeys {
    pub id: ShardId,
    pub database: Arc<Database>,
    buffers: Arc<Buffers>,
}

impl ShardKeys {
    pub fn new(database: Arc<Database>, id: ShardId) -> Self {
        Self { id, buffers: database.buffers(id), database }
    }

    pub fn get(&self, key: &Slice) -> Result<Option<Slice>, StorageError> {
        let (values, mut owner) = (&self.database.values, self.buffers.cached());
        if let Some(known) = values.get(&owner, key).map(Some).or_else(|| self.buffers.get(key)) {
            return Ok(known);
        }
        let stored = self.database.get(&in_tree(self.id, key))?;
        Ok(stored.inspect(|value| values.add(&mut owner, key, value)))
    }

    /// Returns the pairs in `range`, in ascending order, up to the first error. The shard must not be
    /// written to meanwhile.
    pub fn range<'a>(
        &'a self,
        range: &Range<Slice>,
    ) -> impl Iterator<Item = Result<KvPair, StorageError>> + use<'a> {
        self.pairs(range, Order::Ascending)
    }

    /// Like [`range`](Self::range), in either order.
    pub fn pairs<'a>(
        &'a self,
        range: &Range<Slice>,
        order: Order,
    ) -> impl Iterator<Item = Result<KvPair, StorageError>> + use<'a> {
        live_pairs(&self.buffers, range, order, move |range| self.items(range, order))
    }

    /// Like [`pairs`](Self::pairs), but includes the deleted keys.
    pub fn items<'a>(
        &'a self,
        range: &Range<Slice>,
        order: Order,
    ) -> impl Iterator<Item = Result<Item, StorageError>> + use<'a> {
        let stored = range_in_tree(self.id, range);
        self.buffers.over(range, order, move || {
            let mut items = self.database.range(stored);
            let strip = |(key, value): Item| (shared_from_tree(key), value);
            iter::from_fn(move || Some(order.next(&mut items)?.map(strip)))
        })
    }

    /// Stores `writes` atomically, and returns their generation.
    pub fn write(&self, writes: Writes) -> Result<u64, StorageError> {
        self.database.write(self.id, &self.buffers, writes)
    }

    /// Must be called if keys change without a write.
    pub fn forget_reads(&self) {
        *self.buffers.cached() = Owner::default();
        *self.buffers.gaps() = Gaps::default();
    }

    /// Removes the tables that lie wholly in `range`. This may uncover older values in the range.
    pub fn drop_tables(&self, range: &Range<Slice>) -> Result<(), StorageError> {
        self.forget_reads();
        self.database.drop_tables(range_in_tree(self.id, range))
    }
}

/// Returns the live pairs among the items that `seek` finds. Skips known gaps, and records new ones.
pub(super) fn live_pairs<'a, E, I, F>(
    buffers: &'a Buffers,
    range: &Range<Slice>,
    order: Order,
    seek: F,
) -> impl Iterator<Item = Result<KvPair, E>> + use<'a, E, I, F>
where
    I: Iterator<Item = Result<Item, E>>,
    F: Fn(&Range<Slice>) -> I,
{
    let (mut items, range) = (Some(seek(range)), range.clone());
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
            let gap = buffers.gaps().around(&key);
            if let Some(gap) = &gap {
                let rest = match order {
                    Order::Ascending => gap.end.clone()..range.end.clone(),
                    Order::Descending => range.start.clone()..gap.start.clone(),
                };
                items = (!rest.is_empty()).then(|| seek(&rest));
            }
            deleted += if gap.is_some() { GAP_KEYS_MIN } else { 1 };
            let step = gap.unwrap_or_else(|| key.clone()..key);
            passed = Some(match (passed, order) {
                (None, _) => step,
                (Some(passed), Order::Ascending) => passed.start..step.end,
                (Some(passed), Order::Descending) => step.start..passed.end,
            });
        };
        if let Some(passed) = passed.filter(|_| deleted >= GAP_KEYS_MIN) {
            // A key from the tree may keep its whole block in memory.
            buffers.gaps().add(Slice::new(&passed.start)..Slice::new(&passed.end));
        }
        pair
    })
}
