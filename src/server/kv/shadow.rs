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
//! A record that changes is copied, with an entry of a map. That is little while the snapshot is written faster than keys change. When more
//! than [`Bounds::soft`] is aside, the snapshot shows that first, out of turn. When more than [`Bounds::hard`]
//! is, the shadow closes itself and the snapshot fails.

use std::collections::{BTreeMap, BTreeSet};

use super::longest::longest_value;
use super::record::Record;
use super::table::{Records, Table};
use crate::server::limits::{
    SNAPSHOT_ASIDE_BYTES_MIN, SNAPSHOT_ASIDE_HARD_PARTS, SNAPSHOT_ASIDE_SOFT_PARTS,
};

/// What a record that is aside takes in memory besides its own: an entry of a B-tree that is two thirds full.
const ASIDE_MEMORY_BYTES: usize = size_of::<(usize, Record)>() * 3 / 2;

/// What a position that is ahead takes in memory.
const AHEAD_MEMORY_BYTES: usize = size_of::<usize>() * 2;

/// How much memory may be used beside the state.
#[derive(Clone, Copy, Debug)]
pub(super) struct Bounds {
    /// Beyond so many bytes, what is aside is shown first.
    pub(super) soft: usize,
    /// Beyond so many bytes the snapshot is given up.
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

fn aside_bytes(record: &Record) -> usize {
    ASIDE_MEMORY_BYTES + record.memory_bytes() - size_of::<Record>()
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
    aside: BTreeMap<usize, Record>,
    ahead: BTreeSet<usize>,
    /// What `aside` and `ahead` take in memory.
    bytes: usize,
    bounds: Bounds,
    cleared: Option<Cleared>,
}

/// All that was in the vector when it was cleared.
#[derive(Debug)]
struct Cleared {
    records: Records,
    /// Position of the next of `records`; it may be below the cursor.
    position: usize,
}

impl Shadow {
    /// For a snapshot of the first `end` positions. `serial` tells it from others.
    pub(super) fn new(serial: u64, end: usize, bounds: Bounds) -> Self {
        let (aside, ahead) = (BTreeMap::new(), BTreeSet::new());
        Self { serial, cursor: 0, end, aside, ahead, bytes: 0, bounds, cleared: None }
    }

    pub(super) fn serial(&self) -> u64 {
        self.serial
    }

    /// What lies at `position` will change, or be gone.
    #[inline]
    pub(super) fn keep(shadow: &mut Option<Box<Self>>, position: usize, record: &Record) {
        let Some(open) = shadow else { return };
        if open.wants(position) {
            open.bytes += aside_bytes(record);
            open.aside.insert(position, record.clone());
            if open.bytes > open.bounds.hard {
                *shadow = None;
            }
        }
    }

    /// All keys were removed; `records` is what they were.
    pub(super) fn keep_all(&mut self, records: Table) {
        if self.cleared.is_none() {
            self.cleared = Some(Cleared { records: records.into_records(), position: 0 });
        }
    }

    /// Whether what lies at `position` is still to be shown and nowhere but there.
    fn wants(&self, position: usize) -> bool {
        (self.cursor..self.end).contains(&position)
            && self.cleared.is_none()
            && !self.aside.contains_key(&position)
            && !self.ahead.contains(&position)
    }

    /// Whether so much is aside that it should be shown out of turn.
    pub(super) fn is_large(&self) -> bool {
        self.bytes > self.bounds.soft && !self.aside.is_empty() && self.cleared.is_none()
    }

    /// Takes out a record to be shown out of turn, and its position: the one whose turn would come last.
    pub(super) fn take_ahead(&mut self) -> Option<(usize, Record)> {
        let (position, record) = self.aside.pop_last()?;
        self.bytes -= aside_bytes(&record);
        self.bytes += AHEAD_MEMORY_BYTES;
        self.ahead.insert(position);
        Some((position, record))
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
            cleared.records.next();
            cleared.position += 1;
            return Next::Nothing;
        }
        let cleared = match &mut self.cleared {
            None => None,
            Some(cleared) => {
                cleared.position += 1;
                cleared.records.next()
            }
        };
        if self.ahead.first() == Some(&at) {
            self.ahead.pop_first();
            self.bytes -= AHEAD_MEMORY_BYTES;
            self.cursor += 1;
            return Next::Nothing;
        }
        if self.aside.first_key_value().is_some_and(|(position, _)| *position == at)
            && let Some((_, record)) = self.aside.pop_first()
        {
            self.bytes -= aside_bytes(&record);
            self.cursor += 1;
            return Next::Taken(record);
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
