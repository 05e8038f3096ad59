//! `coracle-bench compare`: shows how two JSON results differ, and fails on a regression.
//!
//! A figure has regressed if it is worse by more than the threshold and by more than its noise. If
//! the noise is unknown, the threshold alone decides.

mod figures;
mod noise;
mod results;
#[cfg(test)]
mod tests;

use std::ffi::OsStr;
use std::path::{Path, PathBuf};

use clap::Args;
use serde::Serialize;
use serde_json::{Value, json};
use thiserror::Error;

use self::figures::Figure;
use self::results::{Results, Unusable};
use crate::environment::Environment;
use crate::frame;
use crate::report::{self, JsonError, Table, grouped};

/// Options of `coracle-bench compare`.
#[derive(Args, Clone, Debug)]
pub struct CompareArgs {
    /// The results to compare with, as written by --json
    #[arg(value_name = "A.json")]
    a: PathBuf,
    /// The results to judge
    #[arg(value_name = "B.json")]
    b: PathBuf,
    /// Fail if a figure of B is worse by more than this percentage, and by more than its noise
    #[arg(long, value_name = "PERCENT", default_value_t = 10.0, value_parser = parse_percent)]
    threshold: f64,
}

fn parse_percent(text: &str) -> Result<f64, String> {
    match text.parse::<f64>() {
        Ok(percent) if (0.0..=1e6).contains(&percent) => Ok(percent),
        _ => Err("expected a percentage from 0 to 1000000, such as 10".to_owned()),
    }
}

/// The reason why a comparison fails.
#[derive(Debug, Error)]
pub enum CompareError {
    /// A file cannot be compared.
    #[error("{path} {source}")]
    File {
        /// The file.
        path: String,
        /// The reason.
        source: Unusable,
    },
    /// The files come from different kinds of runs.
    #[error("the files have too few figures in common; compare two results of the same command")]
    Unrelated,
    /// The differences cannot be written.
    #[error(transparent)]
    Json(#[from] JsonError),
    /// The second run is worse.
    #[error("regression of more than {threshold} % in: {}", .figures.join("; "))]
    Regression {
        /// The threshold in percent.
        threshold: f64,
        /// The names of the figures that regressed.
        figures: Vec<String>,
    },
}

/// Runs the command.
///
/// # Errors
/// [`CompareError`].
pub fn run(args: &CompareArgs) -> Result<(), CompareError> {
    let read = |path: &Path| {
        Results::read(path)
            .map_err(|source| CompareError::File { path: path.display().to_string(), source })
    };
    let (a, b) = (read(&args.a)?, read(&args.b)?);
    let changes = changes(&a, &b, args.threshold)?;
    frame::begin();
    let title = format!("A is {}, B is {}", args.a.display(), args.b.display());
    let mut table = Table::new(title, &["", "A", "B", "change", "noise", ""]);
    changes.iter().for_each(|change| table.row(change.row()));
    table.print();
    let warnings = warnings(&a, &b, &changes);
    warnings.iter().for_each(|warning| frame::warn(warning));
    let rows = Vec::from_iter(changes.iter().map(Change::to_json));
    frame::record(&json!({"changes": rows, "warnings": warnings}));
    let regressed = changes.iter().filter(|change| change.verdict == Verdict::Regression);
    let figures = Vec::from_iter(regressed.map(|change| change.name.to_owned()));
    if !figures.is_empty() {
        return Err(CompareError::Regression { threshold: args.threshold, figures });
    }
    report::print(&format!("no regression beyond {} % and the noise\n", args.threshold));
    Ok(())
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
enum Verdict {
    Baseline,
    WithinThreshold,
    WithinNoise,
    Improvement,
    Regression,
}

/// The difference in one figure.
#[derive(Debug)]
struct Change<'a> {
    name: &'a str,
    a: &'a Figure,
    b: &'a Figure,
    /// The difference and its noise, in percent of A.
    percent: f64,
    noise: Option<f64>,
    verdict: Verdict,
}

impl<'a> Change<'a> {
    fn new(name: &'a str, a: &'a Figure, b: &'a Figure, threshold: f64) -> Self {
        let percent_of_a = |x: f64| if x == 0.0 { 0.0 } else { 100.0 * x / a.value.abs() };
        let percent = percent_of_a(b.value - a.value);
        let resolution = a.resolution.zip(b.resolution).map(|(a, b)| a.max(b));
        let noise = noise::of_difference(&a.samples, &b.samples).or(resolution).map(percent_of_a);
        let verdict = if a.is_baseline {
            Verdict::Baseline
        } else if percent.abs() <= threshold {
            Verdict::WithinThreshold
        } else if noise.is_some_and(|noise| percent.abs() < noise) {
            Verdict::WithinNoise
        } else if (percent > 0.0) == a.unit.is_gain() {
            Verdict::Improvement
        } else {
            Verdict::Regression
        };
        Self { name, a, b, percent, noise, verdict }
    }

