//! A dense vector of records with a hash index. Neither is ever reallocated as a whole.
//!
//! The vector is a list of pages. The index is a set of small hash tables that grows by one table
//! at a time, each new table taking half of the entries of an existing one (linear hashing, Litwin
//! 1980). The longest pause that a single change can cause is therefore independent of the number
//! of records. When a whole table is dropped, a dedicated thread frees its records.

use std::hash::{BuildHasher as _, Hasher as _, RandomState};
use std::sync::LazyLock;
use std::sync::mpsc::{SyncSender, TrySendError, sync_channel};

use hashbrown::HashTable;

use super::record::Record;

/// Number of records per page.
const PAGE_RECORDS: usize = 1024;

/// Average number of records per hash table of the index. Growing one table takes about 0.1 ms.
const PART_RECORDS: usize = 8192;

/// Number of keys prefetched at once. It exceeds the number of loads that a CPU keeps in flight,
/// and the cache lines fit in the L1 cache.
pub(super) const PREFETCHED_MAX: usize = 32;

/// Index memory per record: a position and a tag, at an average load factor of two thirds.
pub(super) const INDEX_BYTES: usize = 8;

#[derive(Debug, Default)]
pub(super) struct Table {
    pages: Pages,
    /// Positions of records, by the hash of the key.
    index: Vec<HashTable<u32>>,
    length: usize,
    hasher: RandomState,
}

/// Expands a record's 32-bit hash to the well-mixed 64-bit hash that the index uses.
fn spread(hash: u32) -> u64 {
    u64::from(hash).wrapping_mul(0x9e37_79b9_7f4a_7c15)
}

/// Returns which of `parts` hash tables holds the records with this hash. Uses the middle bits,
/// because the hash tables use the lowest and highest.
fn part_of(hash: u32, parts: usize) -> usize {
    let all = parts.next_power_of_two();
    let part = (spread(hash) >> 28) as usize & (all - 1);
    if part < parts { part } else { part - all / 2 }
}

impl Table {
    pub(super) fn len(&self) -> usize {
        self.length
    }

    /// Returns the hash of a key in this table.
    pub(super) fn hash(&self, key: &[u8]) -> u32 {
        // Omit the length prefix that `hash_one` would add, because only the key is hashed.
        let mut hasher = self.hasher.build_hasher();
        hasher.write(key);
        // Keep the upper half, although any 32 bits of the hash would work.
        (hasher.finish() >> 32) as u32
    }

    /// Returns the position of `key`, whose hash is `hash`.
    pub(super) fn find(&self, hash: u32, key: &[u8]) -> Option<usize> {
        let part = self.index.get(part_of(hash, self.index.len()))?;
        let is_it = |position: &u32| {
            let record = &self.pages[*position];
            record.hash == hash && record.key() == key
        };
        part.find(spread(hash), is_it).map(|position| *position as usize)
    }

    /// Returns the record at a position.
    pub(super) fn get(&self, position: usize) -> Option<&Record> {
        self.pages.0.get(position / PAGE_RECORDS)?.get(position % PAGE_RECORDS)
    }

    /// Returns the record at a position for modification. Its key must not change.
    pub(super) fn get_mut(&mut self, position: usize) -> Option<&mut Record> {
        self.pages.0.get_mut(position / PAGE_RECORDS)?.get_mut(position % PAGE_RECORDS)
    }

    /// Iterates over all records in vector order.
    pub(super) fn iter(&self) -> impl Iterator<Item = &Record> {
        self.pages.0.iter().flatten()
    }

    /// Appends a record. Its key must not be in the table yet.
    pub(super) fn push(&mut self, record: Record) {
        let position = u32::try_from(self.length).expect("2^32 records do not fit in memory");
        let hash = record.hash;
        self.pages.push(record);
        self.length += 1;
        if self.length > self.index.len() * PART_RECORDS {
            self.split();
        }
        let (parts, pages) = (self.index.len(), &self.pages);
        let rehash = |position: &u32| spread(pages[*position].hash);
        self.index[part_of(hash, parts)].insert_unique(spread(hash), position, rehash);
    }

    /// Removes the record at a position and moves the last record into the gap.
    pub(super) fn swap_remove(&mut self, position: usize) -> Option<Record> {
        let hash = self.get(position)?.hash;
        let last = self.length - 1;
        self.forget(hash, position);
        let mut removed = self.pages.pop()?;
        self.length = last;
        if position != last {
            let parts = self.index.len();
            let found = self.index[part_of(removed.hash, parts)]
                .find_mut(spread(removed.hash), |at| *at as usize == last);
            *found.expect("every record is indexed") = position as u32;
            std::mem::swap(self.get_mut(position)?, &mut removed);
        }
        if last == 0 {
            self.index = Vec::new();
        } else if last < self.index.len().saturating_sub(2) * PART_RECORDS / 2 {
            self.merge();
        } else if self.index.len() <= 2 {
            self.shrink(hash);
        }
        Some(removed)
    }

