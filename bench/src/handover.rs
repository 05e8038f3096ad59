//! `coracle-bench handover`: transfers leadership between the nodes of an in-process cluster under
//! load.
//!
//! Measures the *gap*, the longest time without a commit, from the transfer request until shortly
//! after its reply. For comparison, also measures the gap in a similar window without a transfer,
//! and the time that this machine needs for two round trips and one durable write.
//!
//! Proposals may only be redirected. Any other failure ends the run with an error.

use std::future::Future;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::task::{Context, Poll, ready};
use std::thread;
use std::time::{Duration, Instant};

use bytes::Bytes;
use clap::Args;
use coracle::{Committed, NodeHandle, NodeId, Pending, ProposeError, ShardId, TransferError};
use hdrhistogram::Histogram;
use serde::Serialize;

use crate::embedded::baseline::{Baseline, BaselineSummary};
use crate::embedded::cluster::Cluster;
use crate::embedded::drive::{Demand, DriveError, Target, block_on, drive};
use crate::embedded::error::{RunError, check_no_failures};
use crate::embedded::meter::Driven;
use crate::load::{LatencySummary, latency_histogram};
use crate::page;
use crate::report::{Progress, Table, grouped, micros, write_json};
use crate::scratch::{FileArgs, scratch};

/// How long to keep measuring the time between commits after a leadership transfer completes.
const WINDOW: Duration = Duration::from_millis(5);
/// Time between two transfers.
const PAUSE: Duration = Duration::from_millis(100);
/// Timeout of a transfer, after which the run fails.
const TRANSFER_WITHIN: Duration = Duration::from_secs(30);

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
        let gap = now.saturating_sub(self.last_ns.swap(now, Ordering::Relaxed));
        self.longest_ns.fetch_max(gap, Ordering::Relaxed);
    }

    fn now_ns(&self) -> u64 {
        u64::try_from(self.start.elapsed().as_nanos()).unwrap_or(u64::MAX)
    }

    fn begin(&self) {
        self.longest_ns.store(0, Ordering::Relaxed);
    }

    /// Returns the longest gap since [`Watch::begin`], including one that is still open.
    fn longest_ns(&self) -> u64 {
        let open = self.now_ns().saturating_sub(self.last_ns.load(Ordering::Relaxed));
        self.longest_ns.load(Ordering::Relaxed).max(open)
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

#[derive(Debug, Serialize)]
struct Outcome {
    nodes: u16,
    in_flight: u32,
    committed: u64,
    commits_per_second: f64,
    redirected: u64,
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
    let dir = scratch(&args.files.dir)?;
    let mut raw = Baseline::measure(dir.path())?;
    let cluster = Cluster::start(dir.path(), args.nodes, 1, 1, |_| {}).map_err(RunError::Start)?;
    let watch = Watch::new();
    let (driven, moves) = load(args, &cluster, &watch);
    cluster.stop();
    raw.add(&Baseline::measure(dir.path())?);
    let (driven, moves) = (driven?, moves?);
    check_no_failures(&driven, "proposals")?;
    let outcome = Outcome::new(args, &driven, &moves, &raw);
    page::distribution(page::DISTRIBUTION, "gap with a transfer", &moves.with);
    page::distribution(page::DISTRIBUTION, "gap without", &moves.without);
    outcome.print();
    Ok(write_json(args.files.json.as_deref(), &outcome)?)
}

/// Loads the cluster from this thread while another one moves leadership.
fn load(
    args: &HandoverArgs,
    cluster: &Cluster,
    watch: &Watch,
) -> (Result<Driven, DriveError>, Result<Moves, RunError>) {
    // Allow extra time for the first election and for slow transfers.
    let time = Duration::from_secs(2) + 2 * PAUSE * args.transfers;
    let demand = Demand {
        shards: 1,
        value_bytes: args.value_bytes as usize,
        in_flight: args.in_flight as usize,
        warmup: Duration::ZERO,
        duration: time,
    };
    let over = AtomicBool::new(false);
    thread::scope(|scope| {
        let moving = scope.spawn(|| move_leadership(args, cluster.handles(), watch, &over));
        let driven = drive(&Watched { cluster, watch }, demand, |second, commits| {
            page::rate("commits", second, commits)
        });
        over.store(true, Ordering::Relaxed);
        (driven, moving.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)))
    })
}

fn move_leadership(
    args: &HandoverArgs,
    nodes: &[NodeHandle],
    watch: &Watch,
    over: &AtomicBool,
) -> Result<Moves, RunError> {
    let mut moves = Moves {
        with: latency_histogram(),
        without: latency_histogram(),
        took: latency_histogram(),
    };
    let progress = Progress::new("handover", args.transfers.into());
    while watch.last_ns.load(Ordering::Relaxed) == 0 && !over.load(Ordering::Relaxed) {
        thread::sleep(Duration::from_millis(1));
    }
    for number in 1..=args.transfers {
        thread::sleep(PAUSE);
        watch.begin();
        thread::sleep(WINDOW);
        moves.without.saturating_record(watch.longest_ns());
        watch.begin();
        let begun = Instant::now();
        let leader = transfer(nodes).map_err(|reason| RunError::Transfer { number, reason })?;
        moves.took.saturating_record(begun.elapsed().as_nanos() as u64);
        thread::sleep(WINDOW);
        let gap_ns = watch.longest_ns();
        moves.with.saturating_record(gap_ns);
        let line = format!("to node {leader}, gap {}", micros(gap_ns as f64 / 1e3));
        progress.step(number.into(), &line);
        if over.load(Ordering::Relaxed) {
            break; // the load has ended
        }
    }
    Ok(moves)
}

/// Asks the current leader to transfer leadership. Returns the new leader.
fn transfer(nodes: &[NodeHandle]) -> Result<NodeId, String> {
    let deadline = Instant::now() + TRANSFER_WITHIN;
    let mut at = 0;
    loop {
        let order = nodes[at].transfer_leadership(ShardId(0), None);
        let error = match block_on(order, deadline) {
            Some(Ok(leader)) => return Ok(leader),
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
    fn new(args: &HandoverArgs, driven: &Driven, moves: &Moves, raw: &Baseline) -> Self {
        let trip = raw.round_trip.value_at_quantile(0.5);
        let bound_us = (trip + raw.commit_bound_ns()) as f64 / 1e3;
        Self {
            nodes: args.nodes,
            in_flight: args.in_flight,
            committed: driven.committed,
            commits_per_second: driven.committed as f64 / driven.elapsed.as_secs_f64(),
            redirected: driven.retries.get("not the leader").copied().unwrap_or(0),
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
        table.row(["commits/s".to_owned(), grouped(self.commits_per_second as u64)]);
        table.row(["redirected proposals".to_owned(), grouped(self.redirected)]);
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
    use super::*;
    use crate::testing::run_to_json;

    #[test]
    fn leadership_moves_under_load_and_nobody_fails() {
        let found = run_to_json(run, "--transfers 3 --in-flight 8");
        assert_eq!(found["gap"]["count"], 3, "{found}");
        assert!(found["committed"].as_u64() > Some(0) && found["redirected"].as_u64() > Some(0));
    }
}
