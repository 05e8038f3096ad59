//! Adds the figures of RESP to the driver's results.

use std::fmt;

use coracle_bench::driver::Results;
use coracle_bench::frame::Fallible;
use coracle_bench::latency::LatencySummary;
use coracle_bench::report::grouped;
use serde::Serialize;

use super::findings::Findings;
use super::mix::{Distribution, Shares};
use super::setup::Setup;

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
#[derive(Debug, Serialize)]
pub struct Outcome {
    pub asked: Asked,
    #[serde(flatten)]
    pub results: Results,
    #[serde(flatten)]
    pub findings: Findings,
    /// Reads that found no value.
    pub misses: u64,
    /// Latency from the first attempt to send a request.
    pub service: LatencySummary,
    /// Failed writes whose outcome is unknown.
    pub unknown_writes: u64,
    /// Requests of an open loop that were never sent. They count only in the latencies.
    pub unsent: u64,
    /// Requests without an outcome at the end. They are part of `errors`.
    pub unfinished: u64,
    tool_cpu_seconds: f64,
}

impl Outcome {
    pub fn new(setup: &Setup, results: Results) -> Self {
        let Results { stats, rate, latency, .. } = &results;
        Self {
            asked: Asked::new(setup, rate.filter(|_| results.sweep.is_none())),
            findings: Findings::new(setup, &results),
            misses: stats.negative,
            service: rate.map_or(latency.clone(), |_| (&stats.latencies.service).into()),
            unknown_writes: stats.unknown,
            unsent: stats.latencies.unsent.len(),
            unfinished: stats.unfinished,
            tool_cpu_seconds: stats.processor_time.as_secs_f64(),
            results,
        }
    }

    /// Prints the measurements.
    pub fn print(&self) {
        let counts = [("reads without a value", self.misses), ("due but not sent", self.unsent)];
        let mut rows = vec![("CPU of this tool", format!("{:.2} s", self.tool_cpu_seconds))];
        rows.extend(counts.iter().filter(|it| it.1 > 0).map(|it| (it.0, grouped(it.1))));
        let service = self.results.rate.map(|_| ("from the first attempt", &self.service));
        self.results.print(&self.asked.to_string(), &rows, service.as_slice());
    }

    /// Checks that the run is valid.
    pub fn verdict(&self) -> Fallible {
        self.findings.verdict()?;
        self.results.check()
    }
}

impl Asked {
    /// Returns the parameters of `setup`.
    fn new(setup: &Setup, rate: Option<f64>) -> Self {
        Self {
            clients: setup.clients,
            pipeline: setup.pipeline,
            threads: setup.threads,
            shares: setup.mix.shares,
            distribution: setup.mix.distribution,
            rate,
            keys: setup.keys.len(),
            value_bytes: setup.codec.sizes().mean(),
            value_sizes: setup.codec.sizes().to_string(),
            servers: setup.topology.first_owners.iter().map(ToString::to_string).collect(),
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
