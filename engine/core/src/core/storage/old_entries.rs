//! Reads evicted entries for state machines, followers and rewrites, and handles read failures.
//!
//! The [`LogFetcher`](crate::log::fetcher::LogFetcher) reads them in background tasks, and the
//! results arrive as events. A shard whose data is unreadable halts with the reason. Other shards
//! continue.

use coracle_base::env::Env;
use coracle_base::{LogIndex, NodeId, ShardId};
use coracle_raft as raft;
use coracle_raft::{Fetch, Runs};
use coracle_wal::limits::READS_IN_FLIGHT_MAX;
use coracle_wal::sometimes;

use crate::core::config::CoreConfig;
use crate::core::lifecycle::builder::incarnation;
use crate::core::receipts::Receipts;
use crate::core::replicas::{Halt, ReplicaSet};
use crate::core::storage::log::CoreLog;
use crate::core::storage::snapshots::Snapshots;
use crate::intake::status::CoreCounters;
use crate::limits::LOG_READ_APPLY_BYTES;
use crate::log::fetcher::{LogRead, LogReadError, ReadRequest, Reader};
use crate::log::run_of;
use crate::replica::Replica;
use crate::snapshot::fold::EntriesWanted;

/// Borrows the components that request, perform and consume reads of evicted entries.
pub(crate) struct OldEntries<'a, E: Env> {
    pub(crate) env: &'a E,
    pub(crate) config: &'a CoreConfig,
    pub(crate) replicas: &'a mut ReplicaSet<E>,
    pub(crate) log: &'a mut CoreLog<E>,
    pub(crate) receipts: &'a mut Receipts,
    pub(crate) snapshots: &'a mut Snapshots<E>,
}

