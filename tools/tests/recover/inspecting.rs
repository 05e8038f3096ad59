//! `inspect` reads data written by released versions and by a running node.

use std::collections::BTreeSet;
use std::path::Path;

use serde_json::json;

use super::journal::Journal;
use super::tool::{self, digest, entries, text};
use super::{CLIENTS, SHARDS, WRITES_BETWEEN, cluster};
use crate::archive::{self, unpack_nodes};
use crate::nodes::Nodes;

/// Returns prefixes of the writes in the archives, as `inspect` prints them.
fn expected() -> Vec<String> {
    let value = |i: usize| format!("SET key:{i} value-{i}-");
    let others = ["SET far future PXAT 4102444800000", r#"SET uni "\xc3\xa4\x00\xff""#, "DEL gone"];
    let more = ["APPEND key:1 more", "DEL key:2", "INCRBY counter:7 7"];
    (0..400).map(value).chain(others.iter().chain(&more).map(ToString::to_string)).collect()
}

/// Asserts that `inspect` lists every write and modifies nothing.
#[track_caller]
fn reads_archive(dir: &Path, node: u64, voters: &serde_json::Value) {
    let before = digest(dir);
    let found = tool::json(&["inspect", text(dir)]);
    println!("{found:#}");
    assert_eq!((&found["node"], &found["shards"]), (&json!(node), &json!(archive::SHARDS)));
    assert_eq!((&found["cluster"], &found["cluster_uuid"]), (&json!("coracle"), &json!(null)));
    assert_eq!(found["logs"][0]["damage"], json!([]));
    let replicas = found["replicas"].as_array().unwrap();
    assert_eq!(replicas.len(), archive::SHARDS);
    let mut listed = Vec::new();
    for replica in replicas {
        assert_eq!((&replica["damage"], &replica["voters"]), (&json!(null), voters));
        let of_shard = entries(dir, replica["shard"].as_u64().unwrap());
        let range = (replica["first"].as_u64().unwrap(), replica["last"].as_u64().unwrap());
        let indices: Vec<u64> = of_shard.keys().copied().collect();
        assert_eq!(indices, (range.0..=range.1).collect::<Vec<_>>(), "all of them");
        listed.extend(of_shard.into_values());
    }
    for wanted in expected() {
        let is_there = listed.iter().any(|entry| entry.contains(&wanted));
        assert!(is_there, "{wanted} is not listed");
    }
    assert_eq!(digest(dir), before);
}

#[test]
fn reads_what_the_last_release_wrote() {
    let nodes = Nodes::prepare(archive::SHARDS);
    unpack_nodes("f53d008", "one-node", &nodes, 1);
    reads_archive(&nodes.data_dir(1), 1, &json!([1]));
    let nodes = Nodes::prepare(archive::SHARDS);
    unpack_nodes("f53d008", "three-nodes", &nodes, 3);
    reads_archive(&nodes.data_dir(2), 2, &json!([1, 2, 3]));
}

/// Writes that happen during the inspection must not be reported as damage.
#[test]
fn reads_beside_a_running_node() {
    let nodes = cluster(2);
    let journal = Journal::start(CLIENTS, &|| nodes.client_of(1..=2));
    let dir = nodes.data_dir(1);
    let mut commits = Vec::new();
    for _ in 0..4 {
        journal.wait_for_more(WRITES_BETWEEN / 4);
        let found = tool::json(&["inspect", text(&dir)]);
        let log = &found["logs"][0];
        assert_eq!((&log["damage"], &log["error"]), (&json!([]), &json!(null)), "{found:#}");
        let replicas = found["replicas"].as_array().unwrap();
        assert!(replicas.iter().all(|replica| replica["damage"].is_null()), "{found:#}");
        commits.push(replicas.iter().map(|it| it["last"].as_u64().unwrap()).sum::<u64>());
    }
    assert!(commits.windows(2).all(|pair| pair[0] < pair[1]), "{commits:?}");
    let acknowledged = journal.end();
    let listed: BTreeSet<String> =
        (0..SHARDS as u64).flat_map(|shard| entries(&dir, shard).into_values()).collect();
    // Both nodes vote, so this node has every acknowledged write.
    for key in acknowledged {
        assert!(listed.contains(&format!("SET {key} {key}")), "{key} is not listed");
    }
}
