//! [`Results`]: the tables, the JSON and the verdict that all runs have in common.

use serde::Serialize;

use super::injector::Injected;
use super::stats::{Counts, Stats};
use super::sweep::{Step, Sweep};
use super::timeline::{self, Second};
use crate::frame::{self, Fallible};
use crate::interrupt;
use crate::latency::LatencySummary;
use crate::report::{Table, grouped, micros, three_digits};

/// The share of the time from which a busy load generator counts as the bottleneck.
const BOTTLENECK_SHARE: f64 = 0.9;
/// How many seconds after an outage the printed timeline shows.
const SECONDS_AFTER_OUTAGE: u64 = 8;

/// The utilisation of the load generator.
#[derive(Clone, Copy, Debug, Serialize)]
pub struct Generator {
    /// The share of the time in which its busiest thread had work.
    pub busy: f64,
    pub is_bottleneck: bool,
}

/// The results of a run. After a sweep, the figures are those of the load with the faults, or else
/// of the first load. [`Stats`] describes the counts.
#[derive(Debug, Serialize)]
pub struct Results {
    /// The requested rate of an open loop.
    pub rate: Option<f64>,
    /// The length of the measurement.
    pub seconds: f64,
    /// See [`Stats::ok`].
    pub ok: u64,
    /// See [`Stats::reads`].
    pub reads: u64,
    /// See [`Stats::late`].
    pub late: u64,
    /// See [`Stats::failed`].
    pub failed: u64,
    /// The rate of successful requests.
    pub per_second: f64,
    /// The latencies of writes and reads together.
    pub latency: LatencySummary,
    /// Absent, as is `read_latency`, unless the load has both writes and reads.
    write_latency: Option<LatencySummary>,
    read_latency: Option<LatencySummary>,
    /// The length of the longest stall.
    pub longest_pause_ms: f64,
    /// See [`Stats::errors`].
    pub errors: Counts,
    /// See [`Stats::retries`].
    pub retries: Counts,
    /// How busy the load generator was.
    pub generator: Generator,
    /// The figures of each second.
    pub progress: Vec<Second>,
    /// The injected faults and their effects.
    pub faults: Vec<Injected>,
    /// The steps and the outcome of the sweep, if there was one.
    pub sweep: Option<Sweep>,
    /// The load that the figures describe.
    #[serde(skip)]
    pub stats: Stats,
    /// The sum of all loads of the run.
    #[serde(skip)]
    pub whole: Stats,
    /// The last load of the run.
    #[serde(skip)]
    pub last: Stats,
    /// The first error that left these results intact. It fails the run once they are reported.
    #[serde(skip)]
    error: Option<String>,
}

impl Results {
    /// Summarises one load at `rate`.
    pub fn new(rate: Option<f64>, stats: Stats) -> Self {
        let kinds = stats.latencies.by_kind.each_ref();
        let is_mixed = kinds.iter().all(|latencies| !latencies.is_empty());
        let [write_latency, read_latency] = kinds.map(|it| is_mixed.then(|| it.into()));
        let seconds = stats.elapsed.as_secs_f64();
        let busy = (stats.busy.as_secs_f64() / seconds.max(1e-9)).min(1.0);
        Self {
            rate,
            seconds,
            ok: stats.ok,
            reads: stats.reads,
            late: stats.late,
            failed: stats.errors.values().sum(),
            per_second: stats.per_second(),
            latency: (&stats.latencies.all()).into(),
            write_latency,
            read_latency,
            longest_pause_ms: stats.longest_pause.unwrap_or(0) as f64 / 1e6,
            errors: stats.errors.clone(),
            retries: stats.retries.clone(),
            generator: Generator { busy, is_bottleneck: busy >= BOTTLENECK_SHARE && stats.ok > 0 },
            progress: Vec::new(),
            faults: Vec::new(),
            sweep: None,
            whole: stats.clone(),
            last: stats.clone(),
            stats,
            error: None,
        }
    }

    /// Returns the load as a step of a sweep.
    pub fn step(&self) -> Step {
        let served = |rate| self.stats.trend.served_per_second(self.stats.elapsed, rate);
        Step {
            per_second: self.rate.map_or(self.per_second, served),
            failed: self.failed,
            latency: self.latency.clone(),
            write_latency: self.write_latency.clone(),
            read_latency: self.read_latency.clone(),
            is_generator_bound: self.generator.is_bottleneck,
        }
    }

    /// Keeps the error of `result` for [`Results::check`], unless there is an earlier one.
    pub fn defer(&mut self, result: Result<(), impl ToString>) {
        self.error = self.error.take().or(result.err().map(|error| error.to_string()));
    }

    /// Fails after an error.
    pub fn check_error(&self) -> Fallible {
        Ok(self.error.as_deref().map_or(Ok(()), Err)?)
    }

