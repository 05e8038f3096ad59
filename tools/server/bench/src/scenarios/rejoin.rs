//! Wipes a node's data directory under full load and restarts it. Measures the time until it is a
//! full member again, the snapshot transfer rate, and the impact on clients.
//!
//! ```text
//! fill   raw figures   | before | killed, wiped | away | started ------ applies all ------ counts |  another dies
//!                       full load ...............................................................|   writes go on
//! ```
//!
//! *Applies all*: in every shard, the node has applied a value written after its start. *Counts*:
//! its `INFO`, if it has the field, reports no more recovering replicas. To verify this, another
//! node is then killed, and writes to all shards must continue, which requires the vote of the
//! rejoined node.
//!
//! The transfer rate is computed from the received bytes that the node reports in `INFO`, from the
//! first byte to the last. If the server does not report them, the bytes written to its snapshot
//! files are used. For comparison, the same path (read, send, write) is also measured without a
//! server while the load runs, at the expense of the load's commits.
//!
//! With `--interrupt`, the node is killed again when half of the state has arrived, and must not
//! receive that half again.

use std::time::{Duration, Instant};

use clap::Args;
use clap::builder::ArgPredicate;
use coracle_bench::frame::{Fallible, Limit};
use coracle_bench::report::{Table, duration, mib, short, whole};

use super::app::{AppChoice, DEFAULT_MIB};
use super::control::Probes;
use super::outcome::Report;
use super::raw::{RawRates, Relay};
use super::settings::{Common, Tier};
use super::spans::{latency_us, no_failures, report_spans};
use super::stage::{Needs, SETTLE, Stage, around, play};
use crate::load::background::{Settings, Span};

/// Number of nodes.
const NODES: u16 = 3;
/// The node that loses its data, and the one that is killed at the end.
const VICTIM: u16 = 3;
const OTHER: u16 = 1;
/// Minimum snapshot transfer rate, as a fraction of the rate that the raw disk and network allow.
const OF_RAW: f64 = 0.8;
/// Maximum p99 latency during the rejoin, relative to the p99 latency before it.
const P99_RATIO_MAX: f64 = 2.0;
/// Maximum bytes that an interrupted transfer may receive after the restart, relative to the bytes
/// that were missing.
const RESUMED_MAX: f64 = 1.2;
/// The names of the phases of the load.
const PHASES: [&str; 4] = ["before", "one node away", "while it comes back", "after"];
/// Timeout for rejoining.
const REJOIN_BOUND: Duration = Duration::from_secs(1200);
/// Timeout for the first write after a node is killed.
const FAILOVER_BOUND: Duration = Duration::from_secs(30);
/// Maximum number of keys compared across the replicas at the end.
const COMPARED_MAX: u32 = 500;
/// Minimum interval between polls of the node's count of received snapshot bytes.
const LOOK_EVERY: Duration = Duration::from_millis(50);

/// Options of the scenario `rejoin`.
#[derive(Args, Clone, Debug)]
pub struct RejoinArgs {
    /// Size of the state, in MiB of values
    #[arg(long, default_value_t = 2048, value_parser = clap::value_parser!(u64).range(1..=1 << 20))]
    #[arg(default_value_if("app", ArgPredicate::IsPresent, DEFAULT_MIB))]
    state_mib: u64,
    /// Size of each value in bytes
    #[arg(long, default_value_t = 4096, value_parser = clap::value_parser!(u32).range(64..=1 << 20))]
    value_bytes: u32,
    /// Writes per second instead of full load
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..))]
    rate: Option<u32>,
    /// Seconds of load before the node is killed; long enough to include the snapshots that the
    /// load triggers
    #[arg(long, default_value_t = 20, value_parser = clap::value_parser!(u64).range(1..=3600))]
    seconds: u64,
    /// Seconds that the node stays down
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u64).range(0..=3600))]
    away_s: u64,
    /// Kill the node again halfway through the transfer
    #[arg(long, conflicts_with = "app")]
    interrupt: bool,
    /// Size of the files for the raw measurements, in MiB
    #[arg(long, default_value_t = 1024, value_parser = clap::value_parser!(u64).range(16..=1 << 16))]
    raw_mib: u64,
    #[command(flatten)]
    common: Common,
    #[command(flatten)]
    app: AppChoice,
}

