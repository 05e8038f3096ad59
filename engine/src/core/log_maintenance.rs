//! Log maintenance: with each tick, the loop describes the state of the log to the
//! [compactor](crate::log::Compactor) and carries out its decisions.

use std::time::Duration;

use coracle_wal::limits::BLOCK_BYTES;

use crate::core::Core;
use crate::core::open::transfer_rate;
use crate::env::Env;
use crate::limits::{
    DISK_FULL_SNAPSHOT_PAUSE, REWRITE_READ_BYTES, SNAPSHOT_HURRY_BYTES_PER_S,
    SNAPSHOT_WRITE_BYTES_PER_S,
};
use crate::log::fetcher::Reader;
use crate::log::{Action, Again, Pin, Pressure, Segment, ShardState, ShardStates, Situation};
use crate::raft::{Base, EntryRun, Runs, VotingStatus};
use crate::replica::Replica;
use crate::{LogIndex, ShardId};

impl<E: Env> Core<E> {
    /// Runs maintenance at the end of a turn, before the next tick, if much was appended since the
    /// last decision or that decision has been carried out.
    pub(crate) fn maintain_log_early(&mut self) {
        if self.maintenance.is_due_early(self.storage.appended()) {
            self.maintenance.hurry();
            self.maintain_log(self.env.now());
        }
    }

    /// Periodically checks the free disk space in a background task.
    pub(crate) fn look_at_disk(&self, now: Duration) {
        let share = self.disk_share.clone();
        if share.begins_look(now) {
            let (env, store, cores) =
                (self.env.clone(), self.snapshots.store.clone(), self.config.cores);
            self.env.spawn(async move {
                share.look(&store, cores).await;
                share.looked(env.now());
            });
        }
    }

    /// Runs one round of log maintenance, if one is due.
    pub(crate) fn maintain_log(&mut self, now: Duration) {
        let (appended, durable) = (self.storage.appended(), self.storage.wal().durable());
        let ends = (appended, durable);
        let Some(idle) = self.maintenance.begin(ends, self.shards.len(), now) else { return };
        if idle {
            self.storage.wal().vouch();
        }
        self.give_up_unreadable();
        self.replace_rotten();
        (0..self.shards.len()).for_each(|at| self.save_damaged(at));
        if self.maintenance.may_remove_spare(now) {
            self.storage.wal().give_back_spares(1);
        }
        let shards = self.shard_states(now);
        // Snapshots get their part of the budget first, because only the log can shrink.
        let snapshot_bytes = self.snapshots.store.disk_bytes();
        let running = self.snapshots.scheduler.running().map(|id| id.shard);
        let written = self.snapshots.store.writing_bytes();
        let next_snapshot_bytes = shards.next_snapshot_bytes(running, written);
        self.disk_share.give_log_the_rest(snapshot_bytes, next_snapshot_bytes);
        let segments: Vec<Segment> = self
            .storage
            .wal()
            .segments()
            .into_iter()
            .map(|info| Segment { start: info.start, end: info.end, bytes: info.bytes })
            .collect();
        let share = &self.disk_share;
        let spares = self.config.wal.spares;
        self.maintenance.bound(share.disk_bytes_max(), share.is_short(), spares);
        let budget = self.maintenance.budget();
        let situation = Situation {
            now,
            budget: &budget,
            segments: &segments,
            snapshot_bytes,
            next_snapshot_bytes,
            snapshots_max: usize::from(self.snapshots.scheduler.running().is_none()),
            appended,
            durable,
            index: self.storage.index(),
            shards: &shards,
        };
        let before = self.maintenance.pressure();
        let least = match self.is_log_full() {
            true => Pressure::Snapshot,
            false => Pressure::Normal,
        };
        let has_room = self.has_room_of_its_own(&segments);
        let actions = self.maintenance.decide(&situation, least, has_room);
        let after = self.maintenance.pressure();
        share.note_refusing(after == Pressure::Refuse);
        if after != before {
            tracing::info!(core = %self.config.core, "disk pressure changed from {before:?} to \
                {after:?}");
        }
        for action in actions {
            self.carry_out(action, now);
        }
        let waited_for = self.shards.iter().any(Replica::is_snapshot_awaited);
        self.pace_snapshots(self.maintenance.pressure() >= Pressure::Snapshot || waited_for);
        self.count();
    }

    /// Returns true if the log cannot get another segment and has used much of the current one.
    pub(crate) fn is_log_full(&self) -> bool {
        let log = self.storage.wal();
        log.is_nearly_full() || !log.has_room()
    }