    fn to_json(&self) -> Value {
        json!({
            "name": self.name,
            "a": self.a.value,
            "b": self.b.value,
            "change_percent": self.percent,
            "noise_percent": self.noise,
            "verdict": self.verdict,
        })
    }

    fn row(&self) -> [String; 6] {
        let verdict = match self.verdict {
            Verdict::Baseline => "baseline",
            Verdict::WithinThreshold => "",
            Verdict::WithinNoise => "within the noise",
            Verdict::Improvement => "better",
            Verdict::Regression => "REGRESSION",
        };
        [
            self.name.to_owned(),
            self.a.unit.show(self.a.value),
            self.b.unit.show(self.b.value),
            format!("{:+.1} %", self.percent),
            self.noise.map_or("unknown".to_owned(), |noise| format!("±{noise:.1} %")),
            verdict.to_owned(),
        ]
    }
}

/// Compares the figures that both runs have.
fn changes<'a>(
    a: &'a Results,
    b: &'a Results,
    threshold: f64,
) -> Result<Vec<Change<'a>>, CompareError> {
    let changes = Vec::from_iter(a.figures.iter().filter_map(|(name, figure)| {
        Some(Change::new(name, figure, b.figures.get(name)?, threshold))
    }));
    // Different commands share a few names by coincidence.
    let judged = |run: &Results| run.figures.values().filter(|figure| !figure.is_baseline).count();
    let common = changes.iter().filter(|change| change.verdict != Verdict::Baseline).count();
    if 2 * common <= judged(a).min(judged(b)) { Err(CompareError::Unrelated) } else { Ok(changes) }
}

/// Returns the file name of the program that wrote a result.
fn program(environment: &Environment) -> Option<&OsStr> {
    Path::new(environment.command_line.first()?).file_name()
}

/// Returns the reasons to doubt the comparison.
fn warnings(a: &Results, b: &Results, changes: &[Change<'_>]) -> Vec<String> {
    let mut warnings = Vec::new();
    for (name, in_a) in &a.options {
        if let Some(in_b) = b.options.get(name).filter(|in_b| *in_b != in_a) {
            warnings.push(format!("the options differ: {name} is {in_a} in A, {in_b} in B"));
        }
    }
    if let (Some(a), Some(b)) = (&a.environment, &b.environment) {
        if let Some((in_a, in_b)) = program(a).zip(program(b)).filter(|(a, b)| a != b) {
            let (in_a, in_b) = (in_a.display(), in_b.display());
            warnings.push(format!("the program differs: \"{in_a}\" in A, \"{in_b}\" in B"));
        }
        let facts = b.facts();
        for (name, in_a) in a.facts() {
            if let Some((_, in_b)) = facts.iter().find(|fact| fact.0 == name && fact.1 != in_a) {
                warnings.push(format!("the {name} differs: \"{in_a}\" in A, \"{in_b}\" in B"));
            }
        }
    }
    for (name, run, other) in [("A", a, b), ("B", b, a)] {
        if run.environment.is_none() {
            warnings.push(format!("{name} does not record its machine, which may differ"));
        }
        if run.failed_requests > 0 {
            warnings.push(format!("{} requests failed in {name}", grouped(run.failed_requests)));
        }
        let mut unmatched = run.figures.keys().filter(|key| !other.figures.contains_key(*key));
        if let Some(first) = unmatched.next() {
            let count = 1 + unmatched.count();
            warnings.push(format!("only {name} has {count} figure(s), such as {first}"));
        }
    }
    let is_decided =
        |change: &&Change<'_>| matches!(change.verdict, Verdict::Regression | Verdict::Improvement);
    let unknown = changes.iter().filter(is_decided).filter(|change| change.noise.is_none());
    let names = Vec::from_iter(unknown.map(|change| change.name)).join("; ");
    if !names.is_empty() {
        warnings.push(format!(
            "the noise is unknown, so the threshold alone decides, where a file has fewer than \
             three samples of a figure: {names}"
        ));
    }
    warnings
}
