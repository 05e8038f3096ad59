//! The result of `coracle-bench embedded`: its table, its JSON form and its validation.

use coracle_bench::harness::measure::{self, Rate};
use coracle_bench::report::{grouped, micros, three_digits};
use coracle_bench::{interrupt, page};
use serde::Serialize;
use thiserror::Error;

use super::baseline::{Baseline, BaselineSummary};
use super::floor::Comparison;
use super::tallies::Growth;
use super::{EmbeddedArgs, Via};

/// The reason why a run is not valid.
#[derive(Debug, Error, PartialEq, Eq)]
pub enum Mismatch {
    /// The applied commands could not be verified because a leader did not answer.
    #[error("cannot check the run: a shard did not report how many commands it has applied")]
    Unchecked,
    /// The commands of a producer did not arrive exactly once and in order.
    #[error("{0} commands were applied out of sequence: some were lost, repeated or reordered")]
    Misplaced(u64),
    /// Acknowledged commands are missing.
    #[error("{acknowledged} commands were acknowledged, but only {applied} are applied")]
    Lost {
        /// Acknowledged commands.
        acknowledged: u64,
        /// Applied commands.
        applied: u64,
    },
    /// More commands were applied than the unknown outcomes can account for.
    #[error(
        "{applied} commands are applied, but only {acknowledged} were acknowledged and {unknown} have an unknown outcome"
    )]
    Surplus {
        /// Acknowledged commands.
        acknowledged: u64,
        /// Commands that may or may not have been applied.
        unknown: u64,
        /// Applied commands.
        applied: u64,
    },
}

/// The result of a run.
#[derive(Debug, Serialize)]
pub struct Outcome {
    value_bytes: usize,
    via: Via,
    /// Whether the shards were created at run time. Absent if they are fixed.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    created: bool,
    /// The figures that every load test has.
    #[serde(flatten)]
    pub common: measure::Outcome,
    /// Comparison with the minimum cost of a commit on this machine. Absent if that was not
    /// measured.
    floor: Option<Comparison>,
    /// The merged baselines from before and after the run. Absent for a remote cluster.
    raw: Option<BaselineSummary>,
    /// Median latency divided by the lower bound from the raw disk and network latencies. Only
    /// meaningful with one proposal in flight.
    p50_to_raw: Option<f64>,
    /// Commands that the state machines applied during the run; absent if a leader did not answer.
    applied: Option<u64>,
    /// Commands of producers that were applied out of sequence.
    misplaced: u64,
}

impl Outcome {
    /// Combines the measurements of a run.
    pub fn new(
        args: &EmbeddedArgs,
        common: measure::Outcome,
        growth: Option<Growth>,
        raw: Option<&Baseline>,
        floor: Option<Rate>,
    ) -> Self {
        let compare = |floor: Rate| Comparison {
            rate: floor,
            share: common.results.per_second / floor.commits_per_second,
        };
        let raw = raw.map(Baseline::summary);
        Self {
            value_bytes: args.value_bytes(),
            via: args.via(),
            created: args.created,
            floor: floor.map(compare),
            p50_to_raw: raw.as_ref().map(|raw| common.results.latency.p50_us / raw.commit_bound_us),
            raw,
            applied: growth.map(|growth| growth.applied),
            misplaced: growth.map_or(0, |growth| growth.misplaced),
            common,
        }
    }

    /// Checks that the acknowledged commands were applied, and no others.
    ///
    /// # Errors
    /// [`Mismatch`].
    pub fn check(&self) -> Result<(), Mismatch> {
        if self.misplaced > 0 {
            return Err(Mismatch::Misplaced(self.misplaced));
        }
        if self.applied.is_none() && interrupt::is_requested() {
            return Ok(());
        }
        check_counts(self.common.committed_ever, self.common.unknown_outcomes, self.applied)
    }

    /// Prints the tables.
    pub fn print(&self) {
        let created = if self.created { "created at run time, " } else { "" };
        let (mut rows, mut latencies) = (Vec::new(), Vec::new());
        if let Some(Comparison { rate, share }) = self.floor {
            page::throughput("commits", self.common.results.per_second, rate.commits_per_second);
            rows.push(("floor: commits/s", three_digits(rate.commits_per_second)));
            rows.push(("floor: processor time per commit", measure::cost(rate.cpu_us_per_commit)));
            rows.push(("share of the floor", format!("{share:.2}")));
        }
        rows.push(("writes acknowledged", grouped(self.common.committed_ever)));
        rows.push(("writes applied", self.applied.map_or("unknown".to_owned(), grouped)));
        if let Some((raw, ratio)) = self.raw.as_ref().zip(self.p50_to_raw) {
            rows.push(("raw durable write + round trip", micros(raw.commit_bound_us)));
            rows.push(("p50 / raw", format!("{ratio:.2}")));
            latencies.extend(raw.rows());
        }
        self.common.print(&format!("{created}{} B, ", self.value_bytes), &rows, &latencies);
    }
}

/// Checks that the acknowledged commands were applied, and at most the `unknown` ones besides.
pub fn check_counts(acknowledged: u64, unknown: u64, applied: Option<u64>) -> Result<(), Mismatch> {
    match applied.ok_or(Mismatch::Unchecked)? {
        applied if applied < acknowledged => Err(Mismatch::Lost { acknowledged, applied }),
        applied if applied > acknowledged + unknown => {
            Err(Mismatch::Surplus { acknowledged, unknown, applied })
        }
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_unknown_outcomes_excuse_a_difference() {
        assert_eq!(check_counts(10, 0, Some(10)), Ok(()));
        assert_eq!(check_counts(10, 2, Some(12)), Ok(()));
        assert!(matches!(check_counts(10, 0, Some(11)), Err(Mismatch::Surplus { .. })));
        assert!(matches!(check_counts(10, 2, Some(13)), Err(Mismatch::Surplus { .. })));
        assert!(matches!(check_counts(10, 2, Some(9)), Err(Mismatch::Lost { .. })));
        assert_eq!(check_counts(10, 0, None), Err(Mismatch::Unchecked));
    }
}
