//! `--html`: reports a run as one self-contained page that needs no scripts or network.
//!
//! Like standard output, the page is global to the process: commands add tables and curves as they
//! report, and [`Page`] writes it. The page embeds its data, so that a later run can be
//! compared with it.

mod chart;
mod command;
mod html;

use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};

use hdrhistogram::Histogram;
use serde::{Deserialize, Serialize};

use self::chart::{Axes, Bar, Mark, Point};
pub use self::chart::{BEST_STEP, REJECTED_STEPS, rounded};
pub use self::command::Page;

/// The chart title for commands that have only one distribution chart.
pub const DISTRIBUTION: &str = "Latency distribution";

/// The text of a summary cell that is highlighted as a failure.
pub const FAILED: &str = "FAILED";

static RUN: Mutex<Option<Run>> = Mutex::new(None);

#[derive(Debug, Default, PartialEq, Deserialize, Serialize)]
struct Run {
    name: String,
    command: String,
    /// The printed output, except for the tables.
    text: String,
    /// The charts, by title.
    charts: BTreeMap<String, Chart>,
    #[serde(default)]
    bars: Vec<Bar>,
    #[serde(default)]
    marks: Vec<Mark>,
    #[serde(default)]
    summaries: Vec<Summary>,
    /// A one-line description of the machine.
    #[serde(default)]
    machine: String,
    /// The reason why the results are incomplete or invalid.
    alert: Option<String>,
}

#[derive(Debug, PartialEq, Deserialize, Serialize)]
struct Chart {
    axes: Axes,
    curves: BTreeMap<String, Vec<Point>>,
}

/// A table.
#[derive(Debug, PartialEq, Deserialize, Serialize)]
struct Summary {
    title: String,
    /// Whether the first row holds column headers. If so, the other rows hold numbers.
    has_heads: bool,
    rows: Vec<Vec<String>>,
}

impl Run {
    fn plot(&mut self, title: &str, axes: Axes, curve: &str, points: &[Point]) {
        let chart =
            self.charts.entry(title.to_owned()).or_insert(Chart { axes, curves: BTreeMap::new() });
        chart.curves.entry(curve.to_owned()).or_default().extend(points);
    }
}

fn record(change: impl FnOnce(&mut Run)) {
    RUN.lock().unwrap_or_else(PoisonError::into_inner).as_mut().map(change);
}

/// Adds printed text.
pub fn text(text: &str) {
    record(|run| run.text += text);
}

/// Adds a table.
pub fn summary(title: &str, has_heads: bool, rows: &[Vec<String>]) {
    let summary = Summary { title: title.to_owned(), has_heads, rows: rows.to_vec() };
    record(|run| run.summaries.push(summary));
}

/// Adds a throughput and that of its floor to the first chart.
pub fn throughput(name: &str, per_second: f64, floor_per_second: f64) {
    record(|run| run.bars.push(Bar { name: name.to_owned(), per_second, floor_per_second }));
}

/// Adds a distribution of latencies in nanoseconds, up to the highest percentile that the sample
/// count supports.
pub fn distribution(title: &str, curve: &str, latencies: &Histogram<u64>) {
    let nines = (0..=120)
        .map(|step| f64::from(step) / 20.0)
        .take_while(|nines| 10_f64.powf(*nines) <= latencies.len() as f64);
    let points = nines
        .map(|nines| (nines, latencies.value_at_quantile(1.0 - 10_f64.powf(-nines)) as f64 / 1e3));
    record(|run| run.plot(title, Axes::LatencyByPercentile, curve, &Vec::from_iter(points)));
}

/// Adds the number of events in one second.
pub fn rate(curve: &str, second: u64, count: u64) {
    record(|run| {
        run.plot("Rate per second", Axes::RateOverTime, curve, &[(second as f64, count as f64)])
    });
}

/// Adds the latency for one second of the run.
pub fn latency(curve: &str, second: u64, us: f64) {
    record(|run| {
        run.plot("Latency over time", Axes::LatencyOverTime, curve, &[(second as f64, us)])
    });
}

/// Adds the latency at one throughput of a sweep.
pub fn latency_at_rate(curve: &str, per_second: f64, us: f64) {
    let title = "Latency by achieved throughput";
    record(|run| run.plot(title, Axes::LatencyByRate, curve, &[(per_second, us)]));
}

/// Adds a labelled band to the charts over time.
pub fn mark(from_second: f64, to_second: f64, label: &str) {
    let mark = Mark { from: from_second, to: to_second, label: label.to_owned() };
    record(|run| run.marks.push(mark));
}
