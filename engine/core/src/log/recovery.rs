//! Rebuilds the shards of a core from its log after a restart.
//!
//! Records and segment summaries are replayed in log order. The log may start at any point, because
//! its oldest segments are freed after their live records have been rewritten. For each shard:
//!
//! | record | effect |
//! |---|---|
//! | entry above the base | replaces the entry at its index and all later ones; leaves a hole if it is beyond the end |
//! | kept entry above the base | fills its index; is a contradiction if the index already has another term |
//! | entry at or below the base | none |
//! | hard state | replaces the previous hard state |
//! | base | removes the entries at or below it; with `reset`, removes all entries and starts the log there, even below the previous base |
//!
//! Finally, the log is compared with the shard's newest snapshot, which has index S and term T:
//!
//! | the log | outcome |
//! |---|---|
//! | starts at or after S, without a hole | is used unchanged |
//! | starts before S, without a hole, has T at S | is used unchanged; S is committed |
//! | has a hole at or before S, has T at S | starts at S: the snapshot covers the missing entries |
//! | ends before S, or has another term at S | is dropped, and starts at S: the snapshot was being installed |
//! | has no entry at S, and an entry of term T after it | starts at S: entries of one term come from one leader and agree |
//! | has a hole anywhere else | the shard is unusable |
//! | has a base above 0, and no snapshot reaches that base | the shard is unusable |
//! | has decreasing terms | the shard is unusable |
//! | has a damaged part that may have held records of the shard | the shard is unusable |
//! | was marked unusable by an earlier start, and was not reset since | the shard is unusable, unless [`Recovery::trust_marked`] |
//!
//! A shard that is [freed](Recovery::is_freed) has an empty log, whatever else is found.
//!
//! An unusable shard does not affect the others. Its hard state is retained, so that its votes are
//! preserved.
//!
//! As before the restart, the newest entries that fit the memory budget are kept in memory; older
//! ones are evicted in log order across all shards. Entries covered by a summary, rewritten entries
//! and runs of several entries are not loaded.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::Bytes;
use coracle_base::{LogIndex, ShardId, Term};
use coracle_raft::membership::Configuration;
use coracle_raft::{Base, Entry, EntryKind, HardState, VotingStatus};
use coracle_wal::limits::RECORD_HEADER_BYTES;
use coracle_wal::{Lsn, RecordView, SegmentInfo, sometimes};
use thiserror::Error;

use crate::log::index::{Appended, Index, ShardIndex};
use crate::log::memory::Memory;
use crate::log::place::Place;
use crate::log::records::{LogRecord, ReplayError, RunRecord, decode_record};
use crate::log::runs::Run;
use crate::log::summary::{self, Item};

/// Advice for the operator when a shard's log is damaged.
const WAY_OUT: &str = "restore this shard from its peers; if it has none, salvage its remaining \
    data with `coraclectl recover`";

