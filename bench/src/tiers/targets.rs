//! The targets of a scenario, and the report that compares the results with them.

use std::collections::BTreeMap;

use serde::Serialize;

use crate::report::Table;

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
    /// The measured value. NaN means that it could not be measured, which counts as a miss.
    pub figure: f64,
    /// The unit of the value and the limit.
    pub unit: &'static str,
    /// The direction of the limit.
    pub rule: Rule,
    /// The limit.
    pub limit: f64,
    /// Whether the value is within the limit.
    pub met: bool,
}

impl Target {
    /// Creates a target that requires `figure` to be at most `limit`.
    pub fn at_most(what: impl Into<String>, figure: f64, limit: f64, unit: &'static str) -> Self {
        let (what, met) = (what.into(), figure <= limit);
        Self { what, figure, unit, rule: Rule::AtMost, limit, met }
    }

    /// Creates a target that requires `figure` to be at least `limit`.
    pub fn at_least(what: impl Into<String>, figure: f64, limit: f64, unit: &'static str) -> Self {
        let (what, met) = (what.into(), figure >= limit);
        Self { what, figure, unit, rule: Rule::AtLeast, limit, met }
    }

    /// Creates a target that requires `holds` to be true. The report shows it as 1 or 0, with a
    /// limit of 1.
    pub fn holds(what: impl Into<String>, holds: bool) -> Self {
        Self::at_least(what, f64::from(u8::from(holds)), 1.0, "")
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

    /// Prints the result in human-readable form.
    pub fn print(&self) {
        self.tables.iter().for_each(Table::print);
        let mut table = Table::new("targets", &["", "measured", "", "limit", ""]);
        for target in &self.targets {
            let number = |value: f64| format!("{} {}", short(value), target.unit);
            let sign = if target.rule == Rule::AtMost { "<=" } else { ">=" };
            let met = if target.met { "met" } else { "MISSED" };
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

/// Formats a number, with two decimals if it is small.
pub fn short(value: f64) -> String {
    if value.abs() < 100.0 { format!("{value:.2}") } else { format!("{value:.0}") }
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
}
