//! [`Startup`]: starts each replica from its stored data, or decides that it cannot start.
//!
//! Every replica takes the same steps:
//!
//! 1. Its state machine is made, compared with the recorded layers, and opened (`blueprint.rs`).
//!    For a fixed shard this precedes the opening of the log, and a failure stops the core, unless it
//!    is damage in shared files.
//! 2. The machine is restored from its newest snapshot (`restore.rs`).
//! 3. The log is reconciled with the machine, which shows whether the replica has lost data.
//! 4. The replica and its Raft core are built (`builder.rs`).
//!
//! A replica that is added at run time (`created.rs`) has no data, and skips steps 2 and 3.
//!
//! | the node has data of a created shard that | outcome |
//! |---|---|
//! | is deleted, or whose replica was freed or never stored | its records are forgotten, and its files are deleted later |
//! | the directory lacks, or whose state machine cannot be made | the replica does not run, and its data is kept |
//! | was written with other layers | the core does not start (`kind_check.rs`) |
//! | has only files, while the log is damaged | it starts as a damaged replica |
//! | exists | it starts like a fixed shard |

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use coracle_base::env::Env;
use coracle_base::{LogIndex, ShardId, join_all};
use coracle_raft::membership::Configuration;
use coracle_raft::{HardState, StartError};
use coracle_shard::host::HostedMachine;
use coracle_wal::{Lsn, sometimes};

use crate::core::config::{CoreConfig, OpenError};
use crate::core::lifecycle::blueprint::Made;
use crate::core::lifecycle::builder::{ReplicaBuilder, ShardData, mark_damaged};
use crate::core::lifecycle::kind_check::KindCheck;
use crate::core::lifecycle::kinds::{CreatedShards, not_made};
use crate::core::lifecycle::machines::{CheckedOpenError, Machines};
use crate::core::lifecycle::restore::{self, Restored};
use crate::core::replicas::FailedReplicas;
use crate::durable::Worker;
use crate::limits::CREATED_OPENS_MAX;
use crate::log::{self, Recovered, RecoveredShard, ShardIndex};
use crate::replica::{Replica, Scratch};
use crate::snapshot::{Manifest, SnapshotId, SnapshotStore};

/// Protects the files of a shard even if layers are not checked.
const WAS_DURABLE: &str = "its state is on disk, but this program registers its kind as in memory";

/// A replica that is not built yet.
pub(crate) struct Candidate {
    restored: Restored,
    worker: Option<Rc<Worker>>,
}

/// The outcome of starting a core's replicas.
#[derive(Default)]
pub(crate) struct Started {
    /// The replicas that started, ordered by shard id.
    pub(crate) replicas: Vec<Replica>,
    pub(crate) failed: FailedReplicas,
    /// The buffers that the replicas share.
    pub(crate) scratch: Scratch,
    /// Each shard's hard state, as stored in the log or as it will be stored by the first write.
    pub(crate) hard_states: BTreeMap<ShardId, HardState>,
    /// The damaged replicas that do not run, and so cannot store their mark themselves.
    pub(crate) unmarked: Vec<ShardId>,
    /// The shards whose state machines are durable, even if their replicas failed.
    pub(crate) durable: Vec<ShardId>,
    /// The snapshots that could not be restored.
    pub(crate) unreadable: BTreeMap<ShardId, SnapshotId>,
}

impl Started {
    /// Records a replica that does not run because its state machine cannot take its data.
    fn refuse(&mut self, id: ShardId, found: (HardState, LogIndex, Configuration), reason: &str) {
        self.hard_states.insert(id, found.0);
        self.failed.insert(id, found, reason);
        self.failed.refused.insert(id);
    }
}

/// Borrows what a core needs to start its replicas.
pub(crate) struct Startup<'a, 'f, E: Env> {
    pub(crate) env: &'a E,
    pub(crate) config: &'a CoreConfig,
    pub(crate) store: &'a SnapshotStore<E::Disk>,
    pub(crate) fixed: &'a mut Machines<'f>,
    pub(crate) created: &'a mut CreatedShards,
    pub(crate) check: &'a mut KindCheck,
}

