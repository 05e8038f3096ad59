//! Tracks the durable state of each core: its log, record by record, and its snapshots.
//!
//! A shard's durable state is the state that a restart would recover after a power cut: its log and
//! the newest snapshot that has its final file name. The checker keeps logs from index 1, even if
//! the core's log starts later, and fills in the entries below a base from the committed history.
//! As in recovery, a snapshot replaces a log that does not contain its last entry
//! ([`DurableShard::log`]).
//!
//! Segments that the log's batches mark as trimmed must not hold anything that is still needed: an
//! entry above its shard's base, or the newest hard state or base. A base must not be beyond the
//! newest snapshot. For a damaged replica only the hard state matters, and a recovering replica may
//! have a base without a snapshot.
//!
//! A freed replica's snapshots are obsolete, and must be gone before it stores another status. Its
//! former log still counts for the messages that it sent before it was freed.

use std::collections::BTreeMap;

use coracle_base::{LogIndex, NodeId, ShardId, Term};
use coracle_engine::core::LogRecord;
use coracle_engine::log::decode_records;
use coracle_engine::snapshot::Manifest;
use coracle_raft::{EntryKind, HardState, Readmission, VotingStatus};
use coracle_wal::Lsn;
use coracle_wal::follow::{DurableFiles, Follower};
use coracle_wal::limits::BLOCK_BYTES;

use super::chain::{Chain, hash_entry};
use super::violation::{Checked, Invariant, Violation, fail};

/// Returns the committed history up to a position. Fails if that position was not committed.
pub type History<'a> = &'a dyn Fn(ShardId, LogIndex, Term) -> Checked<Chain>;

/// The kind of change to a disk's durable content.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Change {
    /// The content of a file changed.
    Bytes,
    /// File names changed, and possibly anything else.
    Names,
}

/// The durable content of one core's directory, as the simulated disk shows it.
pub trait DurableView: DurableFiles {
    /// Returns a counter that increases with every change. Called often, so it must be cheap.
    fn version(&self) -> u64;
    /// Returns the kind of change since the last call, if any. Name changes take precedence.
    fn take_changes(&self) -> Option<Change>;
}

/// A shard's durable state on one disk.
#[derive(Clone, Debug, Default)]
pub struct DurableShard {
    /// The newest hard state.
    pub hard_state: HardState,
    /// The log, starting at index 1.
    pub log: Chain,
    /// All votes ever recorded in a hard state.
    pub votes: BTreeMap<Term, NodeId>,
    /// The newest snapshot: index and term.
    pub snapshot: Option<(LogIndex, Term)>,
    /// The committed entries that the newest snapshot covers. Set only while the log does not
    /// contain the snapshot's last entry.
    installed: Option<Chain>,
    base: LogIndex,
    /// Position of the newest record of each entry.
    places: Vec<Lsn>,
    hard_state_at: Option<Lsn>,
    base_at: Option<Lsn>,
    /// The log at the time when the replica was last freed.
    former: Chain,
    /// The log that the last record has reset to index 0, which the next one must justify.
    dropped: Option<Chain>,
}

