//! Searches for a seed or a test that fails with a mutant and passes without it.

use std::collections::BTreeSet;
use std::io;
use std::process::Command;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use super::killer::Killer;
use super::programs::{Programs, TestProgram};
use super::switch::VARIABLE;
use super::trial::{self, Ended, Outcome, Seeds};

/// Time after which a single test is stopped.
const TEST_TIME_MAX: Duration = Duration::from_secs(60);

/// A test that was stopped counts as hanging if it is this many times faster without the mutant.
const HANG_FACTOR: u32 = 4;

/// Runs checks against one build. Several threads can share it.
#[derive(Debug)]
#[non_exhaustive]
pub struct Search {
    programs: Programs,
    seeds: Seeds,
    /// The modes and seeds that are known to pass without a mutant.
    clean: Mutex<BTreeSet<(Option<&'static str>, u64)>>,
}

impl Search {
    /// Creates a search that falls back to `seeds`. Their time limit also applies to tests.
    #[must_use]
    pub fn new(programs: Programs, seeds: Seeds) -> Self {
        Self { programs, seeds, clean: Mutex::default() }
    }

    /// Tries the seed or the tests that `killer` names against mutant `number`, and then all other
    /// seeds of the mode or tests of the package. If one of those kills it, also returns a killer
    /// that names it.
    #[must_use]
    pub fn run(&self, number: usize, killer: &Killer) -> (Outcome, Option<Killer>) {
        match *killer {
            Killer::Sim { mode, seed: hint } => {
                let outcome = self.find_seed(number, mode, hint);
                let better = match outcome {
                    Outcome::Killed { seed, .. } if hint != Some(seed) => {
                        Some(Killer::Sim { mode, seed: Some(seed) })
                    }
                    _ => None,
                };
                (outcome, better)
            }
            Killer::Test { package, lib_only, ref filter } => {
                let outcome = self.run_tests(number, killer, true);
                let better = match &outcome {
                    Outcome::KilledByTests { tests } => tests
                        .iter()
                        .find(|name| filter.is_empty() || !name.contains(filter))
                        .map(|name| Killer::Test { package, lib_only, filter: name.clone() }),
                    _ => None,
                };
                (outcome, better)
            }
        }
    }

    /// Like [`Search::run`], but runs no tests outside the killer's filter.
    #[must_use]
    pub fn run_filtered(&self, number: usize, killer: &Killer) -> Outcome {
        match *killer {
            Killer::Sim { mode, seed } => self.find_seed(number, mode, seed),
            Killer::Test { .. } => self.run_tests(number, killer, false),
        }
    }

    /// Runs `count` seeds of the simulator without any mutant.
    #[must_use]
    pub fn run_clean(&self, mode: Option<&str>, count: u64) -> Outcome {
        self.simulate(0, mode, Seeds { count, ..self.seeds })
    }

    fn simulate(&self, number: usize, mode: Option<&str>, seeds: Seeds) -> Outcome {
        match &self.programs.simulator {
            Some(simulator) => trial::simulate_with(simulator, mode.as_slice(), number, seeds),
            None => Outcome::Error { message: "the simulator was not built".to_owned() },
        }
    }

    fn find_seed(&self, number: usize, mode: Option<&'static str>, hint: Option<u64>) -> Outcome {
        let only = |first| Seeds { first, count: 1, ..self.seeds };
        let outcome = hint
            .map(|seed| self.simulate(number, mode, only(seed)))
            .filter(|outcome| matches!(outcome, Outcome::Killed { .. }))
            .unwrap_or_else(|| self.simulate(number, mode, self.seeds));
        let Outcome::Killed { seed, .. } = outcome else { return outcome };
        let clean = || self.clean.lock().unwrap_or_else(PoisonError::into_inner);
        if !clean().contains(&(mode, seed)) {
            if !matches!(self.simulate(0, mode, only(seed)), Outcome::Survived { .. }) {
                let killer = Killer::Sim { mode, seed: Some(seed) };
                return Outcome::Error { message: format!("`{killer}` fails without any mutant") };
            }
            clean().insert((mode, seed));
        }
        outcome
    }

    fn run_tests(&self, number: usize, killer: &Killer, fall_back: bool) -> Outcome {
        self.candidates(killer, fall_back)
            .and_then(|tests| self.find_test(number, tests))
            .unwrap_or_else(|error| Outcome::Error { message: error.to_string() })
    }

    /// Returns the tests to try, starting with those that match the filter.
    fn candidates(&self, killer: &Killer, fall_back: bool) -> io::Result<Vec<Test<'_>>> {
        let mut tests = Vec::new();
        if let Killer::Test { package, lib_only, filter } = killer {
            for program in &self.programs.tests {
                if program.package == *package && (program.is_lib || !lib_only) {
                    tests.extend(list(program, filter)?);
                }
            }
            tests.retain(|test| fall_back || test.name.contains(filter));
            tests.sort_by_key(|test| !test.name.contains(filter));
        }
        Ok(tests)
    }

