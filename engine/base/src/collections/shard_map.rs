//! [`ShardMap`]: a map that is indexed by shard id.

use rustc_hash::FxHashMap;

use crate::ids::ShardId;
use crate::limits::QUEUE_KEPT;

/// A map for the fixed and created shards of a core, with look-ups in constant time.
#[derive(Clone, Debug)]
pub struct ShardMap<T> {
    entries: Vec<(ShardId, T)>,
    /// The position of each entry. It is never iterated, so its order has no effect.
    positions: FxHashMap<ShardId, u32>,
}

/// Where a shard was last found in a [`ShardMap`]. An outdated slot only costs a look-up.
#[derive(Clone, Copy, Debug, Default)]
pub struct Slot(u32);

impl<T> Default for ShardMap<T> {
    fn default() -> Self {
        Self { entries: Vec::new(), positions: FxHashMap::default() }
    }
}

impl<T> ShardMap<T> {
    /// Returns the number of shards in the map.
    pub fn len(&self) -> usize {
        self.entries.len()
    }

    /// Returns true if the map has no shard.
    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// Returns the value of `shard`.
    #[inline]
    pub fn get(&self, shard: ShardId) -> Option<&T> {
        self.positions.get(&shard).map(|at| &self.entries[*at as usize].1)
    }

    /// Returns the value of `shard`, for changing it.
    #[inline]
    pub fn get_mut(&mut self, shard: ShardId) -> Option<&mut T> {
        self.positions.get(&shard).map(|at| &mut self.entries[*at as usize].1)
    }

    /// Returns the value of `shard`, after inserting the default if it has none.
    pub fn get_or_default(&mut self, shard: ShardId) -> &mut T
    where
        T: Default,
    {
        self.resolve(shard, &mut Slot::default())
    }

    /// Like [`ShardMap::get_or_default`], but tries `slot` first, and updates it.
    #[inline]
    pub fn resolve(&mut self, shard: ShardId, slot: &mut Slot) -> &mut T
    where
        T: Default,
    {
        if self.entries.get(slot.0 as usize).is_none_or(|(found, _)| *found != shard) {
            *slot = self.find_or_insert(shard);
        }
        &mut self.entries[slot.0 as usize].1
    }

    #[inline(never)]
    fn find_or_insert(&mut self, shard: ShardId) -> Slot
    where
        T: Default,
    {
        Slot(*self.positions.entry(shard).or_insert_with(|| {
            self.entries.push((shard, T::default()));
            self.entries.len() as u32 - 1
        }))
    }

    /// Removes the value of `shard` and returns it.
    pub fn remove(&mut self, shard: ShardId) -> Option<T> {
        let at = self.positions.remove(&shard)?;
        let (_, value) = self.entries.swap_remove(at as usize);
        if let Some((moved, _)) = self.entries.get(at as usize) {
            self.positions.insert(*moved, at);
        }
        if self.entries.capacity() > 4 * self.len().max(QUEUE_KEPT) {
            self.entries.shrink_to(2 * self.len());
            self.positions.shrink_to(2 * self.len());
        }
        Some(value)
    }

    /// Iterates in order of shard id. This takes linear time if the shards were added in about that order.
    pub fn iter(&self) -> impl Iterator<Item = (ShardId, &T)> {
        let mut all: Vec<_> = self.unordered().collect();
        all.sort_by_key(|(shard, _)| *shard);
        all.into_iter()
    }

    /// Iterates over the shards and their values, in no particular order.
    pub fn unordered(&self) -> impl Iterator<Item = (ShardId, &T)> {
        self.entries.iter().map(|(shard, value)| (*shard, value))
    }

    /// Iterates in any order.
    pub fn values_mut(&mut self) -> impl Iterator<Item = &mut T> {
        self.entries.iter_mut().map(|(_, value)| value)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn it_behaves_like_a_tree(
            changes in prop::collection::vec((prop_oneof![0..300_u32, Just(u32::MAX)], any::<Option<u8>>()), 0..200),
        ) {
            let (mut map, mut tree) = (ShardMap::default(), BTreeMap::new());
            let mut slot = Slot::default();
            for (id, value) in changes {
                let shard = ShardId(id);
                prop_assert_eq!(map.get(shard), tree.get(&shard));
                prop_assert_eq!(map.get_mut(shard).copied(), tree.remove(&shard));
                match value {
                    Some(value) => *map.resolve(shard, &mut slot) = value,
                    None => drop(map.remove(shard)),
                }
                tree.extend(value.map(|value| (shard, value)));
            }
            prop_assert!(map.iter().eq(tree.iter().map(|(id, value)| (*id, value))));
            prop_assert_eq!(map.values_mut().count(), tree.len());
        }
    }
}
