//! Queues groups of records for the log, and holds acknowledgements back until the log is durable.
//! Also owns the log's in-memory state: the [`Index`] has the position of each record, and
//! [`Memory`] tracks the entries that are still in memory.
//!
//! # Order
//! Groups of one shard enter the log in order. Groups of different shards do not wait for each
//! other when the disk is full: entries that do not fit must not block votes, or the bases that let
//! the log free space. A base also overtakes groups of its own shard, unless it covers their
//! entries. Part of the log's last reserve is kept for these records and is not available to
//! entries.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::task::Context;

use coracle_base::collections::on_demand::give_back;
use coracle_base::collections::shard_map::Slot;
use coracle_base::{LogIndex, NodeId, ShardId};
use coracle_raft::{
    Base, Entry, EntryKind, EntryRun, HardState, Message, Ready, Runs, VotingStatus, WriteMark,
    cost_of, fitting,
};
use coracle_wal::{AppendError, Disk, Lsn, Record, Wal, append_summed, sometimes};
use smallvec::SmallVec;

use crate::limits::Limits;
use crate::log::{
    Appended, Eviction, Index, Memory, Place, Run, base_head, base_record, hard_state_head,
    hard_state_record, run_head, run_record, run_record_bytes,
};

/// A recipient and the message for it.
pub type Addressed = (NodeId, Message);

/// Work that is deferred until the log is durable up to some position.
#[derive(Debug)]
pub struct PendingSync {
    /// The shard that is waiting.
    pub shard: ShardId,
    /// The token to pass to Raft in `Event::Durable`, if any records were written.
    pub mark: Option<WriteMark>,
    /// Messages to send once the records are durable.
    pub messages: Vec<Addressed>,
}

/// Records of one shard that are queued together, and the work that waits for them to become
/// durable. They come either from one Raft `Ready` or from a rewrite of old records.
struct Group {
    base: Option<Base>,
    hard_state: Option<HardState>,
    runs: Runs,
    /// Whether the entries are copies of entries already in the log.
    kept: bool,
    promise: PendingSync,
}

/// Where the log keeps its state of a shard. A replica stores this, so that its appends need no
/// look-ups.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct LogSlots {
    index: Slot,
    memory: Slot,
}

/// Records of a shard to rewrite at the head of the log.
#[derive(Debug, Default)]
pub struct Again {
    /// The record of where the shard's log starts.
    pub base: Option<Base>,
    /// The newest hard state.
    pub hard_state: Option<HardState>,
    /// Entries that are still needed.
    pub entries: Vec<Entry>,
}

/// In-memory index of the records in the log.
struct Bookkeeping {
    /// End of the last appended record, even if the log rejected the rest of its group.
    appended: Lsn,
    /// Locations of the records.
    index: Index,
    /// Accounting for the in-memory entries.
    memory: Memory,
    /// The newest hard state of each shard.
    hard_states: BTreeMap<ShardId, HardState>,
    /// Whether the log refused the last append for lack of space.
    found_no_space: bool,
}

impl Bookkeeping {
    /// Adds a run whose record ends at `place` to the index.
    #[inline]
    fn index_run(&mut self, shard: (ShardId, &mut Slot), run: &EntryRun, place: Place, kept: bool) {
        let located = Run::new(run.first(), run.last(), run.term(), place, run_record_bytes(run));
        self.index.entries_at(shard, located, kept, run.kind() == EntryKind::Reconfiguration);
    }
}

/// The records that wait for a log that has used up its reserve.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Blocked {
    /// Only records that free no space, such as votes.
    Votes,
    /// Records without which no segment can be freed.
    Compaction,
}

/// The event loop's interface to a core's log.
pub struct Storage<D: Disk> {
    wal: Wal<D>,
    /// Groups of records that the log has temporarily rejected, in order.
    refused: VecDeque<Group>,
    /// Whether the oldest rejected group is waiting for disk space.
    lacks_space: bool,
    /// Whether the last rewrite found no space, and the log has had no reserve since.
    is_rewrite_refused: bool,
    /// Work that waits for the log to become durable up to a position, ordered by that position.
    pending_syncs: VecDeque<(Lsn, PendingSync)>,
    bookkeeping: Bookkeeping,
    limits: Limits,
}

