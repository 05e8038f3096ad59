//! [`LogMaintenance`] schedules compaction decisions and holds the state needed between them. The
//! [`Compactor`] implements the policy; the event loop describes the log to it and carries out its
//! decisions.
//!
//! Entries to be rewritten are first read from disk if they are not in memory, one shard at a time.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use coracle_base::{LogIndex, ShardId};
use coracle_wal::Lsn;

use crate::limits::{
    SPARE_REMOVAL_PAUSE, UPKEEP_BUSY_SHARD_PAUSE, UPKEEP_PAUSE, UPKEEP_SEGMENT_PARTS,
    UPKEEP_SHARD_PAUSE,
};
use crate::log::{Action, Budget, Compactor, Pressure, Situation};

/// The log maintenance state of a core.
#[derive(Debug)]
pub(crate) struct LogMaintenance {
    compactor: Compactor,
    budget: Budget,
    /// The log's appended position, its durable position and the time, as of the last compaction
    /// decision.
    decided: (Lsn, Lsn, Option<Duration>),
    pressure: Pressure,
    /// Queued rewrites: the shard, the next entry to rewrite and the last one. The range at the
    /// front is being read.
    rewriting: VecDeque<(ShardId, LogIndex, LogIndex)>,
    /// The shards in `rewriting`.
    rewriting_shards: BTreeSet<ShardId>,
    /// Whether the next decision is likely to have work, so that it should follow soon.
    is_busy: bool,
    /// Whether work has finished since the last compaction decision, which may make the next one due.
    again: bool,
    /// Time at which each shard's newest snapshot became durable or was loaded, in Unix
    /// milliseconds.
    saved_ms: BTreeMap<ShardId, u64>,
    /// Earliest time at which the next spare segment may be removed.
    spare_goes_at: Duration,
    /// Size of the segments with records at the last compaction decision. `refused_at` is that size
    /// when writes started to be rejected, or `None` while they are accepted.
    log_bytes: u64,
    refused_at: Option<u64>,
    /// Size of the snapshots at that decision, including the next one.
    snapshot_bytes: u64,
    /// The space for both, including all reserves.
    disk_bytes_max: u64,
    /// Size of the states when writes started to be rejected, and now.
    state_bytes: Option<(u64, u64)>,
}

impl LogMaintenance {
    pub(crate) fn new(budget: Budget) -> Self {
        Self {
            compactor: Compactor::default(),
            budget,
            decided: (Lsn(0), Lsn(0), None),
            pressure: Pressure::Normal,
            rewriting: VecDeque::new(),
            rewriting_shards: BTreeSet::new(),
            is_busy: false,
            again: false,
            saved_ms: BTreeMap::new(),
            spare_goes_at: Duration::ZERO,
            log_bytes: 0,
            refused_at: None,
            snapshot_bytes: 0,
            disk_bytes_max: u64::MAX,
            state_bytes: None,
        }
    }

    /// Records the time at which a shard's newest snapshot became durable or was loaded.
    pub(crate) fn note_snapshot(&mut self, shard: ShardId, unix_ms: u64) {
        self.saved_ms.insert(shard, unix_ms);
        self.is_busy = true;
    }

    /// Records that a shard no longer has a snapshot.
    pub(crate) fn forget_snapshot(&mut self, shard: ShardId) {
        self.saved_ms.remove(&shard);
        self.is_busy = true;
    }

    /// Returns whether writes that grow the log must be rejected, except those that eventually free
    /// space.
    pub(crate) fn refuses(&self) -> bool {
        self.pressure == Pressure::Refuse
    }

    /// Returns whether space-freeing writes have grown the log by more than a segment since other
    /// writes started to be rejected. The rest of the disk budget's reserve is kept for the records
    /// that the core itself writes to free space.
    pub(crate) fn has_used_reserve(&self) -> bool {
        let segment = self.budget.segment_bytes;
        self.refused_at.is_some_and(|then| self.log_bytes > then.saturating_add(segment))
    }

