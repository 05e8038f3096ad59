//! Invalid or unsuitable data directories are rejected with a message that names the cause, and
//! damage is reported.

use std::fs;
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use serde_json::json;

use super::cluster;
use super::tool::{self, beside, digest, fails, text};
use crate::nodes::Nodes;
use crate::support::wait;

#[test]
fn other_paths_are_told_by_what_they_are() {
    let temp = tempfile::tempdir().unwrap();
    let at = |name: &str| temp.path().join(name);
    for dir in ["empty", "photos", "many/7/core-000", "many/7/core-001"] {
        fs::create_dir_all(at(dir)).unwrap();
    }
    fs::write(at("file"), "text").unwrap();
    fs::write(at("photos/cat.jpg"), "cat").unwrap();
    fs::write(at("many/7/coracle.toml"), "format = 1").unwrap();
    fs::write(at("many/7/core-000/tail-0000000000000001-0000000000000001"), "").unwrap();
    fs::create_dir(at("newer")).unwrap();
    fs::write(at("newer/coracle.toml"), "format = 99\nmore = 1").unwrap();
    fs::create_dir(at("huge")).unwrap();
    fs::File::create(at("huge/coracle.toml")).unwrap().set_len(1 << 40).unwrap();
    let before = digest(&at("many"));
    for (path, why) in [
        ("nothing", "does not exist"),
        ("file", "is a file"),
        ("empty", "is empty"),
        ("photos", "has no coracle.toml"),
        ("many", "has some in it: 7"),
        ("many/7", "coracle.toml is damaged"),
        ("many/7/core-000", "is the directory of one core"),
        ("newer", "has format 99"),
        ("huge", "is damaged (it has"),
    ] {
        fails(&["inspect", text(&at(path))], why);
        fails(&["recover", "--yes", text(&at(path))], why);
    }
    assert_eq!(digest(&at("many")), before);
    for line in
        ["inspect -", "recover -", "recover a -", "recover a --to -", "backup -", "restore -"]
    {
        let output = tool::ctl(&Vec::from_iter(line.split(' ')));
        assert_eq!(output.status.code(), Some(2));
        assert!(String::from_utf8_lossy(&output.stderr).contains("needs a directory"), "{line}");
    }
}

#[test]
fn nodes_that_run_or_need_no_help_are_left_alone() {
    let mut nodes = cluster(2);
    let (one, two) = (nodes.data_dir(1), nodes.data_dir(2));
    fails(&["recover", "--yes", text(&one)], "in use by another process");
    (1..=2).for_each(|id| nodes.stop(id));
    let (before, names) = ((digest(&one), digest(&two)), beside(&one));
    fails(&["recover", "--yes", text(&one), text(&two)], "are a majority");
    fails(&["recover", "--yes", text(&one), text(&one)], "both belong to node 1");
    let other = Nodes::with_first(2);
    fails(&["recover", "--yes", text(&one), text(&other.data_dir(1))], "different clusters");
    fails(&["recover", "--yes", text(&one), "--to", text(&two)], "exists");
    assert_eq!(((digest(&one), digest(&two)), beside(&one)), (before, names));
    fails(&["inspect", text(&one), "--shard", "4"], "there is no shard 4");
}

/// Flips a byte of a file.
pub fn harm(file: &Path, at: u64) {
    let file = fs::File::options().read(true).write(true).open(file).unwrap();
    let mut byte = [0];
    file.read_exact_at(&mut byte, at).unwrap();
    file.write_all_at(&[!byte[0]], at).unwrap();
}

#[test]
fn damage_is_named_with_file_and_place_and_snapshots_outlive_it() {
    let mut nodes = cluster(3);
    let mut client = nodes.client_of(1..=3);
    for number in 0..12 {
        client.store(&format!("old-{number}"), "1");
    }
    nodes.ctl("snapshot --node 1");
    for number in 0..12 {
        client.store(&format!("new-{number}"), "1");
    }
    (1..=3).for_each(|id| nodes.stop(id));
    let dir = nodes.data_dir(1);
    let core = dir.join("core-000");
    let named = |start: &str| {
        let names = fs::read_dir(&core).unwrap().map(|entry| entry.unwrap().path());
        let mut names: Vec<_> = names
            .filter(|it| it.file_name().unwrap().to_str().unwrap().starts_with(start))
            .collect();
        names.sort();
        names
    };
    let whole = tool::json(&["inspect", text(&dir)]);
    assert_eq!(whole["problems"], json!([]), "{whole:#}");

    // Damage the second batch. Later batches record that it was durable.
    harm(&named("seg-")[0], 8192 + 20);
    let found = tool::json(&["inspect", text(&dir)]);
    println!("{found:#}");
    let damage = &found["logs"][0]["damage"][0];
    let file = named("seg-")[0].file_name().unwrap().to_str().unwrap().to_owned();
    assert_eq!((&damage["file"], &damage["offset"]), (&json!(file), &json!(8192)), "{found:#}");

    let plan = tool::json(&["recover", text(&dir), "--yes"]);
    println!("{plan:#}");
    nodes.start_with(1, &nodes.alone(1));
    nodes.wait_for_a_write(1);
    let mut client = nodes.client_of(1..=1);
    for number in 0..12 {
        let found = client.get(&format!("old-{number}"), wait::SOON).unwrap();
        assert_eq!(found.text().as_deref(), Some("1"), "old-{number} was in a snapshot");
    }
}
