//! Condenses the results of the parts into one table for each topic, and into charts.

use clap::ValueEnum as _;
use coracle_bench::page::{self, rounded};
use coracle_bench::report::{self, Table, median};
use serde::Serialize;
use serde_json::Value;

use super::Outcome;
use super::parts::{Row, Topic};

const HEADS: [&str; 11] = [
    "load",
    "throughput",
    "spread",
    "floor",
    "share of the floor",
    "multiple of openraft",
    "outage",
    "p50",
    "p99",
    "CPU",
    "command",
];

/// The results of one row in one round.
#[derive(Serialize)]
pub struct Round {
    /// The throughput, in the unit of the row.
    per_second: f64,
    p50_us: Option<f64>,
    p99_us: Option<f64>,
    p999_us: Option<f64>,
    cpu_us_per_commit: Option<f64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    outage_seconds: Option<f64>,
}

impl Round {
    /// Takes the results of `row` from the JSON of its part. Returns `None` if there are none.
    pub fn new(row: &Row, json: &Value) -> Option<Self> {
        let found = (row.select)(json);
        let keys = ["mib_per_s", "commits_per_second", "reads_per_second", "per_second"];
        let per_second = keys.into_iter().find_map(|key| found.get(key)).unwrap_or(found);
        let us = |key: &str| found.get("latency").unwrap_or(found)[key].as_f64();
        Some(Self {
            per_second: per_second.as_f64().filter(|rate| *rate > 0.0)?,
            p50_us: us("p50_us"),
            p99_us: us("p99_us"),
            p999_us: us("p999_us"),
            cpu_us_per_commit: found["cpu_us_per_commit"].as_f64(),
            outage_seconds: found["faults"][0]["outage_seconds"].as_f64(),
        })
    }
}

/// The results of one row in all rounds.
#[derive(Serialize)]
pub struct Line<'a> {
    name: &'static str,
    unit: &'static str,
    baseline: bool,
    failed: bool,
    rounds: Vec<Round>,
    #[serde(skip)]
    against: Option<&'static str>,
    #[serde(skip)]
    outcome: &'a Outcome,
}

impl<'a> Line<'a> {
    /// Collects the results of each row of a part.
    pub fn all_of(outcome: &'a Outcome) -> impl Iterator<Item = Self> {
        let failed = outcome.error.is_some();
        outcome.part.rows.iter().map(move |row @ &Row { name, unit, against, .. }| {
            let runs = outcome.runs.iter().filter(|_| !failed);
            let rounds = runs.filter_map(|json| Round::new(row, json)).collect();
            Self { name, unit, baseline: row.is_baseline(), failed, rounds, against, outcome }
        })
    }

    fn median(&self, figure: fn(&Round) -> Option<f64>) -> Option<f64> {
        median(self.rounds.iter().filter_map(figure))
    }

    fn rate(&self) -> Option<f64> {
        self.median(|round| Some(round.per_second))
    }

    fn floor(&self, lines: &[Self]) -> Option<f64> {
        lines.iter().find(|other| Some(other.name) == self.against)?.rate()
    }

    /// Returns a cell for each of [`HEADS`].
    fn cells(&self, lines: &[Self]) -> [Option<String>; HEADS.len()] {
        let (rate, floor) = (self.rate(), self.floor(lines));
        let ratio = |other: Option<f64>| Some(rounded(rate? / other?));
        let missing = if self.failed { page::FAILED } else { "not run" };
        let spread = |rate: f64| {
            let deviations = self.rounds.iter().map(|round| (round.per_second / rate - 1.0).abs());
            format!("±{:.0} %", 100.0 * deviations.fold(0.0, f64::max))
        };
        let openraft = self.outcome.openraft.iter().map(|run| run["commits_per_second"].as_f64());
        [
            Some(self.name.into()),
            Some(rate.map_or(missing.into(), |rate| format!("{} {}", rounded(rate), self.unit))),
            rate.filter(|_| self.rounds.len() > 1).map(spread),
            floor.map(rounded),
            ratio(floor),
            ratio(median(openraft.flatten())),
            self.median(|round| Some(round.outage_seconds? * 1e6)).map(time),
            self.median(|round| round.p50_us).map(time),
            self.median(|round| round.p99_us).map(time),
            self.median(|round| round.cpu_us_per_commit).map(time),
            Some(format!("`{}`", self.outcome.command)),
        ]
    }

