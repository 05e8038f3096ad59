//! [`CoreLog`]: the log of a core, its share of the disk, and its maintenance.
//!
//! With each tick, the core describes the state of the log to the
//! [compactor](crate::log::Compactor) and carries out its decisions.

use std::rc::Rc;
use std::time::Duration;

use coracle_base::env::Env;
use coracle_base::{LogIndex, ShardId};
use coracle_raft::{Base, EntryRun, Runs, VotingStatus, cost_of};
use coracle_wal::sometimes;

use crate::core::config::CoreConfig;
use crate::core::replicas::ReplicaSet;
use crate::core::storage::snapshots::Snapshots;
use crate::core::storage::suspended;
use crate::error::ProposeError;
use crate::intake::status::CoreCounters;
use crate::limits::{
    COMPACTION_SNAPSHOT_BYTES_MAX, OUTBOX_RESERVE_SEGMENT_PARTS, REWRITE_READ_BYTES,
    SPACE_FREEING_BYTES, SPARED_BYTES_MAX,
};
use crate::log::disk_share::DiskShare;
use crate::log::fetcher::{LogFetcher, ReadRequest, Reader};
use crate::log::maintenance::LogMaintenance;
use crate::log::{
    Action, Again, Budget, Pressure, Segment, ShardState, ShardStates, Situation, Storage,
};
use crate::replica::Replica;

/// The log that all replicas of a core share.
pub(crate) struct CoreLog<E: Env> {
    env: E,
    pub(crate) storage: Storage<E::Disk>,
    /// Reads evicted entries from the log.
    pub(crate) fetcher: Rc<LogFetcher<E::Disk>>,
    /// The division of disk space between the log and the snapshots.
    pub(crate) disk_share: DiskShare<E::Disk>,
    maintenance: LogMaintenance,
    /// Whether the event loop has handled a failure of the log.
    pub(crate) failed: bool,
}

impl<E: Env> CoreLog<E> {
    pub(crate) fn new(
        env: E,
        config: &CoreConfig,
        storage: Storage<E::Disk>,
        fetcher: Rc<LogFetcher<E::Disk>>,
        disk_share: DiskShare<E::Disk>,
    ) -> Self {
        let CoreConfig { tiers, wal, .. } = config;
        let budget = Budget::new(
            tiers.disk_bytes_max,
            wal.segment_bytes,
            wal.spares,
            tiers.snapshot_log_bytes,
            tiers.keep_log_bytes,
        );
        let maintenance = LogMaintenance::new(budget);
        Self { env, storage, fetcher, disk_share, maintenance, failed: false }
    }

    pub(crate) fn failure_text(&self) -> String {
        self.storage.wal().failure().map_or_else(String::new, |failure| failure.to_string())
    }

    /// Returns the reason why writes are currently refused, if any.
    pub(crate) fn write_refusal(&self, is_stopping: bool) -> Option<ProposeError> {
        if self.failed {
            return Some(ProposeError::StorageFailed(self.failure_text()));
        }
        if self.is_full() {
            return Some(ProposeError::NoSpace);
        }
        if !self.storage.is_accepting() {
            sometimes!(log_backlog_full);
            return Some(ProposeError::Overloaded("the log of this core is behind"));
        }
        is_stopping.then_some(ProposeError::ShuttingDown)
    }

    /// Returns true if a log that is only behind takes `bytes` of entries from `replica` all the same.
    /// A shard that adds little, and has nothing waiting, is not what overloads it.
    pub(crate) fn spares(&self, replica: &Replica, bytes: usize) -> bool {
        let spares = bytes <= SPARED_BYTES_MAX
            && replica.raft.log().durable() == replica.raft.last_index()
            && !(self.failed || self.is_full())
            && self.storage.has_short_queue();
        sometimes!(small_write_spared, spares);
        spares
    }

    /// Returns true if space-freeing proposals are accepted while others are refused with `error`.
    pub(crate) fn accepts_space_freeing(&self, error: &ProposeError, is_stopping: bool) -> bool {
        let can =
            self.has_reserve(SPACE_FREEING_BYTES) && !self.storage.is_overdue() && !is_stopping;
        *error == ProposeError::NoSpace && can
    }

