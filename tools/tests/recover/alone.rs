//! A single node with damaged files either serves all its data, or reports what is lost and how to
//! recover the rest. It never serves wrong data.

use std::fs::{self, File};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde_json::Value;

use super::journal::Journal;
use super::tool::{self, text};
use super::{CLIENTS, SHARDS, WRITES_BETWEEN, by_shard, missing, shard_of};
use crate::nodes::Nodes;
use crate::support::client::Outcome;
use crate::support::snapshots::{HARMS, Harm};
use crate::support::wait::{self, SOON};

/// Flips one bit in the middle of the written part of the file.
fn flip(path: &Path, _: &Path) {
    let bytes = fs::read(path).unwrap();
    let blocks = bytes.chunks(4096).rposition(|block| *block != [0_u8; 4096]).unwrap() + 1;
    let used = &bytes[..bytes.len().min(blocks * 4096)];
    let written = used.iter().rposition(|byte| *byte != 0).unwrap() + 1;
    let place = (written / 2..written).find(|place| bytes[*place] != 0).unwrap();
    let file = File::options().write(true).open(path).unwrap();
    file.write_all_at(&[bytes[place] ^ 4], place as u64).unwrap();
}

fn copy(from: &Path, to: &Path) {
    fs::create_dir(to).unwrap();
    for entry in fs::read_dir(from).unwrap() {
        let (path, to) = (entry.as_ref().unwrap().path(), to.join(entry.unwrap().file_name()));
        if path.is_dir() {
            copy(&path, &to);
        } else {
            fs::copy(path, to).unwrap();
        }
    }
}

/// Returns two files of the given kind in a data directory. The first one is in use.
fn two_of(dir: &Path, kind: &str) -> [PathBuf; 2] {
    if kind != "segment" {
        return [dir.join("coracle.toml"), dir.join("members.toml")];
    }
    let files = fs::read_dir(dir.join("core-000")).unwrap().map(|entry| entry.unwrap().path());
    let mut files: Vec<_> = files.filter(|path| text(path).contains("/seg-")).collect();
    files.sort();
    [files[0].clone(), files[1].clone()]
}

#[test]
fn a_node_without_peers_says_what_it_lost() {
    let mut nodes = Nodes::with_first(SHARDS);
    let journal = Journal::start(CLIENTS, &|| nodes.client_of(1..=1));
    journal.wait_for_more(WRITES_BETWEEN);
    let acknowledged = journal.end();
    nodes.kill(1);
    let dir = nodes.data_dir(1);
    let whole = dir.with_extension("whole");
    fs::rename(&dir, &whole).unwrap();
    for (what, harm) in HARMS.into_iter().chain([("flipped", flip as Harm)]) {
        for kind in ["segment", "toml"] {
            println!("{what}: {kind}");
            copy(&whole, &dir);
            let [file, other] = two_of(&dir, kind);
            harm(&file, &other);
            nodes.start_with(1, &nodes.alone(1));
            let ended = wait::until("a node that serves, or says why not", SOON, || {
                if !nodes.running.get_mut(&1).unwrap().is_running() {
                    return Ok(true);
                }
                match nodes.client_of(1..=1).get("ready", Duration::from_millis(500)) {
                    Outcome::Done(_) => Ok(false),
                    other => Err(format!("{other:?}")),
                }
            });
            let mut lost = Vec::new();
            if ended {
                let said = nodes.take(1).output();
                let name = file.file_name().unwrap().to_str().unwrap();
                assert!(said.contains(name) && said.contains("coraclectl recover"), "{said}");
                let recover = ["recover", text(&dir), "--yes", "--json"];
                let output = tool::ctl(&recover);
                if !output.status.success() {
                    let error = String::from_utf8_lossy(&output.stderr).into_owned();
                    assert!(error.contains("nothing is left of any shard"), "{error}");
                    nodes.wipe(1);
                    continue;
                }
                let plan: Value = serde_json::from_slice(&output.stdout).unwrap();
                let is_lost = |shard: &Value| shard["more_may_be_lost"] == true;
                lost.extend(by_shard(&plan).into_iter().filter(|(_, shard)| is_lost(shard)));
                nodes.start_with(1, &nodes.alone(1));
            }
            nodes.wait_for_a_write(1);
            for key in missing(&nodes, 1, &acknowledged) {
                let shard = shard_of(&key);
                assert!(lost.iter().any(|(id, _)| *id == shard), "{what} {kind}: {key} is missing");
            }
            nodes.kill(1);
            nodes.wipe(1);
            let aside = dir.with_extension("before-recovery");
            if aside.exists() {
                fs::remove_dir_all(aside).unwrap();
            }
        }
    }
}