/// The reason why one shard cannot be recovered from the log. Other shards are not affected.
#[derive(Clone, Debug, Error, PartialEq, Eq)]
pub enum ShardError {
    /// Entries are missing, and no snapshot covers them.
    #[error(
        "the log of shard {shard} has a gap: entry {found} follows {after}, and no snapshot covers \
         the missing entries; {WAY_OUT}"
    )]
    Gap {
        /// The shard.
        shard: ShardId,
        /// Last entry before the gap, or the index after which the log starts.
        after: LogIndex,
        /// First entry after the gap.
        found: LogIndex,
    },
    /// The log was compacted beyond the newest readable snapshot.
    #[error(
        "the log of shard {shard} starts after entry {base}, but its newest intact snapshot is {}; \
         {WAY_OUT}", newest.map_or("none".to_owned(), |index| format!("at {index}"))
    )]
    SnapshotMissing {
        /// The shard.
        shard: ShardId,
        /// The index after which the shard's log starts.
        base: LogIndex,
        /// Index of the newest intact snapshot, if any.
        newest: Option<LogIndex>,
    },
    /// An entry has a lower term than the one before it.
    #[error(
        "the log of shard {shard} is inconsistent: entry {index} has term {term}, after term \
         {before}; {WAY_OUT}"
    )]
    TermsDecrease {
        /// The shard.
        shard: ShardId,
        /// Index of the entry.
        index: LogIndex,
        /// Term of the entry.
        term: Term,
        /// Term of the preceding entry.
        before: Term,
    },
    /// Part of the core's log is damaged and may have held records of the shard.
    #[error(
        "the records of shard {shard} before position {behind} of its core's log may be \
         incomplete: a part of the log is damaged; {WAY_OUT}"
    )]
    LogDamaged {
        /// The shard.
        shard: ShardId,
        /// End of the last damaged part.
        behind: Lsn,
    },
    /// An earlier recovery marked the shard as damaged, and its log has not been reset since.
    #[error("an earlier start found shard {shard} damaged; {WAY_OUT}")]
    FoundBefore {
        /// The shard.
        shard: ShardId,
    },
    /// A rewritten entry, or a record of where the log starts, has a different term than the
    /// existing entry at its index.
    #[error(
        "the log of shard {shard} is inconsistent: entry {index} had term {own} and now has \
         {found}; {WAY_OUT}"
    )]
    Contradiction {
        /// The shard.
        shard: ShardId,
        /// Index of the entry.
        index: LogIndex,
        /// The entry's original term.
        own: Term,
        /// The term in the later record.
        found: Term,
    },
}

/// The recovered state of a usable shard.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RecoveredShard {
    /// The newest hard state; its commit index lies within the log.
    pub hard_state: HardState,
    /// The hard state as stored in the log. Use this one when the record is rewritten, because a
    /// snapshot may have raised the commit index of `hard_state` to an index that the log lacks
    /// until `unstored` is appended.
    pub recorded: HardState,
    /// Index and term just before the first entry.
    pub base: (LogIndex, Term),
    /// First index of each term among the entries after `base`.
    pub terms: Vec<(LogIndex, Term)>,
    /// Index of the last entry, or of the base if there are no entries.
    pub last: LogIndex,
    /// The in-memory entries, a suffix of the log.
    pub entries: Vec<Entry>,
    /// The configurations in the entries after `base`, including entries that are not in memory.
    pub configurations: Vec<(LogIndex, Configuration)>,
    /// A new start of the log that recovery derived from a snapshot and that is not stored yet. It
    /// must be appended before any other record of the shard.
    pub unstored: Option<Base>,
}

impl RecoveredShard {
    /// Returns the term of the last entry, or of the base.
    #[must_use]
    pub fn last_term(&self) -> Term {
        self.terms.last().map_or(self.base.1, |(_, term)| *term)
    }
}

/// A shard that could not be recovered.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Unusable {
    /// The reason.
    pub error: ShardError,
    /// The shard's newest hard state, whose term and vote must not regress.
    pub hard_state: HardState,
}

/// The result of recovery.
#[derive(Debug)]
pub struct Recovered {
    /// Every shard that has log records or a snapshot.
    pub shards: BTreeMap<ShardId, Result<RecoveredShard, Unusable>>,
    /// Locations of all records, including those of unusable shards, which are retained.
    pub index: Index,
    /// Accounting for the in-memory entries.
    pub memory: Memory,
}

#[derive(Debug, Default)]
struct Pending {
    hard_state: HardState,
    /// Position of the batch with the newest record that determines the end of the shard's log: an
    /// entry, or a reset of the log.
    ended_at: Lsn,
    entries: VecDeque<Entry>,
    /// Keyed by the entry's index and term. Entries that are no longer in the log are filtered out
    /// at the end.
    configurations: BTreeMap<(LogIndex, Term), Configuration>,
    error: Option<ShardError>,
}

