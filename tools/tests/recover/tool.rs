//! Helpers to run `coraclectl` on data directories and examine their contents.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::{Output, Stdio};

use serde_json::Value;

use crate::support::seccomp;

/// Runs `coraclectl` non-interactively, under the seccomp profile for containers.
pub fn ctl(arguments: &[&str]) -> Output {
    let output = seccomp::command(env!("CARGO_BIN_EXE_coraclectl"))
        .args(arguments)
        .stdin(Stdio::null())
        .output()
        .unwrap();
    println!("$ coraclectl {}: {}", arguments.join(" "), output.status);
    output
}

pub fn text(path: &Path) -> &str {
    path.to_str().unwrap()
}

/// Runs `coraclectl` with `--json` and returns the parsed output.
#[track_caller]
pub fn json(arguments: &[&str]) -> Value {
    let output = ctl(&[&["--json"], arguments].concat());
    let error = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "coraclectl {}: {error}", arguments.join(" "));
    serde_json::from_slice(&output.stdout).unwrap()
}

/// Runs a command, asserts that it fails with an error that contains `why`, and returns its stdout.
#[track_caller]
pub fn fails(arguments: &[&str], why: &str) -> String {
    let output = ctl(arguments);
    let error = String::from_utf8_lossy(&output.stderr).into_owned();
    assert_eq!(output.status.code(), Some(1), "coraclectl {}: {error}", arguments.join(" "));
    assert!(error.contains(why), "coraclectl {}: {error}", arguments.join(" "));
    String::from_utf8_lossy(&output.stdout).into_owned()
}

/// Returns a shard's log entries in `dir`, by index.
#[track_caller]
pub fn entries(dir: &Path, shard: u64) -> BTreeMap<u64, String> {
    let listed = json(&["inspect", text(dir), "--shard", &shard.to_string()]);
    let entry = |entry: &Value| {
        (entry["index"].as_u64().unwrap(), entry["text"].as_str().unwrap().to_owned())
    };
    listed["entries"].as_array().unwrap().iter().map(entry).collect()
}

/// Returns the length and checksum of every file under `dir`, by relative path.
pub fn digest(dir: &Path) -> BTreeMap<PathBuf, (u64, u32)> {
    let mut found = BTreeMap::new();
    let mut open = vec![dir.to_owned()];
    while let Some(next) = open.pop() {
        for entry in std::fs::read_dir(&next).unwrap() {
            let path = entry.unwrap().path();
            if path.is_dir() {
                open.push(path);
                continue;
            }
            let bytes = std::fs::read(&path).unwrap();
            let name = path.strip_prefix(dir).unwrap().to_owned();
            found.insert(name, (bytes.len() as u64, crc32fast::hash(&bytes)));
        }
    }
    found
}

/// Returns the names in the parent directory of `dir`, including `dir` itself.
pub fn beside(dir: &Path) -> Vec<String> {
    let entries = std::fs::read_dir(dir.parent().unwrap()).unwrap();
    let mut names: Vec<String> =
        entries.map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect();
    names.sort();
    names
}
