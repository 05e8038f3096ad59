//! Runs sweeps against a model of a system.

#![allow(clippy::unwrap_used)]
use std::cell::Cell;

use super::*;
use crate::latency::latency_histogram;
use crate::testing::parse;

fn arguments(options: &str) -> SweepArgs {
    parse(["test", "--sweep"].into_iter().chain(options.split_whitespace()))
}

/// Models a system that serves 1,000 requests/s, with 1 ms of latency per 100 requests/s.
fn model(rate: Option<f64>) -> Step {
    let per_second = rate.unwrap_or(f64::MAX).min(1000.0);
    let mut latencies = latency_histogram();
    latencies.record(per_second as u64 * 10_000).unwrap();
    Step {
        per_second,
        failed: 0,
        latency: (&latencies).into(),
        write_latency: None,
        read_latency: None,
        is_generator_bound: false,
    }
}

fn sweep(options: &str, change: fn(&mut Step)) -> Sweep {
    let measure = |rate| {
        let mut step = model(rate);
        change(&mut step);
        Ok::<_, ()>(step)
    };
    let mut found = Sweep::new(&arguments(options));
    found.climb(measure, || false).unwrap();
    found
}

#[test]
fn the_highest_rate_within_the_limit_is_named() {
    let found = sweep("--sweep-steps 4 --p99-ms 8", |_| {});
    assert_eq!(Vec::from_iter(found.steps.iter().map(|step| step.rate)), [250, 500, 750, 1000]);
    let expected = "highest sustained rate with a p99 of at most 8 ms: 750 requests/s";
    assert_eq!(found.answer().join(": ") + &found.doubts().concat() + found.ending(), expected);
    found.check().unwrap();
}

#[test]
fn a_sweep_that_finds_no_limit_gives_a_lower_bound() {
    for (options, hint) in [("", "--in-flight"), ("--sweep-max 1000", "a higher --sweep-max")] {
        let found = sweep(options, |_| {});
        assert_eq!(found.answer()[1], "at least 1,000 requests/s");
        assert!(found.ending().contains(hint));
    }
}

#[test]
fn a_rate_that_is_not_reached_does_not_count() {
    let found = sweep("--sweep-steps 4 --sweep-max 2000", |_| {});
    assert!(found.capacity.is_none());
    assert_eq!(found.best_per_second, Some(1000));
}

#[test]
fn a_sweep_without_a_good_step_fails() {
    let reason = |options, change| sweep(options, change).check().unwrap_err().to_string();
    assert!(reason("", |step| step.failed = 1).contains("requests failed"));
    assert!(reason("", |step| step.latency.count = 0).contains("no samples"));
    assert!(reason("", |step| step.per_second = 0.0).contains("closed loop"));
    assert!(reason("--p99-ms 0.1", |_| {}).contains("p99 too high"));
}

#[test]
fn doubts_about_the_result_are_reported() {
    let bound = sweep("", |step| step.is_generator_bound = step.per_second > 900.0);
    assert!(bound.doubts()[0].contains("the load generator was the bottleneck"));
    let uneven = sweep("", |step| step.failed = u64::from(step.per_second < 200.0));
    assert!(uneven.doubts()[0].contains("a lower rate was not sustained"));
}

#[test]
fn an_interrupt_keeps_the_complete_steps() {
    let (mut found, calls) = (Sweep::new(&arguments("--p99-ms 0.5")), Cell::new(0));
    let measure = |rate| {
        calls.set(calls.get() + 1);
        if calls.get() < 4 { Ok(model(rate)) } else { Err("cut short") }
    };
    found.climb(measure, || calls.get() == 4).unwrap();
    assert_eq!((found.steps.len(), calls.get()), (2, 4));
    found.check().unwrap();
}

#[test]
fn an_error_keeps_the_complete_steps() {
    let measure = |rate| if rate < Some(300.0) { Ok(model(rate)) } else { Err("broken") };
    let (found, ending) = run(&arguments(""), measure);
    assert_eq!((found.steps.len(), ending), (2, Err("broken")));
    assert!(found.ending().contains("an error ended the sweep"));
}

#[test]
fn the_chart_marks_the_best_step_and_those_that_do_not_count() {
    let found = sweep("--sweep-steps 3 --sweep-max 1500", |_| {});
    let markers = Vec::from_iter(found.steps.iter().map(|step| found.marker(step)));
    assert_eq!(markers, [None, Some(page::BEST_STEP), Some(page::REJECTED_STEPS)]);
}

#[test]
fn a_search_stops_after_two_misses_and_halves_the_gap() {
    for (options, rates, best) in [
        ("--p99-ms 3.5", &[142, 285, 320, 338, 356, 428, 571][..], 338),
        ("--p99-ms 0.5", &[35, 53, 71, 142, 285], 35),
        ("--p99-ms 9.9", &[142, 285, 428, 571, 714, 857, 928, 964, 982, 1000], 982),
        ("--p99-ms 3 --sweep-steps 4", &[250, 500, 750, 1000], 250),
        ("--p99-ms 0.15 --sweep-max 100", &[10, 20, 30, 40, 50, 60, 70, 80, 90, 100], 10),
    ] {
        let found = sweep(options, |_| {});
        assert_eq!(Vec::from_iter(found.steps.iter().map(|step| step.rate)), rates);
        assert_eq!(found.best_per_second, Some(best));
    }
}
