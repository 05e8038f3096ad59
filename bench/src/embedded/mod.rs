//! `coracle-bench embedded`: measures commits on an in-process cluster through the embedding API,
//! without RESP, and compares them with the limits of the machine.
//!
//! The cluster and the load run in one process, so `--flamegraph FILE` shows both. With
//! `--via client`, the load comes from a child process, which the flame graph omits.

pub mod baseline;
pub mod cluster;
pub mod drive;
pub mod error;
mod failure;
mod floor;
mod machine;
pub mod meter;
mod outcome;
mod produce;
pub mod remote;

use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::{Args, ValueEnum};
use coracle::{BATCH_BYTES_MAX, BATCH_COMMANDS_MAX, PAYLOAD_BYTES_MAX};
use serde::Serialize;

use crate::flame::Profile;
use crate::page;
use crate::report::{Progress, grouped, write_json};
use crate::scratch::scratch;
use baseline::Baseline;
use cluster::{Batches, Cluster, fill_batch};
use drive::{Demand, drive};
use error::RunError;
use machine::{SEQUENCE_BYTES, Tally};
use meter::{Driven, Rate};
use outcome::Outcome;

/// Warm-up time for measuring the floor, the minimum cost of a durable commit on this machine.
const FLOOR_WARMUP: Duration = Duration::from_millis(500);
/// Maximum length of the floor measurement, which otherwise runs as long as the cluster
/// measurement.
const FLOOR_DURATION_MAX: Duration = Duration::from_secs(5);
/// Maximum number of proposals in flight. More would be refused as overloaded.
const IN_FLIGHT_MAX: i64 = 64 << 10;
/// The largest command that a producer accepts. The rest of an entry is reserved for the session
/// header.
const PRODUCER_COMMAND_BYTES_MAX: usize = PAYLOAD_BYTES_MAX - 32;

/// Options of `coracle-bench embedded`.
#[derive(Args, Clone, Debug)]
pub struct EmbeddedArgs {
    /// Number of nodes, all in this process
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u16).range(1..=9))]
    nodes: u16,
    /// Cores per node
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u16).range(1..=10))]
    cores: u16,
    /// Number of shards; proposals are spread round-robin
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=16_384))]
    shards: u32,
    /// Size of each command in bytes
    #[arg(long, default_value_t = 256, value_parser = parse_bytes)]
    value_bytes: usize,
    /// Commands in flight at the same time
    #[arg(long, default_value_t = 512, value_parser = clap::value_parser!(u32).range(1..=IN_FLIGHT_MAX))]
    in_flight: u32,
    /// Propose batches of N commands instead of single commands; N must divide --in-flight
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=BATCH_COMMANDS_MAX as i64))]
    batch: Option<u32>,
    /// Where the load comes from
    #[arg(long, value_enum, default_value_t = Via::Handle)]
    via: Via,
    /// Do not measure the floor, the minimum cost of a durable commit on this machine
    #[arg(long)]
    no_floor: bool,
    /// Seconds to measure
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u32).range(1..=86_400))]
    seconds: u32,
    /// Seconds of warm-up before the measurement
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(0..=3_600))]
    warmup: u32,
    /// Parent of the nodes' temporary data directory; choose one on the disk to measure
    #[arg(long, default_value = ".")]
    dir: PathBuf,
    /// Write a flame graph (SVG) of the whole process to this file
    #[arg(long, value_name = "FILE")]
    flamegraph: Option<PathBuf>,
    /// Also write the results to this file
    #[arg(long, value_name = "FILE")]
    json: Option<PathBuf>,
}

/// The API through which commands are proposed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, ValueEnum)]
#[serde(rename_all = "lowercase")]
enum Via {
    /// The handles of the nodes, in this process
    Handle,
    /// A client in another process: one producer per shard, or batches with --batch
    Client,
}

impl EmbeddedArgs {
    fn uses_producers(&self) -> bool {
        self.via == Via::Client && self.batch.is_none()
    }

