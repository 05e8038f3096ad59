//! Copy-on-write state that preserves the original records for a snapshot in progress.
//!
//! The snapshot covers the first `end` positions of the vector. A cursor walks them upward, and
//! positions below the cursor are finished. Each position from the cursor to the end is always in
//! one of these states:
//!
//! - **ahead**: its original record has already been written, out of order;
//! - **aside**: its original record is saved here;
//! - neither: its original record is still in the vector.
//!
//! Any change to a position must therefore call [`Shadow::keep`] first. A removal changes two
//! positions: the key's own, and the last one, whose key moves into the gap. A new key gets a
//! position that is either beyond the end, or was vacated earlier and so is aside or ahead. When
//! all keys are removed at once, the whole vector moves here (**cleared**), and later changes no
//! longer affect the snapshot.
//!
//! # Memory
//! A record is cloned before it changes. A long value is shared with the clone until it is replaced
//! or edited. When the saved records exceed [`Bounds::soft`], the snapshot writes them first, out
//! of order. When they exceed [`Bounds::hard`], the snapshot is **behind**, and the engine applies
//! no entries until it has caught up. The limit is therefore exceeded by one entry at most. Each
//! position is written exactly once, so a snapshot finishes under any load.

use std::collections::BTreeMap;

use super::longest::longest_value;
use super::record::Record;
use super::table::{Records, Table};
use crate::limits::{
    SNAPSHOT_ASIDE_BYTES_MIN, SNAPSHOT_ASIDE_HARD_PARTS, SNAPSHOT_ASIDE_SOFT_PARTS,
};

/// Memory overhead of a saved record: an entry in a B-tree that is two-thirds full.
const ASIDE_MEMORY_BYTES: usize = size_of::<(usize, Aside)>() * 3 / 2;

/// Limits on the memory that a snapshot uses in addition to the state.
#[derive(Clone, Copy, Debug)]
pub(super) struct Bounds {
    /// Above this many bytes, saved records are written first.
    pub(super) soft: usize,
    /// Above this many bytes, writes wait for the snapshot.
    pub(super) hard: usize,
}

impl Bounds {
    /// Returns the limits for a state that uses `memory_bytes` of memory.
    pub(super) fn of(memory_bytes: u64) -> Self {
        let least = SNAPSHOT_ASIDE_BYTES_MIN.max(4 * longest_value());
        let part =
            |parts: u64| usize::try_from(memory_bytes / parts).unwrap_or(usize::MAX).max(least);
        let (soft, hard) = (part(SNAPSHOT_ASIDE_SOFT_PARTS), part(SNAPSHOT_ASIDE_HARD_PARTS));
        Self { soft, hard: hard.max(2 * least) }
    }
}

/// The part of a record that is about to change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Touch {
    /// Only the deadline: the value stays at its position.
    Deadline,
    /// The value changes, is removed, or moves to a position where it is no longer tracked.
    Value,
}

/// A record as it was when the snapshot began.
#[derive(Debug)]
struct Aside {
    record: Record,
    /// Whether the value is still shared with the live record at the same position, and so needs no
    /// extra memory.
    shares_value: bool,
}

impl Aside {
    fn bytes(&self) -> usize {
        let shared = if self.shares_value { self.record.shared_bytes() } else { 0 };
        ASIDE_MEMORY_BYTES + self.record.memory_bytes() - size_of::<Record>() - shared
    }
}

/// A set of positions, one bit each. It grows on demand.
#[derive(Debug, Default)]
struct Positions(Vec<u64>);

impl Positions {
    fn contains(&self, position: usize) -> bool {
        self.0.get(position / 64).is_some_and(|word| word >> (position % 64) & 1 == 1)
    }

    fn insert(&mut self, position: usize) {
        self.0.resize(self.0.len().max(position / 64 + 1), 0);
        self.0[position / 64] |= 1 << (position % 64);
    }
}

/// The item at the snapshot's cursor.
pub(super) enum Next<'a> {
    /// A record that is still in the vector. Call [`Shadow::pass`] to advance past it.
    InPlace(&'a Record),
    /// A saved record, or one from the cleared vector. The cursor has advanced past it.
    Taken(Record),
    /// A position with nothing left to write, which was skipped.
    Nothing,
    /// All positions are finished.
    End,
}

#[derive(Debug)]
pub(super) struct Shadow {
    serial: u64,
    cursor: usize,
    end: usize,
    aside: BTreeMap<usize, Aside>,
    ahead: Positions,
    /// Memory used by `aside`.
    bytes: usize,
    /// Memory that the keys used when the snapshot began.
    initial_bytes: u64,
    bounds: Bounds,
    cleared: Option<Cleared>,
}

