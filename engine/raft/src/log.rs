//! The Raft view of a replica's log: the term boundaries, the newest entries, and the cursors over
//! them.
//!
//! ```text
//!   index      base | base+1 ........ | first in memory ........ last
//!   term       known| known, by runs  | known
//!   payload    gone | on disk only    | here
//!
//!   base <= committed <= last          base <= durable <= last
//!   first in memory <= durable + 1, or base + 1
//! ```
//! `committed` may be ahead of `durable`, because an entry can become durable on a majority of
//! other replicas first.
//!
//! Entries at or below the base are covered by a snapshot and have been *compacted*. Entries
//! between the base and the first entry in memory have been *evicted*: they are durable, and the
//! caller reads them from disk on demand. Terms never decrease along the log, so the first index of
//! each term determines the term of every entry. Entries in memory are held as [`EntryRun`]s, which
//! are split at cursors as needed.
//!
//! Only durable entries can be evicted, so all other entries are in memory. A truncation may reach
//! below the first entry in memory, which leaves no entries in memory.

use std::collections::VecDeque;

use coracle_base::{LogIndex, Term};
use coracle_wal::{prefetch, sometimes};
use smallvec::SmallVec;

use crate::config::StartError;
use crate::configurations::Configurations;
use crate::membership::Configuration;
use crate::message::Entry;
use crate::run::{EntryRun, Runs, cost_of, fitting};

const NOT_HOLDING: LogIndex = LogIndex(u64::MAX);

/// The log of one replica.
#[derive(Clone, Debug)]
pub struct RaftLog {
    /// Position before the first entry; (0, 0) for a log from the beginning.
    base: (LogIndex, Term),
    /// The first index of each term in the log, with that term. Covers only entries after `base`.
    terms: SmallVec<(LogIndex, Term), 1>,
    last: LogIndex,
    /// The newest entries, up to `last`.
    runs: VecDeque<EntryRun>,
    /// The first index in `runs`, or the one after `last`.
    first_in_memory: LogIndex,
    /// [`Entry::cost`] of all entries in memory.
    memory: usize,
    /// The configuration history.
    configurations: Configurations,
    /// The last index that was handed to the caller to be written to disk.
    handed_out: LogIndex,
    /// The later entries are [held](crate::held). It is [`NOT_HOLDING`] unless there are any, or are about to be.
    released: LogIndex,
    durable: LogIndex,
    committed: LogIndex,
    /// The number of times that entries were overwritten.
    rewrites: u64,
    /// The lowest index that was ever overwritten. See [`RaftLog::mark_durable`].
    rewritten_from: LogIndex,
    /// The value of `rewrites` just after a snapshot replaced the log. Reset to `None` once that
    /// replacement is durable.
    reset: Option<u64>,
}

impl RaftLog {
    /// Restores a log that was recovered from disk and is entirely durable.
    ///
    /// The log follows `(base_index, base_term)` and ends at `last`. `terms` lists the first index
    /// of each term above the base. `entries` holds the newest entries up to `last`, and may be
    /// empty.
    ///
    /// # Errors
    /// Returns [`StartError::TermsBroken`] if `terms` does not describe a log from the base to
    /// `last`, and [`StartError::LogBroken`] if an entry does not follow its predecessor or its
    /// term contradicts `terms`.
    pub fn restore(
        base_index: LogIndex,
        base_term: Term,
        terms: Vec<(LogIndex, Term)>,
        last: LogIndex,
        entries: Vec<Entry>,
    ) -> Result<Self, StartError> {
        let (mut after, mut after_term) = (base_index, base_term);
        for (place, &(index, term)) in terms.iter().enumerate() {
            let in_order = if place == 0 {
                index == base_index.next() && term >= base_term
            } else {
                index > after && term > after_term
            };
            if !in_order || index > last {
                return Err(StartError::TermsBroken { index, term, base: base_index, last });
            }
            (after, after_term) = (index, term);
        }
        if terms.is_empty() != (last == base_index) || last < base_index {
            let (index, term) = (base_index, base_term);
            return Err(StartError::TermsBroken { index, term, base: base_index, last });
        }
        let count = entries.len() as u64;
        let Some(before) = last.0.checked_sub(count).filter(|before| *before >= base_index.0)
        else {
            let (index, term) = (base_index, base_term);
            return Err(StartError::TermsBroken { index, term, base: base_index, last });
        };
        let mut log = Self {
            base: (base_index, base_term),
            terms: SmallVec::from(&terms[..]),
            last,
            runs: VecDeque::new(),
            first_in_memory: LogIndex(before).next(),
            handed_out: last,
            released: NOT_HOLDING,
            memory: entries.iter().map(Entry::cost).sum(),
            configurations: Configurations::default(),
            durable: last,
            committed: base_index,
            rewrites: 0,
            rewritten_from: LogIndex(u64::MAX),
            reset: None,
        };
        let mut after = LogIndex(before);
        for entry in &entries {
            if entry.index != after.next() || log.term_at(entry.index) != Some(entry.term) {
                return Err(StartError::LogBroken {
                    after,
                    after_term: log.term_at(after).unwrap_or_default(),
                    found: entry.index,
                    found_term: entry.term,
                });
            }
            after = entry.index;
        }
        entries.iter().for_each(|entry| log.configurations.append(entry));
        log.runs = entries.into_iter().map(EntryRun::from).collect();
        Ok(log)
    }

