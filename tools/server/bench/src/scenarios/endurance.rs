//! Writes many GiB of small values to the same keys. Disk usage must stay within its budget, and
//! throughput and memory must stay flat. The run is divided into ten parts with equal numbers of
//! bytes.

use std::time::{Duration, Instant};

use clap::Args;
use coracle_bench::frame::{Fallible, Limit};
use coracle_bench::report::{Table, grouped, mib, peak, short, three_digits, whole};

use super::outcome::Report;
use super::settings::{Common, Tier};
use super::spans::{latency_text, latency_us, writes_per_second};
use super::stage::{Needs, Stage, complete, play};
use crate::load::background::{Background, Settings, Span};
use crate::load::workload::KEYS_MAX;

/// Number of nodes.
const NODES: u16 = 3;
/// Number of equal parts into which the run is divided for comparison.
const PARTS: u64 = 10;
/// Disk budget of each node.
const LOG_DISK_MIB: u64 = 4096;
/// Memory budget of each node.
const LOG_MEMORY_MIB: u64 = 256;
/// Minimum throughput in the last tenth of the run, relative to the first tenth.
const THROUGHPUT_KEPT: f64 = 0.9;
/// Maximum memory use in the last tenth of the run, relative to the second tenth. During the first
/// tenth, the log is still filling its memory budget.
const MEMORY_GROWTH: f64 = 1.1;
/// Statistics intervals: fine enough to separate the parts of a short run, and coarse in a long run
/// to limit their number.
const SHORT_INTERVAL: Duration = Duration::from_millis(50);
const LONG_INTERVAL: Duration = Duration::from_secs(1);
/// Amount of data, in GiB, from which a run uses the longer statistics interval.
const LONG_GIB: f64 = 4.0;

/// Options of the scenario `endurance`.
#[derive(Args, Clone, Debug)]
pub struct EnduranceArgs {
    /// GiB of values to write
    #[arg(long, default_value_t = 50.0, value_parser = parse_gib)]
    gib: f64,
    /// Size of each value in bytes
    #[arg(long, default_value_t = 512, value_parser = clap::value_parser!(u32).range(1..=1 << 20))]
    value_bytes: u32,
    /// Number of distinct keys
    #[arg(long, default_value_t = 100_000, value_parser = clap::value_parser!(u32).range(1..=i64::from(KEYS_MAX)))]
    keys: u32,
    #[command(flatten)]
    common: Common,
}

fn parse_gib(text: &str) -> Result<f64, String> {
    match text.parse::<f64>() {
        Ok(gib) if (0.001..=100_000.0).contains(&gib) => Ok(gib),
        _ => Err("expected a number of GiB from 0.001 to 100000".to_owned()),
    }
}

impl EnduranceArgs {
    fn needs(&self) -> Needs {
        let defaults = Tier {
            log_memory_mib: Some(LOG_MEMORY_MIB),
            log_disk_mib: Some(LOG_DISK_MIB),
            ..Tier::default()
        };
        let written_mib = (self.gib * 1024.0) as u64;
        let node_mib = match self.common.bare {
            // Small values may take several times their size on disk.
            true => written_mib * 3,
            false => self.common.tier.log_disk_mib.unwrap_or(LOG_DISK_MIB) + 512,
        };
        Needs { nodes: NODES, node_mib, defaults, app: None }
    }
}

/// The measurements of one part of the run.
struct Part {
    span: Span,
    rss_mib: Vec<f64>,
    disk_mib: Vec<f64>,
}

/// Runs the scenario.
pub fn run(args: &EnduranceArgs) -> Fallible {
    play("endurance", &args.common, &args.needs(), |stage, report| measure(args, stage, report))
}

