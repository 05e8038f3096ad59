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
mod render;
mod scenario;
mod search;
mod shared;

// Declares `raft`, `acks` and the modules that they need.
include!(concat!(env!("OUT_DIR"), "/engine.rs"));

use std::process::ExitCode;
use std::time::Instant;

use guards::Guard;
use scenario::Scenario;
use search::{Counterexample, Report};
use types::{LogIndex, NodeId, ShardId, Term};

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
    for name in guards::ALL.iter().map(|guard| &guard.scenario).chain(catalog::QUICK) {
        assert!(find(name).is_some(), "the catalog has no scenario `{name}`");
    }
    let selected: Vec<_> = match *arguments {
        [] => scenarios.to_vec(),
        ["--quick"] => {
            let mut quick: Vec<_> = catalog::QUICK.iter().filter_map(|name| find(name)).collect();
            quick.iter_mut().for_each(|scenario| scenario.late_max = scenario.late_max.min(1));
            quick
        }
        ["--without", name] => {
            let guard = guards::ALL.iter().find(|guard| guard.name == name)?;
            guards::remove(Some(guard));
            return Some(check(&find(guard.scenario)?));
        }
        [name] => vec![find(name)?],
        [name, "--late", count] => {
            let mut scenario = find(name)?;
            scenario.late_max = count.parse().ok()?;
            return Some(check(&scenario));
        }
        _ => return None,
    };
    let mut has_passed = true;
    for scenario in &selected {
        has_passed &= check(scenario);
        for guard in guards_of(scenario) {
            has_passed &= fails_without(guard, scenario);
        }
    }
    Some(has_passed)
}

fn guards_of(scenario: &Scenario) -> impl Iterator<Item = &'static Guard> {
    guards::ALL.iter().filter(|guard| guard.scenario == scenario.name)
}

fn check(scenario: &Scenario) -> bool {
    let start = Instant::now();
    let Report { states, depth, unreached, counterexample } = search::explore(scenario);
    println!(
        "{:22} {} nodes, {} events, {} late: {states:8} states, depth {depth:3}, {:4.1} s",
        scenario.name,
        scenario.settings.nodes,
        scenario.events.len(),
        scenario.late_max,
        start.elapsed().as_secs_f64()
    );
    match counterexample {
        Some(Counterexample { violation, trace }) => println!("{trace}FAILED: {violation}"),
        None if unreached.is_empty() => return true,
        None => println!("FAILED: never reached {}", unreached.join(", ")),
    }
    false
}

fn fails_without(guard: &Guard, scenario: &Scenario) -> bool {
    guards::remove(Some(guard));
    let found = search::explore(scenario).counterexample;
    guards::remove(None);
    let Guard { name, file, code, without, .. } = guard;
    match &found {
        Some(found) => println!("    without {name}: {}", found.violation),
        None => println!("FAILED: no violation with `{without}` for `{code}` in {file} ({name})"),
    }
    found.is_some()
}