    /// Runs each test in its own process, so that a hang or an abort can be attributed to it.
    fn find_test(&self, number: usize, tests: Vec<Test<'_>>) -> io::Result<Outcome> {
        let start = Instant::now();
        let time_max = self.seeds.time_max.min(TEST_TIME_MAX);
        let mut outcome = Outcome::Survived { seeds: 0 };
        for Test { program, name, is_named } in tests {
            if start.elapsed() > self.seeds.time_max {
                return Err(io::Error::other("the tests took too long"));
            }
            let mut args = vec!["--exact", &name];
            args.extend(is_named.then_some("--include-ignored"));
            let mutated = execute(program, &args, number, time_max)?;
            if mutated.code == Some(0) {
                continue;
            }
            let time_max = if mutated.in_time { time_max } else { time_max / HANG_FACTOR };
            if execute(program, &args, 0, time_max)?.code == Some(0) {
                return Ok(Outcome::KilledByTests { tests: vec![name] });
            }
            let message = format!("{name} fails or is too slow without any mutant");
            outcome = Outcome::Error { message };
        }
        Ok(outcome)
    }
}

struct Test<'a> {
    program: &'a TestProgram,
    name: String,
    /// Whether the mutant names the test, which then runs even if it is ignored.
    is_named: bool,
}

fn list<'a>(program: &'a TestProgram, filter: &str) -> io::Result<Vec<Test<'a>>> {
    let ended = execute(program, &["--list"], 0, TEST_TIME_MAX)?;
    if ended.code != Some(0) {
        let path = program.path.display();
        return Err(io::Error::other(format!("cannot list the tests of {path}: {}", ended.stderr)));
    }
    let names = ended.stdout.lines().filter_map(|line| line.strip_suffix(": test"));
    let is_named = |name: &str| !filter.is_empty() && name.contains(filter);
    Ok(names
        .map(|name| Test { program, name: name.to_owned(), is_named: is_named(name) })
        .collect())
}

fn execute(
    program: &TestProgram,
    args: &[&str],
    number: usize,
    time_max: Duration,
) -> io::Result<Ended> {
    let mut command = Command::new(&program.path);
    command
        .args(args)
        .current_dir(&program.dir)
        .env("CARGO_MANIFEST_DIR", &program.dir)
        .env("PROPTEST_MAX_SHRINK_ITERS", "0")
        .env(VARIABLE, number.to_string());
    trial::run(&mut command, time_max)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A test program in which `broken` always fails, and `strict` detects mutant 1.
    const TESTS: &str = r#"case "$1 $2 $CORACLE_MUTANT" in
        --list*) printf '%s: test\n' broken lax strict;;
        *broken* | *"strict 1") exit 101;;
    esac"#;

    /// A simulator in which seed 9 always fails, and seed 3 detects mutant 1.
    const SIMULATOR: &str = r#"case "$2 from $4 with $CORACLE_MUTANT" in
        "1 from 9"*) seed=9;;
        "1 from 3 with 1" | "5 from 1 with 1") seed=3;;
        *) echo '{"seeds": '$2', "failures": []}'; exit;;
    esac
    echo '{"seeds": 1, "failures": [{"seed": '$seed', "invariant": "", "message": ""}]}'
    exit 1"#;

    fn search(script: &str, number: usize, killer: &str) -> (Outcome, Option<String>) {
        let temp = tempfile::tempdir().expect("a directory");
        let (dir, path) = (temp.path().to_owned(), temp.path().join("program"));
        // If this process wrote the file, a concurrent fork could keep it open and cause ETXTBSY.
        let write = r#"printf '#!/bin/sh\n%s\n' "$0" > program && chmod +x program"#;
        Command::new("sh").args(["-c", write, script]).current_dir(&dir).status().expect("it runs");
        let simulator = Some(path.clone());
        let tests = vec![TestProgram { package: "coracle".into(), is_lib: true, path, dir }];
        let seeds = Seeds { first: 1, count: 5, time_max: TEST_TIME_MAX };
        let search = Search::new(Programs { simulator, tests }, seeds);
        let (outcome, better) = search.run(number, &killer.parse().expect("it is valid"));
        (outcome, better.map(|killer| killer.to_string()))
    }

    #[test]
    fn a_test_kills_only_if_it_passes_without_the_mutant() {
        let killed = Outcome::KilledByTests { tests: vec!["strict".into()] };
        assert_eq!(search(TESTS, 1, "test coracle str"), (killed.clone(), None));
        for stale in ["test coracle lax", "test coracle missing", "test coracle broken"] {
            let better = Some("test coracle strict".into());
            assert_eq!(search(TESTS, 1, stale), (killed.clone(), better));
            assert!(matches!(search(TESTS, 2, stale), (Outcome::Error { .. }, None)));
        }
    }

    #[test]
    fn a_seed_kills_only_if_it_passes_without_the_mutant() {
        assert!(matches!(search(SIMULATOR, 1, "sim --seed 3"), (Outcome::Killed { .. }, None)));
        assert_eq!(search(SIMULATOR, 1, "sim --seed 2").1.as_deref(), Some("sim --seed 3"));
        assert_eq!(search(SIMULATOR, 2, "sim --seed 3"), (Outcome::Survived { seeds: 5 }, None));
        assert!(matches!(search(SIMULATOR, 1, "sim --seed 9"), (Outcome::Error { .. }, None)));
    }
}
