//! The results of `coracle-bench store`, as tables and as JSON.

use std::time::Duration;

use hdrhistogram::Histogram;
use serde::Serialize;

use super::phases::Phase;
use super::{LoadArgs, NodeSettings, StoreArgs};
use crate::latency::LatencySummary;
use crate::nodes::Activity;
use crate::page;
use crate::report::{Table, grouped, micros};

/// The settings of a run, and the results of its completed phases.
#[derive(Debug, Serialize)]
pub struct Outcome {
    #[serde(flatten)]
    load: LoadArgs,
    #[serde(flatten)]
    node: NodeSettings,
    cgroup_mib: Option<u64>,
    pub phases: Vec<PhaseResult>,
}

/// The results of one phase.
#[derive(Debug, Serialize)]
pub struct PhaseResult {
    name: Phase,
    operations: u64,
    seconds: f64,
    pub per_second: f64,
    latency: LatencySummary,
    /// The time from starting a node again until it had caught up and all shards took writes.
    #[serde(skip_serializing_if = "Option::is_none")]
    recovery_seconds: Option<f64>,
    nodes: Vec<Activity>,
}

impl PhaseResult {
    pub fn new(
        name: Phase,
        latency: &Histogram<u64>,
        elapsed: Duration,
        recovery: Option<Duration>,
        nodes: Vec<Activity>,
    ) -> Self {
        page::distribution(page::DISTRIBUTION, name.title(), latency);
        let (operations, seconds) = (latency.len(), elapsed.as_secs_f64());
        Self {
            name,
            operations,
            seconds,
            per_second: operations as f64 / seconds,
            latency: latency.into(),
            recovery_seconds: recovery.map(|time| time.as_secs_f64()),
            nodes,
        }
    }

    fn load_row(&self) -> [String; 6] {
        [
            self.name.title().to_owned(),
            grouped(self.per_second as u64),
            micros(self.latency.p50_us),
            micros(self.latency.p99_us),
            micros(self.latency.max_us),
            self.recovery_seconds.map(|seconds| micros(seconds * 1e6)).unwrap_or_default(),
        ]
    }

    fn node_row(&self) -> [String; 6] {
        let nodes = || self.nodes.iter();
        let mib =
            |bytes: fn(&Activity) -> u64| grouped(nodes().map(bytes).max().unwrap_or(0) >> 20);
        [
            self.name.title().to_owned(),
            grouped(nodes().map(|node| node.elections_won).sum()),
            micros(nodes().map(|node| node.turn_p999_us).fold(0.0, f64::max)),
            mib(|node| node.peak_resident_bytes),
            mib(|node| node.state_bytes),
            mib(|node| node.log_bytes),
        ]
    }
}

impl Outcome {
    pub fn new(args: &StoreArgs) -> Self {
        Self { load: args.load, node: args.node, cgroup_mib: args.cgroup_mib, phases: Vec::new() }
    }

    /// Prints the tables, unless no phase was completed.
    pub fn print(&self) {
        if self.phases.is_empty() {
            return;
        }
        let LoadArgs { records, value_bytes, in_flight, .. } = self.load;
        let title = format!(
            "{} records of {value_bytes} bytes, {in_flight} operations in flight, nodes: {}",
            grouped(records),
            self.node.nodes
        );
        let heads = ["phase", "operations/s", "p50", "p99", "max", "serves again after"];
        let mut load = Table::new(title, &heads);
        let heads =
            ["phase", "elections", "turn p99.9 below", "resident MiB", "store MiB", "log MiB"];
        let mut nodes =
            Table::new("elections on all nodes, and the highest figure of any node", &heads);
        for phase in &self.phases {
            load.row(phase.load_row());
            nodes.row(phase.node_row());
        }
        load.print_as_summary();
        nodes.print();
    }
}