impl DurableShard {
    /// Processes the next record in log order. `batch` is the position of the record's batch.
    ///
    /// # Errors
    /// Fails if a correct replica could not have written the record.
    pub fn take(
        &mut self,
        record: &LogRecord<'_>,
        batch: Lsn,
        history: &dyn Fn(LogIndex, Term) -> Checked<Chain>,
    ) -> Checked {
        if let Some(dropped) = self.dropped.take() {
            let is_mark = |state: &HardState| state.voting_status() == VotingStatus::FREED;
            if matches!(record, LogRecord::HardState(state) if is_mark(state)) {
                self.former = dropped;
            } else if !self.is_returning() {
                let expected = "a member to drop its log only when it is freed";
                return fail(Violation::new(Invariant::DurableRecords, expected, "a base at 0"));
            }
        }
        match record {
            LogRecord::Entry { term, index, kind, payload } => {
                if *index > self.log.last().next() || index.0 == 0 {
                    let expected = format!("an entry at most one index after {}", self.log.last());
                    let violation =
                        Violation::new(Invariant::DurableRecords, expected, "a gap on disk");
                    return fail(violation.term(*term).index(*index));
                }
                self.log.cut_behind(index.prev());
                if *term < self.log.end().term {
                    let expected = format!("a term of at least {}", self.log.end().term);
                    let seen = "an entry of an earlier term after it on disk";
                    let violation = Violation::new(Invariant::LogTerms, expected, seen);
                    return fail(violation.term(*term).index(*index));
                }
                self.log.push(*term, hash_entry(*kind, payload));
                self.note_places(batch);
                Ok(())
            }
            LogRecord::HardState(state) => {
                self.hard_state_at = Some(batch);
                self.take_hard_state(state)
            }
            LogRecord::Kept { term, index, kind, payload } => {
                let own = self.log.at(*index).filter(|_| *index > self.base);
                let same = own.is_some_and(|link| {
                    (link.term, link.hash) == (*term, hash_entry(*kind, payload))
                });
                // A rewritten entry must match the original, unless compaction has removed the
                // original in the meantime.
                if !same && *index > self.base {
                    let expected = format!("{}, written again", self.log.describe(*index));
                    let seen = format!("another one of term {term}");
                    let violation = Violation::new(Invariant::DurableRecords, expected, seen);
                    return fail(violation.index(*index));
                }
                if let (true, Some(place)) = (same, self.places.get_mut((index.0 - 1) as usize)) {
                    *place = batch;
                }
                Ok(())
            }
            LogRecord::Base(base) => {
                let (index, term) = (base.index, base.term);
                // The log's base may move back only when a damaged replica resets its log, because
                // that replica may be left with an older snapshot, or none.
                if base.reset && index == LogIndex(0) {
                    self.dropped = Some(self.log().clone());
                } else if index < self.base && !(base.reset && self.is_returning()) {
                    let expected = format!("a base of at least {}", self.base);
                    let seen = format!("one at {index} on disk");
                    let violation = Violation::new(Invariant::DurableRecords, expected, seen);
                    return fail(violation.index(index));
                }
                if base.reset {
                    self.log = history(index, term)?;
                } else if self.log.at(index).is_none_or(|link| link.term != term) {
                    let expected = self.log.describe(index);
                    let seen = format!("a base of term {term} there");
                    let violation = Violation::new(Invariant::DurableRecords, expected, seen);
                    return fail(violation.index(index));
                }
                self.note_places(batch);
                (self.base, self.base_at) = (index, Some(batch));
                Ok(())
            }
        }
    }

    fn note_places(&mut self, batch: Lsn) {
        let last = usize::try_from(self.log.last().0).unwrap_or(usize::MAX);
        self.places.truncate(last.saturating_sub(1));
        self.places.resize(last, batch);
    }

    fn take_hard_state(&mut self, state: &HardState) -> Checked {
        let old = self.hard_state;
        if state.term < old.term {
            let expected = format!("a term of at least {}", old.term);
            let seen = format!("a hard state of term {} on disk", state.term);
            return fail(Violation::new(Invariant::TermMonotonic, expected, seen).term(state.term));
        }
        if state.term == old.term && old.vote.is_some() && state.vote != old.vote {
            let expected = format!("the vote for {:?} to stay", old.vote);
            let seen = format!("a vote for {:?} on disk", state.vote);
            return fail(
                Violation::new(Invariant::OneVotePerTerm, expected, seen).term(state.term),
            );
        }
        if state.commit > self.log.last() {
            let expected = format!("a commit index of at most {}", self.log.last());
            let seen = format!("{} on disk, before the entries that it refers to", state.commit);
            let violation = Violation::new(Invariant::DurableRecords, expected, seen);
            return fail(violation.term(state.term).index(state.commit));
        }
        let returns =
            ![VotingStatus::FREED, VotingStatus::DAMAGED].contains(&state.voting_status());
        if let Some((index, _)) = self.snapshot.filter(|_| self.is_freed() && returns) {
            let expected = "a freed replica to delete its snapshots before it returns";
            return fail(
                Violation::new(Invariant::DurableSnapshot, expected, "one on disk").index(index),
            );
        }
        if let Some(vote) = state.vote {
            self.votes.insert(state.term, vote);
        }
        self.hard_state = *state;
        Ok(())
    }

