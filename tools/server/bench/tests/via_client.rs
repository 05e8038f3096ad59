//! `coracle-bench embedded --via client` starts the program as a child, so it is tested as a
//! process.

use std::process::Command;

fn run(options: &str) {
    let dir = tempfile::tempdir().unwrap();
    let line = "embedded --shards 2 --in-flight 64 --requests 160 --seconds 600 --warmup 0 \
                --no-floor --json out";
    let output = Command::new(env!("CARGO_BIN_EXE_coracle-bench"))
        .args(line.split(' ').chain(options.split(' ')))
        .args(["--via", "client"])
        .current_dir(&dir)
        .output()
        .unwrap();
    assert!(dir.path().join("out").exists(), "{output:?}");
    let found: serde_json::Value =
        serde_json::from_slice(&std::fs::read(dir.path().join("out")).unwrap()).unwrap();
    assert!(output.status.success() && found["ok"] == 160, "{output:?}");
    assert_eq!((&found["failed"], &found["applied"]), (&0.into(), &found["committed_ever"]));
    assert_eq!(found["via"], "client");
    assert!(found["applied"].as_u64().unwrap() > 2, "more than the probes: {found}");
}

#[test]
fn producers_in_another_process_load_the_cluster() {
    run("--nodes 2 --value-bytes 8");
}

#[test]
fn batches_from_another_process_load_the_cluster() {
    run("--nodes 1 --batch 16 --rate 320");
}