impl<E: Env> Startup<'_, '_, E> {
    /// Gets and restores the state machines of the replicas that this core holds.
    pub(crate) async fn restore(
        &mut self,
        replay: &mut log::Recovery,
    ) -> Result<BTreeMap<ShardId, Candidate>, CheckedOpenError> {
        let with_files = self.created.kinds.iter().flat_map(|it| it.with_files()).collect();
        let mut candidates = BTreeMap::new();
        for shards in self.find_created(replay, &with_files).chunks(CREATED_OPENS_MAX) {
            let made = self.open_created(shards, &with_files, replay).await?;
            for (&shard, made) in shards.iter().zip(made) {
                candidates.insert(shard, self.restore_one(shard, made, replay).await?);
            }
        }
        for shard in self.config.hosted_shards() {
            let made = self.fixed.take(self.config, shard, self.check.stored(shard))?;
            let made = self.fixed.unopened.remove(&shard).map_or(Ok(made), Err);
            candidates.insert(shard, self.restore_one(shard, made, replay).await?);
        }
        Ok(candidates)
    }

    /// Returns the created shards that have a replica here, and discards the data of the others.
    fn find_created(
        &mut self,
        replay: &mut log::Recovery,
        with_files: &BTreeSet<ShardId>,
    ) -> Vec<ShardId> {
        let (config, store, created) = (self.config, self.store, &mut *self.created);
        let mut found = store.shards();
        found.extend(replay.shard_ids());
        found.extend(with_files);
        let is_stored = |shard: &ShardId| {
            replay.has_data(*shard)
                || store.newest(*shard).is_some()
                // The log may have lost the shard's records, and the files may be its last copy.
                || replay.is_damaged() && with_files.contains(shard)
        };
        let is_gone = |shard: &ShardId| {
            created.directory.is_deleted(*shard) || replay.is_freed(*shard) || !is_stored(shard)
        };
        let own = found.range(ShardId::CATALOG..).filter(|shard| config.hosts(**shard));
        let (gone, held): (Vec<ShardId>, Vec<ShardId>) = own.copied().partition(is_gone);
        gone.iter().for_each(|shard| replay.forget(*shard));
        created.leftovers.extend(gone);
        held
    }

    /// Makes the state machines of created shards, checks their layers, and then opens them all at
    /// once. An inner error is the reason why that replica cannot run.
    async fn open_created(
        &mut self,
        shards: &[ShardId],
        with_files: &BTreeSet<ShardId>,
        replay: &log::Recovery,
    ) -> Result<Vec<Result<Made, String>>, CheckedOpenError> {
        let make = |&shard| self.created.make(self.config, shard, self.check.stored(shard));
        let made: Vec<_> = shards.iter().map(make).collect();
        for (shard, made) in shards.iter().zip(&made) {
            let Ok(made) = made else { continue };
            let has_files = Some(with_files.contains(shard))
                .filter(|has| *has || !replay.was_started_empty(*shard));
            self.check.machine(*shard, self.created.definition(*shard), made, has_files).await?;
        }
        let opened = shards.iter().zip(made).map(|(shard, made)| async move {
            let made = made?;
            match &made.worker {
                Some(worker) => worker.open().await.map_err(|cause| not_made(&cause))?,
                None if with_files.contains(shard) => return Err(WAS_DURABLE.to_owned()),
                None => {}
            }
            Ok(made)
        });
        Ok(join_all(opened).await)
    }

    async fn restore_one(
        &self,
        shard: ShardId,
        made: Result<Made, String>,
        replay: &log::Recovery,
    ) -> Result<Candidate, OpenError> {
        let worker = made.as_ref().ok().and_then(|made| made.worker.clone());
        let restored = match made {
            Ok(made) => restore::restore(self.env, self.store, shard, made, replay.is_freed(shard))
                .await
                .map_err(|source| OpenError::Snapshots { core: self.config.core, source })?,
            Err(reason) => Restored::Unstartable(reason),
        };
        Ok(Candidate { restored, worker })
    }

