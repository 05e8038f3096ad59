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
use thiserror::Error;

use crate::embedded::cluster::Reads;
use crate::embedded::error::{RunError, check_no_failures};
use crate::harness::cluster::Cluster;
use crate::harness::drive::{Demand, drive};
use crate::harness::meter::Driven;
use crate::latency::{LatencySummary, latency_histogram};
use crate::report::{self, JsonError, Progress, Table, grouped};
use crate::scratch::{FileArgs, scratch};
use crate::{frame, interrupt, page};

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

/// The reason that a run has no valid result.
#[derive(Debug, Error)]
pub enum ReadsError {
    /// A cluster does not start, or reads failed.
    #[error(transparent)]
    Run(#[from] RunError),
    /// A measurement has no samples.
    #[error("no read was answered in the measurement {0:?}; try more --seconds")]
    NoAnswer(&'static str),
    /// The results cannot be written.
    #[error(transparent)]
    Json(#[from] JsonError),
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
    failed: u64,
    latency: LatencySummary,
}

/// The accumulated measurements of one read mode.
struct Sum {
    way: Way,
    in_flight: u32,
    reads: u64,
    failed: u64,
    elapsed: Duration,
    latency: Histogram<u64>,
}

/// Runs the command: measures, prints the table, writes the JSON.
///
/// # Errors
/// [`ReadsError`].
pub fn run(args: &ReadsArgs) -> Result<(), ReadsError> {
    frame::begin_in(&args.files.dir)?;
    let dir = scratch(&args.files.dir).map_err(RunError::from)?;
    let mut sums = plan(args);
    let with = start(args, &dir.path().join("with"), Some(args.drift_ppm))?;
    let mut ending = Ok(());
    if !interrupt::is_requested() {
        let without = start(args, &dir.path().join("without"), None)?;
        ending = measure(args, &with, &without, &mut sums);
        without.stop();
    }
    with.stop();
    sums.retain(|sum| sum.reads + sum.failed > 0);
    let figures: Vec<Figure> = sums.iter().map(Sum::figure).collect();
    for sum in &sums {
        page::distribution(
            &format!("Latency with {} in flight", sum.in_flight),
            sum.way.name,
            &sum.latency,
        );
    }
    print(args, &figures);
    frame::conclude(&figures, ending)
}

/// Returns an empty sum for each measurement. A single node has no follower to read from.
fn plan(args: &ReadsArgs) -> Vec<Sum> {
    let in_flights = if args.in_flight == 1 { vec![1] } else { vec![1, args.in_flight] };
    let empty = |way, in_flight| Sum {
        way,
        in_flight,
        reads: 0,
        failed: 0,
        elapsed: Duration::ZERO,
        latency: latency_histogram(),
    };
    let sums = in_flights.iter().flat_map(|in_flight| WAYS.map(|way| empty(way, *in_flight)));
    sums.filter(|sum| args.nodes > 1 || !sum.way.on_follower).collect()
}

fn measure(
    args: &ReadsArgs,
    with: &Cluster,
    without: &Cluster,
    sums: &mut [Sum],
) -> Result<(), ReadsError> {
    let steps = args.rounds as usize * sums.len();
    let progress = Progress::new("reads", steps as u64);
    for step in (0..steps).take_while(|_| !interrupt::is_requested()) {
        let sum = &mut sums[step % sums.len()];
        let driven = sum.read(if sum.way.leases { with } else { without }, args)?;
        sum.add(&driven)?;
        let speed = grouped(per_second(driven.committed, driven.elapsed).round() as u64);
        let line = format!("{} {}: {speed} reads/s", sum.in_flight, sum.way.name);
        progress.step(step as u64 + 1, &line);
    }
    Ok(())
}

fn per_second(reads: u64, elapsed: Duration) -> f64 {
    if elapsed.is_zero() { 0.0 } else { reads as f64 / elapsed.as_secs_f64() }
}

fn start(args: &ReadsArgs, dir: &Path, drift_ppm: Option<u32>) -> Result<Cluster, RunError> {
    let adjust = |config: &mut coracle::Config| config.lease_drift_ppm = drift_ppm;
    Ok(Cluster::start(dir, args.nodes, 1, args.shards, adjust)?)
}

impl Sum {
    /// Makes one measurement.
    fn read(&self, cluster: &Cluster, args: &ReadsArgs) -> Result<Driven, RunError> {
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
        Ok(drive(&target, demand, |_, _| {})?)
    }

    /// Adds a measurement, and then fails if a read failed or none was answered.
    fn add(&mut self, driven: &Driven) -> Result<(), ReadsError> {
        self.reads += driven.committed;
        self.failed += driven.errors.values().sum::<u64>();
        self.elapsed += driven.elapsed;
        let added = self.latency.add(&driven.latency);
        added.expect("histograms of the same kind can be added");
        check_no_failures(driven, &format!("reads {}", self.way.name))?;
        if driven.committed == 0 { Err(ReadsError::NoAnswer(self.way.name)) } else { Ok(()) }
    }

    fn figure(&self) -> Figure {
        Figure {
            way: self.way.name,
            in_flight: self.in_flight,
            reads_per_second: per_second(self.reads, self.elapsed),
            failed: self.failed,
            latency: LatencySummary::from(&self.latency),
        }
    }
}

fn print(args: &ReadsArgs, figures: &[Figure]) {
    if figures.is_empty() {
        return report::print("no read was measured\n");
    }
    let title = format!(
        "{} nodes, {} shard(s), {} rounds of {} s, drift of {} ppm",
        args.nodes, args.shards, args.rounds, args.seconds, args.drift_ppm
    );
    let mut table = Table::new(title, &["in flight, way", "reads/s", "failed"]);
    for Figure { way, in_flight, reads_per_second, failed, .. } in figures {
        table.row([
            format!("{in_flight} {way}"),
            grouped(reads_per_second.round() as u64),
            grouped(*failed),
        ]);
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
    use crate::testing::parse;

    #[test]
    fn every_way_answers() {
        // Each measurement ends after one turn, and then waits for the reads that are in flight.
        let args = ReadsArgs { seconds: 0, ..parse(["test", "--in-flight", "2"]) };
        let sums = plan(&args);
        assert_eq!(sums.len(), 2 * WAYS.len());
        for leases in [false, true] {
            let dir = tempfile::tempdir().expect("a directory");
            let adjust = |config: &mut coracle::Config| {
                config.segment_mib = 16;
                config.lease_drift_ppm = leases.then_some(args.drift_ppm);
            };
            let cluster = Cluster::start(dir.path(), 2, 1, 1, adjust).expect("a cluster");
            for sum in sums.iter().filter(|sum| sum.in_flight == 2 && sum.way.leases == leases) {
                let driven = sum.read(&cluster, &args).expect("a leader");
                assert!(driven.errors.is_empty(), "{}: {:?}", sum.way.name, driven.errors);
                assert!(!driven.latency.is_empty(), "{}", sum.way.name);
            }
            cluster.stop();
        }
    }

    #[test]
    fn failed_reads_are_counted_and_a_measurement_needs_an_answer() {
        let sum = &mut plan(&parse(["test"]))[0];
        let mut driven = Driven::default();
        assert!(matches!(sum.add(&driven), Err(ReadsError::NoAnswer(_))));
        assert_eq!(sum.figure().reads_per_second, 0.0);
        driven.committed = 5;
        driven.errors.insert("stopped".to_owned(), 3);
        assert!(matches!(sum.add(&driven), Err(ReadsError::Run(_))));
        assert_eq!(sum.figure().failed, 3);
    }

    #[test]
    fn a_single_node_reports_no_follower_reads() {
        let sums = plan(&parse(["test", "--nodes", "1"]));
        assert!(!sums.is_empty() && sums.iter().all(|sum| !sum.way.on_follower));
    }
}
