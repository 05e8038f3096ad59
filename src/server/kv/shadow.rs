//! What a snapshot under way still has to show although it has changed since.
//!
//! The snapshot is of `end` positions of the vector. A cursor walks over them upwards; positions below it are
//! done with. For each position from the cursor to the end, one of these holds at any time:
//!
//! - it is **ahead**: what lay there has been shown before its turn;
//! - it is **aside**: what lay there when the snapshot began is kept here;
//! - neither: it still lies there in the vector.
//!
//! So whoever changes what lies at a position shows it first ([`Shadow::keep`]). A removal
//! changes two: the position of the key, and the last one, from where a key moves into the gap. A key that is
//! new lies at a position that is beyond the end, or that was vacated before and hence is aside or ahead.
//! When all keys are removed at once, the whole vector moves here (**cleared**) and nothing that comes later
//! concerns the snapshot.
//!
//! # Memory
//! A record that changes is cloned; a long value is shared with the clone until it is replaced or edited. When more than
//! [`Bounds::soft`] is aside, the snapshot writes those records first, out of turn. When more than [`Bounds::hard`] is,
//! the snapshot is **behind**, and the engine applies no entries until it has caught up. The limit is therefore exceeded
//! by one entry at most. Each position is written exactly once, so a snapshot finishes under any load.

use std::collections::BTreeMap;

use super::longest::longest_value;
use super::record::Record;
use super::table::{Records, Table};
use crate::server::limits::{
    SNAPSHOT_ASIDE_BYTES_MIN, SNAPSHOT_ASIDE_HARD_PARTS, SNAPSHOT_ASIDE_SOFT_PARTS,
};

/// What a record that is aside takes in memory besides its own: an entry of a B-tree that is two thirds full.
const ASIDE_MEMORY_BYTES: usize = size_of::<(usize, Aside)>() * 3 / 2;

/// How much memory may be used beside the state.
#[derive(Clone, Copy, Debug)]
pub(super) struct Bounds {
    /// Beyond so many bytes, what is aside is shown first.
    pub(super) soft: usize,
    /// Beyond so many bytes, writes wait for the snapshot.
    pub(super) hard: usize,
}

impl Bounds {
    /// For a state that takes so many bytes of memory.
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
    /// The record at the same position of the vector still has this value, which then costs no extra memory.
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

/// What the cursor finds next.
pub(super) enum Next<'a> {
    /// A record that still lies in the vector. [`Shadow::pass`] goes on to the next one.
    InPlace(&'a Record),
    /// A record that was aside, or that nobody else has any more; the cursor is behind it.
    Taken(Record),
    /// Nothing at this position any more; the cursor is behind it.
    Nothing,
    /// All positions are done with.
    End,
}

#[derive(Debug)]
pub(super) struct Shadow {
    serial: u64,
    cursor: usize,
    end: usize,
    aside: BTreeMap<usize, Aside>,
    ahead: Positions,
    /// Memory that `aside` takes.
    bytes: usize,
    /// Memory that the keys took when the snapshot began.
    initial_bytes: u64,
    bounds: Bounds,
    cleared: Option<Cleared>,
}

/// All that was in the vector when it was cleared.
#[derive(Debug)]
struct Cleared {
    records: Records,
    /// Position of the next of `records`; it may be below the cursor.
    position: usize,
    /// Memory that `records` takes.
    bytes: u64,
}

impl Cleared {
    fn next(&mut self) -> Option<Record> {
        self.position += 1;
        self.records.next().inspect(|record| self.bytes -= record.memory_bytes() as u64)
    }
}

impl Shadow {
    /// For a snapshot of the first `end` positions, which take `initial_bytes` of memory. `serial` tells it from others.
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

    /// What lies at `position` will change, or be gone.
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

    /// All keys were removed; `records` is what they were, and they take `bytes` of memory.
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

    /// Returns whether writes should wait for the snapshot, when the keys take `live_bytes` of memory. Memory that the
    /// keys have freed since the snapshot began, as by `FLUSHALL`, is available to it.
    pub(super) fn is_behind(&self, live_bytes: u64) -> bool {
        let held = self.bytes as u64 + self.cleared.as_ref().map_or(0, |cleared| cleared.bytes);
        let freed = self.initial_bytes.saturating_sub(live_bytes);
        held.saturating_sub(freed) > self.bounds.hard as u64
    }

    /// Whether so much is aside that it should be shown out of turn.
    pub(super) fn is_large(&self) -> bool {
        self.bytes > self.bounds.soft && !self.aside.is_empty() && self.cleared.is_none()
    }

    /// Takes out a record to be shown out of turn, and its position: the one whose turn would come last.
    pub(super) fn take_ahead(&mut self) -> Option<(usize, Record)> {
        let (position, aside) = self.aside.pop_last()?;
        self.bytes -= aside.bytes();
        self.ahead.insert(position);
        Some((position, aside.record))
    }

    /// What comes next in its turn. `records` is the vector as it is now.
    pub(super) fn next<'a>(&mut self, records: &'a Table) -> Next<'a> {
        let at = self.cursor;
        if at == self.end {
            return Next::End;
        }
        if let Some(cleared) = &mut self.cleared
            && cleared.position < at
        {
            // It was shown before the vector was cleared. One at a time: there may be many.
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
            panic!("position {at} of {end} is neither aside nor among {count} keys")
        }))
    }

    /// Goes on behind a record that still lies in the vector.
    pub(super) fn pass(&mut self) {
        self.cursor += 1;
    }
}
