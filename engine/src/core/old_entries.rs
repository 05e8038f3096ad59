//! Reads evicted entries for state machines, followers and rewrites, and handles read failures.
//!
//! The [`LogFetcher`](crate::log::fetcher::LogFetcher) reads them in background tasks, and the
//! results arrive as events. A shard whose data is unreadable halts with the reason. Other shards
//! continue.

use coracle_wal::limits::READS_IN_FLIGHT_MAX;

use crate::core::Core;
use crate::env::Env;
use crate::limits::LOG_READ_APPLY_BYTES;
use crate::log::fetcher::{LogRead, LogReadError, ReadRequest, Reader};
use crate::log::run_of;
use crate::raft::{self, Fetch, Runs};
use crate::replica::Replica;
use crate::{LogIndex, NodeId, ShardId};

impl<E: Env> Core<E> {
    /// Applies, at startup, the entries after each snapshot that are known to be committed.
    ///
    /// Uses one pass over the log for all shards, because separate passes would each read every
    /// other shard's batches too. Entries that are unreadable, or out of order because they were
    /// rewritten, are read later for each shard.
    pub(crate) async fn apply_old(&mut self) {
        let begun = self.env.now();
        let index = self.storage.index();
        let begins = |shard: &Replica| {
            let first = shard.wants_log_read()?;
            index.shard(shard.id)?.runs.locate(first).map(|run| run.batch)
        };
        let Some(from) = self.shards.iter().filter_map(begins).min() else { return };
        let end = self.storage.wal().durable();
        let mut reader = self.storage.wal().reader(from).ahead(READS_IN_FLIGHT_MAX);
        while let Ok(Some(batch)) = reader.next().await {
            for record in batch.records() {
                let Some(at) = self.position_of(ShardId(record.stream)) else { continue };
                let shard = &mut self.shards[at];
                if let Some(run) = shard.wants_log_read().and_then(|_| run_of(&record)) {
                    shard.apply_old(run, &mut self.counters);
                }
            }
            if batch.next >= end || self.shards.iter().all(|shard| shard.wants_log_read().is_none())
            {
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

    pub(crate) fn read_for_machine(&mut self, at: usize) {
        let Some(first) = self.shards[at].wants_log_read() else { return };
        let last = self.shards[at].raft.commit();
        match self.locate_live(at, Reader::Apply, (first, last), LOG_READ_APPLY_BYTES) {
            Some(want) => {
                self.shards[at].begin_log_read();
                self.fetcher.want(want);
            }
            None => {
                let shard = self.shards[at].id;
                let reason = format!(
                    "entry {first} of shard {shard} is committed, but is in neither the log nor a \
                     snapshot"
                );
                self.lose_log(at, &reason);
            }
        }
    }

    pub(crate) fn read_for_followers(&mut self, at: usize) {
        let mut fetches = std::mem::take(&mut self.shards[at].ready.fetches);
        for Fetch { to, first, bytes_max } in fetches.drain(..) {
            if self.is_snapshot_cheaper(at, to, first) {
                self.step(at, raft::Event::SnapshotPreferred { to, first });
                continue;
            }
            let last = self.shards[at].raft.log().first_in_memory().prev();
            let want =
                self.locate_live(at, Reader::Follower(to), (first, last.max(first)), bytes_max);
            match want {
                Some(want) => self.fetcher.want(want),
                None => self.step(at, raft::Event::FetchFailed { to, first }),
            }
        }
        self.shards[at].ready.fetches = fetches; // reuses the allocation
    }

    /// Returns true if a follower that needs entries from `first` on should get the newest snapshot
    /// instead: it has lost its data, or the missing log is far larger than the state.
    ///
    /// A follower that has just installed a snapshot continues from the log, because under steady
    /// writes the next snapshot would be equally outdated on arrival.
    pub(crate) fn is_snapshot_cheaper(&self, at: usize, to: NodeId, first: LogIndex) -> bool {
        let shard = &self.shards[at];
        let Some(newest) = self.snapshots.store.newest(shard.id) else { return false };
        if newest.id.index < first || shard.raft.snapshot().is_none() {
            return false;
        }
        if shard.raft.catching_up().any(|(node, _)| node == to) {
            sometimes!(log_preferred_after_snapshot);
            return false;
        }
        let mut followers = shard.raft.followers();
        let returning = followers.any(|known| known.id == to && known.returning.is_some());
        let Some(index) = self.storage.index().shard(shard.id) else { return false };
        let mut bytes = 0;
        index.runs.overlapping(first, newest.id.index).any(|run| {
            bytes += run.live_bytes();
            match returning {
                true => self.config.tiers.is_outdated(bytes, newest.bytes),
                false => bytes > (2 * newest.bytes).max(self.config.tiers.keep_log_bytes),
            }
        })
    }

    /// Locates a range of a replica's entries on disk, if the stored term matches the Raft log.
    pub(crate) fn locate_live(
        &self,
        at: usize,
        reader: Reader,
        range: (LogIndex, LogIndex),
        bytes_max: usize,
    ) -> Option<ReadRequest> {
        let shard = &self.shards[at];
        let want = self.locate(shard.id, reader, range, bytes_max)?;
        // Entries that the log has refused for now are not in the index yet.
        (shard.raft.log().term_at(range.0) == Some(want.term)).then_some(want)
    }

    /// Locates the entries from `first` on in the log, up to the end of their run.
    pub(crate) fn locate(
        &self,
        shard: ShardId,
        reader: Reader,
        (first, last): (LogIndex, LogIndex),
        bytes_max: usize,
    ) -> Option<ReadRequest> {
        let run = self.storage.index().shard(shard)?.runs.locate(first)?;
        Some(ReadRequest {
            shard,
            reader,
            first,
            last: run.last.min(last),
            term: run.term,
            at: run.batch,
            end: run.end,
            bytes_max,
        })
    }

    pub(crate) fn on_log_read(&mut self, read: LogRead) {
        let LogRead { want, result } = read;
        if let Err(error) = &result {
            sometimes!(cold_read_gone, matches!(error, LogReadError::Gone(_)));
            sometimes!(cold_read_damaged, matches!(error, LogReadError::Damaged(_)));
            tracing::warn!(
                shard = %want.shard, first = %want.first, last = %want.last, at = %want.at,
                "cannot read old entries: {error}"
            );
        }
        match (want.reader, self.position_of(want.shard), result) {
            (Reader::Rewrite, _, Ok(entries)) => self.write_entries_again(want.shard, entries),
            (Reader::Rewrite, at, Err(error)) => {
                self.end_rewriting();
                if let (LogReadError::Damaged(_), Some(at)) = (error, at) {
                    self.leave_damaged(at, want.last);
                }
            }
            (_, None, _) => {}
            (Reader::Follower(to), Some(at), Ok(entries)) => {
                self.touch(at);
                let shard = &mut self.shards[at];
                shard.raft.fetched(to, want.first, entries, &mut shard.ready);
            }
            (Reader::Follower(to), Some(at), Err(error)) => {
                if let LogReadError::Damaged(_) = error {
                    self.leave_damaged(at, want.last);
                }
                self.step(at, raft::Event::FetchFailed { to, first: want.first });
            }
            (Reader::Apply, Some(at), Ok(entries)) => {
                self.shards[at].end_log_read(entries);
                self.touch(at);
            }
            (Reader::Apply, Some(at), Err(error)) => {
                self.shards[at].end_log_read(Runs::new());
                if self.shards[at].wants_log_read() != Some(want.first) {
                    // A snapshot has replaced the entry. Later entries may also need reading, and
                    // nothing else would wake a quiescent shard.
                    sometimes!(cold_read_outdated);
                    return self.touch(at);
                }
                let now_at = self
                    .locate_live(at, Reader::Apply, (want.first, want.last), LOG_READ_APPLY_BYTES)
                    .map(|now| now.at);
                match error {
                    // `release_synced` retries once the entries are durable.
                    LogReadError::NotYet(end) if self.storage.wal().durable() <= end => {}
                    // The read has already paused. See `LOG_READ_RETRY_PAUSE`.
                    LogReadError::NotYet(_) | LogReadError::Failed(_) => self.touch(at),
                    LogReadError::Gone(_) if now_at.is_some_and(|now| now != want.at) => {
                        sometimes!(cold_read_moved);
                        self.touch(at);
                    }
                    error => {
                        let ReadRequest { first, shard, .. } = want;
                        let reason = format!(
                            "cannot read entry {first} of shard {shard} to apply it: {error}"
                        );
                        self.lose_log(at, &reason);
                    }
                }
            }
        }
    }

    /// Handles an unreadable entry that a shard must apply next. The replica recovers from its
    /// peers, or halts if it is the only voter.
    pub(crate) fn lose_log(&mut self, at: usize, reason: &str) {
        if self.shards[at].raft.is_only_voter() {
            let reason = format!(
                "{reason}; restore this shard from a backup, or salvage its remaining data with \
                 `coraclectl recover`"
            );
            return self.halt(at, &reason);
        }
        let incarnation = self.env.random().max(1);
        let shard = &mut self.shards[at];
        shard.become_damaged(incarnation, reason);
        let id = shard.id;
        self.fetcher.forget(id);
        self.save_damaged(at);
        self.touch(at);
    }

    /// Handles on-disk damage to old entries up to `last`. They are already applied, so a snapshot
    /// can replace them, locally and for followers.
    pub(crate) fn leave_damaged(&mut self, at: usize, last: LogIndex) {
        let shard = self.shards[at].id;
        let newest = self.shards[at].raft.snapshot().map_or(LogIndex(0), |(index, _)| index);
        if newest >= last {
            self.compact(at, last);
        } else if self.shards[at].applied() >= last {
            self.snapshots.scheduler.want(shard, self.env.now());
        }
    }

    /// Compacts a shard's log up to `index`, which its newest snapshot covers.
    pub(crate) fn compact(&mut self, at: usize, index: LogIndex) {
        let shard = &mut self.shards[at];
        for (node, _) in shard.raft.catching_up().filter(|(_, first)| *first <= index) {
            tracing::warn!(
                shard = %shard.id,
                "cannot keep the log that node {node} needs to catch up, so it will get another snapshot; if this \
                 repeats, raise log_disk_mib or transfer_mib_per_s"
            );
        }
        let Some(base) = shard.raft.compact_to(index) else { return };
        shard.ready.base = Some(base);
        self.touch(at);
    }
}
