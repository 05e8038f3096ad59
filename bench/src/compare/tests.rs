//! Compares results in the formats that the commands write.

#![allow(clippy::unwrap_used)]

use serde_json::{Value, json};

use super::*;

/// Returns the JSON of `load` with the given requests in each second.
fn load(seconds: &[u64], p99_us: f64) -> Value {
    let ok: u64 = seconds.iter().sum();
    let progress = Vec::from_iter(seconds.iter().map(|ok| json!({"ok": ok, "p99_us": p99_us})));
    json!({
        "asked": {"clients": 64}, "seconds": seconds.len(), "ok": ok, "errors": {},
        "per_second": ok / seconds.len() as u64, "violations": null,
        "latency": {"count": ok, "p99_us": p99_us, "max_us": ok}, "progress": progress,
    })
}

fn steady() -> Value {
    load(&[1000, 1010, 990, 1000], 500.0)
}

fn with(mut run: Value, key: &str, value: Value) -> Value {
    run[key] = value;
    run
}

fn regressions(a: &Value, b: &Value) -> Vec<String> {
    let (a, b) = (Results::new(a).unwrap(), Results::new(b).unwrap());
    let changes = changes(&a, &b, 10.0).unwrap().into_iter();
    let regressed = changes.filter(|change| change.verdict == Verdict::Regression);
    regressed.map(|change| change.name.to_owned()).collect()
}

fn warnings_of(a: &Value, b: &Value) -> String {
    let (a, b) = (Results::new(a).unwrap(), Results::new(b).unwrap());
    warnings(&a, &b, &changes(&a, &b, 10.0).unwrap()).join("\n")
}

#[test]
fn a_regression_exceeds_the_threshold_and_the_noise() {
    let against = |b: Value| regressions(&steady(), &b);
    assert_eq!(against(load(&[800, 810, 790, 800], 500.0)), ["per_second"]);
    assert_eq!(against(load(&[2000; 4], 600.0)), ["latency.p99_us"]);
    assert_eq!(against(load(&[950; 4], 100.0)), [""; 0], "within the threshold");
    let unsteady = load(&[400, 1200, 500, 1100], 500.0);
    assert_eq!(regressions(&load(&[600, 1400, 700, 1300], 500.0), &unsteady), [""; 0], "noise");
    assert_eq!(against(unsteady), ["per_second"], "only the second run has stalls");
    assert_eq!(against(with(steady(), "errors", json!({"timeout": 1000}))), ["successful_percent"]);
}

#[test]
fn times_and_memory_are_judged_but_not_options_or_baselines() {
    let run = |x: u32| json!({"failover_s": x, "idle_memory_mib": x, "log_memory_mib": x, "backup_s_baseline": x});
    assert_eq!(regressions(&run(1), &run(2)), ["failover_s", "idle_memory_mib"]);
}

#[test]
fn a_partial_last_second_is_not_noise() {
    let mut b = with(load(&[800, 800, 800, 8], 500.0), "seconds", json!(3.01));
    b["per_second"] = json!(800);
    assert_eq!(regressions(&steady(), &b), ["per_second"]);
}

#[test]
fn without_an_estimate_of_the_noise_the_threshold_decides() {
    let short = load(&[400, 1200], 500.0);
    assert_eq!(regressions(&steady(), &short), ["per_second"]);
    assert!(warnings_of(&steady(), &short).contains("the noise is unknown"));
}

#[test]
fn each_format_is_understood_and_baselines_are_not_judged() {
    // The argument is a slowdown.
    type Format = fn(f64) -> Value;
    let formats: [(Format, &str); 9] = [
        (|x| json!({"sends": [{"name": "TCP", "mean_us": x}]}), "sends.TCP.mean_us"),
        (
            |x| json!({"baseline": {"leaders_seconds": x}, "failover": {"seconds": x, "terms": 1}}),
            "failover.seconds",
        ),
        (
            |x| json!({"per_second": 9.0 / x, "floor": {"commits_per_second": 9.0 / x}}),
            "per_second",
        ),
        (
            |x| json!({"rows": [{"case": "4 KiB", "raw": {"p50_us": x}, "wal": {"p50_us": x}}]}),
            "rows.4 KiB.wal.p50_us",
        ),
        (
            |x| {
                json!([{"way": "stale", "in_flight": 1, "reads_per_second": 9.0 / x},
                       {"way": "stale", "in_flight": 8, "reads_per_second": 9.0}])
            },
            "stale, 1.reads_per_second",
        ),
        (|x| json!([{"name": "replay", "bytes": 5, "seconds": [x, x, x]}]), "replay.seconds"),
        (|x| json!({"rounds": [{"read": 9.0 / x, "pull": 9.0 / x}]}), "pull"),
        (
            |x| json!({"pauses": [{"beside": "DEL", "seconds": x, "longest_get_ms": x}]}),
            "pauses.DEL.longest_get_ms",
        ),
        (
            |x| json!({"targets": [{"what": "memory", "figure": x, "rule": "at-most"}]}),
            "targets.memory.figure",
        ),
    ];
    for (format, name) in formats {
        assert_eq!(regressions(&format(1.0), &format(2.0)), [name]);
        assert_eq!(regressions(&format(2.0), &format(1.0)), [""; 0], "{name}");
    }
}

