//! Runs the load of `coracle-bench embedded` on three openraft nodes in one process. See the
//! README.

mod codec;
mod link;
mod machine;
mod network;
mod node;
mod store;
mod types;
mod wal;

use std::net::{TcpListener, TcpStream};
use std::num::NonZeroUsize;
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::atomic::Ordering;
use std::sync::mpsc::{self, Receiver};
use std::time::{Duration, Instant};
use std::{io, thread};

use clap::Parser;
use clap::builder::RangedU64ValueParser;
use rustix::time::{ClockId, clock_gettime};

use node::{Control, Event, Node};
use types::NODES;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

type Result<T> = std::result::Result<T, Box<dyn std::error::Error + Send + Sync>>;

/// How long the nodes may take to start, and to finish their last writes.
const EVENT_WITHIN: Duration = Duration::from_secs(60);

/// Measures durable commits on three openraft nodes in one process.
#[derive(Parser)]
struct Args {
    /// Number of Raft groups; writes are spread round-robin
    #[arg(long, default_value_t = 1, value_parser = between(1, 16_384))]
    shards: usize,
    /// Size of each command in bytes
    #[arg(long, default_value_t = 256, value_parser = between(0, 16 << 10))]
    value_bytes: usize,
    /// Commands in flight at the same time
    #[arg(long, default_value_t = 512, value_parser = between(1, 64 << 10))]
    in_flight: usize,
    /// Write batches of N commands instead of single commands; N must divide --in-flight
    #[arg(long, value_name = "N", value_parser = between(1, 64 << 10))]
    batch: Option<usize>,
    /// Maximum number of unacknowledged appends per follower and group
    #[arg(long, default_value = "8")]
    pipeline: NonZeroUsize,
    /// Seconds to measure
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u64).range(1..=86_400))]
    seconds: u64,
    /// Seconds of warm-up before the measurement
    #[arg(long, default_value_t = 1)]
    warmup: u64,
    /// Directory for the nodes' logs, which are unnamed files
    #[arg(long, default_value = ".")]
    dir: PathBuf,
    /// Also write the results to this file
    #[arg(long, value_name = "FILE")]
    json: Option<PathBuf>,
}

fn between(least: u64, most: u64) -> RangedU64ValueParser<usize> {
    RangedU64ValueParser::new().range(least..=most)
}

fn processor_time() -> Duration {
    Duration::try_from(clock_gettime(ClockId::ProcessCPUTime)).unwrap_or_default()
}

/// Connects every pair of nodes. Returns the connections of each node, with the id of the other
/// end.
fn connect() -> io::Result<[Vec<(usize, TcpStream)>; NODES]> {
    let mut streams: [Vec<_>; NODES] = Default::default();
    let listener = TcpListener::bind("127.0.0.1:0")?;
    for (a, b) in (0..NODES).flat_map(|a| (0..a).map(move |b| (a, b))) {
        streams[a].push((b, TcpStream::connect(listener.local_addr()?)?));
        streams[b].push((a, listener.accept()?.0));
    }
    Ok(streams)
}

/// Totals of the start and end events that the nodes have reported so far.
#[derive(Default)]
struct Reports {
    started: usize,
    ended: usize,
    applied: u64,
}

impl Reports {
    fn wait(&mut self, events: &Receiver<Result<Event>>, done: fn(&Self) -> bool) -> Result<()> {
        while !done(self) {
            match events.recv_timeout(EVENT_WITHIN).map_err(|_| "a node does not respond")?? {
                Event::Started => self.started += 1,
                Event::Ended { applied } => {
                    self.ended += 1;
                    self.applied += applied;
                }
            }
        }
        Ok(())
    }
}

fn run(args: &'static Args) -> Result<()> {
    if !args.in_flight.is_multiple_of(args.batch.unwrap_or(1)) {
        return Err("--in-flight counts commands, so it must be a multiple of --batch".into());
    }
    if args.in_flight * args.value_bytes > wal::FILE_BYTES / 2 {
        return Err(format!("at most {} bytes can be in flight", wal::FILE_BYTES / 2).into());
    }
    let controls: &'static [Control; NODES] = Box::leak(Box::default());
    let (sender, events) = mpsc::channel();
    for (id, streams) in connect()?.into_iter().enumerate() {
        let node = Node { id, args, streams, control: &controls[id], events: sender.clone() };
        thread::spawn(move || node.run());
    }
    let mut reports = Reports::default();
    reports.wait(&events, |reports| reports.started == NODES)?;

    let acknowledged =
        || controls.iter().map(|node| node.acknowledged.load(Ordering::Relaxed)).sum::<u64>();
    thread::sleep(Duration::from_secs(args.warmup));
    let (before, began, used) = (acknowledged(), Instant::now(), processor_time());
    thread::sleep(Duration::from_secs(args.seconds));
    let (committed, seconds) = (acknowledged() - before, began.elapsed().as_secs_f64());
    let cost = (processor_time() - used).as_secs_f64() * 1e6 / committed as f64;
    controls.iter().for_each(|node| node.stop.store(true, Ordering::Relaxed));
    reports.wait(&events, |reports| reports.ended == NODES)?;

    let (rate, applied, acknowledged) =
        (committed as f64 / seconds, reports.applied, acknowledged());
    println!("{rate:.0} commits/s, {cost:.3} us of processor time each");
    println!("{applied} applied, {acknowledged} acknowledged");
    if let Some(path) = &args.json {
        let results = serde_json::json!({
            "nodes": NODES,
            "shards": args.shards,
            "value_bytes": args.value_bytes,
            "in_flight": args.in_flight,
            "batch": args.batch,
            "seconds": seconds,
            "committed": committed,
            "commits_per_second": rate,
            "cpu_us_per_commit": cost,
            "applied": applied,
            "committed_ever": acknowledged,
        });
        std::fs::write(path, format!("{results:#}\n"))
            .map_err(|error| format!("cannot write the results to {}: {error}", path.display()))?;
    }
    if applied != acknowledged {
        return Err("the numbers of applied and acknowledged commands differ".into());
    }
    Ok(())
}

fn main() -> ExitCode {
    match run(Box::leak(Box::new(Args::parse()))) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("openraft-peer: {error}");
            ExitCode::FAILURE
        }
    }
}
