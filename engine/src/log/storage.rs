//! Groups of records on their way into the log, and promises that wait until the log is durable. Also the in-memory state
//! of the log: the [`Index`] has the position of each record, [`Memory`] the entries that are still in memory.
//!
//! # Order
//! Groups of one shard enter the log in order. Groups of different shards do not wait for each other when the disk is full:
//! entries that do not fit must not block votes, or the bases that let the log free space. A base also overtakes groups of
//! its own shard, unless it concerns their entries. Part of the log's last reserve is closed to entries and kept for these
//! records.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::task::Context;

use coracle_wal::limits::RECORD_HEADER_BYTES;
use coracle_wal::{AppendError, Disk, Lsn, Record, Wal};
use smallvec::SmallVec;

use crate::limits::{Limits, QUEUE_KEPT};
use crate::log::{
    Appended, Base, Eviction, Index, Memory, Place, Run, base_head, base_record, hard_state_head,
    hard_state_record, run_head, run_record,
};
use crate::on_demand::give_back;
use crate::prefetch::Depth;
use crate::raft::{
    Entry, EntryKind, EntryRun, HardState, Message, Ready, Runs, WriteMark, cost_of, fitting,
};
use crate::{LogIndex, NodeId, ShardId};

/// A message and whom it goes to.
pub type Addressed = (NodeId, Message);

/// Something to do once the log is durable up to a position.
#[derive(Debug)]
pub struct PendingSync {
    /// Whose it is.
    pub shard: ShardId,
    /// What Raft is told with `Event::Durable`, if the group had anything to write.
    pub mark: Option<WriteMark>,
    /// What may be sent then.
    pub messages: Vec<Addressed>,
}

/// What one turn of one shard gave, with the promises that rest on it; or what is written again.
struct Group {
    base: Option<Base>,
    hard_state: Option<HardState>,
    runs: Runs,
    /// The entries are in the log already.
    kept: bool,
    promise: PendingSync,
}

/// What of a shard is to be written again, at the log's head.
#[derive(Debug, Default)]
pub struct Again {
    /// Where its log begins.
    pub base: Option<Base>,
    /// The newest hard state.
    pub hard_state: Option<HardState>,
    /// Entries that are still needed.
    pub entries: Vec<Entry>,
}

/// In-memory index of the records in the log.
struct Books {
    /// End of the last record, also if the log has refused the rest of its group.
    appended: Lsn,
    /// Where they are.
    index: Index,
    /// Which entries are in memory.
    memory: Memory,
    /// The newest hard state of each shard.
    hard_states: BTreeMap<ShardId, HardState>,
}

/// The log of a core as its loop uses it.
pub struct Storage<D: Disk> {
    wal: Wal<D>,
    /// Groups that the log refused for now, in order.
    refused: VecDeque<Group>,
    /// The log has no room for the oldest of them.
    lacks_space: bool,
    /// Ordered by position.
    pending_syncs: VecDeque<(Lsn, PendingSync)>,
    /// Empty message lists of kept promises, for reuse.
    spare_lists: Vec<Vec<Addressed>>,
    /// Runs of several entries may be written as one record.
    writes_runs: bool,
    books: Books,
    limits: Limits,
}

impl<D: Disk> Storage<D> {
    /// `index`, `memory` and `hard_states` are what was recovered.
    pub fn new(
        wal: Wal<D>,
        index: Index,
        memory: Memory,
        hard_states: BTreeMap<ShardId, HardState>,
        limits: Limits,
    ) -> Self {
        let books = Books { appended: wal.durable(), index, memory, hard_states };
        Self {
            wal,
            refused: VecDeque::new(),
            lacks_space: false,
            pending_syncs: VecDeque::new(),
            spare_lists: Vec::new(),
            writes_runs: false,
            books,
            limits,
        }
    }

    /// The log itself.
    #[must_use]
    pub fn wal(&self) -> &Wal<D> {
        &self.wal
    }

    /// Whether the log takes what is new. If not, nothing more should be accepted.
    pub fn is_accepting(&self) -> bool {
        self.refused.is_empty()
    }

    /// Whether the log owes so much that nothing more may come that could add to it.
    pub fn is_overdue(&self) -> bool {
        self.refused.len() >= self.limits.groups_refused_max
    }

    /// Whether something that was appended, or waits to be, is not durable yet.
    pub fn is_busy(&self) -> bool {
        !(self.refused.is_empty() && self.pending_syncs.is_empty())
    }

    /// End of what was appended last.
    pub fn appended(&self) -> Lsn {
        self.books.appended
    }

    /// How many groups the log has refused for now, and how many promises wait for it.
    pub fn waiting(&self) -> (usize, usize) {
        (self.refused.len(), self.pending_syncs.len())
    }