    /// Returns true if other users have filled the disk, but the log still has all its spare
    /// segments and room in the current one. Refusing writes would then not free space for a
    /// snapshot, and accepting them costs nothing later.
    fn has_room_of_its_own(&self, segments: &[Segment]) -> bool {
        let Some(current) = segments.last() else { return false };
        let room = current.bytes.saturating_sub(current.end.0 - current.start.0);
        let ready = self.storage.wal().stats().segments_ready;
        self.disk_share.is_taken()
            && ready >= self.config.wal.spares as u64
            && room > current.bytes / 2
    }

    /// Selects the normal or the higher rate limit for writing local snapshots.
    pub(crate) fn pace_snapshots(&self, hurries: bool) {
        let (rate, burst) = transfer_rate(match hurries {
            true => SNAPSHOT_HURRY_BYTES_PER_S,
            false => SNAPSHOT_WRITE_BYTES_PER_S,
        });
        let changes = self.snapshots.writes.set_rate(rate, burst);
        sometimes!(snapshots_in_a_hurry, changes && hurries);
    }

    /// Updates the counters that are too expensive to compute in each turn.
    fn count(&mut self) {
        let hosted = self.shards.len() + self.lost.len();
        let returning = |shard: &&Replica| shard.raft.voting_status() != Some(VotingStatus::Member);
        let refuses = |shard: &Replica| self.snapshots.installer.refusal(shard.id).is_some();
        let halts = |shard: &&Replica| shard.halted().is_some() || refuses(shard);
        let halted = self.shards.iter().filter(halts).count();
        let counters = &mut self.counters;
        counters.snapshot_oldest_ms = self.maintenance.oldest_snapshot_ms(hosted).unwrap_or(0);
        counters.disk_bytes = self.storage.wal().disk_bytes() + self.snapshots.store.disk_bytes();
        counters.snapshots_now = self.snapshots.scheduler.count() as u64;
        counters.snapshot_bytes_received = self.snapshots.installer.bytes();
        counters.shards_returning = self.shards.iter().filter(returning).count() as u64;
        counters.shards_halted = (halted + self.lost.len()) as u64;
    }

    fn carry_out(&mut self, action: Action, now: Duration) {
        match action {
            Action::Trim { before } => self.storage.wal().trim(before),
            Action::Compact { shard, to } => {
                if let Some(at) = self.position_of(shard) {
                    self.compact(at, to);
                }
            }
            Action::Snapshot { shard } => self.snapshots.scheduler.want(shard, now),
            Action::Rewrite { shard, entries, hard_state, base } => {
                self.write_again(shard, entries, hard_state, base);
            }
        }
    }

    fn shard_states(&mut self, now: Duration) -> ShardStates {
        // Keep all data of a shard whose state machine rejects its snapshot.
        let lost = |id: &ShardId| {
            (*id, ShardState { given_up: !self.refused.contains(id), ..ShardState::default() })
        };
        let lost: Vec<_> = self.lost.keys().map(lost).collect();
        let live = (0..self.shards.len()).map(|at| (self.shards[at].id, self.shard_state(at, now)));
        live.chain(lost).collect()
    }

