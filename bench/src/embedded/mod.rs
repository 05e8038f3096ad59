//! `coracle-bench embedded`: measures commits through the embedding API, without RESP, and compares
//! them with the limits of the machine.
//!
//! By default, the cluster and the load run in one process, so `--flamegraph FILE` shows both. With
//! `--via client` or `--processes`, the nodes run in child processes, and the flame graph omits the
//! load. The [harness](crate::harness) runs the load; this module adds the state machine, the check
//! of the applied commands, and the baselines.

pub mod baseline;
pub mod cluster;
pub mod counter;
pub mod error;
mod floor;
mod machine;
mod outcome;
mod produce;
pub mod remote;
mod tallies;

use std::path::Path;
use std::time::Duration;

use clap::{Args, Subcommand, ValueEnum};
use coracle::shards::Kind;
use coracle::{BATCH_BYTES_MAX, Batch, Node, PAYLOAD_BYTES_MAX};
use serde::Serialize;

use crate::harness::cluster::app_of;
use crate::harness::drive::{Cores, Demand, Plan, drive_with_marks};
use crate::harness::error::HarnessError;
use crate::harness::measure::{OnMark, measure};
use crate::harness::meter::{Driven, Rate};
use crate::harness::options::RunArgs;
use crate::harness::results::Results;
use crate::harness::sender::Load;
use crate::harness::serve::{self, ServeArgs};
use crate::harness::site::Site;
use crate::harness::workload::plain_prefix;
use crate::scratch::scratch;
use crate::{frame, interrupt};
use baseline::Baseline;
use error::RunError;
use machine::{FILLER, SEQUENCE_BYTES};
use outcome::{Mismatch, Outcome};
use produce::produce;
use tallies::Growth;

/// Warm-up time for measuring the floor, the minimum cost of a durable commit on this machine.
const FLOOR_WARMUP: Duration = Duration::from_millis(500);
/// Maximum length of the floor measurement, which otherwise runs as long as the cluster
/// measurement.
const FLOOR_DURATION_MAX: Duration = Duration::from_secs(5);
/// The largest command that a producer accepts. The rest of an entry is reserved for the session
/// header.
const PRODUCER_COMMAND_BYTES_MAX: usize = PAYLOAD_BYTES_MAX - 32;
/// The kind of the created shards.
const KIND: &str = "reader";

/// Options of `coracle-bench embedded`.
#[derive(Args, Clone, Debug)]
#[command(args_conflicts_with_subcommands = true, mut_args = |arg| arg.global(false))]
pub struct EmbeddedArgs {
    #[command(subcommand)]
    command: Option<Command>,
    /// Size of each command in bytes
    #[arg(long, default_value_t = 256, value_parser = parse_bytes)]
    value_bytes: usize,
    /// Where the load comes from; --processes and --addr always use a client
    #[arg(long, value_enum, default_value_t = Via::Handle)]
    #[arg(conflicts_with_all = ["processes", "addr"])]
    via: Via,
    /// Load shards that are created at run time instead of fixed ones
    #[arg(long, conflicts_with_all = ["processes", "addr"], help_heading = "Cluster")]
    created: bool,
    /// Do not measure the floor, the minimum cost of a durable commit on this machine
    #[arg(long)]
    no_floor: bool,
    #[command(flatten)]
    run: Box<RunArgs>,
}

#[derive(Clone, Debug, Subcommand)]
enum Command {
    /// Run one node with the state machine of this benchmark, to be loaded with --addr
    Serve(ServeArgs),
}

/// The API through which commands are proposed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, ValueEnum)]
#[serde(rename_all = "lowercase")]
enum Via {
    /// The handles of the nodes, in this process
    Handle,
    /// A client in another process: one producer per shard, or batches with --batch
    Client,
    /// The shard handles of a typed counter, in this process; --value-bytes applies only to the floor
    Typed,
    /// A task on each core, which proposes to the shards of that core; needs --nodes 1
    Cores,
}

impl EmbeddedArgs {
    fn via(&self) -> Via {
        if self.run.processes || !self.run.addr.is_empty() { Via::Client } else { self.via }
    }

    fn uses_producers(&self) -> bool {
        self.via() == Via::Client && self.run.batch.is_none()
    }

