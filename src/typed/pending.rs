//! [`PendingRows`]: the rows that a leader's outcomes have changed, until they are applied.
//!
//! They lie above the committed rows, in two generations. The older one is dropped as a whole once all its
//! entries are applied, and the newer one then takes its place. No row is ever removed by itself, and both
//! together hold at most twice what is in flight.

use std::cell::RefCell;
use std::ops::Range;

use coracle_base::LogIndex;
use coracle_shard::machine::outcome::{Record, Recorder};
use coracle_tables::row_log::RowLog;
use coracle_tables::row_map::Order;

use super::overlay::merge;
use super::rows::{Rows, Scan};
use crate::limits::{PENDING_GAP_KEYS_MIN, PENDING_GAPS_MAX, ROW_OVERHEAD_BYTES};

#[derive(Default)]
pub(super) struct PendingRows {
    newer: RowLog,
    older: RowLog,
    /// The last entry that has changed `older`.
    older_until: LogIndex,
    /// The number of changes in `newer` that precede the current command.
    kept: usize,
    /// Ranges without a row, in which scans have passed many removed ones. Without them, each look at the head
    /// of a queue would step over all jobs whose removal is in flight.
    gaps: RefCell<Vec<Gap>>,
}

struct Gap {
    keys: Range<Vec<u8>>,
    /// The order of the scan that has found it.
    order: Order,
}

impl PendingRows {
    /// Returns the rows that a command sees. Its changes go to `recorder` too.
    pub(super) fn above<'a>(
        &'a mut self,
        committed: &'a dyn Rows,
        recorder: &'a Recorder,
    ) -> Recording<'a> {
        Recording { pending: self, committed, recorder }
    }

    /// Makes the changes of the current command final.
    #[inline]
    pub(super) fn keep(&mut self) {
        self.kept = self.newer.len();
    }

    /// Undoes the changes of the current command.
    pub(super) fn undo(&mut self) {
        // The command may have removed a row, and then scanned past it.
        self.newer.truncate(self.kept, |key| fill(self.gaps.get_mut(), key));
    }

    /// Drops the changes that are `applied`. The newest ones are from the entry `recorded`, or an earlier one.
    pub(super) fn advance(&mut self, applied: LogIndex, recorded: LogIndex) {
        if applied >= recorded {
            self.newer.clear();
            self.older.clear();
            self.gaps.get_mut().clear();
        } else if applied >= self.older_until {
            self.older.clear();
            std::mem::swap(&mut self.older, &mut self.newer);
            self.older_until = recorded;
        }
        self.keep();
    }
}

/// Records that `key` may have a row. A gap keeps the end at which its scans start.
#[inline]
fn fill(gaps: &mut [Gap], key: &[u8]) {
    for Gap { keys, order } in gaps {
        if *keys.start <= *key && *key < *keys.end {
            match order {
                Order::Ascending => keys.end = key.to_vec(),
                Order::Descending => keys.start = [key, &[0]].concat(),
            }
        }
    }
}

/// The rows of a lookahead, for one command.
pub(super) struct Recording<'a> {
    pending: &'a mut PendingRows,
    committed: &'a dyn Rows,
    recorder: &'a Recorder,
}

impl Rows for Recording<'_> {
    fn get(&self, key: &[u8], value: &mut Vec<u8>) -> bool {
        match self.pending.newer.get(key).or_else(|| self.pending.older.get(key)) {
            Some(Some(changed)) => value.extend_from_slice(changed),
            Some(None) => return false,
            None => return self.committed.get(key, value),
        }
        true
    }

    fn scan(&self, start: &[u8], end: &[u8], order: Order) -> Box<dyn Scan + '_> {
        let PendingRows { newer, older, gaps, .. } = &*self.pending;
        if newer.is_empty() && older.is_empty() {
            return self.committed.scan(start, end, order);
        }
        let (mut from, mut until) = (start.to_vec(), end.to_vec());
        let mut known = gaps.borrow_mut();
        let is_at_start = |gap: &Gap| match order {
            Order::Ascending => gap.keys.contains(&from),
            Order::Descending => gap.keys.start < until && until <= gap.keys.end,
        };
        let gap = known.iter().position(is_at_start);
        if let Some(Gap { keys, .. }) = gap.map(|at| known.remove(at)) {
            match order {
                Order::Ascending => from = keys.end.clone().min(until.clone()),
                Order::Descending => until = keys.start.clone().max(from.clone()),
            }
            // The most recently used one is last.
            known.push(Gap { keys, order });
        }
        let mut rows = self.committed.scan(&from, &until, order);
        for changed in [older, newer].into_iter().filter(|changed| !changed.is_empty()) {
            rows = merge(changed.sorted(), rows, &from[..]..&until, order);
        }
        let unscanned = Some(start.to_vec()..end.to_vec());
        Box::new(GapScan { rows, gaps, order, unscanned, has_used_gap: gap.is_some() })
    }

    fn set(&mut self, key: &[u8], value: Option<&[u8]>) {
        let cost = |value_bytes| (key.len() + value_bytes + ROW_OVERHEAD_BYTES) as i64;
        let mut growth = value.map_or(0, |value| cost(value.len()));
        let mut old = Vec::new();
        if self.recorder.measures && self.get(key, &mut old) {
            growth -= cost(old.len());
        }
        self.recorder.add(Record::Row(key, value), growth);
        self.pending.newer.push(key, value);
        if value.is_some() {
            fill(self.pending.gaps.get_mut(), key);
        }
    }

    /// The lookahead keeps or undoes the rows together with the fields.
    fn end_command(&mut self, _: bool) {}

    fn recorder(&self) -> Option<&Recorder> {
        Some(self.recorder)
    }
}

/// Notes the gap in front of a scan's first row.
struct GapScan<'a> {
    rows: Box<dyn Scan + 'a>,
    gaps: &'a RefCell<Vec<Gap>>,
    order: Order,
    /// The whole range, until the first row is found.
    unscanned: Option<Range<Vec<u8>>>,
    has_used_gap: bool,
}

impl Scan for GapScan<'_> {
    fn next(&mut self) -> Option<(&[u8], &[u8])> {
        let Some(mut keys) = self.unscanned.take() else { return self.rows.next() };
        let skipped = self.rows.skip_removed();
        let first = self.rows.next();
        if skipped < PENDING_GAP_KEYS_MIN {
            return first;
        }
        match (first, self.order) {
            (Some((key, _)), Order::Ascending) => keys.end = key.to_vec(),
            (Some((key, _)), Order::Descending) => keys.start = [key, &[0]].concat(),
            (None, _) => {}
        }
        let mut gaps = self.gaps.borrow_mut();
        if self.has_used_gap {
            // The new gap extends that one.
            gaps.pop();
        } else if gaps.len() >= PENDING_GAPS_MAX {
            gaps.remove(0);
        }
        gaps.push(Gap { keys, order: self.order });
        first
    }
}

#[cfg(test)]
mod tests;
