//! The index of a core's log. For each shard, it tracks the locations of the entries, the start of
//! the shard's log, and the locations of the newest hard state and base.
//!
//! Every record is reported to the index in log order: by the core after it appends a group
//! ([`Index::appended`]), or by recovery when it reads a record ([`Index::record`]) or a segment
//! summary. All of these produce the same index.

use coracle_base::collections::shard_map::{ShardMap, Slot};
use coracle_base::{LogIndex, ShardId, Term};
use coracle_raft::{Base, HardState};
use coracle_wal::Lsn;
use coracle_wal::limits::RECORD_HEADER_BYTES;

use crate::log::place::{Place, Stretch, Trail};
use crate::log::records::ENTRY_HEAD_BYTES;
use crate::log::runs::{Run, Runs};
use crate::log::summary::{Item, LastItem, Summaries};

/// The locations of one shard's live records.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ShardIndex {
    /// The shard's entries.
    pub runs: Runs,
    /// Index and term just before the first entry; (0, 0) for a log that was never compacted.
    base: (LogIndex, Term),
    base_at: Option<Lsn>,
    hard_state_at: Option<Lsn>,
}

impl ShardIndex {
    /// Returns the index and term just before the first entry.
    #[must_use]
    pub fn base(&self) -> (LogIndex, Term) {
        self.base
    }

    /// Returns the position of the batch that holds the newest base record, if any. A base record
    /// says where the shard's log starts.
    #[must_use]
    pub fn base_at(&self) -> Option<Lsn> {
        self.base_at
    }

    /// Returns the position of the batch that holds the newest hard state, if any.
    #[must_use]
    pub fn hard_state_at(&self) -> Option<Lsn> {
        self.hard_state_at
    }

    /// Returns the index of the last entry or, if there are no entries, the index after which the
    /// log starts.
    #[must_use]
    pub fn last(&self) -> LogIndex {
        self.runs.last().unwrap_or(self.base.0)
    }

    /// Returns the term at `index`, which may also be the index just before the first entry.
    #[must_use]
    pub fn term_at(&self, index: LogIndex) -> Option<Term> {
        if index == self.base.0 { Some(self.base.1) } else { self.runs.term_at(index) }
    }

    /// Returns the lowest batch that holds a live entry, hard state or base. The log before the
    /// minimum over all shards can be freed once everything appended so far is durable.
    #[must_use]
    pub fn oldest(&self) -> Option<Lsn> {
        [self.runs.oldest(), self.base_at, self.hard_state_at].into_iter().flatten().min()
    }

    /// Returns whether an entry that was read for rewriting is still part of the log.
    #[must_use]
    pub fn is_live(&self, index: LogIndex, term: Term) -> bool {
        self.runs.term_at(index) == Some(term)
    }

    /// Adds appended or rewritten entries. Entries before the start of the shard's log are ignored.
    #[inline]
    pub(crate) fn take_run(&mut self, run: Run, kept: bool, stretch: Option<Stretch>) {
        let above = self.base.0.next();
        if run.last < above {
            return;
        }
        let run = Run { first: run.first.max(above), ..run };
        if kept {
            self.runs.relocate(run, stretch);
        } else {
            self.runs.append(run, stretch);
        }
    }

    pub(crate) fn take_hard_state(&mut self, at: Lsn) {
        self.hard_state_at = Some(at);
    }

    /// Records a base, the point after which the shard's log starts. A base below the current one
    /// is ignored unless it resets the log. A base equal to the current one is a rewritten copy.
    pub(crate) fn take_base(&mut self, base: Base, at: Option<Lsn>) {
        if base.index < self.base.0 && !base.reset {
            return;
        }
        if base.reset {
            self.runs.reset();
        } else {
            self.runs.compact_to(base.index);
        }
        self.base = (base.index, base.term);
        self.base_at = at;
    }
}

/// The metadata of a record that the index needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Appended {
    /// A new or rewritten entry.
    Entry {
        /// Index of the entry.
        index: LogIndex,
        /// Term of the entry.
        term: Term,
        /// Length of the entry's payload.
        payload_bytes: usize,
        /// Whether the entry is a rewritten copy.
        kept: bool,
        /// Whether the entry changes the shard's membership. Recovery needs the payload of such an
        /// entry, which summaries omit, so its segment gets no summary and is read in full.
        reconfigures: bool,
    },
    /// A hard state.
    HardState(HardState),
    /// A new start of the shard's log.
    Base(Base),
}

impl Appended {
    /// Returns the size of the record in its batch.
    fn record_bytes(&self) -> u64 {
        let payload = match self {
            Self::Entry { payload_bytes, .. } => ENTRY_HEAD_BYTES + payload_bytes,
            Self::HardState(state) => crate::log::records::hard_state_head(state).len(),
            Self::Base(base) => crate::log::records::base_head(base).len(),
        };
        (RECORD_HEADER_BYTES + payload) as u64
    }
}

