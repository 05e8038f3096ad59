//! `coracle-bench load`: measures throughput and latency over RESP.
//!
//! There are two kinds of run:
//!
//! * **Closed loop** (default): each client sends `--pipeline` commands and waits for all replies
//!   before it sends more. This finds the maximum throughput, and the latencies are those of a
//!   saturated server.
//! * **Open loop** (`--rate`): requests follow a fixed schedule, regardless of the server. If a
//!   request has to wait for its client, the delay counts: `intended` latency is measured from the
//!   scheduled time (no coordinated omission), and `service` latency from the time at which the
//!   client was free to send it.
//!
//! The target is a Redis Cluster, discovered through any of its members, or with `--single` any
//! single RESP server. The run continues when servers fail, restart or redirect, and the report
//! accounts for every request (see [`session`]).
//!
//! The tool is designed to take little CPU from servers on the same machine: one thread by default,
//! no runtime, one `read` and one `write` per client and batch, and no allocation per request.

pub mod access;
pub mod background;
pub mod client;
mod outcome;
mod plan;
mod session;
pub mod slots;
mod stats;
pub mod topology;
mod worker;
pub mod workload;

#[cfg(test)]
mod fake;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::io;
use std::net::{SocketAddr, ToSocketAddrs};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::mpsc::{Receiver, channel};
use std::time::{Duration, Instant, SystemTime};

use access::{Access, AccessArgs};
use clap::Args;
use coracle::config::host_port;
use coracle::{CredentialsError, LocalCluster, LocalClusterConfig};
use plan::Plan;
use tempfile::TempDir;
use thiserror::Error;
use topology::{ReachError, Topology, ask_cluster, ask_single};
use worker::{Interval, WorkerReport};
use workload::{Codec, KEYS_MAX, KeySpace, STAMP_BYTES, VALUE_BYTES_MAX};

use crate::flame::{FlameError, Profile};
use crate::report::{self, JsonError, Progress, grouped, micros};
use crate::scratch::scratch;

pub use outcome::Outcome;
pub use stats::{LatencySummary, latency_histogram};

/// Maximum number of clients. Each has at least one connection.
const CLIENTS_MAX: i64 = 100_000;
/// Maximum number of commands in one write.
const PIPELINE_MAX: i64 = 100_000;
/// Interval between progress lines.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);
/// File descriptors that the tool needs besides its connections.
const DESCRIPTORS_SPARE: u64 = 64;

/// Startup timeout of the in-process server used with `--flamegraph`.
const OWN_SERVER_MAX: Duration = Duration::from_secs(10);

/// Options of `coracle-bench load`.
#[derive(Args, Clone, Debug)]
pub struct LoadArgs {
    /// Seed servers as host:port; one member of a cluster is enough
    #[arg(long, default_value = "127.0.0.1:7001", value_delimiter = ',')]
    addr: Vec<String>,
    /// Treat the address as a single RESP server, not a cluster
    #[arg(long)]
    single: bool,
    /// Run a single-core server in this process, and write a flame graph of server and load
    #[arg(long, value_name = "FILE", conflicts_with_all = ["addr", "single"])]
    flamegraph: Option<PathBuf>,
    /// Number of independent clients
    #[arg(long, default_value_t = 64, value_parser = clap::value_parser!(u32).range(1..=CLIENTS_MAX))]
    clients: u32,
    /// Commands that a client sends before it waits for the replies
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=PIPELINE_MAX))]
    pipeline: u32,
    /// Seconds to measure
    #[arg(long, default_value_t = 10.0, value_parser = parse_seconds)]
    seconds: f64,
    /// Seconds of warm-up before the measurement
    #[arg(long, default_value_t = 0.0, value_name = "SECONDS", value_parser = parse_seconds)]
    warmup: f64,
    /// Stop after this many requests, unless the time runs out first
    #[arg(long)]
    requests: Option<u64>,
    /// Size of each value in bytes
    #[arg(long, default_value_t = 128, value_parser = parse_value_bytes)]
    value_bytes: usize,
    /// Percentage of reads (GET); the other requests are writes (SET)
    #[arg(long, default_value_t = 0, value_parser = clap::value_parser!(u32).range(0..=100))]
    read_percent: u32,
    /// End each batch that has writes with `WAITAOF 1 N 0`, so that they count only when they are
    /// also on disk on N replicas (Redis 7.2 or newer)
    #[arg(long, value_name = "N", conflicts_with = "rate", value_parser = clap::value_parser!(u32).range(1..=9))]
    waitaof: Option<u32>,
    /// Requests per second over all clients; selects an open loop
    #[arg(long, value_parser = parse_rate)]
    rate: Option<f64>,
    /// Number of distinct keys, chosen at random
    #[arg(long, default_value_t = 100_000, value_parser = clap::value_parser!(u32).range(1..=i64::from(KEYS_MAX)))]
    keys: u32,
    /// Check that every value read was written, and that no acknowledged write is missing
    #[arg(long)]
    check: bool,
    /// Number of load threads; one is enough unless it is the bottleneck
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=256))]
    threads: u32,
    /// Reply timeout in milliseconds, after which the connection is closed
    #[arg(long, default_value_t = 5_000, value_parser = clap::value_parser!(u64).range(1..=600_000))]
    timeout_ms: u64,
    /// How long to retry a temporarily refused request, in milliseconds
    #[arg(long, default_value_t = 10_000, value_parser = clap::value_parser!(u64).range(1..=600_000))]
    retry_ms: u64,
    /// Seed for choosing keys, to repeat a run
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Also write the results to this file
    #[arg(long, value_name = "FILE")]
    json: Option<PathBuf>,
    #[command(flatten)]
    access: AccessArgs,
}

