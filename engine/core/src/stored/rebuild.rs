//! [`Rebuild`]: copies replicas from other cores into the log and snapshots of a new core.
//!
//! This recovers a cluster that has lost a majority of its nodes, and so can neither elect leaders
//! nor change the membership of its shards. The surviving replicas continue in a new cluster. Each
//! log gets one more entry that names its new members, in a term that no node of the old cluster
//! has reached.
//!
//! ```text
//! shard 3   snapshot at 900 | base 900, hard state | entries 901 to 1204, as they were | 1205: voters=(1)
//! ```
//! The new core has a different log id, and its snapshots name the new cluster, so files of the old
//! and new directories cannot be confused.
//!
//! The log is copied record by record in one pass for all shards, skipping records that were
//! replaced or rewritten. After a crash, discard the new directory. It is complete only once
//! [`Rebuild::close`] succeeds.

use std::collections::BTreeMap;

use bytes::Bytes;
use coracle_base::{LogIndex, ShardId, Term};
use coracle_raft::membership::Configuration;
use coracle_raft::{Base, Entry, EntryKind, HardState, VotingStatus};
use coracle_wal::{AppendError, Disk, Driver, Lsn, Options, Record, RecordView, Wal, WalFailure};
use thiserror::Error;

use crate::identity::ClusterUuid;
use crate::log::{
    base_head, base_record, decode_records, hard_state_head, hard_state_record, run_head,
    run_record, single_record,
};
use crate::snapshot::{self, Manifest, SnapshotId, SnapshotStore, WriteError};
use crate::stored::{StoredCore, StoredError, StoredShard, entry_of};

/// The initial state of a shard in the new cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Start {
    /// The term of the new configuration entry. It must be above every term that the shard may have
    /// reached.
    pub term: Term,
    /// An index that is known to be committed, possibly from other replicas.
    pub commit: LogIndex,
    /// The shard's new members.
    pub configuration: Configuration,
}

impl Start {
    fn entry(&self) -> (EntryKind, Bytes) {
        (EntryKind::Reconfiguration, self.configuration.encode())
    }
}

