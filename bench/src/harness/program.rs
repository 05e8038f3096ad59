//! The command line that a library user gets for their state machine.

use std::error::Error;
use std::fmt::Debug;
use std::path::Path;
use std::process::ExitCode;

use clap::{Parser, Subcommand};
use coracle::{ShardId, StateMachine, typed};

use super::child::{self, NodesArgs};
use super::cluster::Machines;
use super::error::HarnessError;
use super::options::RunArgs;
use super::results::Results;
use super::serve::{self, ServeArgs};
use super::site::Site;
use super::workload::{Next, NotInlined, measure_raw, measure_typed};
use crate::compare::{self, CompareArgs};
use crate::page::{self, PageArgs};
use crate::report::write_json;
use crate::scratch::scratch;

/// The subcommand that child processes run.
const CHILD: &str = "child-nodes";

/// Loads a replicated state machine, and measures throughput and latency.
#[derive(Parser)]
#[command(name = "load test", args_conflicts_with_subcommands = true)]
#[command(mut_args = |arg| arg.global(false))]
struct Cli {
    #[command(subcommand)]
    command: Option<Command>,
    #[command(flatten)]
    run: RunArgs,
    #[command(flatten)]
    page: PageArgs,
}

#[derive(Subcommand)]
enum Command {
    /// Run one node of a cluster, to be loaded with --addr
    Serve(ServeArgs),
    /// Compare two JSON results, and fail on a regression
    Compare(CompareArgs),
    #[command(name = CHILD, hide = true)]
    Child(NodesArgs),
}

/// Runs a load test of a [`StateMachine`], as the command line asks. Call it from `main`, before
/// you start any thread, and return its result.
///
/// `machine` creates the state machine of each shard, as for [`coracle::Node::builder`]. `generate`
/// writes the next command into an empty buffer. If the machine is wrapped in
/// [`Sessions`](coracle::sessions::Sessions), the load test adds the framing that sessions need.
///
/// If the compiler inlines your `apply`, a flame graph counts its time as that of the caller. Mark
/// it `#[inline(never)]` to prevent this.
///
/// ```no_run
/// use coracle::bytes::{BufMut, Bytes, BytesMut};
/// use coracle::{Apply, StateMachine};
///
/// struct Length(u64);
///
/// impl StateMachine for Length {
///     fn apply(&mut self, entry: Apply<'_>, _reply: &mut BytesMut) {
///         self.0 += entry.payload.len() as u64;
///     }
///
///     fn query(&self, _request: &Bytes, reply: &mut BytesMut) {
///         reply.put_u64(self.0);
///     }
/// }
///
/// fn main() -> std::process::ExitCode {
///     coracle_bench::run(|_| Box::new(Length(0)), |next, command| command.put_u64(next.number))
/// }
/// ```
pub fn run(
    machine: impl Fn(ShardId) -> Box<dyn StateMachine> + Clone + Send + Sync + 'static,
    generate: impl FnMut(Next, &mut Vec<u8>),
) -> ExitCode {
    run_cli(Cli::parse(), machine, |args, site| measure_raw(args, site, generate))
}

/// Runs a load test of the [typed](coracle::typed) state machine `M`, as the command line asks.
/// Call it from `main`, before you start any thread, and return its result.
///
/// `generate` returns the next command. A command for which the machine returns `Err` counts as
/// committed, and the report says how many there were. The [crate documentation](crate) has an
/// example.
///
/// `--batch` is refused, because [`typed::Handle`] and [`typed::Client`] cannot propose batches.
pub fn run_typed<M: typed::Machine<Error: Debug>>(
    generate: impl FnMut(Next) -> M::Command,
) -> ExitCode {
    let cli = Cli::parse();
    if cli.run.batch.is_some() {
        let advice = "--batch does not work with a typed state machine, because coracle::typed \
                      proposes only single commands: raise --in-flight, since commands in flight \
                      share messages and disk writes, or implement StateMachine and call \
                      coracle_bench::run\n";
        clap::Error::raw(clap::error::ErrorKind::ArgumentConflict, advice).exit();
    }
    run_cli(cli, typed::machine::<NotInlined<M>>, |args, site| {
        measure_typed::<M>(args, site, generate)
    })
}