    /// Takes the durable part of a shard's ready.
    pub fn take(&mut self, shard: ShardId, ready: &mut Ready) {
        let runs = ready.entries.drain(..).map(EntryRun::from).collect();
        self.take_with_runs(shard, runs, ready);
    }

    /// Sets whether runs are written as one record. Older releases cannot read such records, so by default each entry
    /// gets its own.
    pub(crate) fn allow_run_records(&mut self, is_allowed: bool) {
        self.writes_runs = is_allowed;
    }

    /// Like [`Storage::take`], with `runs` in place of [`Ready::entries`].
    pub(crate) fn take_with_runs(&mut self, shard: ShardId, runs: Runs, ready: &mut Ready) {
        let runs = self.writable(runs);
        let (base, hard_state) = (ready.base.take(), ready.hard_state.take());
        let writes = base.is_some() || hard_state.is_some() || !runs.is_empty();
        if !writes && ready.after_durable.is_empty() {
            return;
        }
        // What these replace is gone from memory, also while the log does not take them.
        match (&base, runs.first()) {
            (Some(Base { reset: true, .. }), _) => self.books.memory.reset(shard),
            (_, Some(run)) => self.books.memory.truncate_from(shard, run.first()),
            _ => {}
        }
        if let Some(base) = &base {
            self.books.memory.compact_to(shard, base.index);
        }
        let mut messages = Vec::new();
        if !ready.after_durable.is_empty() {
            messages = self.spare_lists.pop().unwrap_or_default();
            messages.append(&mut ready.after_durable);
        }
        let promise = PendingSync { shard, mark: ready.write_mark.take(), messages };
        self.push(Group { base, hard_state, runs, kept: false, promise });
    }

    /// Returns `runs` with one item for each record.
    #[inline]
    fn writable(&self, runs: Runs) -> Runs {
        if self.writes_runs || runs.iter().all(|run| run.len() == 1) {
            return runs;
        }
        runs.iter().flat_map(EntryRun::entries).map(EntryRun::from).collect()
    }

    /// Takes back a promise whose messages have been sent, to reuse its memory.
    #[inline]
    pub(crate) fn recycle(&mut self, promise: PendingSync) {
        if promise.messages.capacity() > 0 && promise.messages.is_empty() {
            self.spare_lists.push(promise.messages);
        }
    }

    /// Writes again what the log is about to lose, as it is in the log: ahead of groups that wait, for it may
    /// be what makes room for them. `false` if the log has no room for it either.
    pub fn write_again(&mut self, shard: ShardId, again: Again) -> bool {
        let runs = again.entries.into_iter().map(EntryRun::from).collect();
        self.append_again(shard, again.base, again.hard_state, runs)
    }

    /// Like [`Storage::write_again`], for runs of entries.
    pub(crate) fn rewrite(&mut self, shard: ShardId, runs: Runs) -> bool {
        self.append_again(shard, None, None, self.writable(runs))
    }

    fn append_again(
        &mut self,
        shard: ShardId,
        base: Option<Base>,
        hard_state: Option<HardState>,
        runs: Runs,
    ) -> bool {
        // Readers of these entries wait until the new copy is durable.
        let reads = !runs.is_empty();
        let promise = PendingSync { shard, mark: None, messages: Vec::new() };
        let mut group = Group { base, hard_state, runs, kept: true, promise };
        let bytes_max = self.limits.append_group_bytes_max;
        let outcome = append(&self.wal, &mut group, &mut self.books, bytes_max);
        sometimes!(rewriting_refused, outcome.is_err());
        if reads && outcome.is_ok() {
            self.pending_syncs.push_back((self.books.appended, group.promise));
        }
        outcome.is_ok()
    }

    /// Gives back the memory of queues that a burst has made long, and that are empty.
    pub fn give_back(&mut self) {
        give_back(&mut self.pending_syncs);
        give_back(&mut self.refused);
        if self.pending_syncs.is_empty() {
            self.spare_lists.truncate(QUEUE_KEPT);
            self.spare_lists.shrink_to(QUEUE_KEPT);
        }
    }

    /// The newest hard state of a shard that the log has taken.
    pub fn hard_state(&self, shard: ShardId) -> Option<HardState> {
        self.books.hard_states.get(&shard).copied()
    }

    /// Where the records of the log are.
    pub fn index(&self) -> &Index {
        &self.books.index
    }

    /// Bytes of entries in memory.
    pub fn memory_bytes(&self) -> u64 {
        self.books.memory.bytes()
    }