    /// Shrinks the hash table for `hash` if it is mostly empty. The last two tables are never
    /// merged.
    fn shrink(&mut self, hash: u32) {
        let (parts, pages) = (self.index.len(), &self.pages);
        let part = &mut self.index[part_of(hash, parts)];
        if part.capacity() > 8 * part.len().max(8) {
            part.shrink_to(2 * part.len(), |at| spread(pages[*at].hash));
        }
    }

    /// Removes the index entry of the record at a position.
    fn forget(&mut self, hash: u32, position: usize) {
        let parts = self.index.len();
        let found = self.index[part_of(hash, parts)]
            .find_entry(spread(hash), |at| *at as usize == position);
        found.expect("every record is indexed").remove();
    }

    /// Adds a hash table to the index and moves its share of the entries into it.
    fn split(&mut self) {
        let new = self.index.len();
        self.index.push(HashTable::new());
        if new == 0 {
            return;
        }
        let pages = &self.pages;
        let hash = |position: &u32| pages[*position].hash;
        let from = new - (new + 1).next_power_of_two() / 2;
        // Reading each record's hash is a cache miss. A separate loop lets the CPU overlap the
        // misses.
        let entries: Vec<(u32, u32)> = self.index[from].iter().map(|at| (*at, hash(at))).collect();
        // Leave room to grow, because a rehash would cause another cache miss per record.
        for part in [from, new] {
            self.index[part] = HashTable::with_capacity(PART_RECORDS);
        }
        for (position, own) in entries {
            self.index[part_of(own, new + 1)]
                .insert_unique(spread(own), position, |at| spread(hash(at)));
        }
    }

    /// Undoes the last [`Table::split`].
    fn merge(&mut self) {
        let Some(gone) = self.index.pop() else { return };
        let (parts, pages) = (self.index.len(), &self.pages);
        for position in gone {
            let hash = pages[position].hash;
            let rehash = |at: &u32| spread(pages[*at].hash);
            self.index[part_of(hash, parts)].insert_unique(spread(hash), position, rehash);
        }
    }

    /// Converts the table into an iterator over its records in order, which frees them
    /// incrementally.
    pub(super) fn into_records(mut self) -> Records {
        let mut pages = std::mem::take(&mut self.pages);
        pages.0.reverse();
        Records { page: Vec::new().into_iter(), rest: pages }
    }
}

/// Prefetches the memory that lookups of these keys will touch. The CPU only overlaps independent
/// loads, so each stage runs for all keys before the next stage begins.
pub(super) fn prefetch<'a>(keys: impl Iterator<Item = (&'a Table, &'a [u8])>) {
    let (mut hashed, mut count) = ([None; PREFETCHED_MAX], 0);
    for (place, (table, key)) in hashed.iter_mut().zip(keys) {
        let hash = table.hash(key);
        let part = table.index.get(part_of(hash, table.index.len()));
        *place = part.map(|part| (table, part, spread(hash)));
        count += 1;
    }
    let mut positions = [None; PREFETCHED_MAX];
    for (place, (table, part, hash)) in positions.iter_mut().zip(hashed[..count].iter().flatten()) {
        // The first entry with a matching tag is nearly always the right one.
        *place = part.find(*hash, |_| true).map(|at| (table, *at));
    }
    // Avoid indexing, which could panic: connections also prefetch from a shard that halted in the
    // middle of a change.
    let records =
        || positions[..count].iter().flatten().filter_map(|(table, at)| table.get(*at as usize));
    let hashes = records().fold(0, |all, record| all ^ record.hash);
    let ends = |record: &Record| {
        let (key, value) = (record.key(), record.value());
        // Reading these four bytes touches every cache line of a small record.
        [key.first(), value.first(), value.get(value.len() / 2), value.last()]
            .into_iter()
            .flatten()
            .fold(0, |all, byte| all ^ byte)
    };
    let keys = records().fold(0, |all, record| all ^ ends(record));
    std::hint::black_box((hashes, keys));
}

/// The paged vector of records.
#[derive(Debug, Default)]
struct Pages(Vec<Vec<Record>>);

impl std::ops::Index<u32> for Pages {
    type Output = Record;

    fn index(&self, position: u32) -> &Record {
        &self.0[position as usize / PAGE_RECORDS][position as usize % PAGE_RECORDS]
    }
}

impl Pages {
    fn push(&mut self, record: Record) {
        match self.0.last_mut() {
            Some(page) if page.len() < PAGE_RECORDS => page.push(record),
            // Grow the first page on demand, because most of 10,000 shards may have few keys.
            None => self.0.push(vec![record]),
            Some(_) => {
                let mut page = Vec::with_capacity(PAGE_RECORDS);
                page.push(record);
                self.0.push(page);
            }
        }
    }

