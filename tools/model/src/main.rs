//! `cargo model`: checks the engine's Raft code in all states of small scenarios.
//!
//! `docs/raft.md` says what that covers. Start with `catalog.rs` and `search.rs`.

mod catalog;
mod cluster;
mod guards;
mod history;
mod node;
mod probe;
mod progress;
mod quorum;
mod render;
mod scenario;
mod search;
mod shared;
mod violation;

// The copied code needs only the probes and the hints for the CPU cache from that crate.
extern crate self as coracle_wal;
use probe::{often, sometimes};
mod prefetch {
    pub fn all<T>(_items: &[T]) {}
    pub fn start_of<T: ?Sized>(_value: &T) {}
    pub fn later_header(_rest: &[u8], _record_bytes: usize) {}
}

// Declares `raft`, `acks` and the modules that they need.
include!(concat!(env!("OUT_DIR"), "/engine.rs"));

use std::process::ExitCode;
use std::time::Instant;

use collections::payloads::{PayloadIter, Payloads};
use guards::Guard;
use ids::{LogIndex, NodeId, ShardId, Term};
use scenario::Scenario;
use search::{Counterexample, Report};
use violation::Kind;

const USAGE: &str = "\
usage: cargo model                       check all scenarios, with and without their guards
       cargo model --quick               check the small ones
       cargo model SCENARIO [--late N]   check one, with up to N late messages or disks
       cargo model --without GUARD       print the counterexample that a guard prevents

A scenario prepares a shard, and tries all orders of a few events, such as timeouts and crashes.
A guard is a safety condition in the Raft code. Its scenario must fail without it.
docs/raft.md lists the properties and the bounds.";

fn main() -> ExitCode {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
    let scenarios = catalog::all();
    match run(&arguments, &scenarios) {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            eprintln!("error: {error}; see `cargo model --help`");
            ExitCode::from(2)
        }
    }
}

fn print_help(scenarios: &[Scenario]) {
    println!("{USAGE}\n\nscenarios and their guards:");
    for scenario in scenarios {
        let guards: Vec<_> = guards_of(scenario).map(|guard| guard.name).collect();
        println!("  {:22} {}", scenario.name, guards.join(", "));
    }
}

/// Returns whether all checks have passed, or what is wrong with the arguments.
fn run(arguments: &[&str], scenarios: &[Scenario]) -> Result<bool, String> {
    let find = |name: &str| {
        let found = scenarios.iter().find(|scenario| scenario.name == name);
        found.cloned().ok_or_else(|| format!("there is no scenario `{name}`"))
    };
    for name in guards::ALL.iter().map(|guard| &guard.scenario) {
        find(name)?;
    }
    let selected: Vec<_> = match *arguments {
        [] => scenarios.to_vec(),
        ["--help" | "-h"] => {
            print_help(scenarios);
            return Ok(true);
        }
        ["--quick"] => {
            let limited = |&(name, late_max)| find(name).map(|it| it.with_late_max(late_max));
            catalog::QUICK.iter().map(limited).collect::<Result<_, _>>()?
        }
        ["--without", name] => {
            let guard = guards::ALL.iter().find(|guard| guard.name == name);
            let guard = guard.ok_or_else(|| format!("there is no guard `{name}`"))?;
            let Guard { file, code, without, .. } = guard;
            println!("In engine/{file}, `{code}` becomes `{without}`. This should fail.");
            guards::remove(Some(guard));
            return Ok(check(&find(guard.scenario)?, Some(guard.prevents)));
        }
        [name] if !name.starts_with('-') => vec![find(name)?],
        [name, "--late", count] => {
            let count = count.parse().map_err(|_| format!("`{count}` is not a count"))?;
            return Ok(check(&find(name)?.with_late_max(count), None));
        }
        _ => return Err(format!("invalid arguments `{}`", arguments.join(" "))),
    };
    let mut has_passed = true;
    for scenario in &selected {
        has_passed &= check(scenario, None);
        for guard in guards_of(scenario) {
            has_passed &= fails_without(guard, scenario);
        }
    }
    println!("{}", if has_passed { "All checks passed." } else { "Some checks FAILED." });
    Ok(has_passed)
}

fn guards_of(scenario: &Scenario) -> impl Iterator<Item = &'static Guard> {
    guards::ALL.iter().filter(|guard| guard.scenario == scenario.name)
}

fn check(scenario: &Scenario, wanted: Option<Kind>) -> bool {
    let start = Instant::now();
    let Report { states, depth, unreached, counterexample } = search::explore(scenario, wanted);
    println!(
        "{:22} {} nodes, {} events, {} late: {states:8} states, depth {depth:3}, {:4.1} s",
        scenario.name,
        scenario.settings.nodes,
        scenario.events.len(),
        scenario.late_max,
        start.elapsed().as_secs_f64()
    );
    match counterexample {
        Some(Counterexample { violation, trace }) => {
            println!("{trace}FAILED: {}", violation.description)
        }
        None if unreached.is_empty() => return true,
        None => println!("FAILED: never reached {}", unreached.join(", ")),
    }
    false
}

fn fails_without(guard: &Guard, scenario: &Scenario) -> bool {
    guards::remove(Some(guard));
    let Guard { name, prevents, file, code, without, .. } = guard;
    let found = search::explore(scenario, Some(*prevents)).counterexample.map(|it| it.violation);
    guards::remove(None);
    match found {
        Some(found) if found.kind == *prevents => {
            println!("    fails as it should without {name}: {}", found.description);
            return true;
        }
        Some(found) => println!("FAILED: in the preparation without {name}, {}", found.description),
        None => {
            println!("FAILED: no {prevents:?} with `{without}` for `{code}` in {file} ({name})")
        }
    }
    false
}