    /// Sets the newest snapshot.
    fn take_snapshot(&mut self, snapshot: Option<(LogIndex, Term)>) {
        self.snapshot = snapshot;
        self.installed = None;
    }

    /// Reconciles the snapshot with the log, as recovery does.
    fn settle(&mut self, history: &dyn Fn(LogIndex, Term) -> Checked<Chain>) -> Checked {
        let newest = self.snapshot.map_or(LogIndex(0), |(index, _)| index);
        // A snapshot must cover the entries up to the log's base. A replica that is recovering from
        // damage is exempt until it becomes a full member again.
        if self.base > newest && !self.is_returning() {
            let expected = format!("a snapshot at {} or later on disk", self.base);
            let seen = format!("a log that begins there, and one at {newest}");
            return fail(Violation::new(Invariant::LogNeeded, expected, seen).index(self.base));
        }
        let Some((index, term)) = self.snapshot.filter(|_| !self.is_freed()) else {
            self.installed = None;
            return Ok(());
        };
        if self.log.at(index).is_some_and(|link| link.term == term) {
            self.installed = None;
        } else if self.installed.is_none() {
            self.installed = Some(history(index, term)?);
        }
        Ok(())
    }

    /// Checks that no record before `trimmed` is still needed.
    fn check_trimmed(&self, trimmed: Lsn) -> Checked {
        let gone = |at: Option<Lsn>| at.is_some_and(|at| at < trimmed);
        // A damaged replica discards everything except its hard state.
        let damaged = self.hard_state.voting_status() == VotingStatus::DAMAGED;
        let base = if damaged { self.log.last() } else { self.base };
        let above = usize::try_from(base.0).unwrap_or(usize::MAX).min(self.places.len());
        let entry = self.places[above..].iter().position(|place| *place < trimmed);
        let seen = if let Some(entry) = entry {
            format!("entry {} was in it, and the log begins after {}", above + entry + 1, self.base)
        } else if let Some(at) = self.hard_state_at.filter(|at| *at < trimmed) {
            format!("the newest hard state, at {at}, was in it")
        } else if self.base > LogIndex(0) && gone(self.base_at) && !damaged {
            format!("the newest base, {}, was in it", self.base)
        } else {
            return Ok(());
        };
        let expected = format!("no live records in the freed part of the log, before {trimmed}");
        fail(Violation::new(Invariant::LogNeeded, expected, seen))
    }

    /// Returns the log that a restart would recover after a power cut.
    #[must_use]
    pub fn log(&self) -> &Chain {
        self.installed.as_ref().unwrap_or(&self.log)
    }

    /// Returns the hard state that a restart would recover.
    #[must_use]
    pub fn recovered(&self) -> HardState {
        let snapshot = self.snapshot.map_or(LogIndex(0), |(index, _)| index);
        let commit = self.hard_state.commit.max(snapshot).max(self.base).min(self.log().last());
        HardState { commit, ..self.hard_state }
    }

    /// Returns `state` as that of a full member, if its commit index covers the entry that readmits
    /// `node`. A replica that starts with such a state becomes a member in its first step.
    pub(super) fn readmitted(&self, node: NodeId, state: HardState) -> Option<HardState> {
        let VotingStatus::Returning(incarnation) = state.voting_status() else { return None };
        let hash = hash_entry(EntryKind::Readmission, &Readmission { node, incarnation }.encode());
        let mut committed = (1..=state.commit.0).filter_map(|at| self.log().at(LogIndex(at)));
        committed
            .any(|link| link.hash == hash)
            .then(|| state.with_voting_status(VotingStatus::Member))
    }

    /// Returns true if a durable hard state marks the replica as a full member.
    #[must_use]
    pub fn is_member(&self) -> bool {
        self.hard_state_at.is_some() && self.hard_state.voting_status() == VotingStatus::Member
    }

    /// Returns true if any hard state is durable.
    #[must_use]
    pub fn is_written(&self) -> bool {
        self.hard_state_at.is_some()
    }

    fn is_freed(&self) -> bool {
        self.hard_state.voting_status() == VotingStatus::FREED
    }

