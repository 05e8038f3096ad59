//! The keys of one shard: values, deadlines, and counts per hash slot.
//!
//! Keys lie in a dense vector behind a hash index ([`Table`]). Removal moves the last key into the gap. Two
//! things follow, whatever the hasher's seed: the order of the vector depends only on the sequence of
//! changes, so replicas and snapshots agree; and a scan **downwards** returns every key that is there
//! all the time, because a removal only ever moves a key from a higher position to a lower one: from
//! the visited part to anywhere, or within the part that is still to come.
//!
//! A snapshot under way walks the vector **upwards** and is to show it as it was. Everything that changes
//! what lies at a position first offers it to the snapshot's [`Shadow`]; there is none most of the time.

use std::cell::Cell;
use std::collections::{BTreeSet, VecDeque};

use super::record::Record;
use super::shadow::{Shadow, Touch};
use super::table::{self, INDEX_BYTES, Table};
use crate::server::cluster::slot_of;

#[derive(Debug, Default)]
pub(super) struct Keyspace {
    records: Table,
    deadlines: BTreeSet<(u64, Box<[u8]>)>,
    /// What the records take in memory.
    memory_bytes: u64,
    slots: SlotCounts,
    bytes: u64,
    expired: u64,
    /// Keys that reads have found, and not found, on this replica.
    lookups: Cell<(u64, u64)>,
    /// Of the snapshot under way.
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

    /// How many keys there are, due ones that are not removed yet included.
    pub(super) fn len(&self) -> usize {
        self.records.len()
    }

    /// How many keys have a deadline.
    pub(super) fn expiring(&self) -> usize {
        self.deadlines.len()
    }

    /// Bytes of all keys and values.
    pub(super) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Keys that were removed because they were due.
    pub(super) fn expired(&self) -> u64 {
        self.expired
    }

    /// Keys that reads have found, and not found.
    pub(super) fn lookups(&self) -> (u64, u64) {
        self.lookups.get()
    }

    /// A read has looked for a key.
    pub(super) fn count_lookup(&self, is_found: bool) {
        let (hits, misses) = self.lookups.get();
        self.lookups.set((hits + u64::from(is_found), misses + u64::from(!is_found)));
    }

    /// The earliest deadline.
    pub(super) fn first_deadline_ms(&self) -> Option<u64> {
        self.deadlines.first().map(|(deadline, _)| *deadline)
    }

    /// Whether some key has its deadline after `after_ms` and at or before `until_ms`.
    pub(super) fn any_due_between(&self, after_ms: u64, until_ms: u64) -> bool {
        after_ms < until_ms
            && self
                .deadlines
                .range((after_ms + 1, Box::default())..)
                .next()
                .is_some_and(|(deadline, _)| *deadline <= until_ms)
    }

    /// The key's record, due or not.
    pub(super) fn get(&self, key: &[u8]) -> Option<&Record> {
        self.records.get(self.find(key)?)
    }

    fn find(&self, key: &[u8]) -> Option<usize> {
        self.records.find(self.records.hash(key), key)
    }

    /// The key's record unless it is due.
    pub(super) fn live(&self, key: &[u8], at_ms: u64) -> Option<&Record> {
        self.get(key).filter(|record| !record.is_due(at_ms))
    }

    /// The record at a position of the vector.
    pub(super) fn at(&self, position: usize) -> Option<&Record> {
        self.records.get(position)
    }

    /// All records in the order of the vector.
    pub(super) fn iter(&self) -> impl Iterator<Item = &Record> {
        self.records.iter()
    }

    /// Keys in a hash slot.
    pub(super) fn in_slot(&self, slot: u16) -> usize {
        self.slots.get(slot) as usize
    }

    /// Sets a key's value and deadline, whether it is there or not.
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

    /// Adds a record, or replaces the one with its key. Its hash must come from [`Keyspace::table`].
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

    /// Changes a key's deadline; the key must be there.
    pub(super) fn set_deadline(&mut self, key: &[u8], deadline_ms: Option<u64>) {
        if let Some(position) = self.find(key) {
            self.change(position, Touch::Deadline, |record| record.set_deadline(deadline_ms));
        }
    }

    /// Changes a key's value where it lies; the key must be there.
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
        // The record itself goes, and the last one moves.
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
        if let Some(old) = old_ms {
            self.deadlines.remove(&(old, key.into()));
        }
        if let Some(new) = new_ms {
            self.deadlines.insert((new, key.into()));
        }
    }

    /// Removes due keys, earliest deadline first, at most `removals_max`.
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

    /// Returns about how much memory keys and values take. A shared value counts once per key, because an edit
    /// unshares it.
    pub(super) fn memory_bytes(&self) -> u64 {
        self.memory_bytes + (self.records.len() * INDEX_BYTES) as u64
    }

    /// Begins to keep what a snapshot is to show; an earlier one is given up.
    pub(super) fn open_shadow(&mut self, shadow: Shadow) {
        self.shadow = Some(Box::new(shadow));
    }

    /// The shadow of the snapshot under way, and the keys as they are now.
    pub(super) fn shadow(&mut self) -> Option<(&mut Shadow, &Table)> {
        Some((self.shadow.as_mut()?, &self.records))
    }

    /// Returns whether the snapshot `serial` holds so much memory that writes should wait for it.
    pub(super) fn is_snapshot_behind(&self, serial: u64) -> bool {
        let shadow = self.shadow.as_ref().filter(|shadow| shadow.serial() == serial);
        shadow.is_some_and(|shadow| shadow.is_behind(self.memory_bytes()))
    }

    /// Drops the shadow of a snapshot that has ended.
    pub(super) fn close_shadow(&mut self) {
        self.shadow = None;
    }
}
