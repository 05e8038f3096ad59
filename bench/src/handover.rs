//! `coracle-bench handover`: transfers leadership between the nodes of an in-process cluster under
//! load.
//!
//! Measures the *gap*, the longest time without a commit, from the transfer request until commits
//! resume after its reply. For comparison, also measures the gap in a similar window without a
//! transfer, and the time that this machine needs for two round trips and one durable write.
//!
//! Proposals may only be redirected. Any other failure ends the run with an error.

use std::future::Future;
use std::path::Path;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::task::{Context, Poll, ready};
use std::thread;
use std::time::{Duration, Instant};

use bytes::Bytes;
use clap::Args;
use coracle::{
    Committed, NodeHandle, NodeId, Pending, ProposeError, ShardId, TransferError, TransferRefusal,
};
use hdrhistogram::Histogram;
use serde::Serialize;

use crate::embedded::baseline::{Baseline, BaselineSummary};
use crate::embedded::error::{RunError, check_no_failures};
use crate::harness::cluster::Cluster;
use crate::harness::drive::{Demand, Target, drive};
use crate::harness::error::HarnessError;
use crate::harness::wait::block_on;
use crate::latency::{LatencySummary, latency_histogram};
use crate::report::{self, Progress, Table, grouped, micros};
use crate::scratch::{FileArgs, scratch};
use crate::{frame, interrupt, page};

/// How long to keep measuring the time between commits after a leadership transfer completes.
const WINDOW: Duration = Duration::from_millis(5);
/// Polling interval while waiting for a commit.
const POLL: Duration = Duration::from_micros(100);
/// Time between two transfers.
const PAUSE: Duration = Duration::from_millis(100);
/// Timeout of a transfer, after which the run fails.
const TRANSFER_WITHIN: Duration = Duration::from_secs(30);
/// Consecutive loads without a measured transfer, after which the run fails.
const FRUITLESS_LOADS_MAX: u32 = 3;

/// Options of `coracle-bench handover`.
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

/// Tracks the time of the last commit and the longest gap since the last reset.
struct Watch {
    start: Instant,
    last_ns: AtomicU64,
    longest_ns: AtomicU64,
}

impl Watch {
    fn new() -> Self {
        Self { start: Instant::now(), last_ns: AtomicU64::new(0), longest_ns: AtomicU64::new(0) }
    }

    fn committed(&self) {
        let now = self.now_ns();
        let gap = now.saturating_sub(self.last_ns.load(Ordering::Relaxed));
        self.longest_ns.fetch_max(gap, Ordering::Relaxed);
        // Only the load thread writes. A reader that sees this commit also sees its gap.
        self.last_ns.store(now, Ordering::Release);
    }

    fn now_ns(&self) -> u64 {
        u64::try_from(self.start.elapsed().as_nanos()).unwrap_or(u64::MAX)
    }

    fn begin(&self) {
        self.longest_ns.store(0, Ordering::Relaxed);
    }

    /// Waits for the next commit, and returns the longest gap since [`Watch::begin`]. Returns
    /// `None` if the load is `over` first, because the length of the gap is then unknown.
    fn gap_until_commit(&self, over: &AtomicBool) -> Option<u64> {
        let from = self.now_ns();
        while self.last_ns.load(Ordering::Acquire) < from {
            if over.load(Ordering::Relaxed) {
                return None;
            }
            thread::sleep(POLL);
        }
        Some(self.longest_ns.load(Ordering::Relaxed))
    }
}

/// A `Target` that forwards to the cluster and records the time of each commit.
struct Watched<'a> {
    cluster: &'a Cluster,
    watch: &'a Watch,
}

struct Noted<'a> {
    answer: Pending<Committed, ProposeError>,
    watch: &'a Watch,
}

impl Future for Noted<'_> {
    type Output = Result<Committed, ProposeError>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let result = ready!(Pin::new(&mut self.answer).poll(cx));
        if result.is_ok() {
            self.watch.committed();
        }
        Poll::Ready(result)
    }
}

impl<'a> Target for Watched<'a> {
    type Reply = Committed;
    type Error = ProposeError;
    type Answer = Noted<'a>;

    fn request(&self, node: usize, shard: ShardId, payload: Bytes) -> Noted<'a> {
        Noted { answer: self.cluster.request(node, shard, payload), watch: self.watch }
    }

    fn place(&self, id: NodeId) -> Option<usize> {
        self.cluster.place(id)
    }

    fn nodes(&self) -> usize {
        self.cluster.nodes()
    }
}

/// The measurements of the transfers.
struct Moves {
    /// The longest time without a commit around each transfer, in nanoseconds.
    with: Histogram<u64>,
    /// The longest time without a commit in each window that has no transfer.
    without: Histogram<u64>,
    /// Time from the transfer request to its reply.
    took: Histogram<u64>,
}

