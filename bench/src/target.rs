//! [`Target`]: a measured value beside its limit.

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
    pub is_check: bool,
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

/// Returns a table that shows whether each target was met.
pub fn table<'a>(targets: impl IntoIterator<Item = &'a Target>) -> Table {
    let mut table = Table::new("targets", &["", "measured", "", "limit", ""]);
    for target in targets {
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
    table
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
}
