//! Runs the commands of one step, and records its failures, test counts and skipped checks.

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, Write};
use std::path::{self, Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::{Duration, Instant};
use std::{env, fmt, thread};

/// A step's name and function.
pub type Step = (&'static str, fn(&mut Task) -> io::Result<()>);

/// Names the file to which tests append `NAME<TAB>reason` when they cannot run on this machine.
const SKIPPED_FILE: &str = "CORACLE_SKIPPED_FILE";

/// Returns the absolute path of cargo's target directory.
pub fn target_dir() -> io::Result<PathBuf> {
    path::absolute(env::var_os("CARGO_TARGET_DIR").unwrap_or("target".into()))
}

/// A step in progress.
pub struct Task {
    outcome: Outcome,
    output: Box<dyn Write>,
    skipped_file: PathBuf,
}

/// The result of a step.
#[derive(Default)]
pub struct Outcome {
    name: &'static str,
    took: Duration,
    failed: bool,
    /// The file that holds the output of a background step.
    log: Option<PathBuf>,
    /// The number of tests that the test harness reported as passed, and as ignored.
    tests: (usize, usize),
    /// The name of each skipped test or check, with the reason.
    skipped: BTreeSet<(String, String)>,
}

impl Task {
    /// Starts a step that prints its output at once.
    pub fn foreground(name: &'static str) -> io::Result<Self> {
        Self::new(name, Box::new(io::stdout()), None)
    }

    /// Starts a step that runs at the lowest priority and keeps its output in a file.
    pub fn background(name: &'static str) -> io::Result<Self> {
        let log = target_dir()?.join(format!("check/{name}.log"));
        Self::new(name, Box::new(File::create(&log)?), Some(log))
    }

    fn new(name: &'static str, output: Box<dyn Write>, log: Option<PathBuf>) -> io::Result<Self> {
        let skipped_file = target_dir()?.join(format!("check/{name}.skipped"));
        File::create(&skipped_file)?;
        Ok(Self { outcome: Outcome { name, log, ..Outcome::default() }, output, skipped_file })
    }

    /// Runs the step's function and returns the result.
    pub fn complete(mut self, step: fn(&mut Self) -> io::Result<()>) -> io::Result<Outcome> {
        writeln!(self.output, "== {}", self.outcome.name)?;
        let start = Instant::now();
        if let Err(error) = step(&mut self) {
            self.fail(&error)?;
        }
        self.outcome.took = start.elapsed();
        for line in fs::read_to_string(&self.skipped_file)?.lines() {
            let (name, reason) = line.split_once('\t').unwrap_or((line, ""));
            self.outcome.skipped.insert((name.to_owned(), reason.to_owned()));
        }
        Ok(self.outcome)
    }

    /// Returns the name of the step.
    pub fn name(&self) -> &'static str {
        self.outcome.name
    }

    /// Fails the step.
    pub fn fail(&mut self, problem: &dyn fmt::Display) -> io::Result<()> {
        self.outcome.failed = true;
        writeln!(self.output, "{problem}")
    }

    /// Records that the check `name` cannot run on this machine.
    pub fn skip(&mut self, name: &str, reason: &str) {
        self.outcome.skipped.insert((name.to_owned(), reason.to_owned()));
    }

    /// Returns a command that has the priority of this step.
    pub fn command(&self, program: impl AsRef<OsStr>, args: &[&str]) -> Command {
        let niceness = if self.outcome.log.is_some() { "19" } else { "0" };
        let mut command = Command::new("nice");
        command.args(["-n", niceness]).arg(program).args(args);
        command.env(SKIPPED_FILE, &self.skipped_file).stdin(Stdio::null());
        command
    }

    /// Returns a command for the cargo that started this program, so that a toolchain override
    /// applies to all steps.
    pub fn cargo(&self, args: &[&str]) -> Command {
        self.command(env::var_os("CARGO").unwrap_or("cargo".into()), args)
    }

    /// Runs a command from [`Task::command`], and fails the step if the command fails.
    pub fn run(&mut self, command: Command) -> io::Result<()> {
        let line = describe(&command);
        if self.try_run(command, |_| {})? { Ok(()) } else { self.fail(&format!("`{line}` failed")) }
    }

    /// Runs a command from [`Task::command`], passes each line of its output to `on_line`, and
    /// returns whether the command succeeded.
    pub fn try_run(
        &mut self,
        mut command: Command,
        mut on_line: impl FnMut(&str),
    ) -> io::Result<bool> {
        writeln!(self.output, "$ {}", describe(&command))?;
        let (reader, writer) = io::pipe()?;
        let mut child = command.stdout(writer.try_clone()?).stderr(writer).spawn()?;
        drop(command); // closes our ends of the pipe
        let (sender, lines) = mpsc::channel();
        thread::spawn(move || {
            BufReader::new(reader).split(b'\n').try_for_each(|it| sender.send(it))
        });
        loop {
            let line = match lines.recv_timeout(Duration::from_secs(5)) {
                Ok(line) => String::from_utf8_lossy(&line?).into_owned(),
                Err(RecvTimeoutError::Timeout) if child.try_wait()?.is_none() => continue,
                // Do not wait for end of file after the command has exited: a process that a failed
                // test left running may keep the pipe open.
                Err(_) => break,
            };
            writeln!(self.output, "{line}")?;
            self.outcome.count_tests(&line);
            on_line(&line);
        }
        Ok(child.wait()?.success())
    }
}

/// Returns true if the command can be started and succeeds. Discards its output.
pub fn succeeds(mut command: Command) -> bool {
    command.output().is_ok_and(|output| output.status.success())
}

/// Returns the command line of a command from [`Task::command`], without `nice` and directories.
fn describe(command: &Command) -> String {
    let mut args = command.get_args().skip(2);
    let program = args.next().and_then(|program| Path::new(program).file_name());
    program.into_iter().chain(args).map(OsStr::to_string_lossy).collect::<Vec<_>>().join(" ")
}

impl Outcome {
    /// Returns true unless the step failed.
    pub fn passed(&self) -> bool {
        !self.failed
    }

    /// Prints the output of a background step.
    pub fn print_log(&self) -> io::Result<()> {
        let Some(log) = &self.log else { return Ok(()) };
        io::copy(&mut File::open(log)?, &mut io::stdout()).map(drop)
    }

    /// Adds the counts of a line such as `test result: ok. 3 passed; 0 failed; 1 ignored; ...`.
    fn count_tests(&mut self, line: &str) {
        let Some(counts) = line.strip_prefix("test result: ") else { return };
        let count = |label| {
            let mut numbers = counts.split(';').filter_map(|part| part.strip_suffix(label));
            numbers.next().and_then(|text| text.rsplit(' ').next()?.parse().ok()).unwrap_or(0)
        };
        self.tests = (self.tests.0 + count(" passed"), self.tests.1 + count(" ignored"));
    }
}

impl fmt::Display for Outcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let is_skipped = self.skipped.iter().any(|(name, _)| name == self.name);
        let status = match (self.failed, is_skipped) {
            (true, _) => "FAILED",
            (false, true) => "skipped",
            (false, false) => "ok",
        };
        write!(f, "{status:<7} {:<14} {:>7.1} s", self.name, self.took.as_secs_f64())?;
        let (passed, ignored) = self.tests;
        if passed > 0 {
            // A skipped test returns early, so the test harness counts it as passed. Subtract these
            // tests.
            let skipped = self.skipped.iter().map(|(name, _)| name).collect::<BTreeSet<_>>().len();
            let passed = passed.saturating_sub(skipped);
            write!(f, "  {passed} passed, {skipped} skipped, {ignored} ignored")?;
        }
        self.skipped.iter().try_for_each(|(name, reason)| write!(f, "\n  skipped {name}: {reason}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn skipped_tests_do_not_count_as_passed() {
        let mut outcome = Outcome { name: "tests", ..Outcome::default() };
        outcome.count_tests("test result: ok. 3 passed; 0 failed; 1 ignored; 0 measured");
        outcome.count_tests("test result: ok. 12 passed; 0 failed; 0 ignored; 0 measured");
        outcome.skipped.insert(("redis::replies".into(), "Redis is not installed".into()));
        let summary = outcome.to_string();
        assert!(summary.starts_with("ok "), "{summary}");
        assert!(summary.contains("14 passed, 1 skipped, 1 ignored"), "{summary}");
        assert!(summary.ends_with("skipped redis::replies: Redis is not installed"), "{summary}");
    }

    #[test]
    fn a_step_that_lacks_its_tool_is_not_reported_as_ok() {
        let mut outcome = Outcome { name: "wheel", ..Outcome::default() };
        outcome.skipped.insert(("wheel".into(), "maturin is not installed".into()));
        assert!(outcome.to_string().starts_with("skipped wheel"));
    }
}
