//! `scenario handover`: transfers leadership between the nodes of an in-process cluster under
//! load.
//!
//! Measures the *gap*, the longest time without a commit, from the transfer request until commits
//! resume after its reply. For comparison, also measures the gap in a similar window without a
//! transfer, and the time that this machine needs for two round trips and one durable write.
//!
//! Proposals may only be redirected. Any other failure ends the run with an error.

use std::path::Path;
use std::sync::mpsc;
use std::thread;
use std::time::{Duration, Instant};

use bytes::Bytes;
use clap::Args;
use coracle::error::{AdminError, TransferRefusal};
use coracle::{NodeHandle, NodeId, ShardId};
use coracle_bench::driver::calls::{self, Request};
use coracle_bench::driver::{Mark, Nanos, Plan, Stats, nanos, total};
use coracle_bench::frame::{self, Fallible};
use coracle_bench::harness::cluster::Cluster;
use coracle_bench::latency::{LatencySummary, latency_histogram};
use coracle_bench::report::{self, Progress, Table, grouped, micros, three_digits};
use coracle_bench::scratch::{FileArgs, scratch};
use coracle_bench::wait::block_on;
use coracle_bench::{interrupt, page};
use hdrhistogram::Histogram;
use serde::Serialize;

use crate::embedded::baseline::{Baseline, BaselineSummary};
use crate::embedded::machine;

/// How long to keep measuring the time between commits after a leadership transfer completes.
const WINDOW: Duration = Duration::from_millis(5);
/// How long the load runs before each measurement.
const WARMUP: Duration = Duration::from_millis(50);
/// Timeout of a transfer, after which the run fails.
const TRANSFER_WITHIN: Duration = Duration::from_secs(30);

/// Options of `scenario handover`.
#[derive(Args, Clone, Debug)]
pub struct HandoverArgs {
    /// Number of nodes, all in this process
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u16).range(2..=9))]
    nodes: u16,
    /// Size of each proposal in bytes
    #[arg(long, default_value_t = 256, value_parser = clap::value_parser!(u32).range(0..=65_536))]
    value_bytes: u32,
    /// Proposals in flight at the same time
    #[arg(long, default_value_t = 64, value_parser = clap::value_parser!(u32).range(1..=65_536))]
    in_flight: u32,
    /// Number of transfers
    #[arg(long, default_value_t = 50, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    transfers: u32,
    #[command(flatten)]
    files: FileArgs,
}

/// The measurements of the transfers.
struct Moves {
    /// The longest time without a commit around each transfer, in nanoseconds.
    with: Histogram<u64>,
    /// The longest time without a commit in each window that has no transfer.
    without: Histogram<u64>,
    /// Time from the transfer request to its reply.
    took: Histogram<u64>,
    /// The sum of all loads, whose time includes the warm-ups.
    load: Stats,
}

#[derive(Debug, Serialize)]
struct Outcome {
    nodes: u16,
    in_flight: u32,
    committed: u64,
    commits_per_second: f64,
    redirected: u64,
    failed: u64,
    gap: LatencySummary,
    gap_without: LatencySummary,
    order: LatencySummary,
    /// Two round trips and one durable write, microseconds.
    bound_us: f64,
    /// Median commit stall during a transfer, divided by `bound_us`.
    gap_to_bound: f64,
    raw: BaselineSummary,
}

/// Runs the command: measures, prints the table, writes the JSON.
pub fn run(args: &HandoverArgs) -> Fallible {
    run_with(args, |dir| Cluster::start_with(dir, (args.nodes, 1, 1), |_| {}, &machine::plain))
}

