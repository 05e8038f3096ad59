//! [`RowLog`]: changes to rows that are kept only briefly, and seldom scanned.
//!
//! A change is appended, and a hash table finds the last one of its key. The changes are sorted only for the first
//! scan, and then stay so until the log is cleared.

use std::cell::OnceCell;
use std::hash::BuildHasher;

use hashbrown::hash_table::Entry;
use hashbrown::{DefaultHashBuilder, HashTable};

use crate::row_map::{RowMap, Value};

/// The number of changes, and their size, for which a log has room from its first change on.
const CHANGES_MIN: usize = 7;
const BYTES_MIN: usize = 512;

/// The same, for the room that it may keep when it is cleared. Small batches differ by far more than a factor of two.
const CHANGES_KEPT: usize = 32;
const BYTES_KEPT: usize = 4 << 10;

/// Keys must be shorter than 64 KiB.
#[derive(Default)]
pub struct RowLog {
    changes: Changes,
    /// The number of the last change of each key.
    latest: HashTable<usize>,
    hasher: DefaultHashBuilder,
    sorted: OnceCell<Box<RowMap>>,
}

#[derive(Default)]
struct Changes {
    list: Vec<Change>,
    /// The key and the value of each.
    bytes: Vec<u8>,
}

struct Change {
    start: usize,
    key_end: usize,
    /// `None` if it removes the row.
    value_end: Option<usize>,
    /// The number of the previous change of its key.
    previous: Option<usize>,
    hash: u64,
}

impl Changes {
    #[inline]
    fn key(&self, number: usize) -> &[u8] {
        let Change { start, key_end, .. } = self.list[number];
        &self.bytes[start..key_end]
    }

    #[inline]
    fn value(&self, number: usize) -> Value<'_> {
        let Change { key_end, value_end, .. } = self.list[number];
        Some(&self.bytes[key_end..value_end?])
    }
}

impl RowLog {
    /// Returns the number of changes.
    #[inline]
    pub fn len(&self) -> usize {
        self.changes.list.len()
    }

    /// Returns true if there are no changes.
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.changes.list.is_empty()
    }

    /// Returns the last value of `key`, if it has changed.
    #[inline]
    pub fn get(&self, key: &[u8]) -> Option<Value<'_>> {
        if self.is_empty() {
            return None;
        }
        let number = self
            .latest
            .find(self.hasher.hash_one(key), |number| self.changes.key(*number) == key)?;
        Some(self.changes.value(*number))
    }

    /// Appends a change. `None` removes the row.
    pub fn push(&mut self, key: &[u8], value: Value<'_>) {
        let Self { changes, latest, hasher, sorted } = self;
        if changes.list.is_empty() {
            changes.list.reserve(CHANGES_MIN);
            changes.bytes.reserve(BYTES_MIN);
        }
        let (hash, number) = (hasher.hash_one(key), changes.list.len());
        let has_key = |other: &usize| changes.key(*other) == key;
        let previous = match latest.entry(hash, has_key, |other| changes.list[*other].hash) {
            Entry::Occupied(mut entry) => Some(std::mem::replace(entry.get_mut(), number)),
            Entry::Vacant(entry) => {
                entry.insert(number);
                None
            }
        };
        let start = changes.bytes.len();
        changes.bytes.extend_from_slice(key);
        changes.bytes.extend_from_slice(value.unwrap_or_default());
        let value_end = value.map(|_| changes.bytes.len());
        changes.list.push(Change { start, key_end: start + key.len(), value_end, previous, hash });
        if let Some(sorted) = sorted.get_mut() {
            sorted.insert(key, value);
        }
    }

    /// Undoes all but the first `len` changes, and passes their keys to `note`.
    pub fn truncate(&mut self, len: usize, mut note: impl FnMut(&[u8])) {
        let Self { changes, latest, sorted, .. } = self;
        for number in (len..changes.list.len()).rev() {
            let (key, Change { start, previous, hash, .. }) =
                (changes.key(number), &changes.list[number]);
            match (latest.find_entry(*hash, |other| *other == number), *previous) {
                (Ok(mut entry), Some(previous)) => *entry.get_mut() = previous,
                (Ok(entry), None) => drop(entry.remove()),
                (Err(_), _) => unreachable!("the last change is the latest of its key"),
            }
            if let Some(sorted) = sorted.get_mut() {
                sorted.set(key, previous.map(|previous| changes.value(previous)), |_| {});
            }
            note(key);
            let start = *start;
            changes.bytes.truncate(start);
            changes.list.pop();
        }
    }

    /// Returns the last change of each key, in order.
    pub fn sorted(&self) -> &RowMap {
        let all =
            || (0..self.len()).map(|number| (self.changes.key(number), self.changes.value(number)));
        self.sorted.get_or_init(|| Box::new(all().collect()))
    }

    /// Forgets all changes. It keeps the memory for twice as many.
    pub fn clear(&mut self) {
        let Changes { list, bytes } = &mut self.changes;
        let (count, size) = (CHANGES_KEPT.max(2 * list.len()), BYTES_KEPT.max(2 * bytes.len()));
        list.clear();
        list.shrink_to(count);
        bytes.clear();
        bytes.shrink_to(size);
        self.latest.clear();
        if self.latest.capacity() > 2 * count {
            self.latest = HashTable::new();
        }
        self.sorted.take();
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    #[test]
    fn the_log_matches_a_model_whenever_it_is_first_sorted() {
        let seed = fastrand::u64(..);
        println!("seed {seed}");
        let random = &mut fastrand::Rng::with_seed(seed);
        let (mut log, mut changes) = (RowLog::default(), Vec::new());
        for _ in 0..5000 {
            let key = vec![random.u8(..20); random.usize(..3)];
            match random.u8(..100) {
                0 => {
                    log.clear();
                    changes.clear();
                }
                1..10 => {
                    let len = changes.len().saturating_sub(random.usize(..6));
                    log.truncate(len, |key| {
                        assert_eq!(changes.pop().map(|(key, _)| key).as_deref(), Some(key))
                    });
                    assert_eq!(changes.len(), len);
                }
                _ => {
                    let value =
                        (random.u8(..4) > 0).then(|| vec![random.u8(..); random.usize(..300)]);
                    log.push(&key, value.as_deref());
                    changes.push((key.clone(), value));
                }
            }
            let model = BTreeMap::from_iter(
                changes.iter().map(|(key, value)| (&key[..], value.as_deref())),
            );
            assert_eq!(log.get(&key), model.get(&key[..]).copied());
            assert!(random.u8(..50) > 0 || log.sorted().iter().eq(model));
        }
    }
}
