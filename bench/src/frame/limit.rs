//! [`Limit`]: a measured value beside its limit.

use serde::Serialize;

use crate::page::FAILED;
use crate::report::{Table, short};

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
pub struct Limit {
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
    /// Whether the limit is about correctness, so that a miss always fails the run.
    #[serde(skip)]
    pub is_check: bool,
}

impl Limit {
    /// Creates a limit that requires `figure` to be at most `limit`.
    pub fn at_most(what: impl Into<String>, figure: f64, limit: f64, unit: &'static str) -> Self {
        let (what, met) = (what.into(), figure.is_finite() && figure <= limit);
        Self { what, figure, unit, rule: Rule::AtMost, limit, met, is_check: false }
    }

    /// Creates a limit that requires `figure` to be at least `limit`.
    pub fn at_least(what: impl Into<String>, figure: f64, limit: f64, unit: &'static str) -> Self {
        let (what, met) = (what.into(), figure.is_finite() && figure >= limit);
        Self { what, figure, unit, rule: Rule::AtLeast, limit, met, is_check: false }
    }

    /// Creates a check that requires `holds` to be true. JSON has it as 1 or 0, with a
    /// limit of 1.
    pub fn holds(what: impl Into<String>, holds: bool) -> Self {
        Self { is_check: true, ..Self::at_least(what, f64::from(u8::from(holds)), 1.0, "") }
    }
}

/// Returns a table of the figures. It has their limits only if the run `is_strict`.
pub fn table(limits: &[Limit], is_strict: bool) -> Table {
    let heads = ["", "measured", "limit", ""];
    let mut table = Table::new("summary", &heads[..if is_strict { 4 } else { 2 }]);
    for limit in limits {
        let number = |value: f64| format!("{} {}", short(value), limit.unit).trim_end().to_owned();
        let verdict = if limit.met { "ok" } else { FAILED }.to_owned();
        let (what, figure) = (limit.what.clone(), number(limit.figure));
        let sign = if limit.rule == Rule::AtMost { "<=" } else { ">=" };
        if limit.is_check {
            table.row([what, verdict]);
        } else if is_strict {
            table.row([what, figure, format!("{sign} {}", number(limit.limit)), verdict]);
        } else {
            table.row([what, figure]);
        }
    }
    table
}

/// Fails if a check has failed, or if the run `is_strict` and a limit is not met.
pub fn verdict(limits: &[Limit], is_strict: bool) -> Result<(), String> {
    let failed = limits.iter().filter(|limit| !limit.met && (limit.is_check || is_strict));
    let failed = Vec::from_iter(failed.map(|limit| limit.what.as_str())).join("; ");
    if failed.is_empty() { Ok(()) } else { Err(format!("these checks failed: {failed}")) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limits_are_met_on_their_own_side_and_never_by_what_is_no_number() {
        assert!(Limit::at_most("a", 1.0, 1.0, "s").met);
        assert!(!Limit::at_most("a", 1.1, 1.0, "s").met);
        assert!(Limit::at_least("a", 1.0, 1.0, "s").met);
        assert!(!Limit::at_least("a", 0.9, 1.0, "s").met);
        assert!(!Limit::at_least("a", f64::NAN, 1.0, "s").met);
        assert!(!Limit::at_most("a", f64::NAN, 1.0, "s").met);
        assert!(Limit::holds("a", true).met && !Limit::holds("a", false).met);
    }

    #[test]
    fn limits_show_and_count_only_in_a_strict_run_and_checks_always() {
        for is_strict in [false, true] {
            let slow = [Limit::at_most("pause", 2.0, 1.0, "s")];
            let text = table(&slow, is_strict).render();
            assert!(text.contains("2.00 s"), "{text}");
            assert_eq!(["1.00 s", FAILED].map(|it| text.contains(it)), [is_strict; 2], "{text}");
            assert_eq!(verdict(&slow, is_strict).is_err(), is_strict);
            assert!(verdict(&[Limit::holds("equal replicas", false)], is_strict).is_err());
        }
    }
}
