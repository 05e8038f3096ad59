//! [`QuickSync`]: chooses the faster way to make a small write durable on a device without FUA.
//!
//! A write with `RWF_DSYNC` wakes fewer threads than a write with a linked flush. But the kernel
//! finishes it on the CPU that took the disk's interrupt, and if that CPU is busy, this can take
//! milliseconds. If such writes are slow more often than linked ones were, they pause for a while.
//! Both ways are durable.

use std::time::Duration;

use super::operation::Durable;

/// Larger writes come from a busy core, and would gain little.
pub(super) const QUICK_BYTES_MAX: usize = 16 << 10;

/// How many writes use the linked flush at the start, and in a later pause.
const FIRST_PAUSE: u32 = 64;
const PAUSE: u32 = 2048;

/// A write is slow if it takes this much longer than two of the fastest linked ones.
const SLOW_MARGIN: Duration = Duration::from_micros(500);

/// How many of [`PAUSE`] writes may be slow, even if no linked one was.
const SLOW_MIN: u32 = 8;

#[derive(Clone, Copy, Debug)]
pub(super) struct QuickSync {
    /// The writes that are left of the current pause.
    paused_for: u32,
    /// The fastest write of the last pause, and the number of slow ones.
    linked: Duration,
    linked_slow: u32,
    /// The slow writes beyond the allowed share, multiplied by [`PAUSE`].
    excess: u32,
}

impl QuickSync {
    /// Starts with a short pause, which measures the linked flush.
    pub(super) fn new() -> Self {
        Self::paused(FIRST_PAUSE)
    }

    fn paused(paused_for: u32) -> Self {
        Self { paused_for, linked: Duration::MAX, linked_slow: 0, excess: 0 }
    }

    /// Returns the way for the next small write.
    pub(super) fn choose(self) -> Durable {
        if self.paused_for > 0 { Durable::ThenSync } else { Durable::Dsync }
    }

    /// Returns the state after a small write that `took` so long.
    pub(super) fn after(mut self, way: Durable, took: Duration) -> Self {
        let slow = u32::from(took.saturating_sub(SLOW_MARGIN) / 2 > self.linked);
        if way != Durable::Dsync {
            self.paused_for = self.paused_for.saturating_sub(1);
            self.linked = self.linked.min(took);
            self.linked_slow += slow;
            return self;
        }
        let allowed = SLOW_MIN + self.linked_slow * 3 / 2;
        self.excess = (self.excess + slow * PAUSE).saturating_sub(allowed);
        if self.excess > allowed * PAUSE / 2 { Self::paused(PAUSE) } else { self }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns how many of 100,000 writes use `RWF_DSYNC`, and how many of those are slow, if every
    /// `nth` of them takes 4 ms, and so does every `linked_nth` of the others.
    fn count(nth: u32, linked_nth: u32) -> (u32, u32) {
        let (mut state, mut quick, mut linked) = (QuickSync::new(), 0, 0);
        for _ in 0..100_000 {
            let way = state.choose();
            let (count, nth) =
                if way == Durable::Dsync { (&mut quick, nth) } else { (&mut linked, linked_nth) };
            *count += 1;
            let micros = if *count % nth == 0 { 4000 } else { 150 };
            state = state.after(way, Duration::from_micros(micros));
        }
        (quick, quick / nth)
    }

    #[test]
    fn delays_that_are_rare_or_hit_both_ways_do_not_stop_the_quick_way() {
        assert!(count(300, u32::MAX).0 > 99_000);
        assert!(count(50, 50).0 > 95_000);
    }

    #[test]
    fn delays_of_the_quick_way_alone_stay_out_of_the_p99() {
        assert!((1..300).step_by(7).all(|nth| count(nth, u32::MAX).1 < 700));
    }
}
