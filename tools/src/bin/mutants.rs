//! Injects known bugs (mutants) into a copy of the product, enables one at a time, and runs the
//! check that should detect it.
//!
//! Run `cargo mutants` in the repository root. Exits with 1 if a mutant survives or cannot be
//! tested, or if the unmodified product fails.

use std::collections::BTreeSet;
use std::io::{self, Write as _};
use std::num::NonZero;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc;
use std::thread;
use std::time::{Duration, Instant};

use clap::{Parser, ValueEnum};
use coracle_tools::mutants::killer::Killer;
use coracle_tools::mutants::patch::{self, Mutant, Part};
use coracle_tools::mutants::programs::Programs;
use coracle_tools::mutants::report::{self, Tried};
use coracle_tools::mutants::search::Search;
use coracle_tools::mutants::trial::{Outcome, Seeds};
use coracle_tools::repository_root;

/// Enables known bugs one at a time and checks that the simulator or a test detects each.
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
    /// Number of seeds that the unmodified product must pass first, in each mode. A seed that kills
    /// a mutant is always checked.
    #[arg(long, default_value_t = 0)]
    clean_seeds: u64,
    /// Time limit per mutant, in seconds.
    #[arg(long, default_value_t = 900)]
    seconds_max: u64,
    /// How to test the mutants [default: the `Killed-by:` line of each patch].
    #[arg(long, value_enum)]
    with: Option<With>,
    /// The cargo profile for the build.
    #[arg(long, default_value = "dev")]
    profile: String,
    /// Number of mutants to test at once [default: all cores].
    #[arg(long)]
    jobs: Option<NonZero<usize>>,
    /// Rewrite the `Killed-by:` line of a mutant that another seed or test killed.
    #[arg(long)]
    update: bool,
    /// List the mutants with their killers and exit.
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
    /// The simulator, with tables, timers and feeds.
    Services,
    /// The simulator, with releases that change tables.
    Upgrades,
    /// The simulator, with messages between shards.
    Messages,
    /// The simulator, with a machine that never does the same twice.
    Once,
    /// Only the compiler.
    Check,
}

impl With {
    /// Returns the killer for a mutant in `part`, or `None` if nothing is run.
    fn killer(self, part: Part) -> Option<&'static str> {
        Some(match (self, part) {
            (Self::Sim, _) => "sim",
            (Self::Durable, _) => "sim --durable",
            (Self::Balancer, _) => "sim --balancer",
            (Self::Services, _) => "sim --services",
            (Self::Upgrades, _) => "sim --upgrades",
            (Self::Messages, _) => "sim --messages",
            (Self::Once, _) => "sim --once",
            (Self::WalOnly, _) => "test coracle-sim --lib wal_only::tests::the_log",
            (Self::Tests, Part::Wal) => "test coracle-wal",
            (Self::Tests, Part::Engine) => "test coracle-engine",
            (Self::Tests, Part::Library) => "test coracle --lib",
            (Self::Tests, Part::Server) => "test coracle-server --lib",
            (Self::Check, _) => return None,
        })
    }
}

/// A mutant to test.
struct Chosen {
    /// The number that enables it.
    number: usize,
    mutant: Mutant,
    killer: Option<Killer>,
}

fn main() -> ExitCode {
    let options = Options::parse();
    let loaded = patch::all(&repository_root())
        .map_err(|error| error.to_string())
        .and_then(|all| Ok((choose(&options, &all)?, all)));
    let (chosen, all) = match loaded {
        Ok(loaded) => loaded,
        Err(message) => {
            eprintln!("{message}");
            return ExitCode::from(2);
        }
    };
    if options.list {
        return match list(&chosen) {
            // The reader may stop early, as `head` does.
            Err(error) if error.kind() != io::ErrorKind::BrokenPipe => {
                eprintln!("cannot print the list: {error}");
                ExitCode::FAILURE
            }
            _ => ExitCode::SUCCESS,
        };
    }
    match run(&options, &all, &chosen) {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(message) => {
            eprintln!("{message}");
            ExitCode::FAILURE
        }
    }
}

fn list(chosen: &[Chosen]) -> io::Result<()> {
    let mut out = io::stdout().lock();
    for Chosen { mutant, killer, .. } in chosen {
        let killer = killer.as_ref().map_or_else(String::new, |killer| format!(" [{killer}]"));
        let part = format!("{:?}", mutant.part);
        writeln!(out, "{:<28} {part:<8} {}{killer}", mutant.name, mutant.what)?;
    }
    Ok(())
}