impl RejoinArgs {
    fn needs(&self) -> Needs {
        // An application's log is so short that it would otherwise be sent instead of snapshots.
        let keep_log_mib = self.app.app.map(|_| 0);
        let defaults = Tier { log_memory_mib: Some(256), keep_log_mib, ..Tier::default() };
        let node_mib = self.common.tier.log_disk_mib.unwrap_or(self.state_mib * 4 + 2048);
        Needs {
            nodes: NODES,
            node_mib: node_mib + 2 * self.raw_mib / u64::from(NODES),
            defaults,
            app: Some(self.app),
        }
    }
}

/// The timeline of the node's recovery after its restart.
struct Comeback {
    started: Instant,
    applied: Instant,
    counts: Instant,
    resumed: Option<Resumed>,
    /// Samples of the snapshot bytes that the node reported receiving since its last start. Empty
    /// if it reports none.
    received: Vec<(Instant, u64)>,
}

/// An interrupted transfer.
struct Resumed {
    /// Snapshot bytes that the node had when it was killed.
    had: u64,
    /// When the node was restarted.
    again: Instant,
}

/// Runs the scenario.
pub fn run(args: &RejoinArgs) -> Fallible {
    play("rejoin", &args.common, &args.needs(), |stage, report| measure(args, stage, report))
}

fn measure(args: &RejoinArgs, stage: &Stage, report: &mut Report) -> Fallible {
    let settings = stage.fill_state(args.state_mib, args.value_bytes)?;
    let keys = settings.keys;
    stage.catches_up(VICTIM, "filled", REJOIN_BOUND)?;
    if let Some(app) = &stage.app {
        app.save(&Vec::from_iter(stage.cluster.ids()))?;
    }
    stage.say(&format!("measuring the raw baseline with files of {} MiB", args.raw_mib));
    let files = Relay::prepare(stage.dir.path(), args.raw_mib << 20)?;
    let raw = RawRates::with(&files)?;

    stage.say("full load");
    let load = stage.start(&Settings { rate: args.rate.map(f64::from), ..settings })?;
    let mut bounds = Vec::new();
    let ending = wipe_under_load(args, stage, (&raw, &files), &mut bounds, report);
    let spans: Vec<Span> = bounds.iter().map(|&(from, to)| load.between(from, to)).collect();
    report_spans("writes", &Vec::from_iter(PHASES.into_iter().zip(&spans)), report);
    ending?;
    load.finish()?;
    judge(&spans, report);

    let same = stage.replicas_agree(keys.min(COMPARED_MAX))?;
    report.targets.push(Limit::holds("all replicas have the same values", same));
    stage.say(&format!("killing node {OTHER}: the quorum now depends on node {VICTIM}"));
    stage.cluster.kill(OTHER);
    let failover = Instant::now();
    let mut control = stage.probes();
    let what = format!("writes go on after node {OTHER} is killed");
    let goes_on = stage.succeeds("writes", FAILOVER_BOUND, || control.put_probes("without"))?;
    report.figure("failover_seconds", goes_on.then(|| failover.elapsed().as_secs_f64()));
    report.targets.push(Limit::holds(what, goes_on));
    Ok(())
}

/// Runs the [`PHASES`], and adds the times of each to `bounds`.
fn wipe_under_load(
    args: &RejoinArgs,
    stage: &Stage,
    (raw, files): (&RawRates, &Relay),
    bounds: &mut Vec<(Instant, Instant)>,
    report: &mut Report,
) -> Fallible {
    stage.cluster.pass(SETTLE)?;
    bounds.push(stage.cluster.pass(Duration::from_secs(args.seconds))?);
    stage.say("reading, sending and writing at full speed under load");
    let beside_load = files.run()?;
    raw_table(raw, beside_load, report);
    stage.cluster.pass(SETTLE)?;
    stage.say(&format!("node {VICTIM} is killed and wiped"));
    stage.cluster.wipe(VICTIM)?;
    stage.wait_ready()?;
    // Let the requests that waited for the new leaders finish.
    stage.cluster.pass(SETTLE)?;
    bounds.push(stage.cluster.pass(Duration::from_secs(args.away_s))?);
    let comeback = come_back(args, stage)?;
    bounds.push(around((comeback.started, comeback.counts)));
    transfer(args, stage, &comeback, (raw, beside_load), report);
    bounds.push(stage.cluster.pass(Duration::from_secs(args.seconds.min(5)))?);
    Ok(())
}

