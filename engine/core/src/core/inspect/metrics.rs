//! Times the commits and flushes of a core, once per batch.

use std::collections::VecDeque;
use std::time::Duration;

use coracle_base::LogIndex;
use coracle_raft::Role;
use coracle_wal::Lsn;

use crate::intake::metrics::Histogram;
use crate::intake::trace::Tracer;
use crate::limits::{COLLECTING_GROUPS_MIN, TIMED_BATCHES_MAX};
use crate::replica::{Replica, Timing};

#[derive(Debug, Default)]
pub(crate) struct Meter {
    /// The number of [timings](Replica::timings) in all replicas.
    timed: usize,
    /// The number of proposals that they cover.
    in_flight: u64,
    busy_until: Duration,
    /// The end of the log after each turn that appended, and the time of that turn.
    appended: VecDeque<(Lsn, Duration)>,
    pub(crate) commit: Histogram,
    pub(crate) flush: Histogram,
    pub(crate) apply: Histogram,
    pub(crate) turn: Histogram,
    pub(crate) elections_won: u64,
}

impl Meter {
    /// Records that `count` proposals were appended to a replica's log.
    #[inline]
    pub(crate) fn proposed(&mut self, replica: &mut Replica, count: u64, now: Duration) {
        replica.machine().load().add(count, Duration::ZERO, now);
        if count > 0 && self.timed < TIMED_BATCHES_MAX {
            let (last, began_ns) = (replica.raft.last_index(), now.as_nanos() as u64);
            replica.timings.push(Timing { last, began_ns, count });
            self.timed += 1;
            self.in_flight += count;
        }
    }

    /// Forgets a replica that is dropped.
    pub(crate) fn forget(&mut self, replica: &Replica) {
        self.timed -= replica.timings.len();
        self.in_flight -= replica.timings.iter().map(|timing| timing.count).sum::<u64>();
    }

    /// Returns true if so many batches are waiting to commit that small proposals should be held
    /// back and appended together.
    pub(crate) fn is_collecting(&self) -> bool {
        self.timed >= COLLECTING_GROUPS_MIN
    }

    /// Begins the visits of a turn.
    pub(crate) fn note_turn(&mut self, now: Duration, heartbeat_interval: Duration) {
        if self.is_collecting() {
            self.busy_until = now + heartbeat_interval;
        }
    }

    /// Returns true if the core has been [collecting](Self::is_collecting) within the last heartbeat interval.
    /// Load comes in bursts, so a moment without any says little.
    pub(crate) fn is_busy(&self, now: Duration) -> bool {
        now < self.busy_until
    }

    /// Returns the number of timed proposals that are not applied yet.
    pub(crate) fn proposals_in_flight(&self) -> u64 {
        self.in_flight
    }

    /// Records the latency of the proposals that a replica has applied. Discards the timings if it
    /// has lost leadership.
    #[inline]
    pub(crate) fn applied(&mut self, replica: &mut Replica, now: Duration, tracer: &Tracer) {
        if replica.timings.is_empty() {
            return;
        }
        let leads = replica.raft.role() == Role::Leader && replica.halted().is_none();
        let last = if leads { replica.applied() } else { LogIndex(u64::MAX) };
        let ended = replica.timings.iter().take_while(|timing| timing.last <= last).count();
        for &Timing { began_ns, count, .. } in &replica.timings[..ended] {
            self.timed -= 1;
            self.in_flight -= count;
            if leads {
                let began = Duration::from_nanos(began_ns);
                self.commit.record(now.saturating_sub(began), count);
                tracer.record("commit", Some(replica.id), began, now);
            }
        }
        if ended > 0 {
            replica.timings.copy_within(ended.., 0);
            replica.timings.truncate(replica.timings.len() - ended);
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
