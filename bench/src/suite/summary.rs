//! Condenses the results of the parts into one table and its charts.

use serde::Serialize;
use serde_json::Value;

use super::parts::{Row, Topic};
use crate::page;
use crate::report::{Table, grouped, median, micros};

/// The results of one row in one round.
#[derive(Debug, Serialize)]
pub struct Round {
    /// The throughput, in the unit of the row.
    per_second: f64,
    p50_us: Option<f64>,
    p99_us: Option<f64>,
    p999_us: Option<f64>,
    cpu_us_per_commit: Option<f64>,
}

impl Round {
    /// Takes the results of `row` from the JSON of its part. Returns `None` if there are none.
    pub fn new(row: &Row, json: &Value) -> Option<Self> {
        let found = (row.select)(json);
        let keys = ["mib_per_s", "commits_per_second", "reads_per_second"];
        let per_second = keys.into_iter().find_map(|key| found[key].as_f64());
        let us = |key: &str| found.get("latency").unwrap_or(found)[key].as_f64();
        Some(Self {
            per_second: per_second.filter(|rate| *rate > 0.0)?,
            p50_us: us("p50_us"),
            p99_us: us("p99_us"),
            p999_us: us("p999_us"),
            cpu_us_per_commit: found["cpu_us_per_commit"].as_f64(),
        })
    }
}

/// The results of one row in all rounds.
#[derive(Debug, Serialize)]
pub struct Line {
    name: &'static str,
    unit: &'static str,
    baseline: bool,
    failed: bool,
    rounds: Vec<Round>,
    #[serde(skip)]
    against: Option<&'static str>,
    #[serde(skip)]
    chart: Option<&'static str>,
}

impl Line {
    /// Collects the results of `row` from the JSON of each round.
    pub fn new(topic: Topic, row: &Row, runs: &[Value], failed: bool) -> Self {
        let unit = match topic {
            Topic::Log => "MiB/s",
            Topic::Commits | Topic::Shards => "commits/s",
            Topic::Reads => "reads/s",
        };
        let rounds = runs.iter().filter(|_| !failed).filter_map(|json| Round::new(row, json));
        let Row { name, is_baseline: baseline, against, chart, .. } = *row;
        Self { name, unit, baseline, failed, rounds: rounds.collect(), against, chart }
    }

    fn median(&self, figure: fn(&Round) -> Option<f64>) -> Option<f64> {
        median(self.rounds.iter().filter_map(figure))
    }

    fn rate(&self) -> Option<f64> {
        self.median(|round| Some(round.per_second))
    }

    fn cells(&self, baseline: Option<&Self>) -> Vec<String> {
        let Some(rate) = self.rate() else {
            return vec![
                self.name.into(),
                if self.failed { page::FAILED } else { "not run" }.into(),
            ];
        };
        let number = if rate < 100.0 { format!("{rate:.1}") } else { grouped(rate.round() as u64) };
        let deviations = self.rounds.iter().map(|round| (round.per_second / rate - 1.0).abs());
        let spread = format!("±{:.0} %", 100.0 * deviations.fold(0.0, f64::max));
        let share = baseline.and_then(|line| {
            let kind = line.name.split(':').next()?;
            Some(format!("{:.0} % of the {kind}", 100.0 * rate / line.rate()?))
        });
        vec![
            self.name.into(),
            format!("{number} {}", self.unit),
            if self.rounds.len() > 1 { spread } else { "-".into() },
            self.median(|round| round.p50_us).map_or("-".into(), micros),
            self.median(|round| round.p99_us).map_or("-".into(), micros),
            self.median(|round| round.cpu_us_per_commit)
                .map_or("-".into(), |us| format!("{us:.2} us")),
            share.unwrap_or_default(),
        ]
    }

    /// Adds the latency to its chart.
    pub fn plot(&self) {
        let points = [
            (0.5, self.median(|round| round.p50_us)),
            (0.99, self.median(|round| round.p99_us)),
            (0.999, self.median(|round| round.p999_us)),
        ];
        for (quantile, us) in points {
            if let (Some(title), Some(us)) = (self.chart, us) {
                page::percentile(title, self.name, quantile, us);
            }
        }
    }
}

/// Returns the summary table.
pub fn table(lines: &[Line]) -> Table {
    let title = match lines.iter().map(|line| line.rounds.len()).max() {
        Some(rounds @ 2..) => format!("Summary: medians of {rounds} rounds"),
        _ => "Summary: one round".to_owned(),
    };
    let mut table = Table::new(title, &["", "throughput", "spread", "p50", "p99", "CPU", "share"]);
    for line in lines {
        table.row(line.cells(lines.iter().find(|other| Some(other.name) == line.against)));
    }
    table
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::suite::parts::PARTS;

    #[test]
    fn a_row_shows_medians_and_the_share_of_its_baseline() {
        let runs = [3000, 1800, 2000].map(|rate| {
            let floor = json!({"commits_per_second": 8000});
            json!({"commits_per_second": rate, "cpu_us_per_commit": 0.5, "floor": floor,
                "latency": {"p50_us": rate}})
        });
        let part = &PARTS[3];
        let lines = part.rows.iter().map(|row| Line::new(part.topic, row, &runs, false));
        let text = table(&Vec::from_iter(lines)).render();
        let words = Vec::from_iter(text.split_whitespace()).join(" ");
        assert!(
            words.ends_with("2,000 commits/s ±50 % 2.00 ms - 0.50 us 25 % of the floor"),
            "{text}"
        );
        assert!(Round::new(&part.rows[0], &json!({"floor": null})).is_none());
    }
}