/// Replays a core's log and collects the state of its shards.
#[derive(Debug)]
pub struct Recovery {
    index: Index,
    memory: Memory,
    shards: BTreeMap<ShardId, Pending>,
    /// End of the last damaged part of the log.
    damaged_before: Option<Lsn>,
    /// Shards that are checked but not started: see [`Recovery::leave`].
    left: BTreeSet<ShardId>,
    /// See [`Recovery::trust_marked`].
    trusts_marked: bool,
    error: Option<ReplayError>,
}

impl Recovery {
    /// Creates an empty recovery that keeps up to `memory_budget` bytes of entries in memory.
    #[must_use]
    pub fn new(memory_budget: u64) -> Self {
        Self {
            index: Index::default(),
            memory: Memory::new(memory_budget),
            shards: BTreeMap::new(),
            damaged_before: None,
            left: BTreeSet::new(),
            trusts_marked: false,
            error: None,
        }
    }

    /// Records that parts of the log are damaged. The last damaged part ends at `behind`, where
    /// intact records resume.
    pub fn damaged(&mut self, behind: Lsn) {
        self.damaged_before = self.damaged_before.max(Some(behind));
    }

    /// Marks a shard that this process will not start, even if it is healthy. If
    /// [`Recovery::finish`] finds the shard intact, it leaves the shard's index exactly as the log
    /// describes it.
    pub fn leave(&mut self, shard: ShardId) {
        self.left.insert(shard);
    }

    /// Accepts a shard that an earlier recovery marked as damaged, if it passes all checks now.
    ///
    /// This is safe only if damage cannot disappear by itself, or if the caller vouches for the
    /// data. Versions up to 0.1 also set the mark when a state machine rejected an intact snapshot.
    ///
    /// Those versions also freed the entries of a marked shard along with the oldest segments. The
    /// shard is therefore accepted only if its last appended entry is still at its original
    /// position. Then all later records are present too, and any missing earlier entries show up as
    /// a hole.
    pub fn trust_marked(&mut self) {
        self.trusts_marked = true;
    }

    /// Returns true if the newest hard state of a shard marks its replica as freed, and no later one
    /// can have been lost. All its other records and its files are then obsolete.
    pub(crate) fn is_freed(&self, shard: ShardId) -> bool {
        let stored_at = self.index.shard(shard).and_then(ShardIndex::hard_state_at);
        let status = self.shards.get(&shard).map(|found| found.hard_state.voting_status());
        status == Some(VotingStatus::FREED) && stored_at >= self.damaged_before
    }

    /// Returns true if any part of the log is damaged.
    pub(crate) fn is_damaged(&self) -> bool {
        self.damaged_before.is_some()
    }

    /// Iterates over the shards that have records in the log.
    pub(crate) fn shard_ids(&self) -> impl Iterator<Item = ShardId> {
        self.index.shards().map(|(shard, _)| shard)
    }

    /// Returns true if a rebuild has started `shard` empty. A leader never begins a log with a
    /// configuration.
    pub(crate) fn was_started_empty(&self, shard: ShardId) -> bool {
        let mut configurations =
            self.shards.get(&shard).into_iter().flat_map(|it| &it.configurations);
        configurations.any(|((index, _), _)| *index == LogIndex(1))
    }

    /// Returns true if the log has a hard state or an entry of `shard`.
    pub(crate) fn has_data(&self, shard: ShardId) -> bool {
        let index = self.index.shard(shard);
        index.is_some_and(|index| index.hard_state_at().is_some() || index.runs.last().is_some())
    }

    /// Drops everything that was found of a shard whose replica no longer exists.
    pub(crate) fn forget(&mut self, shard: ShardId) {
        self.index.forget(shard);
        self.memory.reset(shard);
        self.shards.remove(&shard);
    }

