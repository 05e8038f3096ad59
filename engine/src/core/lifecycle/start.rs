//! Starts each replica from its recovered log and snapshot, or decides that it cannot start.

use std::collections::BTreeMap;
use std::io;
use std::rc::Rc;

use coracle_wal::{Lsn, Recovery};

use crate::core::config::{CoreConfig, OpenError};
use crate::core::lifecycle::kinds::CreatedShards;
use crate::core::replicas::FailedReplicas;
use crate::core::storage::snapshots::refused;
use crate::env::Env;
use crate::identity::Phase;
use crate::log::{self, Recovered, RecoveredShard, ShardIndex};
use crate::machine::host::Machine;
use crate::raft::membership::Configuration;
use crate::raft::{self, HardState, Raft, RaftLog, Ready, VotingStatus};
use crate::replica::{Replica, Scratch};
use crate::snapshot::installer::{self, RestoreError};
use crate::snapshot::{self, Manifest, ReadError, SnapshotId, SnapshotStore};
use crate::{LogIndex, NodeId, ShardId, Term};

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
    /// The snapshots that could not be restored.
    pub(crate) unreadable: BTreeMap<ShardId, SnapshotId>,
}

/// Starts a replica for each `restored` state machine, from the shard's part of `recovered`.
pub(crate) async fn start_replicas<E: Env, F: From<OpenError>>(
    env: &E,
    (config, created): (&CoreConfig, &CreatedShards),
    store: &SnapshotStore<E::Disk>,
    recovery: &Recovery,
    restored: BTreeMap<ShardId, Restored>,
    recovered: &mut Recovered,
    machines: &dyn Fn(ShardId) -> Result<Machine, F>,
) -> Result<Started, F> {
    let (core, limits) = (config.core, Rc::new(config.limits));
    let damaged = end_of_damage(recovery);
    let mut started =
        Started { replicas: Vec::with_capacity(restored.len()), ..Started::default() };
    for (id, restored) in restored {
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
                if let Err(error) = store.remove_older(id).await {
                    tracing::warn!(%core, shard = %id, "an old snapshot could not be removed: \
                        {error}");
                }
                (machine, snapshot)
            }
            (Restored::Refused { snapshot, reason }, Some(hard_state)) => {
                started.hard_states.insert(id, hard_state);
                let last = recovered.index.shard(id).map_or(LogIndex(0), ShardIndex::last);
                let found =
                    (hard_state, last.max(snapshot.id.index), snapshot.configuration.clone());
                started.failed.insert(id, found, &reason);
                started.failed.refused.insert(id);
                continue;
            }
            (Restored::Unstartable(reason), _) => {
                let hard_state = match log {
                    Some(Err(unusable)) => {
                        started.unmarked.push(id);
                        mark_damaged(unusable.hard_state)
                    }
                    _ => hard_state.unwrap_or_default(),
                };
                started.hard_states.insert(id, hard_state);
                let last = recovered.index.shard(id).map_or(LogIndex(0), ShardIndex::last);
                started.failed.insert(id, (hard_state, last, Configuration::default()), &reason);
                started.failed.refused.insert(id);
                continue;
            }
            // If the log is damaged too, the replica can recover everything from its peers.
            (
                Restored::Refused { snapshot, reason } | Restored::Unreadable { snapshot, reason },
                _,
            ) => {
                tracing::error!(%core, shard = %id, "{} can't be restored: {reason}", snapshot.id);
                started.unreadable.insert(id, snapshot.id);
                cause = snapshot.chunks.is_empty().then_some(reason);
                (machines(id)?, None)
            }
        };
        let newest = snapshot.as_ref().map(|newest| newest.id);
        let found = classify(id, log, newest, started.unreadable.get(&id).copied());
        started.hard_states.extend(found.hard_state().map(|hard_state| (id, hard_state)));
        if let ShardData::Damaged { hard_state, reason } = &found {
            // For a durable state machine, the problem is in its files and not in the checkpoint.
            let reason = cause.as_ref().unwrap_or(reason);
            recovered.memory.reset(id);
            if config.members.len() == 1 {
                // There are no peers to recover from.
                let empty = (mark_damaged(*hard_state), LogIndex(0), Configuration::default());
                started.failed.insert(id, empty, reason);
                continue;
            }
            tracing::error!(
                %core, shard = %id,
                "this replica is damaged: {reason}; once the shard's leader contacts it, it will \
                 discard the rest of its log and recover as a replica that lost its data"
            );
        }

        let voters = match (id, &found) {
            // Only the founder of the catalog can vote without having stored a configuration.
            (ShardId::CATALOG, ShardData::Intact(log))
                if log.recorded.voting_status() == VotingStatus::Member
                    && log.configurations.is_empty()
                    && snapshot.is_none() =>
            {
                vec![config.node]
            }
            _ if id.is_fixed() => config.voters.clone(),
            _ => created.definition(id).map(|it| it.voters()).unwrap_or_default(),
        };
        let settings = raft_config(config, id, voters, env);
        let (raft, ready, applied) = new_raft(config, settings, found, snapshot, env)
            .map_err(|source| OpenError::Replica { core, shard: id, source })?;
        let scratch = started.scratch.clone();
        let mut shard = Replica::new(id, raft, machine, applied, scratch, limits.clone());
        shard.share_with_recent(&started.replicas);
        *shard.ready = ready;
        started.replicas.push(shard);
    }
    Ok(started)
}