/// Like [`run`], with the function that starts the cluster.
fn run_with(args: &HandoverArgs, start: impl FnOnce(&Path) -> Fallible<Cluster>) -> Fallible {
    frame::begin_in(&args.files.dir)?;
    let dir = scratch(&args.files.dir)?;
    let Some(mut raw) = Baseline::measure(dir.path())? else { return Ok(()) };
    let [with, without, took] = [(); 3].map(|()| latency_histogram());
    let mut moves = Moves { with, without, took, load: Stats::default() };
    let ending =
        start(dir.path()).and_then(|cluster| moves.measure(args, &cluster)).and_then(|()| {
            Baseline::measure(dir.path())?.inspect(|after| raw.add(after));
            Ok(())
        });
    if moves.with.is_empty() {
        report::print("no transfer was measured\n");
        return frame::conclude(&serde_json::Map::new(), ending);
    }
    let outcome = Outcome::new(args, &moves, &raw);
    page::distribution(page::DISTRIBUTION, "gap with a transfer", &moves.with);
    page::distribution(page::DISTRIBUTION, "gap without", &moves.without);
    outcome.print();
    frame::conclude(&outcome, ending)
}

impl Moves {
    fn measure(&mut self, args: &HandoverArgs, cluster: &Cluster) -> Fallible {
        let (progress, nodes) =
            (Progress::new("handover", args.transfers.into()), cluster.handles());
        while self.with.len() < args.transfers.into() {
            let number = self.with.len() + 1;
            let (calm, ()) = self.gap_around(args, cluster, || {})?;
            let (gap, (leader, took)) = self.gap_around(args, cluster, || {
                let begun = Instant::now();
                (transfer(nodes), begun.elapsed())
            })?;
            let leader = leader.map_err(|reason| format!("transfer {number} failed: {reason}"))?;
            let Some(leader) = leader else { continue };
            self.without.saturating_record(calm);
            self.with.saturating_record(gap);
            self.took.saturating_record(nanos(took));
            progress.step(number, &format!("to node {leader}, gap {}", micros(gap as f64 / 1e3)));
        }
        Ok(())
    }

    /// Loads the cluster while another thread runs `event`. Returns the gap, and the event's result.
    fn gap_around<T: Send>(
        &mut self,
        args: &HandoverArgs,
        cluster: &Cluster,
        event: impl FnOnce() -> T + Send,
    ) -> Fallible<(Nanos, T)> {
        let plan = &Plan { warmup: WARMUP, ..Plan::unlimited(args.in_flight) };
        let command = Bytes::from(vec![machine::FILLER; args.value_bytes as usize]);
        let propose = |it: Request| cluster.handles()[it.node].propose(it.shard, command.clone());
        let (stats, result) = thread::scope(|scope| {
            let (marks, first_mark) = mpsc::channel();
            let acting = scope.spawn(move || {
                let result = first_mark.recv().map(|()| event());
                thread::sleep(WINDOW);
                plan.stop.request();
                result
            });
            let each = move |_: &Mark| _ = marks.send(());
            let stats = total(|mark| calls::run(&cluster.shape(), plan, mark, propose), each);
            (stats, acting.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)))
        });
        let stats = stats?;
        interrupt::check()?;
        self.load.elapsed += WARMUP + stats.elapsed;
        self.load.add(&stats);
        stats.check_no_failures()?;
        Ok((stats.longest_pause.unwrap_or(0), result?))
    }
}

/// Asks the current leader to transfer leadership. Returns the new leader, or `None` if the
/// cluster is already making a transfer of its own.
fn transfer(nodes: &[NodeHandle]) -> Result<Option<NodeId>, String> {
    let deadline = Instant::now() + TRANSFER_WITHIN;
    let mut at = 0;
    loop {
        let order = nodes[at].transfer_leadership(ShardId(0), None);
        let error = match block_on(order, deadline) {
            Some(Ok(leader)) => return Ok(Some(leader)),
            Some(Err(AdminError::TransferRefused {
                reason: TransferRefusal::UnderWay { .. },
                ..
            })) => return Ok(None),
            Some(Err(error)) if Instant::now() < deadline => error,
            Some(Err(error)) => return Err(error.to_string()),
            None => return Err(format!("no answer within {TRANSFER_WITHIN:?}")),
        };
        let AdminError::NotLeader { leader, .. } = &error else { return Err(error.to_string()) };
        let known = leader.and_then(|id| nodes.iter().position(|node| node.id() == id));
        at = known.unwrap_or((at + 1) % nodes.len());
    }
}

