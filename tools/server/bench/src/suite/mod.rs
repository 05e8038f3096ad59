//! `coracle-bench suite`: runs a standard set of benchmarks, and reports them on one page.
//!
//! Each part is another subcommand in a child process, so that a crash affects only that part. The
//! parts take turns in each round, so that the rounds show how much the machine's speed varies.

mod parts;
mod summary;

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use clap::Args;
use coracle_bench::environment::Environment;
use coracle_bench::frame::{self, Fallible};
use coracle_bench::interrupt;
use coracle_bench::report::{Progress, Table};
use coracle_bench::scratch::scratch;
use coracle_process::Process;
use serde::Serialize;
use serde_json::{Value, json};

use self::parts::{PARTS, Part, Topic};
use self::summary::{Line, Round};

/// The page that is written if `--html` is not given.
pub const PAGE: &str = "coracle-suite.html";

/// The time after which a part is stopped and counts as failed.
const PART_TIME_MAX: Duration = Duration::from_secs(600);
/// Interval between checks of a running part.
const POLL: Duration = Duration::from_millis(100);

/// Options of `coracle-bench suite`.
#[derive(Args, Clone, Debug)]
pub struct SuiteArgs {
    /// Directory on the disk to measure; temporary files are created in it
    #[arg(long, default_value = ".")]
    dir: PathBuf,
    /// Run shorter measurements
    #[arg(long)]
    quick: bool,
    /// Number of times to run each part, at about three minutes each; `compare` needs 3 to know the
    /// noise
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u64).range(1..=100))]
    rounds: u64,
    /// Run only the parts on these topics
    #[arg(long, value_enum, value_name = "TOPIC", value_delimiter = ',')]
    only: Vec<Topic>,
    /// Seconds of each load, except for the topics log, reads and failover
    #[arg(long, default_value_t = 2, default_value_if("quick", "true", "1"))]
    #[arg(value_parser = clap::value_parser!(u32).range(1..=60))]
    seconds: u32,
    /// Seconds of warm-up for commits and shards; a new log is slower until it reuses its files
    #[arg(long, default_value_t = 3, default_value_if("quick", "true", "1"))]
    #[arg(value_name = "SECONDS", value_parser = clap::value_parser!(u32).range(0..=60))]
    warmup: u32,
    /// Also run the proposals and batches on this build of bench/peers/openraft
    #[arg(long, value_name = "PROGRAM")]
    openraft: Option<PathBuf>,
    /// Print the tables as Markdown, with the command of each row
    #[arg(long)]
    markdown: bool,
}

impl SuiteArgs {
    /// Returns the options that set the duration of a part, each after a space.
    fn duration(&self, topic: Topic) -> String {
        let Self { seconds, warmup, .. } = self;
        match topic {
            Topic::Commits | Topic::Shards => format!(" --warmup {warmup} --seconds {seconds}"),
            Topic::Latency | Topic::Store | Topic::Feeds => format!(" --seconds {seconds}"),
            Topic::Log if self.quick => " --quick".to_owned(),
            Topic::Log | Topic::Reads | Topic::Failover => String::new(),
        }
    }
}

/// The runs of one part.
#[derive(Serialize)]
pub struct Outcome {
    #[serde(skip)]
    part: &'static Part,
    command: String,
    /// The complete JSON of each round.
    runs: Vec<Value>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    openraft: Vec<Value>,
    error: Option<String>,
}

/// Runs the command. If a part fails, the others still run.
pub fn run(args: &SuiteArgs) -> Fallible {
    if frame::is_profiled() {
        return Err("the suite has no flame graph: add --flamegraph to one of its commands".into());
    }
    if let Some(path) = args.openraft.as_ref().filter(|path| !path.is_file()) {
        return Err(format!("{} is not a file: build bench/peers/openraft", path.display()).into());
    }
    frame::begin_in(&args.dir)?;
    let outcomes = measure(args);
    let lines = Vec::from_iter(outcomes.iter().flat_map(Line::all_of));
    show(&lines, &outcomes, args.markdown);
    frame::record(&json!({"summary": lines, "parts": outcomes}));
    let failure = |it: &Outcome| Some(format!("\n  {}: {}", it.command, it.error.as_ref()?));
    let failures = Vec::from_iter(outcomes.iter().filter_map(failure));
    match (failures.len(), failures.concat()) {
        (0, _) => Ok(()),
        (count, list) => Err(format!("{count} part(s) of the suite have no results:{list}").into()),
    }
}