    /// Rejects incompatible options.
    fn check(&self) -> Result<(), String> {
        let value_bytes = self.value_bytes;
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
        if self.via() == Via::Typed && self.run.batch.is_some() {
            return Err("typed calls are batched automatically: omit --batch".to_owned());
        }
        if self.via() == Via::Cores {
            self.check_cores()?;
        }
        if self.created && matches!(self.via(), Via::Client | Via::Typed) {
            return Err("--created cannot be combined with --via client or --via typed".to_owned());
        }
        self.check_shards(self.run.shards)?;
        let most = BATCH_BYTES_MAX / fill_batch(1, &vec![0; value_bytes]).bytes();
        if let Some(batch) = self.run.batch.filter(|&batch| batch as usize > most) {
            return Err(format!(
                "--batch {batch} is too large: a batch holds {BATCH_BYTES_MAX} bytes, which is at \
                 most {most} commands of {value_bytes} bytes"
            ));
        }
        self.run.check()
    }

    fn check_cores(&self) -> Result<(), String> {
        let RunArgs { nodes, cores, in_flight, batch, .. } = *self.run;
        if nodes > 1 {
            Err("a core can propose only to the shards that it leads: use --nodes 1".to_owned())
        } else if batch.is_some() {
            Err("--via cores sends single proposals: omit --batch".to_owned())
        } else if in_flight < cores.into() {
            Err(format!("each core has its own load: use --in-flight {cores} or more"))
        } else {
            Ok(())
        }
    }