impl<D: Disk> Storage<D> {
    /// Creates the storage from the recovered `index`, `memory` and `hard_states`.
    pub fn new(
        wal: Wal<D>,
        index: Index,
        memory: Memory,
        hard_states: BTreeMap<ShardId, HardState>,
        limits: Limits,
    ) -> Self {
        let appended = wal.durable();
        let bookkeeping =
            Bookkeeping { appended, index, memory, hard_states, found_no_space: false };
        Self {
            wal,
            refused: VecDeque::new(),
            is_rewrite_refused: false,
            lacks_space: false,
            pending_syncs: VecDeque::new(),
            bookkeeping,
            limits,
        }
    }

    /// Returns the underlying log.
    #[must_use]
    pub fn wal(&self) -> &Wal<D> {
        &self.wal
    }

    /// Returns whether the log is accepting new records. If not, the caller should stop accepting
    /// writes.
    pub fn is_accepting(&self) -> bool {
        self.refused.is_empty()
    }

    /// Returns whether few enough groups of records are waiting for the log that small ones may join them.
    pub(crate) fn has_short_queue(&self) -> bool {
        self.refused.len() < self.limits.groups_refused_max / 2
    }

    /// Returns whether so many groups of records are waiting for the log that the caller must stop
    /// all input that could add more.
    pub fn is_overdue(&self) -> bool {
        self.refused.len() >= self.limits.groups_refused_max
    }

    /// Returns which records are waiting, if the log has used up even its reserve.
    pub(crate) fn blocked(&mut self) -> Option<Blocked> {
        let has_reserve = self.wal.keeps_reserve(0);
        self.is_rewrite_refused &= !has_reserve;
        if has_reserve || !self.bookkeeping.found_no_space {
            return None;
        }
        let is_compacting =
            self.is_rewrite_refused || self.refused.iter().any(|group| group.base.is_some());
        Some(if is_compacting { Blocked::Compaction } else { Blocked::Votes })
    }

    /// Returns whether any appended or queued records are not durable yet.
    pub fn is_busy(&self) -> bool {
        !(self.refused.is_empty() && self.pending_syncs.is_empty())
    }

    /// Returns the end position of the last append.
    pub fn appended(&self) -> Lsn {
        self.bookkeeping.appended
    }

    /// Returns the numbers of temporarily rejected groups and of pending syncs.
    pub fn waiting(&self) -> (usize, usize) {
        (self.refused.len(), self.pending_syncs.len())
    }

    /// Takes the parts of a shard's `Ready` that must be stored or must wait for storage.
    pub fn take(&mut self, shard: ShardId, ready: &mut Ready) {
        let runs = ready.entries.drain(..).map(EntryRun::from).collect();
        self.take_with_runs((shard, &mut LogSlots::default()), runs, ready);
    }

    /// Like [`Storage::take`], with `runs` in place of [`Ready::entries`].
    #[inline]
    pub(crate) fn take_with_runs(
        &mut self,
        (shard, slots): (ShardId, &mut LogSlots),
        runs: Runs,
        ready: &mut Ready,
    ) {
        let (base, hard_state) = (ready.base.take(), ready.hard_state.take());
        let writes = base.is_some() || hard_state.is_some() || !runs.is_empty();
        if !writes && ready.after_durable.is_empty() {
            return;
        }
        let messages = if ready.after_durable.is_empty() {
            Vec::new()
        } else {
            ready.after_durable.split_off(0)
        };
        let promise = PendingSync { shard, mark: ready.write_mark.take(), messages };
        let bytes_max = self.limits.append_group_bytes_max;
        // Most groups are one small run that fits.
        if let (None, None, [run]) = (&base, &hard_state, &runs[..])
            && self.refused.is_empty()
            && run.cost() <= bytes_max
            && self.wal.keeps_reserve(run.cost())
            && append_run(&self.wal, (shard, slots), run, &mut self.bookkeeping)
        {
            return self.pending_syncs.push_back((self.bookkeeping.appended, promise));
        }
        self.queue(Group { base, hard_state, runs, kept: false, promise });
    }

    /// Returns the position at which the groups that the log has accepted are durable.
    pub(crate) fn last_sync(&self) -> Lsn {
        self.pending_syncs.back().map_or(self.bookkeeping.appended, |(end, _)| *end)
    }

    /// Returns the messages that wait for a shard's newest group, if the log has not accepted it.
    pub(crate) fn behind_refused(&mut self, shard: ShardId) -> Option<&mut Vec<Addressed>> {
        let group = self.refused.iter_mut().rfind(|group| group.promise.shard == shard)?;
        Some(&mut group.promise.messages)
    }

