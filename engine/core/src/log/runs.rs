//! The locations of one shard's entries in its core's log, tracked as runs.
//!
//! A run is a range of consecutive entries of one term, stored in log order. A new run starts when
//! the term or the segment changes, when the shard's own bytes in the run exceed [`RUN_BYTES_MAX`],
//! or when the run would span more than [`RUN_SPAN_BYTES_MAX`] of the log. The index therefore
//! grows with bytes rather than entries, and finding one entry requires reading only a bounded part
//! of the log.
//!
//! ```text
//! log      | 4 5 |   other shards   | 6 7 | 8' 9' | 8 9 |      8', 9': term 1; 8, 9: term 2
//! runs     [4..7 term 1, from the batch of 4]         [8..9 term 2, from the batch of 8]
//! ```
//! A run loses live entries when the log is truncated or compacted, or when entries are rewritten
//! elsewhere. Its live bytes are then prorated by entry count. This is exact for entries of equal
//! size and does not depend on the order of removal.
//!
//! Most shards have few runs, and a core has thousands of shards. Up to [`RUNS_FEW_MAX`] runs are
//! therefore stored in one vector that is searched linearly; more are stored in trees.
//!
//! Index order matches log order, except for rewritten entries. During recovery there may be holes,
//! where an entry's original was trimmed and its copy has not been replayed yet.

use std::collections::{BTreeMap, BTreeSet};

use coracle_base::{LogIndex, Term};
use coracle_wal::Lsn;

use crate::limits::{RUN_BYTES_MAX, RUN_SPAN_BYTES_MAX, RUNS_FEW_MAX};
use crate::log::place::{Place, Stretch};

/// Consecutive entries of one shard and one term, and their location.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Run {
    /// First live entry.
    pub first: LogIndex,
    /// Last live entry.
    pub last: LogIndex,
    /// Term of all the entries.
    pub term: Term,
    /// Position of the batch at which to start reading the entries.
    pub batch: Lsn,
    /// Position just past the last record.
    pub end: Lsn,
    /// Number of entries written, live or not.
    pub(crate) written: u64,
    /// Size of the records of all written entries, excluding batch overhead.
    pub(crate) bytes: u64,
}

impl Run {
    /// Creates a run of entries `first` to `last`, written at `place` as `bytes` of records.
    #[must_use]
    #[inline]
    pub fn new(first: LogIndex, last: LogIndex, term: Term, place: Place, bytes: u64) -> Self {
        assert!(first.0 > 0 && first <= last, "a run has entries: {first} to {last}");
        let Place { batch, end } = place;
        Self { first, last, term, batch, end, written: last.0 - first.0 + 1, bytes }
    }

    /// Returns the number of live entries.
    #[must_use]
    pub fn entries(&self) -> u64 {
        self.last.0 - self.first.0 + 1
    }

    /// Returns the live entries' share of the record bytes.
    #[must_use]
    #[inline]
    pub fn live_bytes(&self) -> u64 {
        if self.entries() == self.written {
            return self.bytes;
        }
        let share = u128::from(self.bytes) * u128::from(self.entries()) / u128::from(self.written);
        u64::try_from(share).expect("bounded by the run's size in bytes")
    }

    /// Returns whether `next` can be merged into this run. `next` must have been written after this
    /// run, with no segment boundary in between.
    #[inline]
    pub(crate) fn takes(&self, next: &Self) -> bool {
        next.first == self.last.next()
            && next.term == self.term
            && self.bytes < RUN_BYTES_MAX
            && next.end.0 - self.batch.0 <= RUN_SPAN_BYTES_MAX
    }

    /// Merges `next`, which [`Run::takes`] must have accepted.
    #[inline]
    pub(crate) fn extend(&mut self, next: &Self) {
        self.last = next.last;
        self.end = next.end;
        self.written += next.written;
        self.bytes += next.bytes;
    }
}

/// The run that the next entry may extend.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Open {
    stretch: Stretch,
    kept: bool,
    first: LogIndex,
}

/// Storage for a large number of runs.
#[derive(Clone, Debug, Default)]
struct Trees {
    /// Non-overlapping runs, keyed by first index.
    runs: BTreeMap<LogIndex, Run>,
    /// The same runs ordered by position, as batch and first index.
    places: BTreeSet<(Lsn, LogIndex)>,
}

/// The locations of one shard's entries.
#[derive(Clone, Debug, Default)]
pub struct Runs {
    /// The run with the highest indexes, which is the only one that most appends need.
    newest: Option<Run>,
    /// The other runs, sorted by first index. Empty while `many` is in use.
    few: Vec<Run>,
    many: Option<Box<Trees>>,
    open: Option<Open>,
}

