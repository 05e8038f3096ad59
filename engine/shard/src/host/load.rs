//! [`Load`]: the calls of one replica, and the time that its state machine takes.

use std::cell::Cell;
use std::time::Duration;

use crate::limits::LOAD_WINDOW;

/// A number of calls, and the time for which a state machine has run.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Work {
    pub calls: u64,
    pub busy_ns: u64,
}

/// The work of one replica. An idle one costs nothing, because windows end only when it is used.
#[derive(Debug, Default)]
pub struct Load {
    total: Cell<Work>,
    /// The totals at the start of the previous and of the current window.
    starts: Cell<[Work; 2]>,
    window_end_s: Cell<u64>,
}

impl Load {
    #[inline]
    pub fn add(&self, calls: u64, busy: Duration, now: Duration) {
        if now.as_secs() >= self.window_end_s.get() {
            self.begin_window(now.as_secs());
        }
        self.total.update(|total| Work {
            calls: total.calls + calls,
            busy_ns: total.busy_ns.wrapping_add(busy.as_nanos() as u64),
        });
    }

    #[cold]
    fn begin_window(&self, now_s: u64) {
        let start_s = now_s - now_s % LOAD_WINDOW.as_secs();
        let follows = self.window_end_s.replace(start_s + LOAD_WINDOW.as_secs()) == start_s;
        let total = self.total.get();
        self.starts.update(|[_, last]| [if follows { last } else { total }, total]);
    }

    pub fn total(&self) -> Work {
        self.total.get()
    }

    /// Returns the work per minute, on average over the current and the previous window.
    pub fn per_minute(&self, now: Duration) -> Work {
        self.add(0, Duration::ZERO, now);
        let began = Duration::from_secs(self.window_end_s.get()).saturating_sub(2 * LOAD_WINDOW);
        let time_ms = now.saturating_sub(began).as_millis().max(1);
        let rate =
            |to: u64, from: u64| (u128::from(to.wrapping_sub(from)) * 60_000 / time_ms) as u64;
        let (total, [start, _]) = (self.total.get(), self.starts.get());
        Work { calls: rate(total.calls, start.calls), busy_ns: rate(total.busy_ns, start.busy_ns) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rate_covers_the_last_two_windows() {
        let (load, seconds) = (Load::default(), Duration::from_secs);
        load.add(9000, Duration::ZERO, seconds(3));
        (100..145).for_each(|now| load.add(2, Duration::from_nanos(5), seconds(now)));
        assert_eq!(load.per_minute(seconds(145)), Work { calls: 120, busy_ns: 300 });
        assert_eq!(load.per_minute(seconds(150)).calls, 60);
        assert_eq!((load.per_minute(seconds(160)).calls, load.total().calls), (0, 9090));
    }
}