    /// Drops the messages of `shard` that wait for the log.
    pub(crate) fn drop_messages(&mut self, shard: ShardId) {
        let refused = self.refused.iter_mut().map(|group| &mut group.promise);
        let all = self.pending_syncs.iter_mut().map(|(_, promise)| promise).chain(refused);
        all.filter(|promise| promise.shard == shard).for_each(|promise| promise.messages.clear());
    }

    /// Rewrites, unchanged, records whose segment is about to be freed. They overtake waiting
    /// groups, because the rewrite may be what frees space for those groups. Returns `false` if the
    /// log has no room.
    pub fn write_again(&mut self, shard: ShardId, again: Again) -> bool {
        let runs = again.entries.into_iter().map(EntryRun::from).collect();
        self.append_again(shard, again.base, again.hard_state, runs)
    }

    /// Like [`Storage::write_again`], for runs of entries.
    pub(crate) fn rewrite(&mut self, shard: ShardId, runs: Runs) -> bool {
        self.append_again(shard, None, None, runs)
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
        let outcome = append(&self.wal, &mut group, &mut self.bookkeeping, bytes_max);
        self.is_rewrite_refused = matches!(outcome, Err(AppendError::NoSpace));
        sometimes!(rewriting_refused, outcome.is_err());
        if reads && outcome.is_ok() {
            self.pending_syncs.push_back((self.bookkeeping.appended, group.promise));
        }
        outcome.is_ok()
    }

    /// Forgets the replicas of `shards`, and drops their writes that have not reached the log. Their
    /// records remain until their segments are freed.
    pub(crate) fn forget(&mut self, shards: &BTreeSet<ShardId>) {
        self.refused.retain(|group| !shards.contains(&group.promise.shard));
        self.pending_syncs.retain(|(_, promise)| !shards.contains(&promise.shard));
        for &shard in shards {
            self.bookkeeping.index.forget(shard);
            self.bookkeeping.memory.reset(shard);
            self.bookkeeping.hard_states.remove(&shard);
        }
    }

    /// Shrinks queues that grew during a burst and are now empty.
    pub fn give_back(&mut self) {
        give_back(&mut self.pending_syncs);
        give_back(&mut self.refused);
    }

    /// Returns the newest hard state of a shard that the log has accepted.
    pub fn hard_state(&self, shard: ShardId) -> Option<HardState> {
        self.bookkeeping.hard_states.get(&shard).copied()
    }

    /// Returns the index of record locations.
    pub fn index(&self) -> &Index {
        &self.bookkeeping.index
    }

    /// Returns the bytes of entries in memory.
    pub fn memory_bytes(&self) -> u64 {
        self.bookkeeping.memory.bytes()
    }

    /// Returns the next entries to evict. `evictable` returns the index up to which a shard's
    /// entries may be evicted.
    #[inline]
    pub fn next_eviction(&mut self, evictable: impl Fn(ShardId) -> LogIndex) -> Option<Eviction> {
        self.bookkeeping.memory.next_eviction(self.wal.durable(), evictable)
    }

    /// Evicts the oldest in-memory entries, if `done` reports that their shard no longer needs
    /// them.
    #[inline]
    pub(crate) fn next_unneeded(
        &mut self,
        done: impl FnOnce(ShardId) -> LogIndex,
    ) -> Option<Eviction> {
        self.bookkeeping.memory.next_unneeded(self.wal.durable(), done)
    }

    /// Evicts a shard's entries up to `index`, which must be durable.
    pub fn leave_memory(&mut self, shard: ShardId, index: LogIndex) {
        self.bookkeeping.memory.compact_to(shard, index);
    }

    /// Passes the log a summary of each segment that was sealed since the last call.
    pub fn summarize(&mut self) {
        while let Some(sealed) = self.wal.take_sealed() {
            let bytes_max = self.wal.summary_bytes_max();
            if let Some(summary) =
                self.bookkeeping.index.take_summary(sealed.start, sealed.end, bytes_max)
            {
                self.wal.summarize(sealed.sequence, summary);
            }
        }
    }