/// Equality does not depend on whether the runs are stored in a vector or in trees.
impl PartialEq for Runs {
    fn eq(&self, other: &Self) -> bool {
        self.open == other.open && self.iter().eq(other.iter())
    }
}

impl Eq for Runs {}

impl Trees {
    fn insert(&mut self, run: Run) {
        self.places.insert((run.batch, run.first));
        let before = self.runs.insert(run.first, run);
        assert!(before.is_none(), "runs do not overlap: {run:?} and {before:?}");
    }
}

impl Runs {
    /// Adds appended entries, replacing any at or above their first index. If `stretch` is given,
    /// they may extend the previous run; otherwise they form a new run.
    #[inline]
    pub fn append(&mut self, run: Run, stretch: Option<Stretch>) {
        if self.last().is_some_and(|last| last >= run.first) {
            self.truncate_from(run.first);
        }
        self.place(run, stretch, false);
    }

    /// Moves rewritten entries to their new location. Other entries are not affected.
    pub fn relocate(&mut self, run: Run, stretch: Option<Stretch>) {
        self.cut(run.first, run.last);
        self.place(run, stretch, true);
    }

    /// Removes everything from `index` on.
    pub fn truncate_from(&mut self, index: LogIndex) {
        self.cut(index, LogIndex(u64::MAX));
    }

    /// Removes everything up to and including `index`.
    pub fn compact_to(&mut self, index: LogIndex) {
        self.cut(LogIndex(0), index);
        self.open = None;
    }

    /// Removes everything.
    pub fn reset(&mut self) {
        *self = Self::default();
    }

    /// Prevents further entries from extending an existing run.
    pub(crate) fn close(&mut self) {
        self.open = None;
    }

    #[inline]
    fn place(&mut self, run: Run, stretch: Option<Stretch>, kept: bool) {
        if let (Some(open), Some(stretch)) = (self.open, stretch)
            && (open.stretch, open.kept) == (stretch, kept)
            && let Some(before) = self.get_mut(open.first)
            && before.takes(&run)
        {
            before.extend(&run);
            return;
        }
        self.insert(run);
        self.open = stretch.map(|stretch| Open { stretch, kept, first: run.first });
    }

    fn insert(&mut self, mut run: Run) {
        let Some(newest) = &mut self.newest else { return self.newest = Some(run) };
        assert_ne!(run.first, newest.first, "runs do not overlap");
        if run.first > newest.first {
            std::mem::swap(newest, &mut run);
        }
        if self.many.is_none() && self.few.len() >= RUNS_FEW_MAX {
            let mut trees = Trees::default();
            std::mem::take(&mut self.few).into_iter().for_each(|run| trees.insert(run));
            self.many = Some(Box::new(trees));
        }
        match &mut self.many {
            Some(trees) => trees.insert(run),
            None => match self.few.binary_search_by_key(&run.first, |run| run.first) {
                Ok(at) => panic!("runs do not overlap: {run:?} and {:?}", self.few[at]),
                Err(at) => {
                    self.few.reserve_exact(1);
                    self.few.insert(at, run);
                }
            },
        }
    }

    fn remove(&mut self, mut run: Run) {
        if self.newest.take_if(|newest| newest.first == run.first).is_some() {
            let Some(&next) = self.iter().next_back() else { return };
            (self.newest, run) = (Some(next), next);
        }
        match &mut self.many {
            Some(trees) => {
                trees.runs.remove(&run.first);
                trees.places.remove(&(run.batch, run.first));
                if trees.runs.len() <= RUNS_FEW_MAX / 2 {
                    self.few = std::mem::take(&mut trees.runs).into_values().collect();
                    self.many = None;
                }
            }
            None => self.few.retain(|other| other.first != run.first),
        }
    }

    #[inline]
    fn get_mut(&mut self, first: LogIndex) -> Option<&mut Run> {
        if let Some(newest) = self.newest.as_mut().filter(|run| run.first == first) {
            return Some(newest);
        }
        match &mut self.many {
            Some(trees) => trees.runs.get_mut(&first),
            None => self.few.iter_mut().find(|run| run.first == first),
        }
    }

    /// Iterates in index order over the runs that start at or below `last`.
    fn up_to(&self, last: LogIndex) -> impl DoubleEndedIterator<Item = &Run> {
        let few = &self.few[..self.few.partition_point(|run| run.first <= last)];
        let many = self.many.iter().flat_map(move |trees| trees.runs.range(..=last));
        few.iter()
            .chain(many.map(|(_, run)| run))
            .chain(self.newest.as_ref().filter(|run| run.first <= last))
    }