    /// Reconciles the log with the restored state machines. It follows the restore, so that a
    /// rejected snapshot leaves the log unchanged.
    pub(crate) async fn reconcile(
        &self,
        candidates: &mut BTreeMap<ShardId, Candidate>,
        mut replay: log::Recovery,
    ) -> Result<Recovered, OpenError> {
        let core = self.config.core;
        for (id, candidate) in &*candidates {
            if let Restored::Refused { .. } | Restored::Unstartable(_) = candidate.restored {
                replay.leave(*id);
            }
        }
        let newest = candidates.iter().filter_map(|(&id, candidate)| {
            // The files of a durable machine stand in for a snapshot at its last entry.
            let progress = candidate.worker.as_ref().map(|worker| worker.progress());
            if let Some(progress) = progress.filter(|progress| progress.index.0 > 0) {
                return Some((id, (progress.index, progress.term)));
            }
            let manifest = self.store.newest(id)?;
            Some((id, (manifest.id.index, manifest.id.term)))
        });
        let recovered = replay
            .finish(&newest.collect())
            .map_err(|source| OpenError::Replay { core, source })?;
        for Candidate { restored, worker } in candidates.values_mut() {
            let Some(worker) = worker else { continue };
            let covered = restore::cover(self.store, worker, restored, &recovered).await;
            covered.map_err(|source| OpenError::Snapshots { core, source })?;
        }
        Ok(recovered)
    }

    /// Builds the replica of each candidate that can run, from the shard's part of `recovered`.
    /// `damaged` is the position after the last damaged part of the log.
    pub(crate) async fn start(
        mut self,
        candidates: BTreeMap<ShardId, Candidate>,
        recovered: &mut Recovered,
        damaged: Option<Lsn>,
    ) -> Result<Started, CheckedOpenError> {
        let Self { env, config, .. } = self;
        let (core, limits) = (config.core, Rc::new(config.limits));
        let mut started =
            Started { replicas: Vec::with_capacity(candidates.len()), ..Started::default() };
        for (id, candidate) in candidates {
            started.durable.extend(candidate.worker.as_ref().map(|_| id));
            let verdict = self.examine(id, candidate, recovered, damaged, &mut started).await?;
            let Some((made, data, snapshot)) = verdict else { continue };
            let (scratch, limits) = (started.scratch.clone(), limits.clone());
            let builder = ReplicaBuilder { env, config, created: self.created, scratch, limits };
            let built = builder.build(id, made, data, snapshot);
            let mut replica =
                built.map_err(|source| OpenError::Replica { core, shard: id, source })?;
            replica.share_with_recent(&started.replicas);
            started.replicas.push(replica);
        }
        Ok(started)
    }

    /// Returns the state machine, data and snapshot that a replica starts from, or records in
    /// `started` why it cannot start.
    async fn examine(
        &mut self,
        id: ShardId,
        Candidate { restored, worker }: Candidate,
        recovered: &mut Recovered,
        damaged: Option<Lsn>,
        started: &mut Started,
    ) -> Result<Option<(Made, ShardData, Option<Rc<Manifest>>)>, CheckedOpenError> {
        let core = self.config.core;
        let last = recovered.index.shard(id).map_or(LogIndex(0), ShardIndex::last);
        let log = recovered.shards.remove(&id).or_else(|| Some(Err(missing_records(id, damaged?))));
        let hard_state = log.as_ref().and_then(|log| log.as_ref().ok()).map(|found| found.recorded);
        let mut cause = None;
        let (machine, snapshot) = match (restored, hard_state) {
            (Restored::Intact(machine, snapshot), _) if machine.suspended().is_some() => {
                sometimes!(snapshot_refused_at_start);
                started.failed.refused.insert(id);
                (machine, snapshot)
            }
            (Restored::Intact(machine, snapshot), _) => {
                // An earlier process may have kept older snapshots for peers, or failed to
                // remove them.
                if let Err(error) = self.store.remove_older(id).await {
                    coracle_wal::log_warn!(%core, shard = %id, "an old snapshot could not be removed: \
                        {error}");
                }
                (machine, snapshot)
            }
            (Restored::Refused { snapshot, reason }, Some(hard_state)) => {
                let last = last.max(snapshot.id.index);
                started.refuse(id, (hard_state, last, snapshot.configuration.clone()), &reason);
                return Ok(None);
            }
            (Restored::Unstartable(reason), _) => {
                let hard_state = match log {
                    Some(Err(unusable)) => {
                        started.unmarked.push(id);
                        mark_damaged(unusable.hard_state)
                    }
                    _ => hard_state.unwrap_or_default(),
                };
                started.refuse(id, (hard_state, last, Configuration::default()), &reason);
                return Ok(None);
            }
            // If the log is damaged too, the replica can recover everything from its peers.
            (
                Restored::Refused { snapshot, reason } | Restored::Unreadable { snapshot, reason },
                _,
            ) => {
                coracle_wal::log_error!(%core, shard = %id, "{} can't be restored: {reason}", snapshot.id);
                started.unreadable.insert(id, snapshot.id);
                cause = snapshot.chunks.is_empty().then_some(reason);
                (self.empty_machine(id, worker.as_deref())?, None)
            }
        };
        let newest = snapshot.as_ref().map(|newest| newest.id);
        let found = classify(id, log, newest, started.unreadable.get(&id).copied());
        started.hard_states.extend(found.hard_state().map(|hard_state| (id, hard_state)));
        if let ShardData::Damaged { hard_state, reason } = &found {
            // For a durable state machine, the problem is in its files and not in the checkpoint.
            let reason = cause.as_ref().unwrap_or(reason);
            recovered.memory.reset(id);
            if self.config.members.len() == 1 {
                // There are no peers to recover from.
                let empty = (mark_damaged(*hard_state), LogIndex(0), Configuration::default());
                started.failed.insert(id, empty, reason);
                return Ok(None);
            }
            coracle_wal::log_error!(
                %core, shard = %id,
                "this replica is damaged: {reason}; once the shard's leader contacts it, it will \
                 discard the rest of its log and recover as a replica that lost its data"
            );
        }
        Ok(Some((Made { machine, worker }, found, snapshot)))
    }

