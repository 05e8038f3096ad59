//! [`ValueCache`]: the values of the keys that are read most often.
//!
//! The cache of blocks spends a whole block on each popular key, and loses it at every compaction.
//! This one holds a value until its key is written.

use std::num::NonZeroU64;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use lsm_tree::Slice;
use quick_cache::Weighter;
use quick_cache::sync::Cache;

use super::limits::{CACHED_PAIR_BYTES_MAX, CACHED_PAIR_OVERHEAD_BYTES};

/// All shards of a tree share one cache.
pub(super) struct ValueCache {
    values: Cache<Key, Slice, Size>,
    owners: AtomicU64,
}

/// Identifies the cached values of a shard, once it has any. Resetting it discards them.
#[derive(Default)]
pub(super) struct Owner(Option<NonZeroU64>);

type Key = (NonZeroU64, Slice);

#[derive(Clone)]
struct Size;

impl Weighter<Key, Slice> for Size {
    fn weight(&self, (_, key): &Key, value: &Slice) -> u64 {
        (key.len() + value.len() + CACHED_PAIR_OVERHEAD_BYTES) as u64
    }
}

impl ValueCache {
    pub fn new(bytes: u64) -> Self {
        let pairs = bytes as usize / (2 * CACHED_PAIR_OVERHEAD_BYTES);
        Self { values: Cache::with_weighter(pairs, bytes, Size), owners: AtomicU64::new(0) }
    }

    pub fn bytes(&self) -> u64 {
        self.values.weight()
    }

    pub fn get(&self, owner: &Owner, key: &Slice) -> Option<Slice> {
        self.values.get(&(owner.0?, key.clone()))
    }

    /// Keeps a copy of a small pair. The original may hold a whole block in memory.
    pub fn add(&self, owner: &mut Owner, key: &[u8], value: &[u8]) {
        if key.len() + value.len() <= CACHED_PAIR_BYTES_MAX {
            let next = || NonZeroU64::MIN.saturating_add(self.owners.fetch_add(1, Relaxed));
            self.values.insert((*owner.0.get_or_insert_with(next), key.into()), value.into());
        }
    }

    pub fn remove(&self, owner: &Owner, keys: impl Iterator<Item = Slice>) {
        if let Some(owner) = owner.0 {
            keys.for_each(|key| drop(self.values.remove(&(owner, key))));
        }
    }
}
