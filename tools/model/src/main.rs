//! `cargo model`: checks the engine's Raft code in all states of small scenarios.
//!
//! `docs/raft.md` says what that covers. Start with `catalog.rs` and `search.rs`.

#[macro_use]
mod probe;

mod catalog;
mod cluster;
mod guards;
mod history;
mod node;
mod progress;
mod quorum;
mod render;
mod scenario;
mod search;
mod shared;
mod violation;

// Declares `raft`, `acks` and the modules that they need.
include!(concat!(env!("OUT_DIR"), "/engine.rs"));

use std::process::ExitCode;
use std::time::Instant;

use guards::Guard;
use scenario::Scenario;
use search::{Counterexample, Report};
use types::{LogIndex, NodeId, ShardId, Term};
use violation::Kind;

const USAGE: &str = "\
usage: cargo model                       check all scenarios, with and without their guards
       cargo model --quick               check the small ones
       cargo model SCENARIO [--late N]   check one, with up to N late messages or disks
       cargo model --without GUARD       print the counterexample that a guard prevents";

fn main() -> ExitCode {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
    let scenarios = catalog::all();
    match run(&arguments, &scenarios) {
        Some(true) => ExitCode::SUCCESS,
        Some(false) => ExitCode::FAILURE,
        None => {
            eprintln!("{USAGE}\n\nscenarios and their guards:");
            for scenario in &scenarios {
                let guards: Vec<_> = guards_of(scenario).map(|guard| guard.name).collect();
                eprintln!("  {:22} {}", scenario.name, guards.join(", "));
            }
            ExitCode::from(2)
        }
    }
}

/// Returns whether all checks have passed, or `None` if the arguments are invalid.
fn run(arguments: &[&str], scenarios: &[Scenario]) -> Option<bool> {
    let find = |name: &str| scenarios.iter().find(|scenario| scenario.name == name).cloned();
    let quick = catalog::QUICK.iter().map(|(name, _)| name);
    for name in guards::ALL.iter().map(|guard| &guard.scenario).chain(quick) {
        assert!(find(name).is_some(), "the catalog has no scenario `{name}`");
    }
    let selected: Vec<_> = match *arguments {
        [] => scenarios.to_vec(),
        ["--quick"] => {
            let limited = |&(name, late_max)| Some(find(name)?.with_late_max(late_max));
            catalog::QUICK.iter().filter_map(limited).collect()
        }
        ["--without", name] => {
            let guard = guards::ALL.iter().find(|guard| guard.name == name)?;
            guards::remove(Some(guard));
            return Some(check(&find(guard.scenario)?, Some(guard.prevents)));
        }
        [name] => vec![find(name)?],
        [name, "--late", count] => {
            return Some(check(&find(name)?.with_late_max(count.parse().ok()?), None));
        }
        _ => return None,
    };
    let mut has_passed = true;
    for scenario in &selected {
        has_passed &= check(scenario, None);
        for guard in guards_of(scenario) {
            has_passed &= fails_without(guard, scenario);
        }
    }
    Some(has_passed)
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
            println!("    without {name}: {}", found.description);
            return true;
        }
        Some(found) => println!("FAILED: in the preparation without {name}, {}", found.description),
        None => {
            println!("FAILED: no {prevents:?} with `{without}` for `{code}` in {file} ({name})")
        }
    }
    false
}