/// The records that the keyspace held when it was cleared during the snapshot.
#[derive(Debug)]
struct Cleared {
    records: Records,
    /// Position of the next item in `records`. It may be below the cursor.
    position: usize,
    /// Memory used by `records`.
    bytes: u64,
}

impl Cleared {
    fn next(&mut self) -> Option<Record> {
        self.position += 1;
        self.records.next().inspect(|record| self.bytes -= record.memory_bytes() as u64)
    }
}

impl Shadow {
    /// Creates the shadow for a snapshot of the first `end` positions, which use `initial_bytes` of
    /// memory. `serial` identifies the snapshot.
    pub(super) fn new(serial: u64, end: usize, initial_bytes: u64, bounds: Bounds) -> Self {
        let (aside, ahead) = (BTreeMap::new(), Positions::default());
        Self {
            serial,
            cursor: 0,
            end,
            aside,
            ahead,
            bytes: 0,
            initial_bytes,
            bounds,
            cleared: None,
        }
    }

    pub(super) fn serial(&self) -> u64 {
        self.serial
    }

    /// Saves the record at `position` before it is changed or removed, if the snapshot still needs
    /// it.
    #[inline]
    pub(super) fn keep(
        shadow: &mut Option<Box<Self>>,
        position: usize,
        record: &Record,
        touch: Touch,
    ) {
        if let Some(open) = shadow
            && open.wants(position)
        {
            open.set_aside(position, record, touch);
        }
    }

    fn set_aside(&mut self, position: usize, record: &Record, touch: Touch) {
        let aside = self.aside.entry(position).or_insert_with(|| {
            let aside = Aside { record: record.clone(), shares_value: true };
            self.bytes += aside.bytes();
            aside
        });
        if touch == Touch::Value && std::mem::take(&mut aside.shares_value) {
            self.bytes += aside.record.shared_bytes();
        }
    }

    /// Takes over all `records`, which use `bytes` of memory, when the keyspace is cleared.
    pub(super) fn keep_all(&mut self, records: Table, bytes: u64) {
        if self.cleared.is_none() {
            self.cleared = Some(Cleared { records: records.into_records(), position: 0, bytes });
        }
    }

    /// Returns whether a position of the vector is still to be written.
    fn wants(&self, position: usize) -> bool {
        (self.cursor..self.end).contains(&position)
            && self.cleared.is_none()
            && !self.ahead.contains(position)
    }

    /// Returns whether writes should wait for the snapshot, given that the keys use `live_bytes` of
    /// memory. Memory freed since the snapshot began, for example by `FLUSHALL`, is available to
    /// the snapshot.
    pub(super) fn is_behind(&self, live_bytes: u64) -> bool {
        let held = self.bytes as u64 + self.cleared.as_ref().map_or(0, |cleared| cleared.bytes);
        let freed = self.initial_bytes.saturating_sub(live_bytes);
        held.saturating_sub(freed) > self.bounds.hard as u64
    }

    /// Returns whether the saved records are so large that they should be written out of order.
    pub(super) fn is_large(&self) -> bool {
        self.bytes > self.bounds.soft && !self.aside.is_empty() && self.cleared.is_none()
    }

    /// Removes and returns the saved record with the highest position, to be written out of order.
    pub(super) fn take_ahead(&mut self) -> Option<(usize, Record)> {
        let (position, aside) = self.aside.pop_last()?;
        self.bytes -= aside.bytes();
        self.ahead.insert(position);
        Some((position, aside.record))
    }

    /// Returns the next item in position order. `records` is the current vector.
    pub(super) fn next<'a>(&mut self, records: &'a Table) -> Next<'a> {
        let at = self.cursor;
        if at == self.end {
            return Next::End;
        }
        if let Some(cleared) = &mut self.cleared
            && cleared.position < at
        {
            // The snapshot wrote this record before the keyspace was cleared. Drop only one such
            // record per call to bound the work, because there may be many.
            cleared.next();
            return Next::Nothing;
        }
        let cleared = self.cleared.as_mut().and_then(Cleared::next);
        if self.ahead.contains(at) {
            self.cursor += 1;
            return Next::Nothing;
        }
        if self.aside.first_key_value().is_some_and(|(position, _)| *position == at)
            && let Some((_, aside)) = self.aside.pop_first()
        {
            self.bytes -= aside.bytes();
            self.cursor += 1;
            return Next::Taken(aside.record);
        }
        if let Some(record) = cleared {
            self.cursor += 1;
            return Next::Taken(record);
        }
        Next::InPlace(records.get(at).unwrap_or_else(|| {
            let (end, count) = (self.end, records.len());
            panic!(
                "position {at} of {end} is neither in the saved records nor among the {count} keys"
            )
        }))
    }

    /// Advances past a record that is still in the vector.
    pub(super) fn pass(&mut self) {
        self.cursor += 1;
    }
}
