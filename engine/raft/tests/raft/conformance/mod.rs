//! Runs the test data of etcd's Raft library against this implementation.
//!
//! The data is not part of this repository. `CORACLE_CONFORMANCE_DIR` names the directory that
//! contains it, either directly or in `etcd-raft/`. The default is `../shared/conformance`,
//! relative to the workspace. Each kind of test has a folder, in which every `*.txt` file is run.

mod confchange;
mod datadriven;
mod expected;
mod facts;
mod node;
mod quorum;
mod replay;
mod scenarios;
mod text;
mod waivers;

use std::io::Write as _;
use std::path::{Path, PathBuf};

/// A file of cases.
struct File {
    /// File name without `.txt`.
    name: String,
    text: String,
}

/// Returns all files of a kind, sorted by name.
fn files(kind: &str) -> Vec<File> {
    let root = std::env::var_os("CORACLE_CONFORMANCE_DIR").map_or_else(
        || PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("../../../shared/conformance"),
        PathBuf::from,
    );
    let places = [root.join("etcd-raft").join(kind), root.join(kind)];
    let Some(folder) = places.iter().find(|place| place.is_dir()) else {
        panic!("no {kind} in {} (set CORACLE_CONFORMANCE_DIR)", root.display());
    };
    let files = read(folder);
    assert!(!files.is_empty(), "no *.txt in {}", folder.display());
    files
}

fn read(folder: &Path) -> Vec<File> {
    let mut files: Vec<File> = std::fs::read_dir(folder)
        .unwrap()
        .map(|entry| entry.unwrap().path())
        .filter(|path| path.extension().is_some_and(|extension| extension == "txt"))
        .map(|path| File {
            name: path.file_stem().unwrap().to_string_lossy().into_owned(),
            text: std::fs::read_to_string(&path).unwrap(),
        })
        .collect();
    files.sort_by(|a, b| a.name.cmp(&b.name));
    files
}

/// Prints a message that is visible even if the test passes. The harness only captures `print!` and
/// similar macros.
fn say(what: &str) {
    let _ = writeln!(std::io::stderr(), "\nconformance: {what}");
}
