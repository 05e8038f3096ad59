//! Reports a run second by second: as progress lines, and in the charts.

use serde::Serialize;

use super::stats::Stats;
use crate::latency::LatencySummary;
use crate::page;
use crate::report::{grouped, micros};

/// One second of a run. The latencies are those of the requests that ended in it, including the
/// failed ones. In an open loop they count from the time at which a request was due.
#[derive(Clone, Debug, Serialize)]
pub struct Second {
    /// The number of the second, starting at 1 after the warm-up.
    pub second: u64,
    /// Successful requests.
    pub ok: u64,
    /// Failed requests.
    pub errors: u64,
    /// Median latency.
    pub p50_us: f64,
    /// 99th percentile of the latency.
    pub p99_us: f64,
    /// Maximum latency.
    pub max_us: f64,
    /// Age of the oldest request that had no outcome at the end of the second.
    pub waiting_us: f64,
}

impl Second {
    /// Summarises the statistics of a second.
    pub fn new(second: u64, stats: &Stats) -> Self {
        let LatencySummary { p50_us, p99_us, max_us, .. } = stats.latency().into();
        let waiting_us = stats.waiting_ns as f64 / 1e3;
        Self {
            second,
            ok: stats.ok,
            errors: stats.errors_total(),
            p50_us,
            p99_us,
            max_us,
            waiting_us,
        }
    }

    fn has_latencies(&self) -> bool {
        self.ok + self.errors > 0
    }

    /// Returns the progress line.
    pub fn line(&self) -> String {
        let [p50, p99, max] = [self.p50_us, self.p99_us, self.max_us]
            .map(|us| if self.has_latencies() { micros(us) } else { "-".to_owned() });
        let mut line =
            format!("{:>9}/s  p50 {p50:>8}  p99 {p99:>8}  max {max:>8}", grouped(self.ok));
        if self.errors > 0 {
            line += &format!("  errors {}", grouped(self.errors));
        }
        if self.waiting_us > self.max_us {
            line += &format!("  waiting for {}", micros(self.waiting_us));
        }
        line
    }

    /// Adds the second to the charts.
    pub fn plot(&self) {
        page::rate("answered", self.second, self.ok);
        page::rate("failed", self.second, self.errors);
        if self.has_latencies() {
            page::latency("p50", self.second, self.p50_us);
            page::latency("p99", self.second, self.p99_us);
        }
        // A request that is still waiting will take at least as long as it has waited.
        let worst = self.max_us.max(self.waiting_us);
        if worst > 0.0 {
            page::latency("worst", self.second, worst);
        }
    }
}