    fn pop(&mut self) -> Option<Record> {
        let page = self.0.last_mut()?;
        let record = page.pop();
        if page.is_empty() {
            self.0.pop();
        }
        record
    }
}

impl Drop for Pages {
    fn drop(&mut self) {
        if self.0.len() > 1 {
            free_elsewhere(std::mem::take(&mut self.0));
        }
    }
}

/// Maximum number of page lists queued for freeing. Beyond that, the dropping thread frees them
/// itself.
const FREEING_MAX: usize = 1024;

/// Frees the pages on a background thread, because a million records take 0.1 s to free.
fn free_elsewhere(pages: Vec<Vec<Record>>) {
    static FREER: LazyLock<Option<SyncSender<Vec<Vec<Record>>>>> = LazyLock::new(|| {
        let (sender, given_up) = sync_channel(FREEING_MAX);
        let run = move || {
            coracle::service::unpin_thread();
            given_up.into_iter().for_each(drop);
        };
        std::thread::Builder::new().name("free-memory".to_owned()).spawn(run).ok()?;
        Some(sender)
    });
    // A forked child has no background thread, so it frees the pages itself.
    static OWNER: LazyLock<u32> = LazyLock::new(std::process::id);
    if *OWNER == std::process::id()
        && let Some(freer) = &*FREER
    {
        match freer.try_send(pages) {
            Ok(()) | Err(TrySendError::Full(_) | TrySendError::Disconnected(_)) => {}
        }
    }
}

/// See [`Table::into_records`].
#[derive(Debug)]
pub(super) struct Records {
    page: std::vec::IntoIter<Record>,
    /// Remaining pages, in reverse order.
    rest: Pages,
}

impl Iterator for Records {
    type Item = Record;

    fn next(&mut self) -> Option<Record> {
        loop {
            if let Some(record) = self.page.next() {
                return Some(record);
            }
            self.page = self.rest.0.pop()?.into_iter();
        }
    }
}

#[cfg(test)]
mod tests {
    use fastrand::Rng;

    use super::*;

    fn record(table: &Table, key: u64) -> Record {
        let key = key.to_le_bytes();
        Record::new(table.hash(&key), &key, b"value", None)
    }

    fn key_at(table: &Table, position: usize) -> Option<u64> {
        table
            .get(position)
            .map(|record| u64::from_le_bytes(record.key().try_into().expect("eight bytes")))
    }

    /// Compares the table with a plain vector while it grows to several hash tables and shrinks to
    /// empty.
    #[test]
    fn it_is_a_vector_that_finds_its_keys() {
        let (mut table, mut plain, mut rng) = (Table::default(), Vec::new(), Rng::with_seed(1));
        let most = 5 * PART_RECORDS as u64;
        for step in 0..4 * most {
            let grows = step < 2 * most;
            if plain.is_empty() || rng.u8(..4) < if grows { 3 } else { 1 } {
                table.push(record(&table, step));
                plain.push(step);
            } else {
                let position = rng.usize(..plain.len());
                let removed = table.swap_remove(position).expect("it is there");
                let expected: u64 = plain.swap_remove(position);
                assert_eq!(removed.key(), expected.to_le_bytes());
                assert_eq!(table.find(removed.hash, removed.key()), None);
            }
            assert_eq!(table.len(), plain.len());
            let position = rng.usize(..=plain.len());
            assert_eq!(key_at(&table, position), plain.get(position).copied());
            if let Some(key) = plain.get(position).map(|key| key.to_le_bytes()) {
                assert_eq!(table.find(table.hash(&key), &key), Some(position));
            }
        }
        while let Some(key) = plain.pop() {
            let removed = table.swap_remove(plain.len()).expect("it is there");
            assert_eq!(removed.key(), key.to_le_bytes());
        }
        assert!(table.index.is_empty() && table.pages.0.is_empty());
    }

    #[test]
    fn the_index_shrinks_with_the_records() {
        let mut table = Table::default();
        (0..4 * PART_RECORDS as u64).for_each(|key| table.push(record(&table, key)));
        while table.len() > 10 {
            table.swap_remove(0);
        }
        assert!(table.index.iter().map(HashTable::capacity).sum::<usize>() < 256);
        assert!(table.iter().all(|record| table.find(record.hash, record.key()).is_some()));
    }

    #[test]
    fn records_come_in_their_order() {
        let mut table = Table::default();
        let count = 3 * PAGE_RECORDS as u64 + 5;
        for key in 0..count {
            table.push(record(&table, key));
        }
        assert!(table.iter().map(Record::key).eq((0..count).map(u64::to_le_bytes)));
        let first: Vec<Record> = table.into_records().take(2000).collect();
        assert!(first.iter().map(Record::key).eq((0..2000_u64).map(u64::to_le_bytes)));
    }
}
