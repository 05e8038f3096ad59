//! [`Meter`]: leads one sender through the warm-up, the measurement and the wait for the last
//! answers, and records its requests.

use std::mem::take;
use std::time::{Duration, Instant};

use super::plan::{Nanos, Plan, nanos};
use super::schedule::Schedule;
use super::stall::Waits;
use super::stats::{Kind, Mark, OnMark, Stats, count};
use crate::busy::{processor_time, thread_time};
use crate::interrupt;
use crate::wait::PARK_MAX;

/// The error of requests that were dropped because they were too late.
pub const NOT_SENT: &str = "not sent in time";
/// The error of requests that got no answer.
pub const TIMED_OUT: &str = "timed out";
/// How long to wait for the last answers after an interrupt.
const GRACE: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    Warmup,
    Measuring,
    Draining,
}

/// The clock, the schedule and the statistics of one sender.
#[derive(Debug)]
pub struct Meter {
    /// The times at which the sender's requests are due.
    pub schedule: Schedule,
    /// The statistics since the last interval.
    pub stats: Box<Stats>,
    plan: Plan,
    /// Commands in each request of the schedule.
    commands: u64,
    start: Instant,
    phase: Phase,
    interval_end: Nanos,
    /// The processor times of the process and of this thread: their readings at the start of the
    /// measurement, and after it their growth.
    used: [Duration; 2],
    idle: Nanos,
    last_success: Nanos,
    longest_pause: Nanos,
    /// The waits of each *stream*: the requests that stall together, such as a shard's writes.
    waits: Vec<Waits>,
}

impl Meter {
    /// Starts the clock of a sender whose requests are batches of `commands`.
    pub fn start(plan: &Plan, commands: u64) -> Self {
        Self {
            schedule: Schedule::new(plan, commands),
            stats: Box::default(),
            plan: plan.clone(),
            commands,
            start: Instant::now(),
            phase: Phase::Warmup,
            interval_end: nanos(plan.warmup + plan.interval),
            used: Default::default(),
            idle: 0,
            last_success: nanos(plan.warmup),
            longest_pause: 0,
            waits: Vec::new(),
        }
    }

    /// Reads the clock.
    pub fn now(&self) -> Nanos {
        nanos(self.start.elapsed())
    }

    /// Advances to `now`, and reports the marks on the way. Returns false when the load is over.
    ///
    /// `is_idle` says that no request is in flight, and `oldest` returns when the oldest was due.
    pub fn goes_on(
        &mut self,
        now: Nanos,
        is_idle: bool,
        oldest: impl Fn(&Schedule) -> Option<Nanos>,
        mark: OnMark<'_>,
    ) -> bool {
        let is_complete = is_idle && !self.schedule.has_quota();
        if is_complete || self.plan.stop.is_requested() || interrupt::is_requested() {
            self.schedule.to = self.schedule.to.min(now);
        }
        let Schedule { from, to, .. } = self.schedule;
        if self.phase == Phase::Warmup && now.min(to) >= from {
            mark(Mark::Begin);
            self.enter(Phase::Measuring);
        }
        while self.interval_end <= now.min(to) {
            let due = oldest(&self.schedule).or(self.schedule.peek(now)).unwrap_or(now);
            self.stats.waiting = Duration::from_nanos(now.saturating_sub(due));
            self.interval_end += nanos(self.plan.interval);
            mark(Mark::Interval(take(&mut self.stats)));
        }
        if now < to {
            return true;
        }
        if self.phase == Phase::Measuring {
            self.enter(Phase::Draining);
            mark(Mark::End);
        }
        let limit = if interrupt::is_requested() { GRACE } else { self.plan.timeout };
        now - to < nanos(limit) && (!is_idle || self.schedule.next(now).is_some())
    }

    fn enter(&mut self, phase: Phase) {
        self.phase = phase;
        self.used = [processor_time() - self.used[0], thread_time() - self.used[1]];
    }

