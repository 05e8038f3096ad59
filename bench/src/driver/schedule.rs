//! [`Schedule`]: the times at which the requests of a load are due.

use super::plan::{Nanos, Plan, nanos};

/// In a closed loop, a request is due whenever the sender has room for it. In an open loop,
/// requests are due at even intervals, whether or not earlier ones have been answered.
#[derive(Debug)]
pub struct Schedule {
    first: Nanos,
    /// Nanoseconds between two requests of an open loop.
    step: Option<f64>,
    /// Number of requests that have been sent or dropped.
    taken: u64,
    /// Number of requests that may still be measured.
    quota: u64,
    /// The start of the measurement.
    pub from: Nanos,
    /// The end of the measurement. No request is due from then on.
    pub to: Nanos,
}

impl Schedule {
    /// Creates the schedule of a sender whose requests are batches of `commands`.
    pub fn new(plan: &Plan, commands: u64) -> Self {
        Self {
            first: nanos(plan.delay),
            step: plan.rate.map(|rate| 1e9 * commands as f64 / rate),
            taken: 0,
            quota: plan.requests.map_or(u64::MAX, |requests| requests.div_ceil(commands)),
            from: nanos(plan.warmup),
            to: nanos(plan.warmup + plan.duration),
        }
    }

    /// Returns true if requests are due at a set rate, regardless of the answers.
    pub fn is_open_loop(&self) -> bool {
        self.step.is_some()
    }

    /// Returns false once the plan's number of requests has been taken.
    pub fn has_quota(&self) -> bool {
        self.quota > 0
    }

    /// Returns the time at which request `number` is due, or `None` in a closed loop.
    #[inline]
    pub fn due(&self, number: u64) -> Option<Nanos> {
        self.step.map(|step| self.first.saturating_add((number as f64 * step).round() as u64))
    }

    /// Returns the time at which the next request is due, or `None` if none is left.
    #[inline]
    pub fn next(&self, now: Nanos) -> Option<Nanos> {
        let due = self.due(self.taken).unwrap_or(now);
        (due < self.to && self.has_quota()).then_some(due)
    }

    /// Like [`Schedule::next`], but only if the request is due already.
    #[inline]
    pub fn peek(&self, now: Nanos) -> Option<Nanos> {
        self.next(now).filter(|&due| due <= now)
    }

    /// Like [`Schedule::peek`], and moves on to the next request.
    #[inline]
    pub fn take(&mut self, now: Nanos) -> Option<Nanos> {
        let due = self.peek(now)?;
        self.taken += 1;
        self.quota -= u64::from(due >= self.from);
        Some(due)
    }

    /// Drops the requests of an open loop that were due before `time`. Returns their number, and
    /// the time at which the last of them was due.
    pub fn drop_before(&mut self, time: Nanos) -> Option<(u64, Nanos)> {
        let step = self.step.filter(|_| self.next(time).is_some_and(|due| due < time))?;
        let left_before = |time: Nanos| {
            let all = (time.min(self.to).saturating_sub(self.first) as f64 / step).ceil();
            (all as u64).saturating_sub(self.taken)
        };
        let warmup = left_before(time.min(self.from));
        let measured = (left_before(time) - warmup).min(self.quota);
        self.quota -= measured;
        self.taken += warmup + measured;
        Some((warmup + measured, self.due(self.taken.checked_sub(1)?)?))
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn late_requests_keep_their_due_time_until_they_are_dropped() {
        let mut schedule = Schedule::new(&Plan { rate: Some(4e6), ..Plan::unlimited(1) }, 1);
        assert_eq!([0, 240].map(|now| schedule.take(now)), [Some(0), None]);
        assert_eq!((schedule.peek(900), schedule.drop_before(200)), (Some(250), None));
        assert_eq!(schedule.drop_before(800), Some((3, 750)));
        schedule.to = 1100;
        assert_eq!((schedule.drop_before(5000), schedule.next(5000)), (Some((1, 1000)), None));
    }

    #[test]
    fn parts_take_turns_and_share_the_requests_after_the_warm_up() {
        let (rate, warmup) = (Some(1e8), Duration::from_nanos(20));
        let plan = Plan { rate, warmup, requests: Some(3), ..Plan::unlimited(2) };
        let times = [0, 1].map(|index| {
            let mut schedule = Schedule::new(&plan.part(index, 2), 1);
            Vec::from_iter(std::iter::from_fn(|| schedule.take(1000)))
        });
        assert_eq!(times, [vec![0, 20, 40], vec![10, 30]]);
    }
}