    /// The next entries that have to leave memory, of those up to where `evictable` says that a shard
    /// can do without.
    pub fn next_eviction(&mut self, evictable: impl Fn(ShardId) -> LogIndex) -> Option<Eviction> {
        self.books.memory.next_eviction(self.wal.durable(), evictable)
    }

    /// The oldest entries in memory, if `done` says that their shard has no more use for them.
    pub(crate) fn next_unneeded(
        &mut self,
        done: impl FnOnce(ShardId) -> LogIndex,
    ) -> Option<Eviction> {
        self.books.memory.next_unneeded(self.wal.durable(), done)
    }

    /// The entries of a shard up to `index`, which are durable, leave memory.
    pub fn leave_memory(&mut self, shard: ShardId, index: LogIndex) {
        self.books.memory.compact_to(shard, index);
    }

    /// Gives the log the summary of each segment that was sealed since.
    pub fn summarize(&mut self) {
        while let Some(sealed) = self.wal.take_sealed() {
            let bytes_max = self.wal.summary_bytes_max();
            if let Some(summary) =
                self.books.index.take_summary(sealed.start, sealed.end, bytes_max)
            {
                self.wal.summarize(sealed.sequence, summary);
            }
        }
    }

    fn push(&mut self, group: Group) {
        let is_next = self.refused.is_empty() || self.lacks_space;
        self.refused.push_back(group);
        if is_next {
            self.append_from(self.refused.len() - 1);
        } else {
            sometimes!(group_queued);
        }
    }

    /// Appends what the log has not taken yet, as far as it does now.
    pub fn retry(&mut self) {
        self.lacks_space = false;
        self.append_from(0);
    }

    /// The same from one group on.
    fn append_from(&mut self, mut at: usize) {
        // Shards with a group that the log has no room for: what follows of them waits.
        let mut waiting: BTreeSet<ShardId> =
            self.refused.iter().take(at).map(|group| group.promise.shard).collect();
        while let Some(group) = self.refused.get_mut(at) {
            let shard = group.promise.shard;
            if waiting.contains(&shard) {
                self.append_base_ahead(at);
                at += 1;
                continue;
            }
            match append(&self.wal, group, &mut self.books, self.limits.append_group_bytes_max) {
                // If there was nothing to write, the promise rests on what was appended before.
                Ok(()) => {}
                Err(error @ AppendError::TooLarge { .. }) => {
                    unreachable!("a group is bounded below the size of a batch: {error}")
                }
                Err(AppendError::NoSpace) => {
                    sometimes!(group_refused);
                    self.lacks_space = true;
                    waiting.insert(shard);
                    at += 1;
                    continue;
                }
                // Full for now, or over for good: the loop looks at the failure itself.
                Err(_) => {
                    sometimes!(group_refused);
                    return;
                }
            }
            sometimes!(group_overtakes, at > 0);
            if let Some(Group { promise, .. }) = self.refused.remove(at) {
                self.pending_syncs.push_back((self.books.appended, promise));
            }
        }
    }

    /// Appends the base of a group ahead of groups of its shard that wait for room: it may be what makes it. Not if it takes
    /// the place of what they bring.
    fn append_base_ahead(&mut self, at: usize) {
        let Group { base: Some(base @ Base { reset: false, .. }), promise, .. } = &self.refused[at]
        else {
            return;
        };
        let (base, shard) = (*base, promise.shard);
        let touched = |group: &Group| {
            group.base.is_some() || group.runs.first().is_some_and(|run| run.first() <= base.index)
        };
        let mut before = self.refused.iter().take(at);
        if !before.any(|group| group.promise.shard == shard && touched(group))
            && self.write_again(shard, Again { base: Some(base), ..Again::default() })
        {
            self.refused[at].base = None;
        }
    }

    /// Whether the log became durable further than the oldest promise; if not, `cx` is woken when it
    /// does, or when the log fails.
    pub fn poll_progress(&self, cx: &mut Context<'_>) -> bool {
        match self.pending_syncs.front() {
            Some((lsn, _)) if *lsn <= self.wal.durable() => true,
            _ => self.wal.poll_durable_beyond(cx, self.wal.durable()).is_ready(),
        }
    }

    /// Returns the shards of the promises that [`Storage::next_synced`] will return.
    pub(crate) fn synced_shards(&self) -> impl Iterator<Item = ShardId> + Clone {
        let durable = self.wal.durable();
        self.pending_syncs.iter().take_while(move |(lsn, _)| *lsn <= durable).map(|(_, it)| it.shard)
    }

    /// Requests the memory that an append of `shard` uses.
    pub(crate) fn prefetch(&self, shard: ShardId, depth: Depth) {
        self.books.index.prefetch(shard, depth);
        self.books.memory.prefetch(shard, depth);
    }

