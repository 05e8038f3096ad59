//! A recovery that is killed or runs out of space leaves the old data, and repeating it finishes the job.
//!
//! `strace` injects the faults. `CORACLE_RECOVERY_STRIDE=1` tries every system call instead of a sample.

use std::collections::BTreeMap;
use std::fs;
use std::process::Command;

use coracle::{Log, ShardId, Start};

use super::embedded::{Embedded, get, put, records};
use super::tool::{self, beside, digest, text};
use crate::support::{scratch, wait};

const WRITES: &str = "/^(mkdir|rename|symlink|fallocate|p?write|copy_file_range|f(data)?sync)";

#[test]
fn a_recovery_can_be_repeated_after_a_kill_or_a_full_disk() {
    if !Command::new("strace").arg("true").output().is_ok_and(|it| it.status.success()) {
        return println!("skipped: strace does not work here");
    }
    let mut nodes = Embedded::new(2, 1);
    let client = nodes.client(1);
    let log = client.create::<Log>("orders", "topic").wait().unwrap();
    log.write("kept").wait().unwrap();
    put(&client, 0, "kept");
    for shard in [ShardId(0), log.id()] {
        nodes.place(shard, &[1, 2]);
        nodes.node(1).snapshot(shard).wait().unwrap();
    }
    nodes.cluster.stop_all();
    let (dir, temp) = (nodes.cluster.configs[0].data_dir.clone(), scratch::directory());
    let (aside, trace) = (dir.with_extension("before-recovery"), temp.path().join("trace"));
    let (before, names, recover) = (digest(&dir), beside(&dir), ["recover", text(&dir), "--yes"]);
    let traced = |expression: String| {
        let mut strace = Command::new("strace");
        strace.args(["-f", "-o", text(&trace), "-e", &expression]).env("TMPDIR", temp.path());
        strace.arg(env!("CARGO_BIN_EXE_coraclectl")).args(recover).output().unwrap()
    };
    let undisturbed = traced(format!("trace={WRITES}"));
    assert!(undisturbed.status.success(), "{undisturbed:?}");

    // `strace` counts each kind of call, in each thread.
    let (calls, mut counts) = (fs::read_to_string(&trace).unwrap(), BTreeMap::new());
    let calls = calls.lines().filter_map(|line| line.split_once('(')?.0.split_once(' '));
    let faults = calls.filter(|(_, call)| !call.contains('<')).flat_map(|(thread, call)| {
        let (call, nth) = (call.trim(), counts.entry((thread, call)).or_insert(0));
        *nth += 1;
        [format!("{call}:signal=KILL:when={nth}"), format!("{call}:error=ENOSPC:when={nth}+")]
    });
    let (faults, stride) = (Vec::from_iter(faults), wait::from_env("CORACLE_RECOVERY_STRIDE", 83));
    assert!(faults.len() > 100, "{faults:?}");
    // The last calls exchange the directories.
    for (_, fault) in (0..).zip(faults.iter().rev()).filter(|(at, _)| *at < 6 || at % stride == 0) {
        fs::remove_dir_all(&dir).and_then(|()| fs::rename(&aside, &dir)).unwrap();
        assert_eq!(beside(&dir), names);
        let output = traced(format!("inject={fault}"));
        let said = String::from_utf8_lossy(&output.stderr);
        println!("{fault}: {} {said}", output.status);
        assert!(!said.contains("panicked"));
        assert_eq!(tool::json(&recover)["old_directory"], text(&aside));
        assert_eq!(digest(&aside), before);
        nodes.start(1);
        let client = nodes.client(1);
        assert_eq!(get(&client, 0), "kept");
        assert_eq!(records(&client, "orders", Start::First).unwrap(), ["kept"]);
        nodes.cluster.stop_all();
    }
}