    /// Returns true if the log can accept the writes that a message may cause.
    ///
    /// Entries that the log cannot accept are dropped rather than queued, and the leader resends
    /// them. On a full disk, entries may use the reserve: the leader refuses proposals that consume
    /// space, and space-freeing ones must not be blocked by followers that are equally full. The
    /// remaining room is for votes and for the writes that compaction needs.
    pub(crate) fn accepts_message(&self, replica: &Replica, runs: &[EntryRun]) -> bool {
        if self.failed {
            false
        } else if !runs.is_empty() {
            let has_room = !self.is_full() || self.has_reserve(cost_of(runs));
            let can =
                has_room && (self.storage.is_accepting() || self.spares(replica, cost_of(runs)));
            sometimes!(message_dropped_log_full, !can);
            can
        } else {
            sometimes!(message_dropped_overdue, self.storage.is_overdue());
            !self.storage.is_overdue()
        }
    }

    /// Returns true if the disk is too full for writes that consume space.
    pub(crate) fn is_full(&self) -> bool {
        !self.storage.wal().has_room() || self.maintenance.refuses()
    }

    /// Returns true if a full disk has enough reserve for `bytes` of space-freeing writes.
    fn has_reserve(&self, bytes: usize) -> bool {
        !self.maintenance.has_used_reserve() && self.storage.wal().keeps_reserve(bytes)
    }

    /// Returns true if timers and messages may be written although other writes are refused. They stop while
    /// deletes still have room, and go on once compaction has renewed it.
    pub(crate) fn has_room_for_messages(&self) -> bool {
        !(self.is_nearly_full()
            || self.maintenance.is_cramped()
            || self.disk_share.is_nearly_taken())
    }

    /// Like [`Self::has_room_for_messages`], for the new timers of one of the core's `shards`. A timer's entry
    /// is tiny, so only the size of the state shows what it adds. That size leaves out an outbox in memory,
    /// which therefore has its own share of the reserve.
    pub(crate) fn has_room_for_timers(&self, shard: &Replica, shards: usize) -> bool {
        let outboxes_max = self.maintenance.budget().segment_bytes / OUTBOX_RESERVE_SEGMENT_PARTS;
        self.has_room_for_messages()
            && shard.outbox_bytes().saturating_mul(shards as u64) <= outboxes_max
            && (shard.durable.is_some() || shard.known_bytes().is_some())
    }

    /// Returns true if the log cannot get another segment and has used much of the current one.
    fn is_nearly_full(&self) -> bool {
        let log = self.storage.wal();
        log.is_nearly_full() || !log.has_room()
    }

    /// Returns true if the log refuses writes for lack of space, or soon will.
    pub(crate) fn lacks_space(&self) -> bool {
        self.is_nearly_full() || self.maintenance.refuses()
    }

    /// Records that a shard has a new snapshot.
    pub(crate) fn note_snapshot(&mut self, shard: ShardId) {
        self.maintenance.note_snapshot(shard, self.env.unix_ms());
    }

    /// Records that no other snapshot waits. A log that lacks space goes on at once, because deletes can use
    /// up its reserve within a few ticks.
    pub(crate) fn note_last_snapshot(&mut self) {
        if self.lacks_space() {
            self.maintenance.note_progress();
        }
    }

