//! The targets of a scenario, and the report that compares the results with them.

use std::collections::BTreeMap;

use serde::Serialize;

use super::TiersError;
use crate::report::{self, Table};

/// The direction of a limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum Rule {
    /// The limit is an upper bound.
    AtMost,
    /// The limit is a lower bound.
    AtLeast,
}

/// A measured value, its limit, and whether the limit was met.
#[derive(Clone, Debug, Serialize)]
pub struct Target {
    /// A description of the measurement.
    pub what: String,
    /// The measured value. It is not finite if it could not be measured, and then meets no limit.
    pub figure: f64,
    /// The unit of the value and the limit.
    pub unit: &'static str,
    /// The direction of the limit.
    pub rule: Rule,
    /// The limit.
    pub limit: f64,
    /// Whether the value is within the limit.
    pub met: bool,
    /// Whether the target is about correctness, so that a miss always fails the run.
    #[serde(skip)]
    is_check: bool,
}

impl Target {
    /// Creates a target that requires `figure` to be at most `limit`.
    pub fn at_most(what: impl Into<String>, figure: f64, limit: f64, unit: &'static str) -> Self {
        let (what, met) = (what.into(), figure.is_finite() && figure <= limit);
        Self { what, figure, unit, rule: Rule::AtMost, limit, met, is_check: false }
    }

    /// Creates a target that requires `figure` to be at least `limit`.
    pub fn at_least(what: impl Into<String>, figure: f64, limit: f64, unit: &'static str) -> Self {
        let (what, met) = (what.into(), figure.is_finite() && figure >= limit);
        Self { what, figure, unit, rule: Rule::AtLeast, limit, met, is_check: false }
    }

    /// Creates a check that requires `holds` to be true. The report shows it as 1 or 0, with a
    /// limit of 1.
    pub fn holds(what: impl Into<String>, holds: bool) -> Self {
        Self { is_check: true, ..Self::at_least(what, f64::from(u8::from(holds)), 1.0, "") }
    }
}

/// The result of a scenario.
#[derive(Debug, Serialize)]
pub struct Report {
    /// The name of the scenario.
    pub scenario: &'static str,
    /// The arguments that all nodes were given.
    pub settings: Vec<String>,
    /// The targets and their results.
    pub targets: Vec<Target>,
    /// All other measurements, by name.
    pub figures: BTreeMap<String, serde_json::Value>,
    /// Human-readable tables of the data in the other fields.
    #[serde(skip)]
    pub tables: Vec<Table>,
}

impl Report {
    /// Creates an empty report.
    pub fn new(scenario: &'static str, settings: Vec<String>) -> Self {
        let (targets, figures, tables) = (Vec::new(), BTreeMap::new(), Vec::new());
        Self { scenario, settings, targets, figures, tables }
    }

    /// Records a measurement for the JSON output.
    pub fn figure(&mut self, name: impl Into<String>, value: impl Serialize) {
        // Serialization fails only for maps with unsupported keys, which are not used.
        let value = serde_json::to_value(value).unwrap_or(serde_json::Value::Null);
        self.figures.insert(name.into(), value);
    }

    /// Fails if a check failed or a target has no samples, and if `strict` also for any miss.
    ///
    /// # Errors
    /// [`TiersError::Check`], [`TiersError::NoSamples`] or [`TiersError::Missed`].
    pub fn verdict(&self, strict: bool) -> Result<(), TiersError> {
        let missed = || self.targets.iter().filter(|target| !target.met);
        if let Some(check) = missed().find(|target| target.is_check) {
            return Err(TiersError::Check(check.what.clone()));
        }
        if let Some(empty) = missed().find(|target| !target.figure.is_finite()) {
            return Err(TiersError::NoSamples(empty.what.clone()));
        }
        let count = missed().count();
        if strict && count > 0 { Err(TiersError::Missed(count)) } else { Ok(()) }
    }

    /// Prints the result in human-readable form.
    pub fn print(&self) {
        self.tables.iter().for_each(Table::print);
        if self.targets.is_empty() {
            return report::print("no target was measured, because the run ended early\n");
        }
        let mut table = Table::new("targets", &["", "measured", "", "limit", ""]);
        for target in &self.targets {
            let number = |value: f64| format!("{} {}", short(value), target.unit);
            let sign = if target.rule == Rule::AtMost { "<=" } else { ">=" };
            let met = match (target.met, target.figure.is_finite()) {
                (true, _) => "met",
                (false, true) => "MISSED",
                (false, false) => "NO SAMPLES",
            };
            table.row([
                target.what.clone(),
                number(target.figure),
                sign.to_owned(),
                number(target.limit),
                met.to_owned(),
            ]);
        }
        table.print();
    }
}

/// Formats a number, with two decimals if it is small, or as a dash if it was not measured.
pub fn short(value: f64) -> String {
    if value.abs() < 100.0 { format!("{value:.2}") } else { whole(value) }
}

/// Formats a number without decimals, or as a dash if it was not measured.
pub fn whole(value: f64) -> String {
    if value.is_finite() { format!("{value:.0}") } else { "-".to_owned() }
}

/// Returns the largest figure, or NaN if there is none or one was not measured.
pub fn peak(figures: impl IntoIterator<Item = f64>) -> f64 {
    let larger = |a: f64, b: f64| if a.is_nan() || a > b { a } else { b };
    figures.into_iter().reduce(larger).unwrap_or(f64::NAN)
}

/// Converts bytes to MiB.
pub fn mib(bytes: u64) -> f64 {
    bytes as f64 / (1 << 20) as f64
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limits_are_met_on_their_own_side_and_never_by_what_is_no_number() {
        assert!(Target::at_most("a", 1.0, 1.0, "s").met);
        assert!(!Target::at_most("a", 1.1, 1.0, "s").met);
        assert!(Target::at_least("a", 1.0, 1.0, "s").met);
        assert!(!Target::at_least("a", 0.9, 1.0, "s").met);
        assert!(!Target::at_least("a", f64::NAN, 1.0, "s").met);
        assert!(!Target::at_most("a", f64::NAN, 1.0, "s").met);
        assert!(Target::holds("a", true).met && !Target::holds("a", false).met);
    }

    #[test]
    fn failed_checks_and_missing_samples_fail_a_run_that_is_not_strict() {
        let verdict = |target, strict| {
            Report { targets: vec![target], ..Report::new("test", Vec::new()) }.verdict(strict)
        };
        let slow = Target::at_most("a", 2.0, 1.0, "s");
        assert!(verdict(slow.clone(), false).is_ok());
        assert!(matches!(verdict(slow, true), Err(TiersError::Missed(1))));
        assert!(matches!(verdict(Target::holds("a", false), false), Err(TiersError::Check(_))));
        for figure in [f64::INFINITY, peak([]), peak([f64::NAN, 2.0]), peak([2.0, f64::NAN])] {
            let empty = Target::at_least("a", figure, 1.0, "");
            assert!(matches!(verdict(empty, false), Err(TiersError::NoSamples(_))), "{figure}");
        }
        assert_eq!(peak([1.0, 3.0, 2.0]), 3.0);
    }
}
