//! Writes large entries with a small memory budget. One node is down during the writes and is
//! started afterwards. It catches up from the log (`--catch-up log`, where the others keep the
//! whole log) or from a snapshot. There are few keys, so resident memory reflects the log rather
//! than the state.

use std::time::{Duration, Instant};

use clap::{Args, ValueEnum};
use coracle_bench::frame::{Fallible, Limit};
use coracle_bench::report::{Table, peak, whole};

use super::outcome::Report;
use super::settings::{Common, NEVER_MIB, NEVER_S, Tier};
use super::stage::{Needs, Stage, around, play};
use crate::load::background::{Background, Settings};
use crate::load::workload::VALUE_BYTES_MAX;

/// Number of nodes. The last one is down while the entries are written.
const NODES: u16 = 3;
/// Memory budget of each node.
const LOG_MEMORY_MIB: u64 = 256;
/// Maximum ratio of resident memory to the budget.
const OVER_BUDGET: f64 = 1.25;
/// Time in which the monitor samples every node.
const SAMPLE_WITHIN: Duration = Duration::from_millis(300);
/// Timeout for catching up.
const CATCH_UP_BOUND: Duration = Duration::from_secs(1800);

/// Options of the scenario `memory`.
#[derive(Args, Clone, Debug)]
pub struct MemoryArgs {
    /// Number of entries to write
    #[arg(long, default_value_t = 10_000, value_parser = clap::value_parser!(u64).range(1..))]
    entries: u64,
    /// Size of each entry in KiB
    #[arg(long, default_value_t = 1024, value_parser = clap::value_parser!(u64).range(1..=VALUE_BYTES_MAX as u64 >> 10))]
    value_kib: u64,
    /// Number of distinct keys, which determines the size of the state
    #[arg(long, default_value_t = 16, value_parser = clap::value_parser!(u32).range(1..=100_000))]
    keys: u32,
    /// How the node that was down catches up
    #[arg(long, value_enum, default_value_t = CatchUp::Log)]
    catch_up: CatchUp,
    /// Number of clients that keep writing while the node catches up
    #[arg(long, default_value_t = 0, value_parser = clap::value_parser!(u32).range(0..=1000))]
    clients_meanwhile: u32,
    #[command(flatten)]
    common: Common,
}

/// How a node that was down catches up.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum CatchUp {
    /// The other nodes keep the whole log
    Log,
    /// The log is compacted according to the settings or the server's defaults
    Snapshot,
}

impl MemoryArgs {
    fn needs(&self) -> Needs {
        let mut defaults = Tier { log_memory_mib: Some(LOG_MEMORY_MIB), ..Tier::default() };
        let mut node_mib = 2048;
        if self.catch_up == CatchUp::Log {
            defaults.snapshot_log_mib = Some(NEVER_MIB);
            defaults.keep_log_mib = Some(NEVER_MIB);
            defaults.keep_log_s = Some(NEVER_S);
            node_mib += self.entries * self.value_kib / 1024 * 11 / 10;
        }
        Needs { nodes: NODES, node_mib, defaults, app: None }
    }
}

/// Runs the scenario.
pub fn run(args: &MemoryArgs) -> Fallible {
    play("memory", &args.common, &args.needs(), |stage, report| measure(args, stage, report))
}

fn measure(args: &MemoryArgs, stage: &Stage, report: &mut Report) -> Fallible {
    let budget_mib = args.common.tier.log_memory_mib.unwrap_or(LOG_MEMORY_MIB);
    let (began, idle) = stage.cluster.pass(Duration::from_millis(500))?;
    stage.say(&format!("node {NODES} goes down"));
    stage.cluster.kill(NODES);
    stage.wait_ready()?;

    let load = stage.load((args.value_kib as u32) << 10, args.keys, 8, 1);
    let settings = Settings { in_turn: true, ..load };
    stage.say(&format!("writing {} entries of {} KiB", args.entries, args.value_kib));
    let written =
        stage.write(&settings, args.entries, ("writes, with one node down", "writes"), report)?;

    stage.say(&format!("node {NODES} is started"));
    let meanwhile = Settings { clients: args.clients_meanwhile, ..settings };
    let load = (args.clients_meanwhile > 0).then(|| Background::start(&meanwhile)).transpose()?;
    let caught_from = stage.cluster.start_node(NODES)?;
    stage.catches_up(NODES, "after", CATCH_UP_BOUND)?;
    let caught_to = Instant::now();
    load.map(Background::finish).transpose()?;
    let seconds = (caught_to - caught_from).as_secs_f64();
    stage.say(&format!("it has caught up after {seconds:.1} s"));
    let mut pace = Table::new("catching up", &[]);
    pace.row(["seconds".to_owned(), format!("{seconds:.1}")]);
    // A snapshot holds only the last value of each key.
    if args.catch_up == CatchUp::Log {
        let values_mib = args.entries as f64 * args.value_kib as f64 / 1024.0;
        pace.row(["MiB/s of values".to_owned(), whole(values_mib / seconds)]);
    }
    report.tables.push(pace);
    report.figure("catch_up_seconds", seconds);
    let (_, ended) = stage.cluster.pass(SAMPLE_WITHIN)?;
    let same = stage.replicas_agree(u64::from(args.keys).min(args.entries) as u32)?;

    let mut table = Table::new(
        "peak resident memory, in MiB",
        &["", "at the start", "while writing", "while node 3 catches up", "disk"],
    );
    for id in stage.cluster.ids() {
        let rss = |(from, to)| stage.seen.rss_mib(id, from, to);
        let start = rss((began, idle));
        let writing = if id == NODES { f64::NAN } else { rss(around(written)) };
        let catching = rss((caught_from, ended));
        let disk = stage.seen.disk_mib(id, written.0, ended);
        let cells = [start, writing, catching, disk].map(whole);
        table.row([format!("node {id}")].into_iter().chain(cells));
        let most = if id == NODES { catching } else { peak([writing, catching]) };
        let role = if id == NODES { "the node that catches up" } else { "a node that was up" };
        let what = format!("resident memory of node {id}, {role}");
        report.targets.push(Limit::at_most(what, most, budget_mib as f64 * OVER_BUDGET, "MiB"));
        report.figure(format!("node_{id}_rss_mib"), [start, writing, catching]);
        report.figure(format!("node_{id}_disk_mib"), disk);
    }
    report.targets.push(Limit::holds("all nodes have the same values", same));
    report.tables.push(table);
    Ok(())
}
