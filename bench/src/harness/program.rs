//! The command line that a library user gets for their state machine.

use std::fmt::Debug;
use std::path::Path;
use std::process::ExitCode;

use clap::{CommandFactory, FromArgMatches, Parser, Subcommand};
use coracle::{App, Call, Protocol, Shard, ShardId, StateMachine};
use futures_util::{FutureExt, TryFutureExt};

use super::cluster::Define;
use super::measure::Outcome;
use super::options::RunArgs;
use super::serve::{self, ServeArgs};
use super::site::Site;
use super::workload::{Next, measure_handles, measure_raw, open, shard_name};
use crate::compare::{self, CompareArgs};
use crate::driver::Kind;
use crate::driver::calls::Answer;
use crate::frame::{self, Fallible, ReportArgs};
use crate::interrupt;
use crate::nodes::ChildArgs;

/// The subcommand that child processes run.
const CHILD: &str = "child-nodes";

const EXAMPLE: &str =
    "To find the highest rate within a p99 bound, and what a killed leader does to it:
  --processes --read-percent 80 --sweep --p99-ms 20 --fault kill-leader@3 \\
  --html report.html --flamegraph flame.svg";

/// Loads a replicated state machine, and measures throughput and latency.
#[derive(Parser)]
#[command(name = "load test", args_conflicts_with_subcommands = true, after_help = EXAMPLE)]
pub struct Cli {
    #[command(subcommand)]
    command: Option<Command>,
    /// Load N created shards instead of the fixed ones
    #[arg(long, value_name = "N", conflicts_with = "shards", help_heading = "Cluster")]
    #[arg(value_parser = clap::value_parser!(u32).range(1..=16_384))]
    created: Option<u32>,
    /// After the run, check that the replicas of each shard have the same state
    #[arg(long, help_heading = "Cluster")]
    check: bool,
    #[command(flatten)]
    run: RunArgs,
    #[command(flatten)]
    report: ReportArgs,
}

impl Cli {
    /// Parses the command line. The help leaves out the options that the program has `refused`.
    fn hiding(refused: &[&str]) -> Self {
        let hide = |command: clap::Command, id| command.mut_arg(id, |arg| arg.hide(true));
        let matches = refused.iter().fold(Self::command(), hide).get_matches();
        Self::from_arg_matches(&matches).unwrap_or_else(|error| error.exit())
    }

    /// Parses the command line of a program that has no function for reads.
    pub fn without_reads() -> Self {
        let cli = Self::parse();
        if cli.run.read_percent > 0 {
            refuse("--read-percent needs a function for reads: call coracle_bench::run_app");
        }
        cli
    }

    /// Returns the number of shards of `kind` to create, which is 0 for a load of its fixed shards.
    fn created(&self, app: &App, kind: &str) -> Result<u32, String> {
        let (fixed, kinds) = (app.fixed_shards_of(kind).len(), app.kinds());
        let created = self.created.unwrap_or((fixed == 0).into());
        let can_create = kinds.iter().any(|name| name == kind);
        let is_resized = ![1, fixed].contains(&(self.run.shards as usize));
        if !can_create && fixed == 0 {
            Err(format!(
                "the App has no kind {kind:?}: pass a name that you gave to `App::fixed`, or one \
                 of those from `App::kind`, which are {kinds:?}"
            ))
        } else if !can_create && (created > 0 || is_resized) {
            Err(format!(
                "the kind {kind:?} has only its {fixed} fixed shard(s): change that number in \
                 `App::fixed`, or register the kind with `App::kind` too and use --created"
            ))
        } else if is_resized {
            Err("the App sets the number of fixed shards: use --created instead of --shards".into())
        } else {
            Ok(created)
        }
    }
}

#[derive(Subcommand)]
enum Command {
    /// Run one node of a cluster, to be loaded with --addr
    Serve(ServeArgs),
    /// Compare two JSON results, and fail on a regression
    Compare(CompareArgs),
    #[command(name = CHILD, hide = true)]
    Child(ChildArgs),
}

/// Runs a load test of a [`StateMachine`], as the command line asks. Call it from `main`, before
/// you start any thread, and return its result.
///
/// `machine` creates the state machine of each shard, as for [`coracle::Kind::bytes`]. `generate`
/// writes the next command into an empty buffer. If the machine is wrapped in `Sessions`, the load
/// test adds the framing that sessions need.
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
    let cli = Cli::without_reads();
    if cli.created.is_some() {
        refuse("--created needs an App: call coracle_bench::run_app");
    }
    let kind = coracle::Kind::bytes(machine).without_sessions();
    // The data that `serve` has stored in earlier releases has no name for the kind.
    let app = |shards| App::new().fixed("", kind.clone(), shards);
    run_cli(cli, &app, |args, site| measure_raw(args, site, generate))
}

