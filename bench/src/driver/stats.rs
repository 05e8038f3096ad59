//! [`Stats`], the counts and latencies of a load, and the [`Mark`]s in which a sender reports them.

use std::collections::BTreeMap;
use std::time::Duration;

use hdrhistogram::Histogram;

use super::plan::Nanos;
use super::stall::Stall;
use super::trend::Trend;
use crate::latency::latency_histogram;

/// Maximum number of reasons that are counted separately. A server's error texts may all differ.
const REASONS_MAX: usize = 24;
/// Time without a success after which failures at the end of a load count as an outage.
const OUTAGE_NS_MIN: Nanos = 1_000_000_000;

/// The kind of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// A request that changes the state.
    Write,
    /// A request that only reads it.
    Read,
}

/// A point in the course of a load. The statistics of all marks add up to those of the load.
#[derive(Debug)]
pub enum Mark {
    /// The warm-up is over.
    Begin,
    /// An interval of the timeline has passed.
    Interval(Box<Stats>),
    /// The measurement is over, but requests may be in flight.
    End,
    /// The load is over. Has the requests since the last whole interval.
    Rest(Box<Stats>),
}

/// Receives the marks of a load.
pub type OnMark<'a> = &'a mut dyn FnMut(Mark);

/// Runs `load`, shows each of its marks to `each`, and returns the sum of their statistics.
pub fn total<E>(
    load: impl FnOnce(OnMark<'_>) -> Result<(), E>,
    mut each: impl FnMut(&Mark),
) -> Result<Stats, E> {
    let mut sum = Stats::default();
    load(&mut |mark| {
        each(&mark);
        if let Mark::Interval(stats) | Mark::Rest(stats) = mark {
            sum.add(&stats);
        }
    })?;
    Ok(sum)
}

/// Numbers of events, by reason.
pub type Counts = BTreeMap<String, u64>;

/// Adds `more` to the count of `reason`.
pub fn count(counts: &mut Counts, reason: &str, more: u64) {
    let has_room = counts.len() < REASONS_MAX || counts.contains_key(reason);
    let reason = if has_room { reason } else { "(other)" };
    match counts.get_mut(reason) {
        Some(count) => *count += more,
        None => drop(counts.insert(reason.to_owned(), more)),
    }
}

/// Nanoseconds until requests succeeded or failed, also after the end of the measurement.
#[derive(Clone, Debug)]
pub struct Latencies {
    /// From the time at which a request was due, for each [`Kind`].
    pub by_kind: [Histogram<u64>; 2],
    /// The same for the requests that were never made, and so have no kind.
    pub unsent: Histogram<u64>,
    /// From the first attempt to send a request. Only in an open loop over RESP.
    pub service: Histogram<u64>,
}

impl Default for Latencies {
    fn default() -> Self {
        let [writes, reads, unsent, service] = [(); 4].map(|()| latency_histogram());
        Self { by_kind: [writes, reads], unsent, service }
    }
}

impl Latencies {
    /// Returns the latencies of all requests.
    pub fn all(&self) -> Histogram<u64> {
        self.by_kind.iter().fold(self.unsent.clone(), |all, more| all + more)
    }
}

/// The statistics of an interval, of a load, or of several.
#[derive(Clone, Debug, Default)]
pub struct Stats {
    /// Requests that succeeded during the measurement.
    pub ok: u64,
    /// The distribution of those requests over time. Empty in a closed loop.
    pub trend: Trend,
    /// The reads among them.
    pub reads: u64,
    /// The negative answers among them: an error of the state machine, or no value for a key.
    pub negative: u64,
    /// Requests that succeeded after the measurement.
    pub late: u64,
    /// Requests that failed after the warm-up.
    pub failed: u64,
    /// Those of them that had no outcome at the end.
    pub unfinished: u64,
    /// Writes that were acknowledged at any time.
    pub acknowledged: u64,
    /// Writes that were not acknowledged, but may have been applied.
    pub unknown: u64,
    /// The latencies of the requests.
    pub latencies: Latencies,
    /// Failed requests.
    pub errors: Counts,
    /// Problems that the sender recovered from: redirects, refusals and lost connections.
    pub retries: Counts,
    /// Incorrect values that were read.
    pub violations: Counts,
    /// The time of the last success of each [`Kind`].
    pub last_success: [Option<Nanos>; 2],
    /// The time of the last failure of each [`Kind`], at most the end of the measurement.
    pub last_failure: [Option<Nanos>; 2],
    /// The longest stall.
    pub stall: Stall,
    /// Age of the oldest request without an outcome at the end of an interval.
    pub waiting: Duration,

    // Only `Mark::Rest` has the following figures, which cover the whole measurement.
    /// The length of the measurement.
    pub elapsed: Duration,
    /// How long the busiest sender had work.
    pub busy: Duration,
    /// The processor time of this process.
    pub processor_time: Duration,
    /// The part of it that the sending thread used.
    pub sender_time: Duration,
    /// The longest time without a success. An upper bound if there are several senders.
    pub longest_pause: Option<Nanos>,
    /// The length of the longest stall that lasted until the end.
    pub last_stall: Duration,
}

impl Stats {
    /// Adds the counts of `other`, and keeps the longer of the times.
    pub fn add(&mut self, other: &Self) {
        self.ok += other.ok;
        self.trend.add(&other.trend);
        self.reads += other.reads;
        self.negative += other.negative;
        self.late += other.late;
        self.failed += other.failed;
        self.unfinished += other.unfinished;
        self.acknowledged += other.acknowledged;
        self.unknown += other.unknown;
        for kind in 0..2 {
            self.latencies.by_kind[kind] += &other.latencies.by_kind[kind];
            self.last_success[kind] = self.last_success[kind].max(other.last_success[kind]);
            self.last_failure[kind] = self.last_failure[kind].max(other.last_failure[kind]);
        }
        self.latencies.unsent += &other.latencies.unsent;
        self.latencies.service += &other.latencies.service;
        for (counts, more) in [
            (&mut self.errors, &other.errors),
            (&mut self.retries, &other.retries),
            (&mut self.violations, &other.violations),
        ] {
            more.iter().for_each(|(reason, &more)| count(counts, reason, more));
        }
        self.stall.keep_longer(other.stall);
        self.waiting = self.waiting.max(other.waiting);
        self.elapsed = self.elapsed.max(other.elapsed);
        self.busy = self.busy.max(other.busy);
        self.processor_time = self.processor_time.max(other.processor_time);
        self.sender_time = self.sender_time.max(other.sender_time);
        self.longest_pause = self.longest_pause.into_iter().chain(other.longest_pause).min();
        self.last_stall = self.last_stall.max(other.last_stall);
    }

    /// Returns the successful requests per second.
    pub fn per_second(&self) -> f64 {
        if self.elapsed.is_zero() { 0.0 } else { self.ok as f64 / self.elapsed.as_secs_f64() }
    }

    /// Returns "reads" or "writes" if those requests kept failing until the end of the load.
    pub fn still_failing(&self) -> Option<&'static str> {
        let recovered_by = self.last_success.map(|time| time.map(|time| time + OUTAGE_NS_MIN));
        let failing = (0..2).find(|&kind| self.last_failure[kind] > recovered_by[kind]);
        failing.map(|kind| ["writes", "reads"][kind])
    }

    /// Lists the errors and retries with their counts, for an error message.
    pub fn reasons(&self) -> String {
        let all = self.errors.iter().chain(&self.retries);
        Vec::from_iter(all.map(|(reason, count)| format!("{reason} ({count})"))).join(", ")
    }

    /// Fails with the reasons if any request has failed.
    pub fn check_no_failures(&self) -> Result<(), String> {
        match self.errors.values().sum::<u64>() {
            0 => Ok(()),
            failed => Err(format!("{failed} requests failed: {}", self.reasons())),
        }
    }
}