    /// Empties the log of a freed shard, and returns its state.
    fn take_freed(&mut self, shard: ShardId) -> RecoveredShard {
        let index = self.index.shard_mut(shard);
        if index.last() > LogIndex(0) {
            index.take_base(Base { index: LogIndex(0), term: Term(0), reset: true }, None);
        }
        self.memory.reset(shard);
        let found = self.shards.remove(&shard).unwrap_or_default();
        let hard_state = HardState { commit: LogIndex(0), ..found.hard_state };
        RecoveredShard { hard_state, recorded: hard_state, ..RecoveredShard::default() }
    }

    /// Replays the next record, which is in the batch at `batch`. After a record that cannot be
    /// decoded, all further records are ignored.
    pub fn record(&mut self, record: &RecordView<'_>, batch: Lsn) {
        if self.error.is_some() {
            return;
        }
        let (shard, place) = (ShardId(record.stream), Place { batch, end: record.lsn });
        if let Some(found) = RunRecord::decode(record.kind, record.payload) {
            let bytes = (RECORD_HEADER_BYTES + record.payload.len()) as u64;
            let run = Run::new(found.first, found.last(), found.term, place, bytes);
            self.note_item(&Item::Run { shard, run, kept: found.kept });
            return self.index.entries(shard, run, found.kept, false);
        }
        match decode_record(record) {
            Ok(decoded) => self.take(shard, &decoded, place),
            Err(error) => self.error = Some(error),
        }
    }

    /// Replays a segment's summary in place of its records, which lie between `start` and `end`.
    /// Returns `false` and changes nothing if the summary cannot be decoded.
    pub fn summary(&mut self, start: Lsn, end: Lsn, bytes: &[u8]) -> bool {
        let Some(items) = summary::decode(bytes, start, end) else {
            sometimes!(summary_refused);
            return false;
        };
        self.index.interrupt();
        for item in &items {
            self.note_item(item);
            self.index.item(item);
        }
        true
    }

    /// Applies a summary item to all recovery state except the index. The caller must add the item
    /// to the index afterwards.
    fn note_item(&mut self, item: &Item) {
        let shard = item.shard();
        let before = self.index.shard(shard).map_or(LogIndex(0), |index| index.base().0);
        match *item {
            Item::Run { run, kept, .. } if run.last > before => {
                let first = run.first.max(before.next());
                sometimes!(run_replayed_in_part, first > run.first);
                if kept {
                    self.check_kept(shard, first, run.last, run.term);
                }
                self.leave_out(shard, first, run.last, kept);
                if !kept {
                    self.pending(shard).ended_at = run.batch;
                }
            }
            Item::Run { .. } => {}
            Item::HardState { state, .. } => self.pending(shard).hard_state = state,
            Item::Base { base, at, .. } => self.take_base(shard, &base, at),
        }
    }

    fn take(&mut self, shard: ShardId, record: &LogRecord<'_>, place: Place) {
        let before = self.index.shard(shard).map_or(LogIndex(0), |index| index.base().0);
        self.note_configuration(shard, record, before);
        let appended = match *record {
            LogRecord::Entry { term, index, kind, payload } => {
                if index > before {
                    let payload = Bytes::copy_from_slice(payload);
                    self.remember(shard, Entry { term, index, kind, payload }, place.end);
                    self.pending(shard).ended_at = place.batch;
                }
                let payload_bytes = payload.len();
                let reconfigures = kind == EntryKind::Reconfiguration;
                Appended::Entry { index, term, payload_bytes, kept: false, reconfigures }
            }
            LogRecord::Kept { term, index, kind, payload } => {
                if index > before {
                    self.check_kept(shard, index, index, term);
                    self.leave_out(shard, index, index, true);
                }
                let reconfigures = kind == EntryKind::Reconfiguration;
                let payload_bytes = payload.len();
                Appended::Entry { index, term, payload_bytes, kept: true, reconfigures }
            }
            LogRecord::HardState(state) => {
                self.pending(shard).hard_state = state;
                Appended::HardState(state)
            }
            LogRecord::Base(base) => {
                self.take_base(shard, &base, place.batch);
                Appended::Base(base)
            }
        };
        self.index.record(shard, &appended, place);
    }

