//! Fault injection on real processes. Nodes are killed, paused and restarted. The links between
//! them are cut, clogged and throttled, and they drop, delay, reorder, duplicate and corrupt
//! frames. Meanwhile, clients run all kinds of commands.
//!
//! The history of each key must be linearizable, all replicas must end equal, and no node may exit
//! or log an unexpected error. Disk faults, clock skew, expiry, several cores and more than three
//! nodes are left to the simulator. With the proxy, clients can always reach every node.
//!
//! `CORACLE_FAULT_MINUTES` asks for a long run.
//! `CORACLE_FAULT_SEED` seeds the choice of faults (default 1). `CORACLE_FAULT_KINDS` restricts
//! their kinds (such as `KillAll,Replay`). `CORACLE_FAULT_RECOVERY_MS_MAX` is how long the cluster
//! may take to serve again after all faults have ended (default 30,000, because the machine may be
//! slow and busy).

use std::io::Write as _;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use crate::support::cluster::Cluster;
use crate::support::nemesis::{Nemesis, Pace};
use crate::support::traffic::{Finding, Traffic};
use crate::support::wait;

/// Number of client threads.
const CLIENTS: usize = 6;

/// Interval between progress lines.
const PROGRESS: Duration = Duration::from_secs(5);

/// Timing of the short run, which is enough for most kinds of faults.
const SHORT: Pace = Pace { pause: (50, 250), length: (200, 1000), chaos: (3500, 3500), calm: 200 };

/// Timing of the long run, with durations of up to several election timeouts and occasional bursts
/// of faults.
const LONG: Pace =
    Pace { pause: (100, 2000), length: (300, 5000), chaos: (5000, 20_000), calm: 3000 };

/// Number of timeline lines shown on failure.
const TIMELINE_SHOWN: usize = 60;

/// Number of report lines printed to the terminal on failure.
const WRONG_LINES_SHOWN: usize = 120;

fn seed() -> u64 {
    wait::from_env("CORACLE_FAULT_SEED", 1)
}

fn minutes() -> u64 {
    wait::from_env("CORACLE_FAULT_MINUTES", 0)
}

fn kinds() -> Vec<String> {
    let names = std::env::var("CORACLE_FAULT_KINDS").unwrap_or_default();
    names.split(',').filter(|name| !name.is_empty()).map(str::to_owned).collect()
}

/// Logged errors that the faults cause and that a node survives.
const EXPECTED_ERRORS: [&str; 2] = [
    // A killed node restarted before its peers noticed that it was gone.
    "is in use by another running process",
    // A bit flipped in the version of a HELLO, which is checked before the checksum.
    "of the peer protocol, this node speaks",
];

/// Returns the unexpected panics and errors in the nodes' logs.
fn complaints(cluster: &Cluster) -> Vec<Finding> {
    let mut found = Vec::new();
    for id in 1..=crate::support::cluster::NODES {
        let log = std::fs::read(cluster.log(id)).unwrap_or_default();
        for line in String::from_utf8_lossy(&log).lines() {
            let is_bad = line.contains("panicked") || line.contains(" ERROR ");
            if is_bad && !EXPECTED_ERRORS.iter().any(|expected| line.contains(expected)) {
                found.push(format!("node {id} logged: {line}").into());
            }
        }
    }
    found
}

/// Saves all information about a failed run. Returns its directory and the text to print.
fn evidence(cluster: &mut Cluster, nemesis: &Nemesis, wrong: &[Finding]) -> (PathBuf, String) {
    let directory = cluster.keep_directory();
    let timeline = nemesis.timeline();
    let details: Vec<&str> = wrong.iter().map(|finding| finding.detail.as_str()).collect();
    let all = format!(
        "seed {}\n\n{}\n\ntimeline, with moments of the histories in brackets\n{}\n",
        seed(),
        details.join("\n\n"),
        timeline.join("\n")
    );
    std::fs::write(directory.join("failure.txt"), all).unwrap();
    let texts: Vec<&str> = wrong.iter().map(|finding| finding.text.as_str()).collect();
    let texts = texts.join("\n\n");
    let texts: Vec<&str> = texts.lines().take(WRONG_LINES_SHOWN).collect();
    let shown = &timeline[timeline.len().saturating_sub(TIMELINE_SHOWN)..];
    (directory, format!("{}\n\nlast faults:\n{}", texts.join("\n"), shown.join("\n")))
}

/// Prints a line and flushes it, even if the output goes to a file.
fn say(line: &str) {
    println!("{line}");
    let _ = std::io::stdout().flush();
}

