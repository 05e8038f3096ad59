//! Records commits, latencies and CPU time during the measured part of a run.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use hdrhistogram::Histogram;
use serde::Serialize;

use super::stall::{Stall, Waits};
use crate::busy::{processor_time, thread_time};
use crate::interrupt;
use crate::latency::latency_histogram;
use crate::trend::Trend;

/// Throughput and its cost.
#[derive(Clone, Copy, Debug, Serialize)]
pub struct Rate {
    /// Committed commands per second.
    pub commits_per_second: f64,
    /// CPU time per command, summed over all nodes and the load generator. Absent if nothing was
    /// committed.
    pub cpu_us_per_commit: Option<f64>,
}

impl Rate {
    /// Computes the rate of `commits` that took `elapsed` and used `processor_time`.
    pub fn new(commits: u64, elapsed: Duration, processor_time: Duration) -> Self {
        let cost = processor_time.as_secs_f64() * 1e6 / commits as f64;
        Self {
            commits_per_second: if commits > 0 {
                commits as f64 / elapsed.as_secs_f64()
            } else {
                0.0
            },
            cpu_us_per_commit: (commits > 0).then_some(cost),
        }
    }
}

/// The result of a load run. All counts are in commands, not requests.
#[derive(Clone, Debug)]
pub struct Driven {
    /// Commands committed during the measurement.
    pub committed: u64,
    /// The distribution of those commits over time.
    pub trend: Trend,
    /// Commands committed during the whole run.
    pub committed_ever: u64,
    /// Commands that were not acknowledged, but may have been applied.
    pub unknown: u64,
    /// Length of the measurement.
    pub elapsed: Duration,
    /// CPU time used during the measurement.
    pub processor_time: Duration,
    /// The part of `processor_time` that the sending thread used.
    pub sender_time: Duration,
    /// How long the sending thread had nothing to do during the measurement.
    pub sender_idle: Duration,
    /// Latency in nanoseconds, from the time at which a command was due until it succeeded or
    /// failed. Includes the commands that were still in flight at the end of the measurement.
    pub latency: Histogram<u64>,
    /// Commands that ended without being acknowledged, by reason.
    pub errors: BTreeMap<String, u64>,
    /// Redirects and refusals that were retried, by reason.
    pub retries: BTreeMap<String, u64>,
    /// The part of `committed` for which a typed machine returned `Err`.
    pub machine_errors: u64,
    /// How long shard 0 had been stalled at the end of the measurement.
    pub last_stall: Duration,
    /// Whether a command has failed, and no command that was due later has committed. False after
    /// an interrupt, which abandons the last commands.
    pub ends_in_failure: bool,
}

impl Default for Driven {
    fn default() -> Self {
        Self {
            committed: 0,
            trend: Trend::default(),
            committed_ever: 0,
            unknown: 0,
            elapsed: Duration::ZERO,
            processor_time: Duration::ZERO,
            sender_time: Duration::ZERO,
            sender_idle: Duration::ZERO,
            latency: latency_histogram(),
            errors: BTreeMap::new(),
            retries: BTreeMap::new(),
            machine_errors: 0,
            last_stall: Duration::ZERO,
            ends_in_failure: false,
        }
    }
}

impl Driven {
    /// Adds the result of a sender that ran in this process at the same time. The times of the
    /// sender are then those of the busiest one.
    pub fn merge(&mut self, other: &Self) {
        let busy = |it: &Self| it.elapsed.saturating_sub(it.sender_idle);
        let busiest = busy(self).max(busy(other));
        self.elapsed = self.elapsed.max(other.elapsed);
        self.sender_idle = self.elapsed - busiest;
        self.sender_time = self.sender_time.max(other.sender_time);
        // Each sender has measured the whole process.
        self.processor_time = self.processor_time.max(other.processor_time);
        self.committed += other.committed;
        self.committed_ever += other.committed_ever;
        self.unknown += other.unknown;
        self.machine_errors += other.machine_errors;
        self.trend.add(&other.trend);
        self.latency.add(&other.latency).expect("all histograms have the same bounds");
        other.errors.iter().for_each(|(kind, &number)| count(&mut self.errors, kind, number));
        other.retries.iter().for_each(|(kind, &number)| count(&mut self.retries, kind, number));
        self.last_stall = self.last_stall.max(other.last_stall);
        self.ends_in_failure |= other.ends_in_failure;
    }
}

