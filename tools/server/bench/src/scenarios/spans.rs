//! Reports what the clients saw during the phases of a load. An empty phase has no figures.

use coracle_bench::driver::Results;
use coracle_bench::frame::Limit;
use coracle_bench::report::{Table, grouped, micros, three_digits};
use serde::Serialize;

use super::outcome::Report;
use crate::load::background::Span;

/// The statistics of a phase. Figures without samples are NaN, which is `null` in JSON.
#[derive(Clone, Copy, Debug, Serialize)]
pub struct Figures {
    seconds: f64,
    writes_per_second: f64,
    failed: u64,
    p50_us: f64,
    p99_us: f64,
    p999_us: f64,
    max_us: f64,
}

impl From<&Span> for Figures {
    fn from(span: &Span) -> Self {
        Self {
            seconds: span.seconds,
            writes_per_second: writes_per_second(span),
            failed: span.errors,
            p50_us: latency_us(span, 0.5),
            p99_us: latency_us(span, 0.99),
            p999_us: latency_us(span, 0.999),
            max_us: latency_us(span, 1.0),
        }
    }
}

/// Covers a whole closed-loop load, including the last interval, which no span contains.
impl From<&Results> for Figures {
    fn from(outcome: &Results) -> Self {
        let latency = &outcome.latency;
        let sampled = |us| if latency.count > 0 { us } else { f64::NAN };
        Self {
            seconds: outcome.seconds,
            writes_per_second: outcome.per_second,
            failed: outcome.errors.values().sum(),
            p50_us: sampled(latency.p50_us),
            p99_us: sampled(latency.p99_us),
            p999_us: sampled(latency.p999_us),
            max_us: sampled(latency.max_us),
        }
    }
}

/// Returns a latency quantile of `span` in microseconds, or NaN if it has no samples.
pub fn latency_us(span: &Span, quantile: f64) -> f64 {
    if span.latency.is_empty() { f64::NAN } else { span.us(quantile) }
}

/// Formats a latency in microseconds, or a dash if it has no samples.
pub fn latency_text(us: f64) -> String {
    if us.is_nan() { "-".to_owned() } else { micros(us) }
}

/// Returns the acknowledged writes per second, or NaN if `span` is too short to have samples.
pub fn writes_per_second(span: &Span) -> f64 {
    span.ok as f64 / span.seconds
}

/// Adds the statistics of the phases of a load to `report`, as a table with `title` and as figures.
pub fn report_spans(title: &str, spans: &[(&str, &Span)], report: &mut Report) {
    let phases = Vec::from_iter(spans.iter().map(|(name, span)| (*name, Figures::from(*span))));
    report.tables.push(table(title, &phases));
    for (name, figures) in phases {
        report.figure(name.replace([' ', '\''], "_"), figures);
    }
}

/// Returns the limit that no write fails in `spans`.
pub fn no_failures<'a>(spans: impl IntoIterator<Item = &'a Span>) -> Limit {
    let failed: u64 = spans.into_iter().map(|span| span.errors).sum();
    Limit::at_most("failed writes", failed as f64, 0.0, "")
}

/// Returns a table with a row for each of the named `phases`.
pub fn table(title: &str, phases: &[(&str, Figures)]) -> Table {
    let mut table =
        Table::new(title, &["", "seconds", "writes/s", "failed", "p50", "p99", "p99.9", "max"]);
    for &(name, phase) in phases {
        let rate = phase.writes_per_second;
        let rate = if rate.is_finite() { three_digits(rate) } else { "-".to_owned() };
        let counts =
            [name.to_owned(), format!("{:.1}", phase.seconds), rate, grouped(phase.failed)];
        let latencies = [phase.p50_us, phase.p99_us, phase.p999_us, phase.max_us];
        table.row(counts.into_iter().chain(latencies.map(latency_text)));
    }
    table
}

/// Returns a span of one second in which each write took one of `latencies_ns`.
#[cfg(test)]
pub fn span_of(latencies_ns: &[u64]) -> Span {
    let mut latency = coracle_bench::latency::latency_histogram();
    latencies_ns.iter().for_each(|ns| latency.saturating_record(*ns));
    Span { seconds: 1.0, ok: latency.len(), errors: 0, latency }
}
