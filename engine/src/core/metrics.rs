//! Times the commits and flushes of a core, once per batch, and collects its [`CoreMetrics`].

use std::collections::VecDeque;
use std::time::Duration;

use coracle_wal::Lsn;

use crate::LogIndex;
use crate::ShardId;
use crate::client::metrics::{CoreMetrics, Histogram, ShardMetrics};
use crate::client::trace::Tracer;
use crate::core::Core;
use crate::env::Env;
use crate::limits::TIMED_BATCHES_MAX;
use crate::prefetch::{Depth, prefetch_ends};
use crate::raft::Role;
use crate::replica::Replica;
use crate::shard_map::ShardMap;

#[derive(Debug, Default)]
pub(crate) struct Meter {
    /// For each turn's proposals: the last index, the start time and the count.
    proposed: ShardMap<VecDeque<(LogIndex, Duration, u64)>>,
    /// The number of batches in `proposed`.
    timed: usize,
    /// The end of the log after each turn that appended, and the time of that turn.
    appended: VecDeque<(Lsn, Duration)>,
    commit: Histogram,
    flush: Histogram,
    pub(crate) apply: Histogram,
    pub(crate) elections_won: u64,
}

impl Meter {
    /// Records that `count` proposals were appended to a replica's log.
    pub(crate) fn proposed(&mut self, replica: &Replica, count: u64, now: Duration) {
        if count > 0 && self.timed < TIMED_BATCHES_MAX {
            let batches = self.proposed.slot(replica.id).get_or_insert_default();
            batches.push_back((replica.raft.last_index(), now, count));
            self.timed += 1;
        }
    }

    /// Returns the number of turns, over all shards, whose proposals are not applied yet.
    pub(crate) fn groups_in_flight(&self) -> usize {
        self.timed
    }

    pub(crate) fn prefetch(&self, shard: ShardId, depth: Depth) {
        match depth {
            Depth::Slot => self.proposed.prefetch(shard),
            Depth::OnePointer => self.proposed.get(shard).into_iter().for_each(prefetch_ends),
            Depth::TwoPointers => {}
        }
    }

    /// Records the latency of the proposals that a replica has applied. Discards the timings if it
    /// has lost leadership.
    pub(crate) fn applied(&mut self, replica: &Replica, now: Duration, tracer: &Tracer) {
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
    pub(crate) fn logged(&mut self, appended: Lsn, durable: Lsn, now: Duration, tracer: &Tracer) {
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

impl<E: Env> Core<E> {
    pub(crate) fn metrics(&self, with_sizes: bool) -> CoreMetrics {
        let (meter, queues) = (&self.meter, self.look(None).queues);
        let now = self.env.now();
        let runs_here = |replica: &&Replica| {
            replica.halted().is_none() && replica.raft.configuration().is_member(self.config.node)
        };
        let of_shard = |replica: &Replica| {
            let (shard, (term, leader)) = (replica.id, replica.leadership());
            let runs = || {
                self.storage.index().shard(shard).into_iter().flat_map(|index| index.runs.iter())
            };
            let snapshot = || self.snapshots.store.newest(shard).map_or(0, |newest| newest.bytes);
            ShardMetrics {
                shard,
                term,
                leader,
                unapplied: replica.raft.last_index().0.saturating_sub(replica.applied().0),
                is_caught_up: replica.is_caught_up(now),
                log_bytes: with_sizes.then(|| runs().map(|run| run.live_bytes()).sum()),
                snapshot_bytes: with_sizes.then(snapshot),
            }
        };
        CoreMetrics {
            core: self.config.core,
            counters: self.counters,
            commit: meter.commit,
            flush: meter.flush,
            apply: meter.apply,
            request: *self.commands.request_latency.borrow(),
            elections_won: meter.elections_won,
            proposals_in_flight: meter
                .proposed
                .iter()
                .flat_map(|(_, batches)| batches)
                .map(|(.., count)| count)
                .sum(),
            requests_queued: (queues.requests + queues.letters) as u64,
            log_backlog_bytes: queues.backlog_bytes as u64,
            peer_backlog_bytes: self.connections.values().map(|peer| peer.buffered() as u64).sum(),
            disk_limit_bytes: self.disk_share.disk_bytes_max(),
            disk_is_full: self.is_log_full() || self.maintenance.refuses(),
            disk_is_stalled: self.stall.is_stalled(),
            log_has_failed: self.failed,
            failed_links: self.leader_hints.failed_links(),
            shards: self.shards.iter().filter(runs_here).map(of_shard).collect(),
        }
    }
}