    /// Returns true if the log had reached `index` when the replica was last freed.
    pub(super) fn was_freed_with(&self, index: LogIndex) -> bool {
        LogIndex(0) < index && index <= self.former.last()
    }

    /// Returns true if the hard state marks the replica as recovering from data loss.
    #[must_use]
    pub fn is_returning(&self) -> bool {
        matches!(self.hard_state.voting_status(), VotingStatus::Returning(_))
    }

    /// Returns true if the entries up to `index`, identified by their hash `chain`, are durable in
    /// the log or in the snapshot.
    #[must_use]
    pub fn has(&self, index: LogIndex, chain: u64) -> bool {
        let same = |log: &Chain| log.at(index).is_some_and(|link| link.chain == chain);
        same(&self.log) || self.installed.as_ref().is_some_and(same)
    }

    /// Like [`DurableShard::has`], for the log at the time when the replica was last freed.
    pub(super) fn had(&self, index: LogIndex, chain: u64) -> bool {
        self.former.at(index).is_some_and(|link| link.chain == chain)
    }

    /// Returns true if an entry with this index and term is durable, in the log or in the snapshot.
    #[must_use]
    pub fn has_term(&self, index: LogIndex, term: Term) -> bool {
        let same = |log: &Chain| log.at(index).is_some_and(|link| link.term == term);
        same(&self.log) || same(&self.former) || self.installed.as_ref().is_some_and(same)
    }
}

/// The durable log of one core.
pub struct DurableLog {
    node: NodeId,
    log_id: [u8; 16],
    follower: Follower,
    view: Option<Box<dyn DurableView>>,
    version: u64,
    shards: BTreeMap<ShardId, DurableShard>,
    /// Snapshots verified to be complete, by manifest name.
    snapshots: BTreeMap<String, (ShardId, LogIndex, Term)>,
    trimmed: Lsn,
}

impl std::fmt::Debug for DurableLog {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("DurableLog").field("shards", &self.shards).finish_non_exhaustive()
    }
}

impl DurableLog {
    /// Tracks the log in the directory of `view`. Without a view, only [`DurableLog::shard_mut`]
    /// changes it.
    #[must_use]
    pub fn new(node: NodeId, log_id: [u8; 16], view: Option<Box<dyn DurableView>>) -> Self {
        Self {
            node,
            log_id,
            follower: Follower::new(log_id),
            view,
            version: u64::MAX,
            shards: BTreeMap::new(),
            snapshots: BTreeMap::new(),
            trimmed: Lsn(0),
        }
    }

    /// Clears all state after the disk was replaced.
    pub fn reset(&mut self) {
        *self = Self::new(self.node, self.log_id, self.view.take());
    }

