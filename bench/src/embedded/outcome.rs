//! The result of `coracle-bench embedded`: its table, its JSON form and its validation.

use std::collections::BTreeMap;

use serde::Serialize;
use thiserror::Error;

use super::baseline::{Baseline, BaselineSummary};
use super::floor::Comparison;
use super::machine::Tally;
use super::meter::{Driven, Rate};
use super::{EmbeddedArgs, Via};
use crate::load::LatencySummary;
use crate::report::{Table, grouped, micros};

/// The reason why a run is not valid.
#[derive(Debug, Error, PartialEq, Eq)]
pub enum Mismatch {
    /// No command was acknowledged in the measured time.
    #[error("nothing was committed in the measured time: lower --in-flight, or raise --seconds")]
    NothingMeasured,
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
    nodes: u16,
    cores: u16,
    shards: u32,
    value_bytes: usize,
    in_flight: u32,
    batch: Option<u32>,
    via: Via,
    seconds: f64,
    committed: u64,
    #[serde(flatten)]
    rate: Rate,
    /// Comparison with the minimum cost of a commit on this machine. Absent if that was not
    /// measured.
    floor: Option<Comparison>,
    latency: LatencySummary,
    /// The merged baselines from before and after the run.
    raw: BaselineSummary,
    /// Median latency divided by the lower bound from the raw disk and network latencies. Only
    /// meaningful with one proposal in flight.
    p50_to_raw: f64,
    errors: BTreeMap<String, u64>,
    retries: BTreeMap<String, u64>,
    /// Commands that the state machines have applied at the end; absent if a leader did not answer.
    applied: Option<u64>,
    /// Commands acknowledged during the whole run.
    committed_ever: u64,
    /// Commands that were not acknowledged, but may have been applied.
    unknown_outcomes: u64,
    /// Commands of producers that were applied out of sequence.
    misplaced: u64,
}

impl Outcome {
    /// Combines the measurements of a run.
    pub fn new(
        args: &EmbeddedArgs,
        driven: &Driven,
        tallies: Option<&[Tally]>,
        raw: &Baseline,
        floor: Option<Rate>,
    ) -> Self {
        let rate = Rate::new(driven.committed, driven.elapsed, driven.processor_time);
        let compare = |floor: Rate| Comparison {
            rate: floor,
            share: rate.commits_per_second / floor.commits_per_second,
        };
        Self {
            nodes: args.nodes,
            cores: args.cores,
            shards: args.shards,
            value_bytes: args.value_bytes,
            in_flight: args.in_flight,
            batch: args.batch,
            via: args.via,
            seconds: driven.elapsed.as_secs_f64(),
            committed: driven.committed,
            rate,
            floor: floor.map(compare),
            latency: LatencySummary::from(&driven.latency),
            raw: raw.summary(),
            p50_to_raw: driven.latency.value_at_quantile(0.5) as f64 / raw.commit_bound_ns() as f64,
            errors: driven.errors.clone(),
            retries: driven.retries.clone(),
            applied: tallies.map(|tallies| tallies.iter().map(|tally| tally.applied).sum()),
            committed_ever: driven.committed_ever,
            unknown_outcomes: driven.unknown,
            misplaced: tallies.into_iter().flatten().map(|tally| tally.misplaced).sum(),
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
        check_counts(self.committed_ever, self.unknown_outcomes, self.applied)?;
        if self.committed == 0 { Err(Mismatch::NothingMeasured) } else { Ok(()) }
    }

    /// Prints the tables.
    pub fn print(&self) {
        let Self { nodes, cores, shards, value_bytes, in_flight, .. } = self;
        let batches = self.batch.map_or(String::new(), |batch| format!(" in batches of {batch}"));
        let via = if self.via == Via::Client { ", from a client in another process" } else { "" };
        let title = format!(
            "{nodes} nodes of {cores} core(s), {shards} shard(s), {value_bytes} B, {in_flight} in flight{batches}{via}"
        );
        let mut table = Table::new(title, &[]);
        table.row(["commits".to_owned(), grouped(self.committed)]);
        rate_rows(&mut table, "", self.rate);
        if let Some(floor) = self.floor {
            rate_rows(&mut table, "floor: ", floor.rate);
            table.row(["share of the floor".to_owned(), format!("{:.2}", floor.share)]);
        }
        let applied = self.applied.map_or("unknown".to_owned(), grouped);
        table.row(["applied / acknowledged".to_owned(), applied, grouped(self.committed_ever)]);
        if self.unknown_outcomes > 0 {
            let what = "unknown outcomes, which may be applied too".to_owned();
            table.row([what, grouped(self.unknown_outcomes)]);
        }
        table.row(["raw durable write + round trip".to_owned(), micros(self.raw.commit_bound_us)]);
        table.row(["p50 / raw".to_owned(), format!("{:.2}", self.p50_to_raw)]);
        for (kind, &count) in &self.errors {
            table.row([format!("failed: {kind}"), grouped(count)]);
        }
        for (kind, &count) in &self.retries {
            table.row([format!("tried again: {kind}"), grouped(count)]);
        }
        table.print();
        let mut table = Table::new("", &LatencySummary::HEADS);
        table.row(self.latency.row("commit"));
        table.row(self.raw.flush.row("raw write + fdatasync, 3 at once"));
        table.row(self.raw.dsync.row("raw RWF_DSYNC, 3 at once"));
        table.row(self.raw.round_trip.row("raw loopback round trip"));
        table.print();
    }
}

fn rate_rows(table: &mut Table, prefix: &str, rate: Rate) {
    let cost = rate.cpu_us_per_commit.map_or("unknown".to_owned(), |us| format!("{us:.3} us"));
    table.row([format!("{prefix}commits/s"), grouped(rate.commits_per_second as u64)]);
    table.row([format!("{prefix}processor time per commit"), cost]);
}

fn check_counts(acknowledged: u64, unknown: u64, applied: Option<u64>) -> Result<(), Mismatch> {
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