fn run_cli(
    cli: Cli,
    machines: impl Machines,
    measure: impl FnOnce(&RunArgs, &Site) -> Result<Results, HarnessError>,
) -> ExitCode {
    coracle::process::tune_process();
    let path = std::env::args_os().next().unwrap_or_default();
    let program = Path::new(&path).file_name().unwrap_or_default().display().to_string();
    page::run_command(&program, &cli.page, || -> Result<(), Box<dyn Error>> {
        match &cli.command {
            None => match load(&cli.run, machines, measure) {
                Err(HarnessError::Interrupted) => {}
                result => result?,
            },
            Some(Command::Serve(args)) => serve::run(args, machines)?,
            Some(Command::Compare(args)) => compare::run(args)?,
            Some(Command::Child(args)) => child::run(args, machines)?,
        }
        Ok(())
    })
}

/// Starts or connects to the cluster, measures it, prints the tables and writes the JSON.
fn load(
    args: &RunArgs,
    machines: impl Machines,
    measure: impl FnOnce(&RunArgs, &Site) -> Result<Results, HarnessError>,
) -> Result<(), HarnessError> {
    args.check().map_err(HarnessError::Options)?;
    args.check_outputs()?;
    let dir = args.addr.is_empty().then(|| scratch(&args.dir)).transpose()?;
    let site = match &dir {
        Some(dir) if args.processes => Site::children(args, dir.path(), &[CHILD])?,
        Some(dir) => Site::in_process(args, dir.path(), machines)?,
        None => Site::remote(args)?,
    };
    let results = measure(args, &site);
    let stopped = site.stop(args);
    let Ok(results) = results else { return stopped.and(results.map(drop)) };
    results.table("").print();
    results.latency_table().print();
    results.print_warnings();
    write_json(args.json.as_deref(), &results)?;
    let verdict = results.check();
    stopped.and(results.error.map_or(verdict, Err))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::sync::{Arc, Mutex};

    use bytes::{Bytes, BytesMut};
    use coracle::{Apply, PAYLOAD_BYTES_MAX, Sessions};

    use super::*;
    use crate::harness::drive::DriveError;
    use crate::harness::measure::measure;
    use crate::harness::meter::Driven;
    use crate::testing::parse;

    type Applied = Arc<Mutex<Vec<Bytes>>>;

    struct Recorder(Applied);

    impl StateMachine for Recorder {
        fn apply(&mut self, entry: Apply<'_>, _: &mut BytesMut) {
            self.0.lock().unwrap().push(entry.payload.clone());
        }

        fn query(&self, _: &Bytes, _: &mut BytesMut) {}
    }

    /// Starts one node whose state machine records its commands.
    fn start(dir: &Path, has_sessions: bool) -> (Site, Applied) {
        let applied = Applied::default();
        let shared = applied.clone();
        let machines = move |_| -> Box<dyn StateMachine> {
            let recorder = Recorder(shared.clone());
            if has_sessions { Box::new(Sessions::new(recorder)) } else { Box::new(recorder) }
        };
        (Site::small(dir, machines), applied)
    }

    fn arguments(options: &str) -> RunArgs {
        parse("test --nodes 1 --warmup 0".split(' ').chain(options.split(' ')))
    }

    #[test]
    fn generated_commands_arrive_unchanged_on_every_path() {
        for has_sessions in [false, true] {
            let dir = tempfile::tempdir().unwrap();
            let (local, applied) = start(dir.path(), has_sessions);
            let remote = Site::Remote(local.client().unwrap());
            for (site, options) in [
                (&local, "--in-flight 8"),
                (&local, "--batch 4"),
                (&remote, "--in-flight 8"),
                (&remote, "--batch 4"),
            ] {
                let mut args = arguments(&format!("--rate 500 --seconds 1 {options}"));
                // The run ends after one turn, which sends the first request.
                args.seconds = 0;
                let generate =
                    |next: Next, out: &mut Vec<u8>| out.extend(next.number.to_be_bytes());
                let results = measure_raw(&args, site, generate).unwrap();
                let applied = std::mem::take(&mut *applied.lock().unwrap());
                let mut numbers: Vec<_> = applied
                    .iter()
                    .map(|it| u64::from_be_bytes(it[..].try_into().unwrap()))
                    .collect();
                numbers.sort_unstable();
                numbers.dedup();
                assert!(numbers.len() > 1, "more than the probe: {options}");
                assert_eq!(numbers.len() as u64, results.committed_ever, "{options}");
            }
        }
    }

    #[test]
    fn failed_commands_fail_the_run_and_unusable_ones_prevent_it() {
        let (dir, args) = (tempfile::tempdir().unwrap(), arguments("--seconds 1 --rate 20"));
        let (site, _) = start(dir.path(), false);
        let too_large = |out: &mut Vec<u8>| out.resize(PAYLOAD_BYTES_MAX + 1, 0);
        let sometimes = |next: Next, out: &mut Vec<u8>| {
            if next.number == 15 {
                too_large(out);
            }
        };
        let error = measure_raw(&args, &site, |_, out| too_large(out)).unwrap_err().to_string();
        assert!(error.contains("shard 0 refuses the commands"), "{error}");
        // Wait for the election, so that no refused probe uses up the number.
        site.client().unwrap().propose(ShardId(0), "").wait().unwrap();
        let results = measure_raw(&args, &site, sometimes).unwrap();
        assert_eq!(results.check().unwrap_err().to_string(), "1 commands failed: too large");
        assert_eq!(
            results.latency.count, results.committed_ever,
            "with the failure, not the probe"
        );
    }

    #[test]
    fn a_sweep_keeps_its_steps_and_fails_if_the_cluster_is_gone() {
        let dir = tempfile::tempdir().unwrap();
        let args = arguments("--sweep --sweep-steps 2 --sweep-max 2");
        let (site, _) = start(dir.path(), false);
        let load = |committed_ever, failed| {
            let mut driven = Driven { committed_ever, ..Driven::default() };
            driven.errors.insert("timed out".to_owned(), failed);
            Ok(driven)
        };
        let gone = || Err(DriveError::ShutDown.into());
        let sweep = |later: Vec<Result<Driven, HarnessError>>| {
            let mut loads = [load(1, 0)].into_iter().chain(later);
            let results = measure(&args, &site, |_, _| loads.next().unwrap()).unwrap();
            assert!(results.sweep.is_some() && loads.next().is_none());
            assert!(results.table("").render().starts_with("the first load of the sweep (its"));
            (results.committed_ever, results.error)
        };
        assert!(matches!(sweep(vec![load(2, 0)]), (3, None)));
        assert!(matches!(sweep(vec![load(2, 9), load(4, 0)]), (7, None)), "only overloaded");
        for probe in [load(0, 1), gone()] {
            assert!(matches!(sweep(vec![load(2, 9), probe]), (3, Some(HarnessError::Outage(_)))));
        }
        assert!(matches!(sweep(vec![gone()]), (1, Some(HarnessError::Drive(_)))));
    }

    #[test]
    fn a_log_or_flame_graph_that_cannot_be_written_keeps_the_results() {
        let _alone = crate::flame::ALONE.lock();
        let dir = tempfile::tempdir().unwrap();
        let (site, _) = start(dir.path(), false);
        for option in ["--hdr-log", "--flamegraph"] {
            let mut args = arguments(&format!("--in-flight 1 {option} /dev/full"));
            args.seconds = 0;
            let results = measure_raw(&args, &site, |_, _| {}).unwrap();
            assert!(results.committed_ever > 0);
            assert!(results.error.unwrap().to_string().contains("/dev/full"), "{option}");
        }
    }

    #[test]
    fn options_that_cannot_work_are_refused() {
        for (options, advice) in [
            ("--processes --kill-leader 3", "--nodes 3"),
            ("--processes --pause-leader 10", "--seconds 10"),
            ("--processes --pause-leader 5", "--pause-seconds"),
            ("--sweep --rate 10", "--sweep cannot"),
        ] {
            let error = arguments(options).check().unwrap_err();
            assert!(error.contains(advice), "{error}");
        }
        arguments("--processes --pause-leader 5 --pause-seconds 4").check().unwrap();
        RunArgs { nodes: 3, ..arguments("--processes --pause-leader 5") }.check().unwrap();
        for options in ["--kill-leader 3", "--addr a:1 --shards 2", "--addr a:1 --pause-leader 1"] {
            let error = Cli::try_parse_from(["test"].into_iter().chain(options.split(' '))).err();
            assert_eq!(error.map(|error| error.exit_code()), Some(2), "{options}");
        }
    }
}