    /// Rejects incompatible options.
    fn check(&self) -> Result<(), String> {
        let Self { in_flight, value_bytes, shards, .. } = *self;
        if self.uses_producers() && value_bytes < SEQUENCE_BYTES {
            return Err(format!(
                "a producer's commands carry a sequence number: use --value-bytes {SEQUENCE_BYTES} or more"
            ));
        }
        if self.uses_producers() && value_bytes > PRODUCER_COMMAND_BYTES_MAX {
            return Err(format!(
                "a producer's commands carry a session header: use --value-bytes \
                 {PRODUCER_COMMAND_BYTES_MAX} or less"
            ));
        }
        if self.uses_producers() && in_flight < shards {
            return Err(format!(
                "each shard has its own producer: use --in-flight {shards} or more"
            ));
        }
        let Some(batch) = self.batch else { return Ok(()) };
        let most = BATCH_BYTES_MAX / fill_batch(1, &vec![0; value_bytes]).bytes();
        if batch as usize > most {
            Err(format!(
                "--batch {batch} is too large: a batch holds {BATCH_BYTES_MAX} bytes, which is at most {most} \
                 commands of {value_bytes} bytes"
            ))
        } else if !in_flight.is_multiple_of(batch) {
            let next = in_flight.next_multiple_of(batch);
            let fitting = if i64::from(next) <= IN_FLIGHT_MAX { next } else { next - batch };
            Err(format!(
                "--in-flight {in_flight} counts commands, so it must be a multiple of --batch {batch}: \
                 try --in-flight {fitting}"
            ))
        } else {
            Ok(())
        }
    }

    fn demand(&self) -> Demand {
        Demand {
            shards: self.shards,
            value_bytes: self.value_bytes,
            in_flight: self.in_flight as usize,
            warmup: Duration::from_secs(self.warmup.into()),
            duration: Duration::from_secs(self.seconds.into()),
        }
    }
}

fn parse_bytes(text: &str) -> Result<usize, String> {
    let max = PAYLOAD_BYTES_MAX;
    match text.parse::<usize>() {
        Ok(bytes) if bytes <= max => Ok(bytes),
        _ => Err(format!("expected a number of bytes from 0 to {max}")),
    }
}

/// Runs the command: measures, prints the table, writes the JSON.
///
/// # Errors
/// [`RunError`].
pub fn run(args: &EmbeddedArgs) -> Result<(), RunError> {
    args.check().map_err(RunError::Options)?;
    let dir = scratch(&args.dir)?;
    let progress = Progress::new("embedded", u64::from(args.seconds));
    progress.note("measuring the disk and the loopback interface");
    let mut raw = Baseline::measure(dir.path())?;
    let (driven, tallies) = run_cluster(args, dir.path(), &progress)?;
    raw.add(&Baseline::measure(dir.path())?);
    let floor = if args.no_floor { None } else { run_floor(args, dir.path(), &progress) };
    drop(progress);
    let outcome = Outcome::new(args, &driven, tallies.as_deref(), &raw, floor);
    page::distribution(page::DISTRIBUTION, "commit", &driven.latency);
    outcome.print();
    write_json(args.json.as_deref(), &outcome)?;
    Ok(outcome.check()?)
}

/// Starts the cluster, runs the load against it and stops it. Also returns the command counts of
/// each shard.
fn run_cluster(
    args: &EmbeddedArgs,
    dir: &Path,
    progress: &Progress,
) -> Result<(Driven, Option<Vec<Tally>>), RunError> {
    progress.note("starting the cluster");
    let cluster = if args.uses_producers() {
        Cluster::start_ordered(dir, args.nodes, args.cores, args.shards)
    } else {
        Cluster::start(dir, args.nodes, args.cores, args.shards, |_| {})
    };
    let cluster = cluster.map_err(RunError::Start)?;
    let profile = args.flamegraph.as_deref().map(Profile::start).transpose()?;
    let driven = load(args, &cluster, |second, commits| {
        page::rate("commits", second, commits);
        progress.step(second, &format!("{:>9} commits/s", grouped(commits)));
    });
    let written = profile.map_or(Ok(()), Profile::write);
    let tallies = driven.is_ok().then(|| cluster.tallies(args.shards)).flatten();
    cluster.stop();
    written?;
    Ok((driven?, tallies))
}

fn load(
    args: &EmbeddedArgs,
    cluster: &Cluster,
    each_second: impl FnMut(u64, u64),
) -> Result<Driven, RunError> {
    let demand = args.demand();
    if args.via == Via::Client {
        let job =
            remote::Job { addresses: cluster.addresses().to_vec(), demand, batch: args.batch };
        return remote::run_in_child(&job, each_second).map_err(RunError::Client);
    }
    Ok(match args.batch {
        Some(batch) => drive(&Batches { cluster, commands: batch as usize }, demand, each_second)?,
        None => drive(cluster, demand, each_second)?,
    })
}

