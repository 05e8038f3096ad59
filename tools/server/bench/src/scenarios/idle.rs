//! The scenario `idle`: measures the cost of many idle shards, and how quickly they elect new
//! leaders when a node dies.
//!
//! Starts real `coracle serve` processes on loopback and measures them from outside:
//! 1. the time from the start of the first process until every shard has a leader;
//! 2. after a settling period, the CPU time and resident memory of each process; a second cluster
//!    with one shard per core gives the fixed cost of the process;
//! 3. after `kill -9` of the node that leads the most shards, the time until every shard has a
//!    leader among the remaining nodes, and the increase in the highest term of any shard.

use std::net::SocketAddr;
use std::ops::Range;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use clap::Args;
use coracle_bench::frame::{self, Fallible};
use coracle_bench::nodes::{Cluster, Spec};
use coracle_bench::report::{self, Table, peak};
use coracle_bench::scratch::{FileArgs, scratch};
use coracle_bench::usage::rss_bytes;
use coracle_resp::slots::{SLOTS, SlotRange};
use serde::Serialize;

use super::control::Control;
use super::node;
use crate::load::access::Access;
use crate::load::topology::ask_cluster;

/// Interval between polls for the leaders. With thousands of shards, each poll costs the node and
/// this program about ten milliseconds.
const LOOK_PAUSE: Duration = Duration::from_millis(100);
/// Timeout for electing the leaders.
const LEADERS_BOUND: Duration = Duration::from_secs(120);

/// Options of the scenario `idle`.
#[derive(Args, Clone, Debug)]
pub struct IdleArgs {
    /// Number of nodes
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u16).range(1..=9))]
    nodes: u16,
    /// Cores per node
    #[arg(long, default_value_t = 2, value_parser = clap::value_parser!(u16).range(1..=64))]
    cores: u16,
    /// Number of shards in the cluster
    #[arg(long, default_value_t = 1000, value_parser = clap::value_parser!(u32).range(1..=SLOTS as i64))]
    shards: u32,
    /// Seconds to measure CPU time
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u64).range(1..))]
    seconds: u64,
    /// Seconds to wait before the measurement
    #[arg(long, default_value_t = 10)]
    settle: u64,
    /// Do not kill a node at the end
    #[arg(long)]
    no_kill: bool,
    #[command(flatten)]
    files: FileArgs,
    /// The `coracle` executable; default: the one next to this program
    #[arg(long)]
    server: Option<PathBuf>,
    /// Extra arguments for `coracle serve`, after `--`
    #[arg(last = true)]
    settings: Vec<String>,
}

/// The results. Figures are absent if the run ended before they were measured.
#[derive(Debug, Default, Serialize)]
struct Summary {
    nodes: u16,
    cores: u16,
    /// The cluster with one shard per core.
    baseline: Found,
    /// The cluster with the requested number of shards.
    #[serde(flatten)]
    found: Found,
    /// Absent unless there are more shards than in the baseline.
    bytes_per_replica: Option<u64>,
}

/// The measurements of one cluster.
#[derive(Debug, Default, Serialize)]
struct Found {
    shards: u32,
    leaders_seconds: Option<f64>,
    usage: Option<Usage>,
    failover: Option<Failover>,
}

/// The maximum over the processes of a cluster.
#[derive(Clone, Copy, Debug, Serialize)]
struct Usage {
    cpu_percent: f64,
    rss_bytes: u64,
}

#[derive(Clone, Copy, Debug, Serialize)]
struct Failover {
    seconds: f64,
    /// The increase in the highest term of any shard.
    terms: u64,
}

/// Runs the scenario.
pub fn run(args: &IdleArgs) -> Fallible {
    let size = (args.nodes, args.cores, args.shards);
    let spec = node::spec(args.server.as_deref(), size, &[], &args.settings)?;
    frame::begin_in(&args.files.dir)?;
    let mut baseline = Found { shards: args.cores.into(), ..Found::default() };
    let mut found = Found { shards: args.shards, ..Found::default() };
    let ending = measure(args, &spec, false, &mut baseline)
        .and_then(|()| measure(args, &spec, !args.no_kill, &mut found));
    let bytes_per_replica = found.usage.zip(baseline.usage).and_then(|(many, few)| {
        let replicas = found.shards.saturating_sub(baseline.shards);
        many.rss_bytes.saturating_sub(few.rss_bytes).checked_div(replicas.into())
    });
    let (nodes, cores) = (args.nodes, args.cores);
    let summary = Summary { nodes, cores, baseline, found, bytes_per_replica };
    summary.print();
    frame::conclude(&summary, ending)
}