/// Returns the position after the last damaged part of the log, if there is one.
pub(crate) fn end_of_damage(recovery: &Recovery) -> Option<Lsn> {
    recovery.damage.iter().map(|damage| damage.to).max()
}

/// The result of restoring a state machine from its newest snapshot.
pub(crate) enum Restored {
    /// The snapshot was restored, or there is none. A machine that rejected it is suspended.
    Intact(Machine, Option<Rc<Manifest>>),
    /// The state machine panicked or failed. The snapshot itself may be intact.
    Refused { snapshot: Rc<Manifest>, reason: String },
    /// The snapshot is damaged.
    Unreadable { snapshot: Rc<Manifest>, reason: String },
    /// The state machine of a shard that is not fixed could not be made, for this reason.
    Unstartable(String),
}

/// The state of a shard after log recovery.
enum ShardData {
    /// The log has no records of the shard.
    Blank,
    /// The shard is intact.
    Intact(RecoveredShard),
    /// The replica may have lost acknowledged data. Everything except its hard state must be
    /// rebuilt. The hard state is the one in the log, so that a lost snapshot cannot raise its
    /// commit index.
    Damaged { hard_state: HardState, reason: String },
}

impl ShardData {
    /// Returns true if the replica is damaged or freed, and so stays idle until a leader contacts it.
    fn awaits_leader(&self) -> bool {
        match self {
            Self::Blank => false,
            Self::Intact(found) => found.recorded.voting_status() == VotingStatus::FREED,
            Self::Damaged { .. } => true,
        }
    }

    /// Returns the hard state as stored in the log, or as it will be stored by the first write.
    fn hard_state(&self) -> Option<HardState> {
        match self {
            Self::Blank => None,
            Self::Intact(found) => Some(found.recorded),
            Self::Damaged { hard_state, .. } => Some(mark_damaged(*hard_state)),
        }
    }
}

/// Restores a shard's state machine from the newest snapshot, if there is one. A persistent I/O
/// error fails startup, because it does not show whether the snapshot is damaged.
pub(crate) async fn restore<E: Env>(
    env: &E,
    store: &SnapshotStore<E::Disk>,
    shard: ShardId,
    machine: Machine,
) -> Result<Restored, snapshot::OpenError> {
    let Some(snapshot) = store.newest(shard) else { return Ok(Restored::Intact(machine, None)) };
    let result = installer::restore(env, store, &snapshot, &machine).await;
    Restored::of(machine, snapshot, result)
}