fn choose(Options { only, with, .. }: &Options, all: &[Mutant]) -> Result<Vec<Chosen>, String> {
    if let Some(name) = only.iter().find(|name| all.iter().all(|m| m.name != **name)) {
        return Err(format!("there is no mutant {name}; --list shows them"));
    }
    let root = repository_root();
    let mut chosen = Vec::new();
    for (number, mutant) in (1..).zip(all) {
        if only.is_empty() || only.contains(&mutant.name) {
            let killer = match with {
                Some(with) => with.killer(mutant.part).map(str::parse).transpose()?,
                None => Some(Killer::of(&root, mutant).map_err(|error| error.to_string())?),
            };
            chosen.push(Chosen { number, mutant: mutant.clone(), killer });
        }
    }
    Ok(chosen)
}

fn run(options: &Options, all: &[Mutant], chosen: &[Chosen]) -> Result<bool, String> {
    let killers: Vec<Killer> = chosen.iter().filter_map(|chosen| chosen.killer.clone()).collect();
    // The build contains all mutants, so that it can be reused with another `--only`.
    println!("building {} mutants", all.len());
    let start = Instant::now();
    let programs = Programs::build(&repository_root(), &options.profile, all, &killers)
        .map_err(|error| error.to_string())?;
    println!("built in {:.1} s", start.elapsed().as_secs_f64());

    let time_max = Duration::from_secs(options.seconds_max);
    let seeds = Seeds { first: options.first_seed, count: options.seeds, time_max };
    let search = Search::new(programs, seeds);
    if options.clean_seeds > 0 {
        check_unmodified(&search, &killers, options.clean_seeds)?;
    }
    let tried = attempt_all(options, &search, chosen);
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

/// Checks that the unmodified product passes `count` seeds in each mode that `killers` use.
fn check_unmodified(search: &Search, killers: &[Killer], count: u64) -> Result<(), String> {
    let mut checked = BTreeSet::new();
    for killer in killers {
        if let Killer::Sim { mode, .. } = killer
            && checked.insert(mode)
        {
            let outcome = search.run_clean(*mode, count);
            if !matches!(outcome, Outcome::Survived { .. }) {
                return Err(format!(
                    "the unmodified code fails, so no mutants are run: {outcome:?}"
                ));
            }
        }
    }
    Ok(())
}

fn attempt_all(options: &Options, search: &Search, chosen: &[Chosen]) -> Vec<Tried> {
    let jobs = options.jobs.or_else(|| thread::available_parallelism().ok());
    let next = AtomicUsize::new(0);
    let (sender, results) = mpsc::channel();
    thread::scope(|scope| {
        for _ in 0..jobs.map_or(1, NonZero::get) {
            scope.spawn(|| {
                while let Some(chosen) = chosen.get(next.fetch_add(1, Ordering::Relaxed)) {
                    sender.send(attempt(options, search, chosen)).expect("the receiver is alive");
                }
            });
        }
    });
    let mut tried: Vec<Tried> = results.try_iter().collect();
    tried.sort_by(|a, b| (a.part, &a.name).cmp(&(b.part, &b.name)));
    tried
}

fn attempt(options: &Options, search: &Search, chosen: &Chosen) -> Tried {
    let Chosen { number, mutant, killer } = chosen;
    let start = Instant::now();
    let (mut outcome, better) = match (killer, options.with) {
        (None, _) => (Outcome::Compiles, None),
        (Some(killer), Some(With::WalOnly)) => (search.run_filtered(*number, killer), None),
        (Some(killer), _) => search.run(*number, killer),
    };
    if options.update
        && let Some(better) = &better
        && let Err(error) = better.store(&repository_root(), mutant)
    {
        outcome = Outcome::Error { message: format!("cannot update the patch: {error}") };
    }
    let tried = Tried {
        name: mutant.name.clone(),
        part: mutant.part,
        what: mutant.what.clone(),
        outcome,
        build_seconds: 0.0, // the shared build is not counted per mutant
        run_seconds: start.elapsed().as_secs_f64(),
    };
    let (seeds, by) = tried.cells();
    let better = better.map_or_else(String::new, |killer| format!("\n    Killed-by: {killer}"));
    println!("{:<28} {seeds:>7}  {by} ({:.1} s){better}", mutant.name, tried.run_seconds);
    tried
}

fn write(file: &Path, text: &str) -> Result<(), String> {
    std::fs::write(file, text).map_err(|error| format!("cannot write {}: {error}", file.display()))
}
