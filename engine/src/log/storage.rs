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

use coracle_wal::{AppendError, Disk, Lsn, Wal};

use crate::limits::Limits;
use crate::log::{
    Appended, Base, ENTRY_HEAD_BYTES, Eviction, Index, Memory, Place, base_head, base_record,
    entry_head, entry_record, hard_state_head, hard_state_record, kept_record,
};
use crate::on_demand::give_back;
use crate::raft::{Entry, EntryKind, HardState, Message, Ready, WriteMark};
use crate::{LogIndex, NodeId, ShardId};

/// What an entry takes in the log besides its payload, and a little more.
const ENTRY_RECORD_BYTES: usize = 64;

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
    entries: Vec<Entry>,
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
    /// Reused for the fixed parts of the records of a group.
    heads: Vec<[u8; ENTRY_HEAD_BYTES]>,
    /// Reused for what the index is told.
    notes: Vec<Appended>,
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
        let books = Books {
            appended: wal.durable(),
            index,
            memory,
            hard_states,
            heads: Vec::new(),
            notes: Vec::new(),
        };
        Self {
            wal,
            refused: VecDeque::new(),
            lacks_space: false,
            pending_syncs: VecDeque::new(),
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
        let entries = std::mem::take(&mut ready.entries);
        let messages = std::mem::take(&mut ready.after_durable);
        let hard_state = ready.hard_state.take();
        let base = ready.base.take();
        if base.is_none() && hard_state.is_none() && entries.is_empty() && messages.is_empty() {
            return;
        }
        // What these replace is gone from memory, also while the log does not take them.
        match (&base, entries.first()) {
            (Some(Base { reset: true, .. }), _) => self.books.memory.reset(shard),
            (_, Some(first)) => self.books.memory.truncate_from(shard, first.index),
            _ => {}
        }
        if let Some(base) = &base {
            self.books.memory.compact_to(shard, base.index);
        }
        let promise = PendingSync { shard, mark: ready.write_mark.take(), messages };
        let writes = base.is_some() || hard_state.is_some() || !entries.is_empty();
        if writes || promise.mark.is_some() || !promise.messages.is_empty() {
            self.push(Group { base, hard_state, entries, kept: false, promise });
        }
    }

    /// Writes again what the log is about to lose, as it is in the log: ahead of groups that wait, for it may
    /// be what makes room for them. `false` if the log has no room for it either.
    pub fn write_again(&mut self, shard: ShardId, again: Again) -> bool {
        let Again { base, hard_state, entries } = again;
        // Readers of these entries wait until the new copy is durable.
        let reads = !entries.is_empty();
        let promise = PendingSync { shard, mark: None, messages: Vec::new() };
        let mut group = Group { base, hard_state, entries, kept: true, promise };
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
            let first = group.entries.first();
            group.base.is_some() || first.is_some_and(|entry| entry.index <= base.index)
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
    while group.base.is_some() || group.hard_state.is_some() || !group.entries.is_empty() {
        let count = piece(&group.entries, bytes_max);
        sometimes!(group_split, count < group.entries.len());
        let entries = &group.entries[..count];
        if !group.kept && count > 0 && !wal.keeps_reserve(entries_bytes(entries)) {
            return Err(AppendError::NoSpace);
        }
        let state = group.hard_state.map(|state| match group.kept {
            true => state,
            false => hint(state, entries),
        });
        let noted = state;
        let Books { appended, index, memory, hard_states, heads, notes } = books;
        heads.clear();
        heads.extend(entries.iter().map(entry_head));
        notes.clear();
        notes.extend(group.base.map(Appended::Base));
        notes.extend(state.map(Appended::HardState));
        notes.extend(entries.iter().map(|entry| Appended::Entry {
            index: entry.index,
            term: entry.term,
            payload_bytes: entry.payload.len(),
            kept: group.kept,
            reconfigures: entry.kind == EntryKind::Reconfiguration,
        }));
        let base = group.base.as_ref().map(base_head);
        let base = base.as_ref().map(|head| base_record(shard, head));
        let state = state.as_ref().map(hard_state_head);
        let state = state.as_ref().map(|head| hard_state_record(shard, head));
        let records = entries.iter().zip(heads.iter()).map(|(entry, head)| match group.kept {
            true => kept_record(shard, head, &entry.payload),
            false => entry_record(shard, head, entry),
        });
        let list: Vec<_> = base.into_iter().chain(state).chain(records).collect();
        let coracle_wal::Appended { batch, end } = wal.append(&list)?;
        *appended = end;
        index.appended(shard, notes, Place { batch, end });
        // Entries of groups that had to wait may have come into memory after Raft gave them up.
        match group.base {
            Some(Base { reset: true, .. }) => memory.reset(shard),
            Some(Base { index, .. }) => memory.compact_to(shard, index),
            None => {}
        }
        if let (false, Some(first)) = (group.kept, entries.first()) {
            memory.admit(shard, first.index, entries.iter().map(Entry::cost), end);
        }
        if let Some(noted) = noted {
            hard_states.insert(shard, noted);
        }
        group.base = None;
        group.hard_state = None;
        group.entries.drain(..count);
    }
    Ok(())
}

/// The hard state as it is stored before `entries`: its commit index must not name entries that are
/// not in the log yet, for a crash may come before they are.
fn hint(state: HardState, entries: &[Entry]) -> HardState {
    let before = entries.first().map_or(state.commit, |first| first.index.prev());
    HardState { commit: state.commit.min(before), ..state }
}

/// What entries take in the log, and a little more.
fn entries_bytes(entries: &[Entry]) -> usize {
    entries.iter().map(|entry| entry.payload.len() + ENTRY_RECORD_BYTES).sum()
}

/// How many of the first entries make one group: those of `bytes_max` bytes, but at least one.
fn piece(entries: &[Entry], bytes_max: usize) -> usize {
    let mut bytes = 0;
    let fits = entries.iter().take_while(|entry| {
        bytes += entry.payload.len() + ENTRY_RECORD_BYTES;
        bytes <= bytes_max
    });
    fits.count().max(1).min(entries.len())
}

#[cfg(test)]
mod tests;
