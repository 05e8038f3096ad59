//! [`Report`]: the results of a scenario.

use std::collections::BTreeMap;

use coracle_bench::frame::{self, Fallible, Limit};
use coracle_bench::report::Table;
use serde::Serialize;

/// The result of a scenario.
#[derive(Debug, Serialize)]
pub struct Report {
    /// The name of the scenario.
    pub scenario: &'static str,
    /// The arguments that all nodes were given.
    pub settings: Vec<String>,
    /// The checks, and the figures that have a limit.
    pub targets: Vec<Limit>,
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

    /// Prints the summary. Fails as [`frame::judge`] does, or if a figure has no samples.
    pub fn verdict(&self) -> Fallible {
        frame::judge(&self.targets)?;
        let empty = self.targets.iter().find(|limit| !limit.figure.is_finite());
        let Some(Limit { what, .. }) = empty else { return Ok(()) };
        Err(format!("too few samples to measure {what:?}; use larger sizes or more time").into())
    }
}

#[cfg(test)]
mod tests {
    use coracle_bench::report::peak;

    use super::*;

    #[test]
    fn missing_samples_fail_a_run() {
        for figure in [f64::INFINITY, peak([]), peak([f64::NAN, 2.0]), peak([2.0, f64::NAN])] {
            let targets = vec![Limit::at_least("a", figure, 1.0, "")];
            assert!(Report { targets, ..Report::new("test", Vec::new()) }.verdict().is_err());
        }
        assert_eq!(peak([1.0, 3.0, 2.0]), 3.0);
    }
}
