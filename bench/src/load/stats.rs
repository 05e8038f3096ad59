//! The statistics of a run: latencies, operations, and errors by kind.

use std::collections::BTreeMap;

use hdrhistogram::Histogram;

use super::workload::Violation;
use crate::latency::latency_histogram;
use crate::trend::Trend;

/// Maximum number of kinds that are counted separately. The limit is needed because error texts may
/// contain numbers that vary.
const KINDS_MAX: usize = 24;

/// Statistics of one thread for one second, or of the whole run.
#[derive(Clone, Debug)]
pub struct Stats {
    /// Latency from the first send attempt to the reply or failure, in nanoseconds. Includes
    /// retries and waiting for an unavailable server, but not a client's initial connect.
    pub service: Histogram<u64>,
    /// Latency from the scheduled time to the reply or failure. Empty in a closed loop.
    pub intended: Histogram<u64>,
    /// Successful requests.
    pub ok: u64,
    /// The distribution of those requests over time. Empty in a closed loop.
    pub trend: Trend,
    /// Requests that succeeded after the end of the measurement. They are not part of `ok`.
    pub late: u64,
    /// Successful reads.
    pub reads: u64,
    /// Successful reads that found no value.
    pub misses: u64,
    /// Writes with an unknown outcome, for example because the connection was lost or the reply
    /// never came.
    pub unknown_writes: u64,
    /// Failed requests, by reason.
    pub errors: BTreeMap<String, u64>,
    /// Problems that the clients recovered from: redirects, retries, reconnects.
    pub notices: BTreeMap<String, u64>,
    /// Incorrect values read, by kind.
    pub violations: BTreeMap<&'static str, u64>,
    /// Age of the oldest request without an outcome at the end of an interval, in nanoseconds.
    pub waiting_ns: u64,
}

impl Stats {
    /// Creates empty statistics.
    pub fn new() -> Self {
        Self {
            service: latency_histogram(),
            intended: latency_histogram(),
            ok: 0,
            trend: Trend::default(),
            late: 0,
            reads: 0,
            misses: 0,
            unknown_writes: 0,
            errors: BTreeMap::new(),
            notices: BTreeMap::new(),
            violations: BTreeMap::new(),
            waiting_ns: 0,
        }
    }

    /// Returns the latencies that a user of the server would see: from the scheduled time in an
    /// open loop, and from the first send attempt otherwise.
    pub fn latency(&self) -> &Histogram<u64> {
        if self.intended.is_empty() { &self.service } else { &self.intended }
    }

    /// Counts a failed request.
    pub fn count_error(&mut self, kind: &str) {
        count(&mut self.errors, kind, 1);
    }

    /// Counts a problem that a client recovered from.
    pub fn count_notice(&mut self, kind: &str) {
        count(&mut self.notices, kind, 1);
    }

    /// Counts an incorrect value.
    pub fn count_violation(&mut self, violation: Violation) {
        *self.violations.entry(violation.name()).or_default() += 1;
    }

    /// Merges in the statistics of `other`.
    pub fn add(&mut self, other: &Self) {
        for (mine, theirs) in
            [(&mut self.service, &other.service), (&mut self.intended, &other.intended)]
        {
            mine.add(theirs).expect("all histograms have the same bounds");
        }
        self.ok += other.ok;
        self.trend.add(&other.trend);
        self.late += other.late;
        self.waiting_ns = self.waiting_ns.max(other.waiting_ns);
        self.reads += other.reads;
        self.misses += other.misses;
        self.unknown_writes += other.unknown_writes;
        for (mine, theirs) in
            [(&mut self.errors, &other.errors), (&mut self.notices, &other.notices)]
        {
            for (kind, &more) in theirs {
                count(mine, kind, more);
            }
        }
        for (kind, count) in &other.violations {
            *self.violations.entry(kind).or_default() += count;
        }
    }

    /// Returns the number of failed requests.
    pub fn errors_total(&self) -> u64 {
        self.errors.values().sum()
    }
}

fn count(counts: &mut BTreeMap<String, u64>, kind: &str, more: u64) {
    let kind = if counts.len() < KINDS_MAX || counts.contains_key(kind) { kind } else { "(other)" };
    match counts.get_mut(kind) {
        Some(count) => *count += more,
        None => drop(counts.insert(kind.to_owned(), more)),
    }
}