    /// Records the configuration in a reconfiguration entry, unless the entry has been compacted.
    fn note_configuration(&mut self, shard: ShardId, record: &LogRecord<'_>, base: LogIndex) {
        let (LogRecord::Entry { term, index, kind, payload }
        | LogRecord::Kept { term, index, kind, payload }) = *record
        else {
            return;
        };
        if kind == EntryKind::Reconfiguration
            && index > base
            && let Some(configuration) = Configuration::decode(payload)
        {
            self.pending(shard).configurations.insert((index, term), configuration);
        }
    }

    fn pending(&mut self, shard: ShardId) -> &mut Pending {
        self.shards.entry(shard).or_default()
    }

    /// Loads an entry into memory and evicts the entries that no longer fit.
    fn remember(&mut self, shard: ShardId, entry: Entry, end: Lsn) {
        let (index, cost) = (entry.index, entry.cost());
        self.memory.admit(shard, index, [cost], end);
        self.pending(shard).entries.push_back(entry);
        self.follow_memory(shard, Some(index));
        while let Some(eviction) = self.memory.next_eviction(end, |_| LogIndex(u64::MAX)) {
            self.follow_memory(eviction.shard, None);
        }
    }

    /// Drops the entries of a shard that the memory tracker no longer counts. `new` is the index of
    /// an entry that was just appended.
    fn follow_memory(&mut self, shard: ShardId, new: Option<LogIndex>) {
        let first = self.memory.first(shard);
        let entries = &mut self.shards.entry(shard).or_default().entries;
        if let Some(new) = new
            && let Some(entry) = entries.pop_back()
        {
            while entries.back().is_some_and(|old| old.index >= new) {
                entries.pop_back();
            }
            entries.push_back(entry);
        }
        match first {
            Some(first) => {
                while entries.front().is_some_and(|old| old.index < first) {
                    entries.pop_front();
                }
            }
            None => entries.clear(),
        }
    }

    /// Handles entries `first` to `last`, which are in the log but are not loaded. The shard's
    /// earlier entries are evicted, because the in-memory entries must be a suffix of its log.
    fn leave_out(&mut self, shard: ShardId, first: LogIndex, last: LogIndex, kept: bool) {
        let next = self.pending(shard).entries.back().map(|entry| entry.index.next());
        // In-memory entries stay in memory when they are rewritten.
        if !kept || next.is_some_and(|next| last >= next) {
            self.memory.reset(shard);
            self.follow_memory(shard, None);
        }
        let end = self.index.shard(shard).map_or(LogIndex(0), ShardIndex::last);
        sometimes!(replay_hole_filled, kept && first < end);
    }

    fn check_kept(&mut self, shard: ShardId, first: LogIndex, last: LogIndex, found: Term) {
        let Some(index) = self.index.shard(shard) else { return };
        let other = index.runs.overlapping(first, last).find(|run| run.term != found);
        if let Some(run) = other {
            let (index, own) = (run.first.max(first), run.term);
            let error = ShardError::Contradiction { shard, index, own, found };
            self.pending(shard).error.get_or_insert(error);
        }
    }

    fn take_base(&mut self, shard: ShardId, base: &Base, at: Lsn) {
        let known = self.index.shard(shard).map_or((LogIndex(0), Term(0)), ShardIndex::base);
        let own = self.index.shard(shard).and_then(|index| index.term_at(base.index));
        let pending = self.pending(shard);
        if base.index < known.0 && !base.reset {
            return;
        }
        if let Some(own) = own
            && own != base.term
            && !base.reset
        {
            let (index, found) = (base.index, base.term);
            pending.error.get_or_insert(ShardError::Contradiction { shard, index, own, found });
        }
        pending.configurations.retain(|(index, _), _| *index > base.index && !base.reset);
        if base.reset {
            // Resetting the shard's log clears any inconsistency found in its earlier records.
            pending.error = None;
            pending.ended_at = at;
            self.memory.reset(shard);
        } else {
            self.memory.compact_to(shard, base.index);
        }
        self.follow_memory(shard, None);
    }

