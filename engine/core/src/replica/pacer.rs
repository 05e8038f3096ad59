//! [`Pacer`]: shares a core's time and memory between its clients and the upgrades of its replicas.
//!
//! A replica that may not go on leaves its id here, and the core visits it again once it may. A
//! quiescent replica gets no ticks, so it could not wait by itself.

use std::collections::BTreeSet;
use std::ops::Bound::{Excluded, Unbounded};
use std::time::Duration;

use coracle_base::{Permit, Permits, ShardId};

use crate::limits::{
    LONG_REHEARSALS_MAX, REHEARSALS_MAX, SWITCHES_MAX, UPGRADE_BUSY_TIME, UPGRADE_CREDIT_MAX,
    UPGRADE_PAUSE_MAX,
};

#[derive(Default)]
pub(crate) struct Pacer {
    /// When the next piece may start on a busy core.
    ready_at: Duration,
    /// The end of the last piece. Jobs that overlap are charged once.
    charged_until: Duration,
    busy_until: Duration,
    /// The number of applied steps, and the last count of all other work.
    steps: u64,
    other_work: u64,
    rehearsals: Permits<REHEARSALS_MAX>,
    pub(super) long_rehearsals: Permits<LONG_REHEARSALS_MAX>,
    pub(crate) switches: Permits<SWITCHES_MAX>,
    /// The number of switches of used shards that this core has appended.
    pub(super) switched: u64,
    /// The number of replicas whose rehearsal has begun to fail.
    pub(super) failed: u64,
    awaiting_time: BTreeSet<ShardId>,
    awaiting_permit: BTreeSet<ShardId>,
    /// The last of those that was due. They take turns, or retries could keep all permits.
    last_admitted: Option<ShardId>,
    alarms: BTreeSet<(Duration, ShardId)>,
    /// The last result of [`Pacer::take_wakeup`].
    wakeup: Duration,
}

impl Pacer {
    /// Records how many entries and queries the core has served in all.
    pub(crate) fn note_work(&mut self, total: u64, now: Duration) {
        let other_work = total.wrapping_sub(self.steps);
        if std::mem::replace(&mut self.other_work, other_work) != other_work {
            self.busy_until = now + UPGRADE_BUSY_TIME;
        }
    }

    pub(super) fn note_step(&mut self) {
        self.steps += 1;
    }

    /// Records the time that a piece has taken, whose kind gets one of this many `parts` of a busy core.
    pub(super) fn charge(&mut self, began: Duration, now: Duration, parts: u32) {
        let began = began.max(std::mem::replace(&mut self.charged_until, now));
        if began < self.busy_until {
            let from = self.ready_at.max(began.saturating_sub(UPGRADE_CREDIT_MAX));
            let ready_at = from + now.saturating_sub(began) * parts;
            self.ready_at = ready_at.min(now + UPGRADE_PAUSE_MAX);
        }
    }

    pub(crate) fn has_time(&self, now: Duration) -> bool {
        now >= self.ready_at.min(self.busy_until)
    }

    /// Returns true if `shard` may start a piece now, and otherwise queues it.
    pub(super) fn admit(&mut self, shard: ShardId, now: Duration) -> bool {
        let has_time = self.has_time(now);
        if !has_time {
            self.awaiting_time.insert(shard);
        }
        has_time
    }

    /// Returns the permit for a rehearsal, or queues `shard`.
    pub(super) fn admit_rehearsal(&mut self, shard: ShardId) -> Option<Permit> {
        let permit = self.rehearsals.try_take();
        if permit.is_none() {
            self.awaiting_permit.insert(shard);
        }
        permit
    }

    pub(super) fn set_alarm(&mut self, shard: ShardId, at: Duration) {
        self.alarms.insert((at, shard));
    }

    #[inline]
    pub(crate) fn has_waiting(&self) -> bool {
        !(self.awaiting_time.is_empty()
            && self.awaiting_permit.is_empty()
            && self.alarms.is_empty())
    }

    /// Removes a shard whose wait is over.
    pub(crate) fn next_due(&mut self, now: Duration) -> Option<ShardId> {
        if self.alarms.first().is_some_and(|(at, _)| *at <= now) {
            self.alarms.pop_first().map(|(_, shard)| shard)
        } else if self.rehearsals.has_room() && !self.awaiting_permit.is_empty() {
            let after = (self.last_admitted.map_or(Unbounded, Excluded), Unbounded);
            let next = self.awaiting_permit.range(after).chain(&self.awaiting_permit).next();
            self.last_admitted = next.copied();
            self.awaiting_permit.take(&self.last_admitted?)
        } else if self.has_time(now) {
            self.awaiting_time.pop_first()
        } else {
            None
        }
    }

    /// Returns the rest of the current pause, unless an earlier result has yet to pass.
    pub(crate) fn take_wakeup(&mut self, now: Duration) -> Option<Duration> {
        if self.has_time(now) || now < self.wakeup {
            return None;
        }
        self.wakeup = self.ready_at.min(self.busy_until);
        Some(self.wakeup - now)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the number of steps of a millisecond that run in three seconds.
    fn steps_beside(commands_per_ms: u64) -> u64 {
        let (mut pacer, ms) = (Pacer::default(), Duration::from_millis);
        for now in 0..3000 {
            pacer.note_work(pacer.steps + (now + 1) * commands_per_ms, ms(now));
            if pacer.admit(ShardId(0), ms(now)) {
                pacer.note_step();
                pacer.charge(ms(now), ms(now + 1), 3);
            }
        }
        pacer.steps
    }

    #[test]
    fn steps_get_a_whole_idle_core_and_a_third_of_a_busy_one() {
        assert_eq!([0, 1].map(steps_beside), [3000, 1000]);
    }

    #[test]
    fn a_rehearsal_that_ends_makes_room_for_the_next() {
        let mut pacer = Pacer::default();
        let mut permits: Vec<_> =
            (0..).map_while(|shard| pacer.admit_rehearsal(ShardId(shard))).collect();
        assert_eq!(pacer.next_due(Duration::ZERO), None);
        permits.pop();
        assert_eq!(pacer.next_due(Duration::ZERO), Some(ShardId(REHEARSALS_MAX as u32)));
    }
}