fn parse_seconds(text: &str) -> Result<f64, String> {
    match text.parse::<f64>() {
        Ok(seconds) if (0.0..=1e6).contains(&seconds) => Ok(seconds),
        _ => Err("expected a number of seconds from 0 to 1000000".to_owned()),
    }
}

fn parse_rate(text: &str) -> Result<f64, String> {
    match text.parse::<f64>() {
        Ok(rate) if (0.001..=1e8).contains(&rate) => Ok(rate),
        _ => Err("expected requests per second, from 0.001 to 100000000".to_owned()),
    }
}

fn parse_value_bytes(text: &str) -> Result<usize, String> {
    match text.parse::<usize>() {
        Ok(bytes) if (1..=VALUE_BYTES_MAX).contains(&bytes) => Ok(bytes),
        _ => Err(format!("expected a number of bytes from 1 to {VALUE_BYTES_MAX}")),
    }
}

/// The reason that a run failed or is invalid.
#[derive(Debug, Error)]
pub enum LoadError {
    /// A name in `--addr` cannot be resolved.
    #[error("cannot resolve {address}: {source}; give --addr as host:port")]
    Resolve {
        /// The address as given.
        address: String,
        /// The resolver's error.
        source: io::Error,
    },
    /// A certificate or the password cannot be read.
    #[error(transparent)]
    Credentials(#[from] CredentialsError),
    /// None of the servers can be reached.
    #[error("no server can be reached:{}", list(.0))]
    Unreachable(Vec<ReachError>),
    /// The values are too small to hold the stamp that `--check` needs.
    #[error(
        "--check needs --value-bytes {STAMP_BYTES} or more, because each value identifies its \
         key and write"
    )]
    ValueTooSmall,
    /// A load thread cannot get a resource from the operating system.
    #[error("cannot start a load thread: {0}")]
    Worker(io::Error),
    /// The connections would exceed the open file limit.
    #[error(
        "{needed} open files are needed for {clients} clients, but only {limit} are allowed; \
         raise the limit (ulimit -n) or lower --clients"
    )]
    OpenFiles {
        /// Descriptors needed.
        needed: u64,
        /// The requested number of clients.
        clients: u32,
        /// The hard limit.
        limit: u64,
    },
    /// A load thread panicked.
    #[error("a load thread failed; this is a bug in coracle-bench")]
    WorkerPanicked,
    /// The run completed, but no request succeeded.
    #[error("no request succeeded: {0}")]
    NothingSucceeded(String),
    /// Reads returned incorrect values.
    #[error("{0} reads returned incorrect values; see the table")]
    Violations(u64),
    /// The results cannot be written.
    #[error(transparent)]
    Json(#[from] JsonError),
    /// The in-process server for `--flamegraph` does not start.
    #[error("cannot start the in-process server: {0}")]
    OwnServer(Box<dyn std::error::Error + Send + Sync>),
    /// The flame graph cannot be produced.
    #[error(transparent)]
    FlameGraph(#[from] FlameError),
}

fn list(errors: &[ReachError]) -> String {
    errors.iter().map(|error| format!("\n  {error}")).collect()
}

/// Runs the command: measures, prints the table, writes the JSON.
///
/// # Errors
/// [`LoadError`]. A run in which some requests failed is not an error: the report counts them.
pub fn run(args: &LoadArgs) -> Result<(), LoadError> {
    let outcome = match &args.flamegraph {
        None => load(args)?,
        Some(path) => {
            let server = OwnServer::start()?;
            let args = LoadArgs { addr: vec![server.address.clone()], ..args.clone() };
            let profile = Profile::start(path)?;
            let outcome = load(&args);
            let written = profile.write();
            server.cluster.stop();
            written?;
            outcome?
        }
    };
    outcome.print();
    report::write_json(args.json.as_deref(), &outcome)?;
    outcome.verdict()
}

fn load(args: &LoadArgs) -> Result<Outcome, LoadError> {
    let plan = prepare(args)?;
    let progress = Progress::new("load", (args.warmup + args.seconds).ceil() as u64);
    execute(&plan, &progress)
}

/// A server in this process, with its data in the working directory's file system.
struct OwnServer {
    cluster: LocalCluster,
    address: String,
    _dir: TempDir,
}

impl OwnServer {
    fn start() -> Result<Self, LoadError> {
        let dir = scratch(Path::new(".")).map_err(|error| LoadError::OwnServer(error.into()))?;
        let config = LocalClusterConfig::on_free_ports(dir.path());
        let config = config.map_err(|error| LoadError::OwnServer(error.into()))?;
        let config = LocalClusterConfig { nodes: 1, ..config };
        let address = format!("127.0.0.1:{}", config.port);
        let cluster = LocalCluster::start_with(&config, coracle::server::builder);
        let cluster = cluster.map_err(|error| LoadError::OwnServer(error.into()))?;
        let began = Instant::now();
        while let Err(error) =
            find_servers(std::slice::from_ref(&address), false, Access::default())
        {
            if began.elapsed() > OWN_SERVER_MAX {
                return Err(error);
            }
            std::thread::sleep(Duration::from_millis(10)); // until its shards have leaders
        }
        Ok(Self { cluster, address, _dir: dir })
    }
}

/// Discovers the servers and builds the plan of the run.
fn prepare(args: &LoadArgs) -> Result<Plan, LoadError> {
    if args.check && args.value_bytes < STAMP_BYTES {
        return Err(LoadError::ValueTooSmall);
    }
    let topology = find_servers(&args.addr, args.single, Access::new(&args.access)?)?;
    let servers: BTreeMap<SocketAddr, ()> =
        topology.ranges().iter().map(|range| (range.owner, ())).collect();
    raise_open_files(args.clients, servers.len() as u64)?;
    Ok(Plan {
        warmup: Duration::from_secs_f64(args.warmup),
        duration: Duration::from_secs_f64(args.seconds),
        requests: args.requests,
        clients: args.clients,
        pipeline: args.pipeline as usize,
        threads: args.threads.min(args.clients),
        rate: args.rate,
        read_percent: args.read_percent,
        waitaof: args.waitaof,
        check: args.check,
        timeout: Duration::from_millis(args.timeout_ms),
        give_up: Duration::from_millis(args.retry_ms),
        seed: args.seed,
        in_turn: false,
        interval: PROGRESS_INTERVAL,
        stop_at: Arc::new(AtomicU64::new(u64::MAX)),
        keys: Arc::new(KeySpace::new(args.keys)),
        codec: Codec::new(new_run_id(), args.value_bytes),
        topology,
        start: Instant::now(),
    })
}

/// Returns an id that distinguishes this run's values from those of earlier runs.
fn new_run_id() -> u32 {
    let since = SystemTime::UNIX_EPOCH.elapsed();
    since.map_or(0, |since| (since.as_nanos() / 1000) as u32 ^ std::process::id())
}

fn find_servers(
    addresses: &[String],
    single: bool,
    access: Access,
) -> Result<Arc<Topology>, LoadError> {
    let mut seeds = Vec::new();
    for address in addresses {
        let found = address.to_socket_addrs();
        let found =
            found.map_err(|source| LoadError::Resolve { address: address.clone(), source })?;
        seeds.extend(found);
        if let Some((host, port)) = host_port(address) {
            access.learn(&host, port);
        }
    }
    let mut errors = Vec::new();
    for &seed in &seeds {
        let asked = if single { ask_single(seed, &access) } else { ask_cluster(seed, &access) };
        match asked {
            Ok(ranges) if single => return Ok(Topology::fixed(ranges, access)),
            Ok(ranges) => return Ok(Topology::refreshed(ranges, seeds, access)),
            Err(error) => errors.push(error),
        }
    }
    Err(LoadError::Unreachable(errors))
}

/// Raises the open file limit to allow one connection from each client to each server.
fn raise_open_files(clients: u32, servers: u64) -> Result<(), LoadError> {
    use rustix::process::{Resource, getrlimit, setrlimit};
    let mut limits = getrlimit(Resource::Nofile);
    let wanted = u64::from(clients) * servers + DESCRIPTORS_SPARE;
    if limits.current.is_none_or(|current| current >= wanted) {
        return Ok(());
    }
    limits.current = Some(limits.maximum.map_or(wanted, |maximum| maximum.min(wanted)));
    let allowed = match setrlimit(Resource::Nofile, limits) {
        Ok(()) => limits.current.unwrap_or(u64::MAX),
        Err(_) => getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX),
    };
    // One connection per client is the minimum. More are needed only while slots move.
    let needed = u64::from(clients) + DESCRIPTORS_SPARE;
    if allowed < needed {
        return Err(LoadError::OpenFiles { needed, clients, limit: allowed });
    }
    Ok(())
}