/// Adds `count` to the counter of `kind`.
pub fn count(counters: &mut BTreeMap<String, u64>, kind: &str, count: u64) {
    match counters.get_mut(kind) {
        Some(counter) => *counter += count,
        None => drop(counters.insert(kind.to_owned(), count)),
    }
}

/// The commands that ended in one part of the measurement.
#[derive(Clone, Debug)]
pub struct Interval {
    /// Time since the start of the measurement.
    pub start: Duration,
    /// Committed commands.
    pub ok: u64,
    /// Commands that failed or timed out.
    pub failed: u64,
    /// The latencies of both, in nanoseconds.
    pub latency: Histogram<u64>,
    /// The longest stall of shard 0 that ended in the interval.
    pub stall: Stall,
}

impl Interval {
    /// Adds the commands of another sender in the same interval.
    pub fn merge(mut self, other: Self) -> Self {
        self.ok += other.ok;
        self.failed += other.failed;
        self.latency.add(other.latency).expect("all histograms have the same bounds");
        self.stall.keep_longer(other.stall);
        self
    }
}

/// A point in time during the measurement.
#[derive(Clone, Copy, Debug)]
pub enum Mark<'a> {
    /// The warmup is over.
    Begin,
    /// The second with this number has passed. Numbers start at 1.
    Second(u64, &'a Interval),
    /// The measurement is over.
    End,
    /// No commands are in flight any more. Has the length and the commands of the time since the
    /// last whole second.
    Drained(Duration, &'a Interval),
}

/// Tracks the schedule of a run and accumulates its [`Driven`].
#[derive(Debug)]
pub struct Meter {
    /// The result so far.
    pub driven: Driven,
    /// The start of the measurement. `None` during the warmup.
    began: Option<Instant>,
    /// The CPU times of the process and of this thread at the start of the measurement. `None`
    /// outside the measurement.
    counting: Option<(Duration, Duration)>,
    interval: Interval,
    /// The waits of the commands for shard 0.
    waits: Waits,
    /// The latest time at which a committed command was due.
    newest_committed: Option<Instant>,
    /// The latest time at which a failed command was due.
    newest_failed: Option<Instant>,
}

impl Default for Meter {
    fn default() -> Self {
        let (start, latency, stall) = (Duration::ZERO, latency_histogram(), Stall::default());
        Self {
            driven: Driven::default(),
            began: None,
            counting: None,
            interval: Interval { start, ok: 0, failed: 0, latency, stall },
            waits: Waits::default(),
            newest_committed: None,
            newest_failed: None,
        }
    }
}

impl Meter {
    /// Counts `commands` that were due at `started` and found committed at `now`.
    pub fn record(&mut self, commands: u64, started: Instant, now: Instant) {
        self.driven.committed_ever += commands;
        self.newest_committed = self.newest_committed.max(Some(started));
        let Some(began) = self.began else { return };
        if self.counting.is_some() {
            self.driven.committed += commands;
            self.driven.trend.record(commands, now - began);
        }
        self.interval.ok += commands;
        self.record_latency(commands, started, now);
    }

    /// Counts `commands` that were due at `started` and failed with an error of `kind` at `now`.
    pub fn record_failure(&mut self, kind: &str, commands: u64, started: Instant, now: Instant) {
        count(&mut self.driven.errors, kind, commands);
        self.newest_failed = self.newest_failed.max(Some(started));
        if self.began.is_some() {
            self.interval.failed += commands;
            self.record_latency(commands, started, now);
        }
    }

    /// Notes that a typed machine returned `Err` for a command that is about to be recorded.
    pub fn record_machine_error(&mut self) {
        self.driven.machine_errors += u64::from(self.counting.is_some());
    }

    fn record_latency(&mut self, commands: u64, started: Instant, now: Instant) {
        let ns = u64::try_from((now - started).as_nanos()).unwrap_or(u64::MAX);
        self.interval.latency.saturating_record_n(ns, commands);
    }

    /// Notes that a command for shard 0 was unanswered from `due` until `now`.
    pub fn note_wait(&mut self, due: Instant, now: Instant) {
        let Some(began) = self.began else { return };
        let ended = if self.counting.is_some() { now - began } else { self.driven.elapsed };
        self.waits.add(due.saturating_duration_since(began), ended);
    }

    /// Like [`Meter::note_wait`], for a command that has committed. A commit after the measurement
    /// ends no stall, because a paused node has been resumed by then.
    pub fn end_stall(&mut self, due: Instant, now: Instant) {
        self.note_wait(due, now);
        if let Some(began) = self.began.filter(|_| self.counting.is_some()) {
            self.interval.stall.keep_longer(self.waits.commit(now - began));
        }
    }

    /// Parks the sending thread for at most `limit`, and counts the time as idle.
    pub fn park(&mut self, limit: Duration) {
        let parked = Instant::now();
        std::thread::park_timeout(limit);
        self.note_idle(parked);
    }

    /// Counts the time from `since` until now as idle.
    pub fn note_idle(&mut self, since: Instant) {
        if self.counting.is_some() {
            self.driven.sender_idle += since.elapsed();
        }
    }

    /// Advances to `now` in a run that is measured for `duration` starting at `from`. Returns false
    /// when the time is over, or after an interrupt.
    pub fn advance(
        &mut self,
        now: Instant,
        (from, duration): (Instant, Duration),
        mut mark: impl FnMut(Mark<'_>),
    ) -> bool {
        let Some(began) = self.began else {
            if now >= from {
                mark(Mark::Begin);
                (self.began, self.counting) = (Some(now), Some((processor_time(), thread_time())));
            }
            return !interrupt::is_requested();
        };
        let elapsed = now - began;
        while elapsed.min(duration).as_secs() > self.interval.start.as_secs() {
            mark(Mark::Second(self.interval.start.as_secs() + 1, &self.interval));
            self.next_interval();
        }
        elapsed < duration && !interrupt::is_requested()
    }

    fn next_interval(&mut self) {
        let Interval { start, ok, failed, latency, stall } = &mut self.interval;
        self.driven.latency.add(&*latency).expect("all histograms have the same bounds");
        latency.reset();
        *start += Duration::from_secs(1);
        (*ok, *failed, *stall) = Default::default();
    }

    /// Ends the measurement. Commands that end after `now` count only in the latencies and errors.
    pub fn end(&mut self, now: Instant, mut mark: impl FnMut(Mark<'_>)) {
        let Some((began, (process, thread))) = self.began.zip(self.counting.take()) else { return };
        self.driven.elapsed = now - began;
        self.driven.sender_time = thread_time() - thread;
        self.driven.processor_time = processor_time() - process;
        mark(Mark::End);
    }

    /// Returns the result, once no commands are in flight.
    pub fn finish(mut self, mut mark: impl FnMut(Mark<'_>)) -> Driven {
        if let Some(began) = self.began {
            self.interval.stall.keep_longer(self.waits.open());
            // An interrupt can come at any moment, so it says nothing about the cluster.
            if !interrupt::is_requested() {
                self.driven.last_stall = self.waits.open().length;
                self.driven.ends_in_failure =
                    self.newest_failed.is_some() && self.newest_failed >= self.newest_committed;
            }
            let length = began.elapsed().saturating_sub(self.interval.start);
            mark(Mark::Drained(length, &self.interval));
            self.next_interval();
        }
        self.driven
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn describe(mark: Mark<'_>) -> String {
        match mark {
            Mark::Second(number, it) => format!("{number}: {} ok, {} failed", it.ok, it.failed),
            Mark::Drained(_, it) => format!("drained: {} ok, {} failed", it.ok, it.failed),
            Mark::Begin | Mark::End => format!("{mark:?}"),
        }
    }

    #[test]
    fn only_the_counted_time_is_measured() {
        let (start, mut meter, mut marks) = (Instant::now(), Meter::default(), Vec::new());
        let mut mark = |mark: Mark<'_>| marks.push(describe(mark));
        let at = |ms| start + Duration::from_millis(ms);
        let schedule = (at(500), Duration::from_secs(2));
        for (ms, commands, goes_on) in
            [(100, 1, true), (600, 2, true), (1600, 4, true), (2500, 8, true), (2700, 16, false)]
        {
            meter.record(commands, at(ms - 50), at(ms));
            assert_eq!(meter.advance(at(ms), schedule, &mut mark), goes_on);
        }
        meter.end(at(2700), &mut mark);
        meter.record(32, at(2600), at(3000));
        meter.record_failure("timed out", 5, at(2600), at(4600));
        let Driven { committed, committed_ever, elapsed, latency, .. } = meter.finish(&mut mark);
        let seconds = ["1: 4 ok, 0 failed", "2: 24 ok, 0 failed"];
        assert_eq!(marks, ["Begin", seconds[0], seconds[1], "End", "drained: 32 ok, 5 failed"]);
        assert_eq!((committed, committed_ever, latency.len()), (28, 63, 28 + 32 + 5));
        assert_eq!(elapsed, Duration::from_millis(2100));
        assert!(latency.equivalent(latency.value_at_quantile(0.4), 50_000_000));
        assert!(latency.equivalent(latency.max(), 2_000_000_000));
    }

    #[test]
    fn a_short_run_serves_its_rate_unless_the_backlog_grows() {
        let served = |commit_at: fn(u64) -> u64| {
            let (start, mut meter) = (Instant::now(), Meter::default());
            let at = |ms| start + Duration::from_millis(ms);
            meter.advance(start, (start, Duration::from_secs(1)), |_| {});
            for due in 0..1000 {
                if commit_at(due) >= 1000 {
                    meter.end(at(1000), |_| {});
                }
                meter.record(1, at(due), at(commit_at(due)));
            }
            let driven = meter.finish(|_| {});
            let served = driven.trend.served_per_second(driven.elapsed, 1000.0);
            (driven.committed, served.round() as u64)
        };
        assert_eq!(served(|due| due + 200), (800, 1000));
        assert_eq!(served(|due| due * 2 + 200), (400, 500));
        assert_eq!(served(|due| if due < 500 { due } else { due.max(990) + 1 }), (999, 999));
        assert_eq!(served(|due| due.max(300) + 100), (900, 1000));
    }

    #[test]
    fn the_longest_stall_is_reported_even_if_it_never_ends() {
        // Each command has the times at which it is due and commits. The measurement ends at 900.
        for (commands, from, to, is_open) in [
            (&[(0, 10), (10, 700), (700, 750), (750, 2000)][..], 10, 700, false),
            (&[(0, 10), (10, 200), (200, 2000)], 200, 900, true),
            (&[(0, 10), (400, 430)], 400, 430, false),
            (&[(0, 10), (850, 2000), (860, 2100)], 850, 900, true),
        ] {
            let (start, mut meter, mut stall) = (Instant::now(), Meter::default(), None);
            let ms = Duration::from_millis;
            meter.advance(start, (start, ms(900)), |_| {});
            for &(due, at) in commands {
                if at > 900 {
                    meter.end(start + ms(900), |_| {});
                }
                meter.end_stall(start + ms(due), start + ms(at));
            }
            meter.end(start + ms(900), |_| {});
            meter.finish(|mark| {
                if let Mark::Drained(_, interval) = mark {
                    stall = Some(interval.stall);
                }
            });
            let (from, to) = (ms(from), ms(to));
            assert_eq!(stall, Some(Stall { from, to, length: to - from, is_open }));
        }
    }

    #[test]
    fn the_end_of_a_run_has_its_last_stall_and_the_outcome_of_its_newest_command() {
        for (failed_due, ends_in_failure) in [(5, false), (650, true)] {
            let (start, mut meter, ms) = (Instant::now(), Meter::default(), Duration::from_millis);
            meter.advance(start, (start, ms(900)), |_| {});
            meter.record(1, start + ms(10), start + ms(600));
            meter.end_stall(start + ms(10), start + ms(600));
            meter.end(start + ms(900), |_| {});
            meter.record_failure("timed out", 1, start + ms(failed_due), start + ms(2000));
            meter.note_wait(start + ms(failed_due), start + ms(2000));
            let driven = meter.finish(|_| {});
            assert_eq!(driven.last_stall, ms(900 - failed_due.max(600)));
            assert_eq!(driven.ends_in_failure, ends_in_failure);
        }
    }

    #[test]
    fn errors_of_the_machine_cover_the_same_commands_as_the_commits() {
        let (now, mut meter) = (Instant::now(), Meter::default());
        let commit_with_error = |meter: &mut Meter| {
            meter.record_machine_error();
            meter.record(1, now, now);
        };
        commit_with_error(&mut meter);
        meter.advance(now, (now, Duration::from_secs(1)), |_| {});
        commit_with_error(&mut meter);
        meter.end(now, |_| {});
        commit_with_error(&mut meter);
        let Driven { committed, machine_errors, committed_ever, .. } = meter.finish(|_| {});
        assert_eq!((committed, machine_errors, committed_ever), (1, 1, 3));
    }
}