/// The locations of the live records of all shards in a core's log.
#[derive(Clone, Debug, Default)]
pub struct Index {
    trail: Trail,
    /// Total size of the records of rewritten entries.
    kept_bytes: u64,
    shards: ShardMap<(ShardIndex, LastItem)>,
    summaries: Summaries,
}

impl Index {
    /// Returns the index of one shard.
    #[must_use]
    pub fn shard(&self, shard: ShardId) -> Option<&ShardIndex> {
        self.shards.get(shard).map(|(index, _)| index)
    }

    /// Iterates over all shards that have records in the log.
    pub fn shards(&self) -> impl Iterator<Item = (ShardId, &ShardIndex)> {
        self.shards.iter().map(|(shard, (index, _))| (shard, index))
    }

    /// Like [`Index::shards`], in any order.
    pub(crate) fn unordered(&self) -> impl Iterator<Item = (ShardId, &ShardIndex)> {
        self.shards.unordered().map(|(shard, (index, _))| (shard, index))
    }

    /// Returns the lowest batch that any shard needs; see [`ShardIndex::oldest`].
    #[must_use]
    pub fn oldest(&self) -> Option<Lsn> {
        self.unordered().filter_map(|(_, shard)| shard.oldest()).min()
    }

    /// Returns the total record size of all entries that were rewritten at the head of the log, as
    /// far as this index has seen them. Never decreases.
    #[must_use]
    pub fn kept_bytes(&self) -> u64 {
        self.kept_bytes
    }

    /// Adds an appended group of records of one shard. `place` is the position of the whole group.
    pub fn appended(&mut self, shard: ShardId, group: &[Appended], place: Place) {
        let bytes: u64 = group.iter().map(Appended::record_bytes).sum();
        let mut end = place.end.0 - bytes;
        for record in group {
            end += record.record_bytes();
            self.record(shard, record, Place { end: Lsn(end), ..place });
        }
    }

    /// Adds one record.
    pub fn record(&mut self, shard: ShardId, record: &Appended, place: Place) {
        let item = match *record {
            Appended::Entry { index, term, kept, reconfigures, .. } => {
                let run = Run::new(index, index, term, place, record.record_bytes());
                return self.entries(shard, run, kept, reconfigures);
            }
            Appended::HardState(state) => Item::HardState { shard, state, at: place.batch },
            Appended::Base(base) => Item::Base { shard, base, at: place.batch },
        };
        let stretch = self.trail.step(place);
        self.take(&item, Some(stretch));
        self.summaries.collect(stretch, item, &mut self.shards.get_or_default(shard).1);
    }

    /// Adds the entries of one record. `kept` and `reconfigures` are as in [`Appended::Entry`].
    pub(crate) fn entries(&mut self, shard: ShardId, run: Run, kept: bool, reconfigures: bool) {
        self.entries_at((shard, &mut Slot::default()), run, kept, reconfigures);
    }

    /// Like [`Index::entries`], with the shard's slot.
    #[inline]
    pub(crate) fn entries_at(
        &mut self,
        (shard, slot): (ShardId, &mut Slot),
        run: Run,
        kept: bool,
        reconfigures: bool,
    ) {
        let stretch = self.trail.step(Place { batch: run.batch, end: run.end });
        self.kept_bytes += if kept { run.bytes } else { 0 };
        let (index, last_item) = self.shards.resolve(shard, slot);
        index.take_run(run, kept, Some(stretch));
        self.summaries.collect(stretch, Item::Run { shard, run, kept }, last_item);
        if reconfigures {
            self.summaries.spoil(stretch);
        }
    }

    /// Adds an item from a segment summary.
    pub(crate) fn item(&mut self, item: &Item) {
        self.take(item, None);
    }

    /// Marks a gap: the next record does not directly follow the previous one.
    pub(crate) fn interrupt(&mut self) {
        self.trail.interrupt();
        self.shards.values_mut().for_each(|(shard, _)| shard.runs.close());
    }

    fn take(&mut self, item: &Item, stretch: Option<Stretch>) {
        let index = self.shard_mut(item.shard());
        match *item {
            Item::Run { run, kept, .. } => index.take_run(run, kept, stretch),
            Item::HardState { at, .. } => index.take_hard_state(at),
            Item::Base { base, at, .. } => index.take_base(base, Some(at)),
        }
    }

    /// Forgets a shard, so that its records are no longer kept.
    pub(crate) fn forget(&mut self, shard: ShardId) {
        self.summaries.note_dropped();
        self.shards.remove(shard);
    }

    pub(crate) fn shard_mut(&mut self, shard: ShardId) -> &mut ShardIndex {
        &mut self.shards.get_or_default(shard).0
    }

    /// Returns the summary of a sealed segment whose records lie between `start` and `end`, if all
    /// its records were seen and the summary fits in `bytes_max`. Discards the items collected up
    /// to `end`.
    pub fn take_summary(&mut self, start: Lsn, end: Lsn, bytes_max: usize) -> Option<Vec<u8>> {
        self.summaries.take(start, end, bytes_max)
    }
}