    /// Processes everything that has become durable since the last call.
    ///
    /// # Errors
    /// Fails if the disk holds data that a correct core could not have written.
    pub fn catch_up(&mut self, history: History<'_>) -> Checked {
        let Some(view) = &self.view else { return Ok(()) };
        let version = view.version();
        if version == self.version {
            return Ok(());
        }
        let first = self.version == u64::MAX;
        self.version = version;
        let names = view.take_changes() == Some(Change::Names) || first;
        if names {
            self.follower.refresh(&**view);
        }
        let (node, shards) = (self.node, &mut self.shards);
        let mut outcome = Ok(());
        let mut visit = |record: coracle_wal::RecordView<'_>| {
            let id = ShardId(record.stream);
            if outcome.is_err() || !id.is_fixed() {
                return;
            }
            let of_shard = |index, term| history(id, index, term);
            outcome = match decode_records(&record) {
                Ok(mut decoded) => {
                    let shard = shards.entry(id).or_default();
                    decoded.try_for_each(|one| shard.take(&one, record.batch, &of_shard))
                }
                Err(error) => {
                    let expected = "records that this version writes";
                    fail(Violation::new(Invariant::DurableRecords, expected, error.to_string()))
                }
            }
            .map_err(|violation| Box::new(violation.on_if(node, id)));
        };
        if let Err(error) = self.follower.advance(&**view, &mut visit) {
            let expected = "a start of the log that keeps all durable batches";
            return fail(
                Violation::new(Invariant::LogRewound, expected, error.to_string()).node(node),
            );
        }
        outcome?;
        if names {
            self.look_at_snapshots().map_err(|violation| Box::new(violation.node(node)))?;
        }
        self.settle(history)
    }

    /// Checks each shard's log against its snapshot and the trim position.
    fn settle(&mut self, history: History<'_>) -> Checked {
        let trimmed = self.follower.trimmed();
        let more = std::mem::replace(&mut self.trimmed, trimmed) != trimmed;
        for (id, shard) in &mut self.shards {
            let settled = shard.settle(&|index, term| history(*id, index, term));
            let checked =
                settled.and_then(|()| if more { shard.check_trimmed(trimmed) } else { Ok(()) });
            checked.map_err(|violation| Box::new(violation.on_if(self.node, *id)))?;
        }
        Ok(())
    }

    /// Scans for snapshots that have their final file names.
    fn look_at_snapshots(&mut self) -> Checked {
        let Some(view) = &self.view else { return Ok(()) };
        let files: BTreeMap<String, u32> = view.files().into_iter().collect();
        let before = self.snapshots.len();
        self.snapshots.retain(|name, _| files.contains_key(name));
        let mut changed = before != self.snapshots.len();
        for (name, file) in &files {
            let Some(stem) = name.strip_suffix(".manifest") else { continue };
            if self.snapshots.contains_key(name) {
                continue;
            }
            let chunks = files.get(&format!("{stem}.chunks")).copied();
            let found = whole_snapshot(&**view, *file, chunks).or_else(|flaw| {
                let expected = format!("all of the snapshot of {name}");
                fail(Violation::new(Invariant::DurableSnapshot, expected, flaw))
            })?;
            let id = found.id;
            self.snapshots.insert(name.clone(), (id.shard, id.index, id.term));
            changed = true;
        }
        if changed {
            for shard in self.shards.values_mut() {
                shard.take_snapshot(None);
            }
            for (shard, index, term) in self.snapshots.values().filter(|it| it.0.is_fixed()) {
                let shard = self.shards.entry(*shard).or_default();
                if shard.snapshot.is_none_or(|(newest, _)| newest < *index) {
                    shard.take_snapshot(Some((*index, *term)));
                }
            }
        }
        Ok(())
    }

    /// Returns a shard's state as of the last [`DurableLog::catch_up`].
    #[must_use]
    pub fn shard(&self, shard: ShardId) -> Option<&DurableShard> {
        self.shards.get(&shard)
    }

    /// Returns a shard's state for tests to modify.
    pub fn shard_mut(&mut self, shard: ShardId) -> &mut DurableShard {
        self.shards.entry(shard).or_default()
    }
}

/// Verifies the durable bytes of a snapshot. Returns its manifest, or a description of the damage.
fn whole_snapshot(
    view: &dyn DurableFiles,
    manifest: u32,
    chunks: Option<u32>,
) -> Result<Manifest, String> {
    let mut bytes = vec![0; BLOCK_BYTES];
    let got = view.read(manifest, 0, &mut bytes);
    let len = Manifest::encoded_bytes(&bytes[..got]).map_err(|error| error.to_string())?;
    bytes = vec![0; len];
    let got = view.read(manifest, 0, &mut bytes);
    let (found, _) = Manifest::decode(&bytes[..got]).map_err(|error| error.to_string())?;
    if found.chunks.is_empty() {
        return Ok(found);
    }
    let (chunks, mut position) = match chunks {
        Some(chunks) => (chunks, 0),
        None if found.id.shard.is_fixed() => return Err("its chunks have no name".to_owned()),
        None => (manifest, BLOCK_BYTES as u64),
    };
    for (number, chunk) in found.chunks.iter().enumerate() {
        bytes = vec![0; chunk.bytes as usize];
        let got = view.read(chunks, position, &mut bytes);
        if got < bytes.len() || crc32fast::hash(&bytes) != chunk.checksum {
            return Err(format!("chunk {number} of {} has changed", found.chunks.len()));
        }
        position += u64::from(chunk.bytes).next_multiple_of(BLOCK_BYTES as u64);
    }
    Ok(found)
}
