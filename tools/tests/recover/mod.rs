//! Tests `coraclectl inspect` and `coraclectl recover` on the data directories of real nodes.
//!
//! The tests use the server binary that `cargo test` builds with the workspace.

mod alone;
mod durable;
mod embedded;
mod inspecting;
mod interrupted;
mod journal;
mod numbers;
mod refusals;
#[path = "../../../tests/embedding/durable/tally.rs"]
mod tally;
mod tool;

use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::fs::{MetadataExt as _, chown};
use std::path::Path;

use coracle_server::{shard_of_slot, slot_of};
use serde_json::{Value, json};

use self::journal::Journal;
use self::tool::{beside, digest, entries, fails, text};
use crate::nodes::Nodes;
use crate::support::Reply;
use crate::support::wait::SOON;

/// Number of shards in each cluster.
const SHARDS: usize = 4;

/// Number of concurrent writers.
const CLIENTS: usize = 3;

/// Number of acknowledged writes between two steps of a test.
const WRITES_BETWEEN: usize = 40;

/// The message that a node logs when it meets a node of another cluster.
const FOREIGN: &str = "they were founded apart, and their data never mix";

/// Starts a cluster of `count` nodes that vote in all shards.
fn cluster(count: u64) -> Nodes {
    let mut nodes = Nodes::with_first(SHARDS);
    (2..=count).for_each(|id| nodes.start(id, 1));
    let others: Vec<String> = (2..=count).map(|id| nodes.member(id)).collect();
    nodes.ctl(&format!("add {} --promote", others.join(" ")));
    nodes
}

fn shard_of(key: &str) -> u64 {
    shard_of_slot(slot_of(key.as_bytes()), SHARDS as u32).0.into()
}

/// Returns the keys set by the log entries in `dir`.
fn keys_in(dir: &Path) -> BTreeSet<String> {
    let texts = (0..SHARDS as u64).flat_map(|shard| entries(dir, shard).into_values());
    let key = |text: String| text.strip_prefix("SET ")?.split(' ').next().map(str::to_owned);
    texts.filter_map(key).collect()
}

/// Returns the subset of `keys` that the cluster does not have.
#[track_caller]
fn missing(nodes: &Nodes, id: u64, keys: &[String]) -> BTreeSet<String> {
    let mut client = nodes.client_of(id..=id);
    let is_missing = |key: &&String| match client.get(key, SOON).unwrap() {
        Reply::Nil => true,
        Reply::Bulk(value) => {
            assert_eq!(value, key.as_bytes());
            false
        }
        other => panic!("GET {key}: {other}"),
    };
    keys.iter().filter(is_missing).cloned().collect()
}

fn by_shard(plan: &Value) -> BTreeMap<u64, Value> {
    let shards = plan["shards"].as_array().unwrap().iter();
    shards.map(|shard| (shard["shard"].as_u64().unwrap(), shard.clone())).collect()
}