impl<E: Env> OldEntries<'_, E> {
    /// Applies, at startup, the entries after each snapshot that are known to be committed.
    ///
    /// Uses one pass over the log for all shards, because separate passes would each read every
    /// other shard's batches too. Entries that are unreadable, or out of order because they were
    /// rewritten, are read later for each shard.
    pub(crate) async fn apply_at_start(&mut self, counters: &mut CoreCounters) {
        let begun = self.env.now();
        let index = self.log.storage.index();
        // A durable state machine gets its entries through jobs.
        let wanted = |shard: &Replica| shard.wants_log_read().filter(|_| shard.durable.is_none());
        let begins = |shard: &Replica| {
            let first = wanted(shard)?;
            index.shard(shard.id)?.runs.locate(first).map(|run| run.batch)
        };
        let Some(from) = self.replicas.iter().filter_map(begins).min() else { return };
        let end = self.log.storage.wal().durable();
        let mut reader = self.log.storage.wal().reader(from).ahead(READS_IN_FLIGHT_MAX);
        // The replicas before this slot need no more entries.
        let mut done = 0;
        while let Ok(Some(batch)) = reader.next().await {
            for record in batch.records() {
                let Some(slot) = self.replicas.slot_of(ShardId(record.stream)) else { continue };
                let shard = &mut self.replicas[slot];
                if let Some(run) = wanted(shard).and_then(|_| run_of(&record)) {
                    shard.apply_old(run, counters);
                }
            }
            done += self.replicas[done..].iter().take_while(|it| wanted(it).is_none()).count();
            if batch.next >= end || done == self.replicas.len() {
                break;
            }
            self.env.yield_now().await; // lets disk reads complete
        }
        let ms = (self.env.now() - begun).as_millis();
        tracing::info!(
            core = %self.config.core, %from, to = %reader.position(), ms,
            "applied the log entries that follow the snapshots"
        );
    }

    /// Requests the evicted entries that a shard's state machine must apply next.
    pub(crate) fn read_for_machine(&mut self, slot: usize) -> Result<(), Halt> {
        let Some(first) = self.replicas[slot].wants_log_read() else { return Ok(()) };
        let last = self.replicas[slot].raft.commit();
        match self.locate_live(slot, Reader::Apply, (first, last), LOG_READ_APPLY_BYTES) {
            Some(want) => {
                self.replicas[slot].begin_log_read();
                self.log.fetcher.want(want);
                Ok(())
            }
            None => {
                let shard = self.replicas[slot].id;
                let reason = format!(
                    "entry {first} of shard {shard} is committed, but is in neither the log nor a \
                     snapshot"
                );
                self.on_entry_lost(slot, &reason)
            }
        }
    }

    /// Requests the evicted entries that a shard's followers need.
    pub(crate) fn read_for_followers(&mut self, slot: usize) {
        let mut fetches = std::mem::take(&mut self.replicas[slot].ready.fetches);
        for Fetch { to, first, bytes_max } in fetches.drain(..) {
            if self.is_snapshot_cheaper(&self.replicas[slot], to, first) {
                self.replicas.step(slot, raft::Event::SnapshotPreferred { to, first });
                continue;
            }
            let last = self.replicas[slot].raft.log().first_in_memory().prev();
            let range = (first, last.max(first));
            match self.locate_live(slot, Reader::Follower(to), range, bytes_max) {
                Some(want) => self.log.fetcher.want(want),
                None => self.replicas.step(slot, raft::Event::FetchFailed { to, first }),
            }
        }
        self.replicas[slot].ready.fetches = fetches; // reuses the allocation
    }

    /// Gives a fold snapshot its next entries, or requests them if they are evicted.
    pub(crate) fn read_for_fold(&mut self, wanted: EntriesWanted) {
        let EntriesWanted { shard, first, last, .. } = wanted;
        let Some(slot) = self.replicas.running(shard) else { return };
        let log = self.replicas[slot].raft.log();
        if first >= log.first_in_memory() {
            let (runs, _) = raft::fitting(log.runs(first, last), LOG_READ_APPLY_BYTES);
            let _ = wanted.answer.send(runs);
        } else if let Some(want) =
            self.locate_live(slot, Reader::Fold, (first, last), LOG_READ_APPLY_BYTES)
        {
            self.snapshots.folds.reading = Some(wanted);
            self.log.fetcher.want(want);
        }
    }

    /// Returns true if a follower that needs entries from `first` on should get the newest snapshot
    /// instead: it has lost its data, or the missing log is far larger than the state.
    ///
    /// A follower that has just installed a snapshot continues from the log, because under steady
    /// writes the next snapshot would be equally outdated on arrival.
    fn is_snapshot_cheaper(&self, shard: &Replica, to: NodeId, first: LogIndex) -> bool {
        if shard.durable.is_some() {
            return false; // its state is usually far larger than the log that is kept
        }
        let Some(newest) = self.snapshots.store.newest(shard.id) else { return false };
        // Raft learns of a snapshot later than the store. If it knew no useful one, it would keep
        // waiting for the entries.
        if newest.id.index < first || shard.raft.snapshot().is_none_or(|(index, _)| index < first) {
            return false;
        }
        if shard.raft.catching_up().any(|(node, _)| node == to) {
            sometimes!(log_preferred_after_snapshot);
            return false;
        }
        let mut followers = shard.raft.followers();
        let is_recovering = followers.any(|known| known.id == to && known.returning.is_some());
        let Some(index) = self.log.storage.index().shard(shard.id) else { return false };
        let mut bytes = 0;
        index.runs.overlapping(first, newest.id.index).any(|run| {
            bytes += run.live_bytes();
            match is_recovering {
                true => self.config.tiers.is_outdated(bytes, newest.bytes),
                false => bytes > (2 * newest.bytes).max(self.config.tiers.keep_log_bytes),
            }
        })
    }

    /// Locates a range of a replica's entries on disk, if the stored term matches the Raft log.
    fn locate_live(
        &self,
        slot: usize,
        reader: Reader,
        range: (LogIndex, LogIndex),
        bytes_max: usize,
    ) -> Option<ReadRequest> {
        let shard = &self.replicas[slot];
        let want = self.log.locate(shard.id, reader, range, bytes_max)?;
        // The index can be outdated, because it lacks entries that the log has temporarily refused.
        (shard.raft.log().term_at(range.0) == Some(want.term)).then_some(want)
    }

    /// Passes the result of a read to the rewrite, follower or state machine that requested it.
    pub(crate) fn on_log_read(&mut self, read: LogRead) -> Result<(), Halt> {
        let LogRead { want, result } = read;
        if let Err(error) = &result {
            sometimes!(log_read_gone, matches!(error, LogReadError::Gone(_)));
            sometimes!(log_read_damaged, matches!(error, LogReadError::Damaged(_)));
            coracle_wal::log_warn!(
                shard = %want.shard, first = %want.first, last = %want.last, at = %want.at,
                "cannot read old entries: {error}"
            );
        }
        match (want.reader, self.replicas.slot_of(want.shard), result) {
            (Reader::Rewrite, _, Ok(entries)) => self.log.rewrite_entries(want.shard, entries),
            (Reader::Rewrite, slot, Err(error)) => {
                self.log.abandon_rewrite();
                if let (LogReadError::Damaged(_), Some(slot)) = (error, slot) {
                    self.replace_damaged(slot, want.last);
                }
            }
            (Reader::Fold, _, result) => {
                let is_it =
                    |it: &mut EntriesWanted| (it.shard, it.first) == (want.shard, want.first);
                if let (Some(wanted), Ok(runs)) =
                    (self.snapshots.folds.reading.take_if(is_it), result)
                {
                    let runs = runs.iter().filter_map(|run| run.slice(wanted.first, wanted.last));
                    let _ = wanted.answer.send(runs.collect());
                }
            }
            (_, None, _) => {}
            (Reader::Follower(to), Some(slot), Ok(entries)) => {
                self.replicas.touch(slot);
                let shard = &mut self.replicas[slot];
                shard.raft.fetched(to, want.first, entries, &mut shard.ready);
            }
            (Reader::Follower(to), Some(slot), Err(error)) => {
                if let LogReadError::Damaged(_) = error {
                    self.replace_damaged(slot, want.last);
                }
                self.replicas.step(slot, raft::Event::FetchFailed { to, first: want.first });
            }
            (Reader::Apply, Some(slot), Ok(entries)) => {
                self.replicas[slot].end_log_read(entries);
                self.replicas.touch(slot);
            }
            (Reader::Apply, Some(slot), Err(error)) => {
                return self.on_apply_failed(slot, &want, error);
            }
        }
        Ok(())
    }

    /// Retries a failed read for a state machine, unless the entries are lost or no longer needed.
    fn on_apply_failed(
        &mut self,
        slot: usize,
        want: &ReadRequest,
        error: LogReadError,
    ) -> Result<(), Halt> {
        self.replicas[slot].end_log_read(Runs::new());
        if self.replicas[slot].wants_log_read() != Some(want.first) {
            // A snapshot has replaced the entry. Later entries may also need reading, and
            // nothing else would wake a quiescent shard.
            sometimes!(log_read_outdated);
            self.replicas.touch(slot);
            return Ok(());
        }
        let range = (want.first, want.last);
        let located = self.locate_live(slot, Reader::Apply, range, LOG_READ_APPLY_BYTES);
        match error {
            // `release_synced` retries once the entries are durable.
            LogReadError::NotYet(end) if self.log.storage.wal().durable() <= end => {}
            // Retry at once: the read task has already waited for `LOG_READ_RETRY_PAUSE`.
            LogReadError::NotYet(_) | LogReadError::Failed(_) => self.replicas.touch(slot),
            LogReadError::Gone(_) if located.is_some_and(|current| current.at != want.at) => {
                sometimes!(log_read_moved);
                self.replicas.touch(slot);
            }
            error => {
                let ReadRequest { first, shard, .. } = want;
                let reason =
                    format!("cannot read entry {first} of shard {shard} to apply it: {error}");
                return self.on_entry_lost(slot, &reason);
            }
        }
        Ok(())
    }

    /// Handles an unreadable entry that a shard must apply next. The replica recovers from its
    /// peers, or halts if it is the only voter.
    fn on_entry_lost(&mut self, slot: usize, reason: &str) -> Result<(), Halt> {
        if self.replicas[slot].raft.is_only_voter() {
            let reason = format!(
                "{reason}; restore this shard from a backup, or salvage its remaining data with \
                 `coraclectl recover`"
            );
            return Err(Halt { slot, reason });
        }
        let incarnation = incarnation(self.env);
        let shard = &mut self.replicas[slot];
        shard.become_damaged(incarnation, reason);
        self.receipts.withdraw(shard.id, &mut self.log.storage);
        self.log.fetcher.forget(shard.id);
        self.snapshots.request_if_damaged(shard);
        self.replicas.touch(slot);
        Ok(())
    }

    /// Handles on-disk damage to old entries up to `last`. They are already applied, so a snapshot
    /// can replace them, locally and for followers.
    fn replace_damaged(&mut self, slot: usize, last: LogIndex) {
        let shard = self.replicas[slot].id;
        let newest = self.replicas[slot].raft.snapshot().map_or(LogIndex(0), |(index, _)| index);
        if newest >= last {
            self.replicas.compact(slot, last);
        } else if self.replicas[slot].applied() >= last {
            self.snapshots.scheduler.want(shard, self.env.now());
        }
    }
}
