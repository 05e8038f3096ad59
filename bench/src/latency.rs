//! Latency histograms and their summaries.

use hdrhistogram::Histogram;

use crate::report::micros;

/// Smallest latency that is distinguishable from zero, in nanoseconds.
const LATENCY_NS_MIN: u64 = 100;
/// Largest recordable latency, in nanoseconds. Larger ones are clamped.
const LATENCY_NS_MAX: u64 = 600_000_000_000;

/// Creates a histogram of nanoseconds with three significant digits.
pub fn latency_histogram() -> Histogram<u64> {
    Histogram::new_with_bounds(LATENCY_NS_MIN, LATENCY_NS_MAX, 3)
        .expect("constant bounds, accepted by the library")
}

/// A summary of a latency histogram for reports, in microseconds.
#[derive(Clone, Debug, serde::Serialize)]
pub struct LatencySummary {
    /// Number of samples.
    pub count: u64,
    /// Arithmetic mean.
    pub mean_us: f64,
    /// Median.
    pub p50_us: f64,
    /// 90th percentile.
    pub p90_us: f64,
    /// 99th percentile.
    pub p99_us: f64,
    /// 99.9th percentile.
    pub p999_us: f64,
    /// Maximum.
    pub max_us: f64,
}

impl LatencySummary {
    /// The column headers of a latency table. The first column holds the row names.
    pub const HEADS: [&str; 7] = ["latency", "mean", "p50", "p90", "p99", "p99.9", "max"];

    /// Formats the summary as a row of a latency table.
    pub fn row(&self, name: &str) -> Vec<String> {
        let figures =
            [self.mean_us, self.p50_us, self.p90_us, self.p99_us, self.p999_us, self.max_us];
        [name.to_owned()].into_iter().chain(figures.map(micros)).collect()
    }
}

impl From<&Histogram<u64>> for LatencySummary {
    fn from(histogram: &Histogram<u64>) -> Self {
        let us = |ns: u64| ns as f64 / 1e3;
        Self {
            count: histogram.len(),
            mean_us: histogram.mean() / 1e3,
            p50_us: us(histogram.value_at_quantile(0.5)),
            p90_us: us(histogram.value_at_quantile(0.9)),
            p99_us: us(histogram.value_at_quantile(0.99)),
            p999_us: us(histogram.value_at_quantile(0.999)),
            max_us: us(histogram.max()),
        }
    }
}