/// Measures the floor. On failure, prints the reason and returns `None`.
fn run_floor(args: &EmbeddedArgs, dir: &Path, progress: &Progress) -> Option<Rate> {
    progress.note("measuring the floor");
    let Demand { value_bytes, in_flight, warmup, duration, .. } = args.demand();
    let (warmup, duration) = (warmup.min(FLOOR_WARMUP), duration.min(FLOOR_DURATION_MAX));
    let load = floor::Load { nodes: args.nodes.into(), value_bytes, in_flight, warmup, duration };
    let skip = |error: &_| progress.note(&format!("skipping the floor: {error}"));
    floor::measure(dir, load).inspect_err(skip).ok()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::fs::File;

    use super::*;
    use crate::testing::parse;

    fn arguments(dir: &Path, options: &str) -> EmbeddedArgs {
        let dir = dir.to_str().unwrap();
        let start = ["embedded", "--dir", dir].into_iter();
        parse(start.chain(options.split_whitespace()))
    }

    #[test]
    fn a_real_cluster_commits_and_applies_all_that_it_acknowledges() {
        let _alone = crate::flame::ALONE.lock();
        let dir = tempfile::tempdir().unwrap();
        let (json, svg) = (dir.path().join("out.json"), dir.path().join("out.svg"));
        let options = "--shards 3 --in-flight 20 --batch 5 --seconds 1 --warmup 0 --no-floor";
        let mut args = arguments(dir.path(), options);
        args.json = Some(json.clone());
        args.flamegraph = Some(svg.clone());
        run(&args).unwrap();
        let found: serde_json::Value = serde_json::from_reader(File::open(&json).unwrap()).unwrap();
        assert!(found["committed"].as_u64().unwrap() > 0, "{found}");
        let applied = found["applied"].as_u64();
        assert!(applied >= found["committed_ever"].as_u64(), "{found}");
        assert!(found["cpu_us_per_commit"].as_f64().unwrap() > 0.0, "{found}");
        assert_eq!(found["committed"].as_u64().unwrap() % 5, 0, "{found}");
        assert!(found["raw"]["commit_bound_us"].as_f64().unwrap() > 0.0, "{found}");
        assert!(std::fs::read_to_string(&svg).unwrap().contains("<title>coracle_engine::"));
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 2, "only the results are left");
    }

    #[test]
    fn options_that_do_not_fit_are_refused() {
        let check = |options| arguments(Path::new("."), options).check();
        assert_eq!(check("--batch 1023 --in-flight 1023 --value-bytes 4096"), Ok(()));
        for (options, advice) in [
            ("--batch 1024 --in-flight 1024 --value-bytes 4096", "at most 1023 commands"),
            ("--via client --value-bytes 7", "use --value-bytes 8"),
            ("--via client --shards 1000", "use --in-flight 1000"),
            ("--batch 2048", "try --in-flight 2048"),
            ("--batch 300 --in-flight 1000", "try --in-flight 1200"),
            ("--batch 1000 --in-flight 65536", "try --in-flight 65000"),
        ] {
            let error = check(options).unwrap_err();
            assert!(error.contains(advice), "{error}");
        }
    }

    #[test]
    fn commands_that_are_too_large_for_a_producer_are_refused() {
        let check = |via: &str, bytes: usize| {
            arguments(Path::new("."), &format!("--via {via} --value-bytes {bytes}")).check()
        };
        assert_eq!(check("handle", PAYLOAD_BYTES_MAX), Ok(()));
        assert_eq!(check("client", PRODUCER_COMMAND_BYTES_MAX), Ok(()));
        let error = check("client", PRODUCER_COMMAND_BYTES_MAX + 1).unwrap_err();
        assert!(error.contains(&format!("{PRODUCER_COMMAND_BYTES_MAX} or less")), "{error}");
    }

    #[test]
    fn an_unusable_directory_is_named() {
        let error = run(&arguments(Path::new("/no/such/place"), "")).unwrap_err().to_string();
        assert!(error.contains("/no/such/place") && error.contains("--dir"), "{error}");
    }
}