    /// Forgets the snapshot and the read positions of a freed replica.
    pub(crate) fn forget(&mut self, shard: ShardId) {
        self.maintenance.forget_snapshot(shard);
        self.fetcher.forget(shard);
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

    /// Periodically checks the free disk space in a background task.
    pub(crate) fn check_free_space(&self, now: Duration, cores: u16, snapshots: &Snapshots<E>) {
        let share = self.disk_share.clone();
        if share.begins_look(now) {
            let (env, store) = (self.env.clone(), snapshots.store.clone());
            self.env.spawn(async move {
                share.look(&store, cores).await;
                share.looked(env.now());
            });
        }
    }

    /// Makes maintenance due before the next tick if the log has grown substantially since the last
    /// round, or the work of that round has finished. Returns true if maintenance is now due.
    pub(crate) fn expedite_maintenance(&mut self) -> bool {
        let is_due = self.maintenance.is_due_early(self.storage.appended());
        if is_due {
            self.maintenance.hurry();
        }
        is_due
    }

    /// Runs one round of log maintenance, if one is due.
    pub(crate) fn maintain(
        &mut self,
        now: Duration,
        config: &CoreConfig,
        replicas: &mut ReplicaSet<E>,
        snapshots: &mut Snapshots<E>,
        counters: &mut CoreCounters,
    ) {
        let ends @ (appended, durable) = (self.storage.appended(), self.storage.wal().durable());
        let Some(idle) = self.maintenance.begin(ends, replicas.len(), now) else { return };
        if idle {
            self.storage.wal().vouch();
        }
        snapshots.repair(replicas);
        if self.maintenance.may_remove_spare(now) {
            self.storage.wal().give_back_spares(1);
        }
        let shards = self.shard_states(now, config, replicas, snapshots);
        let on_disk =
            snapshots.measure_machines(replicas, config.cores, self.maintenance.refuses());
        // Snapshots get their part of the budget first, because only the log can shrink.
        let snapshot_bytes = snapshots.store.disk_bytes();
        let running = snapshots.scheduler.running().map(|id| id.shard);
        let written = snapshots.store.writing_bytes();
        let next_snapshot_bytes = shards.next_snapshot_bytes(running, written);
        self.disk_share.note_blocked(self.storage.blocked());
        self.disk_share.give_log_the_rest(snapshot_bytes, next_snapshot_bytes);
        let segments = self.storage.wal().segments().into_iter();
        let segments: Vec<_> =
            segments.map(|it| Segment { start: it.start, end: it.end, bytes: it.bytes }).collect();
        let share = &self.disk_share;
        let spares = config.wal.spares;
        self.maintenance.bound(share.disk_bytes_max(), share.is_short(), spares);
        let budget = self.maintenance.budget();
        suspended::limit_logs(replicas, self.storage.index(), budget.bytes, config);
        let queue_room = shards.queued_snapshots_max().saturating_sub(snapshots.scheduler.count());
        let situation = Situation {
            now,
            budget: &budget,
            segments: &segments,
            snapshot_bytes,
            next_snapshot_bytes,
            snapshots_max: if running.is_none() { queue_room.max(1) } else { 0 },
            appended,
            durable,
            index: self.storage.index(),
            shards: &shards,
        };
        let before = self.maintenance.pressure();
        let least = if self.is_nearly_full() { Pressure::Snapshot } else { Pressure::Normal };
        // A snapshot that fails also fills the disk for a while, which must not end a refusal.
        let has_room = before != Pressure::Refuse && self.has_room_of_its_own(&segments, spares);
        let actions = self.maintenance.decide(&situation, least, has_room);
        self.maintenance.note_states(|| {
            let in_memory = replicas.iter().filter(|it| it.durable.is_none());
            let size = |it: &Replica| {
                let saved = || shards.get(it.id).map_or(0, |state| state.snapshot_bytes);
                it.known_bytes().unwrap_or_else(saved).saturating_sub(it.outbox_bytes())
            };
            in_memory.map(size).fold(on_disk, u64::saturating_add)
        });
        let after = self.maintenance.pressure();
        share.note_refusing(after == Pressure::Refuse);
        if after != before {
            tracing::info!(core = %config.core, "disk pressure changed from {before:?} to \
                {after:?}");
        }
        let mut requested_bytes = 0_u64;
        for action in actions {
            match action {
                Action::Trim { before } => self.storage.wal().trim(before),
                Action::Compact { shard, to } => {
                    if let Some(slot) = replicas.slot_of(shard) {
                        replicas.compact(slot, to);
                    }
                }
                Action::Snapshot { .. } if requested_bytes >= COMPACTION_SNAPSHOT_BYTES_MAX => {}
                Action::Snapshot { shard } => {
                    let bytes = shards.get(shard).map_or(0, |state| state.next_snapshot_bytes);
                    requested_bytes = requested_bytes.saturating_add(bytes);
                    snapshots.scheduler.want(shard, now);
                }
                Action::Rewrite { shard, entries, hard_state, base } => {
                    self.rewrite(shard, entries, hard_state, base);
                }
            }
        }
        let is_awaited = replicas.iter().any(Replica::is_snapshot_awaited);
        snapshots.set_write_rate(self.maintenance.pressure() >= Pressure::Snapshot || is_awaited);
        self.update_counters(replicas, snapshots, counters);
    }

    /// Returns true if other programs have filled the disk, but the log still has all its spare
    /// segments and room in the current one. Refusing writes would then not free space for a
    /// snapshot, and accepting them needs no more disk space.
    fn has_room_of_its_own(&self, segments: &[Segment], spares: usize) -> bool {
        let Some(current) = segments.last() else { return false };
        let room = current.bytes.saturating_sub(current.end.0 - current.start.0);
        let ready = self.storage.wal().stats().segments_ready;
        self.disk_share.is_taken() && ready >= spares as u64 && room > current.bytes / 2
    }

    /// Updates the counters that are too expensive to compute in each turn.
    fn update_counters(
        &self,
        replicas: &ReplicaSet<E>,
        snapshots: &Snapshots<E>,
        counters: &mut CoreCounters,
    ) {
        let failed = replicas.failed.reasons.len();
        let held = || replicas.iter().filter(|shard| !shard.raft.is_freed());
        let hosted = held().count() + failed;
        let recovers = |shard: &&Replica| shard.raft.voting_status() != Some(VotingStatus::Member);
        let refuses = |shard: &Replica| snapshots.installer.refusal(shard.id).is_some();
        let halts = |shard: &&Replica| shard.out_of_service().is_some() || refuses(shard);
        let halted = replicas.iter().filter(halts).count();
        counters.snapshot_oldest_ms = self.maintenance.oldest_snapshot_ms(hosted).unwrap_or(0);
        counters.disk_bytes = self.storage.wal().disk_bytes() + snapshots.store.disk_bytes();
        counters.snapshots_now = snapshots.scheduler.count() as u64;
        counters.snapshot_bytes_received = snapshots.installer.bytes();
        counters.shards_returning = held().filter(recovers).count() as u64;
        counters.shards_halted = (halted + failed) as u64;
    }

    fn shard_states(
        &self,
        now: Duration,
        config: &CoreConfig,
        replicas: &mut ReplicaSet<E>,
        snapshots: &mut Snapshots<E>,
    ) -> ShardStates {
        // Keep all data of a shard whose state machine rejects its snapshot.
        let failed = &replicas.failed;
        let state =
            |id| ShardState { given_up: !failed.refused.contains(id), ..ShardState::default() };
        let failed: Vec<_> = failed.reasons.keys().map(|id| (*id, state(id))).collect();
        let (index, maintenance) = (self.storage.index(), &self.maintenance);
        let started = replicas.iter_mut().map(|shard| {
            (shard.id, snapshots.shard_state(shard, index, maintenance, &config.tiers, now))
        });
        started.chain(failed).collect()
    }

    /// Rewrites a shard's records from the oldest segment to the end of the log.
    fn rewrite(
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
                self.maintenance.note_progress();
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
            // The range is fully rewritten or no longer in the log. If any part remains, the
            // compactor requests it again.
            self.maintenance.end_rewrite();
            self.maintenance.note_progress();
        }
    }

    /// Appends the entries that were read for a rewrite.
    pub(crate) fn rewrite_entries(&mut self, shard: ShardId, runs: Runs) {
        if !self.maintenance.rewrote(shard, runs.last().map(EntryRun::last)) {
            return;
        }
        if self.failed {
            return self.abandon_rewrite();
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
            return self.abandon_rewrite(); // the compactor will request it again
        }
        self.rewrite_next();
    }

    /// Abandons the current rewrite, whose entries cannot be read or cannot be written now, and
    /// starts the next.
    pub(crate) fn abandon_rewrite(&mut self) {
        self.maintenance.end_rewrite();
        self.rewrite_next();
    }
}
