//! The result of a run, as a table and as JSON.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use serde::Serialize;

use super::drive::Totals;
use super::error::{LoadError, reasons};
use super::findings::{Findings, probe};
use super::mix::{Distribution, Shares};
use super::plan::Plan;
use super::request::Recovery;
use super::stats::Stats;
use super::timeline::Second;
use crate::busy::BOTTLENECK_SHARE;
use crate::latency::LatencySummary;
use crate::report::{self, Table, grouped, micros};
use crate::sweep::Step;
use crate::{interrupt, page};

/// The parameters of a run.
#[derive(Clone, Debug, Serialize)]
pub struct Asked {
    /// Number of clients.
    pub clients: u32,
    /// Commands per batch.
    pub pipeline: usize,
    /// Number of load threads.
    pub threads: u32,
    /// The percentage of each kind of request.
    #[serde(flatten)]
    pub shares: Shares,
    /// The popularity of the keys.
    pub distribution: Distribution,
    /// Requests per second; absent in a closed loop.
    pub rate: Option<f64>,
    /// Distinct keys.
    pub keys: u32,
    /// Mean size of a value in bytes.
    pub value_bytes: usize,
    /// The value sizes, as `--value-bytes` takes them.
    pub value_sizes: String,
    /// The addresses of the servers when the run began.
    pub servers: Vec<String>,
}

/// The result of a run.
#[derive(Clone, Debug, Serialize)]
pub struct Outcome {
    /// The parameters of the run.
    pub asked: Asked,
    /// Measured seconds.
    pub seconds: f64,
    /// Successful requests during the measurement.
    pub ok: u64,
    /// Requests that succeeded after the measurement. They count only in the latencies.
    pub late: u64,
    /// Successful requests per second.
    pub per_second: f64,
    /// The throughput by which a sweep judges an open loop.
    #[serde(skip)]
    served_per_second: Option<f64>,
    /// Successful reads.
    pub reads: u64,
    /// Reads that found no value.
    pub misses: u64,
    /// Latency from the first send attempt to the reply or failure.
    pub service: LatencySummary,
    /// Latency from the scheduled time to the reply or failure. Open loop only. A request that was
    /// never sent counts with its wait until the end of the measurement.
    pub intended: Option<LatencySummary>,
    /// Failed requests, by reason.
    pub errors: BTreeMap<String, u64>,
    /// Failed writes whose outcome is unknown.
    pub unknown_writes: u64,
    /// Problems that the clients recovered from, by kind.
    pub notices: BTreeMap<String, u64>,
    /// Incorrect values and outages.
    #[serde(flatten)]
    pub findings: Findings,
    /// Open loop: requests that were due but could not be sent in time.
    pub unsent: u64,
    /// Requests without an outcome at the end. They are part of `errors`.
    pub unfinished: u64,
    /// Longest time without a successful reply. An upper bound if there are several threads.
    pub longest_pause_ms: f64,
    /// CPU seconds that this tool used.
    pub tool_cpu_seconds: f64,
    /// The share of the time in which the busiest load thread ran or waited for a processor.
    pub generator_busy: f64,
    /// Whether the load generator was the bottleneck.
    pub is_generator_bound: bool,
    /// The run, second by second.
    pub progress: Vec<Second>,
}

impl Outcome {
    /// Aggregates the reports of the threads of `plan`.
    pub fn new(plan: &Plan, totals: Totals, progress: Vec<Second>) -> Self {
        let Totals { stats, reports, cpu, .. } = totals;
        plot(&stats, &progress);
        let measured_ns = reports.iter().map(|report| report.measured_ns).max().unwrap_or(0);
        let pause_ns = reports.iter().map(|report| report.longest_pause_ns).min().unwrap_or(0);
        let measured = Duration::from_nanos(measured_ns);
        let seconds = measured.as_secs_f64();
        let busy = reports.iter().map(|report| report.busy).fold(0.0, f64::max);
        let recovery = reports.iter().map(|report| report.recovery);
        let failing = recovery.fold(Recovery::default(), Recovery::merge).still_failing();
        let findings = Findings {
            violations: plan.ledger.is_some().then_some(stats.violations),
            read_back: None,
            outage: failing.map(|requests| {
                format!("{requests} kept failing: {}", reasons(&stats.errors, &stats.notices))
            }),
        };
        Self {
            asked: Asked::new(plan),
            seconds,
            ok: stats.ok,
            late: stats.late,
            per_second: if measured_ns == 0 { 0.0 } else { stats.ok as f64 / seconds },
            served_per_second: plan.rate.map(|rate| stats.trend.served_per_second(measured, rate)),
            reads: stats.reads,
            misses: stats.misses,
            service: LatencySummary::from(&stats.service),
            intended: plan.rate.map(|_| LatencySummary::from(&stats.intended)),
            unknown_writes: stats.unknown_writes,
            findings,
            errors: stats.errors,
            notices: stats.notices,
            unsent: reports.iter().map(|report| report.unsent).sum(),
            unfinished: reports.iter().map(|report| report.unfinished).sum(),
            longest_pause_ms: pause_ns as f64 / 1e6,
            tool_cpu_seconds: cpu.as_secs_f64(),
            generator_busy: busy,
            is_generator_bound: busy >= BOTTLENECK_SHARE && stats.ok > 0,
            progress,
        }
    }