    /// Returns the next time after `now` at which [`Meter::goes_on`] has a mark to report.
    pub fn next_mark(&self, now: Nanos) -> Nanos {
        let times = [self.schedule.from, self.interval_end, self.schedule.to];
        times.into_iter().filter(|&time| time > now).fold(Nanos::MAX, Nanos::min)
    }

    /// Returns how long a sender may sleep that has sent all it could at `checked_at`. If a request
    /// was overdue then, the sender is waiting for an answer, which wakes it.
    pub fn sleep(&self, checked_at: Nanos) -> Duration {
        let due = self.schedule.next(checked_at).filter(|&due| due > checked_at);
        let until = due.unwrap_or(Nanos::MAX).min(self.next_mark(checked_at));
        Duration::from_nanos(until.saturating_sub(self.now())).min(PARK_MAX)
    }

    /// Parks the thread for at most `limit`, and counts the time as idle.
    pub fn park(&mut self, limit: Duration) {
        let parked = self.now();
        std::thread::park_timeout(limit);
        self.note_idle(parked);
    }

    /// Counts the time from `since` until now as idle.
    pub fn note_idle(&mut self, since: Nanos) {
        self.idle += self.now().min(self.schedule.to).saturating_sub(since.max(self.schedule.from));
    }

    /// Returns whether a request that ends at `now` is part of the results. One from the warm-up
    /// is, unless the number of requests is fixed.
    #[inline]
    pub fn is_measured(&self, due: Nanos, now: Nanos) -> bool {
        self.schedule.from <= if self.plan.requests.is_some() { due } else { now }
    }

    /// Records `requests` that have succeeded. Returns whether they count in the throughput.
    #[inline]
    pub fn succeed(&mut self, kind: Kind, requests: u64, due: Nanos, now: Nanos) -> bool {
        let reads = if kind == Kind::Read { requests } else { 0 };
        self.stats.acknowledged += requests - reads;
        if !self.is_measured(due, now) {
            return false;
        }
        let (stats, Schedule { from, to, .. }) = (&mut *self.stats, &self.schedule);
        stats.latencies.by_kind[kind as usize].saturating_record_n(now - due, requests);
        stats.last_success[kind as usize] = Some(now);
        if self.last_success < *to {
            self.longest_pause = self.longest_pause.max(now.saturating_sub(self.last_success));
            self.last_success = now;
        }
        if now >= *to {
            stats.late += requests;
            return false;
        }
        stats.ok += requests;
        stats.reads += reads;
        if self.schedule.is_open_loop() {
            stats.trend.record(requests, Duration::from_nanos(now - from));
        }
        true
    }

    /// Records `requests` that have failed for `reason`.
    pub fn fail(&mut self, kind: Kind, reason: &str, requests: u64, due: Nanos, now: Nanos) {
        count(&mut self.stats.errors, reason, requests);
        if self.is_measured(due, now) {
            let latency = now.saturating_sub(due);
            self.stats.failed += requests;
            self.stats.latencies.by_kind[kind as usize].saturating_record_n(latency, requests);
            self.stats.last_failure[kind as usize] = Some(now.min(self.schedule.to));
        }
    }

    /// Fails the requests that have waited for half of their timeout to be sent, because the
    /// target would have too little time to answer them.
    pub fn drop_late(&mut self, now: Nanos) {
        self.drop_before(now.saturating_sub(nanos(self.plan.timeout) / 2), now);
    }

    fn drop_before(&mut self, time: Nanos, now: Nanos) {
        let Some((requests @ 1.., due)) = self.schedule.drop_before(time) else { return };
        let requests = requests * self.commands;
        count(&mut self.stats.errors, NOT_SENT, requests);
        if self.is_measured(due, now) {
            self.stats.failed += requests;
            self.stats.latencies.unsent.saturating_record_n(now.saturating_sub(due), requests);
        }
    }

