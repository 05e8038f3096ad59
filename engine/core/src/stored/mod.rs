//! Read-only access to a core's data on disk, without starting the core.
//!
//! [`StoredCore`] is intended for tools. It reads a core's log and snapshots with the same code as
//! startup, and reports what startup would find for each shard. The core may be running; see
//! [`StoredLog`] for the consequences.
//!
//! [`Rebuild`] writes replicas that were read this way into the log and snapshots of a new core.
//! [`Redistribution`] copies them unchanged to another number of cores.
//!
//! # Memory
//! Reading keeps an index of the log (about 100 bytes per 256 KiB of a shard's entries) and the
//! snapshot manifests. Entries and chunks are streamed. A log that would need far more memory than
//! is normal for its size is refused with [`StoredError::Irregular`].

mod rebuild;
mod redistribute;
mod seed;

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use coracle_base::{LogIndex, ShardId, Term, opaque_debug};
use coracle_raft::membership::Configuration;
use coracle_raft::{EntryKind, HardState, VotingStatus};
use coracle_wal::{Disk, ReadOnly, RecordView, Replay, SegmentInfo, StoredLog};
pub use rebuild::{Rebuild, RebuildError, Start};
pub use redistribute::{RedistributeError, Redistribution};
use thiserror::Error;

use crate::limits::STORED_IRREGULAR_MAX;
use crate::log::{self, Index, LogRecord, RecoveredShard, ReplayError, Unusable, decode_records};
use crate::snapshot::{self, Manifest, Problem, ProblemKind, SnapshotId, SnapshotStore};

/// An error from reading a core's directory. Damaged data is not an error, and is reported with the
/// results.
#[derive(Debug, Error)]
pub enum StoredError {
    /// The log could not be read.
    #[error(transparent)]
    Log(#[from] coracle_wal::OpenError),
    /// The snapshots could not be read.
    #[error("{} {} failed: {}", .0.action, .0.what, .0.source)]
    Snapshots(snapshot::OpenError),
    /// The log contains records that the engine did not write.
    #[error(transparent)]
    Replay(#[from] ReplayError),
    /// The log has records of a shard that the cluster does not have.
    #[error(
        "the log has records of shard {shard}, but the cluster has {shards} shards: either the log \
         or coracle.toml belongs to another node"
    )]
    UnknownShard {
        /// The shard.
        shard: ShardId,
        /// The number of shards in the cluster.
        shards: u32,
    },
    /// The log has more discontinuities than any node would write.
    #[error(
        "the log's entries are out of order in more than {STORED_IRREGULAR_MAX} places: a node \
         cannot have written this log"
    )]
    Irregular,
}

/// How thoroughly the data is read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Depth {
    /// Reads only what startup reads before serving. Damage inside old segments and snapshots is
    /// not detected.
    Quick,
    /// Reads every record, and every chunk of the newest snapshots.
    Whole,
}

/// An entry of a shard, with a borrowed payload.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StoredEntry<'a> {
    /// The entry's index.
    pub index: LogIndex,
    /// The entry's term.
    pub term: Term,
    /// The kind of entry.
    pub kind: EntryKind,
    /// The proposed data.
    pub payload: &'a [u8],
}

/// The stored data of one shard.
#[derive(Clone, Debug)]
pub struct StoredShard {
    /// The state that startup would recover, or the reason why the replica is unusable.
    pub replica: Result<RecoveredShard, Unusable>,
    /// The newest snapshot that can be used.
    pub snapshot: Option<Rc<Manifest>>,
    /// Problems with newer snapshots.
    pub problems: Vec<String>,
}

impl StoredShard {
    /// Returns the newest hard state.
    #[must_use]
    pub fn hard_state(&self) -> HardState {
        match &self.replica {
            Ok(found) => found.recorded,
            Err(unusable) => unusable.hard_state,
        }
    }

    /// Returns true if the replica was removed from its shard, and has discarded its data.
    #[must_use]
    pub fn is_freed(&self) -> bool {
        self.replica.is_ok() && self.hard_state().voting_status() == VotingStatus::FREED
    }

    /// Returns the highest index that is known to be committed.
    #[must_use]
    pub fn committed(&self) -> LogIndex {
        let snapshot = self.snapshot.as_ref().map_or(LogIndex(0), |manifest| manifest.id.index);
        match &self.replica {
            Ok(found) => found.hard_state.commit.max(snapshot),
            Err(_) => snapshot,
        }
    }

    /// Returns the index and term of the last entry that startup would recover.
    #[must_use]
    pub fn last(&self) -> (LogIndex, Term) {
        let snapshot = self.snapshot.as_ref().map(|manifest| (manifest.id.index, manifest.id.term));
        match &self.replica {
            Ok(found) => (found.last, found.last_term()),
            Err(_) => snapshot.unwrap_or_default(),
        }
    }

