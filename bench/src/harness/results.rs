//! The results of a load test of a state machine: their tables, JSON form and validation.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::Serialize;

use super::drive::Plan;
use super::error::HarnessError;
use super::fault::Fault;
use super::meter::{Driven, Interval, Rate};
use super::options::RunArgs;
use super::site::Site;
use crate::busy::BOTTLENECK_SHARE;
use crate::interrupt;
use crate::latency::LatencySummary;
use crate::report::{self, Table, grouped};
use crate::sweep::{Step, Sweep};

/// The share of the requested rate that an open loop must reach to have kept up.
const KEPT_UP_SHARE: f64 = 0.95;

/// One second of the timeline.
#[derive(Debug, Serialize)]
pub struct Second {
    /// The number of the second, starting at 1.
    pub second: u64,
    /// Committed commands.
    pub ok: u64,
    /// Commands that failed or timed out.
    pub failed: u64,
    /// Median latency of both. Absent if no command ended in this second.
    pub p50_us: Option<f64>,
    /// The 99th percentile.
    pub p99_us: Option<f64>,
    /// The fault that was injected at the end of this second.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub fault: Option<String>,
}

impl Second {
    /// Summarises an interval.
    pub fn new(second: u64, interval: &Interval, fault: Option<String>) -> Self {
        let &Interval { ok, failed, ref latency, .. } = interval;
        let us = |share| (ok + failed > 0).then(|| latency.value_at_quantile(share) as f64 / 1e3);
        Self { second, ok, failed, p50_us: us(0.5), p99_us: us(0.99), fault }
    }
}

/// The utilisation of the load generator.
#[derive(Clone, Copy, Debug, Serialize)]
struct Generator {
    /// The share of the time in which its busiest thread had work.
    busy: f64,
    is_bottleneck: bool,
}

impl Generator {
    /// If `has_client` is set, the only other busy thread of this process is that of the client.
    fn new(driven: &Driven, has_client: bool) -> Self {
        let sender = driven.elapsed.saturating_sub(driven.sender_idle);
        let client = driven.processor_time.saturating_sub(driven.sender_time);
        let busiest = if has_client { sender.max(client) } else { sender };
        let busy = if busiest.is_zero() { 0.0 } else { busiest.div_duration_f64(driven.elapsed) };
        Self { busy: busy.min(1.0), is_bottleneck: busy >= BOTTLENECK_SHARE }
    }
}

/// The results of a run. In a sweep, the figures are those of its first load.
#[derive(Debug, Serialize)]
pub struct Results {
    /// `in-process`, `child process`, `processes` or `remote`.
    cluster: &'static str,
    /// Absent for a remote cluster, as is `cores`.
    nodes: Option<u16>,
    cores: Option<u16>,
    shards: u32,
    in_flight: u32,
    batch: Option<u32>,
    /// The requested commands per second of an open loop.
    #[serde(rename = "rate")]
    requested_rate: Option<f64>,
    seconds: f64,
    committed: u64,
    /// Commands that failed or timed out, including those of the warm-up.
    failed: u64,
    /// The throughput and its cost.
    #[serde(flatten)]
    pub rate: Rate,
    /// The throughput by which a sweep judges an open loop.
    #[serde(skip)]
    served_per_second: Option<f64>,
    /// The latencies of committed and failed commands.
    pub latency: LatencySummary,
    errors: BTreeMap<String, u64>,
    retries: BTreeMap<String, u64>,
    /// The part of `committed` for which a typed machine returned `Err`.
    machine_errors: u64,
    /// Commands acknowledged during the whole run.
    pub committed_ever: u64,
    /// Commands that were not acknowledged, but may have been applied.
    pub unknown_outcomes: u64,
    generator: Generator,
    progress: Vec<Second>,
    fault: Option<Fault>,
    #[serde(skip)]
    expects_fault: bool,
    /// The steps of a sweep.
    pub sweep: Option<Sweep>,
    /// The first error that left these results intact. It fails the run once they are reported.
    #[serde(skip)]
    pub error: Option<HarnessError>,
}