    fn last_up_to(&self, last: LogIndex) -> Option<Run> {
        self.up_to(last).next_back().copied()
    }

    /// Removes the entries from `first` to `last`. The rest of a run on either side is kept but can
    /// no longer be extended.
    fn cut(&mut self, first: LogIndex, last: LogIndex) {
        while let Some(run) = self.last_up_to(last)
            && run.last >= first
        {
            self.remove(run);
            if self.open.is_some_and(|open| open.first == run.first) {
                self.open = None;
            }
            if run.last > last {
                self.insert(Run { first: last.next(), ..run });
            }
            if run.first < first {
                self.insert(Run { last: first.prev(), ..run });
            }
        }
    }

    /// Returns the run that holds `index`. The entry lies between the run's `batch` and `end`.
    #[must_use]
    pub fn locate(&self, index: LogIndex) -> Option<Run> {
        self.last_up_to(index).filter(|run| run.last >= index)
    }

    /// Returns the term of the entry at `index`.
    #[must_use]
    pub fn term_at(&self, index: LogIndex) -> Option<Term> {
        self.locate(index).map(|run| run.term)
    }

    /// Returns the index of the first entry.
    #[must_use]
    pub fn first(&self) -> Option<LogIndex> {
        self.iter().next().map(|run| run.first)
    }

    /// Returns the index of the last entry.
    #[must_use]
    pub fn last(&self) -> Option<LogIndex> {
        self.newest.as_ref().map(|run| run.last)
    }

    /// Returns the position of the oldest batch that is still needed.
    #[must_use]
    pub fn oldest(&self) -> Option<Lsn> {
        let many =
            self.many.as_ref().and_then(|trees| trees.places.first()).map(|(batch, _)| *batch);
        self.few.iter().chain(&self.newest).map(|run| run.batch).chain(many).min()
    }

    /// Iterates over all runs in index order.
    pub fn iter(&self) -> impl DoubleEndedIterator<Item = &Run> {
        let many = self.many.iter().flat_map(|trees| trees.runs.values());
        self.few.iter().chain(many).chain(&self.newest)
    }

    /// Returns the number of runs.
    #[must_use]
    pub fn len(&self) -> usize {
        self.many.as_ref().map_or(self.few.len(), |trees| trees.runs.len())
            + self.newest.iter().len()
    }

    /// Returns whether there are no entries.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Iterates in descending order over the runs that have entries between `first` and `last`.
    pub fn overlapping(&self, first: LogIndex, last: LogIndex) -> impl Iterator<Item = &Run> {
        let below = self.up_to(last).rev();
        below.take_while(move |run| run.last >= first)
    }

    /// Iterates in log order over the runs that start in `start..end`.
    pub fn between(&self, start: Lsn, end: Lsn) -> impl Iterator<Item = &Run> {
        let from = (start, LogIndex(0));
        let to = (end.max(start), LogIndex(0));
        let within = |run: &&Run| start <= run.batch && run.batch < end;
        let many = self.many.iter().flat_map(move |trees| {
            let places = trees.places.range(from..to);
            places.filter_map(|(_, first)| trees.runs.get(first))
        });
        let mut all: Vec<&Run> =
            many.chain(self.few.iter().chain(&self.newest).filter(within)).collect();
        all.sort_by_key(|run| (run.batch, run.first));
        all.into_iter()
    }

    /// Returns the size of the live entries in a part of the log; see [`Runs::between`].
    #[must_use]
    pub fn live_bytes(&self, start: Lsn, end: Lsn) -> u64 {
        self.between(start, end).map(Run::live_bytes).sum()
    }

    /// Returns the first hole above `base`, as the indexes just before and just after it.
    #[must_use]
    pub fn hole(&self, base: LogIndex) -> Option<(LogIndex, LogIndex)> {
        let mut after = base;
        for run in self.iter() {
            if run.first > after.next() {
                return Some((after, run.first));
            }
            after = after.max(run.last);
        }
        None
    }

    /// Returns the first index of each term, in order.
    #[must_use]
    pub fn terms(&self) -> Vec<(LogIndex, Term)> {
        let mut terms: Vec<(LogIndex, Term)> = Vec::new();
        for run in self.iter() {
            if terms.last().is_none_or(|(_, term)| *term != run.term) {
                terms.push((run.first, run.term));
            }
        }
        terms
    }
}

#[cfg(test)]
mod tests;
