//! The keys of one shard: values, deadlines, and counts per hash slot.
//!
//! Keys are stored in a dense vector with a hash index ([`Table`]). Removal moves the last key into
//! the gap. This has two consequences, regardless of the hasher's seed. First, the order of the
//! vector depends only on the sequence of changes, so replicas and snapshots agree. Second, a
//! **downward** scan returns every key that exists for the whole scan, because a removal only moves
//! a key to a lower position and so never from the unvisited part into the visited part.
//!
//! A snapshot in progress walks the vector **upward** and must see its original contents. Every
//! change to a position therefore first offers the old record to the snapshot's [`Shadow`], if
//! there is one.

use std::cell::Cell;
use std::collections::{BTreeSet, VecDeque};

use super::record::Record;
use super::shadow::{Shadow, Touch};
use super::table::{self, INDEX_BYTES, Table};
use crate::cluster::slot_of;

/// Memory of an entry in the index of deadlines besides its key: a slot in a half-full node, and an
/// allocation.
const DEADLINE_ENTRY_BYTES: usize = 64;

#[derive(Debug, Default)]
pub(super) struct Keyspace {
    records: Table,
    deadlines: BTreeSet<(u64, Box<[u8]>)>,
    /// Memory used by the records.
    memory_bytes: u64,
    slots: SlotCounts,
    bytes: u64,
    expired: u64,
    /// Read hits and misses on this replica.
    lookups: Cell<(u64, u64)>,
    /// Copy-on-write state for the snapshot in progress.
    shadow: Option<Box<Shadow>>,
}

/// The number of keys in each slot. The slots of a shard are one range, so a vector covers them.
#[derive(Debug, Default)]
struct SlotCounts {
    first: u16,
    counts: VecDeque<u32>,
}

impl SlotCounts {
    fn get(&self, slot: u16) -> u32 {
        slot.checked_sub(self.first).and_then(|at| self.counts.get(at.into())).copied().unwrap_or(0)
    }

    fn get_mut(&mut self, slot: u16) -> &mut u32 {
        if self.counts.is_empty() {
            self.first = slot;
        }
        while slot < self.first {
            self.counts.push_front(0);
            self.first -= 1;
        }
        let at = usize::from(slot - self.first);
        if at >= self.counts.len() {
            self.counts.resize(at + 1, 0);
        }
        &mut self.counts[at]
    }
}

