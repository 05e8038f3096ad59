//! Runs a few seeds. `CORACLE_SEEDS` runs more, and `CORACLE_SEED` starts at another one.

use super::{draw, run};
use crate::Campaign;

const SEEDS: u64 = 16;

/// The counters under `durable.` that the seeds must reach.
const STEPS: &[&str] = &[
    "flushed",
    "commits_lost",
    "resumed",
    "exported",
    "installed",
    "rebuilt_from_peer",
    "returned_to_flush",
    "log.writes_lost",
    "log.name_lost",
    "log.file_returned",
    "log.segment_removed",
    "log.long_segment_read",
    "log.from_first",
    "log.from_index",
    "log.from_end",
    "log.from_stored",
    "log.read_from_leader",
    "log.read_from_any",
    "log.trimmed",
    "log.retention_set",
    "log.dropped_by_trim",
    "log.dropped_by_size",
    "log.dropped_by_age",
    "log.gone",
    "log.end_reached",
];

fn variable(name: &str) -> Option<u64> {
    std::env::var(name).ok().map(|value| value.parse().expect("it is a number"))
}

#[test]
fn seeds_pass_and_reach_every_step() {
    let campaign = Campaign {
        first_seed: variable("CORACLE_SEED").unwrap_or(0),
        ..Campaign::of(variable("CORACLE_SEEDS").unwrap_or(SEEDS))
    };
    let total = campaign.run_plans(&draw, &run, &|_| {});
    println!("{total}");
    let failures: Vec<String> = total.failures.iter().map(ToString::to_string).collect();
    assert!(failures.is_empty(), "{}", failures.join("\n"));
    for step in STEPS {
        assert!(total.faults.contains_key(&*format!("durable.{step}")), "no seed reached {step}");
    }
}