fn measure(args: &SuiteArgs) -> Vec<Outcome> {
    let parts = PARTS.iter().filter(|part| args.only.is_empty() || args.only.contains(&part.topic));
    let strict = if frame::is_strict() { " --strict" } else { "" };
    let mut outcomes = Vec::from_iter(parts.map(|part| {
        let command = [part.arguments, &args.duration(part.topic), strict].concat();
        Outcome { part, command, runs: Vec::new(), openraft: Vec::new(), error: None }
    }));
    let (rounds, count) = (args.rounds, outcomes.len() as u64);
    let progress = Progress::new("suite", rounds * count);
    for step in 0..rounds * count {
        let outcome = &mut outcomes[(step % count) as usize];
        if outcome.error.is_some() {
            continue;
        }
        progress.step(step + 1, &outcome.command);
        match add_round(args, outcome) {
            Err(_) if interrupt::is_requested() => break,
            result => outcome.error = result.err().map(|error| error.to_string()),
        }
    }
    outcomes
}

fn add_round(args: &SuiteArgs, outcome: &mut Outcome) -> Fallible {
    let part = outcome.part;
    let json = run_program(&std::env::current_exe()?, &outcome.command, &args.dir)?;
    if let Some(row) = part.rows.iter().find(|row| Round::new(row, &json).is_none()) {
        return Err(format!("no result for \"{}\"; run it alone to see why", row.name).into());
    }
    outcome.runs.push(json);
    if let Some((program, options)) = args.openraft.as_ref().zip(part.openraft_options()) {
        let options = options.to_owned() + &args.duration(part.topic);
        let json = run_program(&std::path::absolute(program)?, &options, &args.dir);
        outcome.openraft.push(json.map_err(|error| format!("openraft: {error}"))?);
    }
    Ok(())
}

/// Runs a program, and returns its JSON. An interrupt kills the program and removes its data.
fn run_program(program: &Path, arguments: &str, parent: &Path) -> Fallible<Value> {
    let dir = scratch(parent)?;
    let path = dir.path().join("results.json");
    let mut command = Command::new(program);
    for (text, is_quoted) in arguments.split('\'').zip([false, true].into_iter().cycle()) {
        command.args(text.split(|c| c == ' ' && !is_quoted).filter(|word| !word.is_empty()));
    }
    command.arg("--dir").arg(dir.path()).arg("--json").arg(&path);
    let mut child = Process::start("part", command, &dir.path().join("output"))?;
    let start = Instant::now();
    let status = loop {
        match child.ended() {
            Some(status) => break status,
            None if start.elapsed() < PART_TIME_MAX => interrupt::sleep(POLL)?,
            None => return Err(format!("it did not finish in {PART_TIME_MAX:?}").into()),
        }
    };
    if !status.success() {
        let output = child.last_lines();
        let reason = match output.rsplit_once("coracle-bench: ") {
            Some((_, error)) => error.to_owned(),
            None => format!("{status} {}", output.lines().last().unwrap_or_default()),
        };
        return Err(reason.trim().into());
    }
    Ok(serde_json::from_slice(&std::fs::read(path)?)?)
}

fn show(lines: &[Line<'_>], outcomes: &[Outcome], as_markdown: bool) {
    summary::print(lines, as_markdown);
    for line in lines {
        line.plot(lines);
    }
    let environment = Environment::current();
    let mut notes = Table::new("Machine and terms", &[]);
    for (name, text) in environment.facts() {
        notes.row([name, &text]);
    }
    notes.row(["version", &environment.version]);
    notes.row(["rounds", &outcomes.iter().map(|it| it.runs.len()).max().unwrap_or(0).to_string()]);
    notes.row(["spread", "the largest deviation of a round's throughput from the median"]);
    notes
        .row(["floor", "the unavoidable work of a commit, without Raft; for logs, the raw device"]);
    notes.row(["CPU", "processor time per commit, of all nodes and the load generator"]);
    notes.print_as_summary();

    let mut commands = Table::new("Commands", &[]);
    for Outcome { part, command, .. } in outcomes {
        let names = Vec::from_iter(part.rows.iter().filter(|row| !row.is_baseline()));
        let more = if names.len() > 1 { ", ..." } else { "" };
        commands.row([&format!("{}{more}", names[0].name), command]);
    }
    commands.print_as_summary();
}