/// Runs `plan` on its threads and prints a progress line every second.
fn execute(plan: &Plan, progress: &Progress) -> Result<Outcome, LoadError> {
    let plan = Plan { start: Instant::now(), ..plan.clone() };
    let cpu_before = cpu_time();
    let (sender, intervals) = channel();
    let (reports, seconds) = std::thread::scope(|scope| {
        let threads: Vec<_> = (0..plan.threads)
            .map(|thread| {
                let (plan, sender) = (&plan, sender.clone());
                scope.spawn(move || worker::run(plan, thread, sender))
            })
            .collect();
        drop(sender);
        let seconds = show_progress(&plan, &intervals, progress);
        let reports: Result<Vec<WorkerReport>, LoadError> = threads
            .into_iter()
            .map(|thread| {
                thread.join().map_err(|_| LoadError::WorkerPanicked)?.map_err(LoadError::Worker)
            })
            .collect();
        (reports, seconds)
    });
    let cpu = cpu_time().saturating_sub(cpu_before);
    Ok(Outcome::new(&plan, reports?, seconds, cpu))
}

/// Returns the CPU time that this process has used.
fn cpu_time() -> Duration {
    let time = rustix::time::clock_gettime(rustix::time::ClockId::ProcessCPUTime);
    Duration::new(time.tv_sec.unsigned_abs(), time.tv_nsec.unsigned_abs() as u32)
}

