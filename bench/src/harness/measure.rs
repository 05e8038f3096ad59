//! Runs the driver against a [`Site`], and adds the figures of an application to its results.

use std::time::Duration;

use coracle::ShardId;
use serde::Serialize;

use super::check;
use super::options::RunArgs;
use super::site::Site;
use crate::driver::{Driver, Load, Mark, Plan, Results, total};
use crate::frame::Fallible;
use crate::interrupt;
use crate::latency::LatencySummary;
use crate::report::grouped;

/// Throughput and its cost.
#[derive(Clone, Copy, Debug, Serialize)]
pub struct Rate {
    /// The rate of successful commands.
    pub commits_per_second: f64,
    /// Processor time per command, summed over all nodes and the load generator.
    pub cpu_us_per_commit: Option<f64>,
}

impl Rate {
    /// Computes the rate of `commits` that took `elapsed` and used `processor_time`.
    pub fn new(commits: u64, elapsed: Duration, processor_time: Duration) -> Self {
        let cost = processor_time.as_secs_f64() * 1e6 / commits as f64;
        let commits_per_second = commits as f64 / elapsed.as_secs_f64().max(1e-9);
        Self { commits_per_second, cpu_us_per_commit: (commits > 0).then_some(cost) }
    }
}

/// Formats the processor time of a request.
pub fn cost(cpu_us: Option<f64>) -> String {
    cpu_us.map_or("unknown".to_owned(), |us| crate::report::three_digits(us) + " us")
}

/// The results of an application's run.
#[derive(Debug, Serialize)]
pub struct Outcome {
    /// `in-process`, `child process`, `processes` or `remote`.
    cluster: &'static str,
    /// Absent for a remote cluster, as is `cores`.
    nodes: Option<u16>,
    cores: Option<u16>,
    shards: usize,
    #[serde(skip)]
    ids: Vec<ShardId>,
    /// The names of the shards, if they were created.
    #[serde(skip)]
    pub names: Vec<String>,
    /// The kind of the shards, if an `App` names it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub kind: Option<String>,
    in_flight: u32,
    batch: Option<u32>,
    read_percent: u8,
    /// The figures that all runs have.
    #[serde(flatten)]
    pub results: Results,
    /// Processor time per request, summed over all nodes and the load generator.
    cpu_us_per_commit: Option<f64>,
    /// The part of `ok` for which a typed machine returned `Err`.
    machine_errors: u64,
    /// Writes that were acknowledged during the whole run.
    pub committed_ever: u64,
    /// Writes that were not acknowledged, but may have been applied.
    pub unknown_outcomes: u64,
    /// With `--check`, the lowest number of equal replicas of a shard.
    copies_min: Option<usize>,
}

/// Measures `load`, which goes to `shards`, as `args` ask. Fails only if nothing was measured.
pub fn measure(
    args: &RunArgs,
    site: &Site,
    shards: &[ShardId],
    load: Load<'_>,
) -> Fallible<Outcome> {
    let first = *shards.first().ok_or("the cluster has no shards to load")?;
    let nodes = site.processes().map(|processes| (processes, first));
    let mut results = Driver::new(&args.driver)?.run(&args.plan(), nodes, &mut |plan, mark| {
        let mut used = Duration::ZERO;
        load(plan, &mut |next| mark(add_other_processes(site, &mut used, next)))
    })?;
    // A sweep overloads the cluster on purpose, so failures alone are no outage.
    if results.sweep.is_some() && !results.last.errors.is_empty() && !interrupt::is_requested() {
        eprintln!("sweep: checking that the cluster still answers");
        let (timeout, requests) = (args.timeout(), Some(1));
        let plan = Plan { timeout, requests, ..Plan::unlimited(args.in_flight) };
        let probe = total(|mark| load(&plan, mark), |_| {}).inspect(|it| results.whole.add(it));
        let answered = probe.and_then(|stats| Ok(stats.check_no_failures()?));
        results.defer(answered.map_err(|it| format!("the cluster is down after the sweep: {it}")));
    }
    Ok(Outcome::new(args, site, shards, results))
}

/// Completes the processor times of a load whose nodes run in other processes.
fn add_other_processes(site: &Site, used: &mut Duration, mut mark: Mark) -> Mark {
    match (&mut mark, site) {
        (Mark::Begin | Mark::End, Site::Children(processes, _)) => {
            *used = processes.processor_time().saturating_sub(*used);
        }
        (Mark::Rest(stats), Site::Children(..) | Site::Remote(_)) => {
            // The only other busy thread of this process is that of the client.
            stats.busy = stats.busy.max(stats.processor_time.saturating_sub(stats.sender_time));
            stats.processor_time += *used;
        }
        _ => {}
    }
    mark
}

impl Outcome {
    fn new(args: &RunArgs, site: &Site, shards: &[ShardId], results: Results) -> Self {
        let is_own = !matches!(site, Site::Remote(_));
        let rate = Rate::new(results.ok, results.stats.elapsed, results.stats.processor_time);
        Self {
            cluster: match site {
                Site::InProcess(_) => "in-process",
                Site::Children(..) if args.processes => "processes",
                Site::Children(..) => "child process",
                Site::Remote(_) => "remote",
            },
            nodes: is_own.then_some(args.nodes),
            cores: is_own.then_some(args.cores),
            shards: shards.len(),
            ids: shards.to_vec(),
            names: Vec::new(),
            kind: None,
            in_flight: args.in_flight,
            batch: args.batch,
            read_percent: args.read_percent,
            cpu_us_per_commit: rate.cpu_us_per_commit.filter(|_| is_own),
            machine_errors: results.stats.negative,
            committed_ever: results.whole.acknowledged,
            unknown_outcomes: results.whole.unknown,
            copies_min: None,
            results,
        }
    }

    /// Fails if the replicas of a shard under load have different states.
    pub fn compare_replicas(&mut self, site: &Site) -> Fallible {
        let name = |at: usize| match self.names.get(at) {
            Some(name) => format!("shard {} ({name})", self.ids[at]),
            None => format!("shard {}{}", self.ids[at], self.of_kind()),
        };
        self.copies_min =
            Some(check::compare_replicas(site, &self.ids, &self.results.faults, name)?);
        Ok(())
    }

    fn of_kind(&self) -> String {
        self.kind.as_ref().map_or(String::new(), |kind| format!(" of the kind {kind:?}"))
    }

    /// Like [`Results::print`]. `commands` describes the commands in the title.
    pub fn print(
        &self,
        commands: &str,
        more: &[(&str, String)],
        latencies: &[(&str, &LatencySummary)],
    ) {
        let Self { cluster, shards, in_flight, .. } = self;
        let size = |(nodes, cores)| format!("{nodes} node(s) of {cores} core(s)");
        let nodes = self.nodes.zip(self.cores).map_or("a cluster".to_owned(), size);
        let batches = self.batch.map_or(String::new(), |batch| format!(" in batches of {batch}"));
        let kind = self.of_kind();
        let load = format!("{shards} shard(s){kind}, {commands}{in_flight} in flight{batches}");
        let mut rows = vec![("processor time per request", cost(self.cpu_us_per_commit))];
        if self.machine_errors > 0 {
            rows.push((
                "answered with an error of the state machine",
                grouped(self.machine_errors),
            ));
        }
        rows.extend(self.copies_min.map(|it| ("equal replicas, at least", it.to_string())));
        rows.extend_from_slice(more);
        self.results.print(&format!("{nodes} ({cluster}), {load}"), &rows, latencies);
    }
}
