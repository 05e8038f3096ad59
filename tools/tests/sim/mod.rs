//! Checks that simulated clusters maintain all invariants, on regression plans and on a few seeds.
//!
//! See [`coracle_testkit::seeds`] for longer runs. For many seeds, prefer `cargo sim`, which shows progress.

mod app;
mod back_off;
mod clocks;
mod hangs;
mod modes;
mod rollback;
mod starved;

use std::collections::BTreeSet;
use std::fs;

use coracle_tools::repository_root;
use coracle_tools::sim::campaign::run_caught;
use coracle_tools::sim::{Campaign, Failed, Plan, Report, Scope};

use coracle_testkit::seeds::{assert_reached, is_long_run, seeds};

const KEPT_PLANS: &str = "tools/testdata/sim";

const HARD_STATE_BEFORE_BASE: &str = "hard-state-before-base.toml";
const LEADERS_SUFFER: &str = "leaders-suffer.toml";
const STALLED_LEADER: &str = "stalled-leader.toml";
/// Takes minutes without optimisation, so only long runs include it.
const VOTES_FILL_THE_LOG: &str = "votes-fill-the-log.toml";

/// The kept plans that have tests of their own, so that they run in parallel.
const LONG_PLANS: [&str; 3] = [HARD_STATE_BEFORE_BASE, LEADERS_SUFFER, STALLED_LEADER];

/// Ends the chaos phase after `timeouts` election timeouts, except in a long run.
fn shorten(Plan { settings, faults, .. }: &mut Plan, timeouts: u64) {
    if !is_long_run() {
        settings.chaos_ms = settings.chaos_ms.min(timeouts * settings.election_timeout_ms);
        faults.retain(|timed| timed.at_ms < settings.chaos_ms);
    }
}

/// Runs a regression plan. Asserts that it violates nothing, and that its faults take effect.
fn run_kept(name: &str, story: bool) -> (Plan, Report) {
    let path = format!("{KEPT_PLANS}/{name}");
    let text = fs::read_to_string(repository_root().join(&path)).unwrap();
    let mut plan: Plan =
        toml::from_str(&text).unwrap_or_else(|error| panic!("{path} is not a valid plan: {error}"));
    if name == STALLED_LEADER {
        // The stall begins after eight timeouts, and the next two matter.
        shorten(&mut plan, 11);
    }
    let report = run_caught(&plan, &|plan, story| Scope::Engine.run(plan, story), story);
    if let Some(failure) = report.failure {
        panic!("{}\nreplay: cargo sim --plan {path}", Failed { seed: plan.seed, failure });
    }
    let hit = plan.faults.iter().any(|timed| report.faults.contains_key(timed.fault.name()));
    assert!(hit || plan.faults.is_empty(), "{path}: nothing happened");
    (plan, report)
}

/// Returns the first seed of `scope` that has three nodes, one shard, some faults and little work.
fn small_seed(scope: Scope) -> u64 {
    let is_small = |Plan { settings, faults, .. }: Plan| {
        (settings.nodes, settings.shards) == (3, 1)
            && settings.clients * settings.operations <= 300
            && faults.len() >= 3
    };
    (1..10_000).find(|&seed| Scope::of(seed) == scope && is_small(scope.draw(seed))).unwrap()
}

/// Returns a seed of each scope that seeds have by default.
fn small_seeds() -> Vec<u64> {
    seeds([Scope::Engine, Scope::Connections, Scope::Batches].map(small_seed))
}

#[test]
fn every_other_plan_that_is_kept_runs_without_a_violation() {
    let files = fs::read_dir(repository_root().join(KEPT_PLANS)).unwrap();
    let mut names: BTreeSet<String> =
        files.map(|file| file.unwrap().file_name().into_string().unwrap()).collect();
    names.retain(|name| !LONG_PLANS.contains(&name.as_str()));
    names.retain(|name| name != VOTES_FILL_THE_LOG || is_long_run());
    assert!(!names.is_empty());
    for name in names {
        run_kept(&name, false);
    }
}

#[test]
fn a_hard_state_is_not_written_before_the_base_of_its_log() {
    run_kept(HARD_STATE_BEFORE_BASE, false);
}

#[test]
fn leaders_survive_every_kind_of_fault() {
    run_kept(LEADERS_SUFFER, false);
}

/// The plan stalls the disk of shard 0's leader while clients send requests continuously.
#[test]
fn what_a_stalled_leader_led_is_led_elsewhere_within_two_election_timeouts() {
    let (plan, Report { story, .. }) = run_kept(STALLED_LEADER, true);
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
fn seeds_of_every_scope_violate_nothing() {
    let chosen = small_seeds();
    let draw = |nth: u64| {
        let seed = chosen[nth as usize];
        Scope::of(seed).draw(seed)
    };
    let runner = |plan: &Plan, story| Scope::of(plan.seed).run(plan, story);
    let total = Campaign::of(chosen.len() as u64).run_plans(&draw, &runner, &|_| {});
    println!("{total}");
    if let Some(failed) = total.failures.iter().min_by_key(|failed| failed.seed) {
        let seed = chosen[failed.seed as usize];
        let failed = Failed { seed, ..failed.clone() };
        panic!("\n{failed}\nreplay and shrink: cargo sim --first-seed {seed} --seeds 1\n");
    }
    assert!(total.connection_seeds() >= total.seeds / 4);
}

/// Guards against a vacuous pass: a workload whose commands are all refused would also violate no
/// invariant.
#[test]
fn runs_of_the_connection_layer_reach_what_they_are_meant_to_check() {
    let scope = Scope::Connections;
    let goals = [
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
        "client.burst",
        "client.burst_partly_failed",
        "client.dropped",
        "client.timed_out",
    ];
    assert_reached::<&str>(&seeds([2, 7, 11]), &goals, &|seed| {
        let report = scope.run(&scope.draw(seed), false);
        assert_eq!(report.failure, None, "seed {seed}");
        report.faults.into_keys().collect()
    });
}

#[test]
fn the_scrub_repairs_flipped_bits() {
    use coracle_tools::sim::durable;
    let goals = ["scrub.snapshot_rot", "scrub.table_rot", "scrub.feed_rot"];
    assert_reached::<&str>(&seeds([0]), &goals, &|nth| {
        // These are the seeds whose nodes scrub.
        let mut plan = durable::draw(nth / 50 * 200 + 150 + nth % 50);
        shorten(&mut plan, 6);
        let report = durable::run(&plan, false);
        assert_eq!(report.failure, None, "seed {}", plan.seed);
        report.faults.into_keys().collect()
    });
}

#[test]
fn a_plan_goes_the_same_way_when_it_is_written_down_and_its_story_is_told() {
    let mut hashes = BTreeSet::new();
    for seed in small_seeds() {
        let scope = Scope::of(seed);
        let mut plan = scope.draw(seed);
        shorten(&mut plan, 6);
        let read: Plan = toml::from_str(&toml::to_string(&plan).unwrap()).unwrap();
        let (first, second) = (scope.run(&plan, false), scope.run(&read, true));
        assert_eq!(first.trace_hash, second.trace_hash, "seed {seed} goes two ways");
        assert_eq!((first.polls, first.faults), (second.polls, second.faults), "seed {seed}");
        assert!(hashes.insert(first.trace_hash), "seed {seed} goes the way of another");
    }
}