    /// Notes that a request of `stream` was unanswered from `due` until `now`. A success ends the
    /// stream's stall, but not after the measurement, when paused nodes have been resumed.
    #[inline]
    pub fn note_wait(&mut self, stream: usize, due: Nanos, now: Nanos, is_success: bool) {
        let Schedule { from, to, .. } = self.schedule;
        if !self.plan.has_faults || now < from {
            return;
        }
        self.waits.resize_with(self.waits.len().max(stream + 1), Waits::default);
        let [due, ended] = [due, now.min(to)].map(|it| Duration::from_nanos(it.max(from) - from));
        self.waits[stream].add(due, ended);
        if is_success && now < to {
            self.stats.stall.keep_longer(self.waits[stream].commit(ended));
        }
    }

    /// Ends the load, once each request that was sent has been recorded.
    pub fn finish(mut self, mark: OnMark<'_>) {
        let now = self.now();
        self.schedule.to = self.schedule.to.min(now);
        self.goes_on(now, true, |_| None, mark);
        self.drop_before(now, now);
        let (mut stats, Schedule { from, to, .. }) = (self.stats, self.schedule);
        for stall in self.waits.iter().map(Waits::open) {
            stats.stall.keep_longer(stall);
            stats.last_stall = stats.last_stall.max(stall.length());
        }
        stats.elapsed = Duration::from_nanos(to.saturating_sub(from));
        stats.busy = stats.elapsed.saturating_sub(Duration::from_nanos(self.idle));
        [stats.processor_time, stats.sender_time] = self.used;
        stats.longest_pause = Some(self.longest_pause.max(to.saturating_sub(self.last_success)));
        mark(Mark::Rest(stats));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::driver::stall::Stall;
    use crate::driver::stats::total;

    /// Replays writes that are due and succeed at these nanoseconds. The measurement lasts from
    /// 100 to 1000, in intervals of 400. Also returns the successes of each interval.
    fn replay(writes: &[(Nanos, Nanos)]) -> (Stats, Vec<u64>) {
        let [warmup, duration, interval] = [100, 900, 400].map(Duration::from_nanos);
        let plan = Plan { warmup, duration, interval, has_faults: true, ..Plan::unlimited(1) };
        let (mut meter, mut intervals) = (Meter::start(&plan, 1), Vec::new());
        meter.start -= Duration::from_millis(1);
        let load = |mark: OnMark<'_>| {
            for &(due, now) in writes {
                assert!(meter.goes_on(now, false, |_| Some(due), mark));
                meter.succeed(Kind::Write, 1, due, now);
                meter.note_wait(3, due, now, true);
            }
            meter.finish(mark);
            Ok::<_, std::convert::Infallible>(())
        };
        let Ok(stats) = total(load, |mark| {
            if let Mark::Interval(stats) = mark {
                intervals.push(stats.ok);
            }
        });
        (stats, intervals)
    }

    #[test]
    fn the_warm_up_does_not_count_and_late_answers_count_only_in_the_latencies() {
        let (stats, intervals) = replay(&[(0, 50), (50, 150), (150, 600), (600, 700), (700, 2000)]);
        assert_eq!((stats.ok, stats.late, stats.acknowledged, intervals), (3, 1, 5, vec![1, 2]));
        assert_eq!((stats.latencies.all().len(), stats.elapsed.as_nanos()), (4, 900));
        assert_eq!(stats.longest_pause, Some(1300), "a pause lasts until the next success");
    }

    #[test]
    fn the_longest_stall_is_reported_even_if_it_never_ends() {
        for (writes, from, to, is_open, last) in [
            (&[(100, 110), (110, 800), (800, 850), (850, 2000)][..], 10, 700, false, 150),
            (&[(100, 110), (110, 300), (300, 2000)], 200, 900, true, 700),
            (&[(100, 110), (500, 530)], 400, 430, false, 0),
        ] {
            let ([from, to, last], stats) =
                ([from, to, last].map(Duration::from_nanos), replay(writes).0);
            assert_eq!(stats.stall, Stall { from, to, is_open });
            assert_eq!(stats.last_stall, last);
        }
    }
}
