//! [`Redistribution`]: copies the replicas of a stopped node to another number of cores.
//!
//! Each replica keeps its term, vote and voting status, its newest snapshot and all its entries,
//! committed or not. To the other nodes, the change is therefore an ordinary restart. Obsolete
//! records are left out.
//!
//! Damage is not copied, because the new log could not record what it may have cost. The node has
//! to repair it first. After an error or a crash, discard the new cores.

use std::collections::BTreeMap;
use std::rc::Rc;

use coracle_base::{CoreId, ShardId, Term};
use coracle_raft::{Base, EntryRun};
use coracle_shard::directory::Directory;
use coracle_wal::{Disk, Driver, Lsn, Options, RecordView, Wal};
use thiserror::Error;

use crate::log::{RecoveredShard, copy_run, run_head, run_record};
use crate::snapshot::Manifest;
use crate::stored::{Depth, Rebuild, RebuildError, StoredCore, StoredError, StoredShard};

/// An error from copying replicas to other cores. The old cores are unchanged.
#[derive(Debug, Error)]
#[non_exhaustive]
pub enum RedistributeError {
    /// The old data is damaged.
    #[error("{0}; the node has to repair this before its number of cores can change")]
    Damaged(String),
    /// An old core has data of a shard that it does not host.
    #[error("core {core} has data of shard {shard}, so the node had another number of cores")]
    Misplaced {
        /// The core.
        core: CoreId,
        /// The shard.
        shard: ShardId,
    },
    /// A new core does not have what the old ones had.
    #[error("the copy of shard {0} differs from the original; check the disk")]
    Differs(ShardId),
    /// A log or its snapshots could not be read.
    #[error(transparent)]
    Read(#[from] StoredError),
    /// A new core could not be written.
    #[error(transparent)]
    Write(#[from] RebuildError),
}

/// Everything about a replica that its copy must preserve, except for the payloads.
#[derive(Debug, PartialEq)]
struct Outline {
    log: RecoveredShard,
    snapshot: Option<Manifest>,
}

impl Outline {
    fn of(stored: &StoredShard) -> Result<Self, RedistributeError> {
        let damaged = |text: &dyn ToString| RedistributeError::Damaged(text.to_string());
        if let Some(problem) = stored.problems.first() {
            return Err(damaged(problem));
        }
        let log = stored.replica.clone().map_err(|unusable| damaged(&unusable.error))?;
        let snapshot = stored.snapshot.clone().map(Rc::unwrap_or_clone);
        Ok(Self {
            log: RecoveredShard { entries: Vec::new(), unstored: None, ..log },
            snapshot: snapshot.map(|manifest| Manifest { cluster: None, ..manifest }),
        })
    }
}

/// The new cores of a node, while they are written.
#[derive(Debug)]
pub struct Redistribution<D: Disk> {
    shards: u32,
    cores: Vec<Rebuild<D>>,
    /// The directory and the log id of each core.
    places: Vec<(D, [u8; 16])>,
    copied: BTreeMap<ShardId, Outline>,
    directory: Directory,
}

impl<D: Disk> Redistribution<D> {
    /// Creates a core in each of the empty directories `cores`, for a cluster of `shards` shards.
    /// Each driver that is passed to `spawn` must run until it ends.
    ///
    /// # Errors
    /// [`RedistributeError::Write`].
    pub async fn begin(
        shards: u32,
        cores: Vec<(D, Options)>,
        spawn: impl Fn(Driver<D>),
    ) -> Result<Self, RedistributeError> {
        let places = cores.iter().map(|(disk, options)| (disk.clone(), options.log_id)).collect();
        let (copied, directory) = Default::default();
        let mut this = Self { shards, cores: Vec::new(), places, copied, directory };
        for (disk, options) in cores {
            let (core, driver) = Rebuild::create(disk, options, None).await?;
            this.cores.push(core);
            spawn(driver);
        }
        Ok(this)
    }

    /// Leaves out the shards that the node's `directory` knows to be deleted.
    pub fn skip_deleted(&mut self, directory: Directory) {
        self.directory = directory;
    }

    /// Returns the new logs. On a full disk, the other methods may wait until they are told to
    /// [retry](Wal::retry_space).
    #[must_use]
    pub fn logs(&self) -> Vec<Wal<D>> {
        self.cores.iter().map(|core| core.wal.clone()).collect()
    }

    /// Copies all replicas of `core`, which is one of `cores` old cores, from its directory `disk`.
    ///
    /// # Errors
    /// [`RedistributeError`].
    pub async fn take(
        &mut self,
        (core, cores): (CoreId, u16),
        disk: D,
        log_id: [u8; 16],
    ) -> Result<(), RedistributeError> {
        let from = StoredCore::read(disk, log_id, self.shards, Depth::Quick).await?;
        if let Some(lost) = from.log.recovery().damage.first() {
            let text = format!("the log of core {core} is damaged: {lost} can't be read");
            return Err(RedistributeError::Damaged(text));
        }
        for (&shard, stored) in &from.shards {
            if !shard.is_fixed() && is_obsolete(shard, stored, &self.directory) {
                continue;
            }
            let is_unknown = shard.is_fixed() && shard.0 >= self.shards;
            if is_unknown || CoreId::hosting(shard, self.shards, cores) != core {
                return Err(RedistributeError::Misplaced { core, shard });
            }
            let (outline, to) = (Outline::of(stored)?, self.core_of(shard));
            if let Some(manifest) = &stored.snapshot {
                if manifest.cluster.is_some() && manifest.cluster != to.store.cluster() {
                    to.store.set_cluster(manifest.cluster).map_err(RebuildError::Snapshots)?;
                }
                to.copy_snapshot(&from, manifest, &manifest.configuration).await?;
            }
            let (index, term) = outline.log.base;
            to.begin_log(shard, &Base { index, term, reset: true }, &outline.log.recorded).await?;
            self.copied.insert(shard, outline);
        }
        self.copy_entries(&from).await
    }

    fn core_of(&self, shard: ShardId) -> &Rebuild<D> {
        &self.cores[usize::from(CoreId::hosting(shard, self.shards, self.cores.len() as u16).0)]
    }

    /// Copies the current entries of all shards in one pass, a batch of the log at a time.
    async fn copy_entries(&self, from: &StoredCore<D>) -> Result<(), RedistributeError> {
        let mut batches = from.log.batches(Lsn(0));
        loop {
            let mut runs = Vec::new();
            let mut visit = |record: RecordView<'_>| runs.extend(live_runs(from, &record));
            let end = batches.next(&mut visit).await.map_err(StoredError::from)?;
            runs.retain(|(shard, ..)| self.copied.contains_key(shard));
            for (shard, run, kept) in runs {
                self.core_of(shard)
                    .append(&[run_record(shard, &run_head(&run), &run, kept)])
                    .await?;
            }
            if end.is_none() {
                return Ok(());
            }
        }
    }

    /// Makes the new cores durable, reads them back and compares them with the old ones.
    ///
    /// # Errors
    /// [`RedistributeError`].
    pub async fn finish(mut self) -> Result<(), RedistributeError> {
        for core in self.cores {
            core.close().await?;
        }
        for (disk, log_id) in self.places {
            let found = StoredCore::read(disk, log_id, self.shards, Depth::Whole).await?;
            for (shard, stored) in &found.shards {
                let copy = Outline::of(stored).ok();
                if copy.is_none() || copy != self.copied.remove(shard) {
                    return Err(RedistributeError::Differs(*shard));
                }
            }
        }
        self.copied.keys().next().map_or(Ok(()), |shard| Err(RedistributeError::Differs(*shard)))
    }
}

/// Returns true if `stored` is only what a dropped replica of a created shard has left behind.
fn is_obsolete(shard: ShardId, stored: &StoredShard, directory: &Directory) -> bool {
    let is_empty = |log: &RecoveredShard| log.recorded.term == Term(0);
    directory.is_deleted(shard) || stored.replica.as_ref().is_ok_and(is_empty)
}

/// Returns the entries of `record` that were not replaced, compacted or rewritten later, in order.
/// Each run comes with its shard, and with whether the record is itself a rewritten one.
fn live_runs<D: Disk>(
    from: &StoredCore<D>,
    record: &RecordView<'_>,
) -> Vec<(ShardId, EntryRun, bool)> {
    let shard = ShardId(record.stream);
    let Some((index, (run, kept))) = from.index.shard(shard).zip(copy_run(record)) else {
        return Vec::new();
    };
    let live = index.runs.overlapping(run.first(), run.last()).filter(|live| {
        live.term == run.term() && live.batch <= record.batch && record.lsn <= live.end
    });
    let mut parts: Vec<_> =
        live.filter_map(|live| Some((shard, run.slice(live.first, live.last)?, kept))).collect();
    parts.reverse();
    parts
}

#[cfg(test)]
mod tests;