    /// Returns the configuration from the newest configuration entry or snapshot. `None` means the
    /// initial voters.
    #[must_use]
    pub fn configuration(&self) -> Option<&Configuration> {
        let of_log = self.replica.as_ref().ok().and_then(|found| found.configurations.last());
        let of_snapshot = self.snapshot.as_ref().map(|snapshot| &snapshot.configuration);
        let newer = of_log.filter(|(at, _)| {
            self.snapshot.as_ref().is_none_or(|snapshot| *at > snapshot.id.index)
        });
        newer.map(|(_, configuration)| configuration).or(of_snapshot)
    }
}

/// The stored data of one core.
pub struct StoredCore<D: Disk> {
    log: StoredLog<D>,
    store: SnapshotStore<ReadOnly<D>>,
    index: Index,
    /// All shards that have any data.
    pub shards: BTreeMap<ShardId, StoredShard>,
}

impl<D: Disk> StoredCore<D> {
    /// Reads the directory `disk` of a core whose log is `log_id`, in a cluster of `shards` shards.
    ///
    /// # Errors
    /// Returns [`StoredError`]. A running core may delete files before they are read; in that case,
    /// try again.
    pub async fn read(
        disk: D,
        log_id: [u8; 16],
        shards: u32,
        depth: Depth,
    ) -> Result<Self, StoredError> {
        Self::read_with(disk, log_id, shards, depth, Vec::new()).await
    }

    /// Like [`read`](Self::read), with `checkpoints` in place of the stored snapshots of their shards.
    /// They describe where the files of durable machines end.
    pub async fn read_with(
        disk: D,
        log_id: [u8; 16],
        shards: u32,
        depth: Depth,
        checkpoints: Vec<Manifest>,
    ) -> Result<Self, StoredError> {
        let opened = SnapshotStore::open(ReadOnly(disk.clone()), log_id).await;
        let (store, inventory) = opened.map_err(StoredError::Snapshots)?;
        let mut reading = Reading::new(shards, depth);
        let log = StoredLog::read(disk, &log_id, &mut reading).await?;
        let Reading { mut recovery, flaw, .. } = reading;
        if let Some(flaw) = flaw {
            return Err(flaw);
        }
        if let Some(behind) = log.recovery().damage.iter().map(|lost| lost.to).max() {
            recovery.damaged(behind);
        }
        let mut problems: BTreeMap<ShardId, Vec<String>> = BTreeMap::new();
        let is_leftover = |problem: &Problem| matches!(problem.kind, ProblemKind::NotRemoved(_));
        for problem in inventory.problems.iter().filter(|problem| !is_leftover(problem)) {
            problems.entry(problem.id.shard).or_default().push(problem.to_string());
        }
        let known: BTreeSet<ShardId> = inventory.snapshots.iter().map(|it| it.id.shard).collect();
        // The files of a freed replica are about to be deleted.
        problems.retain(|shard, _| !recovery.is_freed(*shard));
        let mut newest = BTreeMap::new();
        for shard in known.into_iter().filter(|shard| !recovery.is_freed(*shard)) {
            while let Some(manifest) = store.newest(shard) {
                let damage = match depth {
                    Depth::Quick => None,
                    Depth::Whole => read_chunks(&store, manifest.id, &mut |_| ()).await.err(),
                };
                let Some(damage) = damage else {
                    newest.insert(shard, manifest);
                    break;
                };
                problems.entry(shard).or_default().push(damage.to_string());
                // The store is read-only, so discarding hides the damaged snapshot without deleting
                // its files.
                let _ = store.discard(manifest.id).await;
            }
        }
        newest.extend(checkpoints.into_iter().map(|it| (it.id.shard, Rc::new(it))));
        let ids = newest.iter().map(|(shard, it)| (*shard, (it.id.index, it.id.term))).collect();
        let found = recovery.finish(&ids)?;
        let of = |(shard, replica)| {
            let snapshot = newest.get(&shard).cloned();
            let problems = problems.remove(&shard).unwrap_or_default();
            (shard, StoredShard { replica, snapshot, problems })
        };
        let shards = found.shards.into_iter().map(of).collect();
        Ok(Self { log, store, index: found.index, shards })
    }

    /// Returns the log.
    #[must_use]
    pub fn log(&self) -> &StoredLog<D> {
        &self.log
    }

    /// Calls `visit` in order with the shard's entries from `first` to `last` that are in the log,
    /// until it returns `false`. Unreadable entries are skipped.
    ///
    /// # Errors
    /// Fails if the disk fails or a segment no longer exists.
    pub async fn entries(
        &self,
        shard: ShardId,
        (first, last): (LogIndex, LogIndex),
        visit: &mut dyn FnMut(StoredEntry<'_>) -> bool,
    ) -> Result<(), StoredError> {
        let runs = self.index.shard(shard).map(|index| &index.runs);
        let runs = runs.into_iter().flat_map(|runs| runs.iter());
        let (mut next, goes_on) = (first, Cell::new(true));
        for run in runs.filter(|run| run.last >= first && run.first <= last) {
            next = next.max(run.first);
            let end = run.last.min(last);
            let mut batches = self.log.batches(run.batch);
            let mut visit_record = |record: RecordView<'_>| {
                if !goes_on.get() || record.stream != shard.0 || record.lsn > run.end {
                    return;
                }
                for entry in entries_of(&record) {
                    if goes_on.get()
                        && (next..=end).contains(&entry.index)
                        && entry.term == run.term
                    {
                        next = entry.index.next();
                        goes_on.set(visit(entry));
                    }
                }
            };
            while let Some(at) = batches.next(&mut visit_record).await? {
                if at >= run.end || !goes_on.get() {
                    break;
                }
            }
            if !goes_on.get() {
                break;
            }
        }
        Ok(())
    }