    /// Queues a group, and appends it unless it has to wait for others or the log refuses it.
    #[inline(never)]
    fn queue(&mut self, group: Group) {
        // Drop the replaced entries from memory now, because Raft has dropped them.
        let (shard, memory) = (group.promise.shard, &mut self.bookkeeping.memory);
        match (&group.base, group.runs.first()) {
            (Some(Base { reset: true, .. }), _) => memory.reset(shard),
            (_, Some(run)) => memory.truncate_from(shard, run.first()),
            _ => {}
        }
        if let Some(base) = &group.base {
            memory.compact_to(shard, base.index);
        }
        let is_next = self.refused.is_empty() || self.lacks_space;
        self.refused.push_back(group);
        if is_next {
            self.append_from(self.refused.len() - 1);
        } else {
            sometimes!(group_queued);
        }
    }

    /// Appends as many of the previously rejected groups of records as the log now accepts.
    pub fn retry(&mut self) {
        self.lacks_space = false;
        if !self.refused.is_empty() {
            self.append_from(0);
        }
    }

    /// Appends the queued groups, starting at position `at` in the queue.
    fn append_from(&mut self, mut at: usize) {
        // Shards with a group that does not fit in the log. Their later groups must wait too.
        let mut waiting: BTreeSet<ShardId> =
            self.refused.iter().take(at).map(|group| group.promise.shard).collect();
        while let Some(group) = self.refused.get_mut(at) {
            let shard = group.promise.shard;
            if waiting.contains(&shard) {
                self.append_base_ahead(at);
                at += 1;
                continue;
            }
            match append(
                &self.wal,
                group,
                &mut self.bookkeeping,
                self.limits.append_group_bytes_max,
            ) {
                // The group is appended. If it was empty, its pending sync waits for the earlier
                // appends.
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
                // The log is temporarily full or has stopped permanently. The event loop checks for
                // failure itself.
                Err(_) => {
                    sometimes!(group_refused);
                    return;
                }
            }
            sometimes!(group_overtakes, at > 0);
            if let Some(Group { promise, .. }) = self.refused.remove(at) {
                self.pending_syncs.push_back((self.bookkeeping.appended, promise));
            }
        }
    }

    /// Appends a group's base (the new start of the shard's log) ahead of the same shard's groups
    /// that are waiting for space, because the base may free that space. Does nothing if the base
    /// supersedes records of those groups.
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

    /// Returns whether the oldest pending sync is durable. If not, `cx` is woken when the log makes
    /// progress or fails.
    pub fn poll_progress(&self, cx: &mut Context<'_>) -> bool {
        match self.pending_syncs.front() {
            Some((lsn, _)) if *lsn <= self.wal.durable() => true,
            _ => self.wal.poll_durable_beyond(cx, self.wal.durable()).is_ready(),
        }
    }