impl Keyspace {
    /// See [`table::prefetch`].
    pub(super) fn prefetch<'k>(&self, keys: impl Iterator<Item = &'k [u8]>) {
        table::prefetch(keys.map(|key| (&self.records, key)));
    }

    pub(super) fn table(&self) -> &Table {
        &self.records
    }

    /// Returns the number of keys, including expired keys that have not been removed yet.
    pub(super) fn len(&self) -> usize {
        self.records.len()
    }

    /// Returns the number of keys that have a deadline.
    pub(super) fn expiring(&self) -> usize {
        self.deadlines.len()
    }

    /// Returns the total size of all keys and values.
    pub(super) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Returns the number of keys removed by expiry.
    pub(super) fn expired(&self) -> u64 {
        self.expired
    }

    /// Returns the numbers of read hits and misses.
    pub(super) fn lookups(&self) -> (u64, u64) {
        self.lookups.get()
    }

    /// Counts a read hit or miss.
    pub(super) fn count_lookup(&self, is_found: bool) {
        let (hits, misses) = self.lookups.get();
        self.lookups.set((hits + u64::from(is_found), misses + u64::from(!is_found)));
    }

    /// Returns the earliest deadline.
    pub(super) fn first_deadline_ms(&self) -> Option<u64> {
        self.deadlines.first().map(|(deadline, _)| *deadline)
    }

    /// Returns whether any key's deadline is after `after_ms` and at or before `until_ms`.
    pub(super) fn any_due_between(&self, after_ms: u64, until_ms: u64) -> bool {
        after_ms < until_ms
            && self
                .deadlines
                .range((after_ms + 1, Box::default())..)
                .next()
                .is_some_and(|(deadline, _)| *deadline <= until_ms)
    }

    /// Returns the key's record, even if it has expired.
    pub(super) fn get(&self, key: &[u8]) -> Option<&Record> {
        self.records.get(self.find(key)?)
    }

    fn find(&self, key: &[u8]) -> Option<usize> {
        self.records.find(self.records.hash(key), key)
    }

    /// Returns the key's record unless it has expired.
    pub(super) fn live(&self, key: &[u8], at_ms: u64) -> Option<&Record> {
        self.get(key).filter(|record| !record.is_due(at_ms))
    }

    /// Returns the record at a position in the vector.
    pub(super) fn at(&self, position: usize) -> Option<&Record> {
        self.records.get(position)
    }

    /// Iterates over all records in vector order.
    pub(super) fn iter(&self) -> impl Iterator<Item = &Record> {
        self.records.iter()
    }

    /// Returns the number of keys in a hash slot.
    pub(super) fn in_slot(&self, slot: u16) -> usize {
        self.slots.get(slot) as usize
    }

    /// Sets a key's value and deadline, inserting the key if needed.
    pub(super) fn put(&mut self, key: &[u8], value: &[u8], deadline_ms: Option<u64>) {
        let hash = self.records.hash(key);
        if let Some(position) = self.records.find(hash, key) {
            return self.change(position, Touch::Value, |record| record.set(value, deadline_ms));
        }
        self.push(Record::new(hash, key, value, deadline_ms));
    }

    /// Gives a key the value and deadline of `source`. A long value is shared, not copied.
    pub(super) fn put_copy(&mut self, key: &[u8], source: &Record) {
        self.put_record(source.with_key(self.records.hash(key), key));
    }

    /// Adds a record, or replaces the one with its key. Its hash must come from
    /// [`Keyspace::table`].
    pub(super) fn put_record(&mut self, new: Record) {
        match self.records.find(new.hash, new.key()) {
            Some(position) => self.change(position, Touch::Value, |record| *record = new),
            None => self.push(new),
        }
    }

    fn push(&mut self, record: Record) {
        *self.slots.get_mut(slot_of(record.key())) += 1;
        self.bytes += record.bytes() as u64;
        self.memory_bytes += record.memory_bytes() as u64;
        self.move_deadline(record.key(), None, record.deadline_ms());
        self.records.push(record);
    }

    /// Changes the deadline of an existing key.
    pub(super) fn set_deadline(&mut self, key: &[u8], deadline_ms: Option<u64>) {
        if let Some(position) = self.find(key) {
            self.change(position, Touch::Deadline, |record| record.set_deadline(deadline_ms));
        }
    }

    /// Edits the value of an existing key in place.
    pub(super) fn change_value(&mut self, key: &[u8], change: impl FnOnce(&mut Vec<u8>)) {
        if let Some(position) = self.find(key) {
            self.change(position, Touch::Value, |record| record.change(change));
        }
    }

    fn change(&mut self, position: usize, touch: Touch, change: impl FnOnce(&mut Record)) {
        let Some(record) = self.records.get_mut(position) else { return };
        Shadow::keep(&mut self.shadow, position, record, touch);
        let old_ms = record.deadline_ms();
        self.bytes -= record.bytes() as u64;
        self.memory_bytes -= record.memory_bytes() as u64;
        change(record);
        self.bytes += record.bytes() as u64;
        self.memory_bytes += record.memory_bytes() as u64;
        let new_ms = record.deadline_ms();
        if old_ms != new_ms {
            let key: Box<[u8]> = record.key().into();
            self.move_deadline(&key, old_ms, new_ms);
        }
    }

    /// Removes a key.
    pub(super) fn remove(&mut self, key: &[u8]) -> Option<Record> {
        let position = self.find(key)?;
        // Two positions change: the record is removed, and the last record moves.
        for changed in [position, self.records.len() - 1] {
            if let Some(record) = self.records.get(changed) {
                Shadow::keep(&mut self.shadow, changed, record, Touch::Value);
            }
        }
        let record = self.records.swap_remove(position)?;
        self.bytes -= record.bytes() as u64;
        self.memory_bytes -= record.memory_bytes() as u64;
        *self.slots.get_mut(slot_of(key)) -= 1;
        self.move_deadline(key, record.deadline_ms(), None);
        Some(record)
    }

    fn move_deadline(&mut self, key: &[u8], old_ms: Option<u64>, new_ms: Option<u64>) {
        let entry_bytes = (DEADLINE_ENTRY_BYTES + key.len()) as u64;
        if let Some(old) = old_ms {
            self.deadlines.remove(&(old, key.into()));
            self.memory_bytes -= entry_bytes;
        }
        if let Some(new) = new_ms {
            self.deadlines.insert((new, key.into()));
            self.memory_bytes += entry_bytes;
        }
    }

    /// Removes up to `removals_max` expired keys, earliest deadline first.
    pub(super) fn remove_due(&mut self, at_ms: u64, removals_max: usize) {
        for _ in 0..removals_max {
            match self.deadlines.first() {
                Some((deadline, key)) if *deadline <= at_ms => {
                    let key = key.clone();
                    self.remove(&key);
                    self.expired += 1;
                }
                _ => return,
            }
        }
    }

    /// Removes all keys.
    pub(super) fn clear(&mut self) {
        let memory_bytes = self.memory_bytes;
        let (records, expired) = (std::mem::take(&mut self.records), self.expired);
        let mut shadow = self.shadow.take();
        if let Some(shadow) = &mut shadow {
            shadow.keep_all(records, memory_bytes);
        }
        let lookups = self.lookups.clone();
        *self = Self { expired, lookups, shadow, ..Self::default() };
    }

    /// Returns the approximate memory use of keys and values. A shared value counts once per key,
    /// because an edit unshares it.
    pub(super) fn memory_bytes(&self) -> u64 {
        self.memory_bytes + (self.records.len() * INDEX_BYTES) as u64
    }

    /// Starts preserving records for a new snapshot, abandoning any earlier snapshot.
    pub(super) fn open_shadow(&mut self, shadow: Shadow) {
        self.shadow = Some(Box::new(shadow));
    }

    /// Returns the copy-on-write state of the snapshot in progress, and the current records.
    pub(super) fn shadow(&mut self) -> Option<(&mut Shadow, &Table)> {
        Some((self.shadow.as_mut()?, &self.records))
    }

    /// Returns whether the snapshot `serial` holds so much memory that writes should wait for it.
    pub(super) fn is_snapshot_behind(&self, serial: u64) -> bool {
        let shadow = self.shadow.as_ref().filter(|shadow| shadow.serial() == serial);
        shadow.is_some_and(|shadow| shadow.is_behind(self.memory_bytes()))
    }

    /// Drops the copy-on-write state of a snapshot that has ended.
    pub(super) fn close_shadow(&mut self) {
        self.shadow = None;
    }
}