/// Starts the node and waits until it is a full member.
fn come_back(args: &RejoinArgs, stage: &Stage) -> Fallible<Comeback> {
    stage.say(&format!("node {VICTIM} is started, without data"));
    let started = stage.cluster.start_node(VICTIM)?;
    let mut resumed = None;
    if args.interrupt {
        let half = (args.state_mib << 20) / 2;
        let had = stage.cluster.until("half of the snapshots", REJOIN_BOUND, || {
            let samples = stage.seen.chunks_written(VICTIM, started, Instant::now());
            let bytes = samples.last().map_or(0, |(_, bytes)| *bytes);
            if bytes >= half { Ok(bytes) } else { Err(format!("{:.0} MiB", mib(bytes))) }
        })?;
        stage.say(&format!("killed with {:.0} MiB of snapshots, and started again", mib(had)));
        stage.cluster.kill(VICTIM);
        let again = stage.cluster.start_node(VICTIM)?;
        resumed = Some(Resumed { had, again });
    }
    let mut control = stage.probes();
    let mut received = Vec::new();
    stage.cluster.until("a mark in every shard", REJOIN_BOUND, || control.put_probes("back"))?;
    stage.cluster.until("the node to catch up", REJOIN_BOUND, || {
        look_at_received(&mut *control, &mut received);
        control.has_probes(VICTIM, "back")
    })?;
    let applied = Instant::now();
    stage.say(&format!("it has applied all entries after {}", duration(applied - started)));
    stage.cluster.until("the node to be readmitted", REJOIN_BOUND, || {
        look_at_received(&mut *control, &mut received);
        match control.recovery(VICTIM)?.replicas {
            0 => Ok(()),
            count => Err(format!("{count} of its replicas are recovering")),
        }
    })?;
    let counts = Instant::now();
    stage.say(&format!("it is a full member after {}", duration(counts - started)));
    Ok(Comeback { started, applied, counts, resumed, received })
}

/// Samples the node's received snapshot bytes, unless the last sample is recent.
fn look_at_received(control: &mut dyn Probes, received: &mut Vec<(Instant, u64)>) {
    if received.last().is_some_and(|(at, _)| at.elapsed() < LOOK_EVERY) {
        return;
    }
    // A node that does not answer yet has received nothing.
    if let Some(bytes) = control.recovery(VICTIM).ok().and_then(|it| it.received) {
        received.push((Instant::now(), bytes));
    }
}

fn raw_table(raw: &RawRates, beside_load: f64, report: &mut Report) {
    let mut table = Table::new("the machine itself, in MiB/s", &[]);
    let name = |what: &str| match raw.direct {
        true => what.to_owned(),
        false => format!("{what} (through the page cache)"),
    };
    for (what, rate) in [
        (name("O_DIRECT reads, depth 16"), raw.read),
        (name("O_DIRECT writes, with flush"), raw.write),
        ("loopback".to_owned(), raw.loopback),
        ("read, sent and written at the same time".to_owned(), raw.relay),
        ("the same beside the full load".to_owned(), beside_load),
    ] {
        table.row([what, format!("{rate:.0}")]);
    }
    report.tables.push(table);
    report.figure("raw", raw);
    report.figure("relay_beside_load", beside_load);
}

