//! The times at which the requests of an open loop are due.

use std::time::{Duration, Instant};

use super::wait::PARK_MAX;

/// The kind of error for commands that were dropped because they were too late.
pub const NOT_SENT: &str = "not sent in time";

/// Requests that are due at even intervals, whether or not earlier ones have been answered.
#[derive(Debug)]
pub struct Schedule {
    start: Instant,
    per_second: f64,
    /// How late a request may be sent.
    delay_max: Duration,
    /// Number of requests that have been sent or dropped.
    taken: u64,
    /// Number of requests in all. Unlimited until the schedule is closed.
    total: u64,
}

impl Schedule {
    /// Creates a schedule whose first request is due at `start`. A request is sent only in the
    /// first half of its `timeout`, so that the cluster has time to answer it.
    pub fn new(start: Instant, per_second: f64, timeout: Duration) -> Self {
        Self { start, per_second, delay_max: timeout / 2, taken: 0, total: u64::MAX }
    }

    fn due(&self, number: u64) -> Instant {
        self.start + Duration::from_secs_f64(number as f64 / self.per_second)
    }

    /// Returns the number of requests that are due before `time`.
    fn count_before(&self, time: Instant) -> u64 {
        let seconds = time.saturating_duration_since(self.start).as_secs_f64();
        ((seconds * self.per_second).ceil() as u64).min(self.total)
    }

    /// Returns the time at which the next request was due, if that is not after `now`.
    pub fn peek(&self, now: Instant) -> Option<Instant> {
        Some(self.due(self.taken)).filter(|&due| due <= now && !self.is_done())
    }

    /// Moves on to the next request.
    pub fn advance(&mut self) {
        self.taken += 1;
    }

    /// Drops the requests that are too late to be sent. Returns their number and the time at which
    /// the last of them was due.
    pub fn drop_late(&mut self, now: Instant) -> Option<(u64, Instant)> {
        self.drop_before(now.checked_sub(self.delay_max)?)
    }

    /// Like [`Schedule::drop_late`], for all requests that were due before `time`.
    pub fn drop_before(&mut self, time: Instant) -> Option<(u64, Instant)> {
        let late = self.count_before(time).checked_sub(self.taken).filter(|&late| late > 0)?;
        self.taken += late;
        Some((late, self.due(self.taken - 1)))
    }

    /// Ends the schedule with the requests that are due before `now`.
    pub fn close(&mut self, now: Instant) {
        self.total = self.count_before(now);
    }

    /// Returns true if the schedule is closed and has no requests left.
    pub fn is_done(&self) -> bool {
        self.taken >= self.total
    }

    /// Returns how long the sender may sleep. If a request is overdue, the sender is waiting for an
    /// answer, which wakes it.
    pub fn sleep(&self, checked_at: Instant) -> Duration {
        let due = self.due(self.taken);
        if due <= checked_at || self.is_done() {
            return PARK_MAX;
        }
        due.saturating_duration_since(Instant::now()).min(PARK_MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn late_requests_keep_their_due_time_until_they_are_dropped() {
        let start = Instant::now();
        let at = |ms| start + Duration::from_millis(ms);
        let mut schedule = Schedule::new(start, 4.0, Duration::from_secs(2));
        schedule.advance();
        assert_eq!((schedule.peek(at(240)), schedule.peek(at(900))), (None, Some(at(250))));
        assert_eq!(schedule.drop_late(at(1200)), None);
        assert_eq!(schedule.drop_late(at(1800)), Some((3, at(750))));
        schedule.close(at(1100));
        assert_eq!(schedule.peek(at(5000)), Some(at(1000)));
        assert_eq!(schedule.drop_late(at(5000)), Some((1, at(1000))));
        assert!(schedule.is_done() && schedule.peek(at(5000)).is_none());
    }
}