impl Outcome {
    fn new(args: &HandoverArgs, moves: &Moves, raw: &Baseline) -> Self {
        let trip = raw.round_trip.value_at_quantile(0.5);
        let bound_us = (trip + raw.commit_bound_ns()) as f64 / 1e3;
        Self {
            nodes: args.nodes,
            in_flight: args.in_flight,
            committed: moves.load.acknowledged,
            commits_per_second: moves.load.acknowledged as f64 / moves.load.elapsed.as_secs_f64(),
            redirected: moves.load.retries.get("not the leader").copied().unwrap_or(0),
            failed: moves.load.errors.values().sum(),
            gap: LatencySummary::from(&moves.with),
            gap_without: LatencySummary::from(&moves.without),
            order: LatencySummary::from(&moves.took),
            bound_us,
            gap_to_bound: moves.with.value_at_quantile(0.5) as f64 / 1e3 / bound_us,
            raw: raw.summary(),
        }
    }

    fn print(&self) {
        let title = format!(
            "{} nodes, 1 shard, {} in flight, {} transfers",
            self.nodes, self.in_flight, self.gap.count
        );
        let mut table = Table::new(title, &[]);
        table.row(["commits/s".to_owned(), three_digits(self.commits_per_second)]);
        table.row(["redirected proposals".to_owned(), grouped(self.redirected)]);
        table.row(["failed proposals".to_owned(), grouped(self.failed)]);
        table.row(["two raw round trips + a durable write".to_owned(), micros(self.bound_us)]);
        table.row(["p50 of the gap / that".to_owned(), format!("{:.2}", self.gap_to_bound)]);
        table.print();
        let mut table = Table::new("", &LatencySummary::HEADS);
        table.row(self.gap.row("gap with a transfer"));
        table.row(self.gap_without.row("gap without"));
        table.row(self.order.row("order to answer"));
        self.raw.rows().iter().for_each(|(name, latency)| table.row(latency.row(name)));
        table.print();
    }
}

#[cfg(test)]
mod tests {
    use coracle::membership::{Change, Reconfiguration, Transition};
    use coracle_bench::testing::run_to_json;

    use super::*;

    /// Starts three nodes with a long election timeout, so that a stalled thread neither deposes a
    /// leader nor aborts a transfer. Node 1 begins as the only voter, and therefore leads at once.
    fn start_steady(dir: &Path) -> Fallible<Cluster> {
        let adjust = |config: &mut coracle::Config| {
            (config.election_timeout_ms, config.segment_mib) = (10_000, 16);
            config.voters = Some(vec![1]);
        };
        let cluster = Cluster::start_with(dir, (3, 1, 1), adjust, &machine::plain)?;
        let deadline = Instant::now() + Duration::from_secs(90);
        for change in [Change::AddLearner, Change::AddVoter] {
            for id in [NodeId(2), NodeId(3)] {
                let request = || Reconfiguration::Change {
                    changes: vec![change(id)],
                    transition: Transition::Auto,
                };
                while let Err(error) =
                    cluster.handles()[0].reconfigure(ShardId(0), request()).wait()
                {
                    assert!(Instant::now() < deadline, "{error}");
                    thread::sleep(Duration::from_millis(10));
                }
            }
        }
        Ok(cluster)
    }

    #[test]
    fn leadership_moves_under_load_and_nobody_fails() {
        let run: fn(&HandoverArgs) -> Fallible = |args| run_with(args, start_steady);
        let found = run_to_json(run, "--transfers 2 --in-flight 2");
        assert_eq!(found["gap"]["count"], 2, "{found}");
        assert!(found["committed"].as_u64() > Some(0) && found["redirected"].as_u64() > Some(0));
    }
}
