//! `coracle-bench embedded`: measures commits through the embedding API, without RESP, and compares
//! them with the limits of the machine.
//!
//! The [harness](coracle_bench::harness) runs the load; this module adds the state machine,
//! the check of the applied commands, and the baselines.

pub(crate) mod baseline;
mod cores;
pub(crate) mod counter;
mod floor;
pub(crate) mod machine;
mod outcome;
mod produce;
pub mod remote;
mod tallies;

use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use clap::{Args, Subcommand, ValueEnum};
use coracle::limits::{BATCH_BYTES_MAX, PAYLOAD_BYTES_MAX};
use coracle::{Batch, Node};
use serde::Serialize;

use self::baseline::Baseline;
use self::cores::Cores;
use self::machine::{FILLER, KIND, SEQUENCE_BYTES};
pub use self::outcome::check_counts;
use coracle_bench::driver::{self, Plan, calls};
use coracle_bench::frame::{self, Fallible};
use coracle_bench::harness::measure::{self, Rate, measure};
use coracle_bench::harness::options::RunArgs;
use coracle_bench::harness::serve::{self, ServeArgs};
use coracle_bench::harness::site::Site;
use coracle_bench::harness::workload::{
    encoded_bytes, measure_batches, measure_handles, plain_prefix,
};
use coracle_bench::interrupt;

use self::outcome::{Mismatch, Outcome};
use self::produce::produce;
use self::tallies::Growth;

/// Warm-up time for measuring the floor, the minimum cost of a durable commit on this machine.
const FLOOR_WARMUP: Duration = Duration::from_millis(500);
/// Maximum length of the floor measurement, which otherwise runs as long as the cluster
/// measurement.
const FLOOR_DURATION_MAX: Duration = Duration::from_secs(5);
/// The largest command that a producer accepts. The rest of an entry is reserved for the session
/// header.
const PRODUCER_COMMAND_BYTES_MAX: usize = PAYLOAD_BYTES_MAX - 32;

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
    /// The shard handles of a typed counter, in this process; ignores --value-bytes
    Typed,
    /// A task on each core, which proposes to the shards of that core; needs --nodes 1
    Cores,
}

impl EmbeddedArgs {
    fn via(&self) -> Via {
        if self.run.processes || !self.run.addr.is_empty() { Via::Client } else { self.via }
    }

    /// Returns the size of the commands that the load sends.
    fn value_bytes(&self) -> usize {
        if self.via() == Via::Typed { encoded_bytes(&counter::INCREMENT) } else { self.value_bytes }
    }

    fn uses_producers(&self) -> bool {
        self.via() == Via::Client && self.run.batch.is_none()
    }

