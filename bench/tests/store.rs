//! `coracle-bench store` starts the program as a child, so it is tested as a process.

#![allow(clippy::unwrap_used)]

use std::process::{Command, Output};

use serde_json::Value;

fn run(options: &str) -> (Output, Value) {
    let dir = tempfile::tempdir().unwrap();
    let line =
        "store --records 2000 --shards 2 --in-flight 32 --seconds 1 --memory-mib 1 --json out";
    let output = Command::new(env!("CARGO_BIN_EXE_coracle-bench"))
        .args(line.split(' ').chain(options.split(' ')))
        .current_dir(&dir)
        .output()
        .unwrap();
    let json = std::fs::read(dir.path().join("out")).unwrap_or_else(|_| b"null".into());
    let _ = std::fs::remove_file(dir.path().join("out"));
    assert_eq!(std::fs::read_dir(&dir).unwrap().count(), 0, "the data is removed");
    (output, serde_json::from_slice(&json).unwrap())
}

#[test]
fn every_kind_of_operation_and_fault_runs() {
    let (output, found) = run("--phases d,e,f,block,restart,rebuild");
    assert!(output.status.success(), "{output:?}");
    let phases = found["phases"].as_array().unwrap();
    let each = |key: &'static str| phases.iter().map(move |phase| &phase[key]);
    assert!(each("name").eq(["load", "d", "e", "f", "block", "restart", "rebuild"]), "{found}");
    assert_eq!(phases[0]["operations"], 2000);
    assert!(each("operations").all(|count| count.as_u64() > Some(0)), "{found}");
    assert_eq!(each("recovery_seconds").filter(|time| time.is_f64()).count(), 2, "{found}");
    assert!(phases[4]["nodes"][0]["store_bytes"].as_u64() > Some(0), "{found}");
    assert!(phases[4]["seconds"].as_f64() > Some(6.0), "`apply` has blocked: {found}");
}

#[test]
fn impossible_runs_are_refused_with_the_cause() {
    for (options, cause) in [
        ("--nodes 1 --phases rebuild", "needs --nodes 3"),
        ("--cgroup-mib 512 --cgroup-parent .", "cannot limit memory"),
    ] {
        let (output, _) = run(options);
        let is_explained = String::from_utf8_lossy(&output.stderr).contains(cause);
        assert!(!output.status.success() && is_explained, "{output:?}");
    }
}
