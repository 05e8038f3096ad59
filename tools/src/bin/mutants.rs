//! Injects known bugs (mutants) into a copy of the product, enables one at a time, and reports how
//! many seeds the simulator needs to detect each.
//!
//! Run `cargo mutants` in the repository root. Exits with 1 if a mutant survives or cannot be
//! tested, or if the unmodified product fails.

use std::collections::BTreeMap;
use std::io::IsTerminal;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::{Duration, Instant};

use clap::{Parser, ValueEnum};
use coracle_tools::mutants::build::{BuildError, Builder};
use coracle_tools::mutants::patch::{self, Mutant, Part};
use coracle_tools::mutants::report::{self, Tried};
use coracle_tools::mutants::trial::{self, Outcome, Seeds};
use coracle_tools::repository_root;

/// Enables known bugs one at a time and checks that the simulator detects each.
#[derive(Debug, Parser)]
struct Options {
    /// Test only these mutants; may be repeated.
    #[arg(long, value_name = "NAME", num_args = 1..)]
    only: Vec<String>,
    /// Maximum number of seeds per mutant.
    #[arg(long, default_value_t = 1000)]
    seeds: u64,
    /// The first seed.
    #[arg(long, default_value_t = 1)]
    first_seed: u64,
    /// Number of seeds that the unmodified product must pass; 0 skips this check.
    #[arg(long, default_value_t = 50)]
    clean_seeds: u64,
    /// Time limit per mutant, in seconds.
    #[arg(long, default_value_t = 900)]
    seconds_max: u64,
    /// How to test the mutants.
    #[arg(long, value_enum, default_value_t = With::Sim)]
    with: With,
    /// List the mutants and exit.
    #[arg(long)]
    list: bool,
    /// Also write the results to this file, as JSON.
    #[arg(long, value_name = "FILE")]
    json: Option<PathBuf>,
    /// Also write the results into the table in this Markdown file.
    #[arg(long, value_name = "FILE")]
    markdown: Option<PathBuf>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum With {
    /// The simulator.
    Sim,
    /// The tests of the crate that contains the mutant.
    Tests,
    /// The simulator's WAL-only scenario, run as a test (`CORACLE_SEEDS` seeds).
    WalOnly,
    /// The simulator, with durable state machines.
    Durable,
    /// The simulator, with the balancer and the catalog.
    Balancer,
    /// Only the compiler.
    Check,
}

fn main() -> ExitCode {
    let options = Options::parse();
    let chosen = match patch::all(&repository_root()) {
        Ok(mutants) => choose(mutants, &options.only),
        Err(error) => Err(error.to_string()),
    };
    let chosen = match chosen {
        Ok(chosen) => chosen,
        Err(message) => {
            eprintln!("{message}");
            return ExitCode::from(2);
        }
    };
    if options.list {
        for mutant in chosen {
            println!("{:<28} {:<8} {}", mutant.name, format!("{:?}", mutant.part), mutant.what);
        }
        return ExitCode::SUCCESS;
    }
    match run(&options, &chosen) {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(message) => {
            eprintln!("{message}");
            ExitCode::FAILURE
        }
    }
}

fn choose(mut mutants: Vec<Mutant>, only: &[String]) -> Result<Vec<Mutant>, String> {
    if let Some(name) = only.iter().find(|name| mutants.iter().all(|m| m.name != **name)) {
        return Err(format!("there is no mutant {name}; --list shows them"));
    }
    mutants.retain(|mutant| only.is_empty() || only.contains(&mutant.name));
    Ok(mutants)
}

fn run(options: &Options, chosen: &[Mutant]) -> Result<bool, String> {
    let builder = Builder::new(&repository_root());
    let mut trials = Trials { builder, options, tried: BTreeMap::new() };
    let together = trials.together(chosen)?;
    for (nth, mutant) in chosen.iter().enumerate().filter(|(nth, _)| !together[*nth]) {
        trials.alone(nth, mutant);
    }
    let tried: Vec<Tried> = trials.tried.into_values().collect();
    println!("\n{}\n{}", report::text(&tried), report::summary(&tried));
    if let Some(file) = &options.json {
        let text = serde_json::to_string_pretty(&tried).map_err(|error| error.to_string())?;
        write(file, &(text + "\n"))?;
    }
    if let Some(file) = &options.markdown {
        let page = std::fs::read_to_string(file).unwrap_or_default();
        write(file, &report::markdown(&page, &tried))?;
    }
    Ok(tried.iter().all(Tried::is_good))
}

/// The results so far, keyed by each mutant's position in the list.
struct Trials<'a> {
    builder: Builder,
    options: &'a Options,
    tried: BTreeMap<usize, Tried>,
}

