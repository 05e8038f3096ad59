//! `coracle-bench reads`: compares linearizable reads by ReadIndex and by lease with stale reads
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
use coracle::Consistency;
use hdrhistogram::Histogram;
use serde::Serialize;

use crate::embedded::cluster::{Cluster, Reads};
use crate::embedded::drive::{Demand, drive};
use crate::embedded::error::{RunError, check_no_failures};
use crate::load::{LatencySummary, latency_histogram};
use crate::page;
use crate::report::{Progress, Table, grouped, write_json};
use crate::scratch::{FileArgs, scratch};

/// Maximum number of reads in flight. A shard refuses more.
const IN_FLIGHT_MAX: i64 = 4096;

/// Options of `coracle-bench reads`.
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
    latency: LatencySummary,
}

/// The accumulated measurements of one read mode.
struct Sum {
    way: Way,
    in_flight: u32,
    reads: u64,
    elapsed: Duration,
    latency: Histogram<u64>,
}

/// Runs the command: measures, prints the table, writes the JSON.
///
/// # Errors
/// [`RunError`].
pub fn run(args: &ReadsArgs) -> Result<(), RunError> {
    let dir = scratch(&args.files.dir)?;
    let with = start(args, &dir.path().join("with"), Some(args.drift_ppm))?;
    let without = start(args, &dir.path().join("without"), None)?;
    let in_flights = if args.in_flight == 1 { vec![1] } else { vec![1, args.in_flight] };
    let empty = |way, in_flight| Sum {
        way,
        in_flight,
        reads: 0,
        elapsed: Duration::ZERO,
        latency: latency_histogram(),
    };
    let pairs = in_flights.iter().flat_map(|in_flight| WAYS.map(|way| empty(way, *in_flight)));
    let mut sums: Vec<Sum> = pairs.collect();
    let progress = Progress::new("reads", u64::from(args.rounds) * sums.len() as u64);
    for round in 0..args.rounds as usize {
        for at in 0..sums.len() {
            let cluster = if sums[at].way.leases { &with } else { &without };
            let speed = sums[at].add(cluster, args)?;
            let Sum { way, in_flight, .. } = &sums[at];
            let line = format!("{} {}: {} reads/s", in_flight, way.name, grouped(speed));
            progress.step((round * sums.len() + at + 1) as u64, &line);
        }
    }
    drop(progress);
    with.stop();
    without.stop();
    let figures: Vec<Figure> = sums.iter().map(Sum::figure).collect();
    for sum in &sums {
        page::distribution(
            &format!("Latency with {} in flight", sum.in_flight),
            sum.way.name,
            &sum.latency,
        );
    }
    print(args, &figures);
    Ok(write_json(args.files.json.as_deref(), &figures)?)
}

fn start(args: &ReadsArgs, dir: &Path, drift_ppm: Option<u32>) -> Result<Cluster, RunError> {
    let adjust = |config: &mut coracle::Config| config.lease_drift_ppm = drift_ppm;
    Cluster::start(dir, args.nodes, 1, args.shards, adjust).map_err(RunError::StartOne)
}

impl Sum {
    /// Adds one measurement and returns its reads per second.
    fn add(&mut self, cluster: &Cluster, args: &ReadsArgs) -> Result<u64, RunError> {
        let demand = Demand {
            shards: args.shards,
            value_bytes: 0,
            in_flight: self.in_flight as usize,
            warmup: Duration::from_millis(200),
            duration: Duration::from_secs(args.seconds.into()),
        };
        let instead =
            if self.way.on_follower { cluster.followers(args.shards) } else { Vec::new() };
        let target = Reads { cluster, consistency: self.way.consistency, instead };
        let driven = drive(&target, demand, |_, _| {})?;
        check_no_failures(&driven, &format!("reads {}", self.way.name))?;
        self.reads += driven.committed;
        self.elapsed += driven.elapsed;
        let added = self.latency.add(&driven.latency);
        added.expect("histograms of the same kind can be added");
        Ok((driven.committed as f64 / driven.elapsed.as_secs_f64()) as u64)
    }

    fn figure(&self) -> Figure {
        Figure {
            way: self.way.name,
            in_flight: self.in_flight,
            reads_per_second: self.reads as f64 / self.elapsed.as_secs_f64(),
            latency: LatencySummary::from(&self.latency),
        }
    }
}

fn print(args: &ReadsArgs, figures: &[Figure]) {
    let title = format!(
        "{} nodes, {} shard(s), {} rounds of {} s, drift of {} ppm",
        args.nodes, args.shards, args.rounds, args.seconds, args.drift_ppm
    );
    let mut table = Table::new(title, &["in flight, way", "reads/s"]);
    for Figure { way, in_flight, reads_per_second, .. } in figures {
        table.row([format!("{in_flight} {way}"), grouped(*reads_per_second as u64)]);
    }
    table.print();
    let mut table = Table::new("", &LatencySummary::HEADS);
    for Figure { way, in_flight, latency, .. } in figures {
        table.row(latency.row(&format!("{in_flight} {way}")));
    }
    table.print();
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::run_to_json;

    #[test]
    fn every_way_answers() {
        let found = run_to_json(run, "--seconds 1 --rounds 1 --in-flight 8");
        let found = found.as_array().expect("a list of figures");
        assert_eq!(found.len(), 2 * WAYS.len());
        assert!(found.iter().all(|figure| figure["latency"]["count"].as_u64() > Some(0)));
    }
}
