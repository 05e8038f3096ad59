//! Reads evicted entries for state machines, followers and rewrites, and handles read failures.
//!
//! The [`LogFetcher`](crate::log::fetcher::LogFetcher) reads them in background tasks, and the
//! results arrive as events. A shard whose data is unreadable halts with the reason. Other shards
//! continue.

use coracle_wal::limits::READS_IN_FLIGHT_MAX;

use crate::client::status::CoreCounters;
use crate::core::log::CoreLog;
use crate::core::replicas::{Halt, ReplicaSet};
use crate::core::snapshots::Snapshots;
use crate::env::Env;
use crate::limits::LOG_READ_APPLY_BYTES;
use crate::log::config::TierConfig;
use crate::log::fetcher::{LogRead, LogReadError, ReadRequest, Reader};
use crate::log::run_of;
use crate::raft::{self, Fetch, Runs};
use crate::replica::Replica;
use crate::{CoreId, LogIndex, NodeId, ShardId};

/// Applies, at startup, the entries after each snapshot that are known to be committed.
///
/// Uses one pass over the log for all shards, because separate passes would each read every
/// other shard's batches too. Entries that are unreadable, or out of order because they were
/// rewritten, are read later for each shard.
pub(super) async fn apply_at_start<E: Env>(
    env: &E,
    core: CoreId,
    replicas: &mut ReplicaSet<E>,
    log: &CoreLog<E>,
    counters: &mut CoreCounters,
) {
    let begun = env.now();
    let index = log.storage.index();
    let begins = |shard: &Replica| {
        let first = shard.wants_log_read()?;
        index.shard(shard.id)?.runs.locate(first).map(|run| run.batch)
    };
    let Some(from) = replicas.iter().filter_map(begins).min() else { return };
    let end = log.storage.wal().durable();
    let mut reader = log.storage.wal().reader(from).ahead(READS_IN_FLIGHT_MAX);
    while let Ok(Some(batch)) = reader.next().await {
        for record in batch.records() {
            let Some(slot) = replicas.slot_of(ShardId(record.stream)) else { continue };
            let shard = &mut replicas[slot];
            if let Some(run) = shard.wants_log_read().and_then(|_| run_of(&record)) {
                shard.apply_old(run, counters);
            }
        }
        if batch.next >= end || replicas.iter().all(|shard| shard.wants_log_read().is_none()) {
            break;
        }
        env.yield_now().await; // lets disk reads complete
    }
    let ms = (env.now() - begun).as_millis();
    tracing::info!(
        %core, %from, to = %reader.position(), ms,
        "applied the log entries that follow the snapshots"
    );
}

/// Requests the evicted entries that a shard's state machine must apply next.
pub(super) fn read_for_machine<E: Env>(
    env: &E,
    slot: usize,
    replicas: &mut ReplicaSet<E>,
    log: &CoreLog<E>,
    snapshots: &mut Snapshots<E>,
) -> Result<(), Halt> {
    let Some(first) = replicas[slot].wants_log_read() else { return Ok(()) };
    let last = replicas[slot].raft.commit();
    match locate_live(log, &replicas[slot], Reader::Apply, (first, last), LOG_READ_APPLY_BYTES) {
        Some(want) => {
            replicas[slot].begin_log_read();
            log.fetcher.want(want);
            Ok(())
        }
        None => {
            let shard = replicas[slot].id;
            let reason = format!(
                "entry {first} of shard {shard} is committed, but is in neither the log nor a \
                 snapshot"
            );
            on_entry_lost(env, slot, &reason, replicas, log, snapshots)
        }
    }
}