impl Trials<'_> {
    /// Tests the unmodified product and all mutants that can share one build. Returns which mutants
    /// were included.
    fn together(&mut self, chosen: &[Mutant]) -> Result<Vec<bool>, String> {
        let are_there = self.builder.put_in_many(chosen).map_err(|error| error.to_string())?;
        let count = are_there.iter().filter(|is_there| **is_there).count();
        announce(&format!("{count} of {} mutants in one build", chosen.len()));
        let mut parts: Vec<Part> = chosen.iter().map(|mutant| mutant.part).collect();
        parts.dedup();
        let start = Instant::now();
        let mut built = Built { simulator: None, took: Duration::ZERO };
        for part in parts {
            built = self.build(part).map_err(|error| error.to_string())?;
        }
        println!("{count} mutants in one build: {:.1} s", start.elapsed().as_secs_f64());
        if let Some(simulator) = &built.simulator {
            self.without_any(simulator)?;
        }
        built.took = Duration::ZERO; // the shared build is not counted per mutant
        for (nth, mutant) in chosen.iter().enumerate().filter(|(nth, _)| are_there[*nth]) {
            announce(&mutant.name);
            self.attempt(nth, mutant, nth + 1, Ok(&built));
        }
        Ok(are_there)
    }

    /// Tests a mutant in a separate build.
    fn alone(&mut self, nth: usize, mutant: &Mutant) {
        announce(&format!("{}, alone", mutant.name));
        let built = self.builder.put_in(mutant).and_then(|()| self.build(mutant.part));
        self.attempt(nth, mutant, 0, built.as_ref());
    }

    /// Checks that the unmodified product passes. Otherwise every mutant would appear to be
    /// detected.
    fn without_any(&self, simulator: &Path) -> Result<(), String> {
        if self.options.clean_seeds == 0 {
            return Ok(());
        }
        let start = Instant::now();
        match self.simulate(simulator, 0, self.options.clean_seeds) {
            Outcome::Survived { seeds } => {
                let took = start.elapsed().as_secs_f64();
                println!("without any mutant: {seeds} seeds pass ({took:.1} s)");
                Ok(())
            }
            other => Err(format!("the unmodified code fails, so no mutants are run: {other:?}")),
        }
    }

    fn build(&self, part: Part) -> Result<Built, BuildError> {
        let (simulator, took) = match self.options.with {
            With::Check => (None, self.builder.check()?),
            With::Tests | With::WalOnly => (None, self.builder.tests(self.selection(part))?),
            With::Sim | With::Durable | With::Balancer => {
                let (simulator, took) = self.builder.simulator()?;
                (Some(simulator), took)
            }
        };
        Ok(Built { simulator, took })
    }

    fn attempt(
        &mut self,
        nth: usize,
        mutant: &Mutant,
        number: usize,
        built: Result<&Built, &BuildError>,
    ) {
        let start = Instant::now();
        let outcome = match built {
            Err(error) => Outcome::Error { message: error.to_string() },
            Ok(_) if self.options.with == With::Check => Outcome::Compiles,
            Ok(Built { simulator: Some(simulator), .. }) => {
                self.simulate(simulator, number, self.options.seeds)
            }
            Ok(_) => {
                let time_max = Duration::from_secs(self.options.seconds_max);
                trial::test(&self.builder, self.selection(mutant.part), number, time_max)
            }
        };
        let result = Tried {
            name: mutant.name.clone(),
            part: mutant.part,
            what: mutant.what.clone(),
            outcome,
            build_seconds: built.map_or(0.0, |built| built.took.as_secs_f64()),
            run_seconds: start.elapsed().as_secs_f64(),
        };
        let (seeds, by) = result.cells();
        println!(
            "{:<28} {seeds:>7}  {by} (build {:.1} s, run {:.1} s)",
            mutant.name, result.build_seconds, result.run_seconds
        );
        self.tried.insert(nth, result);
    }

    /// Runs up to `count` seeds with mutant `number` enabled.
    fn simulate(&self, simulator: &Path, number: usize, count: u64) -> Outcome {
        let flags: &[&str] = match self.options.with {
            With::Durable => &["--durable"],
            With::Balancer => &["--balancer"],
            _ => &[],
        };
        let time_max = Duration::from_secs(self.options.seconds_max);
        let seeds = Seeds { first: self.options.first_seed, count, time_max };
        trial::simulate_with(simulator, flags, number, seeds)
    }

    /// Returns the cargo arguments that select the tests for a mutant in `part`.
    fn selection(&self, part: Part) -> &'static [&'static str] {
        match self.options.with {
            With::WalOnly => &["-p", "coracle-sim", "--lib", "wal_only::tests::the_log"],
            _ => test_selection(part),
        }
    }
}

/// The output and duration of a build.
struct Built {
    simulator: Option<PathBuf>,
    took: Duration,
}

/// Returns the cargo arguments for the tests that best cover `part`.
fn test_selection(part: Part) -> &'static [&'static str] {
    match part {
        Part::Wal => &["-p", "coracle-wal", "--lib", "--tests"],
        Part::Engine => &["-p", "coracle-engine", "--lib", "--tests"],
        Part::Server => &["-p", "coracle", "--lib"],
    }
}

fn announce(what: &str) {
    if std::io::stderr().is_terminal() {
        eprintln!("... {what}");
    }
}

fn write(file: &Path, text: &str) -> Result<(), String> {
    std::fs::write(file, text).map_err(|error| format!("cannot write {}: {error}", file.display()))
}
