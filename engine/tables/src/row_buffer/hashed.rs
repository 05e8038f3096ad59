//! [`HashedRows`]: the records of one table, with a hash table of their keys.
//!
//! A large table is not in the processor's cache, so a write waits for its slot, and then for its record.
//! A library's hash table cannot load the slots of several keys at once, and this one can.

use std::hash::BuildHasher;

use coracle_wal::prefetch;
use hashbrown::DefaultHashBuilder;

use super::records::{Address, Records};
use super::sort::{self, Sorted};
use crate::row_map::{Row, Value, compare};

/// Number of rows that wait for memory together.
const GROUP_ROWS: usize = 24;

/// Number of slots that are loaded for a key. Few searches pass more.
const PREFETCHED_SLOTS: usize = 6;

/// The hash in a slot that is not in use.
const FREE: u32 = 0;

#[derive(Clone, Default)]
pub(super) struct HashedRows {
    records: Records,
    /// A key is in the first slot from its [home](Self::home) on that was free. A quarter always is.
    slots: Box<[Slot]>,
    len: usize,
    /// It has a random seed, so that users cannot choose keys that collide.
    hasher: DefaultHashBuilder,
    /// A record with the largest key. Many tables have rising keys, and a new one then needs no search.
    largest: Option<Address>,
}

#[derive(Clone, Copy, Default)]
struct Slot {
    hash: u32,
    address: Address,
}

impl<'a> FromIterator<Row<'a>> for HashedRows {
    fn from_iter<I: IntoIterator<Item = Row<'a>>>(rows: I) -> Self {
        let (mut table, rows) = (Self::default(), Vec::from_iter(rows));
        table.reserve(rows.len());
        table.insert_all(&rows, &mut |_| {});
        table
    }
}

impl HashedRows {
    pub fn len(&self) -> usize {
        self.len
    }

    /// Returns the memory that the rows use, with that for sorting them.
    pub fn memory_bytes(&self) -> usize {
        self.records.memory_bytes() + size_of_val(&*self.slots) + sort::counted_bytes(self.len)
    }

    #[inline]
    pub fn get(&self, key: &[u8]) -> Option<Value<'_>> {
        if self.is_beyond_all(key) {
            return None;
        }
        let at = self.find(self.hash(key), key).ok()?;
        Some(self.records.row(self.slots[at].address).1)
    }

    /// Sets `rows` in their order, and passes each new key to `note_new`.
    pub fn insert_all(&mut self, rows: &[Row<'_>], note_new: &mut dyn FnMut(&[u8])) {
        for group in rows.chunks(GROUP_ROWS) {
            self.reserve(group.len());
            let mut hashes = [FREE; GROUP_ROWS];
            for (hash, (key, _)) in hashes.iter_mut().zip(group) {
                *hash = self.hash(key);
                let slots = &self.slots[self.home(*hash)..];
                prefetch::all(&slots[..slots.len().min(PREFETCHED_SLOTS)]);
            }
            for &hash in &hashes[..group.len()] {
                // Two keys seldom have the same hash.
                if let Ok(at) = self.search(hash, |_| true) {
                    self.records.prefetch(self.slots[at].address);
                }
            }
            for (&(key, value), hash) in group.iter().zip(hashes) {
                match self.find(hash, key) {
                    Ok(at) => {
                        let address = &mut self.slots[at].address;
                        *address = self.records.replace(*address, key, value);
                    }
                    Err(free) => {
                        self.slots[free] = Slot { hash, address: self.push(key, value) };
                        note_new(key);
                    }
                }
            }
        }
    }

    /// Returns the rows in any order.
    pub fn iter(&self) -> impl Iterator<Item = Row<'_>> {
        self.records.addresses().map(|address| self.records.row(address))
    }

    /// Starts a pass over the rows in the order of their keys.
    pub fn sort(&self) -> Sorted {
        Sorted::of(&self.records, self.len)
    }

    /// Returns the next row of that pass.
    #[inline]
    pub fn next(&self, pass: &mut Sorted) -> Option<Row<'_>> {
        pass.next(&self.records)
    }

    #[inline]
    fn push(&mut self, key: &[u8], value: Value<'_>) -> Address {
        let address = self.records.push(key, value);
        if self.is_beyond_all(key) {
            self.largest = Some(address);
        }
        self.len += 1;
        address
    }

    #[inline]
    fn is_beyond_all(&self, key: &[u8]) -> bool {
        self.largest.is_none_or(|largest| compare(key, self.records.key(largest)).is_gt())
    }

    /// Returns a hash that differs from [`FREE`].
    #[inline]
    fn hash(&self, key: &[u8]) -> u32 {
        (self.hasher.hash_one(key) >> 32) as u32 | 1
    }

    /// Returns the slot at which the search for `hash` starts. It rises with the hash, so a table that grows is
    /// copied from one end to the other.
    #[inline]
    fn home(&self, hash: u32) -> usize {
        ((u128::from(hash) * self.slots.len() as u128) >> 32) as usize
    }

    /// Returns the slot of `key`, or the free one that it would get.
    #[inline]
    fn find(&self, hash: u32, key: &[u8]) -> Result<usize, usize> {
        self.search(hash, |address| compare(self.records.key(address), key).is_eq())
    }

    /// Returns the first slot with this `hash` whose record `is_wanted`, or else the first free one.
    #[inline]
    fn search(&self, hash: u32, is_wanted: impl Fn(Address) -> bool) -> Result<usize, usize> {
        let mut at = self.home(hash);
        loop {
            let slot = self.slots[at];
            if slot.hash == FREE {
                return Err(at);
            } else if slot.hash == hash && is_wanted(slot.address) {
                return Ok(at);
            }
            at = if at + 1 < self.slots.len() { at + 1 } else { 0 };
        }
    }

    /// Makes room for `more` keys.
    fn reserve(&mut self, more: usize) {
        let needed = ((self.len + more) * 4).div_ceil(3);
        if needed <= self.slots.len() {
            return;
        }
        let grown = vec![Slot::default(); needed.max(2 * self.slots.len())];
        for slot in std::mem::replace(&mut self.slots, grown.into()) {
            if slot.hash != FREE {
                let (Ok(free) | Err(free)) = self.search(slot.hash, |_| false);
                self.slots[free] = slot;
            }
        }
    }
}