    fn check_shards(&self, shards: u32) -> Result<(), String> {
        if self.uses_producers() && self.run.in_flight < shards {
            return Err(format!(
                "each shard has its own producer: use --in-flight {shards} or more"
            ));
        }
        Ok(())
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
    if let Some(Command::Serve(args)) = &args.command {
        return Ok(serve::run(args, &app_of(machine::ordered))?);
    }
    args.check().map_err(HarnessError::Options)?;
    args.run.check_outputs()?;
    match measure_and_report(args) {
        Err(RunError::Harness(HarnessError::Interrupted)) => Ok(()),
        result => result,
    }
}

fn measure_and_report(args: &EmbeddedArgs) -> Result<(), RunError> {
    let scratch = args.run.addr.is_empty().then(|| scratch(&args.run.dir)).transpose()?;
    let dir = scratch.as_ref().map(|dir| dir.path());
    let mut raw = dir.map(measure_baseline).transpose()?.flatten();
    let cores = (args.via() == Via::Cores).then(|| Cores::new(args.run.cores));
    let site = start(args, dir, cores.as_ref())?;
    let measured = measure_site(args, &site, cores.as_ref());
    let stopped = site.stop();
    let Ok((results, growth)) = measured else { return Ok(stopped.and(measured.map(drop))?) };
    let dir = dir.filter(|_| !interrupt::is_requested());
    let mut second_baseline = Ok(());
    if let Some((raw, dir)) = raw.as_mut().zip(dir) {
        second_baseline =
            measure_baseline(dir).map(|after| after.iter().for_each(|it| raw.add(it)));
    }
    // The floor is a closed loop, so it says nothing about a run at a given rate.
    let wants_floor = !args.no_floor && args.run.rate.is_none() && !args.run.sweep.is_on();
    let dir = dir.filter(|_| wants_floor && !interrupt::is_requested());
    let floor = dir.and_then(|dir| run_floor(args, dir));
    let mut outcome = Outcome::new(args, results, growth, raw.as_ref(), floor);
    outcome.print();
    frame::record(&outcome);
    stopped?;
    outcome.results.error.take().map_or(Ok(()), Err)?;
    let counts = outcome.check();
    // Failed commands explain why a cluster does not report its tallies.
    if matches!(counts, Ok(()) | Err(Mismatch::Unchecked)) {
        outcome.results.check()?;
    }
    counts?;
    second_baseline
}

fn measure_baseline(dir: &Path) -> Result<Option<Baseline>, RunError> {
    eprintln!("measuring the disk and the loopback interface");
    Ok(Baseline::measure(dir)?)
}

/// Starts a cluster in `dir`, or connects to the remote one.
fn start(
    args: &EmbeddedArgs,
    dir: Option<&Path>,
    cores: Option<&Cores>,
) -> Result<Site, HarnessError> {
    let Some(dir) = dir else { return Site::remote(&args.run) };
    interrupt::check().map_err(|_| HarnessError::Interrupted)?;
    eprintln!("starting the cluster");
    match args.via() {
        Via::Handle | Via::Cores => {
            Site::build(&args.run, dir, args.created.then_some(KIND), |node| {
                let mut builder = Node::builder(node, machine::plain);
                if args.created {
                    builder =
                        builder.kind(KIND, Kind::in_memory(|shard, _| Ok(machine::plain(shard))));
                }
                match cores {
                    Some(cores) => cores.attach(builder),
                    None => builder,
                }
            })
        }
        Via::Typed => Site::in_process(&args.run, dir, &counter::app),
        Via::Client => Site::children(&args.run, dir, remote::subcommand(args.uses_producers())),
    }
}

/// Runs the load. Also returns how the tallies have changed, if all shards report theirs.
fn measure_site(
    args: &EmbeddedArgs,
    site: &Site,
    cores: Option<&Cores>,
) -> Result<(Results, Option<Growth>), HarnessError> {
    args.check_shards(site.shards()).map_err(HarnessError::Options)?;
    let before = match site {
        Site::Remote(_) => tallies::read(site)?,
        Site::InProcess(_) | Site::Children(..) => Vec::new(),
    };
    let results = measure(&args.run, site, |plan, mark| load(args, site, cores, plan, mark))?;
    if args.via() == Via::Typed {
        return Ok((results, counter::growth(&args.run, site)));
    }
    let after = tallies::read(site);
    Ok((results, after.ok().map(|after| Growth::between(&before, &after))))
}

fn load(
    args: &EmbeddedArgs,
    site: &Site,
    cores: Option<&Cores>,
    mut plan: Plan,
    mark: OnMark<'_>,
) -> Result<Driven, HarnessError> {
    plan.demand.value_bytes = args.value_bytes;
    if args.via() == Via::Typed {
        let counters = counter::open(&args.run, site)?;
        return Load { site, plan, mark, commands: 1 }.drive_handles(&counters, |it| it.write(&1));
    }
    let Some(commands) = args.run.batch else {
        return Ok(match site {
            Site::InProcess(cluster) => match cores {
                Some(cores) => cores.drive(cluster, plan, mark)?,
                None => drive_with_marks(cluster, plan, mark)?,
            },
            Site::Children(_, client) | Site::Remote(client) => {
                produce(client, plan, &tallies::read(site)?, mark)?
            }
        });
    };
    let load = Load { site, plan, mark, commands: commands.into() };
    let mut command = vec![FILLER; args.value_bytes];
    match site {
        Site::InProcess(cluster) => load.drive(|node, shard, count| {
            cluster.handles()[node].propose_batch(shard, fill_batch(count, &command))
        }),
        Site::Children(_, client) | Site::Remote(client) => {
            command.splice(..0, plain_prefix(site.has_sessions()?));
            load.drive(|_, shard, count| client.propose_batch(shard, fill_batch(count, &command)))
        }
    }
}

/// Fills a batch with `commands` copies of `payload`, one by one as an application would.
fn fill_batch(commands: usize, payload: &[u8]) -> Batch {
    let mut batch = Batch::with_capacity(commands, commands * payload.len());
    for _ in 0..commands {
        batch.push(payload);
    }
    batch
}

/// Measures the floor. Returns `None` after an interrupt, or after it has printed an error.
fn run_floor(args: &EmbeddedArgs, dir: &Path) -> Option<Rate> {
    eprintln!("measuring the floor");
    let Demand { in_flight, warmup, duration, .. } = args.run.plan(1).demand;
    let (warmup, duration) = (warmup.min(FLOOR_WARMUP), duration.min(FLOOR_DURATION_MAX));
    let (nodes, value_bytes) = (args.run.nodes.into(), args.value_bytes);
    let load = floor::Load { nodes, value_bytes, in_flight, warmup, duration };
    let skip = |error: &_| eprintln!("skipping the floor: {error}");
    floor::measure(dir, load).inspect_err(skip).ok().filter(|_| !interrupt::is_requested())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;
    use crate::testing::parse;

    fn arguments(dir: &Path, options: &str) -> EmbeddedArgs {
        let dir = dir.to_str().unwrap();
        let start = ["embedded", "--dir", dir].into_iter();
        parse(start.chain(options.split_whitespace()))
    }

    #[test]
    fn a_real_cluster_commits_and_applies_all_that_it_acknowledges() {
        let dir = tempfile::tempdir().unwrap();
        let options =
            "--nodes 1 --shards 3 --rate 100 --in-flight 20 --batch 5 --seconds 3 --warmup 0";
        let args = arguments(dir.path(), options);
        run(&args).unwrap();
        let found = frame::recorded();
        assert!(found["committed"] != 0 && found["failed"] == 0, "{found}");
        let seconds = found["progress"].as_array().unwrap().iter();
        let progress: u64 = seconds.map(|second| second["ok"].as_u64().unwrap()).sum();
        assert_eq!(progress, found["committed"], "{found}");
        assert_eq!(found["applied"], found["committed_ever"], "{found}");
        assert!(found["cpu_us_per_commit"].as_f64() > Some(0.0), "{found}");
        assert_eq!(found["committed"].as_u64().unwrap() % 5, 0, "{found}");
        assert!(found["raw"]["commit_bound_us"].as_f64().unwrap() > 0.0, "{found}");
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0, "the data is removed");
    }