/// An error from rebuilding a core. The partly written directory is unusable.
#[derive(Debug, Error)]
pub enum RebuildError {
    /// The new log could not be created.
    #[error("creating the new log failed: {0}")]
    Open(coracle_wal::OpenError),
    /// The directory for the new snapshots is not usable.
    #[error("{} {} failed: {}", .0.action, .0.what, .0.source)]
    Snapshots(snapshot::OpenError),
    /// The new log refused an append.
    #[error("writing the new log failed: {0}")]
    Append(#[from] AppendError),
    /// The new log has failed.
    #[error("writing the new log failed: {0}")]
    Log(#[from] WalFailure),
    /// The old log could not be read.
    #[error("reading the old log failed: {0}")]
    Read(#[from] StoredError),
    /// An old snapshot could not be read.
    #[error("reading a snapshot failed: {0}")]
    ReadSnapshot(#[from] snapshot::ReadError),
    /// A new snapshot could not be written.
    #[error("writing a snapshot failed: {0}")]
    WriteSnapshot(#[from] WriteError),
    /// The old log's contents differed between two reads.
    #[error(
        "read {found} entries of shard {shard} instead of {expected}: the old data changed during \
         the rebuild, or the disk returns inconsistent data"
    )]
    Missing {
        /// The shard.
        shard: ShardId,
        /// The number of entries in the first read.
        expected: u64,
        /// The number of entries found while copying.
        found: u64,
    },
}

/// A core that is being written.
#[derive(Debug)]
pub struct Rebuild<D: Disk> {
    pub(super) wal: Wal<D>,
    pub(super) store: SnapshotStore<D>,
}

impl<D: Disk> Rebuild<D> {
    /// Creates a core of `cluster` in the empty directory `disk`. The returned driver must run
    /// concurrently with all other calls.
    ///
    /// # Errors
    /// Returns [`RebuildError::Open`] or [`RebuildError::Snapshots`].
    pub async fn begin(
        disk: D,
        options: Options,
        cluster: ClusterUuid,
    ) -> Result<(Self, Driver<D>), RebuildError> {
        Self::create(disk, options, Some(cluster)).await
    }

    pub(super) async fn create(
        disk: D,
        options: Options,
        cluster: Option<ClusterUuid>,
    ) -> Result<(Self, Driver<D>), RebuildError> {
        let store = SnapshotStore::open(disk.clone(), options.log_id).await;
        let (store, _) = store.map_err(RebuildError::Snapshots)?;
        store.set_cluster(cluster).map_err(RebuildError::Snapshots)?;
        let nothing = &mut |_: RecordView<'_>| ();
        let (wal, driver, _) =
            Wal::open(disk, options, nothing).await.map_err(RebuildError::Open)?;
        Ok((Self { wal, store }, driver))
    }

    /// Copies the given shards from another core. A shard with an unusable log starts from its
    /// newest snapshot, and a missing shard starts empty.
    ///
    /// # Errors
    /// Returns [`RebuildError`].
    pub async fn take<S: Disk>(
        &self,
        from: &StoredCore<S>,
        shards: &BTreeMap<ShardId, Start>,
    ) -> Result<(), RebuildError> {
        // For each shard: the index after which entries are copied, the last index to copy, and the
        // number of entries copied so far.
        let mut copied: BTreeMap<ShardId, (LogIndex, LogIndex, u64)> = BTreeMap::new();
        for (shard, start) in shards {
            let stored = from.shards.get(shard);
            let snapshot = stored.and_then(|stored| stored.snapshot.as_ref());
            let base = match snapshot {
                Some(manifest) => {
                    self.copy_snapshot(from, manifest, &start.configuration).await?;
                    Base { index: manifest.id.index, term: manifest.id.term, reset: true }
                }
                None => Base { index: LogIndex(0), term: Term(0), reset: true },
            };
            let last = stored.map_or(LogIndex(0), |stored| stored.last().0).max(base.index);
            let state = HardState::new(
                start.term,
                None,
                start.commit.clamp(base.index, last),
                VotingStatus::Member,
            );
            self.begin_log(*shard, &base, &state).await?;
            if stored.is_some_and(|stored| stored.replica.is_ok()) {
                copied.insert(*shard, (base.index, last, 0));
            }
        }
        self.copy_entries(from, copied).await?;
        for (shard, start) in shards {
            let last = from.shards.get(shard).map_or(LogIndex(0), |stored| stored.last().0);
            self.append_entry(*shard, (last.next(), start.term), start.entry()).await?;
        }
        Ok(())
    }

    /// Like [`take`](Self::take), for a shard without a log. It continues from the entry at which its
    /// machine's files end, or from index 0 if it is empty.
    pub async fn start_after(&self, id: SnapshotId, start: &Start) -> Result<(), RebuildError> {
        let SnapshotId { shard, index, term } = id;
        if index > LogIndex(0) {
            self.store.create(id).await?.finish(start.configuration.clone()).await?;
        }
        let state = HardState::new(start.term, None, index, VotingStatus::Member);
        self.begin_log(shard, &Base { index, term, reset: true }, &state).await?;
        self.append_entry(shard, (index.next(), start.term), start.entry()).await
    }

    async fn append_entry(
        &self,
        shard: ShardId,
        (index, term): (LogIndex, Term),
        (kind, payload): (EntryKind, Bytes),
    ) -> Result<(), RebuildError> {
        let run = Entry { term, index, kind, payload }.into();
        self.append(&[run_record(shard, &run_head(&run), &run, false)]).await
    }

    /// Appends committed entries of `term` to a log that ends at `index`. All voters of the shard must
    /// get the same log.
    pub async fn extend(
        &self,
        shard: ShardId,
        (mut index, term): (LogIndex, Term),
        entries: Vec<(EntryKind, Bytes)>,
    ) -> Result<(), RebuildError> {
        for entry in entries {
            index = index.next();
            self.append_entry(shard, (index, term), entry).await?;
        }
        let state = hard_state_head(&HardState::new(term, None, index, VotingStatus::Member));
        self.append(&[hard_state_record(shard, &state)]).await
    }

    /// Copies usable replicas as they are, with their votes and members.
    pub async fn keep<S: Disk>(
        &self,
        from: &StoredCore<S>,
        shards: &[ShardId],
    ) -> Result<(), RebuildError> {
        let mut copied = BTreeMap::new();
        for shard in shards {
            let Some(StoredShard { replica: Ok(log), snapshot, .. }) = from.shards.get(shard)
            else {
                continue;
            };
            if let Some(manifest) = snapshot {
                self.copy_snapshot(from, manifest, &manifest.configuration).await?;
            }
            let (index, term) = log.base;
            self.begin_log(*shard, &Base { index, term, reset: true }, &log.recorded).await?;
            copied.insert(*shard, (index, log.last, 0));
        }
        self.copy_entries(from, copied).await
    }

    /// Writes a replica that has discarded its data in `term`, and waits for a leader.
    pub async fn free(&self, shard: ShardId, term: Term) -> Result<(), RebuildError> {
        let base = Base { index: LogIndex(0), term: Term(0), reset: true };
        self.begin_log(shard, &base, &HardState::new(term, None, base.index, VotingStatus::FREED))
            .await
    }

    /// Writes the first records of a shard.
    pub(super) async fn begin_log(
        &self,
        shard: ShardId,
        base: &Base,
        state: &HardState,
    ) -> Result<(), RebuildError> {
        let (base, state) = (base_head(base), hard_state_head(state));
        self.append(&[base_record(shard, &base), hard_state_record(shard, &state)]).await
    }

    async fn copy_entries<S: Disk>(
        &self,
        from: &StoredCore<S>,
        mut copied: BTreeMap<ShardId, (LogIndex, LogIndex, u64)>,
    ) -> Result<(), RebuildError> {
        let mut batches = from.log.batches(Lsn(0));
        while !copied.is_empty() {
            // The entries of one log batch of at most 4 MiB. A record with several entries is split
            // into single entries, because some of them may be obsolete.
            let mut records: Vec<(u32, u8, Vec<u8>)> = Vec::new();
            let mut visit = |record: RecordView<'_>| {
                let Some((base, last, count)) = copied.get_mut(&ShardId(record.stream)) else {
                    return;
                };
                for item in decode_records(&record).into_iter().flatten() {
                    let is_wanted = entry_of(&item).is_some_and(|entry| {
                        entry.index > *base && entry.index <= *last && from.is_live(&record, &entry)
                    });
                    if is_wanted && let Some((kind, payload)) = single_record(&item) {
                        *count += 1;
                        records.push((record.stream, kind, payload));
                    }
                }
            };
            let end = batches.next(&mut visit).await.map_err(StoredError::from)?;
            for (stream, kind, payload) in &records {
                let record = Record { stream: *stream, kind: *kind, head: payload, body: &[] };
                self.append(&[record]).await?;
            }
            if end.is_none() {
                break;
            }
        }
        for (shard, (base, last, found)) in copied {
            let expected = last.0 - base.0;
            if found != expected {
                return Err(RebuildError::Missing { shard, expected, found });
            }
        }
        Ok(())
    }

    pub(super) async fn copy_snapshot<S: Disk>(
        &self,
        from: &StoredCore<S>,
        manifest: &Manifest,
        configuration: &Configuration,
    ) -> Result<(), RebuildError> {
        let mut writer = self.store.create(manifest.id).await?;
        // A checkpoint has no chunks, and may have no file either.
        if !manifest.chunks.is_empty() {
            let mut chunks = from.store.reader(manifest.id).await?.sequential(0);
            while let Some(piece) = chunks.next().await.transpose()? {
                writer.put(piece.buf, piece.len).await?;
            }
        }
        writer.finish(configuration.clone()).await?;
        Ok(())
    }

    /// Appends a group of records to the new log, as soon as there is room for it.
    pub(super) async fn append(&self, group: &[Record<'_>]) -> Result<(), RebuildError> {
        loop {
            match self.wal.append(group) {
                Ok(_) => return Ok(()),
                Err(AppendError::Full { .. }) => {
                    self.wal.durable_beyond(self.wal.durable()).await?;
                }
                Err(error) => return Err(error.into()),
            }
        }
    }

    /// Makes all writes durable, and stops the driver.
    ///
    /// # Errors
    /// Returns [`RebuildError::Log`].
    pub async fn close(self) -> Result<(), RebuildError> {
        self.wal.close().await;
        self.wal.failure().map_or(Ok(()), |failure| Err(failure.into()))
    }
}

impl StoredShard {
    /// Returns true if the shard has a snapshot or entries to continue from.
    #[must_use]
    pub fn has_anything(&self) -> bool {
        self.last().0 > LogIndex(0)
    }
}