/// Merges the threads' intervals, shows each complete second, and returns them all.
fn show_progress(
    plan: &Plan,
    intervals: &Receiver<Interval>,
    progress: &Progress,
) -> Vec<outcome::Second> {
    if !plan.warmup.is_zero() {
        progress.note(&format!("warming up for {}", report::duration(plan.warmup)));
    }
    let warmup_seconds = plan.warmup.as_secs_f64().ceil() as u64;
    let mut open: BTreeMap<u64, (u32, stats::Stats)> = BTreeMap::new();
    let mut seconds = Vec::new();
    for Interval { number: second, stats } in intervals {
        let (heard, sum) = open.entry(second).or_insert_with(|| (0, stats::Stats::new()));
        *heard += 1;
        sum.add(&stats);
        if *heard < plan.threads {
            continue;
        }
        let Some((_, sum)) = open.remove(&second) else { continue };
        let latency = LatencySummary::from(&sum.service);
        let errors = sum.errors_total();
        let mut line = format!(
            "{:>9}/s  p50 {:>8}  p99 {:>8}  max {:>8}",
            grouped(sum.ok),
            micros(latency.p50_us),
            micros(latency.p99_us),
            micros(latency.max_us),
        );
        if errors > 0 {
            line.push_str(&format!("  errors {}", grouped(errors)));
        }
        progress.step(warmup_seconds + second, &line);
        seconds.push(outcome::Second {
            second,
            ok: sum.ok,
            errors,
            p50_us: latency.p50_us,
            p99_us: latency.p99_us,
            max_us: latency.max_us,
        });
    }
    seconds
}
