//! Checks that simulated clusters maintain all invariants, on regression plans and on 150 seeds.
//!
//! `CORACLE_SEEDS=5000` runs more seeds (default 150), and `CORACLE_SEED=7` sets the first seed
//! (default 0). For many seeds, prefer `cargo sim`, which is built with more optimisation and shows
//! progress.

use std::collections::BTreeSet;
use std::fs;
use std::path::PathBuf;
use std::sync::LazyLock;

use coracle_tools::repository_root;
use coracle_tools::sim::campaign::run_caught;
use coracle_tools::sim::{Campaign, Failed, Plan, Report, Scope};

fn runner(plan: &Plan, story: bool) -> Report {
    Scope::Engine.run(plan, story)
}

fn simulate(plan: &Plan) -> Report {
    run_caught(plan, &runner, false)
}

fn number_from_env(name: &str) -> Option<u64> {
    Some(std::env::var(name).ok()?.parse().expect("a number"))
}

/// Returns the stored regression plans with their paths.
fn kept_plans() -> Vec<(PathBuf, Plan)> {
    let files = fs::read_dir(repository_root().join("tools/testdata/sim")).unwrap();
    let mut paths: Vec<PathBuf> = files.map(|file| file.unwrap().path()).collect();
    paths.sort();
    let read = |path: PathBuf| {
        let text = fs::read_to_string(&path).unwrap();
        let plan = toml::from_str(&text)
            .unwrap_or_else(|error| panic!("{} is not a valid plan: {error}", path.display()));
        (path, plan)
    };
    paths.into_iter().map(read).collect()
}

/// The stored plans with their reports, so that each plan is simulated once for all tests.
static KEPT_RUNS: LazyLock<Vec<(PathBuf, Plan, Report)>> = LazyLock::new(|| {
    let run = |(path, plan)| {
        let report = simulate(&plan);
        (path, plan, report)
    };
    kept_plans().into_iter().map(run).collect()
});

#[test]
fn every_plan_that_is_kept_runs_without_a_violation() {
    assert!(!KEPT_RUNS.is_empty());
    let mut failures = Vec::new();
    for (path, plan, report) in &*KEPT_RUNS {
        if let Some(failure) = report.failure.clone() {
            let path = path.strip_prefix(repository_root()).unwrap_or(path).display();
            let failed = Failed { seed: plan.seed, failure };
            failures.push(format!("{path}: {failed}\nreplay: cargo sim --plan {path}"));
        }
    }
    assert!(failures.is_empty(), "\n{}", failures.join("\n"));
}

#[test]
fn a_plan_that_is_kept_hits_somebody() {
    for (path, plan, report) in &*KEPT_RUNS {
        let happened = &report.faults;
        let hit = plan.faults.iter().any(|timed| happened.contains_key(timed.fault.name()));
        assert!(hit || plan.faults.is_empty(), "{}: nothing happened", path.display());
    }
}

/// The plan stalls the disk of shard 0's leader while clients send requests continuously.
#[test]
fn what_a_stalled_leader_led_is_led_elsewhere_within_two_election_timeouts() {
    let path = repository_root().join("tools/testdata/sim/stalled-leader.toml");
    let plan: Plan = toml::from_str(&fs::read_to_string(path).unwrap()).unwrap();
    let story = runner(&plan, true).story;
    let seconds = |line: &str| -> f64 { line.split_whitespace().next().unwrap().parse().unwrap() };
    let stalled = story.iter().position(|line| line.contains("stalls for")).unwrap();
    let node = story[stalled].split(['/', ' ']).find_map(|word| word.parse::<u64>().ok()).unwrap();
    let own = format!("leader=Some(NodeId({node}))");
    let mut led = BTreeSet::new();
    let shard_of = |line: &str| {
        let (_, rest) = line.split_once("leadership changed shard=")?;
        rest.split(' ').next().map(str::to_owned)
    };
    for line in &story[..stalled] {
        let Some(shard) = shard_of(line) else { continue };
        if line.contains(&own) {
            led.insert(shard);
        } else if line.contains("leader=Some") {
            led.remove(&shard);
        }
    }
    assert!(!led.is_empty(), "node {node} leads nothing");
    let bound = seconds(&story[stalled]) + 2.0 * plan.settings.election_timeout().as_secs_f64();
    for line in story[stalled..].iter().take_while(|line| seconds(line) <= bound) {
        let elsewhere = line.contains("leader=Some") && !line.contains(&own);
        if let Some(shard) = shard_of(line).filter(|_| elsewhere) {
            led.remove(&shard);
        }
    }
    assert!(led.is_empty(), "shards {led:?} are still led by node {node}, whose disk stalls");
}

#[test]
fn the_first_seeds_violate_nothing() {
    let mut campaign = Campaign::of(number_from_env("CORACLE_SEEDS").unwrap_or(150));
    campaign.first_seed = number_from_env("CORACLE_SEED").unwrap_or(0);
    let runner = |plan: &Plan, story| Scope::of(plan.seed).run(plan, story);
    let total = campaign.run_plans(&|seed| Scope::of(seed).draw(seed), &runner, &|_| {});
    println!("{total}");
    if let Some(failed) = total.failures.iter().min_by_key(|failed| failed.seed) {
        panic!("\n{failed}\nreplay and shrink: cargo sim --first-seed {} --seeds 1\n", failed.seed);
    }
    assert!(total.connection_seeds() >= total.seeds / 4);
}

/// Guards against a vacuous pass: a workload whose commands are all refused would also violate no
/// invariant.
#[test]
fn runs_of_the_connection_layer_reach_what_they_are_meant_to_check() {
    let scope = Scope::Connections;
    let mut missing = BTreeSet::from([
        "resp.reads",
        "resp.writes",
        "resp.long_replies",
        "resp.moved",
        "resp.transactions",
        "resp.watch_held",
        "resp.watch_aborted",
        "resp.watch_failed",
        "resp.once_duplicate",
        "kv.expired",
        "kv.flushed",
        "client.propose",
        "client.propose_once",
        "client.batch",
        "client.producer",
        "client.query",
        "client.unknown",
    ]);
    for seed in 0..200 {
        let counts = scope.run(&scope.draw(seed), false).faults;
        missing.retain(|name| !counts.contains_key(name));
        if missing.is_empty() {
            return;
        }
    }
    panic!("never happened: {missing:?}");
}

#[test]
fn the_same_seed_goes_the_same_way_whether_its_story_is_told_or_not() {
    let mut hashes = BTreeSet::new();
    for seed in 0..15 {
        let scope = Scope::of(seed);
        let plan = scope.draw(seed);
        let (first, second) = (scope.run(&plan, false), scope.run(&plan, true));
        assert_eq!(first.trace_hash, second.trace_hash, "seed {seed} goes two ways");
        assert_eq!((first.polls, first.faults), (second.polls, second.faults), "seed {seed}");
        hashes.insert(first.trace_hash);
    }
    assert_eq!(hashes.len(), 15, "seeds go different ways");
}

#[test]
fn a_plan_that_was_written_down_goes_the_same_way() {
    for seed in 200..205 {
        let plan = Plan::draw(seed);
        let read: Plan = toml::from_str(&toml::to_string(&plan).unwrap()).unwrap();
        assert_eq!(simulate(&plan).trace_hash, simulate(&read).trace_hash, "seed {seed}");
    }
}
