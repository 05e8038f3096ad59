//! Measures the replay of a long log without snapshots after kill -9. Restarts alternate with raw
//! reads of the same files, because the speed of a machine varies over time.
//!
//! With several nodes, each round restarts only the first, so that it has the disk to itself. At
//! the end, all nodes restart together to measure the time to the first write.

use std::time::{Duration, Instant};

use clap::Args;
use clap::builder::ArgPredicate;
use coracle_bench::files;
use coracle_bench::frame::{Fallible, Limit};
use coracle_bench::report::{Table, mib, whole};

use super::app::{AppChoice, DEFAULT_MIB};
use super::outcome::Report;
use super::raw;
use super::settings::{Common, NEVER_MIB, NEVER_S, Tier};
use super::stage::{Needs, READY_BOUND, Stage, play};
use crate::load::background::Settings;
use crate::load::workload::KEYS_MAX;

/// Text that a node logs once its cores have recovered and it is serving.
const SERVES: &str = " serves on ";
/// Minimum recovery rate, relative to raw reads.
const OF_RAW: f64 = 0.7;
/// Maximum number of keys that are read back at the end.
const COMPARED_MAX: u32 = 500;

/// Options of the scenario `restart`.
#[derive(Args, Clone, Debug)]
pub struct RestartArgs {
    /// MiB of log to write
    #[arg(long, default_value_t = 1024, value_parser = clap::value_parser!(u64).range(1..=1 << 20))]
    #[arg(default_value_if("app", ArgPredicate::IsPresent, DEFAULT_MIB))]
    log_mib: u64,
    /// Size of each value in bytes
    #[arg(long, default_value_t = 4096, value_parser = clap::value_parser!(u32).range(1..=1 << 20))]
    value_bytes: u32,
    /// Number of distinct keys
    #[arg(long, default_value_t = 4096, value_parser = clap::value_parser!(u32).range(1..=i64::from(KEYS_MAX)))]
    #[arg(conflicts_with = "app")]
    keys: u32,
    /// Number of nodes
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u16).range(1..=9))]
    #[arg(conflicts_with = "app")]
    nodes: u16,
    /// Number of restarts
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..=100))]
    rounds: u32,
    #[command(flatten)]
    common: Common,
    #[command(flatten)]
    app: AppChoice,
}

impl RestartArgs {
    fn needs(&self) -> Needs {
        let defaults = Tier {
            snapshot_log_mib: Some(NEVER_MIB),
            keep_log_mib: Some(NEVER_MIB),
            keep_log_s: Some(NEVER_S),
            ..Tier::default()
        };
        Needs {
            nodes: self.nodes,
            node_mib: self.log_mib * 3 / 2 + 512,
            defaults,
            app: Some(self.app),
        }
    }
}

/// Runs the scenario.
pub fn run(args: &RestartArgs) -> Fallible {
    play("restart", &args.common, &args.needs(), |stage, report| measure(args, stage, report))
}

fn measure(args: &RestartArgs, stage: &Stage, report: &mut Report) -> Fallible {
    // Measure startup with an empty log, which is a fixed cost of every restart.
    let kill_all = || stage.cluster.ids().for_each(|id| stage.cluster.kill(id));
    stage.catches_up(1, "empty", READY_BOUND)?;
    kill_all();
    let empty = time_start(stage)?;
    stage.start_all()?;

    let writes = (args.log_mib << 20).div_ceil(u64::from(stage.write_bytes(args.value_bytes)));
    let settings = Settings { in_turn: true, ..stage.load(args.value_bytes, args.keys, 32, 16) };
    stage.say(&format!("writing {} MiB of log, {writes} values", args.log_mib));
    let (from, _) = stage.write(&settings, writes, ("writing the log", "writing"), report)?;
    stage.catches_up(1, "written", READY_BOUND)?;
    kill_all();
    let values_mib = mib(writes * u64::from(stage.write_bytes(args.value_bytes)));

    let mut table = Table::new(
        "recovery of node 1",
        &["round", "raw MiB/s", "ready after", "MiB/s of log", "of raw"],
    );
    let (mut raws, mut readies, mut ratios, mut rates) = (vec![], vec![], vec![], vec![]);
    let ending = (1..=args.rounds).try_for_each(|round| {
        let raw = raw::read_files(&files::segments(&stage.cluster.data_dir(1))?)?;
        let ready = time_start(stage)?;
        stage.cluster.kill(1);
        // The rate is infinite, and so not measured, if the log is too short to delay the start.
        let rate = values_mib / ready.saturating_sub(empty).as_secs_f64();
        let ratio = rate / raw;
        table.row([
            round.to_string(),
            format!("{raw:.0}"),
            coracle_bench::report::duration(ready),
            whole(rate),
            format!("{} %", whole(100.0 * ratio)),
        ]);
        raws.push(raw);
        readies.push(ready.as_secs_f64());
        rates.push(rate);
        ratios.push(ratio);
        Fallible::Ok(())
    });
    let median = |figures: Vec<f64>| coracle_bench::report::median(figures).unwrap_or(f64::NAN);
    report.tables.push(table);
    report.figure("values_mib", values_mib);
    report.figure("raw_mib_per_s", median(raws));
    report.figure("recovery_mib_per_s", median(rates));
    report.figure("ready_seconds", median(readies));
    report.figure("ready_empty_seconds", empty.as_secs_f64());
    ending?;

    stage.say("all nodes at once, to the first write");
    let started = Instant::now();
    let (first, last) = stage.start_all()?;
    let disk = stage.seen.disk_max(1, from, Instant::now());

    let mut times = Table::new("from the start of the process", &[]);
    let shown = coracle_bench::report::duration;
    times.row(["ready, with an empty log".to_owned(), shown(empty)]);
    times.row(["first accepted write, all nodes restarted".to_owned(), shown(first - started)]);
    times.row(["a write accepted in every shard".to_owned(), shown(last - started)]);
    report.tables.push(times);
    report.figure("disk", &disk);
    report.figure("first_write_seconds", (first - started).as_secs_f64());
    report.figure("all_shards_write_seconds", (last - started).as_secs_f64());
    let what = "recovery (less the start with an empty log) to raw reads, median";
    report.targets.push(Limit::at_least(what, median(ratios), OF_RAW, ""));
    let kept = stage.replicas_agree(u64::from(args.keys.min(COMPARED_MAX)).min(writes) as u32)?;
    report.targets.push(Limit::holds("all nodes still have the written keys", kept));
    Ok(())
}

/// Starts node 1, and returns the time until it serves.
fn time_start(stage @ Stage { cluster, .. }: &Stage) -> Fallible<Duration> {
    let began = cluster.start_node(1)?;
    let serves = || cluster.output(1).find(SERVES).ok_or("it is starting".to_owned());
    cluster.until("node 1", READY_BOUND, serves)?;
    if stage.app.is_some() {
        // An application may still be applying its log.
        cluster.until("the replay", READY_BOUND, || stage.probes().has_probes(1, ""))?;
    }
    Ok(began.elapsed())
}