    /// Fails after an error, or if the run has no result. Failed requests alone are accepted.
    pub fn check(&self) -> Fallible {
        self.check_error()?;
        if interrupt::is_requested() {
            return Ok(());
        }
        if self.faults.iter().any(|fault| !fault.recovered) {
            Err("the target had not recovered from the fault at the end of the run, which may \
                 have been too short for a failover: raise --seconds, or inject the fault earlier")?;
        }
        match &self.sweep {
            Some(sweep) => Ok(sweep.check()?),
            None if self.ok > 0 => Ok(()),
            None if self.failed > 0 => {
                Err(format!("no request succeeded: {}", self.stats.reasons()).into())
            }
            None => Err("no request succeeded in the measured time: raise --seconds".into()),
        }
    }

    /// Like [`Results::check`], but requests may fail only in a sweep or with faults.
    pub fn check_no_failures(&self) -> Fallible {
        self.check()?;
        if self.sweep.is_none() && self.faults.is_empty() && !interrupt::is_requested() {
            self.stats.check_no_failures()?;
        }
        Ok(())
    }

    /// Prints the results of a load of `target`, with that target's own `rows` and `latencies`.
    pub fn print(
        &self,
        target: &str,
        rows: &[(&str, String)],
        latencies: &[(&str, &LatencySummary)],
    ) {
        let mut table = self.table(target);
        rows.iter().for_each(|(name, value)| table.row([*name, value]));
        table.print();
        let mut table = Table::new("", &LatencySummary::HEADS);
        table.row(self.latency.row("all requests"));
        self.write_latency.iter().for_each(|it| table.row(it.row("writes")));
        self.read_latency.iter().for_each(|it| table.row(it.row("reads")));
        latencies.iter().for_each(|(name, it)| table.row(it.row(name)));
        table.print();
        self.print_conclusions("summary");
    }

    fn table(&self, target: &str) -> Table {
        let part = match (&self.sweep, self.faults.is_empty()) {
            (None, _) => "",
            (Some(_), true) => "the first load of the sweep, ",
            (Some(_), false) => "the load with the faults, ",
        };
        let pace = self.rate.map_or("closed loop".to_owned(), |it| format!("open loop at {it}/s"));
        let mut table = Table::new(format!("{part}{pace}: {target}"), &[]);
        let rate = |count: u64| three_digits(count as f64 / self.seconds);
        table.row(["requests", &grouped(self.ok)]);
        table.row(["seconds", &format!("{:.2}", self.seconds)]);
        table.row(["requests/s", &rate(self.ok)]);
        if self.read_latency.is_some() {
            table.row(["  writes/s", &rate(self.ok - self.reads)]);
            table.row(["  reads/s", &rate(self.reads)]);
        }
        for (what, counts) in [("failed", &self.errors), ("recovered from", &self.retries)] {
            counts.iter().for_each(|(why, &it)| table.row([format!("{what}: {why}"), grouped(it)]));
        }
        if self.whole.unknown > 0 {
            table.row(["writes with an unknown outcome", &grouped(self.whole.unknown)]);
        }
        table.row(["longest pause of the whole load", &micros(self.longest_pause_ms * 1e3)]);
        table.row(["load generator busy", &format!("{:.0} %", self.generator.busy * 100.0)]);
        table
    }

    /// Prints the answers of a sweep and of faults, or else the reasons why figures may mislead.
    pub fn print_conclusions(&self, title: &str) {
        let mut summary = Table::new(title, &[]);
        self.sweep.iter().for_each(|sweep| summary.row(sweep.answer()));
        let has_bound = self.sweep.as_ref().is_some_and(|sweep| sweep.asked.p99_ms.is_some());
        for fault in &self.faults {
            let after = match fault.within_bound_from {
                Some(second) if second == fault.second + 1 => {
                    "; p99 stayed within the bound".to_owned()
                }
                Some(second) => format!("; p99 within the bound again in second {second}"),
                None if has_bound && fault.second < self.progress.len() as u64 => {
                    "; p99 above the bound until the end".to_owned()
                }
                None => String::new(),
            };
            let action = format!("{} after second {}", fault.action, fault.second);
            summary.row([action, fault.outage() + &after]);
        }
        if !self.faults.is_empty() {
            let around = |it: &Injected| it.second - 1..=it.outage_to as u64 + SECONDS_AFTER_OUTAGE;
            let is_near =
                |it: &&Second| self.faults.iter().any(|fault| around(fault).contains(&it.second));
            timeline::table(self.progress.iter().filter(is_near)).print();
        }
        if self.sweep.is_some() || !self.faults.is_empty() {
            summary.print_as_summary();
        } else if self.generator.is_bottleneck {
            frame::warn("the load generator was the bottleneck, so the target may be faster");
        } else if self.failed == 0
            && self.seconds >= 1.0
            && self.rate.is_some_and(|rate| !self.step().reaches(rate))
        {
            frame::warn(
                "the rate was not reached, so the latencies include a growing queue: lower --rate, \
                 or allow more requests in flight",
            );
        }
    }
}