fn measure(args: &EnduranceArgs, stage: &Stage, report: &mut Report) -> Fallible {
    let settings = stage.load(args.value_bytes, args.keys, 32, 32);
    stage.fill(&settings)?;
    let writes = (args.gib * f64::from(1 << 30) / f64::from(args.value_bytes)).ceil() as u64;
    let interval = if args.gib < LONG_GIB { SHORT_INTERVAL } else { LONG_INTERVAL };
    stage.say(&format!("writing {} GiB of values, {} writes", args.gib, grouped(writes)));
    let start = Instant::now();
    let load = Background::start(&Settings { requests: Some(writes), interval, ..settings })?;
    let mut bounds = vec![start];
    let ending = stage.run_to_end(&load, writes, |done| {
        bounds.resize((done * PARTS / writes + 1).min(PARTS) as usize, Instant::now());
    });
    let end = Instant::now();
    bounds.push(end);
    let parts: Vec<Part> =
        bounds.windows(2).map(|bounds| part_of(stage, &load, bounds[0], bounds[1])).collect();

    let mut heads = vec!["part", "writes/s", "p99", "max"];
    let names: Vec<String> = stage
        .cluster
        .ids()
        .map(|id| format!("node {id} MiB RSS"))
        .chain(stage.cluster.ids().map(|id| format!("node {id} MiB disk")))
        .collect();
    heads.extend(names.iter().map(String::as_str));
    let mut table = Table::new("the run in parts of equally many bytes", &heads);
    for (nth, part) in parts.iter().enumerate() {
        let mut row = vec![
            (nth + 1).to_string(),
            three_digits(part.span.per_second()),
            latency_text(latency_us(&part.span, 0.99)),
            latency_text(latency_us(&part.span, 1.0)),
        ];
        row.extend(part.rss_mib.iter().chain(&part.disk_mib).map(|mib| whole(*mib)));
        table.row(row);
    }
    report.tables.push(table);
    let disk = disk_table(stage, start, end, report);
    report.tables.push(disk);
    let per_second: Vec<f64> = parts.iter().map(|part| writes_per_second(&part.span)).collect();
    report.figure("writes_per_second", per_second);
    report.figure("rss_mib", parts.iter().map(|part| part.rss_mib.clone()).collect::<Vec<_>>());
    report.figure("disk_mib", parts.iter().map(|part| part.disk_mib.clone()).collect::<Vec<_>>());
    report.figure("seconds", (end - start).as_secs_f64());
    ending?;
    complete(&load.finish()?, writes)?;
    judge(args, &parts, report);
    Ok(())
}

fn part_of(stage: &Stage, load: &Background, from: Instant, to: Instant) -> Part {
    Part {
        span: load.between(from, to),
        rss_mib: stage.cluster.ids().map(|id| stage.seen.rss_mib(id, from, to)).collect(),
        disk_mib: stage.cluster.ids().map(|id| stage.seen.disk_mib(id, from, to)).collect(),
    }
}

fn disk_table(stage: &Stage, start: Instant, end: Instant, report: &mut Report) -> Table {
    let mut table = Table::new("disk when it was fullest, in MiB", &["", "kind of file", ""]);
    for id in stage.cluster.ids() {
        let disk = stage.seen.disk_max(id, start, end);
        for (nth, (kind, bytes)) in disk.kinds.iter().enumerate() {
            let name = if nth == 0 { format!("node {id}") } else { String::new() };
            table.row([name, kind.clone(), short(mib(*bytes))]);
        }
        report.figure(format!("node_{id}_disk_bytes"), disk);
    }
    table
}

fn judge(args: &EnduranceArgs, parts: &[Part], report: &mut Report) {
    if !args.common.bare {
        let budget = args.common.tier.log_disk_mib.unwrap_or(LOG_DISK_MIB) as f64;
        let disk =
            peak(parts.iter().flat_map(|part| part.disk_mib.clone()).filter(|mib| !mib.is_nan()));
        report.targets.push(Limit::at_most("disk of the fullest node", disk, budget, "MiB"));
    }
    let what = "throughput of the last part to that of the first";
    // A run that is over within a few polls has fewer parts, or even only one.
    let ([first, second, .., last], PARTS) = (parts, parts.len() as u64) else {
        return report.targets.push(Limit::at_least(what, f64::NAN, THROUGHPUT_KEPT, ""));
    };
    let kept = writes_per_second(&last.span) / writes_per_second(&first.span);
    report.targets.push(Limit::at_least(what, kept, THROUGHPUT_KEPT, ""));
    for (nth, (last, second)) in last.rss_mib.iter().zip(&second.rss_mib).enumerate() {
        let what = format!("resident memory of node {}, last part to second", nth + 1);
        report.targets.push(Limit::at_most(what, last / second, MEMORY_GROWTH, ""));
    }
}

#[cfg(test)]
mod tests {
    use coracle_bench::testing::parse;

    use super::*;
    use crate::scenarios::spans::span_of;

    #[test]
    fn throughput_is_flat_only_if_all_parts_have_samples() {
        let verdict = |parts: u64, first: &[u64]| {
            let part = |nth| {
                let span = span_of(if nth == 0 { first } else { &[1000] });
                Part { span, rss_mib: vec![1.0], disk_mib: vec![1.0] }
            };
            let mut report = Report::new("test", Vec::new());
            judge(&parse(["test"]), &Vec::from_iter((0..parts).map(part)), &mut report);
            report.verdict()
        };
        assert!(verdict(PARTS, &[1000]).is_ok());
        assert!(verdict(PARTS, &[]).is_err());
        assert!(verdict(1, &[1000]).is_err());
    }
}