#[test]
fn the_last_of_three_nodes_goes_on_and_lacks_only_what_it_said() {
    let mut nodes = cluster(3);
    let journal = Journal::start(CLIENTS, &|| nodes.client_of(1..=3));
    journal.wait_for_more(WRITES_BETWEEN);
    // The other two nodes continue without node 1 and are then killed.
    nodes.kill(1);
    // Each client may have a write in flight that node 1 has logged.
    journal.wait_for_more(WRITES_BETWEEN + CLIENTS);
    nodes.kill(2);
    nodes.kill(3);
    let acknowledged = journal.end();
    nodes.wipe(3);
    let (dir, lost) = (nodes.data_dir(1), nodes.data_dir(2));
    // Leave no other node's data next to the survivor's directory.
    let away = nodes.log(2).with_extension("away");
    std::fs::rename(&lost, &away).unwrap();

    let (before, names) = (digest(&dir), beside(&dir));
    let said = fails(&["recover", text(&dir)], "nothing was changed");
    assert!(said.contains("may be lost"), "{said}");
    assert_eq!((digest(&dir), beside(&dir)), (before.clone(), names), "it was not confirmed");

    let in_log = keys_in(&dir);
    let plan = tool::json(&["recover", text(&dir), "--yes"]);
    println!("{plan:#}");
    assert_eq!((&plan["done"], &plan["given_up"]), (&json!(true), &json!([2, 3])));
    let old = Path::new(plan["old_directory"].as_str().unwrap()).to_owned();
    assert_eq!(digest(&old), before, "the old data");

    nodes.start_with(1, &nodes.naming(3));
    nodes.wait_for_a_write(1);
    let lacking = missing(&nodes, 1, &acknowledged);
    let unlogged: BTreeSet<String> =
        acknowledged.iter().filter(|key| !in_log.contains(*key)).cloned().collect();
    assert_eq!(lacking, unlogged, "what the survivor had is there, and nothing else");
    assert!(lacking.len() >= WRITES_BETWEEN, "the others went on: {}", lacking.len());
    let shards = by_shard(&plan);
    for key in &lacking {
        assert_eq!(shards[&shard_of(key)]["more_may_be_lost"], true, "{key}");
    }

    // A node that was considered lost comes back with its data.
    std::fs::rename(&away, &lost).unwrap();
    nodes.start_with(2, &nodes.alone(2));
    nodes.wait_for_output(2, FOREIGN);
    assert_eq!(missing(&nodes, 1, &acknowledged), lacking, "its data did not mix");
    nodes.kill(2);
    nodes.wipe(2);

    nodes.start(2, 1);
    nodes.start(3, 1);
    nodes.ctl(&format!("add {} {} --promote", nodes.member(2), nodes.member(3)));
    assert_eq!(nodes.voters(), vec![json!([1, 2, 3]); SHARDS]);
    nodes.kill(1);
    nodes.wait_for_a_write(2);
    assert_eq!(missing(&nodes, 2, &acknowledged), lacking, "the new nodes have it all");
    assert_eq!(digest(&old), before, "the old data");
}

/// Two of four nodes survive. One was lagging, and the other has every acknowledged write.
#[test]
fn one_node_takes_the_newest_replicas_of_all_that_are_left() {
    let mut nodes = cluster(4);
    let journal = Journal::start(CLIENTS, &|| nodes.client_of(1..=4));
    journal.wait_for_more(WRITES_BETWEEN);
    nodes.kill(1);
    journal.wait_for_more(WRITES_BETWEEN);
    (2..=4).for_each(|id| nodes.kill(id));
    let acknowledged = journal.end();
    [3, 4].into_iter().for_each(|id| nodes.wipe(id));
    let (dir, copy) = (nodes.data_dir(1), nodes.data_dir(2));
    let before = (digest(&dir), digest(&copy));

    let plan = tool::json(&["recover", text(&dir), text(&copy), "--yes"]);
    println!("{plan:#}");
    for shard in by_shard(&plan).values() {
        assert_eq!((&shard["from_node"], &shard["more_may_be_lost"]), (&json!(2), &json!(false)));
    }
    let old = Path::new(plan["old_directory"].as_str().unwrap());
    assert_eq!((digest(old), digest(&copy)), before, "the old data");
    nodes.start_with(1, &nodes.alone(1));
    nodes.wait_for_a_write(1);
    assert_eq!(missing(&nodes, 1, &acknowledged), BTreeSet::new());
}

#[test]
#[ignore = "needs root"]
fn the_new_files_belong_to_the_owner_of_the_old_directory() {
    let mut nodes = cluster(2);
    (1..=2).for_each(|id| nodes.kill(id));
    let (dir, owner) = (nodes.data_dir(1), 10_001);
    chown(&dir, Some(owner), None).unwrap();
    tool::json(&["recover", text(&dir), "--yes"]);
    assert_eq!(dir.join("coracle.toml").metadata().unwrap().uid(), owner);
}