    fn shard_state(&mut self, at: usize, now: Duration) -> ShardState {
        let shard = &mut self.shards[at];
        let id = shard.id;
        let newest = self.snapshots.store.newest(id);
        let snapshot = shard.raft.snapshot().map_or(LogIndex(0), |(index, _)| index);
        let snapshot_bytes = newest.map_or(0, |manifest| manifest.bytes);
        let seen = shard.snapshot_seen.filter(|(index, _)| *index == snapshot);
        let (_, since) = *shard.snapshot_seen.insert(seen.unwrap_or((snapshot, now)));
        let age = now.saturating_sub(since);
        let shard = &self.shards[at];
        let runs = self.storage.index().shard(id).map(|index| &index.runs);
        let newer = runs.into_iter().flat_map(|runs| runs.iter().rev());
        let grown: u64 =
            newer.take_while(|run| run.last > snapshot).map(|run| run.live_bytes()).sum();
        let busy = self.snapshots.installer.is_busy(id) || !shard.has_state();
        let never = self.snapshots.scheduler.is_unsupported(id) || shard.halted().is_some();
        let possible = !busy && self.snapshots.scheduler.is_possible(id, now);
        let keep = self.config.tiers.keep_log_time;
        let followers = shard.raft.followers().filter(|it| it.matched < snapshot && !it.snapshot);
        let slow = followers.map(|follower| Pin {
            index: follower.matched.next(),
            until: follower.contact.saturating_add(keep),
        });
        let needed: Vec<LogIndex> = shard.raft.catching_up().map(|(_, index)| index).collect();
        if needed.is_empty() {
            self.snapshots.service.forget_progress(id);
        }
        let position = (needed.clone(), self.snapshots.service.progress(id));
        let is_advancing = self.snapshots.catch_ups.is_advancing(id, position, now);
        let offered = needed.into_iter().map(|index| match is_advancing {
            true => Pin::catching_up(index),
            false => Pin { index, until: now.saturating_add(keep) },
        });
        let least = 2 * BLOCK_BYTES as u64; // a chunk and the manifest
        let next_bytes =
            self.snapshots.store.newest_disk_bytes(id).max(least).saturating_add(grown);
        // Writes accepted on a full disk shrink the state, but only the next snapshot frees the
        // space.
        let relieved = self.maintenance.refuses() && grown > 0 && age >= DISK_FULL_SNAPSHOT_PAUSE;
        let state = ShardState {
            applied: shard.applied(),
            snapshot,
            snapshot_bytes,
            next_snapshot_bytes: if never { 0 } else { next_bytes },
            snapshot_due: relieved || self.config.tiers.is_snapshot_due(grown, snapshot_bytes, age),
            snapshot_running: self.snapshots.scheduler.is_wanted(id),
            snapshot_possible: possible,
            pins: slow.chain(offered).collect(),
            rewriting: self.maintenance.is_rewriting(id),
            given_up: shard.raft.is_damaged(),
        };
        // Hold back an outdated snapshot: the next one is cheaper to fetch than this one plus the
        // log since.
        let has_newer_state = self.shards[at].applied() > snapshot;
        let outdated = self.config.tiers.is_outdated(grown, snapshot_bytes);
        let outdated = outdated && possible && has_newer_state;
        self.shards[at].raft.hold_offers(outdated);
        state
    }

    /// Rewrites a shard's records from the oldest segment to the end of the log.
    fn write_again(
        &mut self,
        shard: ShardId,
        entries: Option<(LogIndex, LogIndex)>,
        hard_state: bool,
        base: bool,
    ) {
        if self.failed {
            return;
        }
        let Some(index) = self.storage.index().shard(shard) else { return };
        let (known, term) = index.base();
        let base = base.then_some(Base { index: known, term, reset: false });
        let hard_state = self.storage.hard_state(shard).filter(|_| hard_state);
        if hard_state.is_some() || base.is_some() {
            let again = Again { base, hard_state, entries: Vec::new() };
            if self.storage.write_again(shard, again) {
                self.maintenance.note_written_again();
            }
        }
        if let Some((first, last)) = entries
            && self.maintenance.rewrite(shard, first, last)
        {
            self.rewrite_next();
        }
    }

    /// Reads the next entries to rewrite.
    fn rewrite_next(&mut self) {
        while let Some((shard, first, last)) = self.maintenance.rewrites() {
            // Include halted replicas, so that their entries do not pin segments shared with other
            // shards.
            let base =
                self.storage.index().shard(shard).map_or(LogIndex(0), |index| index.base().0);
            let first = first.max(base.next());
            let range = (first <= last).then_some((first, last));
            let want = range
                .and_then(|range| self.locate(shard, Reader::Rewrite, range, REWRITE_READ_BYTES));
            if let Some(want) = want {
                return self.fetcher.want(want);
            }
            // The range is done or gone. If any of it remains, the compactor requests it again.
            self.maintenance.end_rewrite();
            self.maintenance.note_written_again();
        }
    }

    /// Appends the entries that were read for a rewrite.
    pub(crate) fn write_entries_again(&mut self, shard: ShardId, runs: Runs) {
        if !self.maintenance.rewrote(shard, runs.last().map(EntryRun::last)) {
            return;
        }
        if self.failed {
            return self.end_rewriting();
        }
        let index = self.storage.index().shard(shard);
        let live = |run: &EntryRun| {
            let found =
                index.into_iter().flat_map(|it| it.runs.overlapping(run.first(), run.last()));
            let (first, last) = found
                .filter(|found| found.term == run.term())
                .map(|found| (found.first, found.last))
                .reduce(|(_, last), (first, _)| (first, last))?;
            run.slice(first, last)
        };
        let runs: Runs = runs.iter().filter_map(live).collect();
        if !runs.is_empty() && !self.storage.rewrite(shard, runs) {
            return self.end_rewriting(); // the compactor will request it again
        }
        self.rewrite_next();
    }

    /// Abandons the current rewrite, whose entries cannot be read or cannot be written now, and
    /// starts the next.
    pub(crate) fn end_rewriting(&mut self) {
        self.maintenance.end_rewrite();
        self.rewrite_next();
    }
}
