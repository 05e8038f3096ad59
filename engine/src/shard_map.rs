//! [`ShardMap`]: a map that is indexed by shard id.

use std::collections::BTreeMap;

use crate::ShardId;
use crate::prefetch::prefetch;

const PAGE_SHARDS: u32 = 128;

/// An ordered map for the shards of a core. The ids of its fixed shards are contiguous. They use
/// pages rather than one vector, because ids also come from disk, and a large id must not cause a
/// large allocation.
#[derive(Clone, Debug)]
pub(crate) struct ShardMap<T> {
    pages: BTreeMap<u32, Vec<Option<T>>>,
    /// The shards that are not fixed, whose ids are sparse.
    created: BTreeMap<ShardId, Option<T>>,
}

impl<T> Default for ShardMap<T> {
    fn default() -> Self {
        Self { pages: BTreeMap::new(), created: BTreeMap::new() }
    }
}

fn locate(shard: ShardId) -> (u32, usize) {
    (shard.0 / PAGE_SHARDS, (shard.0 % PAGE_SHARDS) as usize)
}

impl<T> ShardMap<T> {
    pub(crate) fn get(&self, shard: ShardId) -> Option<&T> {
        if !shard.is_fixed() {
            return self.created.get(&shard)?.as_ref();
        }
        let (page, at) = locate(shard);
        self.pages.get(&page)?.get(at)?.as_ref()
    }

    /// Prefetches a shard's slot into the CPU cache.
    pub(crate) fn prefetch(&self, shard: ShardId) {
        let (page, at) = locate(shard);
        self.pages.get(&page).and_then(|page| page.get(at)).into_iter().for_each(prefetch);
    }

    pub(crate) fn get_mut(&mut self, shard: ShardId) -> Option<&mut T> {
        if !shard.is_fixed() {
            return self.created.get_mut(&shard)?.as_mut();
        }
        let (page, at) = locate(shard);
        self.pages.get_mut(&page)?.get_mut(at)?.as_mut()
    }

    pub(crate) fn remove(&mut self, shard: ShardId) -> Option<T> {
        if !shard.is_fixed() {
            return self.created.remove(&shard)?;
        }
        let (page, at) = locate(shard);
        self.pages.get_mut(&page)?.get_mut(at)?.take()
    }

    /// Returns a shard's slot, for inserting its value.
    pub(crate) fn slot(&mut self, shard: ShardId) -> &mut Option<T> {
        if !shard.is_fixed() {
            return self.created.entry(shard).or_default();
        }
        let (page, at) = locate(shard);
        let page = self.pages.entry(page).or_default();
        if page.len() <= at {
            page.resize_with((at + 1).next_power_of_two(), || None);
        }
        &mut page[at]
    }

    /// Iterates over the values in order of shard id.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (ShardId, &T)> {
        let fixed = self.pages.iter().flat_map(|(page, slots)| {
            let ids = (page * PAGE_SHARDS..=u32::MAX).map(ShardId);
            ids.zip(slots).filter_map(|(id, slot)| Some((id, slot.as_ref()?)))
        });
        fixed.chain(self.created.iter().filter_map(|(id, slot)| Some((*id, slot.as_ref()?))))
    }

    pub(crate) fn values_mut(&mut self) -> impl Iterator<Item = &mut T> {
        self.pages.values_mut().flatten().chain(self.created.values_mut()).flatten()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn it_behaves_like_a_tree(
            changes in prop::collection::vec((prop_oneof![0..300_u32, Just(u32::MAX)], any::<Option<u8>>()), 0..200),
        ) {
            let (mut map, mut tree) = (ShardMap::default(), BTreeMap::new());
            for (id, value) in changes {
                let shard = ShardId(id);
                prop_assert_eq!(map.get(shard), tree.get(&shard));
                prop_assert_eq!(map.get_mut(shard).copied(), tree.remove(&shard));
                match value {
                    Some(_) => *map.slot(shard) = value,
                    None => drop(map.remove(shard)),
                }
                tree.extend(value.map(|value| (shard, value)));
            }
            prop_assert!(map.iter().eq(tree.iter().map(|(id, value)| (*id, value))));
            prop_assert!(map.values_mut().eq(tree.values_mut()));
        }
    }
}