impl Summary {
    fn print(&self) {
        let Self { nodes, cores, baseline, found, .. } = self;
        let title = format!("nodes={nodes} cores={cores} shards={}", found.shards);
        let heads = [found, baseline].map(|found| format!("{} shard(s)", found.shards));
        let mut table = Table::new(title, &["", &heads[0], &heads[1]]);
        let mut row = |name: &str, cell: &dyn Fn(&Found) -> Option<String>| {
            let cells = [found, baseline].map(|found| cell(found).unwrap_or("-".to_owned()));
            table.row([name.to_owned()].into_iter().chain(cells));
        };
        row("all shards have leaders after", &|found| {
            Some(format!("{:.2} s", found.leaders_seconds?))
        });
        row("processor time per idle process", &|found| {
            Some(format!("{:.2} % of a core", found.usage?.cpu_percent))
        });
        row("resident memory per process", &|found| {
            Some(format!("{:.1} MiB", found.usage?.rss_bytes as f64 / f64::from(1 << 20)))
        });
        if let Some(bytes) = self.bytes_per_replica {
            table.row(["resident memory per replica".to_owned(), format!("{bytes} bytes")]);
        }
        table.print();
        if let Some(Failover { seconds, terms }) = found.failover {
            report::print(&format!(
                "one node killed: all shards have leaders after {:.0} ms, the highest term rose by \
                 {terms}\n",
                seconds * 1e3
            ));
        }
    }
}

/// Measures a cluster of `found.shards` shards, and fills in `found` step by step.
fn measure(args: &IdleArgs, spec: &Spec, kill: bool, found: &mut Found) -> Fallible {
    let directory = scratch(&args.files.dir)?;
    let cluster =
        Cluster::prepare(&Spec { shards: found.shards, ..spec.clone() }, directory.path())?;
    let begun = Instant::now();
    cluster.start_stopped()?;
    let first = cluster.address(1);
    wait_for_leaders(&cluster, first, &(0..0))?;
    found.leaders_seconds = Some(begun.elapsed().as_secs_f64());
    cluster.pass(Duration::from_secs(args.settle))?;
    let cpu_percent = peak(cluster.cpu_percent(Duration::from_secs(args.seconds))?);
    let rss_bytes = cluster.pids().filter_map(rss_bytes).max().filter(|_| cpu_percent.is_finite());
    cluster.check()?;
    let rss_bytes = rss_bytes.ok_or("cannot read the nodes' schedstat or status in /proc")?;
    found.usage = Some(Usage { cpu_percent, rss_bytes });
    if kill && args.nodes > 2 {
        found.failover = Some(fail_over(&cluster, args.cores)?);
    }
    Ok(())
}

/// Kills the node that leads the most slots. Killing a node that leads none would measure nothing.
fn fail_over(cluster: &Cluster, cores: u16) -> Fallible<Failover> {
    let ranges = wait_for_leaders(cluster, cluster.address(1), &(0..0))?;
    let ports = |id| cluster.address(id).port()..cluster.address(id).port() + cores;
    let victim = cluster.ids().min_by_key(|id| slots_without(&ranges, &ports(*id))).unwrap_or(1);
    let (dead, asked) = (ports(victim), if victim == 1 { 2 } else { 1 });
    let term = highest_term(cluster, asked)?;
    cluster.kill(victim);
    let killed = Instant::now();
    wait_for_leaders(cluster, cluster.address(asked), &dead)?;
    let seconds = killed.elapsed().as_secs_f64();
    Ok(Failover { seconds, terms: highest_term(cluster, asked)?.saturating_sub(term) })
}

/// Returns the number of slots whose leader does not listen on one of `ports`.
fn slots_without(ranges: &[SlotRange], ports: &Range<u16>) -> usize {
    let others = ranges.iter().filter(|range| !ports.contains(&range.owner.port()));
    others.map(|range| usize::from(range.last - range.first) + 1).sum()
}

/// Waits until the node at `address` reports a leader for every slot, and returns the leaders.
/// Leaders on the ports `dead` are ignored.
fn wait_for_leaders(
    cluster: &Cluster,
    address: SocketAddr,
    dead: &Range<u16>,
) -> Fallible<Vec<SlotRange>> {
    Ok(cluster.until("a leader of every shard", LEADERS_BOUND, || {
        let ranges = ask_cluster(address, &Access::default()).map_err(|error| error.to_string())?;
        let slots = slots_without(&ranges, dead);
        if slots == SLOTS {
            return Ok(ranges);
        }
        std::thread::sleep(LOOK_PAUSE);
        Err(format!("{slots} of {SLOTS} slots have one"))
    })?)
}

fn highest_term(cluster: &Cluster, id: u16) -> Fallible<u64> {
    let info = Control::new(cluster).call(cluster.address(id), &[b"CLUSTER", b"INFO"])?;
    let line = info.lines().find_map(|line| line.strip_prefix("cluster_current_epoch:"));
    Ok(line.ok_or("CLUSTER INFO has no field cluster_current_epoch")?.trim().parse()?)
}