    /// Returns whether more data would take the room that deletes need: the log has begun to use that
    /// reserve, or the states have grown by a segment, and the next snapshot no longer fits.
    pub(crate) fn is_cramped(&self) -> bool {
        let growth = self.state_bytes.map_or(0, |(then, now)| now.saturating_sub(then));
        // The estimate of the next snapshot may miss what timers have added. Counting that twice is safe.
        let needed = self.log_bytes.saturating_add(self.snapshot_bytes).saturating_add(growth);
        self.refused_at.is_some_and(|then| self.log_bytes > then)
            || growth > self.budget.segment_bytes && needed > self.disk_bytes_max
    }

    /// Records the size of the states, if writes are rejected. It leaves out the outboxes in
    /// memory, which shrink only if messages are accepted.
    pub(crate) fn note_states(&mut self, bytes: impl FnOnce() -> u64) {
        let now = self.refuses().then(bytes);
        self.state_bytes = now.map(|now| (self.state_bytes.map_or(now, |(then, _)| then), now));
    }

    /// Returns the disk pressure as of the last compaction decision.
    pub(crate) fn pressure(&self) -> Pressure {
        self.pressure
    }

    /// Returns the most recently set disk budget.
    pub(crate) fn budget(&self) -> Budget {
        self.budget
    }

    /// Updates the disk budget: see [`Budget::new`].
    ///
    /// If the disk has less space than configured, the log's preallocated segments serve as its
    /// reserve. One more segment is then kept free, so that the next snapshot fits even though the
    /// log grows until the next decision.
    pub(crate) fn bound(&mut self, disk_bytes_max: u64, is_short: bool, spares: usize) {
        let Budget { segment_bytes, snapshot_log_bytes, keep_log_bytes, .. } = self.budget;
        self.disk_bytes_max = if disk_bytes_max == 0 { u64::MAX } else { disk_bytes_max };
        let (max, spares) = match is_short {
            true => (disk_bytes_max.saturating_sub(segment_bytes), 0),
            false => (disk_bytes_max, spares),
        };
        self.budget = Budget::new(max, segment_bytes, spares, snapshot_log_bytes, keep_log_bytes);
    }

    /// Returns whether a compaction decision is due before the next tick, because the log has grown
    /// a lot since the last decision or the work of that decision has finished.
    pub(crate) fn is_due_early(&self, appended: Lsn) -> bool {
        let grown = appended.0 - self.decided.0.0;
        let much = grown >= self.budget.segment_bytes / UPKEEP_SEGMENT_PARTS;
        much || (self.again && self.rewriting.is_empty())
    }

    /// Makes the next compaction decision due immediately.
    pub(crate) fn hurry(&mut self) {
        self.decided = (Lsn(0), Lsn(0), None);
    }

    /// Starts a compaction decision and returns whether the log is unchanged since the last one.
    /// Returns `None` if no decision is due. To bound the cost, the interval between decisions
    /// grows with the number of shards, idle or not; [`LogMaintenance::is_due_early`] detects
    /// urgent cases.
    pub(crate) fn begin(
        &mut self,
        (appended, durable): (Lsn, Lsn),
        shards: usize,
        now: Duration,
    ) -> Option<bool> {
        let (appended_then, durable_then, then) = self.decided;
        let idle = (appended, durable) == (appended_then, durable_then);
        let per_shard = if self.is_busy { UPKEEP_BUSY_SHARD_PAUSE } else { UPKEEP_SHARD_PAUSE };
        let pause = per_shard * u32::try_from(shards).unwrap_or(u32::MAX);
        let pause = if idle { pause.saturating_add(UPKEEP_PAUSE) } else { pause };
        if then.is_some_and(|then| now < then.saturating_add(pause)) {
            return None;
        }
        self.decided = (appended, durable, Some(now));
        self.again = false;
        Some(idle)
    }

    /// Returns whether a spare segment may be removed now. If so, delays the next removal.
    pub(crate) fn may_remove_spare(&mut self, now: Duration) -> bool {
        let may = now >= self.spare_goes_at;
        if may {
            self.spare_goes_at = now.saturating_add(SPARE_REMOVAL_PAUSE);
        }
        may
    }