    /// Removes and returns the next pending sync whose records are durable.
    #[inline]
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

/// Appends a group in pieces that fit a batch, starting with the base and hard state.
///
/// After an error, the group has only the records that remain, so that the append can resume. Each
/// piece is recorded in `bookkeeping` immediately, because the records that it replaces must stay
/// in the log until it is durable.
fn append<D: Disk>(
    wal: &Wal<D>,
    group: &mut Group,
    bookkeeping: &mut Bookkeeping,
    bytes_max: usize,
) -> Result<(), AppendError> {
    let shard = group.promise.shard;
    while group.base.is_some() || group.hard_state.is_some() || !group.runs.is_empty() {
        // The memory cost of entries slightly exceeds the size of their records, so it is a safe
        // upper bound.
        let cost = cost_of(&group.runs);
        let piece = (cost > bytes_max).then(|| fitting(group.runs.iter().cloned(), bytes_max));
        let (runs, cost) =
            piece.as_ref().map_or((&group.runs[..], cost), |(runs, cost)| (runs, *cost));
        if !group.kept && !runs.is_empty() && !wal.keeps_reserve(cost) {
            return Err(AppendError::NoSpace);
        }
        let stored = || bookkeeping.hard_states.get(&shard).copied();
        let interim = piece.as_ref().and_then(|_| before_readmission(group.hard_state?, stored()?));
        let state = interim.or(group.hard_state).map(|state| match group.kept {
            true => state,
            false => hint(state, runs),
        });
        append_records(wal, shard, (group.base, state), (runs, group.kept), bookkeeping)?;
        if piece.is_none() {
            break;
        }
        let written = runs.last().map_or(LogIndex(0), EntryRun::last);
        (group.base, group.hard_state) = (None, interim.and(group.hard_state));
        group.runs =
            group.runs.iter().filter_map(|run| run.slice(written.next(), run.last())).collect();
        sometimes!(group_split, !group.runs.is_empty());
    }
    Ok(())
}

/// Appends one new run and adds it to `bookkeeping`. Returns `false` if the log refuses it.
#[inline]
fn append_run<D: Disk>(
    wal: &Wal<D>,
    (shard, slots): (ShardId, &mut LogSlots),
    run: &EntryRun,
    bookkeeping: &mut Bookkeeping,
) -> bool {
    let head = run_head(run);
    let result = append_summed(wal, &[run_record(shard, &head, run, false)], |_| run.checksum());
    let Ok(coracle_wal::Appended { batch, end }) = result else { return false };
    (bookkeeping.appended, bookkeeping.found_no_space) = (end, false);
    bookkeeping.index_run((shard, &mut slots.index), run, Place { batch, end }, false);
    let costs = std::iter::once((run.len(), run.cost()));
    bookkeeping.memory.admit_runs((shard, &mut slots.memory), run.first(), costs, end);
    true
}

/// Appends records of one shard atomically and adds them to `bookkeeping`.
fn append_records<D: Disk>(
    wal: &Wal<D>,
    shard: ShardId,
    (base, state): (Option<Base>, Option<HardState>),
    (runs, kept): (&[EntryRun], bool),
    bookkeeping: &mut Bookkeeping,
) -> Result<(), AppendError> {
    let result = write_records(wal, shard, (base, state), (runs, kept));
    bookkeeping.found_no_space = matches!(result, Err(AppendError::NoSpace));
    let coracle_wal::Appended { batch, end } = result?;

    bookkeeping.appended = end;
    let mut slots = LogSlots::default();
    let mut place =
        Place { batch, end: Lsn(end.0 - runs.iter().map(run_record_bytes).sum::<u64>()) };
    if base.is_some() || state.is_some() {
        let others = base.map(Appended::Base).into_iter().chain(state.map(Appended::HardState));
        bookkeeping.index.appended(shard, &SmallVec::<_, 2>::from_iter(others), place);
    }
    for run in runs {
        place.end.0 += run_record_bytes(run);
        bookkeeping.index_run((shard, &mut slots.index), run, place, kept);
    }
    let Bookkeeping { memory, hard_states, .. } = bookkeeping;
    // Drop the entries that the new start of the log removes. A group that had to wait for the log
    // may have added them to `memory` after Raft had already dropped them.
    match base {
        Some(Base { reset: true, .. }) => memory.reset(shard),
        Some(Base { index, .. }) => memory.compact_to(shard, index),
        None => {}
    }
    if let (false, Some(run)) = (kept, runs.first()) {
        memory.admit_runs(
            (shard, &mut slots.memory),
            run.first(),
            runs.iter().map(|it| (it.len(), it.cost())),
            end,
        );
    }
    if let Some(state) = state {
        hard_states.insert(shard, state);
    }
    Ok(())
}

fn write_records<D: Disk>(
    wal: &Wal<D>,
    shard: ShardId,
    (base, state): (Option<Base>, Option<HardState>),
    (runs, kept): (&[EntryRun], bool),
) -> Result<coracle_wal::Appended, AppendError> {
    let (base, state) = (base.as_ref().map(base_head), state.as_ref().map(hard_state_head));
    let heads: SmallVec<_, 2> = runs.iter().map(run_head).collect();
    let mut records = SmallVec::<Record<'_>, 4>::new();
    records.extend(base.as_ref().map(|head| base_record(shard, head)));
    records.extend(state.as_ref().map(|head| hard_state_record(shard, head)));
    let others = records.len();
    records.extend(runs.iter().zip(&heads).map(|(run, head)| run_record(shard, head, run, kept)));
    append_summed(wal, &records, |at| runs[at.checked_sub(others)?].checksum())
}

/// Returns `state` with the voting status that is `stored`, if it makes the replica a member again.
/// That change goes with the last piece of a group, because a member must have its readmission entry.
fn before_readmission(state: HardState, stored: HardState) -> Option<HardState> {
    let (new, old) = (state.voting_status(), stored.voting_status());
    (new == VotingStatus::Member && new != old).then(|| state.with_voting_status(old))
}

/// Returns the hard state to store before `runs`. Its commit index must not refer to entries that
/// are not in the log yet, because a crash may occur before they are written.
fn hint(state: HardState, runs: &[EntryRun]) -> HardState {
    let before = runs.first().map_or(state.commit, |run| run.first().prev());
    HardState { commit: state.commit.min(before), ..state }
}

#[cfg(test)]
pub(crate) mod tests;
