//! Records commits, latencies and CPU time during the measured part of a run.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use hdrhistogram::Histogram;
use rustix::time::{ClockId, clock_gettime};
use serde::{Deserialize, Serialize};

use crate::load::latency_histogram;

/// Returns the processor time that all threads of this process have used, in user and kernel mode.
pub fn processor_time() -> Duration {
    Duration::try_from(clock_gettime(ClockId::ProcessCPUTime)).unwrap_or_default()
}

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
            commits_per_second: commits as f64 / elapsed.as_secs_f64(),
            cpu_us_per_commit: (commits > 0).then_some(cost),
        }
    }
}

/// The result of a load run. All counts are in commands, not requests.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Driven {
    /// Commands committed during the measurement.
    pub committed: u64,
    /// Commands committed during the whole run.
    pub committed_ever: u64,
    /// Commands that were not acknowledged, but may have been applied.
    pub unknown: u64,
    /// Length of the measurement.
    pub elapsed: Duration,
    /// CPU time used during the measurement.
    pub processor_time: Duration,
    /// Latency from proposal to answer, in nanoseconds.
    #[serde(with = "latency_counts")]
    pub latency: Histogram<u64>,
    /// Commands that ended without being acknowledged, by reason.
    pub errors: BTreeMap<String, u64>,
    /// Redirects and refusals that were retried, by reason.
    pub retries: BTreeMap<String, u64>,
}

impl Default for Driven {
    fn default() -> Self {
        Self {
            committed: 0,
            committed_ever: 0,
            unknown: 0,
            elapsed: Duration::ZERO,
            processor_time: Duration::ZERO,
            latency: latency_histogram(),
            errors: BTreeMap::new(),
            retries: BTreeMap::new(),
        }
    }
}

/// Serializes a latency histogram as pairs of a value and its count.
mod latency_counts {
    use serde::{Deserialize, Deserializer, Serializer};

    use super::{Histogram, latency_histogram};

    pub fn serialize<S: Serializer>(latency: &Histogram<u64>, out: S) -> Result<S::Ok, S::Error> {
        out.collect_seq(
            latency.iter_recorded().map(|at| (at.value_iterated_to(), at.count_at_value())),
        )
    }

    pub fn deserialize<'a, D: Deserializer<'a>>(input: D) -> Result<Histogram<u64>, D::Error> {
        let mut latency = latency_histogram();
        for (value, count) in Vec::<(u64, u64)>::deserialize(input)? {
            latency.saturating_record_n(value, count);
        }
        Ok(latency)
    }
}

/// A point in time during the measurement.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Mark {
    /// The warmup is over.
    Begin,
    /// A second has passed.
    Second {
        /// The number of the second, starting at 1.
        number: u64,
        /// Commands committed during the second.
        commits: u64,
    },
    /// The measurement is over.
    End,
}

/// Tracks the schedule of a run and accumulates its [`Driven`].
#[derive(Debug, Default)]
pub struct Meter {
    /// The result so far.
    pub driven: Driven,
    /// The time and the CPU time at the start of the measurement. `None` outside the measurement.
    counting: Option<(Instant, Duration)>,
    seconds: u64,
    /// Commits in the seconds reported so far.
    reported: u64,
}

impl Meter {
    /// Counts `commands` that were proposed at `started` and found committed at `now`.
    pub fn record(&mut self, commands: u64, started: Instant, now: Instant) {
        self.driven.committed_ever += commands;
        if self.counting.is_some() {
            self.driven.committed += commands;
            let ns = u64::try_from((now - started).as_nanos()).unwrap_or(u64::MAX);
            self.driven.latency.saturating_record_n(ns, commands);
        }
    }

    /// Advances to `now` in a run that is measured for `duration` starting at `from`. Returns false
    /// when the measurement is over.
    pub fn advance(
        &mut self,
        now: Instant,
        (from, duration): (Instant, Duration),
        mut mark: impl FnMut(Mark),
    ) -> bool {
        let Some((began, used)) = self.counting else {
            if now >= from {
                mark(Mark::Begin);
                self.counting = Some((now, processor_time()));
            }
            return true;
        };
        let elapsed = now - began;
        while elapsed.min(duration).as_secs() > self.seconds {
            self.seconds += 1;
            let commits = self.driven.committed - self.reported;
            self.reported = self.driven.committed;
            mark(Mark::Second { number: self.seconds, commits });
        }
        if elapsed < duration {
            return true;
        }
        self.counting = None;
        self.driven.elapsed = elapsed;
        self.driven.processor_time = processor_time() - used;
        mark(Mark::End);
        false
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_counted_time_is_measured() {
        let (start, mut meter, mut marks) = (Instant::now(), Meter::default(), Vec::new());
        let at = |ms| start + Duration::from_millis(ms);
        let schedule = (at(500), Duration::from_secs(2));
        for (ms, commands, goes_on) in
            [(100, 1, true), (600, 2, true), (1600, 4, true), (2500, 8, true), (2700, 16, false)]
        {
            meter.record(commands, at(ms - 50), at(ms));
            assert_eq!(meter.advance(at(ms), schedule, |mark| marks.push(mark)), goes_on);
        }
        meter.record(32, at(0), at(3000));
        let second = |number, commits| Mark::Second { number, commits };
        assert_eq!(marks, [Mark::Begin, second(1, 4), second(2, 24), Mark::End]);
        let Driven { committed, committed_ever, elapsed, latency, .. } = meter.driven;
        assert_eq!((committed, committed_ever, latency.len()), (28, 63, 28));
        assert_eq!(elapsed, Duration::from_millis(2100));
        assert!(latency.equivalent(latency.max(), 50_000_000));
    }
}
