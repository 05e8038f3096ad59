//! Measures the replay of a long log without snapshots after kill -9. Restarts alternate with raw
//! reads of the same files, because the speed of a machine varies over time.
//!
//! With several nodes, each round restarts only the first, so that it has the disk to itself. At
//! the end, all nodes restart together to measure the time to the first write.

use std::path::PathBuf;
use std::time::Instant;

use clap::Args;

use super::cluster::{READY_BOUND, SERVES};
use super::monitor::files_below;
use super::raw;
use super::settings::{Common, NEVER_MIB, NEVER_S, Tier};
use super::stage::Stage;
use super::targets::Report;
use super::{Needs, TiersError};
use crate::frame::Limit;
use crate::load::background::Settings;
use crate::load::workload::KEYS_MAX;
use crate::report::{Table, mib, whole};

/// File name prefix of log segments.
const SEGMENT: &str = "seg-";
/// Minimum recovery rate, relative to raw reads.
const OF_RAW: f64 = 0.7;
/// Maximum number of keys that are read back at the end.
const COMPARED_MAX: u32 = 500;

/// Options of `coracle-bench tiers restart`.
#[derive(Args, Clone, Debug)]
pub struct RestartArgs {
    /// MiB of log to write
    #[arg(long, default_value_t = 1024, value_parser = clap::value_parser!(u64).range(1..=1 << 20))]
    log_mib: u64,
    /// Size of each value in bytes
    #[arg(long, default_value_t = 4096, value_parser = clap::value_parser!(u32).range(1..=1 << 20))]
    value_bytes: u32,
    /// Number of distinct keys
    #[arg(long, default_value_t = 4096, value_parser = clap::value_parser!(u32).range(1..=i64::from(KEYS_MAX)))]
    keys: u32,
    /// Number of nodes
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u64).range(1..=9))]
    nodes: u64,
    /// Number of restarts
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..=100))]
    rounds: u32,
    #[command(flatten)]
    pub common: Common,
}

impl RestartArgs {
    /// Returns the requirements of the scenario.
    pub fn needs(&self) -> Needs {
        let defaults = Tier {
            snapshot_log_mib: Some(NEVER_MIB),
            keep_log_mib: Some(NEVER_MIB),
            keep_log_s: Some(NEVER_S),
            ..Tier::default()
        };
        Needs { nodes: self.nodes, disk_mib: self.nodes * (self.log_mib * 3 / 2 + 512), defaults }
    }
}

/// Runs the scenario.
///
/// # Errors
/// [`TiersError`].
pub fn run(args: &RestartArgs, stage: &mut Stage, report: &mut Report) -> Result<(), TiersError> {
    stage.cluster.start_all()?;
    // Measure startup with an empty log, which is a fixed cost of every restart.
    stage.cluster.kill_all();
    stage.cluster.start(1)?;
    let empty = stage.cluster.wait_for_line(1, SERVES, READY_BOUND)?;
    stage.cluster.start_all()?;

    let value_bytes = args.value_bytes as usize;
    let writes = (args.log_mib << 20).div_ceil(u64::from(args.value_bytes));
    let settings = Settings {
        clients: args.common.clients.unwrap_or(32),
        pipeline: args.common.pipeline.unwrap_or(16) as usize,
        in_turn: true,
        requests: Some(writes),
        ..stage.load_settings(value_bytes, args.keys)
    };
    stage.say(&format!("writing {} MiB of log, {writes} values", args.log_mib));
    let (from, _) = stage.write(&settings, ("writing the log", "writing"), report)?;
    stage.catches_up(1, "written", READY_BOUND)?;
    stage.cluster.kill_all();
    let values_mib = mib(writes * u64::from(args.value_bytes));

    let mut table = Table::new(
        "recovery of node 1",
        &["round", "raw MiB/s", "ready after", "MiB/s of log", "of raw"],
    );
    let (mut raws, mut readies, mut ratios, mut rates) = (vec![], vec![], vec![], vec![]);
    let ending = (1..=args.rounds).try_for_each(|round| {
        let raw = raw::read_files(&log_files(stage, 1)?).map_err(TiersError::Raw)?;
        stage.cluster.start(1)?;
        let ready = stage.cluster.wait_for_line(1, SERVES, READY_BOUND)?;
        stage.cluster.kill(1);
        // The rate is infinite, and so not measured, if the log is too short to delay the start.
        let rate = values_mib / ready.saturating_sub(empty).as_secs_f64();
        let ratio = rate / raw;
        table.row([
            round.to_string(),
            format!("{raw:.0}"),
            crate::report::duration(ready),
            whole(rate),
            format!("{} %", whole(100.0 * ratio)),
        ]);
        raws.push(raw);
        readies.push(ready.as_secs_f64());
        rates.push(rate);
        ratios.push(ratio);
        Ok::<_, TiersError>(())
    });
    let median = |figures: Vec<f64>| crate::report::median(figures).unwrap_or(f64::NAN);
    report.tables.push(table);
    report.figure("values_mib", values_mib);
    report.figure("raw_mib_per_s", median(raws));
    report.figure("recovery_mib_per_s", median(rates));
    report.figure("ready_seconds", median(readies));
    report.figure("ready_empty_seconds", empty.as_secs_f64());
    ending?;

    stage.say("all nodes at once, to the first write");
    let started = Instant::now();
    stage.cluster.start_stopped()?;
    let (first, last) = stage.cluster.wait_ready()?;
    let disk = stage.seen.disk_max(1, from, Instant::now());

    let mut times = Table::new("from the start of the process", &[]);
    let shown = crate::report::duration;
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

/// Returns the segment files of a node's log, in order.
fn log_files(stage: &Stage, id: u64) -> Result<Vec<PathBuf>, TiersError> {
    let dir = stage.cluster.data_dir(id);
    let fail = |source| TiersError::Dir { dir: dir.display().to_string(), source };
    let mut files = files_below(&dir).map_err(fail)?;
    files.retain(|path| {
        path.file_name().is_some_and(|name| name.to_string_lossy().starts_with(SEGMENT))
    });
    files.sort();
    Ok(files)
}