    /// Rejects incompatible options.
    fn check(&self) -> Result<(), String> {
        let value_bytes = self.value_bytes();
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
        if self.via() != Via::Typed && self.run.read_percent > 0 {
            return Err("--read-percent needs --via typed".to_owned());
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
        Ok(())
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
pub fn run(args: &EmbeddedArgs) -> Fallible {
    if let Some(Command::Serve(args)) = &args.command {
        return serve::run(args, &machine::ordered);
    }
    args.check()?;
    let scratch = args.run.begin()?;
    let dir = scratch.as_ref().map(|dir| dir.path());
    let mut raw = dir.map(measure_baseline).transpose()?.flatten();
    let cores = (args.via() == Via::Cores).then(|| Cores::new(args.run.cores));
    let site = start(args, dir, cores.as_ref())?;
    let measured = measure_site(args, &site, cores.as_ref());
    let stopped = site.stop();
    let Ok((results, growth)) = measured else { return stopped.and(measured.map(drop)) };
    let dir = dir.filter(|_| !interrupt::is_requested());
    let mut second_baseline = Ok(());
    if let Some((raw, dir)) = raw.as_mut().zip(dir) {
        second_baseline =
            measure_baseline(dir).map(|after| after.iter().for_each(|it| raw.add(it)));
    }
    // The floor is a closed loop of writes, so it says nothing about other loads.
    let is_closed_loop = args.run.pace.rate.is_none() && !args.run.driver.sweep.is_on();
    let wants_floor = !args.no_floor && is_closed_loop && args.run.read_percent == 0;
    let dir = dir.filter(|_| wants_floor && !interrupt::is_requested());
    let floor = dir.and_then(|dir| run_floor(args, dir));
    let outcome = Outcome::new(args, results, growth, raw.as_ref(), floor);
    outcome.print();
    frame::record(&outcome);
    stopped?;
    let counts = outcome.check();
    // Failed commands explain why a cluster does not report its tallies.
    if matches!(counts, Ok(()) | Err(Mismatch::Unchecked)) {
        outcome.common.results.check_no_failures()?;
    }
    counts?;
    second_baseline
}

fn measure_baseline(dir: &Path) -> Fallible<Option<Baseline>> {
    eprintln!("measuring the disk and the loopback interface");
    Ok(Baseline::measure(dir)?)
}

/// Starts a cluster in `dir`, or connects to the remote one.
fn start(args: &EmbeddedArgs, dir: Option<&Path>, cores: Option<&Cores>) -> Fallible<Site> {
    let Some(dir) = dir else { return Site::remote(&args.run) };
    interrupt::check()?;
    eprintln!("starting the cluster");
    match args.via() {
        Via::Handle | Via::Cores => {
            Site::build(&args.run, dir, args.created.then_some(KIND), &|node| {
                let mut app = machine::plain(node.shards);
                if args.created {
                    app = app.kind(KIND, machine::plain_kind());
                }
                let builder = Node::for_app(node, &app);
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
) -> Fallible<(measure::Outcome, Option<Growth>)> {
    args.check_shards(site.shards())?;
    if args.via() == Via::Typed {
        let counters = counter::open(&args.run, site)?;
        let outcome = measure_handles(&args.run, site, &counters, |it, kind, _| match kind {
            driver::Kind::Write => it.write(&counter::INCREMENT),
            driver::Kind::Read => it.read(&()),
        })?;
        return Ok((outcome, counter::growth(&args.run, site)));
    }
    let before = match site {
        Site::Remote(_) => tallies::read(site)?,
        Site::InProcess(_) | Site::Children(..) => Vec::new(),
    };
    // A static command has no reference count that threads would share.
    let (command, shape) = (&*vec![FILLER; args.value_bytes()].leak(), &site.shape());
    let outcome = if args.run.batch.is_some() {
        let command = [&plain_prefix(site.has_sessions()?), command].concat();
        measure_batches(&args.run, site, |it| fill_batch(it.commands, &command))
    } else {
        measure(&args.run, site, &shape.shards, &mut |plan, mark| match (site, cores) {
            (Site::InProcess(cluster), Some(cores)) => cores.load(cluster, command, plan, mark),
            (Site::InProcess(cluster), None) => calls::run(shape, plan, mark, |it| {
                cluster.handles()[it.node].propose(it.shard, Bytes::from_static(command))
            }),
            (Site::Children(_, client) | Site::Remote(client), _) => {
                produce(client, command, &tallies::read(site)?, plan, mark)
            }
        })
    };
    Ok((outcome?, tallies::read(site).ok().map(|after| Growth::between(&before, &after))))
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
    let (Plan { warmup, duration, .. }, in_flight) = (args.run.plan(), args.run.in_flight as usize);
    let (warmup, duration) = (warmup.min(FLOOR_WARMUP), duration.min(FLOOR_DURATION_MAX));
    let (nodes, value_bytes) = (args.run.nodes.into(), args.value_bytes());
    let load = floor::Load { nodes, value_bytes, in_flight, warmup, duration };
    let skip = |error: &_| eprintln!("skipping the floor: {error}");
    floor::measure(dir, load).inspect_err(skip).ok().filter(|_| !interrupt::is_requested())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use coracle_bench::testing::{parse, run_to_json};

    use super::*;

    fn arguments(dir: &Path, options: &str) -> EmbeddedArgs {
        let dir = dir.to_str().unwrap();
        let start = ["embedded", "--dir", dir].into_iter();
        parse(start.chain(options.split_whitespace()))
    }

    #[test]
    fn every_way_to_propose_applies_all_that_it_acknowledges() {
        for (options, key, value) in [
            ("--rate 1000 --batch 5", "batch", "5"),
            ("--created", "created", "true"),
            ("--via typed --read-percent 50", "read_latency", "p99_us"),
            ("--via cores --cores 2 --created --rate 1000", "via", "cores"),
        ] {
            let load = "--nodes 1 --shards 3 --in-flight 10 --requests 40 --seconds 600 --warmup 0";
            let found = run_to_json(run, &format!("{load} --no-floor {options}"));
            assert!(found["ok"] == 40 && found[key].to_string().contains(value), "{found}");
            assert_eq!(found["value_bytes"], if found["via"] == "typed" { 2 } else { 256 });
            // Each shard commits a probe before the load begins.
            assert_eq!(found["applied"], 43 - found["reads"].as_u64().unwrap(), "{found}");
            assert!(found["cpu_us_per_commit"].as_f64() > Some(0.0), "{found}");
            assert!(found["raw"]["commit_bound_us"].as_f64() > Some(0.0), "{found}");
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
            ("--read-percent 5", "--via typed"),
            ("--cores 11", "need --nodes 1"),
            ("--batch 2048", "try --in-flight 2048"),
            ("--batch 300 --in-flight 1000", "try --in-flight 1200"),
            ("--batch 1000 --in-flight 65536", "try --in-flight 65000"),
        ] {
            let error = run(&arguments(Path::new("."), options)).unwrap_err().to_string();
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
