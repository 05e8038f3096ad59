//! Times the commits and flushes of a core, once per batch.

use std::collections::VecDeque;
use std::time::Duration;

use coracle_wal::Lsn;

use crate::client::metrics::Histogram;
use crate::client::trace::Tracer;
use crate::limits::{COLLECTING_GROUPS_MIN, TIMED_BATCHES_MAX};
use crate::prefetch::{Depth, prefetch_ends};
use crate::raft::Role;
use crate::replica::Replica;
use crate::shard_map::ShardMap;
use crate::{LogIndex, ShardId};

#[derive(Debug, Default)]
pub(super) struct Meter {
    /// For each turn's proposals: the last index, the start time and the count.
    proposed: ShardMap<VecDeque<(LogIndex, Duration, u64)>>,
    /// The number of batches in `proposed`.
    timed: usize,
    /// The end of the log after each turn that appended, and the time of that turn.
    appended: VecDeque<(Lsn, Duration)>,
    pub(super) commit: Histogram,
    pub(super) flush: Histogram,
    pub(super) apply: Histogram,
    pub(super) turn: Histogram,
    pub(super) elections_won: u64,
}

impl Meter {
    /// Records that `count` proposals were appended to a replica's log.
    pub(super) fn proposed(&mut self, replica: &Replica, count: u64, now: Duration) {
        if count > 0 && self.timed < TIMED_BATCHES_MAX {
            let batches = self.proposed.slot(replica.id).get_or_insert_default();
            batches.push_back((replica.raft.last_index(), now, count));
            self.timed += 1;
        }
    }

    /// Forgets a replica that is dropped.
    pub(super) fn forget(&mut self, shard: ShardId) {
        self.timed -= self.proposed.remove(shard).map_or(0, |batches| batches.len());
    }

    /// Returns true if so many batches are waiting to commit that small proposals should be held
    /// back and appended together.
    pub(super) fn is_collecting(&self) -> bool {
        self.timed >= COLLECTING_GROUPS_MIN
    }

    /// Returns the number of timed proposals that are not applied yet.
    pub(super) fn proposals_in_flight(&self) -> u64 {
        self.proposed.iter().flat_map(|(_, batches)| batches).map(|(.., count)| count).sum()
    }

    pub(super) fn prefetch(&self, shard: ShardId, depth: Depth) {
        match depth {
            Depth::Slot => self.proposed.prefetch(shard),
            Depth::OnePointer => self.proposed.get(shard).into_iter().for_each(prefetch_ends),
            Depth::TwoPointers => {}
        }
    }

    /// Records the latency of the proposals that a replica has applied. Discards the timings if it
    /// has lost leadership.
    pub(super) fn applied(&mut self, replica: &Replica, now: Duration, tracer: &Tracer) {
        let Some(batches) = self.proposed.get_mut(replica.id) else { return };
        let leads = replica.raft.role() == Role::Leader && replica.halted().is_none();
        let last = if leads { replica.applied() } else { LogIndex(u64::MAX) };
        while let Some(&(_, since, count)) = batches.front().filter(|(index, ..)| *index <= last) {
            batches.pop_front();
            self.timed -= 1;
            if leads {
                self.commit.record(now.saturating_sub(since), count);
                tracer.record("commit", Some(replica.id), since, now);
            }
        }
        if !replica.ticking {
            batches.shrink_to_fit();
        }
    }

    /// Records the log's appended and durable positions after a turn.
    pub(super) fn logged(&mut self, appended: Lsn, durable: Lsn, now: Duration, tracer: &Tracer) {
        while let Some(&(_, since)) = self.appended.front().filter(|(end, _)| *end <= durable) {
            self.flush.record(now.saturating_sub(since), 1);
            tracer.record("flush", None, since, now);
            self.appended.pop_front();
        }
        let timed = self.appended.back().map_or(durable, |(end, _)| *end);
        if appended > timed && self.appended.len() < TIMED_BATCHES_MAX {
            self.appended.push_back((appended, now));
        }
    }
}