/// Requests the evicted entries that a shard's followers need.
pub(super) fn read_for_followers<E: Env>(
    slot: usize,
    tiers: &TierConfig,
    replicas: &mut ReplicaSet<E>,
    log: &CoreLog<E>,
    snapshots: &Snapshots<E>,
) {
    let mut fetches = std::mem::take(&mut replicas[slot].ready.fetches);
    for Fetch { to, first, bytes_max } in fetches.drain(..) {
        if is_snapshot_cheaper(&replicas[slot], to, first, tiers, log, snapshots) {
            replicas.step(slot, raft::Event::SnapshotPreferred { to, first });
            continue;
        }
        let last = replicas[slot].raft.log().first_in_memory().prev();
        let range = (first, last.max(first));
        match locate_live(log, &replicas[slot], Reader::Follower(to), range, bytes_max) {
            Some(want) => log.fetcher.want(want),
            None => replicas.step(slot, raft::Event::FetchFailed { to, first }),
        }
    }
    replicas[slot].ready.fetches = fetches; // reuses the allocation
}

/// Returns true if a follower that needs entries from `first` on should get the newest snapshot
/// instead: it has lost its data, or the missing log is far larger than the state.
///
/// A follower that has just installed a snapshot continues from the log, because under steady
/// writes the next snapshot would be equally outdated on arrival.
fn is_snapshot_cheaper<E: Env>(
    shard: &Replica,
    to: NodeId,
    first: LogIndex,
    tiers: &TierConfig,
    log: &CoreLog<E>,
    snapshots: &Snapshots<E>,
) -> bool {
    let Some(newest) = snapshots.store.newest(shard.id) else { return false };
    if newest.id.index < first || shard.raft.snapshot().is_none() {
        return false;
    }
    if shard.raft.catching_up().any(|(node, _)| node == to) {
        sometimes!(log_preferred_after_snapshot);
        return false;
    }
    let mut followers = shard.raft.followers();
    let is_recovering = followers.any(|known| known.id == to && known.returning.is_some());
    let Some(index) = log.storage.index().shard(shard.id) else { return false };
    let mut bytes = 0;
    index.runs.overlapping(first, newest.id.index).any(|run| {
        bytes += run.live_bytes();
        match is_recovering {
            true => tiers.is_outdated(bytes, newest.bytes),
            false => bytes > (2 * newest.bytes).max(tiers.keep_log_bytes),
        }
    })
}

/// Locates a range of a replica's entries on disk, if the stored term matches the Raft log.
fn locate_live<E: Env>(
    log: &CoreLog<E>,
    shard: &Replica,
    reader: Reader,
    range: (LogIndex, LogIndex),
    bytes_max: usize,
) -> Option<ReadRequest> {
    let want = log.locate(shard.id, reader, range, bytes_max)?;
    // Entries that the log has refused for now are not in the index yet.
    (shard.raft.log().term_at(range.0) == Some(want.term)).then_some(want)
}

/// Passes the result of a read to the rewrite, follower or state machine that requested it.
pub(super) fn on_log_read<E: Env>(
    env: &E,
    read: LogRead,
    replicas: &mut ReplicaSet<E>,
    log: &mut CoreLog<E>,
    snapshots: &mut Snapshots<E>,
) -> Result<(), Halt> {
    let LogRead { want, result } = read;
    if let Err(error) = &result {
        sometimes!(cold_read_gone, matches!(error, LogReadError::Gone(_)));
        sometimes!(cold_read_damaged, matches!(error, LogReadError::Damaged(_)));
        tracing::warn!(
            shard = %want.shard, first = %want.first, last = %want.last, at = %want.at,
            "cannot read old entries: {error}"
        );
    }
    match (want.reader, replicas.slot_of(want.shard), result) {
        (Reader::Rewrite, _, Ok(entries)) => log.rewrite_entries(want.shard, entries),
        (Reader::Rewrite, slot, Err(error)) => {
            log.abandon_rewrite();
            if let (LogReadError::Damaged(_), Some(slot)) = (error, slot) {
                replace_damaged(env, slot, want.last, replicas, snapshots);
            }
        }
        (_, None, _) => {}
        (Reader::Follower(to), Some(slot), Ok(entries)) => {
            replicas.touch(slot);
            let shard = &mut replicas[slot];
            shard.raft.fetched(to, want.first, entries, &mut shard.ready);
        }
        (Reader::Follower(to), Some(slot), Err(error)) => {
            if let LogReadError::Damaged(_) = error {
                replace_damaged(env, slot, want.last, replicas, snapshots);
            }
            replicas.step(slot, raft::Event::FetchFailed { to, first: want.first });
        }
        (Reader::Apply, Some(slot), Ok(entries)) => {
            replicas[slot].end_log_read(entries);
            replicas.touch(slot);
        }
        (Reader::Apply, Some(slot), Err(error)) => {
            return on_apply_read_failed(env, slot, &want, error, replicas, log, snapshots);
        }
    }
    Ok(())
}