impl Moves {
    fn count(&self) -> u32 {
        self.with.len() as u32
    }
}

/// The totals of the load.
#[derive(Default)]
struct Totals {
    committed: u64,
    redirected: u64,
    failed: u64,
    elapsed: Duration,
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
///
/// # Errors
/// [`RunError`].
pub fn run(args: &HandoverArgs) -> Result<(), RunError> {
    run_with(args, |dir| Cluster::start(dir, args.nodes, 1, 1, |_| {}))
}

/// Like [`run`], with the function that starts the cluster.
fn run_with(
    args: &HandoverArgs,
    start: impl FnOnce(&Path) -> Result<Cluster, HarnessError>,
) -> Result<(), RunError> {
    frame::begin_in(&args.files.dir)?;
    let dir = scratch(&args.files.dir)?;
    let mut moves = Moves {
        with: latency_histogram(),
        without: latency_histogram(),
        took: latency_histogram(),
    };
    let (mut raw, mut totals) = (None, Totals::default());
    let ending = Baseline::measure(dir.path()).map_err(RunError::from).and_then(|before| {
        let Some(before) = before else { return Ok(()) };
        let raw = raw.insert(before);
        let cluster = start(dir.path())?;
        let measured = measure(args, &cluster, &mut moves, &mut totals);
        cluster.stop();
        measured?;
        if let Some(after) = Baseline::measure(dir.path())? {
            raw.add(&after);
        }
        Ok(())
    });
    let Some(raw) = raw.filter(|_| !moves.with.is_empty()) else {
        report::print("no transfer was measured\n");
        return frame::conclude(&serde_json::Map::new(), ending);
    };
    let outcome = Outcome::new(args, &totals, &moves, &raw);
    page::distribution(page::DISTRIBUTION, "gap with a transfer", &moves.with);
    page::distribution(page::DISTRIBUTION, "gap without", &moves.without);
    outcome.print();
    frame::conclude(&outcome, ending)
}

/// Loads the cluster until all transfers are measured. A load has a fixed length, so slow transfers
/// need more than one.
fn measure(
    args: &HandoverArgs,
    cluster: &Cluster,
    moves: &mut Moves,
    totals: &mut Totals,
) -> Result<(), RunError> {
    let progress = Progress::new("handover", args.transfers.into());
    let (mut ending, mut fruitless) = (Ok(()), 0);
    while ending.is_ok() && moves.count() < args.transfers && !interrupt::is_requested() {
        let before = moves.count();
        ending = load(args, cluster, &progress, moves, totals);
        fruitless = if moves.count() > before { 0 } else { fruitless + 1 };
        if fruitless == FRUITLESS_LOADS_MAX {
            let reason = "commits did not resume before the load ended".to_owned();
            ending = ending.and(Err(RunError::Transfer { number: before + 1, reason }));
        }
    }
    ending
}

/// Loads the cluster from this thread while another one moves leadership.
fn load(
    args: &HandoverArgs,
    cluster: &Cluster,
    progress: &Progress,
    moves: &mut Moves,
    totals: &mut Totals,
) -> Result<(), RunError> {
    // Allow extra time for the first election and for slow transfers.
    let time = Duration::from_secs(2) + 2 * PAUSE * (args.transfers - moves.count());
    let demand = Demand {
        shards: 1,
        value_bytes: args.value_bytes as usize,
        in_flight: args.in_flight as usize,
        warmup: Duration::ZERO,
        duration: time,
    };
    let (watch, over) = (&Watch::new(), &AtomicBool::new(false));
    let (nodes, earlier) = (cluster.handles(), totals.elapsed.as_secs());
    let (driven, moved) = thread::scope(|scope| {
        let moving = scope.spawn(|| move_leadership(args, nodes, watch, over, progress, moves));
        let driven = drive(&Watched { cluster, watch }, demand, |second, commits| {
            page::rate("commits", earlier + second, commits)
        });
        over.store(true, Ordering::Relaxed);
        (driven, moving.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)))
    });
    let driven = driven?;
    totals.committed += driven.committed;
    totals.redirected += driven.retries.get("not the leader").copied().unwrap_or(0);
    totals.failed += driven.errors.values().sum::<u64>();
    totals.elapsed += driven.elapsed;
    moved.and(check_no_failures(&driven, "proposals"))
}

