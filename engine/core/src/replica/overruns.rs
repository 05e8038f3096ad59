//! [`Overruns`]: gives each shard its share of a turn, and makes up for calls that take longer.
//!
//! A call cannot be interrupted, and a write needs several turns. With a slow call in each, every write
//! on the core would be several times as slow. A shard that has overrun therefore gets no calls for a
//! while, so that all such shards together have half of the core, in equal parts. The pause ends early
//! if the other shards have nothing to do. Raft's messages are served throughout.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use coracle_base::ShardId;
use coracle_wal::sometimes;

use super::Replica;
use crate::limits::{
    APPLY_TURN_MAX, LONG_CALL, LONG_CALL_WARNING_INTERVAL, OTHERS_IDLE_TIME, OVERRUN_MAX,
    OVERRUN_PAUSE_MAX, SHARED_CORE_TIME, SHARED_TURN_MAX,
};

#[derive(Default)]
pub(crate) struct Overruns {
    /// The end of each shard's pause.
    pauses: BTreeMap<ShardId, Duration>,
    /// The paused shards that have work, and need a visit then.
    waiting: BTreeSet<ShardId>,
    /// When all pauses end, unless other shards get more work.
    others_until: Duration,
    /// The end of the last wait that [`Overruns::take_wakeup`] has returned.
    wakeup: Duration,
    /// When the next long call may be reported.
    warns_at: Duration,
    /// The shard that has had the last call.
    last_called: Option<ShardId>,
    shared_until: Duration,
}

impl Overruns {
    #[inline]
    pub(crate) fn is_empty(&self) -> bool {
        self.pauses.is_empty()
    }

    /// Returns the time for the calls of each shard, in a turn that visits `shards`.
    #[inline]
    pub(crate) fn share(&self, shards: usize, now: Duration) -> Duration {
        let share = APPLY_TURN_MAX / u32::try_from(shards).unwrap_or(u32::MAX).max(1);
        if now < self.shared_until { share.min(SHARED_TURN_MAX) } else { share }
    }

    #[inline]
    fn note_call(&mut self, shard: ShardId, now: Duration) {
        if self.last_called.replace(shard).is_some_and(|last| last != shard) {
            self.shared_until = now + SHARED_CORE_TIME;
        }
    }

    /// Records the shards that a turn visits.
    pub(crate) fn note_turn(&mut self, mut shards: impl Iterator<Item = ShardId>, now: Duration) {
        if shards.any(|shard| !self.pauses.contains_key(&shard)) {
            self.others_until = now + OTHERS_IDLE_TIME;
        }
    }

    fn charge(&mut self, shard: ShardId, spent: Duration, now: Duration) {
        self.pauses.insert(shard, now);
        let parts = u32::try_from(2 * self.pauses.len() - 1).unwrap_or(u32::MAX);
        self.pauses.insert(shard, now + spent.saturating_mul(parts).min(OVERRUN_PAUSE_MAX));
        // The work of the others has waited meanwhile.
        if self.others_until > now.saturating_sub(spent) {
            self.others_until = now + OTHERS_IDLE_TIME;
        }
    }

    /// Returns true if `shard` may call its machine now, and otherwise queues it.
    fn admit(&mut self, shard: ShardId, now: Duration) -> bool {
        let waits = self.pauses.get(&shard).is_some_and(|end| now < self.others_until.min(*end));
        if waits {
            sometimes!(overrun_paused);
            self.waiting.insert(shard);
        }
        !waits
    }

    /// Removes the shards whose wait is over.
    pub(crate) fn take_due(&mut self, now: Duration) -> Vec<ShardId> {
        let Self { pauses, waiting, others_until, .. } = self;
        pauses.retain(|_, end| now < *end);
        waiting.extract_if(.., |it| now >= *others_until || !pauses.contains_key(it)).collect()
    }

    /// Returns the time until the next wait is over, unless an earlier result covers that.
    pub(crate) fn take_wakeup(&mut self, now: Duration) -> Option<Duration> {
        let end = self.waiting.iter().filter_map(|shard| self.pauses.get(shard)).min()?;
        let end = self.others_until.min(*end);
        (now >= self.wakeup || end < self.wakeup).then(|| {
            self.wakeup = end;
            end.saturating_sub(now)
        })
    }
}

