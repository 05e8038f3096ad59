//! `scenario reads`: compares linearizable reads by ReadIndex and by lease with stale reads
//! and follower reads, in one run.
//!
//! Two in-process clusters, one with leases and one without, are measured in turn: with one read in
//! flight for latency, and with many for throughput. Reads go to a trivial state machine with a
//! small reply. Stale reads take the same path without confirming leadership, so they are the best
//! case. With no staleness allowed, a follower must contact the leader for each batch of reads;
//! with some staleness it does so only occasionally.

use std::path::Path;
use std::time::Duration;

use clap::Args;
use coracle::{Config, Consistency};
use coracle_bench::driver::calls::{self, Leaders, Request, Shape};
use coracle_bench::driver::{Plan, Results, Stats, parse_rate, total};
use coracle_bench::frame::{self, Fallible};
use coracle_bench::harness::cluster::Cluster;
use coracle_bench::latency::LatencySummary;
use coracle_bench::report::{Progress, Table, micros, three_digits};
use coracle_bench::scratch::{FileArgs, scratch};
use coracle_bench::{interrupt, page};
use serde::Serialize;

use crate::embedded::machine;

/// Maximum number of reads in flight. A shard refuses more.
const IN_FLIGHT_MAX: i64 = 4096;

/// Options of `scenario reads`.
#[derive(Args, Clone, Debug)]
pub struct ReadsArgs {
    /// Nodes per cluster
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u16).range(1..=9))]
    nodes: u16,
    /// Number of shards; reads are spread round-robin
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=16_384))]
    shards: u32,
    /// Reads in flight in the throughput measurements
    #[arg(long, default_value_t = 512, value_parser = clap::value_parser!(u32).range(1..=IN_FLIGHT_MAX))]
    in_flight: u32,
    /// Reads per second; compares the ways in an open loop, with --in-flight as the upper limit
    #[arg(long, value_parser = parse_rate)]
    rate: Option<f64>,
    /// Seconds per measurement
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=3_600))]
    seconds: u32,
    /// Number of times to repeat each measurement
    #[arg(long, default_value_t = 2, value_parser = clap::value_parser!(u32).range(1..=100))]
    rounds: u32,
    /// Bound on clock drift for the cluster with leases
    #[arg(long, default_value_t = 1500, value_parser = clap::value_parser!(u32).range(0..=1_000_000))]
    drift_ppm: u32,
    #[command(flatten)]
    files: FileArgs,
}

/// A read mode.
#[derive(Clone, Copy, Debug)]
struct Way {
    name: &'static str,
    leases: bool,
    consistency: Consistency,
    /// Whether the reads are sent to a follower.
    on_follower: bool,
}

impl Way {
    const fn of_leader(name: &'static str, leases: bool, consistency: Consistency) -> Self {
        Self { name, leases, consistency, on_follower: false }
    }

    const fn on_follower(name: &'static str, staleness: Duration) -> Self {
        let consistency = Consistency::Bounded { staleness };
        Self { name, leases: false, consistency, on_follower: true }
    }

    /// Makes one measurement.
    fn measure(self, cluster: &Cluster, plan: &Plan) -> Fallible<Stats> {
        let (shape, nodes) = (Shape { read_percent: 100, ..cluster.shape() }, cluster.handles());
        let ask_leader =
            |it: Request| nodes[it.node].query(it.shard, "", Consistency::Linearizable);
        let (leaders, _) = Leaders::discover(&shape, ask_leader)?;
        let read = |it: Request| {
            let node =
                if self.on_follower { usize::from(leaders.of(it.index) == 0) } else { it.node };
            nodes[node].query(it.shard, "", self.consistency)
        };
        total(|mark| calls::run(&shape, plan, mark, read), |_| {})
    }
}

const WAYS: [Way; 5] = [
    Way::of_leader("by ReadIndex", false, Consistency::Linearizable),
    Way::of_leader("by lease", true, Consistency::Linearizable),
    Way::on_follower("on a follower, 0 ms old", Duration::ZERO),
    Way::on_follower("on a follower, 10 ms old", Duration::from_millis(10)),
    Way::of_leader("stale", false, Consistency::Stale),
];

/// The result of one read mode at one number of reads in flight.
#[derive(Debug, Serialize)]
struct Figure {
    way: &'static str,
    in_flight: u32,
    reads_per_second: f64,
    failed: u64,
    latency: LatencySummary,
}

/// A read mode, a number of reads in flight, and the sum of their rounds.
type Row = (Way, u32, Stats);