    /// Returns the outcome for every shard. `snapshots` holds the index and term of each shard's
    /// newest intact snapshot.
    ///
    /// # Errors
    /// [`ReplayError`] if this version cannot have written one of the records. No part of the log
    /// can be trusted then.
    pub fn finish(
        mut self,
        snapshots: &BTreeMap<ShardId, (LogIndex, Term)>,
    ) -> Result<Recovered, ReplayError> {
        if let Some(error) = self.error {
            return Err(error);
        }
        for shard in snapshots.keys() {
            self.pending(*shard);
        }
        // Records appended after recovery do not directly follow the replayed ones.
        self.index.interrupt();
        let freed: Vec<_> = self.shards.keys().copied().filter(|id| self.is_freed(*id)).collect();
        let mut shards: BTreeMap<_, _> =
            freed.into_iter().map(|shard| (shard, Ok(self.take_freed(shard)))).collect();
        for (shard, mut pending) in std::mem::take(&mut self.shards) {
            let snapshot = snapshots.get(&shard).copied();
            let index = self.index.shard_mut(shard);
            let as_found = self.left.contains(&shard).then(|| index.clone());
            let settled = match pending.error.take() {
                Some(error) => Err(error),
                None => settle(shard, index, snapshot),
            };
            let settled = settled.and_then(|unstored| {
                if pending.hard_state.voting_status() == VotingStatus::DAMAGED {
                    if !self.trusts_marked || pending.ended_at == Lsn::default() {
                        return Err(ShardError::FoundBefore { shard });
                    }
                    sometimes!(replay_mark_forgiven);
                    pending.hard_state =
                        pending.hard_state.with_voting_status(VotingStatus::Member);
                }
                match self.damaged_before {
                    Some(behind) => outlive(index, snapshot, pending.ended_at, behind)
                        .map(|base| base.or(unstored))
                        .ok_or(ShardError::LogDamaged { shard, behind }),
                    None => Ok(unstored),
                }
            });
            let hard_state = pending.hard_state;
            let result = match settled {
                Ok(unstored) => {
                    let (base, last) = (index.base(), index.last());
                    match unstored {
                        Some(base) if !base.reset => self.memory.compact_to(shard, base.index),
                        Some(_) => self.memory.reset(shard),
                        None => {}
                    }
                    let first = self.memory.first(shard);
                    pending.entries.retain(|e| first.is_some_and(|first| e.index >= first));
                    let applied = snapshot.map_or(base.0, |(index, _)| index.max(base.0));
                    let commit = hard_state.commit.max(applied).min(last);
                    let terms = index.runs.terms();
                    let entries: Vec<Entry> = pending.entries.into();
                    assert!(
                        entries.last().is_none_or(|entry| entry.index == last),
                        "the in-memory entries must end where the log ends: {:?}, {last}",
                        entries.last()
                    );
                    let recorded = hard_state;
                    let hard_state = HardState { commit, ..hard_state };
                    let configurations = std::mem::take(&mut pending.configurations);
                    let configurations =
                        configurations.into_iter().filter_map(|(at, configuration)| {
                            let (at, term) = at;
                            let is_there = at > base.0 && index.term_at(at) == Some(term);
                            is_there.then_some((at, configuration))
                        });
                    let configurations = configurations.collect();
                    Ok(RecoveredShard {
                        hard_state,
                        recorded,
                        base,
                        terms,
                        last,
                        entries,
                        configurations,
                        unstored,
                    })
                }
                Err(error) => {
                    sometimes!(replay_shard_unusable);
                    self.memory.reset(shard);
                    Err(Unusable { error, hard_state })
                }
            };
            if let (Some(as_found), Ok(_)) = (as_found, &result) {
                self.memory.reset(shard);
                *self.index.shard_mut(shard) = as_found;
            }
            shards.insert(shard, result);
        }
        Ok(Recovered { shards, index: self.index, memory: self.memory })
    }
}