    /// Runs a brief load, checks that all commands were applied, and returns the JSON.
    fn run_briefly(options: &str) -> serde_json::Value {
        let dir = tempfile::tempdir().unwrap();
        let args = arguments(dir.path(), &format!("{options} --seconds 2 --warmup 0 --no-floor"));
        // A slow machine may commit nothing in the measured time.
        let result = run(&args);
        let is_slow = matches!(result, Err(RunError::Harness(HarnessError::NothingMeasured)));
        assert!(result.is_ok() || is_slow, "{result:?}");
        let found = frame::recorded();
        assert_eq!(found["applied"], found["committed_ever"], "{found}");
        // Each shard commits a probe before the load begins.
        assert!(found["applied"].as_u64() > found["shards"].as_u64(), "{found}");
        found
    }

    #[test]
    fn created_shards_take_the_load() {
        let found = run_briefly("--created --nodes 1 --shards 3 --in-flight 6");
        assert!(found["created"] == true && found["shards"] == 3, "{found}");
    }

    #[test]
    fn the_loads_of_all_cores_are_added_up() {
        for shards in ["--shards 3", "--shards 3 --created --rate 200"] {
            let found =
                run_briefly(&format!("--via cores --nodes 1 --cores 2 --in-flight 5 {shards}"));
            let seconds = found["progress"].as_array().unwrap().iter();
            let progress: u64 = seconds.map(|second| second["ok"].as_u64().unwrap()).sum();
            assert!(found["via"] == "cores" && found["committed"] == progress, "{found}");
        }
    }

    #[test]
    fn options_that_do_not_fit_are_refused() {
        let check = |options| arguments(Path::new("."), options).check();
        assert_eq!(check("--batch 1023 --in-flight 1023 --value-bytes 4096"), Ok(()));
        for (options, advice) in [
            ("--batch 1024 --in-flight 1024 --value-bytes 4096", "at most 1023 commands"),
            ("--via client --value-bytes 7", "use --value-bytes 8"),
            ("--via client --shards 1000", "use --in-flight 1000"),
            ("--via typed --created", "--created cannot"),
            ("--via cores", "use --nodes 1"),
            ("--via cores --nodes 1 --batch 2", "omit --batch"),
            ("--via cores --nodes 1 --cores 16 --in-flight 8", "use --in-flight 16"),
            ("--cores 11", "need --nodes 1"),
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
    fn output_paths_are_checked_before_anything_else_is_done() {
        let args = arguments(Path::new("/no/such/place"), "--hdr-log /no/such/file");
        let error = run(&args).unwrap_err().to_string();
        assert!(error.contains("/no/such/file"), "{error}");
    }

    #[test]
    fn an_unusable_directory_is_named() {
        let error = run(&arguments(Path::new("/no/such/place"), "")).unwrap_err().to_string();
        assert!(error.contains("/no/such/place") && error.contains("--dir"), "{error}");
    }
}
