//! [`RecentIds`]: a filter of the request ids that a tree has written lately.
//!
//! Nearly every id is new. Without this filter, finding that out would wait for memory in both buffers and
//! in each run of level 0.
//!
//! Ids are added to the newer of two *epochs*, after they are written. When that is full, the older one is
//! dropped. Together they *cover* the buffers, and the tables that were flushed from the older one's first
//! generation on. All other tables, such as those of compactions, are searched as usual.

use std::collections::VecDeque;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex, OnceLock};

use arc_swap::ArcSwap;
use coracle_base::ShardId;
use coracle_shard::machine::durable::ID_ROWS;
use lsm_tree::TableId;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::keys::Space;
use super::limits::{COVERED_TABLES_MAX, ID_FILTER_BITS};
use super::tables::Tables;
use super::tree::lock;

/// The start of the keys of ids in a shard.
pub(super) const PREFIX: [u8; 2] = [Space::Reserved as u8, ID_ROWS];

/// The number of bits that an id sets.
const BITS_PER_ID: u32 = 5;

pub(super) struct RecentIds {
    /// The size of an epoch's filter.
    words: usize,
    coverage: Mutex<Coverage>,
    published: ArcSwap<Published>,
}

#[derive(Default)]
struct Coverage {
    /// The older one is first.
    epochs: [Arc<Epoch>; 2],
    /// The tables of the latest flushes, with their generations. Forgetting one is always safe.
    flushed: VecDeque<(TableId, u64)>,
}

#[derive(Default)]
struct Published {
    epochs: [Arc<Epoch>; 2],
    uncovered: Tables,
}

#[derive(Default)]
struct Epoch {
    /// The ids of this and all later generations are in this epoch or in a later one.
    first_generation: u64,
    /// A Bloom filter of the ids, which is allocated for the first one. Each id uses one word, so that a lookup
    /// waits for memory once.
    filter: OnceLock<Box<[AtomicU64]>>,
    ids: AtomicU64,
}

impl RecentIds {
    /// Creates a filter that takes up to `bytes`.
    pub fn new(bytes: u64) -> Self {
        let (words, coverage) = ((bytes / 16).clamp(1, u32::MAX.into()), Coverage::default());
        let published = Published { epochs: coverage.epochs.clone(), ..Published::default() };
        let published = ArcSwap::from_pointee(published);
        Self { words: words as usize, coverage: coverage.into(), published }
    }

    /// Adds `ids`, which `shard` has just set or deleted.
    pub fn add<'a>(&self, shard: ShardId, ids: impl Iterator<Item = &'a [u8]>) {
        let mut ids = ids.peekable();
        if ids.peek().is_none() {
            return;
        }
        let newer = &self.published.load().epochs[1];
        let filter = newer.filter.get_or_init(|| (0..self.words).map(|_| 0.into()).collect());
        let is_new = |id: &&[u8]| {
            let (word, bits) = self.place(shard, id);
            filter[word].fetch_or(bits, Relaxed) & bits != bits
        };
        newer.ids.fetch_add(ids.filter(is_new).count() as u64, Relaxed);
    }

    /// Passes the only tables that can have `id` to `search`. Returns `None` if it may be anywhere.
    pub fn narrow<T>(
        &self,
        shard: ShardId,
        id: &[u8],
        search: impl FnOnce(&Tables) -> T,
    ) -> Option<T> {
        let ((word, bits), published) = (self.place(shard, id), self.published.load());
        let mut filters = published.epochs.iter().filter_map(|it| it.filter.get());
        let may_be_recent = filters.any(|it| it[word].load(Relaxed) & bits == bits);
        (!may_be_recent).then(|| search(&published.uncovered))
    }

    /// Records that `generation` is now in `tables`. The next one must still be active.
    pub fn note_flush(&self, generation: u64, tables: Vec<TableId>) {
        let Coverage { epochs, flushed } = &mut *lock(&self.coverage);
        flushed.extend(tables.into_iter().map(|table| (table, generation)));
        flushed.drain(..flushed.len().saturating_sub(COVERED_TABLES_MAX));
        if epochs[1].ids.load(Relaxed) * ID_FILTER_BITS >= 64 * self.words as u64 {
            let next = Epoch { first_generation: generation + 2, ..Epoch::default() };
            *epochs = [Arc::clone(&epochs[1]), Arc::new(next)];
        }
    }

    /// Shows the current epochs to readers and writers, with the tree's current `tables`.
    pub fn publish(&self, tables: &Tables) {
        let Coverage { epochs, flushed } = &*lock(&self.coverage);
        let is_covered =
            |id| flushed.iter().any(|it| it.0 == id && it.1 >= epochs[0].first_generation);
        let uncovered = tables.filter(|table| !is_covered(table.id()));
        self.published.store(Arc::new(Published { epochs: epochs.clone(), uncovered }));
    }

    /// Returns the word of an id, and its bits there.
    fn place(&self, shard: ShardId, id: &[u8]) -> (usize, u64) {
        let hash = xxh3_64_with_seed(id, shard.0.into());
        let bits = (0..BITS_PER_ID).fold(0, |bits, n| bits | 1 << (hash >> (6 * n) & 63));
        ((((hash >> 32) * self.words as u64) >> 32) as usize, bits)
    }
}