/// Retries a failed read for a state machine, unless the entries are lost or no longer needed.
fn on_apply_read_failed<E: Env>(
    env: &E,
    slot: usize,
    want: &ReadRequest,
    error: LogReadError,
    replicas: &mut ReplicaSet<E>,
    log: &CoreLog<E>,
    snapshots: &mut Snapshots<E>,
) -> Result<(), Halt> {
    replicas[slot].end_log_read(Runs::new());
    if replicas[slot].wants_log_read() != Some(want.first) {
        // A snapshot has replaced the entry. Later entries may also need reading, and
        // nothing else would wake a quiescent shard.
        sometimes!(cold_read_outdated);
        replicas.touch(slot);
        return Ok(());
    }
    let range = (want.first, want.last);
    let located = locate_live(log, &replicas[slot], Reader::Apply, range, LOG_READ_APPLY_BYTES);
    match error {
        // `release_synced` retries once the entries are durable.
        LogReadError::NotYet(end) if log.storage.wal().durable() <= end => {}
        // The read has already paused. See `LOG_READ_RETRY_PAUSE`.
        LogReadError::NotYet(_) | LogReadError::Failed(_) => replicas.touch(slot),
        LogReadError::Gone(_) if located.is_some_and(|current| current.at != want.at) => {
            sometimes!(cold_read_moved);
            replicas.touch(slot);
        }
        error => {
            let ReadRequest { first, shard, .. } = want;
            let reason = format!("cannot read entry {first} of shard {shard} to apply it: {error}");
            return on_entry_lost(env, slot, &reason, replicas, log, snapshots);
        }
    }
    Ok(())
}

/// Handles an unreadable entry that a shard must apply next. The replica recovers from its
/// peers, or halts if it is the only voter.
fn on_entry_lost<E: Env>(
    env: &E,
    slot: usize,
    reason: &str,
    replicas: &mut ReplicaSet<E>,
    log: &CoreLog<E>,
    snapshots: &mut Snapshots<E>,
) -> Result<(), Halt> {
    if replicas[slot].raft.is_only_voter() {
        let reason = format!(
            "{reason}; restore this shard from a backup, or salvage its remaining data with \
             `coraclectl recover`"
        );
        return Err(Halt { slot, reason });
    }
    let incarnation = env.random().max(1);
    let shard = &mut replicas[slot];
    shard.become_damaged(incarnation, reason);
    log.fetcher.forget(shard.id);
    snapshots.request_if_damaged(shard);
    replicas.touch(slot);
    Ok(())
}

/// Handles on-disk damage to old entries up to `last`. They are already applied, so a snapshot
/// can replace them, locally and for followers.
fn replace_damaged<E: Env>(
    env: &E,
    slot: usize,
    last: LogIndex,
    replicas: &mut ReplicaSet<E>,
    snapshots: &mut Snapshots<E>,
) {
    let shard = replicas[slot].id;
    let newest = replicas[slot].raft.snapshot().map_or(LogIndex(0), |(index, _)| index);
    if newest >= last {
        replicas.compact(slot, last);
    } else if replicas[slot].applied() >= last {
        snapshots.request(shard, env.now());
    }
}