    /// Calls `visit` with each chunk of the newest snapshot of `shard`, if it has one.
    pub async fn chunks(
        &self,
        shard: ShardId,
        visit: &mut dyn FnMut(&[u8]),
    ) -> Result<(), snapshot::ReadError> {
        match self.shards.get(&shard).and_then(|stored| stored.snapshot.as_ref()) {
            Some(manifest) => read_chunks(&self.store, manifest.id, visit).await,
            None => Ok(()),
        }
    }

    /// Returns true if this record of an entry is current: the entry was not replaced, compacted or
    /// rewritten.
    fn is_live(&self, record: &RecordView<'_>, entry: &StoredEntry<'_>) -> bool {
        let runs = self.index.shard(ShardId(record.stream)).map(|index| &index.runs);
        let run = runs.and_then(|runs| runs.locate(entry.index));
        run.is_some_and(|run| {
            run.term == entry.term && run.batch <= record.batch && record.lsn <= run.end
        })
    }
}

opaque_debug!(StoredCore<D: Disk>, log);

/// Returns the entries that a record holds.
fn entries_of<'a>(record: &RecordView<'a>) -> impl Iterator<Item = StoredEntry<'a>> + use<'a> {
    decode_records(record).into_iter().flatten().filter_map(|record| entry_of(&record))
}

fn entry_of<'a>(record: &LogRecord<'a>) -> Option<StoredEntry<'a>> {
    match *record {
        LogRecord::Entry { term, index, kind, payload }
        | LogRecord::Kept { term, index, kind, payload } => {
            Some(StoredEntry { index, term, kind, payload })
        }
        LogRecord::HardState(_) | LogRecord::Base(_) => None,
    }
}

/// Reads all chunks of a snapshot.
async fn read_chunks<D: Disk>(
    store: &SnapshotStore<D>,
    id: SnapshotId,
    visit: &mut dyn FnMut(&[u8]),
) -> Result<(), snapshot::ReadError> {
    let mut chunks = store.reader(id).await?.sequential(0);
    while let Some(piece) = chunks.next().await {
        visit(piece?.bytes());
    }
    Ok(())
}

/// Feeds a log to [`log::Recovery`], and rejects logs that no node can have written.
struct Reading {
    recovery: log::Recovery,
    shards: u32,
    depth: Depth,
    /// The last entry of each shard.
    last: BTreeMap<u32, (LogIndex, Term)>,
    irregular: usize,
    flaw: Option<StoredError>,
}

impl Reading {
    fn new(shards: u32, depth: Depth) -> Self {
        let (recovery, last) = (log::Recovery::new(0), BTreeMap::new());
        Self { recovery, shards, depth, last, irregular: 0, flaw: None }
    }

    /// Checks a record's shard, and counts the records that need extra memory: discontinuous
    /// entries and configurations. Returns false if the log is rejected.
    fn is_sound(&mut self, record: &RecordView<'_>) -> bool {
        if record.stream >= self.shards && ShardId(record.stream).is_fixed() {
            let (shard, shards) = (ShardId(record.stream), self.shards);
            self.flaw = Some(StoredError::UnknownShard { shard, shards });
            return false;
        }
        let mut entries = entries_of(record);
        if let Some(entry) = entries.next() {
            let here = (entry.index, entry.term);
            let last = entries.last().unwrap_or(entry).index;
            let before = self.last.insert(record.stream, (last, entry.term));
            let follows = before.is_some_and(|(at, term)| (at.next(), term) == here);
            let is_plain = follows && entry.kind != EntryKind::Reconfiguration;
            self.irregular += usize::from(!is_plain);
        }
        if self.irregular > STORED_IRREGULAR_MAX {
            self.flaw = Some(StoredError::Irregular);
        }
        self.flaw.is_none()
    }
}

impl Replay for Reading {
    fn record(&mut self, record: RecordView<'_>) {
        if self.flaw.is_none() && self.is_sound(&record) {
            self.recovery.record(&record, record.batch);
        }
    }

    fn summary(&mut self, segment: &SegmentInfo, summary: &[u8]) -> bool {
        // Unlike records, a segment summary needs no check on memory use, which its length already
        // bounds.
        self.depth == Depth::Quick && self.recovery.summary(segment.start, segment.end, summary)
    }
}
