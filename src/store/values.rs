//! [`ValueCache`]: the values of the keys that are read most often.
//!
//! The cache of blocks spends a whole block on each popular key, and loses it at every compaction.
//! This one holds a value until its key is written. It takes only a value that is read twice, because
//! commands replace most of the rows that they read.

use std::num::NonZeroU64;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use foldhash::quality::RandomState;
use lsm_tree::Slice;
use quick_cache::sync::{Cache, DefaultLifecycle};
use quick_cache::{Equivalent, Weighter};
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use super::limits::{CACHED_PAIR_BYTES_MAX, CACHED_PAIR_OVERHEAD_BYTES};
use super::seen::Seen;

/// All shards of a tree share one cache.
pub(super) struct ValueCache {
    values: Cache<Key, Slice, Size, RandomState>,
    seen: Seen,
    owners: AtomicU64,
}

/// Identifies the cached values of a shard, once it has any. Resetting it discards them.
#[derive(Default)]
pub(super) struct Owner(Option<NonZeroU64>);

type Key = (NonZeroU64, Slice);

#[derive(Hash)]
struct BorrowedKey<'a>(NonZeroU64, &'a [u8]);

impl Equivalent<Key> for BorrowedKey<'_> {
    fn equivalent(&self, (owner, key): &Key) -> bool {
        self.0 == *owner && *self.1 == **key
    }
}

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
        let values =
            Cache::with(pairs, bytes, Size, RandomState::default(), DefaultLifecycle::default());
        Self { values, seen: Seen::new(2 * pairs as u64), owners: AtomicU64::new(0) }
    }

    pub fn bytes(&self) -> u64 {
        self.values.weight()
    }

    pub fn get(&self, owner: &Owner, key: &[u8]) -> Option<Slice> {
        self.values.get(&BorrowedKey(owner.0?, key))
    }

    /// Unlike [`get`](Self::get), this does not count as a use.
    pub fn has(&self, owner: &Owner, key: &[u8]) -> bool {
        owner.0.is_some_and(|owner| self.values.contains_key(&BorrowedKey(owner, key)))
    }

    /// Notes that a pair was read from the tables. Returns true if it is worth [adding](Self::add).
    pub fn admits(&self, key: &[u8], value: &[u8]) -> bool {
        key.len() + value.len() <= CACHED_PAIR_BYTES_MAX
            && self.seen.is_repeated(xxh3_64_with_seed(value, xxh3_64(key)))
    }

    /// Keeps a copy of a pair. The original may hold a whole block in memory.
    pub fn add(&self, owner: &mut Owner, key: &[u8], value: &[u8]) {
        let next = || NonZeroU64::MIN.saturating_add(self.owners.fetch_add(1, Relaxed));
        self.values.insert((*owner.0.get_or_insert_with(next), key.into()), value.into());
    }

    #[inline]
    pub fn remove(&self, owner: &Owner, key: &[u8]) {
        if let Some(owner) = owner.0 {
            self.values.remove(&BorrowedKey(owner, key));
        }
    }
}
