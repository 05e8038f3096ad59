//! Runs the simulator or tests against a build and parses their output.

use std::io::{self, Read};
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};

use super::build::Builder;
use super::switch::VARIABLE;

/// The outcome of testing a mutant.
#[derive(Clone, Debug, PartialEq, Serialize)]
#[serde(tag = "outcome", rename_all = "snake_case")]
pub enum Outcome {
    /// The simulator detected the mutant.
    Killed {
        /// Number of seeds tried, including the failing one.
        seeds: u64,
        /// The seed that failed.
        seed: u64,
        /// The violated invariant.
        invariant: String,
        /// The failure message.
        message: String,
    },
    /// Tests detected the mutant.
    KilledByTests {
        /// The tests that failed.
        tests: Vec<String>,
    },
    /// The mutant was not detected.
    Survived {
        /// Number of seeds tried; 0 for tests.
        seeds: u64,
    },
    /// The mutant compiles; nothing was run.
    Compiles,
    /// The mutant could not be tested.
    Error {
        /// The error message.
        message: String,
    },
}

/// The seeds to try and their time limit.
#[derive(Clone, Copy, Debug)]
pub struct Seeds {
    /// First seed.
    pub first: u64,
    /// Maximum number of seeds.
    pub count: u64,
    /// Time limit for all seeds together.
    pub time_max: Duration,
}

/// The last line of the simulator's output.
#[derive(Debug, Deserialize)]
struct Summary {
    seeds: u64,
    failures: Vec<Failure>,
}

#[derive(Debug, Deserialize)]
struct Failure {
    seed: u64,
    invariant: String,
    message: String,
}

/// The exit status and output of a program.
pub(super) struct Ended {
    /// Exit code, or `None` if the program timed out or was killed by a signal.
    pub(super) code: Option<i32>,
    pub(super) stdout: String,
    pub(super) stderr: String,
    pub(super) in_time: bool,
}

/// Runs the simulator until a seed fails. `number` enables one of the compiled-in mutants; 0
/// enables none.
#[must_use]
pub fn simulate(simulator: &Path, number: usize, seeds: Seeds) -> Outcome {
    simulate_with(simulator, &[], number, seeds)
}

/// Like [`simulate`], but also passes `flags` to the simulator.
#[must_use]
pub fn simulate_with(simulator: &Path, flags: &[&str], number: usize, seeds: Seeds) -> Outcome {
    let mut command = Command::new(simulator);
    command
        .args(flags)
        .env(VARIABLE, number.to_string())
        .args(["--seeds", &seeds.count.to_string(), "--first-seed", &seeds.first.to_string()])
        .args(["--until-failure", "--json", "--shrink-runs", "0"]);
    match run(&mut command, seeds.time_max) {
        Ok(ended) => judge(&ended, seeds.first),
        Err(error) => Outcome::Error { message: format!("{}: {error}", simulator.display()) },
    }
}

fn judge(ended: &Ended, first: u64) -> Outcome {
    if !ended.in_time {
        return Outcome::Error { message: "the simulator took too long".to_owned() };
    }
    let last = ended.stdout.lines().last().unwrap_or_default();
    let summary: Result<Summary, _> = serde_json::from_str(last);
    match (ended.code, summary) {
        (Some(0), Ok(summary)) => Outcome::Survived { seeds: summary.seeds },
        (Some(1), Ok(summary)) => {
            let Some(failure) = summary.failures.into_iter().min_by_key(|failure| failure.seed)
            else {
                return Outcome::Error { message: "it failed, but names no seed".to_owned() };
            };
            let Failure { seed, invariant, message } = failure;
            Outcome::Killed { seeds: seed.saturating_sub(first) + 1, seed, invariant, message }
        }
        (code, _) => {
            let tail: Vec<&str> = ended.stderr.lines().rev().take(3).collect();
            let tail = tail.into_iter().rev().collect::<Vec<_>>().join(" | ");
            Outcome::Error { message: format!("the simulator ended with {code:?}: {tail}") }
        }
    }
}

/// Runs the already compiled tests of `selection` (arguments of `cargo test`). `number` is as in
/// [`simulate`].
#[must_use]
pub fn test(builder: &Builder, selection: &[&str], number: usize, time_max: Duration) -> Outcome {
    let args: Vec<&str> =
        ["test"].iter().chain(selection).chain(&["--no-fail-fast"]).copied().collect();
    match run(builder.cargo(&args).env(VARIABLE, number.to_string()), time_max) {
        Ok(Ended { in_time: false, .. }) => Outcome::KilledByTests { tests: vec!["(hang)".into()] },
        Ok(Ended { code: Some(0), .. }) => Outcome::Survived { seeds: 0 },
        Ok(ended) => Outcome::KilledByTests { tests: failed_tests(&ended.stdout) },
        Err(error) => Outcome::Error { message: error.to_string() },
    }
}