/// Measures transfers until there are enough or the load is `over`.
fn move_leadership(
    args: &HandoverArgs,
    nodes: &[NodeHandle],
    watch: &Watch,
    over: &AtomicBool,
    progress: &Progress,
    moves: &mut Moves,
) -> Result<(), RunError> {
    // Wait for the first leader. If the load ends instead, so does the loop below.
    watch.gap_until_commit(over);
    while moves.count() < args.transfers {
        let number = moves.count() + 1;
        thread::sleep(PAUSE);
        watch.begin();
        thread::sleep(WINDOW);
        let Some(calm_ns) = watch.gap_until_commit(over) else { break };
        watch.begin();
        let begun = Instant::now();
        let leader = transfer(nodes).map_err(|reason| RunError::Transfer { number, reason })?;
        let took = begun.elapsed();
        let Some(leader) = leader else { continue };
        thread::sleep(WINDOW);
        let Some(gap_ns) = watch.gap_until_commit(over) else { break };
        moves.without.saturating_record(calm_ns);
        moves.took.saturating_record(took.as_nanos() as u64);
        moves.with.saturating_record(gap_ns);
        let line = format!("to node {leader}, gap {}", micros(gap_ns as f64 / 1e3));
        progress.step(number.into(), &line);
    }
    Ok(())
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
            Some(Err(TransferError::Refused {
                reason: TransferRefusal::UnderWay { .. }, ..
            })) => return Ok(None),
            Some(Err(error)) if Instant::now() < deadline => error,
            Some(Err(error)) => return Err(error.to_string()),
            None => return Err(format!("no answer within {TRANSFER_WITHIN:?}")),
        };
        let TransferError::NotLeader { leader, .. } = &error else { return Err(error.to_string()) };
        let known = leader.and_then(|id| nodes.iter().position(|node| node.id() == id));
        at = known.unwrap_or((at + 1) % nodes.len());
    }
}

impl Outcome {
    fn new(args: &HandoverArgs, totals: &Totals, moves: &Moves, raw: &Baseline) -> Self {
        let trip = raw.round_trip.value_at_quantile(0.5);
        let bound_us = (trip + raw.commit_bound_ns()) as f64 / 1e3;
        Self {
            nodes: args.nodes,
            in_flight: args.in_flight,
            committed: totals.committed,
            commits_per_second: totals.committed as f64 / totals.elapsed.as_secs_f64().max(1e-9),
            redirected: totals.redirected,
            failed: totals.failed,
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
        table.row(["commits/s".to_owned(), grouped(self.commits_per_second.round() as u64)]);
        table.row(["redirected proposals".to_owned(), grouped(self.redirected)]);
        table.row(["failed proposals".to_owned(), grouped(self.failed)]);
        table.row(["two raw round trips + a durable write".to_owned(), micros(self.bound_us)]);
        table.row(["p50 of the gap / that".to_owned(), format!("{:.2}", self.gap_to_bound)]);
        table.print();
        let mut table = Table::new("", &LatencySummary::HEADS);
        table.row(self.gap.row("gap with a transfer"));
        table.row(self.gap_without.row("gap without"));
        table.row(self.order.row("order to answer"));
        table.row(self.raw.flush.row("raw write + fdatasync, 3 at once"));
        table.row(self.raw.dsync.row("raw RWF_DSYNC, 3 at once"));
        table.row(self.raw.round_trip.row("raw loopback round trip"));
        table.print();
    }
}

#[cfg(test)]
mod tests {
    use coracle::membership::{Change, Reconfiguration, Transition};

    use super::*;
    use crate::testing::run_to_json;

    /// Starts three nodes with a long election timeout, so that a stalled thread neither deposes a
    /// leader nor aborts a transfer. Node 1 begins as the only voter, and therefore leads at once.
    fn start_steady(dir: &Path) -> Result<Cluster, HarnessError> {
        let cluster = Cluster::start(dir, 3, 1, 1, |config| {
            (config.election_timeout_ms, config.segment_mib) = (10_000, 16);
            config.voters = Some(vec![1]);
        })?;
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
        let run: fn(&HandoverArgs) -> Result<(), RunError> = |args| run_with(args, start_steady);
        let found = run_to_json(run, "--transfers 2 --in-flight 2");
        assert_eq!(found["gap"]["count"], 2, "{found}");
        assert!(found["committed"].as_u64() > Some(0) && found["redirected"].as_u64() > Some(0));
    }

    #[test]
    fn a_gap_lasts_until_commits_resume() {
        const STALL: Duration = Duration::from_millis(50);
        let watch = Watch::new();
        watch.committed();
        watch.begin();
        thread::sleep(WINDOW);
        assert_eq!(watch.gap_until_commit(&AtomicBool::new(true)), None);
        let gap_ns = thread::scope(|scope| {
            let waiting = scope.spawn(|| watch.gap_until_commit(&AtomicBool::new(false)));
            while !waiting.is_finished() {
                thread::sleep(STALL);
                watch.committed();
            }
            waiting.join().expect("the thread does not panic")
        });
        assert!(gap_ns >= Some(STALL.as_nanos() as u64), "{gap_ns:?}");
    }
}