impl Results {
    /// Combines the measurements of one load, during which the children used `children_used` of
    /// processor time.
    pub fn new(
        args: &RunArgs,
        site: &Site,
        plan: Plan,
        (driven, children_used): (Driven, Duration),
        progress: Vec<Second>,
        fault: Option<Fault>,
    ) -> Self {
        let is_own = !matches!(site, Site::Remote(_));
        let used = driven.processor_time + children_used;
        let mut rate = Rate::new(driven.committed, driven.elapsed, used);
        rate.cpu_us_per_commit = rate.cpu_us_per_commit.filter(|_| is_own);
        Self {
            cluster: match site {
                Site::InProcess(_) => "in-process",
                Site::Children(..) if args.processes => "processes",
                Site::Children(..) => "child process",
                Site::Remote(_) => "remote",
            },
            nodes: is_own.then_some(args.nodes),
            cores: is_own.then_some(args.cores),
            shards: plan.demand.shards,
            in_flight: args.in_flight,
            batch: args.batch,
            requested_rate: plan.rate,
            seconds: driven.elapsed.as_secs_f64(),
            committed: driven.committed,
            failed: driven.errors.values().sum(),
            rate,
            served_per_second: plan
                .rate
                .map(|rate| driven.trend.served_per_second(driven.elapsed, rate)),
            latency: LatencySummary::from(&driven.latency),
            generator: Generator::new(&driven, !matches!(site, Site::InProcess(_))),
            errors: driven.errors,
            retries: driven.retries,
            machine_errors: driven.machine_errors,
            committed_ever: driven.committed_ever,
            unknown_outcomes: driven.unknown,
            progress,
            fault,
            expects_fault: args.faults.is_on(),
            sweep: None,
            error: None,
        }
    }

    /// Returns the results as a step of a sweep.
    pub fn step(&self) -> Step {
        Step {
            per_second: self.served_per_second.unwrap_or(self.rate.commits_per_second),
            failed: self.failed,
            latency: self.latency.clone(),
            is_generator_bound: self.generator.is_bottleneck,
        }
    }

    /// Adds a later load on the same cluster to the counts that cover the whole run.
    pub fn add_totals(&mut self, later: &Self) {
        self.committed_ever += later.committed_ever;
        self.unknown_outcomes += later.unknown_outcomes;
    }

    /// Keeps the error of `result`, unless there is an earlier one.
    pub fn defer(&mut self, result: Result<(), impl Into<HarnessError>>) {
        self.error = self.error.take().or(result.err().map(Into::into));
    }

    /// Checks that the run has succeeded. Commands may fail only in a sweep or in a run with a
    /// fault, and an interrupted run is not judged.
    ///
    /// # Errors
    /// The first reason why the run has failed.
    pub fn check(&self) -> Result<(), HarnessError> {
        if let Some(sweep) = &self.sweep {
            return Ok(sweep.check()?);
        }
        match self.fault {
            _ if interrupt::is_requested() => Ok(()),
            Some(Fault { recovered: false, .. }) => Err(HarnessError::NoRecovery),
            None if self.expects_fault => Err(HarnessError::NoFault),
            None if self.failed > 0 => {
                let kinds = Vec::from_iter(self.errors.keys().map(String::as_str)).join(", ");
                Err(HarnessError::Failed { count: self.failed, kinds })
            }
            _ if self.committed == 0 => Err(HarnessError::NothingMeasured),
            _ => Ok(()),
        }
    }

    /// Returns the table of counts and rates. `commands` describes the commands in its title.
    pub fn table(&self, commands: &str) -> Table {
        let Self { cluster, shards, in_flight, .. } = self;
        let nodes = self.nodes.zip(self.cores).map_or("a cluster".to_owned(), |(nodes, cores)| {
            format!("{nodes} nodes of {cores} core(s)")
        });
        let load = self.requested_rate.map_or(format!("{in_flight} in flight"), |rate| {
            format!("{} per second", grouped(rate.round() as u64))
        });
        let batches = self.batch.map_or(String::new(), |batch| format!(" in batches of {batch}"));
        let part = match (&self.sweep, self.requested_rate) {
            (None, _) => "",
            (Some(_), None) => "the first load of the sweep (the closed loop):\n",
            (Some(_), Some(_)) => "the first load of the sweep (its lowest rate):\n",
        };
        let title =
            format!("{part}{nodes} ({cluster}), {shards} shard(s), {commands}{load}{batches}");
        let mut table = Table::new(title, &[]);
        table.row(["commits".to_owned(), grouped(self.committed)]);
        rate_rows(&mut table, "", self.rate);
        table.row(["load generator busy".to_owned(), self.busy()]);
        if let Some(fault) = &self.fault {
            let what = format!("{} after second {}: outage", fault.action(), fault.second);
            table.row([what, fault.outage()]);
        }
        for (kind, &count) in &self.errors {
            table.row([format!("failed: {kind}"), grouped(count)]);
        }
        for (kind, &count) in &self.retries {
            table.row([format!("tried again: {kind}"), grouped(count)]);
        }
        for (what, count) in [
            ("unknown outcomes, which may be applied too", self.unknown_outcomes),
            ("applied with an error from the state machine", self.machine_errors),
        ] {
            if count > 0 {
                table.row([what.to_owned(), grouped(count)]);
            }
        }
        table
    }

