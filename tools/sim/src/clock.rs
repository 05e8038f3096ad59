//! The clocks of a simulated machine: they run a little fast or slow, and the wall clock jumps.

use std::cell::Cell;
use std::time::Duration;

/// Initial wall clock time, in milliseconds since 1970. It is early enough that any use of the real
/// clock stands out.
pub(super) const UNIX_START_MS: u64 = 1_000_000_000_000;

const PPM: i128 = 1_000_000;

/// The clocks of one machine. They keep running across process restarts.
#[derive(Debug, Default)]
pub struct HostClock {
    /// Drift in parts per million. `since` holds the true and the local time at which the drift
    /// last changed.
    ppm: Cell<i32>,
    since: Cell<(Duration, Duration)>,
    wall_offset_ms: Cell<i64>,
}

impl HostClock {
    /// Returns the machine's monotonic time at the true time `now`.
    #[must_use]
    pub fn monotonic(&self, now: Duration) -> Duration {
        let (since, shown) = self.since.get();
        shown + scale(now.saturating_sub(since), PPM + i128::from(self.ppm.get()))
    }

    /// Returns the machine's wall clock at the true time `now`, in milliseconds since 1970.
    #[must_use]
    pub fn unix_ms(&self, now: Duration) -> u64 {
        let shown = UNIX_START_MS + self.monotonic(now).as_millis() as u64;
        shown.saturating_add_signed(self.wall_offset_ms.get())
    }

    /// Returns the true time that the machine's clock needs to advance by at least `shown`.
    #[must_use]
    pub fn truly(&self, shown: Duration) -> Duration {
        let rate = PPM + i128::from(self.ppm.get());
        // Round up, or a task that sleeps for the remaining time might never reach its deadline.
        let nanos = (shown.as_nanos() as i128 * PPM + rate - 1) / rate;
        Duration::from_nanos(u64::try_from(nanos).unwrap_or(u64::MAX))
    }

    /// Sets the drift from `now` on, in parts per million.
    pub fn set_rate(&self, now: Duration, ppm: i32) {
        self.since.set((now, self.monotonic(now)));
        self.ppm.set(ppm);
    }

    /// Sets the wall clock to the true time `now`.
    pub fn set_right(&self, now: Duration) {
        self.wall_offset_ms.set(now.as_millis() as i64 - self.monotonic(now).as_millis() as i64);
    }

    /// Moves the wall clock.
    pub fn jump(&self, ms: i64) {
        self.wall_offset_ms.set(self.wall_offset_ms.get().saturating_add(ms));
    }
}

fn scale(duration: Duration, by: i128) -> Duration {
    let nanos = duration.as_nanos() as i128 * by / PPM;
    Duration::from_nanos(u64::try_from(nanos).unwrap_or(0))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_monotonic_clock_never_jumps_when_its_rate_changes() {
        let clock = HostClock::default();
        let at = Duration::from_secs;
        clock.set_rate(at(10), 100_000);
        assert_eq!(clock.monotonic(at(10)), at(10));
        assert_eq!(clock.monotonic(at(20)), at(21));
        clock.set_rate(at(20), -100_000);
        assert_eq!(clock.monotonic(at(20)), at(21));
        assert_eq!(clock.monotonic(at(30)), at(30));
        assert_eq!(clock.truly(at(9)), at(10));
        clock.set_rate(at(30), 100_000);
        assert_eq!(clock.truly(Duration::from_nanos(1)), Duration::from_nanos(1));
    }

    #[test]
    fn the_wall_clock_jumps_both_ways() {
        let clock = HostClock::default();
        let before = clock.unix_ms(Duration::ZERO);
        clock.jump(-5000);
        assert_eq!(clock.unix_ms(Duration::from_secs(1)), before - 4000);
        clock.set_right(Duration::ZERO);
        assert_eq!(clock.unix_ms(Duration::ZERO), before);
    }
}
