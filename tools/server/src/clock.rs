//! The time that a core passes to its shards.
//!
//! Keys expire by their shard's log time, which is the largest timestamp in any entry. After a
//! leader whose clock was ahead, log time would stand still until the other clocks caught up, and
//! no key would expire. The leader of such a shard therefore advances from the log time, slightly
//! slower than real time, until its own clock catches up.

use std::cell::{Cell, RefCell};
use std::collections::HashMap;
use std::time::Duration;

use coracle::ShardId;

use super::limits::{CLOCK_JUMP_MIN_MS, LOG_TIME_AHEAD_MIN_MS};

/// A shard's log time (the largest timestamp in its log) that is ahead of this node's clock.
#[derive(Clone, Copy, Debug)]
struct Ahead {
    log_time_ms: u64,
    at: Duration,
}

impl Ahead {
    fn now_ms(self, now: Duration) -> u64 {
        let passed_ms = now.saturating_sub(self.at).as_millis() as u64;
        self.log_time_ms.saturating_add(passed_ms - passed_ms / 16)
    }
}

/// Clocks for the shards whose log time is ahead of the wall clock.
#[derive(Debug, Default)]
pub(super) struct Clocks {
    ahead: RefCell<HashMap<ShardId, Ahead>>,
    /// Whether `ahead` has any entries. It is usually empty, and this flag avoids the lookup.
    any: Cell<bool>,
    /// Wall clock and monotonic clock at the last check for a clock jump.
    compared: Cell<Option<(u64, Duration)>>,
    /// The time in the last entry that this core has proposed, by shard number.
    proposed_ms: RefCell<Vec<u64>>,
}

impl Clocks {
    /// Returns the time for entries and reads of `shard`, given the wall clock and the monotonic
    /// clock.
    pub(super) fn now_ms(&self, shard: ShardId, unix_ms: u64, now: Duration) -> u64 {
        if !self.any.get() {
            return unix_ms;
        }
        let ahead = self.ahead.borrow().get(&shard).copied();
        ahead.map_or(unix_ms, |ahead| ahead.now_ms(now).max(unix_ms))
    }

    /// Returns how many milliseconds the wall clock has jumped since the last call, if more than a
    /// second.
    pub(super) fn jump_ms(&self, unix_ms: u64, now: Duration) -> Option<i64> {
        let (then_ms, then) = self.compared.replace(Some((unix_ms, now)))?;
        let passed_ms = now.saturating_sub(then).as_millis() as i64;
        let jump_ms = unix_ms as i64 - then_ms as i64 - passed_ms;
        (jump_ms.unsigned_abs() > CLOCK_JUMP_MIN_MS).then_some(jump_ms)
    }

    /// Records an entry that advances the log time of `shard` to `now_ms`. Returns `false` if the
    /// previous one has done so already.
    pub(super) fn note_proposal(&self, shard: ShardId, now_ms: u64) -> bool {
        let (mut proposed_ms, at) = (self.proposed_ms.borrow_mut(), shard.0 as usize);
        if proposed_ms.len() <= at {
            proposed_ms.resize(at + 1, 0);
        }
        std::mem::replace(&mut proposed_ms[at], now_ms) < now_ms
    }

    /// Records the log time of a shard that this core leads.
    pub(super) fn note(&self, shard: ShardId, log_time_ms: u64, unix_ms: u64, now: Duration) {
        let mut ahead = self.ahead.borrow_mut();
        if log_time_ms <= unix_ms + LOG_TIME_AHEAD_MIN_MS {
            ahead.remove(&shard);
        } else if ahead.get(&shard).is_none_or(|known| known.now_ms(now) < log_time_ms) {
            ahead.insert(shard, Ahead { log_time_ms, at: now });
        }
        self.any.set(!ahead.is_empty());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_jump_of_the_wall_clock_is_noticed_and_slewing_is_not() {
        let (clocks, second) = (Clocks::default(), Duration::from_secs(1));
        assert_eq!(clocks.jump_ms(50_000, second), None);
        assert_eq!(clocks.jump_ms(51_083, 2 * second), None, "as chrony does");
        assert_eq!(clocks.jump_ms(3_652_083, 3 * second), Some(3_600_000));
        assert_eq!(clocks.jump_ms(53_083, 4 * second), Some(-3_600_000));
    }
}