    /// Sets the recovered configurations: a snapshot's `configuration` at `index`, and those of all
    /// later entries in log order, including evicted entries.
    #[must_use]
    pub fn with_configurations(
        mut self,
        index: LogIndex,
        configuration: Configuration,
        later: Vec<(LogIndex, Configuration)>,
    ) -> Self {
        self.configurations = Configurations::restore(index, configuration, later);
        self
    }

    /// Creates a log from durable entries that follow `(base_index, base_term)`, and keeps them all
    /// in memory.
    ///
    /// # Errors
    /// Returns [`StartError::LogBroken`] if an entry does not follow its predecessor.
    pub fn in_memory(
        base_index: LogIndex,
        base_term: Term,
        entries: Vec<Entry>,
    ) -> Result<Self, StartError> {
        let (mut after, mut after_term) = (base_index, base_term);
        let mut terms: Vec<(LogIndex, Term)> = Vec::new();
        for entry in &entries {
            if entry.index != after.next() || entry.term < after_term {
                return Err(StartError::LogBroken {
                    after,
                    after_term,
                    found: entry.index,
                    found_term: entry.term,
                });
            }
            if terms.last().is_none_or(|(_, term)| *term != entry.term) {
                terms.push((entry.index, entry.term));
            }
            (after, after_term) = (entry.index, entry.term);
        }
        Self::restore(base_index, base_term, terms, after, entries)
    }

    /// Creates an empty log.
    #[must_use]
    pub fn empty() -> Self {
        Self {
            base: (LogIndex(0), Term(0)),
            terms: SmallVec::new(),
            last: LogIndex(0),
            runs: VecDeque::new(),
            first_in_memory: LogIndex(1),
            handed_out: LogIndex(0),
            released: NOT_HOLDING,
            memory: 0,
            configurations: Configurations::default(),
            durable: LogIndex(0),
            committed: LogIndex(0),
            rewrites: 0,
            rewritten_from: LogIndex(u64::MAX),
            reset: None,
        }
    }

    /// Shares allocations with `other` where the contents are equal.
    pub(super) fn share_with(&mut self, other: &Self) {
        self.configurations.share_with(&other.configurations);
    }

    /// Frees spare capacity while the log is idle.
    pub(super) fn rest(&mut self) {
        self.terms.shrink_to_fit();
        self.runs.shrink_to_fit();
        self.configurations.rest();
    }

    /// Returns the index before the first entry.
    #[must_use]
    pub fn base_index(&self) -> LogIndex {
        self.base.0
    }

    /// Returns the term of the last compacted entry, which precedes the first entry of the log.
    #[must_use]
    pub fn base_term(&self) -> Term {
        self.base.1
    }

    /// Returns the first index of each term among the entries that are not compacted, in order.
    pub fn terms(&self) -> impl Iterator<Item = (LogIndex, Term)> {
        self.terms.iter().copied()
    }

    /// Returns the configuration at the end of the log.
    #[must_use]
    pub fn configuration(&self) -> &Configuration {
        self.configurations.current()
    }

