//! `coracle-bench suite`: runs a standard set of benchmarks, and reports them on one page.
//!
//! Each part is another subcommand in a child process, so that a crash affects only that part. The
//! parts take turns in each round, so that the rounds show how much the machine's speed varies.

mod parts;
mod summary;

use std::io;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use clap::Args;
use coracle_process::Process;
use serde::Serialize;
use serde_json::Value;
use thiserror::Error;

use self::parts::{PARTS, Part, Topic};
use self::summary::{Line, Round};
use crate::environment::Environment;
use crate::frame;
use crate::interrupt::{self, Interrupted};
use crate::report::{self, JsonError, Progress, Table};
use crate::scratch::{ScratchError, scratch};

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
    /// Run shorter measurements, which take about a minute in all
    #[arg(long)]
    quick: bool,
    /// Number of times to run each part, at about three minutes each; `compare` needs 3 to know the
    /// noise
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u64).range(1..=100))]
    rounds: u64,
    /// Run only the parts on these topics
    #[arg(long, value_enum, value_name = "TOPIC", value_delimiter = ',')]
    only: Vec<Topic>,
}

/// The reason why the suite failed.
#[derive(Debug, Error)]
pub enum SuiteError {
    /// The data directory cannot be created.
    #[error(transparent)]
    Dir(#[from] ScratchError),
    /// The results cannot be written.
    #[error(transparent)]
    Json(#[from] JsonError),
    /// Some parts failed. Holds the command and the reason for each.
    #[error("{} part(s) of the suite have no results:\n  {}", .0.len(), .0.join("\n  "))]
    Parts(Vec<String>),
}

/// The reason why a part has no results.
#[derive(Debug, Error)]
enum PartError {
    #[error("cannot run it: {0}")]
    Io(#[from] io::Error),
    #[error(transparent)]
    Dir(#[from] ScratchError),
    #[error(transparent)]
    Interrupted(#[from] Interrupted),
    #[error("it did not finish in {} s", PART_TIME_MAX.as_secs())]
    TimedOut,
    #[error("{0}")]
    Failed(String),
    #[error("its results cannot be read: {0}")]
    Json(#[from] serde_json::Error),
    #[error("it has no result for \"{0}\"; run it alone to see why")]
    Missing(&'static str),
}

/// The runs of one part.
#[derive(Serialize)]
struct Outcome {
    #[serde(skip)]
    part: &'static Part,
    command: String,
    /// The complete JSON of each round.
    runs: Vec<Value>,
    error: Option<String>,
}

#[derive(Serialize)]
struct Report<'a> {
    summary: &'a [Line],
    parts: &'a [Outcome],
}

/// Runs the command.
///
/// # Errors
/// [`SuiteError`]. The other parts still run after one has failed.
pub fn run(args: &SuiteArgs) -> Result<(), SuiteError> {
    let dir = scratch(&args.dir)?;
    frame::begin();
    let outcomes = measure(args, dir.path());
    let lines =
        Vec::from_iter(outcomes.iter().flat_map(|Outcome { part, runs, error, .. }| {
            part.rows.iter().map(move |row| Line::new(part.topic, row, runs, error.is_some()))
        }));
    show(&lines, &outcomes);
    frame::record(&Report { summary: &lines, parts: &outcomes });
    let failures =
        Vec::from_iter(outcomes.iter().filter_map(|Outcome { command, error, .. }| {
            error.as_ref().map(|error| format!("{command}: {error}"))
        }));
    if failures.is_empty() { Ok(()) } else { Err(SuiteError::Parts(failures)) }
}

fn measure(args: &SuiteArgs, dir: &Path) -> Vec<Outcome> {
    let parts = PARTS.iter().filter(|part| args.only.is_empty() || args.only.contains(&part.topic));
    let mut outcomes = Vec::from_iter(parts.map(|part| {
        let quote = |word: &str| if word.contains(' ') { format!("'{word}'") } else { word.into() };
        let words = Vec::from_iter(part.arguments(args.quick).into_iter().map(quote));
        Outcome { part, command: words.join(" "), runs: Vec::new(), error: None }
    }));
    let (rounds, count) = (args.rounds, outcomes.len() as u64);
    let progress = Progress::new("suite", rounds * count);
    for step in 0..rounds * count {
        let outcome = &mut outcomes[(step % count) as usize];
        if outcome.error.is_some() {
            continue;
        }
        progress.step(step + 1, &outcome.command);
        match run_part(outcome.part, args.quick, dir) {
            Ok(json) => outcome.runs.push(json),
            Err(_) if interrupt::is_requested() => break,
            Err(error) => outcome.error = Some(error.to_string()),
        }
    }
    outcomes
}

/// Runs a part once, and returns its JSON. An interrupt kills the part and removes its data.
fn run_part(part: &Part, is_quick: bool, parent: &Path) -> Result<Value, PartError> {
    let dir = scratch(parent)?;
    let path = dir.path().join("results.json");
    let mut command = Command::new(std::env::current_exe()?);
    command.args(part.arguments(is_quick)).arg("--dir").arg(dir.path()).arg("--json").arg(&path);
    let mut child = Process::start("part", command, &dir.path().join("output"))?;
    let start = Instant::now();
    let status = loop {
        match child.ended() {
            Some(status) => break status,
            None if start.elapsed() > PART_TIME_MAX => return Err(PartError::TimedOut),
            None => interrupt::sleep(POLL)?,
        }
    };
    if !status.success() {
        let output = child.last_lines();
        let reason = match output.rsplit_once("coracle-bench: ") {
            Some((_, error)) => error.to_owned(),
            None => format!("{status} {}", output.lines().last().unwrap_or_default()),
        };
        return Err(PartError::Failed(reason.trim().to_owned()));
    }
    let json = serde_json::from_slice(&std::fs::read(path)?)?;
    match part.rows.iter().find(|row| Round::new(row, &json).is_none()) {
        Some(row) => Err(PartError::Missing(row.name)),
        None => Ok(json),
    }
}

fn show(lines: &[Line], outcomes: &[Outcome]) {
    let environment = Environment::current();
    let mut machine = Table::new("Machine", &[]);
    for (name, text) in environment.facts() {
        machine.row([name.to_owned(), text]);
    }
    machine.row(["version".to_owned(), environment.version]);
    machine.print_as_summary();
    summary::table(lines).print_as_summary();
    lines.iter().for_each(Line::plot);

    let mut terms = Table::new("Terms", &[]);
    terms.row(["device", "durable writes with plain io_uring, one at a time"]);
    terms.row(["log", "durable appends to the write-ahead log of one core"]);
    terms.row(["floor", "the unavoidable work of a replicated commit, without Raft"]);
    terms.row(["batches, single proposals", "commits of one shard, on three nodes in one process"]);
    terms.row(["producer", "the same, sent in order and exactly once from another process"]);
    terms.row(["shards", "single proposals, spread over that many shards"]);
    terms.row(["ReadIndex, lease, follower", "three kinds of linearizable read"]);
    terms.row(["CPU", "processor time per commit, of all nodes and the load generator"]);
    terms.row(["spread", "the largest deviation of a round's throughput from the median"]);
    terms.print_as_summary();

    report::print("Commands\n");
    outcomes.iter().for_each(|outcome| report::print(&format!("  {}\n", outcome.command)));
}
