//! The results of `scenario store`, as tables and as JSON.

use std::time::Duration;

use coracle_bench::driver::Results;
use coracle_bench::frame::Fallible;
use coracle_bench::nodes::{Activity, Cluster};
use coracle_bench::report::{Table, grouped, micros, three_digits};
use coracle_bench::usage::rss_bytes;
use serde::Serialize;

use super::phases::Part;
use super::{LoadArgs, NodeSettings, StoreArgs};

/// The settings of a run, and the results of its completed phases.
#[derive(Debug, Serialize)]
pub struct Outcome {
    #[serde(flatten)]
    load: LoadArgs,
    #[serde(flatten)]
    node: NodeSettings,
    seconds: u64,
    cgroup_mib: Option<u64>,
    pub phases: Vec<PhaseResult>,
}

/// The results of one phase.
#[derive(Debug, Serialize)]
pub struct PhaseResult {
    #[serde(flatten)]
    part: Part,
    /// Includes the operations that ended after the measurement.
    operations: u64,
    #[serde(flatten)]
    pub results: Results,
    /// The time from starting a node again until it had caught up and all shards took writes.
    #[serde(skip_serializing_if = "Option::is_none")]
    recovery_seconds: Option<f64>,
    nodes: Vec<Activity>,
    /// The mean of the samples, if the phase takes any.
    #[serde(skip_serializing_if = "Option::is_none")]
    mean: Option<Usage>,
}

/// The highest memory and disk use of any node.
#[derive(Clone, Copy, Debug, Serialize)]
pub struct Usage {
    resident_bytes: u64,
    store_bytes: u64,
    /// The store and the log together.
    disk_bytes: u64,
}

impl Usage {
    pub fn of(cluster: &Cluster) -> Self {
        let (store_bytes, disk_bytes) = cluster.most_state_and_disk_bytes();
        Self {
            resident_bytes: cluster.pids().flat_map(rss_bytes).max().unwrap_or(0),
            store_bytes,
            disk_bytes,
        }
    }

    fn mean(samples: &[Self]) -> Option<Self> {
        let mean = |bytes: fn(&Self) -> u64| {
            samples.iter().map(bytes).sum::<u64>().checked_div(samples.len() as u64)
        };
        Some(Self {
            resident_bytes: mean(|it| it.resident_bytes)?,
            store_bytes: mean(|it| it.store_bytes)?,
            disk_bytes: mean(|it| it.disk_bytes)?,
        })
    }
}

impl PhaseResult {
    pub fn new(
        part: Part,
        results: Results,
        recovery: Option<Duration>,
        nodes: Vec<Activity>,
        samples: &[Usage],
    ) -> Self {
        Self {
            part,
            operations: results.latency.count,
            results,
            recovery_seconds: recovery.map(|time| time.as_secs_f64()),
            nodes,
            mean: Usage::mean(samples),
        }
    }

    /// Fails after an error, or if operations failed outside a sweep and without injected faults.
    pub fn check(&self) -> Fallible {
        if self.part.name.is_ycsb() {
            return self.results.check_no_failures();
        }
        self.results.check_error()?;
        Ok(self.results.stats.check_no_failures()?)
    }

    fn load_row(&self) -> [String; 6] {
        [
            self.part.title(),
            three_digits(self.results.per_second),
            micros(self.results.latency.p50_us),
            micros(self.results.latency.p99_us),
            micros(self.results.latency.max_us),
            self.recovery_seconds.map(|seconds| micros(seconds * 1e6)).unwrap_or_default(),
        ]
    }

    fn mean_row(&self) -> Option<[String; 6]> {
        let (mean, mib) = (self.mean?, |bytes: u64| grouped(bytes >> 20));
        let [title, rate, _, p99, ..] = self.load_row();
        Some([
            title,
            rate,
            p99,
            mib(mean.resident_bytes),
            mib(mean.store_bytes),
            mib(mean.disk_bytes),
        ])
    }

    fn node_row(&self) -> [String; 6] {
        let nodes = || self.nodes.iter();
        let mib =
            |bytes: fn(&Activity) -> u64| grouped(nodes().map(bytes).max().unwrap_or(0) >> 20);
        [
            self.part.title(),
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
        Self {
            load: args.load,
            node: args.node,
            seconds: args.plan().duration.as_secs(),
            cgroup_mib: args.cgroup_mib,
            phases: Vec::new(),
        }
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
        if self.phases.iter().any(|phase| phase.mean.is_some()) {
            let heads = ["phase", "operations/s", "p99", "resident MiB", "store MiB", "disk MiB"];
            let mut means = Table::new("each third, with the mean use of the fullest node", &heads);
            for row in self.phases.iter().filter_map(PhaseResult::mean_row) {
                means.row(row);
            }
            means.print();
        }
    }
}

#[cfg(test)]
mod tests {
    use coracle_bench::driver::Stats;

    use super::super::phases::Phase;
    use super::*;

    #[test]
    fn a_dropped_operation_fails_its_phase() {
        for part in [Phase::A, Phase::Rebuild].into_iter().flat_map(Phase::parts) {
            let stats = Stats { ok: 9, errors: [("late".into(), 1)].into(), ..Stats::default() };
            let result = PhaseResult::new(part, Results::new(None, stats), None, Vec::new(), &[]);
            assert!(result.check().is_err_and(|it| it.to_string().contains("late (1)")));
        }
    }
}