impl Replica {
    /// Records that the state machine has run from `began` until `now`, and was allowed `share`.
    #[inline]
    pub(crate) fn charge(&self, began: Duration, now: Duration, share: Duration) {
        let spent = now.saturating_sub(began);
        self.machine.load().add(0, spent, now);
        self.scratch.overruns.borrow_mut().note_call(self.id, now);
        if spent > share + OVERRUN_MAX && self.durable.is_none() {
            self.note_overrun(spent, now);
        }
    }

    #[cold]
    fn note_overrun(&self, spent: Duration, now: Duration) {
        let overruns = &mut *self.scratch.overruns.borrow_mut();
        overruns.charge(self.id, spent, now);
        if spent >= LONG_CALL && now >= overruns.warns_at {
            overruns.warns_at = now + LONG_CALL_WARNING_INTERVAL;
            coracle_wal::log_warn!(
                shard = %self.id,
                "this state machine has held its core for {spent:.0?}, and all other shards there \
                 have waited: split long commands and queries, or keep this kind on disk"
            );
        }
    }

    #[inline]
    pub(crate) fn has_overrun(&self) -> bool {
        self.scratch.overruns.borrow().pauses.contains_key(&self.id)
    }

    /// Returns true if the state machine may be called. Otherwise the replica gets a visit once it may.
    #[inline]
    pub(super) fn has_turn(&self, now: Duration) -> bool {
        let overruns = &mut *self.scratch.overruns.borrow_mut();
        overruns.is_empty() || overruns.admit(self.id, now)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the milliseconds out of 6,000 that each shard gets, if its calls take these.
    fn time_of<const N: usize>(calls_ms: [u64; N], others_have_work: bool) -> [u64; N] {
        let (mut overruns, ms) = (Overruns::default(), Duration::from_millis);
        let (mut now, mut times) = (0, [0; N]);
        while now < 6000 {
            let before = now;
            overruns.note_turn(others_have_work.then_some(ShardId(99)).into_iter(), ms(now));
            for (at, call_ms) in calls_ms.into_iter().enumerate() {
                if overruns.admit(ShardId(at as u32), ms(now)) {
                    (now, times[at]) = (now + call_ms, times[at] + call_ms);
                    overruns.charge(ShardId(at as u32), ms(call_ms), ms(now));
                }
            }
            now = now.max(before + 1);
        }
        times
    }

    #[test]
    fn slow_shards_share_half_of_a_busy_core_and_all_of_an_idle_one() {
        assert_eq!([false, true].map(|is_busy| time_of([10], is_busy)), [[6000], [3000]]);
        let times = time_of([10, 50], true);
        assert!(times.iter().all(|time| (1200..1700).contains(time)), "{times:?}");
    }

    #[test]
    fn turns_are_shorter_while_several_shards_are_in_use() {
        let (mut overruns, now) = (Overruns::default(), Duration::from_secs(1));
        let shares = [1, 1, 2].map(|shard| {
            overruns.note_call(ShardId(shard), now);
            overruns.share(1, now)
        });
        assert_eq!(shares, [APPLY_TURN_MAX, APPLY_TURN_MAX, SHARED_TURN_MAX]);
        assert_eq!(overruns.share(1, now + SHARED_CORE_TIME), APPLY_TURN_MAX);
    }

    #[test]
    fn a_waiting_shard_is_woken_when_the_others_have_finished() {
        let (mut overruns, shard, now) = (Overruns::default(), ShardId(1), Duration::from_secs(1));
        overruns.charge(shard, Duration::from_millis(500), now);
        overruns.note_turn([shard, ShardId(2)].into_iter(), now);
        assert!(!overruns.admit(shard, now) && overruns.take_due(now).is_empty());
        assert_eq!([(); 2].map(|()| overruns.take_wakeup(now)), [Some(OTHERS_IDLE_TIME), None]);
        assert_eq!(overruns.take_due(now + OTHERS_IDLE_TIME), [shard]);
    }
}