    /// Tests after the run that the servers have recovered, and completes the check.
    pub fn examine(&mut self, plan: &Plan) {
        if !self.errors.is_empty() && self.findings.outage.is_none() {
            self.findings.outage = probe(plan);
        }
        self.findings.read_back(plan);
    }

    /// Converts the result to a step of a sweep.
    pub fn into_step(self) -> Step {
        Step {
            per_second: self.served_per_second.unwrap_or(self.per_second),
            failed: self.errors.values().sum(),
            latency: self.intended.unwrap_or(self.service),
            is_generator_bound: self.is_generator_bound,
        }
    }

    /// Prints the measurements in human-readable form.
    pub fn print(&self) {
        report::print(&self.render());
    }

    pub(super) fn render(&self) -> String {
        let mut text = self.head().render();
        text.push_str(&self.latencies().render());
        for (title, counts) in
            [("requests that failed", &self.errors), ("met and overcome", &self.notices)]
        {
            if counts.is_empty() {
                continue;
            }
            let mut table = Table::new(title, &[]);
            for (kind, &count) in counts {
                table.row([kind.clone(), grouped(count)]);
            }
            text.push_str(&table.render());
        }
        text + &self.bottleneck()
    }

    /// Returns a line about the load generator if it has limited the results.
    fn bottleneck(&self) -> String {
        if self.is_generator_bound {
            format!(
                "the load generator was the bottleneck: a thread was busy for {:.0} % of the time; \
                 raise --threads, or give it processors of its own\n",
                self.generator_busy * 100.0
            )
        } else if self.errors.is_empty()
            && self.unsent > self.ok / 100 + u64::from(self.asked.clients)
        {
            "the rate was not reached because all clients were waiting for replies; unless the \
             servers are saturated, raise --clients or --pipeline\n"
                .to_owned()
        } else {
            String::new()
        }
    }

    fn head(&self) -> Table {
        let asked = &self.asked;
        let loop_kind = match asked.rate {
            Some(rate) => format!("open loop at {rate}/s"),
            None => "closed loop".to_owned(),
        };
        let mut table = Table::new(format!("{loop_kind}: {asked}"), &[]);
        table.row(["requests".to_owned(), grouped(self.ok)]);
        table.row(["seconds".to_owned(), format!("{:.2}", self.seconds)]);
        table.row(["requests/s".to_owned(), grouped(self.per_second.round() as u64)]);
        let optional = [
            ("failed", self.errors.values().sum()),
            ("reads without a value", self.misses),
            ("writes with unknown outcome", self.unknown_writes),
            ("due but not sent in time", self.unsent),
            ("without outcome at the end", self.unfinished),
        ];
        for (name, count) in optional.into_iter().filter(|(_, count)| *count > 0) {
            table.row([name.to_owned(), grouped(count)]);
        }
        table.row(["longest pause".to_owned(), micros(self.longest_pause_ms * 1e3)]);
        table.row(["CPU of this tool".to_owned(), format!("{:.2} s", self.tool_cpu_seconds)]);
        table
    }

    fn latencies(&self) -> Table {
        let mut table = Table::new("", &LatencySummary::HEADS);
        table.row(self.service.row("service"));
        if let Some(intended) = &self.intended {
            table.row(intended.row("intended"));
        }
        table
    }

    /// Checks that the run is valid.
    ///
    /// # Errors
    /// Fails if no request succeeded, or with the error of [`Findings::verdict`].
    pub fn verdict(&self) -> Result<(), LoadError> {
        match self.findings.verdict() {
            Ok(()) | Err(LoadError::Outage(_)) if self.ok == 0 && !interrupt::is_requested() => {
                let reasons =
                    Some(reasons(&self.errors, &self.notices)).filter(|text| !text.is_empty());
                Err(LoadError::NothingSucceeded(
                    reasons.unwrap_or_else(|| "the run was too short for a reply".to_owned()),
                ))
            }
            verdict => verdict,
        }
    }
}

fn plot(stats: &Stats, seconds: &[Second]) {
    let name = if stats.intended.is_empty() { "service" } else { "intended" };
    page::distribution(page::DISTRIBUTION, name, stats.latency());
    seconds.iter().for_each(Second::plot);
}

impl Asked {
    /// Returns the parameters of `plan`.
    pub fn new(plan: &Plan) -> Self {
        Self {
            clients: plan.clients,
            pipeline: plan.pipeline,
            threads: plan.threads,
            shares: plan.mix.shares,
            distribution: plan.mix.distribution,
            rate: plan.rate,
            keys: plan.keys.len(),
            value_bytes: plan.codec.sizes().mean(),
            value_sizes: plan.codec.sizes().to_string(),
            servers: plan.topology.first_owners.iter().map(ToString::to_string).collect(),
        }
    }
}

impl fmt::Display for Asked {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { clients, pipeline, value_sizes, shares, keys, .. } = self;
        write!(f, "{clients} clients, pipeline {pipeline}, {value_sizes} B values, ")?;
        write!(f, "{} % reads, ", shares.read_percent)?;
        let others =
            [(shares.insert_percent, "inserts"), (shares.rmw_percent, "read-modify-writes")];
        for (percent, name) in others.into_iter().filter(|(percent, _)| *percent > 0) {
            write!(f, "{percent} % {name}, ")?;
        }
        let distribution = match self.distribution {
            Distribution::Uniform => "",
            Distribution::Zipfian => " (zipfian)",
            Distribution::Latest => " (latest)",
        };
        write!(f, "{keys} keys{distribution}, {}", self.servers.join(" "))
    }
}
