//! [`RowLog`]: changes to rows that are kept only briefly, and seldom scanned.
//!
//! A change is only appended. A get first adds the new ones to a hash table, which finds the last change of a key.
//! The changes are sorted only for the first scan, and then stay so until the log is cleared.

use std::cell::{OnceCell, RefCell};
use std::hash::BuildHasher;

use hashbrown::hash_table::Entry;
use hashbrown::{DefaultHashBuilder, HashTable};

use crate::row_map::{Row, RowMap, Value, compare};

/// The number of changes, and their size, for which a log has room from its first change on.
const CHANGES_MIN: usize = 7;
const BYTES_MIN: usize = 512;

/// The same, for the room that it may keep when it is cleared. Small batches differ by far more than a factor of two.
const CHANGES_KEPT: usize = 32;
const BYTES_KEPT: usize = 4 << 10;

/// Keys must be shorter than 64 KiB, and values than 4 GiB.
#[derive(Default)]
pub struct RowLog {
    changes: Changes,
    index: RefCell<Index>,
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
    key_bytes: u16,
    has_value: bool,
    value_bytes: u32,
}

/// Finds a key among the changes that precede the last get.
#[derive(Default)]
struct Index {
    /// The number of the last change of each key.
    latest: HashTable<u32>,
    /// One for each of those changes.
    links: Vec<Link>,
    hasher: DefaultHashBuilder,
}

struct Link {
    hash: u64,
    /// The number of the previous change of its key.
    previous: Option<u32>,
}

impl Changes {
    #[inline]
    fn row(&self, number: usize) -> Row<'_> {
        let Change { start, key_bytes, has_value, value_bytes } = self.list[number];
        let (key, rest) = self.bytes[start..].split_at(key_bytes.into());
        (key, has_value.then(|| &rest[..value_bytes as usize]))
    }

    #[inline]
    fn has_key(&self, number: u32, key: &[u8]) -> bool {
        compare(self.row(number as usize).0, key).is_eq()
    }
}

impl Index {
    /// Adds the `changes` that it lacks.
    #[inline]
    fn catch_up(&mut self, changes: &Changes) {
        let Self { latest, links, hasher } = self;
        for number in links.len()..changes.list.len() {
            let key = changes.row(number).0;
            let (hash, number) = (hasher.hash_one(key), number as u32);
            let has_key = |other: &u32| changes.has_key(*other, key);
            let previous = match latest.entry(hash, has_key, |other| links[*other as usize].hash) {
                Entry::Occupied(mut entry) => Some(std::mem::replace(entry.get_mut(), number)),
                Entry::Vacant(entry) => {
                    entry.insert(number);
                    None
                }
            };
            links.push(Link { hash, previous });
        }
    }

    /// Removes the last change, and returns the number of the previous one of its key.
    fn pop(&mut self) -> Option<usize> {
        let Link { hash, previous } = self.links.pop()?;
        let number = self.links.len() as u32;
        match (self.latest.find_entry(hash, |other| *other == number), previous) {
            (Ok(mut entry), Some(previous)) => *entry.get_mut() = previous,
            (Ok(entry), None) => drop(entry.remove()),
            (Err(_), _) => unreachable!("the last change is the latest of its key"),
        }
        previous.map(|previous| previous as usize)
    }
}

/// Collects keys with their values. `None` removes a row.
impl<B: AsRef<[u8]>> FromIterator<(B, Option<B>)> for RowLog {
    fn from_iter<I: IntoIterator<Item = (B, Option<B>)>>(changes: I) -> Self {
        let mut log = Self::default();
        for (key, value) in changes {
            log.push(key.as_ref(), value.as_ref().map(B::as_ref));
        }
        log
    }
}

impl RowLog {
    /// Returns the number of changes.
    #[inline]
    pub fn len(&self) -> usize {
        self.changes.list.len()
    }

    /// Returns the size of their keys and values.
    pub fn bytes(&self) -> usize {
        self.changes.bytes.len()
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
        let mut index = self.index.borrow_mut();
        index.catch_up(&self.changes);
        let has_key = |number: &u32| self.changes.has_key(*number, key);
        let number = index.latest.find(index.hasher.hash_one(key), has_key)?;
        Some(self.changes.row(*number as usize).1)
    }

    /// Returns the changes from the oldest.
    #[inline]
    pub fn iter(&self) -> impl DoubleEndedIterator<Item = Row<'_>> {
        self.after(0)
    }

    /// Returns all but the first `len` changes.
    #[inline]
    pub fn after(&self, len: usize) -> impl DoubleEndedIterator<Item = Row<'_>> {
        (len..self.len()).map(|number| self.changes.row(number))
    }

    /// Appends a change. `None` removes the row.
    #[inline]
    pub fn push(&mut self, key: &[u8], value: Value<'_>) {
        let Changes { list, bytes } = &mut self.changes;
        if list.is_empty() {
            list.reserve(CHANGES_MIN);
            bytes.reserve(BYTES_MIN);
        }
        list.push(Change {
            start: bytes.len(),
            key_bytes: u16::try_from(key.len()).expect("the caller limits the size of keys"),
            has_value: value.is_some(),
            value_bytes: value.map_or(0, <[u8]>::len) as u32,
        });
        bytes.extend_from_slice(key);
        bytes.extend_from_slice(value.unwrap_or_default());
        if let Some(sorted) = self.sorted.get_mut() {
            sorted.insert(key, value);
        }
    }

    /// Undoes all but the first `len` changes, and passes their keys to `note`.
    pub fn truncate(&mut self, len: usize, mut note: impl FnMut(&[u8])) {
        let Some(&Change { start, .. }) = self.changes.list.get(len) else { return };
        let (changes, index) = (&mut self.changes, self.index.get_mut());
        index.catch_up(changes);
        for number in (len..changes.list.len()).rev() {
            let (key, previous) = (changes.row(number).0, index.pop());
            if let Some(sorted) = self.sorted.get_mut() {
                sorted.set(key, previous.map(|previous| changes.row(previous).1), |_| {});
            }
            note(key);
        }
        changes.bytes.truncate(start);
        changes.list.truncate(len);
    }

    /// Returns the last change of each key, in order.
    pub fn sorted(&self) -> &RowMap {
        self.sorted.get_or_init(|| Box::new(self.iter().collect()))
    }

    /// Forgets all changes. It keeps the memory for twice as many.
    pub fn clear(&mut self) {
        let Changes { list, bytes } = &mut self.changes;
        let (count, size) = (CHANGES_KEPT.max(2 * list.len()), BYTES_KEPT.max(2 * bytes.len()));
        list.clear();
        list.shrink_to(count);
        bytes.clear();
        bytes.shrink_to(size);
        let Index { latest, links, .. } = self.index.get_mut();
        links.clear();
        links.shrink_to(count);
        latest.clear();
        if latest.capacity() > 2 * count {
            *latest = HashTable::new();
        }
        self.sorted.take();
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    #[test]
    fn the_log_matches_a_model_whenever_it_is_read_or_first_sorted() {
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
            assert!(random.u8(..3) > 0 || log.get(&key) == model.get(&key[..]).copied());
            assert!(random.u8(..50) > 0 || log.sorted().iter().eq(model));
        }
    }
}