/// Extracts the test names from the failure lists.
fn failed_tests(stdout: &str) -> Vec<String> {
    let lines = stdout.lines().filter_map(|line| line.strip_prefix("    "));
    // Accept only function paths, because test output may be indented too.
    let is_name = |name: &&str| {
        let letter = |c: char| c.is_alphanumeric() || c == '_';
        name.starts_with(letter) && name.chars().all(|c| letter(c) || c == ':')
    };
    let mut names: Vec<String> = lines.filter(is_name).map(str::to_owned).collect();
    names.sort();
    names.dedup();
    names
}

/// A process group that is killed when it is dropped, or when this program is interrupted.
struct Group {
    /// A shell that kills its own group once its standard input is closed.
    leader: Child,
}

impl Group {
    fn new() -> io::Result<Self> {
        let mut shell = Command::new("sh");
        shell.args(["-c", "read line; kill -s KILL -- -$$"]).stdin(Stdio::piped()).process_group(0);
        Ok(Self { leader: shell.spawn()? })
    }
}

impl Drop for Group {
    fn drop(&mut self) {
        // `wait` closes the standard input first.
        let _ = self.leader.wait();
    }
}

/// Runs a program to completion, or kills it after `time_max`. Kills its children in either case.
pub(super) fn run(command: &mut Command, time_max: Duration) -> io::Result<Ended> {
    let start = Instant::now();
    let group = Group::new()?;
    command.process_group(group.leader.id().cast_signed());
    let mut child =
        command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn()?;
    let stdout = drain(child.stdout.take());
    let stderr = drain(child.stderr.take());
    let status = loop {
        if let Some(status) = child.try_wait()? {
            break Some(status);
        }
        if start.elapsed() > time_max {
            child.kill()?;
            child.wait()?;
            break None;
        }
        std::thread::sleep(Duration::from_millis(5));
    };
    drop(group);
    Ok(Ended {
        code: status.and_then(|status| status.code()),
        stdout: stdout.join().unwrap_or_default(),
        stderr: stderr.join().unwrap_or_default(),
        in_time: status.is_some(),
    })
}

/// Reads a stream to its end on another thread, so that the program never blocks on a full pipe.
fn drain(stream: Option<impl Read + Send + 'static>) -> std::thread::JoinHandle<String> {
    std::thread::spawn(move || {
        let mut bytes = Vec::new();
        if let Some(mut stream) = stream {
            let _ = stream.read_to_end(&mut bytes);
        }
        String::from_utf8_lossy(&bytes).into_owned()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ended(code: i32, stdout: &str) -> Ended {
        Ended { code: Some(code), stdout: stdout.to_owned(), stderr: String::new(), in_time: true }
    }

    #[test]
    fn the_lowest_failing_seed_counts() {
        let line = r#"progress
{"seeds": 9, "failures": [{"seed": 107, "invariant": "b", "message": "y"},
"#
        .replace(",\n", ", ")
            + r#"{"seed": 103, "invariant": "a", "message": "x"}], "seconds": 1.5}"#;
        let killed = Outcome::Killed {
            seeds: 4,
            seed: 103,
            invariant: "a".to_owned(),
            message: "x".to_owned(),
        };
        assert_eq!(judge(&ended(1, &line), 100), killed);
    }

    #[test]
    fn a_crash_of_the_simulator_is_no_kill() {
        let none = r#"{"seeds": 50, "failures": [], "seconds": 2}"#;
        assert_eq!(judge(&ended(0, none), 1), Outcome::Survived { seeds: 50 });
        assert!(matches!(judge(&ended(101, ""), 1), Outcome::Error { .. }));
        assert!(matches!(judge(&ended(1, none), 1), Outcome::Error { .. }));
        let late = Ended { in_time: false, ..ended(0, none) };
        assert!(matches!(judge(&late, 1), Outcome::Error { .. }));
    }

    #[test]
    fn a_hanging_program_is_killed_with_its_children() {
        let start = Instant::now();
        let mut shell = Command::new("sh");
        shell.args(["-c", "sleep 120 & wait"]);
        assert!(!run(&mut shell, Duration::from_millis(200)).expect("it starts").in_time);
        assert!(start.elapsed() < Duration::from_secs(120), "the child kept the output open");
    }

    #[test]
    fn failing_tests_are_named_once() {
        let text = "failures:\n\n---- a::b stdout ----\nfound Some(\n    ),\n\nfailures:\n    a::b\n    c\n\n";
        assert_eq!(failed_tests(&format!("{text}{text}")), ["a::b", "c"]);
    }
}