    /// Returns the index of the entry that holds [`RaftLog::configuration`], or the base index if
    /// that entry has been compacted.
    #[must_use]
    pub fn configuration_index(&self) -> LogIndex {
        self.configurations.current_index()
    }

    /// Returns the configuration at `index`, which must not be below the base.
    ///
    /// On a joining replica it is empty until the log contains a configuration entry. No snapshot
    /// may be taken at such an index, because its configuration is unknown.
    #[must_use]
    pub fn configuration_at(&self, index: LogIndex) -> &Configuration {
        self.configurations.at(index)
    }

    pub(super) fn configurations(&self) -> &Configurations {
        &self.configurations
    }

    /// Sets the initial configuration, unless one is already known.
    pub(super) fn begin_with(&mut self, initial: Configuration) {
        if self.configurations.is_unknown() {
            self.configurations.begin_with(initial);
        }
    }

    /// Returns the index of the last entry, or the base index if there is none.
    #[must_use]
    pub fn last_index(&self) -> LogIndex {
        self.last
    }

    /// Returns the term of the last entry, or the base term if there is none.
    #[must_use]
    pub fn last_term(&self) -> Term {
        self.terms.last().map_or(self.base.1, |(_, term)| *term)
    }

    /// Returns the index of the oldest entry in memory, or the index after the last entry if none
    /// is in memory.
    #[must_use]
    pub fn first_in_memory(&self) -> LogIndex {
        self.first_in_memory
    }

    /// Returns the total [`Entry::cost`] of the entries in memory, in bytes.
    #[must_use]
    pub fn memory_bytes(&self) -> usize {
        self.memory
    }

    /// Returns the index up to which the log is durable on this replica.
    #[must_use]
    pub fn durable(&self) -> LogIndex {
        self.durable
    }

    /// Returns the commit index.
    #[must_use]
    pub fn committed(&self) -> LogIndex {
        self.committed
    }