    /// The next promise that may be kept now.
    pub fn next_synced(&mut self) -> Option<PendingSync> {
        let durable = self.wal.durable();
        match self.pending_syncs.front() {
            Some((lsn, _)) if *lsn <= durable => {
                self.pending_syncs.pop_front().map(|(_, kept)| kept)
            }
            _ => None,
        }
    }
}

/// Appends a group in pieces that fit a batch: base and hard state first. What was appended leaves the
/// group, so that it can be continued after an error. `books` count it at once: records that it replaces must stay in the
/// log until it is durable.
fn append<D: Disk>(
    wal: &Wal<D>,
    group: &mut Group,
    books: &mut Books,
    bytes_max: usize,
) -> Result<(), AppendError> {
    let shard = group.promise.shard;
    while group.base.is_some() || group.hard_state.is_some() || !group.runs.is_empty() {
        // The cost of entries is a little more than their records take.
        let piece = (cost_of(&group.runs) > bytes_max)
            .then(|| fitting(group.runs.iter().cloned(), bytes_max).0);
        let runs = piece.as_ref().unwrap_or(&group.runs);
        if !group.kept && !runs.is_empty() && !wal.keeps_reserve(cost_of(runs)) {
            return Err(AppendError::NoSpace);
        }
        let state = group.hard_state.map(|state| match group.kept {
            true => state,
            false => hint(state, runs),
        });
        append_records(wal, shard, (group.base, state), (runs, group.kept), books)?;
        let written = runs.last().map_or(LogIndex(0), EntryRun::last);
        (group.base, group.hard_state) = (None, None);
        group.runs = match piece {
            Some(_) => {
                group.runs.iter().filter_map(|run| run.slice(written.next(), run.last())).collect()
            }
            None => Runs::new(),
        };
        sometimes!(group_split, !group.runs.is_empty());
    }
    Ok(())
}

/// Appends records of one shard atomically, and enters them in the books.
fn append_records<D: Disk>(
    wal: &Wal<D>,
    shard: ShardId,
    (base, state): (Option<Base>, Option<HardState>),
    (runs, kept): (&[EntryRun], bool),
    books: &mut Books,
) -> Result<(), AppendError> {
    let (base_bytes, state_bytes) =
        (base.as_ref().map(base_head), state.as_ref().map(hard_state_head));
    let heads: SmallVec<[_; 2]> = runs.iter().map(run_head).collect();
    let mut records = SmallVec::<[Record<'_>; 4]>::new();
    records.extend(base_bytes.as_ref().map(|head| base_record(shard, head)));
    records.extend(state_bytes.as_ref().map(|head| hard_state_record(shard, head)));
    records.extend(runs.iter().zip(&heads).map(|(run, head)| run_record(shard, head, run, kept)));
    let coracle_wal::Appended { batch, end } = wal.append(&records)?;

    let Books { appended, index, memory, hard_states } = books;
    *appended = end;
    let bytes_of = |it: &Record<'_>| (RECORD_HEADER_BYTES + it.head.len() + it.body.len()) as u64;
    let mut position = end.0 - records.iter().map(bytes_of).sum::<u64>();
    let mut places = records.iter().map(bytes_of).map(|bytes| {
        position += bytes;
        (Place { batch, end: Lsn(position) }, bytes)
    });
    let others = base.map(Appended::Base).into_iter().chain(state.map(Appended::HardState));
    for (record, (place, _)) in others.zip(&mut places) {
        index.record(shard, &record, place);
    }
    for (run, (place, bytes)) in runs.iter().zip(places) {
        let located = Run::new(run.first(), run.last(), run.term(), place, bytes);
        index.entries(shard, located, kept, run.kind() == EntryKind::Reconfiguration);
    }
    // Entries of groups that had to wait may have come into memory after Raft gave them up.
    match base {
        Some(Base { reset: true, .. }) => memory.reset(shard),
        Some(Base { index, .. }) => memory.compact_to(shard, index),
        None => {}
    }
    if let (false, Some(run)) = (kept, runs.first()) {
        memory.admit_runs(shard, run.first(), runs.iter().map(|it| (it.len(), it.cost())), end);
    }
    if let Some(state) = state {
        hard_states.insert(shard, state);
    }
    Ok(())
}

/// The hard state as it is stored before `runs`: its commit index must not name entries that are
/// not in the log yet, for a crash may come before they are.
fn hint(state: HardState, runs: &[EntryRun]) -> HardState {
    let before = runs.first().map_or(state.commit, |run| run.first().prev());
    HardState { commit: state.commit.min(before), ..state }
}

#[cfg(test)]
mod tests;