impl coracle_wal::Replay for Recovery {
    fn record(&mut self, record: RecordView<'_>) {
        Self::record(self, &record, record.batch);
    }

    fn summary(&mut self, segment: &SegmentInfo, summary: &[u8]) -> bool {
        Self::summary(self, segment.start, segment.end, summary)
    }
}

/// Reconciles a shard's log with its newest snapshot, following the table in the module
/// documentation. Returns the new base, if one must be appended to the log.
fn settle(
    shard: ShardId,
    index: &mut ShardIndex,
    snapshot: Option<(LogIndex, Term)>,
) -> Result<Option<Base>, ShardError> {
    let mut unstored = None;
    if let Some((at, term)) = snapshot
        && at > index.base().0
    {
        unstored = match index.term_at(at) {
            Some(own) if own == term => {
                let hole = index.runs.hole(index.base().0);
                let covered = hole.is_some_and(|(after, _)| after < at);
                covered.then_some(Base { index: at, term, reset: false })
            }
            None if at < index.last() => {
                let agrees = index.term_at(at.next()) == Some(term);
                agrees.then_some(Base { index: at, term, reset: false })
            }
            _ => Some(Base { index: at, term, reset: true }),
        };
    }
    if let Some(base) = unstored {
        sometimes!(replay_base_from_snapshot, !base.reset);
        sometimes!(replay_reset_by_snapshot, base.reset);
        index.take_base(base, None);
    }
    let (base, base_term) = index.base();
    let newest = snapshot.map(|(index, _)| index);
    if base > newest.unwrap_or(LogIndex(0)) {
        return Err(ShardError::SnapshotMissing { shard, base, newest });
    }
    if let Some((after, found)) = index.runs.hole(base) {
        return Err(ShardError::Gap { shard, after, found });
    }
    let mut before = base_term;
    for (index, term) in index.runs.terms() {
        if term < before {
            return Err(ShardError::TermsDecrease { shard, index, term, before });
        }
        before = term;
    }
    Ok(unstored)
}

/// Checks that all live records of a shard lie after the damaged part of the log, so that the lost
/// records cannot matter. A lost record is one of:
///
/// - a hard state: a newer one must exist;
/// - a base: it is below the first entry, or there is a hole;
/// - a live entry: it would leave a hole or lie after the last entry, so a newer record must
///   determine the end of the log (rewritten entries do not);
/// - an entry or resetting base that replaced other entries: the replaced entries cannot be live,
///   because all live entries are newer.
///
/// If it helps, a snapshot stands in for the older entries, and its base is returned.
fn outlive(
    index: &mut ShardIndex,
    snapshot: Option<(LogIndex, Term)>,
    ended_at: Lsn,
    behind: Lsn,
) -> Option<Option<Base>> {
    let is_newer = |at: Option<Lsn>| at.is_some_and(|at| at >= behind);
    if !is_newer(index.hard_state_at()) || ended_at < behind {
        return None;
    }
    if index.runs.oldest().is_none_or(|oldest| oldest >= behind) {
        sometimes!(replay_damage_outlived);
        return Some(None);
    }
    let (at, term) = snapshot.filter(|(at, _)| *at > index.base().0)?;
    let older = index.runs.iter().any(|run| run.last > at && run.batch < behind);
    if index.term_at(at) != Some(term) || older {
        return None;
    }
    sometimes!(replay_damage_outlived_by_snapshot);
    let base = Base { index: at, term, reset: false };
    index.take_base(base, None);
    Some(Some(base))
}

#[cfg(test)]
mod tests;