impl Restored {
    /// Interprets the result of restoring `machine` from `snapshot`.
    pub(crate) fn of(
        machine: Machine,
        snapshot: Rc<Manifest>,
        result: Result<(), RestoreError>,
    ) -> Result<Self, snapshot::OpenError> {
        Ok(match result {
            Ok(()) => Restored::Intact(machine, Some(snapshot)),
            Err(RestoreError::Machine(refusal)) => {
                machine.suspend(&refused(snapshot.id, &refusal));
                Restored::Intact(machine, Some(snapshot))
            }
            Err(RestoreError::Stopped(stopped)) => {
                Restored::Refused { reason: stopped.to_string(), snapshot }
            }
            Err(RestoreError::Store(ReadError::Io { file, kind, message, .. })) => {
                let (what, source) = (file.to_string(), io::Error::new(kind, &*message));
                return Err(snapshot::OpenError { action: "reading", what, source });
            }
            Err(RestoreError::Store(error)) => {
                Restored::Unreadable { reason: error.to_string(), snapshot }
            }
        })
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

/// Returns the Raft settings of a replica that has lost no data.
pub(crate) fn raft_config<E: Env>(
    config: &CoreConfig,
    shard: ShardId,
    voters: Vec<NodeId>,
    env: &E,
) -> raft::Config {
    // Vary the seed so that the shards of a node have different election timeouts.
    let seed = env.random() ^ u64::from(shard.0);
    let limits = &config.limits;
    raft::Config {
        election_timeout: config.election_timeout,
        heartbeat_interval: config.heartbeat_interval,
        payload_bytes_max: limits.payload_bytes_max,
        append_bytes_min: limits.append_bytes_min,
        append_bytes_max: limits.append_bytes_max,
        inflight_messages_max: limits.inflight_messages_max,
        inflight_bytes_max: limits.inflight_bytes_max,
        uncommitted_bytes_max: limits.uncommitted_bytes_max,
        read_batches_max: limits.read_batches_max,
        lease: config.lease,
        priority: config.priority,
        quiesce: config.quiesce,
        ..raft::Config::new(config.node, voters, seed)
    }
}

/// Builds a replica's Raft core from its recovered data. `snapshot` is the one that its state
/// machine was restored from.
fn new_raft<E: Env>(
    config: &CoreConfig,
    settings: raft::Config,
    found: ShardData,
    snapshot: Option<Rc<Manifest>>,
    env: &E,
) -> Result<(Raft, Ready, LogIndex), raft::StartError> {
    let raft_config = raft::Config {
        blank: matches!(found, ShardData::Blank).then(|| incarnation(env)),
        founding: config.identity.is_some_and(|own| own.phase == Phase::Founding),
        damaged: found.awaits_leader().then(|| incarnation(env)),
        ..settings
    };
    let mark = found.hard_state().filter(|_| matches!(found, ShardData::Damaged { .. }));
    let found = match found {
        ShardData::Blank => RecoveredShard::default(),
        ShardData::Intact(found) => found,
        ShardData::Damaged { hard_state, .. } => {
            // A damaged log may have lost the records that followed a mark as freed.
            let hard_state = mark_damaged(hard_state);
            empty_log(hard_state, snapshot.as_ref().map(|newest| newest.id))
        }
    };
    let (base, base_term) = found.base;
    let log = RaftLog::restore(base, base_term, found.terms, found.last, found.entries)?;
    let (applied, configuration) = match &snapshot {
        Some(newest) => (newest.id.index, newest.configuration.clone()),
        None => (base, Configuration::default()),
    };
    let log = log.with_configurations(applied, configuration, found.configurations);
    let mut raft = Raft::new(raft_config, found.hard_state, log, env.now())?;
    let mut ready = Ready { base: found.unstored, hard_state: mark, ..Ready::default() };
    if let Some(newest) = snapshot {
        let SnapshotId { index, term, .. } = newest.id;
        let configuration = newest.configuration.clone();
        raft.step(raft::Event::Snapshot { index, term, configuration }, &mut ready);
    }
    Ok((raft, ready, applied))
}

/// Returns a random id for this start of a replica. The id is never that of
/// [`VotingStatus::DAMAGED`] or [`VotingStatus::FREED`].
pub(crate) fn incarnation<E: Env>(env: &E) -> u64 {
    env.random().clamp(1, u64::MAX - 1)
}

/// Marks a hard state as damaged. The mark is stored immediately, because the evidence of damage
/// may be gone at the next start.
fn mark_damaged(hard_state: HardState) -> HardState {
    hard_state.with_voting_status(VotingStatus::DAMAGED)
}

/// Returns an empty log that starts after `snapshot`, or at 0.
fn empty_log(hard_state: HardState, snapshot: Option<SnapshotId>) -> RecoveredShard {
    let base = snapshot.map_or((LogIndex(0), Term(0)), |id| (id.index, id.term));
    let HardState { term, vote, .. } = hard_state;
    // The vote in a lost term is unknown. The replica does not vote until its peers readmit it.
    let (term, vote) = if base.1 > term { (base.1, None) } else { (term, vote) };
    let hard_state = HardState { term, vote, commit: base.0, ..hard_state };
    RecoveredShard { hard_state, base, last: base.0, ..RecoveredShard::default() }
}

#[cfg(test)]
mod tests {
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