fn progress_line(nemesis: &Nemesis, traffic: &Traffic, started: Instant) -> String {
    let tally = traffic.tally();
    let kinds: Vec<_> =
        nemesis.made().iter().map(|(kind, count)| format!("{kind:?} {count}")).collect();
    format!(
        "{:5.0} s: {} ok, {} unknown, {} refused, {} stale reads; longest without an answer {:?}; {}",
        started.elapsed().as_secs_f64(),
        tally.acknowledged,
        tally.unknown,
        tally.refused,
        tally.stale_reads,
        tally.longest_gap,
        kinds.join(", ")
    )
}

fn summary(cluster: &mut Cluster, nemesis: &Nemesis, traffic: &Traffic, wrong: usize) {
    say("\nfault            times");
    for (kind, count) in nemesis.made() {
        say(&format!("{:<16} {count:>5}", format!("{kind:?}")));
    }
    say(&format!("{:<16} {:>5}", "all", nemesis.made().values().sum::<u64>()));
    if let Some(proxy) = cluster.network.proxy() {
        say(&format!("frames: {}", proxy.counters()));
    }
    let tally = traffic.tally();
    say(&format!(
        "operations: {} acknowledged, {} unknown, {} refused, {} stale reads",
        tally.acknowledged, tally.unknown, tally.refused, tally.stale_reads
    ));
    say(&format!("longest time without an answer: {:?}", tally.longest_gap));
    let recoveries = nemesis.recoveries();
    say(&format!(
        "recoveries: {}, longest {:?}",
        recoveries.len(),
        recoveries.iter().max().copied().unwrap_or_default()
    ));
    say(&format!("violations: {wrong}"));
}

/// Runs clients and faults on `cluster` until `is_over` returns true for the number of cycles.
/// Panics with all findings, if there are any.
fn run(mut cluster: Cluster, pace: Pace, is_over: &dyn Fn(u64) -> bool) {
    let seed = seed();
    cluster.start_all();
    let mut nemesis = Nemesis::new(&mut cluster, pace, seed, &kinds());
    let mut traffic = Traffic::start(&cluster, CLIENTS, seed);
    if minutes() > 0 {
        traffic.hurry();
    }
    traffic.wait_for_more(50);
    let started = Instant::now();
    let mut said = Instant::now();
    let mut wrong: Vec<Finding> = Vec::new();
    let mut cycles = 0;
    while !is_over(cycles) {
        cycles += 1;
        let mut progress = |nemesis: &Nemesis| {
            if said.elapsed() >= PROGRESS {
                said = Instant::now();
                say(&progress_line(nemesis, &traffic, started));
            }
        };
        if let Err(reason) = nemesis.cycle(&mut cluster, &|| traffic.moment(), &mut progress) {
            wrong.push(reason.into());
            break;
        }
    }
    let found = match wrong.is_empty() {
        true => traffic.finish(&mut cluster),
        false => traffic.check_histories(),
    };
    wrong.extend(found);
    wrong.extend(complaints(&cluster));
    let defects = cluster.network.proxy().map(|proxy| proxy.defects()).unwrap_or_default();
    wrong.extend(defects.into_iter().map(Finding::from));
    let recovery_max =
        Duration::from_millis(wait::from_env("CORACLE_FAULT_RECOVERY_MS_MAX", 30_000));
    let slow = nemesis.recoveries().iter().filter(|recovery| **recovery > recovery_max);
    let slow =
        slow.map(|time| format!("it took {time:?} until all shards were served again").into());
    wrong.extend(slow.collect::<Vec<_>>());
    summary(&mut cluster, &nemesis, &traffic, wrong.len());
    if !wrong.is_empty() {
        let (directory, text) = evidence(&mut cluster, &nemesis, &wrong);
        panic!("seed {seed}; everything is kept in {}\n{text}", directory.display());
    }
}

/// Does the long run if the environment asks for it, and a short run otherwise.
fn run_as_asked(cluster: Cluster, short_cycles: u64) {
    match minutes() {
        0 => run(cluster, SHORT, &|cycles| cycles == short_cycles),
        minutes => {
            let end = Instant::now() + Duration::from_secs(60 * minutes);
            run(cluster, LONG, &|_| Instant::now() >= end);
        }
    }
}

#[test]
fn clients_notice_no_fault() {
    run_as_asked(Cluster::prepare_proxied(seed()), 2);
}

#[test]
#[ignore = "needs root and iproute2"]
fn clients_notice_no_lost_packets() {
    run_as_asked(Cluster::prepare_in_namespaces().unwrap(), 1);
}