    /// Adds the row to the charts.
    pub fn plot(&self, lines: &[Self]) -> Option<()> {
        let rate = self.rate()?;
        match self.outcome.part.topic {
            Topic::Commits | Topic::Shards => page::throughput(self.name, rate, self.floor(lines)?),
            Topic::Latency => {
                page::latency_at_rate("p50", rate, self.median(|round| round.p50_us)?);
                page::latency_at_rate("p99", rate, self.median(|round| round.p99_us)?);
            }
            Topic::Failover => {
                let run = self.outcome.runs.first()?;
                for (second, counts) in (1..).zip(run["progress"].as_array()?) {
                    page::rate("commits", second, counts["ok"].as_u64()?);
                    if let Some(us) = counts["p99_us"].as_f64().filter(|us| *us > 0.0) {
                        page::latency("p99", second, us);
                    }
                }
                let time = |key| run["faults"][0][key].as_f64();
                page::mark(time("outage_from")?, time("outage_to")?, self.name);
            }
            Topic::Log | Topic::Reads | Topic::Store | Topic::Feeds => {}
        }
        Some(())
    }
}

fn time(us: f64) -> String {
    match us {
        995e3.. => format!("{} s", rounded(us / 1e6)),
        995.0.. => format!("{} ms", rounded(us / 1e3)),
        _ => format!("{} us", rounded(us)),
    }
}

/// Returns the heads and the rows of a topic, without empty columns. The last is the command.
fn rows(topic: Topic, lines: &[Line<'_>]) -> Vec<Vec<String>> {
    let shown = lines.iter().filter(|line| line.outcome.part.topic == topic && !line.baseline);
    let rows = Vec::from_iter(shown.map(|line| line.cells(lines)));
    let columns = (0..HEADS.len()).filter(|&column| rows.iter().any(|row| row[column].is_some()));
    let heads = HEADS.map(|head| Some(head.to_owned()));
    let all = [&heads].into_iter().chain(&rows);
    all.map(|row| columns.clone().map(|at| row[at].clone().unwrap_or_default()).collect()).collect()
}

fn markdown(rows: &[Vec<String>]) -> String {
    let mut lines = Vec::from_iter(rows.iter().map(|row| format!("| {} |\n", row.join(" | "))));
    lines.insert(1, "|---".repeat(rows[0].len()) + "|\n");
    lines.concat()
}

/// Prints the table of each topic that has one, and adds it to the page.
pub fn print(lines: &[Line<'_>], as_markdown: bool) {
    for &topic in Topic::value_variants() {
        let mut rows = rows(topic, lines);
        let title = topic.to_possible_value().and_then(|it| Some(it.get_help()?.to_string()));
        let Some(title) = title.filter(|_| rows.len() > 1) else { continue };
        let with_commands = markdown(&rows);
        rows.iter_mut().for_each(|row| drop(row.pop()));
        if as_markdown {
            page::summary(&title, true, &rows);
            report::print_only(&format!("### {title}\n\n{with_commands}\n"));
        } else {
            let mut table = Table::new(title, &Vec::from_iter(rows[0].iter().map(String::as_str)));
            rows.drain(1..).for_each(|row| table.row(row));
            table.print();
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::suite::parts::PARTS;

    #[test]
    fn a_row_shows_rounded_medians_beside_its_baselines_and_its_command() {
        let runs = [3018, 1800, 2012].map(|rate| {
            let floor = json!({"commits_per_second": 8000});
            json!({"per_second": rate, "floor": floor, "latency": {"p50_us": rate}})
        });
        let (part, openraft) = (&PARTS[1], vec![json!({"commits_per_second": 1000})]);
        let outcome =
            Outcome { part, command: "run".into(), runs: runs.into(), openraft, error: None };
        let text = markdown(&rows(part.topic, &Vec::from_iter(Line::all_of(&outcome))));
        let row = "16 B | 2.0k commits/s | ±50 % | 8.0k | 0.25 | 2.0 | 2.0 ms | `run` |\n";
        assert!(text.ends_with(row) && text.lines().count() == 3, "{text}");
        assert!(Round::new(&part.rows[0], &json!({"floor": null})).is_none());
    }

    #[test]
    fn each_baseline_is_in_the_topic_that_needs_it() {
        let rows = || PARTS.iter().flat_map(|part| part.rows.iter().map(|row| (part.topic, row)));
        for (topic, name) in rows().filter_map(|(topic, row)| Some((topic, row.against?))) {
            assert!(rows().any(|(other, row)| other == topic && row.name == name), "{name}");
        }
    }
}
