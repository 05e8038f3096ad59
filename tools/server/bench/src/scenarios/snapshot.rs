//! Takes snapshots of a large state under steady load, first on one node and then on all nodes at
//! once. Measures the impact on clients and the extra memory.
//!
//! The load is an open loop, so that a stall shows in every request that was due during it. Without
//! `--rate`, the rate is a fraction of the cluster's closed-loop throughput, measured just before.

use std::time::{Duration, Instant, SystemTime};

use clap::Args;
use clap::builder::ArgPredicate;
use coracle_bench::frame::{Fallible, Limit};
use coracle_bench::report::{Table, grouped, mib, peak, whole};

use super::app::{AppChoice, DEFAULT_MIB};
use super::control::{Control, number};
use super::outcome::Report;
use super::settings::{Common, NEVER_MIB, NEVER_S, Tier};
use super::spans::{latency_us, no_failures, report_spans};
use super::stage::{Needs, SETTLE, Stage, around, play};
use crate::load::background::{Settings, Span};

/// Number of nodes.
const NODES: u16 = 3;
/// Maximum p99 latency during a snapshot, relative to the p99 latency before it.
const P99_RATIO_MAX: f64 = 1.5;
/// Maximum extra memory, relative to the size of the state.
const MEMORY_SHARE_MAX: f64 = 0.1;
/// Timeout for taking snapshots.
const SAVE_BOUND: Duration = Duration::from_secs(600);
/// Length of the closed-loop run that determines the rate.
const PROBE_FOR: Duration = Duration::from_secs(4);
/// Minimum value size, which is roughly the server's overhead per key. It bounds the number of keys
/// for a given state size.
const VALUE_BYTES_MIN: u32 = 64;

/// Options of the scenario `snapshot`.
#[derive(Args, Clone, Debug)]
pub struct SnapshotArgs {
    /// Size of the state, in MiB of values
    #[arg(long, default_value_t = 1024, value_parser = clap::value_parser!(u64).range(1..=1 << 20))]
    #[arg(default_value_if("app", ArgPredicate::IsPresent, DEFAULT_MIB))]
    state_mib: u64,
    /// Size of each value in bytes
    #[arg(long, default_value_t = 4096, value_parser = clap::value_parser!(u32).range(i64::from(VALUE_BYTES_MIN)..=1 << 20))]
    value_bytes: u32,
    /// Writes per second [default: --load-percent of the cluster's maximum throughput]
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..))]
    rate: Option<u32>,
    /// Load as a percentage of the cluster's maximum throughput
    #[arg(long, default_value_t = 50, value_parser = clap::value_parser!(u32).range(1..=100))]
    load_percent: u32,
    /// Seconds before, between and after the snapshots
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u64).range(1..=3600))]
    seconds: u64,
    #[command(flatten)]
    common: Common,
    #[command(flatten)]
    app: AppChoice,
}

impl SnapshotArgs {
    fn needs(&self) -> Needs {
        let defaults = Tier {
            log_memory_mib: Some(64),
            snapshot_log_mib: Some(NEVER_MIB),
            snapshot_interval_s: None,
            keep_log_s: Some(NEVER_S),
            ..Tier::default()
        };
        Needs { nodes: NODES, node_mib: self.state_mib * 8 + 2048, defaults, app: Some(self.app) }
    }
}

/// A phase of the run.
struct Phase {
    name: &'static str,
    from: Instant,
    to: Instant,
    span: Span,
}

/// Runs the scenario.
pub fn run(args: &SnapshotArgs) -> Fallible {
    play("snapshot", &args.common, &args.needs(), |stage, report| measure(args, stage, report))
}

fn measure(args: &SnapshotArgs, stage: &Stage, report: &mut Report) -> Fallible {
    let base = stage.fill_state(args.state_mib, args.value_bytes)?;
    stage.catches_up(1, "filled", SAVE_BOUND)?;
    let rate = match args.rate {
        Some(rate) => rate.into(),
        None => steady_rate(args, stage, &base)?,
    };
    stage.say(&format!("steady load of {} writes per second", grouped(rate.round() as u64)));
    let state_mib = mib(u64::from(base.keys) * base.value_bytes as u64);
    let load = stage.start(&Settings { rate: Some(rate), ..base })?;
    let mut bounds = Vec::new();
    let ending = take_snapshots(args, stage, &mut bounds);
    let phases: Vec<Phase> = bounds
        .into_iter()
        .map(|(name, (from, to))| Phase { name, from, to, span: load.between(from, to) })
        .collect();

    let spans: Vec<_> = phases.iter().map(|phase| (phase.name, &phase.span)).collect();
    report_spans("writes, from the moment each was due", &spans, report);
    let memory = memory_table(stage, &phases, report);
    report.tables.push(memory);
    report.figure("rate", rate);
    ending?;
    load.finish()?;
    judge(state_mib, stage, &phases, report);
    if let Some(app) = &stage.app {
        report.targets.push(Limit::holds("all replicas have the same values", app.verify()?));
    }
    Ok(())
}