/// Runs a load test of one `kind` of an application, as the command line asks. Call it from `main`,
/// before you start any thread, and return its result.
///
/// The load goes to the kind's fixed shards, or with `--created N` to that many created ones. A
/// kind without fixed shards gets one created shard by default.
///
/// `write` and `read` each make one call of a shard, and `--read-percent` sets their mix. A call that
/// the machine refuses counts as answered, and the report says how many there were. The
/// [crate's documentation](crate) has an example.
pub fn run_app<K: Protocol<Refusal: Debug>, W, R>(
    app: &App,
    kind: &str,
    mut write: impl FnMut(&Shard<K>, Next) -> Call<W, coracle::Error<K::Refusal>>,
    mut read: impl FnMut(&Shard<K>, Next) -> Call<R, coracle::Error<K::Refusal>>,
) -> ExitCode {
    run_handles(Cli::hiding(&["shards", "batch"]), &|_| app.clone(), kind, |shard, call, next| {
        match call {
            Kind::Write => write(shard, next).map_ok(drop).left_future(),
            Kind::Read => read(shard, next).map_ok(drop).right_future(),
        }
    })
}

/// Runs a load test in which `call` makes each request to a shard of `kind`.
pub fn run_handles<K: Protocol<Refusal: Debug>, A: Answer>(
    cli: Cli,
    app: Define<'_>,
    kind: &str,
    call: impl FnMut(&Shard<K>, Kind, Next) -> A,
) -> ExitCode {
    if cli.run.batch.is_some() {
        refuse(
            "--batch does not work here, because a Shard writes only single commands: raise \
             --in-flight, since commands in flight share messages and disk writes, or implement \
             StateMachine and call coracle_bench::run",
        );
    }
    let created = cli.created(&app(cli.run.shards), kind).unwrap_or_else(|it| refuse(&it));
    run_cli(cli, app, |args, site| {
        let fixed = if created == 0 { app(site.shards()).fixed_shards_of(kind) } else { vec![] };
        let handles = open(args, site, fixed, (kind, created))?;
        let mut outcome = measure_handles(args, site, &handles, call)?;
        outcome.kind = (!kind.is_empty()).then(|| kind.to_owned());
        outcome.names = (0..created).map(|number| shard_name(kind, number)).collect();
        Ok(outcome)
    })
}

fn refuse(advice: &str) -> ! {
    clap::Error::raw(clap::error::ErrorKind::ArgumentConflict, format!("{advice}\n")).exit()
}

fn run_cli(
    cli: Cli,
    app: Define<'_>,
    measure: impl FnOnce(&RunArgs, &Site) -> Fallible<Outcome>,
) -> ExitCode {
    coracle::process::tune_process();
    let path = std::env::args_os().next().unwrap_or_default();
    let program = Path::new(&path).file_name().unwrap_or_default().display().to_string();
    frame::run(&program, &cli.report, || {
        match &cli.command {
            None => load(&cli, app, measure)?,
            Some(Command::Serve(args)) => serve::run(args, app)?,
            Some(Command::Compare(args)) => compare::run(args)?,
            Some(Command::Child(args)) => {
                args.run(&|node| coracle::Node::for_app(node.clone(), &app(node.shards)))?
            }
        }
        Ok(())
    })
}