/// Runs the scenario.
pub fn run(args: &ReadsArgs) -> Fallible {
    frame::begin_in(&args.files.dir)?;
    let (dir, mut rows) = (scratch(&args.files.dir)?, rows(args));
    let ending = measure(args, dir.path(), &mut rows);
    let ReadsArgs { nodes, shards, rounds, seconds, drift_ppm, .. } = args;
    let title = format!(
        "{nodes} nodes, {shards} shard(s), {rounds} rounds of {seconds} s, drift of {drift_ppm} ppm"
    );
    let mut table = Table::new(title, &["in flight, way", "reads/s", "p50", "p99", "p99.9", "max"]);
    let mut figures = Vec::new();
    for (way, in_flight, stats) in rows.into_iter().filter(|row| !row.2.elapsed.is_zero()) {
        let (way, reads_per_second, all) = (way.name, stats.per_second(), stats.latencies.all());
        page::distribution(&format!("Latency with {in_flight} in flight"), way, &all);
        let (latency, failed) = (LatencySummary::from(&all), stats.errors.values().sum());
        let times = [latency.p50_us, latency.p99_us, latency.p999_us, latency.max_us].map(micros);
        let cells = [format!("{in_flight} {way}"), three_digits(reads_per_second)];
        table.row(cells.into_iter().chain(times));
        figures.push(Figure { way, in_flight, reads_per_second, failed, latency });
    }
    table.print();
    frame::conclude(&figures, ending)
}

/// Returns an empty row for each measurement. A single node has no follower to read from.
fn rows(args: &ReadsArgs) -> Vec<Row> {
    let has_one_load = args.in_flight == 1 || args.rate.is_some();
    let in_flights = if has_one_load { vec![args.in_flight] } else { vec![1, args.in_flight] };
    let all = in_flights.iter().flat_map(|&count| WAYS.map(|way| (way, count, Stats::default())));
    all.filter(|(way, ..)| args.nodes > 1 || !way.on_follower).collect()
}

fn measure(args: &ReadsArgs, dir: &Path, rows: &mut [Row]) -> Fallible {
    let start = |name: &str, drift_ppm| {
        interrupt::check()?;
        let adjust = |config: &mut Config| config.lease_drift_ppm = drift_ppm;
        Cluster::start_with(&dir.join(name), (args.nodes, 1, args.shards), adjust, &machine::plain)
    };
    let (with, without) = (start("with", Some(args.drift_ppm))?, start("without", None)?);
    let (warmup, duration) = (Duration::from_millis(200), Duration::from_secs(args.seconds.into()));
    let steps = args.rounds as usize * rows.len();
    let progress = Progress::new("reads", steps as u64);
    for step in 0..steps {
        interrupt::check()?;
        let (way, in_flight, sum) = &mut rows[step % rows.len()];
        let plan = Plan { rate: args.rate, warmup, duration, ..Plan::unlimited(*in_flight) };
        let stats = way.measure(if way.leases { &with } else { &without }, &plan)?;
        sum.elapsed += stats.elapsed;
        sum.add(&stats);
        stats.check_no_failures()?;
        if stats.ok == 0 {
            Err(format!("no read {:?} was answered; try more --seconds", way.name))?;
        }
        let speed = three_digits(stats.per_second());
        progress.step(step as u64 + 1, &format!("{in_flight} {}: {speed} reads/s", way.name));
        if args.rate.is_some() {
            Results::new(args.rate, stats).print_conclusions(way.name);
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use coracle_bench::testing::parse;

    use super::*;

    #[test]
    fn every_way_answers() -> Fallible {
        for leases in [false, true] {
            let dir = tempfile::tempdir()?;
            let adjust = |config: &mut Config| {
                (config.segment_mib, config.lease_drift_ppm) = (16, leases.then_some(1500));
            };
            let cluster = Cluster::start_with(dir.path(), (2, 1, 1), adjust, &machine::plain)?;
            for way in WAYS.into_iter().filter(|way| way.leases == leases) {
                let stats =
                    way.measure(&cluster, &Plan { requests: Some(4), ..Plan::unlimited(2) })?;
                assert_eq!(stats.reads, 4, "{}: {}", way.name, stats.reasons());
            }
        }
        Ok(())
    }

    #[test]
    fn a_single_node_reports_no_follower_reads() {
        let rows = rows(&parse(["test", "--nodes", "1"]));
        assert!(!rows.is_empty() && rows.iter().all(|(way, ..)| !way.on_follower));
    }
}