/// Runs the phases, and adds the name and the times of each to `bounds`.
fn take_snapshots(
    args: &SnapshotArgs,
    stage: &Stage,
    bounds: &mut Vec<(&'static str, (Instant, Instant))>,
) -> Fallible {
    let calm = Duration::from_secs(args.seconds);
    stage.cluster.pass(SETTLE)?;
    bounds.push(("before", stage.cluster.pass(calm)?));
    stage.say("snapshot of node 1");
    bounds.push(("one node's snapshot", around(save(stage, &[1])?)));
    bounds.push(("between", stage.cluster.pass(calm)?));
    stage.say("snapshots of all nodes");
    let all: Vec<u16> = stage.cluster.ids().collect();
    bounds.push(("all nodes' snapshots", around(save(stage, &all)?)));
    bounds.push(("after", stage.cluster.pass(calm)?));
    Ok(())
}

/// Measures the cluster's maximum throughput and returns the requested fraction of it.
fn steady_rate(args: &SnapshotArgs, stage: &Stage, settings: &Settings) -> Fallible<f64> {
    stage.say("measuring the maximum throughput");
    let load = stage.start(settings)?;
    let (from, to) = stage.cluster.pass(PROBE_FOR)?;
    let most = load.between(from, to).per_second();
    load.finish()?;
    if most == 0.0 {
        return Err("no write was acknowledged in the closed loop".into());
    }
    stage.cluster.pass(SETTLE)?;
    Ok((most * f64::from(args.load_percent) / 100.0).max(1.0))
}

/// Requests snapshots from the nodes and waits until all have finished. Returns the start and end
/// times.
fn save(stage: &Stage, ids: &[u16]) -> Fallible<(Instant, Instant)> {
    if let Some(app) = &stage.app {
        let from = Instant::now();
        return app.save(ids).map(|()| (from, Instant::now()));
    }
    let mut control = Control::new(&stage.cluster);
    // `INFO` reports snapshot times in whole seconds, so wait until a new snapshot gets a different
    // time from the previous one.
    stage.cluster.pass(Duration::from_millis(1100))?;
    let from = Instant::now();
    let began = SystemTime::UNIX_EPOCH.elapsed().map_or(0, |since| since.as_secs());
    for &id in ids {
        let reply = control.call(stage.cluster.address(id), &[b"BGSAVE"]);
        reply.map_err(|reason| format!("node {id} refuses BGSAVE: {reason}"))?;
    }
    for &id in ids {
        let mut is_saved = || {
            let info = control.info(stage.cluster.address(id))?;
            let last = number(&info, "rdb_last_save_time")?;
            Ok::<_, String>(number(&info, "rdb_bgsave_in_progress")? == 0 && last >= began)
        };
        // Fail immediately if the server does not report its snapshot status.
        is_saved()?;
        let poll = || is_saved()?.then_some(()).ok_or("it is not complete".to_owned());
        stage.cluster.until(&format!("the snapshot of node {id}"), SAVE_BOUND, poll)?;
    }
    let to = Instant::now();
    stage.say(&format!("taken in {}", coracle_bench::report::duration(to - from)));
    Ok((from, to))
}

fn memory_table(stage: &Stage, phases: &[Phase], report: &mut Report) -> Table {
    let heads: Vec<String> = stage.cluster.ids().map(|id| format!("node {id}")).collect();
    let mut columns = vec![""];
    columns.extend(heads.iter().map(String::as_str));
    let mut table = Table::new("most resident memory, in MiB", &columns);
    for phase in phases {
        let rss: Vec<f64> = rss_of(stage, phase);
        let cells = rss.iter().map(|mib| whole(*mib));
        table.row([phase.name.to_owned()].into_iter().chain(cells));
        report.figure(format!("rss_mib_{}", phase.name.replace([' ', '\''], "_")), rss);
    }
    table
}

fn rss_of(stage: &Stage, phase: &Phase) -> Vec<f64> {
    stage.cluster.ids().map(|id| stage.seen.rss_mib(id, phase.from, phase.to)).collect()
}

fn judge(state_mib: f64, stage: &Stage, phases: &[Phase], report: &mut Report) {
    // Each snapshot is compared with the quiet phase just before it.
    for pair in phases.windows(2) {
        let [calm, busy] = pair else { continue };
        if !busy.name.contains("snapshot") {
            continue;
        }
        let what = format!("p99, {} to {}", busy.name, calm.name);
        let ratio = latency_us(&busy.span, 0.99) / latency_us(&calm.span, 0.99);
        report.targets.push(Limit::at_most(what, ratio, P99_RATIO_MAX, ""));
        let (before, while_busy) = (rss_of(stage, calm), rss_of(stage, busy));
        let extra = before.iter().zip(&while_busy).map(|(before, most)| most - before);
        let what = format!("extra memory of a node, {}", busy.name);
        let most = peak(extra.chain([0.0]));
        report.targets.push(Limit::at_most(what, most, state_mib * MEMORY_SHARE_MAX, "MiB"));
    }
    report.targets.push(no_failures(phases.iter().map(|phase| &phase.span)));
}