    /// Returns a state machine to replace one whose snapshot could not be restored.
    fn empty_machine(
        &mut self,
        shard: ShardId,
        worker: Option<&Worker>,
    ) -> Result<HostedMachine, CheckedOpenError> {
        let stored = self.check.stored(shard);
        let made = match worker {
            Some(worker) => return Ok(worker.machine().clone()),
            None if shard.is_fixed() => self.fixed.take(self.config, shard, stored)?,
            None => self.created.make(self.config, shard, stored).map_err(|reason| {
                let source = StartError::Config(reason);
                OpenError::Replica { core: self.config.core, shard, source }
            })?,
        };
        Ok(made.machine)
    }
}

/// Returns the error for a shard that has no records in a damaged log. Its records may have been in
/// the damaged part.
fn missing_records(shard: ShardId, behind: Lsn) -> log::Unusable {
    let error = log::ShardError::LogDamaged { shard, behind };
    log::Unusable { error, hard_state: HardState::default() }
}

/// Decides whether a shard can continue from its recovered data.
///
/// An unreadable snapshot is not needed if the log still has all entries. The term and vote become
/// durable before any data of that term, so data of a later term means that this replica's vote was
/// lost.
fn classify(
    shard: ShardId,
    log: Option<Result<RecoveredShard, log::Unusable>>,
    snapshot: Option<SnapshotId>,
    unreadable: Option<SnapshotId>,
) -> ShardData {
    match (log, unreadable) {
        (None, _) => ShardData::Blank,
        (Some(Ok(found)), _) if found.last_term() > found.hard_state.term => {
            sometimes!(hard_state_lost);
            let reason = format!(
                "shard {shard} has data from term {}, but the newest vote in its log is from term \
                 {}: later votes were stored and have been lost",
                found.last_term(),
                found.hard_state.term
            );
            ShardData::Damaged { hard_state: found.recorded, reason }
        }
        (Some(Ok(found)), None) => ShardData::Intact(found),
        (Some(Ok(found)), Some(lost)) => {
            sometimes!(snapshot_unreadable_at_start);
            if found.base.0 == LogIndex(0) && snapshot.is_none() {
                return ShardData::Intact(found);
            }
            let reason = format!(
                "the log of shard {shard} starts after entry {}, and {lost}, which covers the \
                 earlier entries, can't be read",
                found.base.0
            );
            ShardData::Damaged { hard_state: found.recorded, reason }
        }
        (Some(Err(unusable)), _) => ShardData::Damaged {
            hard_state: unusable.hard_state,
            reason: unusable.error.to_string(),
        },
    }
}

#[cfg(test)]
mod tests {
    use coracle_base::Term;

    use super::*;

    #[test]
    fn an_unreadable_snapshot_does_not_raise_the_stored_commit_index() {
        let (shard, index, term) = (ShardId(0), LogIndex(15), Term(3));
        let recorded = HardState { term, commit: LogIndex(1), ..HardState::default() };
        let hard_state = HardState { commit: index, ..recorded };
        let base = (index, term);
        let log = RecoveredShard { hard_state, recorded, base, last: index, ..Default::default() };
        let found = classify(shard, Some(Ok(log)), None, Some(SnapshotId { shard, index, term }));
        assert_eq!(found.hard_state(), Some(mark_damaged(recorded)));
    }
}