/// Starts or connects to the cluster, measures it, and reports the results.
fn load(
    Cli { run: args, check, .. }: &Cli,
    app: Define<'_>,
    measure: impl FnOnce(&RunArgs, &Site) -> Fallible<Outcome>,
) -> Fallible {
    let dir = args.begin()?;
    let site = match &dir {
        Some(dir) if args.processes => Site::children(args, dir.path(), &[CHILD])?,
        Some(dir) => Site::in_process(args, dir.path(), app)?,
        None => Site::remote(args)?,
    };
    let mut measured = measure(args, &site);
    if let Ok(outcome) = &mut measured
        && *check
        && !interrupt::is_requested()
    {
        let compared = outcome.compare_replicas(&site);
        outcome.results.defer(compared);
    }
    // A node that has failed is the likely cause of other errors, so report it first.
    site.stop().and(measured.and_then(|outcome| {
        outcome.print("", &[], &[]);
        frame::record(&outcome);
        outcome.results.check_no_failures()
    }))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::sync::{Arc, Mutex};

    use bytes::{Bytes, BytesMut};
    use coracle::limits::PAYLOAD_BYTES_MAX;
    use coracle::{Apply, Context, Kind, Log, Machine, Store, Tables};

    use super::*;
    use crate::driver::{Mark, Stats};
    use crate::harness::measure::measure;
    use crate::testing::parse;

    #[derive(Default, serde::Serialize, serde::Deserialize)]
    struct Counter(u64);

    impl Machine for Counter {
        type Command = u64;
        type Query = ();
        type Reply = u64;
        type Error = String;

        fn apply(&mut self, _: &mut Context<Self>, amount: u64) -> Result<u64, String> {
            self.0 += amount;
            Ok(self.0)
        }

        fn query(&self, _: &Tables, (): ()) -> Result<u64, String> {
            Ok(self.0)
        }
    }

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
        let kind = Kind::bytes(move |_| Recorder(shared.clone()));
        let kind = if has_sessions { kind } else { kind.without_sessions() };
        let app = |shards| App::new().fixed("recorder", kind.clone(), shards);
        (Site::small(dir, &app), applied)
    }

    fn arguments(options: &str) -> RunArgs {
        parse("test --nodes 1 --warmup 0 --seconds 600".split(' ').chain(options.split(' ')))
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
                let args = arguments(&format!("--requests 8 {options}"));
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
    fn every_kind_of_an_app_takes_a_load_on_fixed_and_created_shards() {
        fn load<K: Protocol<Refusal: Debug>, T>(
            (app, site): (&App, &Site),
            kind: &str,
            call: impl Fn(&Shard<K>) -> Call<T, coracle::Error<K::Refusal>>,
        ) {
            let args = arguments("--requests 6");
            let handles = open(&args, site, app.fixed_shards_of(kind), (kind, 2)).unwrap();
            let mut used = std::collections::BTreeSet::new();
            let results = measure_handles(&args, site, &handles, |shard, _, next| {
                used.insert(next.shard);
                call(shard)
            });
            assert!(results.unwrap().committed_ever > 3 && used.len() == 3, "{kind}");
        }
        let kinds = [
            ("memory", Kind::of::<Counter>()),
            ("disk", Kind::on_disk::<Counter>()),
            ("bytes", Kind::bytes(|_| Recorder(Applied::default()))),
            ("store", Store::new().into()),
            ("log", Log::new().into()),
        ];
        let add = |app: App, (name, it): (_, Kind)| app.fixed(name, it.clone(), 1).kind(name, it);
        let (app, dir) = (kinds.into_iter().fold(App::new(), add), tempfile::tempdir().unwrap());
        let site = Site::build(&arguments("--cores 1"), dir.path(), None, &|mut node| {
            node.segment_mib = 16;
            coracle::Node::for_app(node, &app)
        });
        let cluster = (&app, &site.unwrap());
        load(cluster, "memory", |it: &Shard<Counter>| it.write(&1));
        load(cluster, "disk", |it: &Shard<Counter>| it.write(&1));
        load(cluster, "bytes", |it: &Shard<Bytes>| it.write("command"));
        load(cluster, "store", |it: &Shard<Store>| it.put("key", "value"));
        load(cluster, "log", |it: &Shard<Log>| it.write("record"));
    }

    #[test]
    fn the_options_choose_between_fixed_and_created_shards() {
        let app = App::new().fixed("audit", Log::new(), 2).kind("topic", Log::new());
        let created = |kind, line: &str| Cli::parse_from(line.split(' ')).created(&app, kind);
        assert_eq!(created("audit", "test"), Ok(0));
        assert_eq!(created("topic", "test"), Ok(1));
        assert_eq!(created("topic", "test --created 5"), Ok(5));
        assert!(created("audit", "test --created 5").unwrap_err().contains("App::kind"));
        assert!(created("audit", "test --shards 5").unwrap_err().contains("App::kind"));
        assert!(created("typo", "test").unwrap_err().contains("topic"));
        assert!(created("topic", "test --shards 5").unwrap_err().contains("--created"));
    }

    #[test]
    fn failed_commands_fail_the_run_and_unusable_ones_prevent_it() {
        let (dir, args) = (tempfile::tempdir().unwrap(), arguments("--requests 20"));
        let (site, _) = start(dir.path(), false);
        let too_large = |out: &mut Vec<u8>| out.resize(PAYLOAD_BYTES_MAX + 1, 0);
        let sometimes = |next: Next, out: &mut Vec<u8>| {
            if next.number == 15 {
                too_large(out);
            }
        };
        let error = measure_raw(&args, &site, |_, out| too_large(out)).unwrap_err().to_string();
        assert!(error.contains("shard 0 refuses the requests"), "{error}");
        // Wait for the election, so that no refused probe uses up the number.
        site.client().unwrap().propose(ShardId(0), "").wait().unwrap();
        let results = measure_raw(&args, &site, sometimes).unwrap().results;
        let error = results.check_no_failures().unwrap_err();
        assert_eq!((&*error.to_string(), results.ok), ("1 requests failed: too large (1)", 19));
    }

    #[test]
    fn failures_in_a_sweep_fail_it_only_if_the_cluster_is_down_afterwards() {
        let (dir, args) = (tempfile::tempdir().unwrap(), arguments("--sweep --sweep-max 1"));
        let (site, _) = start(dir.path(), false);
        for is_down in [false, true] {
            let outcome = measure(&args, &site, &[ShardId(0)], &mut |plan, mark| {
                let error = (is_down || plan.rate.is_some()).then(|| ("timed out".to_owned(), 1));
                let errors = error.into_iter().collect();
                mark(Mark::Rest(Box::new(Stats { acknowledged: 1, errors, ..Stats::default() })));
                Ok(())
            });
            let Outcome { results, committed_ever, .. } = outcome.unwrap();
            let error = results.check().unwrap_err().to_string();
            assert_eq!((error.contains("is down"), committed_ever), (is_down, 2), "{error}");
        }
    }
}
