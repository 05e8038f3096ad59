//! `coracle-bench scenario store`, `follow` and `shards` start child processes, so they are tested as such.

use std::process::{Command, Output};

use serde_json::Value;

fn run(options: &str) -> (Output, Value) {
    let store = "scenario store --records 50 --shards 2 --in-flight 2 --memory-mib 1";
    run_line(&format!("{store} {options}"))
}

pub fn run_line(line: &str) -> (Output, Value) {
    let dir = tempfile::tempdir().unwrap();
    let output = Command::new(env!("CARGO_BIN_EXE_coracle-bench"))
        .args(line.split(' ').chain(["--json", "out"]))
        .current_dir(&dir)
        .output()
        .unwrap();
    let json = std::fs::read(dir.path().join("out")).unwrap_or_else(|_| b"null".into());
    let _ = std::fs::remove_file(dir.path().join("out"));
    assert_eq!(std::fs::read_dir(&dir).unwrap().count(), 0, "the data is removed");
    (output, serde_json::from_slice(&json).unwrap())
}

/// Runs the load and the phases `names`, checks that each has operations, and returns them.
fn run_phases(nodes: u16, names: &str) -> Vec<Value> {
    let (output, found) =
        run(&format!("--nodes {nodes} --requests 100 --seconds 600 --phases {names}"));
    assert!(output.status.success(), "{output:?}");
    let phases = found["phases"].as_array().unwrap();
    let each = |key: &'static str| phases.iter().map(move |phase| &phase[key]);
    assert!(each("name").eq(["load"].into_iter().chain(names.split(','))), "{found}");
    assert_eq!(phases[0]["operations"], 50);
    assert!(each("operations").all(|count| count.as_u64() > Some(0)), "{found}");
    phases.clone()
}

#[test]
fn every_kind_of_operation_runs_and_apply_blocks() {
    let phases = run_phases(1, "d,e,f,block");
    assert!(phases.iter().all(|phase| phase["recovery_seconds"].is_null()), "{phases:?}");
    assert!(phases[4]["nodes"][0]["store_bytes"].as_u64() > Some(0), "{phases:?}");
    assert!(phases[4]["seconds"].as_f64() > Some(6.0), "`apply` has blocked: {phases:?}");
}

#[test]
fn a_restart_and_a_rebuild_are_timed() {
    let phases = run_phases(3, "restart,rebuild");
    assert!(phases[1..].iter().all(|phase| phase["recovery_seconds"].is_f64()), "{phases:?}");
}

#[test]
fn churn_on_ranges_reports_each_third() {
    let (output, found) = run("--nodes 1 --placement range --phases churn --seconds 1 --rate 500");
    assert!(output.status.success(), "{output:?}");
    for third in 1..=3 {
        let part = &found["phases"][third];
        assert!(part["name"] == "churn" && part["third"] == third, "{found}");
        assert!(part["mean"]["resident_bytes"].as_u64() > Some(0), "{found}");
    }
}

#[test]
fn impossible_runs_are_refused_with_the_cause() {
    for (options, cause) in [
        ("--nodes 1 --phases rebuild", "needs --nodes 3"),
        ("--phases churn --sweep", "phases a to f"),
        ("--phases churn --fault run@1:true", "phases a to f"),
        ("--cgroup-mib 512 --cgroup-parent .", "cannot limit memory"),
    ] {
        let (output, _) = run(options);
        let is_explained = String::from_utf8_lossy(&output.stderr).contains(cause);
        assert!(!output.status.success() && is_explained, "{output:?}");
    }
}

#[test]
fn every_phase_of_follow_verifies_its_messages() {
    let follow = |phases: &str| {
        let (output, found) = run_line(&format!(
            "scenario follow --nodes 1 --shards 2 --busy-shards 3 --idle-followers 10 --in-flight 256 \
             --seconds 0.05 --backlog-mib 0.0625 --retention-mib 0.015625 --log-disk-mib 128 \
             --logs 50 --open-files 128 --phases {phases}"
        ));
        assert!(output.status.success(), "{output:?}");
        found["phases"].as_array().unwrap().clone()
    };
    // Most of the time is spent waiting for nodes to start, so two runs share the phases.
    let phases = std::thread::scope(|scope| {
        let last = scope.spawn(|| follow("catch-up,retention,many"));
        [follow("stream,latency,idle"), last.join().unwrap()].concat()
    });
    let names = phases.iter().map(|phase| &phase["name"]);
    assert!(names.eq(["stream", "latency", "idle", "catch-up", "retention", "many"]), "{phases:?}");
    for phase in &phases {
        assert!(phase["figures"]["verified"].as_f64() > Some(0.0), "{phase}");
        assert!(phase["targets"][0]["limit"].is_f64(), "{phase}");
    }
    assert_eq!(phases[2]["figures"]["verified"], 10.0, "each idle follower gets one message");
    let retention = &phases[4]["figures"];
    assert!(retention["verified"].as_f64() < retention["appended"].as_f64(), "{retention}");
}

#[test]
fn created_shards_survive_each_fault_and_are_deleted() {
    let (output, found) = run_line("scenario shards --count 4 --seconds 1");
    assert!(output.status.success(), "{output:?}");
    for figure in ["create_one_ms", "rebuild_s", "snapshot_all_on_one_node_s", "after_memory_mib"] {
        assert!(found[figure].as_f64() > Some(0.0), "{found}");
    }
}