    /// Returns the actions to perform, at a pressure level of at least `least`. If `has_room` is
    /// set, a full disk does not cause writes to be rejected.
    pub(crate) fn decide(
        &mut self,
        situation: &Situation<'_>,
        least: Pressure,
        has_room: bool,
    ) -> Vec<Action> {
        let decision = self.compactor.decide_under(situation, least);
        self.pressure = match decision.pressure {
            Pressure::Refuse if has_room => Pressure::Snapshot,
            pressure => pressure,
        };
        self.log_bytes = situation.segments.iter().map(|segment| segment.bytes).sum();
        self.snapshot_bytes =
            situation.snapshot_bytes.saturating_add(situation.next_snapshot_bytes);
        let refused_at = self.refused_at.unwrap_or(self.log_bytes).min(self.log_bytes);
        self.refused_at = self.refuses().then_some(refused_at);
        self.is_busy =
            !decision.actions.is_empty() || self.compactor.has_pending_trim() || self.refuses();
        decision.actions
    }

    /// Returns the time of the last snapshot of the shard that has gone longest without one.
    /// Returns `None` unless all `shards` have a snapshot.
    pub(crate) fn oldest_snapshot_ms(&self, shards: usize) -> Option<u64> {
        self.saved_ms.values().min().copied().filter(|_| self.saved_ms.len() >= shards)
    }

    /// Returns whether entries of a shard are being rewritten.
    pub(crate) fn is_rewriting(&self, shard: ShardId) -> bool {
        self.rewriting_shards.contains(&shard)
    }

    /// Queues entries of a shard for rewriting. Returns whether they are at the front of the queue
    /// and may be read now.
    pub(crate) fn rewrite(&mut self, shard: ShardId, first: LogIndex, last: LogIndex) -> bool {
        self.rewriting.push_back((shard, first, last));
        self.rewriting_shards.insert(shard);
        self.rewriting.len() == 1
    }

    /// Returns the entries to rewrite next.
    pub(crate) fn rewrites(&self) -> Option<(ShardId, LogIndex, LogIndex)> {
        self.rewriting.front().copied()
    }

    /// Advances the first queued rewrite, which must belong to `shard`, past the entry at index
    /// `read`, or to its end if `read` is `None`. Returns `false` if the queue is empty.
    pub(crate) fn rewrote(&mut self, shard: ShardId, read: Option<LogIndex>) -> bool {
        let Some((rewriting, next, last)) = self.rewriting.front_mut() else { return false };
        assert_eq!(*rewriting, shard, "entries are read in order");
        *next = read.unwrap_or(*last).next();
        true
    }

    /// Removes the finished rewrite from the front of the queue.
    pub(crate) fn end_rewrite(&mut self) {
        if let Some((shard, ..)) = self.rewriting.pop_front() {
            self.rewriting_shards.remove(&shard);
        }
    }

    /// Notes that work of the last decision has finished, which may make the next compaction decision due.
    pub(crate) fn note_progress(&mut self) {
        self.again = true;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::log::{Index, Segment, ShardStates};

    #[test]
    fn a_full_disk_is_cramped_before_deletes_lose_their_room() {
        const SEGMENT: u64 = 1 << 20;
        let mut maintenance = LogMaintenance::new(Budget::new(0, SEGMENT, 2, 0, 0));
        maintenance.bound(20 * SEGMENT, false, 2);
        let mut decide = |(segments, state, saved): (u64, u64, u64)| {
            let segment = |at| Segment { start: Lsn(at), end: Lsn(at + SEGMENT), bytes: SEGMENT };
            let situation = Situation {
                now: Duration::ZERO,
                budget: &maintenance.budget(),
                segments: &Vec::from_iter((0..segments).map(|it| segment(it * SEGMENT))),
                snapshot_bytes: saved * SEGMENT,
                next_snapshot_bytes: saved * SEGMENT,
                snapshots_max: 0,
                appended: Lsn(segments * SEGMENT),
                durable: Lsn(segments * SEGMENT),
                index: &Index::default(),
                shards: &ShardStates::from_iter([]),
            };
            maintenance.decide(&situation, Pressure::Normal, false);
            maintenance.note_states(|| state * SEGMENT);
            assert!(maintenance.refuses() && !maintenance.has_used_reserve());
            maintenance.is_cramped()
        };
        // The log takes another segment, and compaction frees it. Then an outbox outgrows the disk, and
        // the state does with and without a new snapshot.
        let sizes = [(1, 8, 8), (2, 8, 8), (1, 9, 9), (1, 8, 10), (1, 10, 10), (1, 12, 8)];
        assert_eq!(sizes.map(&mut decide), [false, true, false, false, true, true]);
    }
}