#[test]
fn reads_writes_and_the_cost_have_a_noise() {
    let run = |x: f64| {
        let second = |it: f64| {
            let kind = json!({"p99_us": it * x});
            json!({"ok": it, "write_latency": kind, "read_latency": kind})
        };
        let kind = json!({"p99_us": 100.0 * x});
        json!({
            "latency": {}, "write_latency": kind, "read_latency": kind, "cpu_us_per_commit": x,
            "progress": ([60.0, 140.0, 70.0, 130.0].map(second)),
        })
    };
    assert_eq!(regressions(&run(1.0), &run(1.4)), [""; 0]);
    assert_eq!(regressions(&run(1.0), &run(3.0)).len(), 3);
}

#[test]
fn rounds_give_the_noise() {
    let rounds = |rates: [u32; 3]| json!({"rounds": rates.map(|pull| json!({"pull": pull}))});
    assert_eq!(regressions(&rounds([99, 100, 101]), &rounds([79, 80, 81])), ["pull"]);
    assert_eq!(regressions(&rounds([70, 100, 130]), &rounds([50, 80, 110])), [""; 0]);
}

#[test]
fn the_noise_of_a_sweep_is_one_step() {
    let sweep = |best: u32| json!({"sweep": {"steps": [{"rate": 200}], "best_per_second": best}});
    assert_eq!(regressions(&sweep(1000), &sweep(800)), [""; 0]);
    assert_eq!(regressions(&sweep(1000), &sweep(600)), ["sweep.best_per_second"]);
}

#[test]
fn runs_without_valid_results_are_refused() {
    let lost = json!({"commits_per_second": 5, "committed_ever": 9, "applied": 8});
    for (json, reason) in [
        (json!({"name": "a package"}), "holds no results"),
        (json!([]), "holds no results"),
        (json!(7), "holds no results"),
        (load(&[0; 3], 0.0), "measured nothing"),
        (json!([{"way": "stale", "reads_per_second": 0}]), "measured nothing"),
        (with(steady(), "error", json!("the server died")), "the server died"),
        (with(steady(), "interrupted", json!(true)), "interrupted"),
        (with(steady(), "violations", json!({"lost": 1})), "wrong values"),
        (with(steady(), "targets", json!([{"what": "p99", "figure": null}])), "not measured"),
        (lost, "do not match"),
    ] {
        let error = Results::new(&json).unwrap_err().to_string();
        assert!(error.contains(reason), "{json}: {error}");
    }
}

#[test]
fn different_commands_are_not_compared() {
    let other = json!({"per_second": 1000, "gap": {"p50_us": 1, "p99_us": 2}});
    let (a, b) = (Results::new(&steady()).unwrap(), Results::new(&other).unwrap());
    assert!(matches!(changes(&a, &b, 10.0), Err(CompareError::Unrelated)));
}

#[test]
fn other_options_and_machines_cause_warnings() {
    let run = |cpus: u32, line: &str| {
        let words = Vec::from_iter(line.split(' '));
        with(steady(), "environment", json!({"machine": {"cpus": cpus}, "command_line": words}))
    };
    let a = run(2, "bench load --json a --check --seed 1");
    assert_eq!(warnings_of(&a, &run(2, "bench --html b load --seed=1 --check --json=b")), "");
    assert!(warnings_of(&a, &run(2, "bench load --check")).contains("the options differ"));
    assert!(warnings_of(&a, &run(4, "bench load")).contains("the machine differs"));
    assert_eq!(warnings_of(&a, &run(2, "old/bench load --check --seed 1")), "");
    let renamed = warnings_of(&a, &run(2, "./other load --check --seed 1"));
    assert_eq!(renamed, r#"the program differs: "bench" in A, "other" in B"#);
    let released = warnings_of(&with(steady(), "asked", json!({"clients": 1})), &a);
    assert!(released.contains("clients is 1 in A, 64 in B"), "{released}");
    assert!(released.contains("A does not record its machine"), "{released}");
}

#[test]
fn the_noise_of_a_search_is_its_last_gap() {
    let run = |best: u32| {
        let steps = [500, best, best + 60].map(|rate| json!({"rate": rate}));
        json!([{"name": "a", "sweep": {"steps": steps, "best_per_second": best}}])
    };
    assert_eq!(regressions(&run(1000), &run(800)), ["a.sweep.best_per_second"]);
}

#[test]
fn outages_are_compared_by_position_with_or_without_a_sweep() {
    for base in [steady(), with(steady(), "sweep", json!({"best_per_second": 9}))] {
        let run = |outages: [f64; 3]| {
            let faults = outages.map(|it| json!({"outage_seconds": it}));
            with(base.clone(), "faults", json!(faults))
        };
        let found = regressions(&run([0.01, 0.002, 1.0]), &run([0.72, 0.004, 2.0]));
        assert_eq!(found, ["fault 1.outage_seconds", "fault 3.outage_seconds"]);
    }
}