/// Reports on the snapshot transfer.
fn transfer(
    args: &RejoinArgs,
    stage: &Stage,
    comeback: &Comeback,
    (raw, beside_load): (&RawRates, f64),
    report: &mut Report,
) {
    let since = comeback.resumed.as_ref().map_or(comeback.started, |resumed| resumed.again);
    let grown = if comeback.received.is_empty() {
        let base = comeback.resumed.as_ref().map_or(0, |resumed| resumed.had);
        growth(since, base, &stage.seen.chunks_written(VICTIM, since, comeback.applied))
    } else {
        growth(since, 0, &comeback.received)
    };
    let mut table = Table::new("the way back", &[]);
    let seconds = |moment: Instant| duration(moment - comeback.started);
    table.row(["applied all after".to_owned(), seconds(comeback.applied)]);
    table.row(["full member after".to_owned(), seconds(comeback.counts)]);
    report.figure("applied_seconds", (comeback.applied - comeback.started).as_secs_f64());
    report.figure("member_seconds", (comeback.counts - comeback.started).as_secs_f64());
    let rate = match grown {
        Some(Growth { bytes, first, last }) => {
            table.row(["snapshots received".to_owned(), format!("{:.0} MiB", mib(bytes))]);
            table.row(["first bytes after".to_owned(), seconds(first)]);
            table.row(["last bytes after".to_owned(), seconds(last)]);
            report.figure("received_mib", mib(bytes));
            mib(bytes) / (last - first).as_secs_f64().max(1e-3)
        }
        None => f64::NAN,
    };
    table.row(["transfer".to_owned(), format!("{} MiB/s", whole(rate))]);
    let share = rate / beside_load;
    table.row(["to what is possible beside the load".to_owned(), short(share)]);
    report.figure("transfer_mib_per_s", rate);
    let what = "transfer to the least of raw read, raw write, loopback";
    report.targets.push(Limit::at_least(what, rate / raw.bound(), OF_RAW, ""));
    if let Some(resumed) = &comeback.resumed {
        let state = (args.state_mib << 20) as f64;
        let missing = (state - resumed.had as f64).max(1.0);
        let received = grown.map_or(f64::NAN, |grown| grown.bytes as f64);
        table.row(["had when it was killed".to_owned(), format!("{:.0} MiB", mib(resumed.had))]);
        report.figure("had_when_killed_mib", mib(resumed.had));
        let what = "received after the restart, to what was missing";
        report.targets.push(Limit::at_most(what, received / missing, RESUMED_MAX, ""));
    }
    report.tables.push(table);
}

/// The number of bytes by which files grew, and the period of the growth.
#[derive(Clone, Copy, Debug, PartialEq)]
struct Growth {
    bytes: u64,
    first: Instant,
    last: Instant,
}

/// Sums the increases between samples, starting from `base` at `begin`. Decreases are ignored.
fn growth(begin: Instant, base: u64, samples: &[(Instant, u64)]) -> Option<Growth> {
    let mut grown: Option<Growth> = None;
    let (mut before, mut since) = (base, begin);
    for &(at, bytes) in samples {
        if bytes > before {
            let added = bytes - before;
            grown = Some(match grown {
                None => Growth { bytes: added, first: since, last: at },
                Some(grown) => Growth { bytes: grown.bytes + added, last: at, ..grown },
            });
        }
        (before, since) = (bytes, at);
    }
    grown
}

fn judge(spans: &[Span], report: &mut Report) {
    let [before, away, meanwhile, _] = spans else { unreachable!("a span for each phase") };
    let ratio = |calm: &Span| latency_us(meanwhile, 0.99) / latency_us(calm, 0.99);
    let what = "p99 while it comes back, to before";
    report.targets.push(Limit::at_most(what, ratio(before), P99_RATIO_MAX, ""));
    report.figure("p99_to_away", ratio(away));
    report.targets.push(no_failures(spans));
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::scenarios::spans::span_of;

    #[test]
    fn a_rejoin_meets_its_limits_only_with_samples_and_without_failed_writes() {
        let calm = || span_of(&[1000]);
        let verdict = |meanwhile| {
            let mut report = Report::new("test", Vec::new());
            judge(&[calm(), calm(), meanwhile, calm()], &mut report);
            report.targets.iter().all(|limit| limit.met)
        };
        assert!(verdict(calm()));
        assert!(!verdict(span_of(&[])) && !verdict(Span { errors: 1, ..calm() }));
    }

    #[test]
    fn growth_is_what_was_added_whatever_was_removed_meanwhile() {
        let start = Instant::now();
        let at = |ms| start + Duration::from_millis(ms);
        let samples = [(at(0), 10), (at(1), 10), (at(2), 30), (at(3), 5), (at(4), 6), (at(5), 6)];
        let grown = growth(start, 10, &samples);
        assert_eq!(grown, Some(Growth { bytes: 21, first: at(1), last: at(4) }));
        assert_eq!(growth(start, 10, &samples[..2]), None);
        assert_eq!(growth(start, 10, &[]), None);
        let whole = growth(start, 0, &samples[1..2]);
        assert_eq!(whole, Some(Growth { bytes: 10, first: start, last: at(1) }));
    }
}