    fn busy(&self) -> String {
        format!("{:.0}%", self.generator.busy * 100.0)
    }

    /// Returns the table of latencies.
    pub fn latency_table(&self) -> Table {
        let mut table = Table::new("", &LatencySummary::HEADS);
        table.row(self.latency.row(if self.failed > 0 { "commit or failure" } else { "commit" }));
        table
    }

    /// Prints the reasons, if any, why the figures may mislead.
    pub fn print_warnings(&self) {
        if self.generator.is_bottleneck {
            report::print(&format!(
                "The load generator was the bottleneck: it was busy {} of the time, so the \
                 cluster may be faster than this.\n",
                self.busy()
            ));
        }
        let reached = (self.committed + self.failed + u64::from(self.in_flight)) as f64;
        if self.requested_rate.is_some_and(|rate| reached < KEPT_UP_SHARE * rate * self.seconds) {
            report::print(
                "The requested rate was not reached, so the latencies include a growing queue: \
                 lower --rate, or raise --in-flight.\n",
            );
        }
    }
}

/// Appends the rows for a throughput and its cost.
pub fn rate_rows(table: &mut Table, prefix: &str, rate: Rate) {
    let cost = rate.cpu_us_per_commit.map_or("unknown".to_owned(), |us| format!("{us:.3} us"));
    table.row([format!("{prefix}commits/s"), grouped(rate.commits_per_second.round() as u64)]);
    table.row([format!("{prefix}processor time per commit"), cost]);
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::testing::parse;

    #[test]
    fn the_result_has_the_processor_time_of_all_processes() {
        let dir = tempfile::tempdir().unwrap();
        let args: RunArgs = parse(["test", "--nodes", "1"]);
        let site = Site::small(dir.path(), |_| Box::new(Idle));
        let [elapsed, processor_time, children] = [1, 3, 4].map(Duration::from_secs);
        let driven = Driven { committed: 1000, elapsed, processor_time, ..Driven::default() };
        let results = Results::new(&args, &site, args.plan(1), (driven, children), vec![], None);
        assert_eq!(results.rate.cpu_us_per_commit, Some(7000.0));
    }

    #[test]
    fn a_step_in_an_open_loop_leaves_out_the_wait_for_replies() {
        let dir = tempfile::tempdir().unwrap();
        let args: RunArgs = parse(["test", "--nodes", "1"]);
        let site = Site::small(dir.path(), |_| Box::new(Idle));
        let mut driven =
            Driven { committed: 800, elapsed: Duration::from_secs(1), ..Driven::default() };
        (200..1000).for_each(|ms| driven.trend.record(1, Duration::from_millis(ms)));
        for (rate, expected) in [(Some(1000.0), 1000.0), (None, 800.0)] {
            let (plan, load) = (Plan { rate, ..args.plan(1) }, (driven.clone(), Duration::ZERO));
            let results = Results::new(&args, &site, plan, load, vec![], None);
            assert_eq!(results.step().per_second.round(), expected);
        }
    }

    struct Idle;

    impl coracle::StateMachine for Idle {
        fn apply(&mut self, _: coracle::Apply<'_>, _: &mut bytes::BytesMut) {}
        fn query(&self, _: &bytes::Bytes, _: &mut bytes::BytesMut) {}
    }

    #[test]
    fn the_generator_is_the_bottleneck_if_either_of_its_threads_is_always_busy() {
        let is_bottleneck = |idle_ms, process_ms, has_client| {
            let [elapsed, sender_idle, sender_time, processor_time] =
                [1000, idle_ms, 300, process_ms].map(Duration::from_millis);
            let driven =
                Driven { elapsed, sender_idle, sender_time, processor_time, ..Driven::default() };
            Generator::new(&driven, has_client).is_bottleneck
        };
        assert!(is_bottleneck(50, 400, false) && is_bottleneck(700, 1250, true));
        assert!(!is_bottleneck(700, 1250, false) && !is_bottleneck(700, 1000, true));
        assert!(!Generator::new(&Driven::default(), true).is_bottleneck);
    }

    #[test]
    fn a_rate_is_rounded() {
        let mut table = Table::default();
        rate_rows(&mut table, "", Rate::new(200, Duration::from_millis(2001), Duration::ZERO));
        assert!(table.render().contains(" 100\n"), "{}", table.render());
    }
}
