//! The report that compares the results of a scenario with its targets.

use std::collections::BTreeMap;

use serde::Serialize;

use super::TiersError;
use crate::report::{self, Table};
use crate::target::{self, Target};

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
        target::table(&self.targets).print();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::target::peak;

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