    /// Returns true if the log has no entries and none have been compacted.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.last == LogIndex(0)
    }

    /// Returns the entry at `index`, if it is in memory and not packed into one buffer with other
    /// entries. Entries that came through [`Raft::step`](crate::replica::Raft::step) are never packed.
    /// [`RaftLog::get`] also finds packed entries.
    #[must_use]
    pub fn entry(&self, index: LogIndex) -> Option<&Entry> {
        self.overlapping(index, index).next()?.as_entry()
    }

    /// Returns the entry at `index`, if it is in memory.
    #[must_use]
    pub fn get(&self, index: LogIndex) -> Option<Entry> {
        self.runs(index, index).next()?.as_entry().cloned()
    }

    /// Returns the term of the entry at `index`. Also works for evicted entries and for the last
    /// compacted entry.
    #[must_use]
    #[inline]
    pub fn term_at(&self, index: LogIndex) -> Option<Term> {
        if index == self.base.0 {
            return Some(self.base.1);
        }
        if index < self.base.0 || index > self.last {
            return None;
        }
        // Most lookups are in the newest term.
        let (first, term) = *self.terms.last()?;
        if index >= first {
            return Some(term);
        }
        let place = self.terms.partition_point(|(first, _)| *first <= index);
        self.terms.get(place.checked_sub(1)?).map(|(_, term)| *term)
    }

    /// Returns the last index that has the same term as `index`. The entry at `index` must not be
    /// compacted.
    pub fn term_end(&self, index: LogIndex) -> LogIndex {
        let place = self.terms.partition_point(|(first, _)| *first <= index);
        self.terms.get(place).map_or(self.last, |(next, _)| next.prev())
    }

    /// Returns the entries from `first` to `last`, both included, that [`RaftLog::entry`] finds.
    pub fn range(&self, first: LogIndex, last: LogIndex) -> impl Iterator<Item = &Entry> {
        self.overlapping(first, last).filter_map(EntryRun::as_entry)
    }

    /// Returns the entries from `first` to `last`, both included, as far as they are in memory.
    #[inline]
    pub fn runs(&self, first: LogIndex, last: LogIndex) -> impl Iterator<Item = EntryRun> {
        self.overlapping(first, last).filter_map(move |run| run.slice(first, last))
    }

    /// Returns the first of [`RaftLog::runs`].
    #[inline]
    pub fn run_at(&self, first: LogIndex, last: LogIndex) -> Option<EntryRun> {
        self.runs.get(self.position(first))?.slice(first, last)
    }

    /// Starts to load the places of the first and the last run into the CPU's cache.
    #[inline]
    pub(super) fn prefetch_ends(&self) {
        if let (Some(first), Some(last)) = (self.runs.front(), self.runs.back()) {
            prefetch::start_of(first);
            prefetch::start_of(last);
        }
    }

    /// Starts to load the run that has the entry at `index`, if that is in memory.
    #[inline]
    pub fn prefetch_entries(&self, index: LogIndex) {
        if index >= self.first_in_memory
            && let Some(run) = self.runs.get(self.position(index))
        {
            prefetch::start_of(&run.buffer()[..]);
        }
    }

    /// Returns the released entries from `first` on that are in memory and [fit](fitting), and their cost.
    #[inline]
    pub(super) fn runs_from(&self, first: LogIndex, cost_max: usize) -> (Runs, usize) {
        match self.runs.back().filter(|_| self.last <= self.released) {
            Some(run) if run.first() == first && run.cost() <= cost_max => {
                (Runs::inline([run.clone()]), run.cost())
            }
            _ => fitting(self.runs(first, self.last_released()), cost_max),
        }
    }

    /// Returns the sum of [`Entry::cost`] over the entries in memory from `first` to `last`.
    pub fn cost_between(&self, first: LogIndex, last: LogIndex) -> usize {
        let cost = |run: &EntryRun| match first <= run.first() && run.last() <= last {
            true => run.cost(),
            false => run.slice(first, last).map_or(0, |part| part.cost()),
        };
        self.overlapping(first, last).map(cost).sum()
    }

    /// Returns the in-memory runs of entries that overlap the range from `first` to `last`.
    #[inline]
    fn overlapping(&self, first: LogIndex, last: LogIndex) -> impl Iterator<Item = &EntryRun> {
        let start = if first <= last { self.position(first) } else { self.runs.len() };
        (start..).map_while(move |at| self.runs.get(at).filter(|run| run.first() <= last))
    }

    /// Returns the position of the first run that ends at or after `index`.
    #[inline]
    fn position(&self, index: LogIndex) -> usize {
        if index <= self.last && self.runs.back().is_some_and(|newest| newest.first() <= index) {
            return self.runs.len() - 1;
        }
        // Most lookups are near the end of the log. Each run has at least one entry, so the
        // distance from the last index bounds the number of runs to search.
        let tail = self.last.0.checked_sub(index.0).map_or(0, |after| after.saturating_add(1));
        let mut high = self.runs.len();
        let mut low = high.saturating_sub(usize::try_from(tail).unwrap_or(usize::MAX));
        while low < high {
            let middle = low.midpoint(high);
            if self.runs[middle].last() < index { low = middle + 1 } else { high = middle }
        }
        low
    }

    /// Returns true if some appended entries have not yet been handed to the caller to be written
    /// to disk.
    #[inline]
    pub(crate) fn has_unstored(&self) -> bool {
        self.handed_out < self.last_released()
    }

    /// Hands out the entries that were appended since the last call. They replace stored entries
    /// from their first index on.
    #[inline]
    pub(super) fn take_unstored(&mut self) -> Runs {
        let last = self.last_released();
        let first = std::mem::replace(&mut self.handed_out, last).next();
        self.runs_from(first, usize::MAX).0
    }

    /// Returns the last position at or below `index` whose term is at most `term`, or `None` if it
    /// is below the base. A log that has `term` at `index` cannot agree with this log beyond that
    /// position.
    pub(super) fn last_at_most(&self, index: LogIndex, term: Term) -> Option<(LogIndex, Term)> {
        let index = index.min(self.last);
        let own = self.term_at(index)?;
        if own <= term {
            return Some((index, own));
        }
        // The term at `index` is too high, and terms never decrease, so the result is the end of an
        // earlier term.
        let place = self.terms.partition_point(|(_, other)| *other <= term);
        match (place.checked_sub(1), self.terms.get(place)) {
            (Some(run), Some((next, _))) => Some((next.prev(), self.terms[run].1)),
            _ => (self.base.1 <= term).then_some(self.base),
        }
    }

    /// Appends entries at the end.
    pub fn append(&mut self, run: impl Into<EntryRun>) {
        let run = run.into();
        assert_eq!(run.first(), self.last.next(), "entries are appended in order");
        assert!(run.term() >= self.last_term(), "terms never decrease along the log");
        if self.terms.last().is_none_or(|(_, term)| *term != run.term()) {
            self.terms.push((run.first(), run.term()));
        }
        self.last = run.last();
        self.memory += run.cost();
        run.as_entry().into_iter().for_each(|entry| self.configurations.append(entry));
        self.runs.push_back(run);
    }

    /// Returns the number of times that entries were overwritten.
    #[must_use]
    pub fn rewrites(&self) -> u64 {
        self.rewrites
    }

    /// Removes everything from `index` on, to be overwritten.
    pub(super) fn truncate_from(&mut self, index: LogIndex) {
        assert!(index > self.committed, "committed entries are never removed");
        if index > self.last {
            return;
        }
        sometimes!(evicted_entries_cut, index < self.first_in_memory());
        self.remove_from(index);
        self.rewrites += 1;
        self.rewritten_from = self.rewritten_from.min(index);
    }

    fn remove_from(&mut self, index: LogIndex) {
        while self.runs.back().is_some_and(|run| run.last() >= index)
            && let Some(run) = self.runs.pop_back()
        {
            self.memory -= run.cost();
            if let Some(kept) = run.slice(run.first(), index.prev()) {
                sometimes!(run_truncated);
                self.memory += kept.cost();
                self.runs.push_back(kept);
            }
        }
        self.last = index.prev();
        self.first_in_memory = self.first_in_memory.min(index);
        self.handed_out = self.handed_out.min(self.last);
        while self.terms.last().is_some_and(|(first, _)| *first >= index) {
            self.terms.pop();
        }
        self.configurations.truncate_from(index);
        self.durable = self.durable.min(index.prev());
        self.check();
    }

    /// Returns the index of the last entry that may be stored and sent.
    #[inline]
    #[must_use]
    pub fn last_released(&self) -> LogIndex {
        self.last.min(self.released)
    }

    /// Holds the entries that are appended from now on.
    pub(super) fn hold(&mut self) {
        self.released = self.last_released();
    }

    /// Releases the entries up to `index`. If that is the last, later ones are not held.
    pub(super) fn release_to(&mut self, index: LogIndex) {
        self.released = if index < self.last { index } else { NOT_HOLDING };
    }

    /// Removes the held entries. No write has any of them, so this does not count as a rewrite.
    pub(super) fn drop_held(&mut self) {
        let released = std::mem::replace(&mut self.released, NOT_HOLDING);
        if released < self.last {
            self.remove_from(released.next());
        }
    }

    /// Puts `runs` in the place of the first held entries, and returns the cost of those.
    pub(super) fn replace_held(&mut self, runs: Runs) -> usize {
        let first = self.last_released().next();
        let (start, mut next) = (self.position(first), first);
        for run in &runs {
            assert_eq!((run.first(), run.term()), (next, self.last_term()), "they are held");
            next = run.last().next();
        }
        assert!(next <= self.last.next(), "the entries before {next} are held");
        let old_cost = self.cost_between(first, next.prev());
        self.memory = self.memory + cost_of(&runs) - old_cost;
        let end = self.position(next.prev());
        let rest = self.runs[end].slice(next, self.last);
        self.runs.drain(start..=end);
        for (at, run) in (start..).zip(runs.into_iter().chain(rest)) {
            self.runs.insert(at, run);
        }
        old_cost
    }

    /// Drops the entries up to `index` from memory. They can still be read from disk.
    pub(super) fn evict_to(&mut self, index: LogIndex) {
        assert!(index <= self.durable, "evict {index}: durable only up to {}", self.durable);
        while self.first_in_memory <= index
            && let Some(run) = self.runs.pop_front()
        {
            self.memory -= run.cost();
            self.first_in_memory = run.last().min(index).next();
            if index < run.last()
                && let Some(kept) = run.slice(index.next(), run.last())
            {
                sometimes!(run_partly_evicted);
                self.memory += kept.cost();
                self.runs.push_front(kept);
            }
        }
    }

    /// Moves the base to `index`, which must be committed and durable, and discards the entries up
    /// to it.
    pub(super) fn compact_to(&mut self, index: LogIndex) {
        assert!(index <= self.committed, "compact {index}: committed up to {}", self.committed);
        let term = self.term_at(index).expect("the log reaches from base to committed");
        self.evict_to(index);
        self.configurations.compact_to(index);
        self.base = (index, term);
        let begun = self.terms.partition_point(|(first, _)| first.prev() <= index);
        self.terms.drain(..begun.saturating_sub(1));
        match self.terms.first_mut() {
            Some(first) if self.last > index => first.0 = first.0.max(index.next()),
            _ => self.terms.clear(),
        }
        self.check();
    }

    /// Replaces the log with a snapshot at the committed position `(index, term)`.
    ///
    /// Earlier writes no longer apply to this log. The log [is being
    /// replaced](Self::is_being_replaced) until a later write is reported durable.
    pub(super) fn reset_to(&mut self, index: LogIndex, term: Term) {
        assert!(index > self.committed, "reset to {index}, committed {}", self.committed);
        self.begin_anew(index, term);
    }

    /// Sets the configuration of the snapshot that [replaced](Self::reset_to) the log.
    pub(super) fn configure(&mut self, configuration: Configuration) {
        self.configurations.reset(self.base.0, configuration);
    }

    /// Like [`reset_to`](Self::reset_to), but also allows a lower index, for when the entries after
    /// it have become unreadable.
    pub(super) fn begin_anew(&mut self, index: LogIndex, term: Term) {
        self.base = (index, term);
        self.terms.clear();
        self.runs.clear();
        self.released = NOT_HOLDING;
        (self.first_in_memory, self.handed_out) = (index.next(), index);
        self.memory = 0;
        self.configurations.begin_anew(index);
        (self.last, self.durable, self.committed) = (index, index, index);
        self.rewrites += 1;
        self.rewritten_from = self.rewritten_from.min(index.next());
        self.reset = Some(self.rewrites);
    }

    /// Returns true if a snapshot replaced the log and the replacement is not known to be durable.
    #[must_use]
    pub fn is_being_replaced(&self) -> bool {
        self.reset.is_some()
    }

    /// Records that the entries handed out up to `index` are durable. `rewrites` is the value of
    /// [`RaftLog::rewrites`] when they were handed out.
    ///
    /// If entries were overwritten since then, the report counts only below the lowest index ever
    /// overwritten. For example, if the entry (term 1, index 5) is overwritten by (2, 5) and then
    /// by (1, 5) again, the first write must not make the third count as durable. The remaining
    /// entries are marked when the overwrite is reported durable. Replacing the log with a snapshot
    /// counts as overwriting everything after the snapshot.
    #[inline]
    pub(super) fn mark_durable(&mut self, index: LogIndex, rewrites: u64) {
        sometimes!(durable_beyond_log, index > self.last);
        let mut index = index.min(self.last_released());
        if rewrites < self.rewrites {
            sometimes!(stale_durable_ignored, index >= self.rewritten_from);
            index = index.min(self.rewritten_from.prev());
        }
        self.reset = self.reset.filter(|reset| rewrites < *reset);
        self.durable = self.durable.max(index);
        self.check();
    }

    /// Moves the commit cursor forward.
    #[inline]
    pub(super) fn commit_to(&mut self, index: LogIndex) {
        self.committed = self.committed.max(index);
        self.check();
    }

    #[inline]
    fn check(&self) {
        let (base, last) = (self.base.0, self.last);
        assert!(base <= self.durable && self.durable <= last, "durable <= last: {self:?}");
        assert!(base <= self.committed && self.committed <= last, "committed <= last: {self:?}");
        assert!(self.first_in_memory() > base, "nothing in memory is compacted: {self:?}");
        assert_eq!(self.terms.is_empty(), base == last, "a run for every entry: {self:?}");
    }
}

#[cfg(test)]
mod tests;
