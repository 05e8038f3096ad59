//! Reports what the clients saw during the phases of a load. An empty phase has no figures.

use std::collections::BTreeMap;

use super::targets::{Report, Target};
use crate::load::background::Span;
use crate::report::{Table, grouped, micros};

/// Returns a latency quantile of `span` in microseconds, or NaN if it has no samples.
pub fn latency_us(span: &Span, quantile: f64) -> f64 {
    if span.latency.is_empty() { f64::NAN } else { span.us(quantile) }
}

/// Formats a latency quantile of `span`, or a dash if it has no samples.
pub fn latency_text(span: &Span, quantile: f64) -> String {
    if span.latency.is_empty() { "-".to_owned() } else { micros(span.us(quantile)) }
}

/// Returns the acknowledged writes per second, or NaN if `span` is too short to have samples.
pub fn writes_per_second(span: &Span) -> f64 {
    span.ok as f64 / span.seconds
}

/// Adds the statistics of the phases of a load to `report`, as a table with `title` and as figures.
pub fn report_spans(title: &str, spans: &[(&str, &Span)], report: &mut Report) {
    report.tables.push(spans_table(title, spans));
    for (name, span) in spans {
        report.figure(name.replace([' ', '\''], "_"), span_figures(span));
    }
}

/// Returns the target that no write fails in `spans`.
pub fn no_failures<'a>(spans: impl IntoIterator<Item = &'a Span>) -> Target {
    let failed: u64 = spans.into_iter().map(|span| span.errors).sum();
    Target::at_most("failed writes", failed as f64, 0.0, "")
}

/// Returns a table of the client-side statistics of `spans`.
pub fn spans_table(title: &str, spans: &[(&str, &Span)]) -> Table {
    let mut table =
        Table::new(title, &["", "seconds", "writes/s", "failed", "p50", "p99", "p99.9", "max"]);
    for (name, span) in spans {
        let rate = writes_per_second(span);
        let rate = if rate.is_finite() { grouped(rate as u64) } else { "-".to_owned() };
        let counts =
            [(*name).to_owned(), format!("{:.1}", span.seconds), rate, grouped(span.errors)];
        let latencies = [0.5, 0.99, 0.999, 1.0].map(|quantile| latency_text(span, quantile));
        table.row(counts.into_iter().chain(latencies));
    }
    table
}

/// Returns the statistics of a span for the JSON output, where NaN becomes `null`.
pub fn span_figures(span: &Span) -> BTreeMap<&'static str, f64> {
    BTreeMap::from([
        ("seconds", span.seconds),
        ("writes_per_second", writes_per_second(span)),
        ("failed", span.errors as f64),
        ("p50_us", latency_us(span, 0.5)),
        ("p99_us", latency_us(span, 0.99)),
        ("p999_us", latency_us(span, 0.999)),
        ("max_us", latency_us(span, 1.0)),
    ])
}

/// Returns a span of one second in which each write took one of `latencies_ns`.
#[cfg(test)]
pub fn span_of(latencies_ns: &[u64]) -> Span {
    let mut latency = crate::latency::latency_histogram();
    latencies_ns.iter().for_each(|ns| latency.saturating_record(*ns));
    Span { seconds: 1.0, ok: latency.len(), errors: 0, latency }
}
