//! The store. Its keys were written and then twice partly overwritten or deleted: the first two
//! times into separate tables, and the last time only into the log.

use std::path::PathBuf;
use std::thread;

use bytes::Bytes;
use coracle::store::{KeyRange, Store, StoreClient, WriteBatch};
use coracle::{App, Client, Config, Consistency, Node, NodeBuilder, ShardId};

use super::{LOCAL, Notes, assert_nothing_is_set_aside, open, open_with, padding, unpack, value};
use crate::embedding::cluster::child_config;
use crate::support::child;
use crate::support::harness::Harness;
use crate::support::wait::{self, SOON};

/// Returns the final value of the key with this number.
fn last_value(number: u64) -> Option<String> {
    let is_odd = number % 2 == 1;
    match number {
        _ if number.is_multiple_of(31) => is_odd.then(|| value(number + 2)),
        ..4200 if number.is_multiple_of(7) => is_odd.then(|| value(number + 1)),
        ..4000 => Some(value(number)),
        _ => None,
    }
}

pub fn app() -> App {
    App::new().fixed("store", Store::new(), 3)
}

pub fn check(client: &Client, _: &Notes) {
    check_with(client, LOCAL);
}

fn check_with(client: &Client, consistency: Consistency) {
    let mut keys = vec![(Bytes::new(), Some(value(0)))];
    keys.extend((0..4400).map(|number| (format!("key/{number:05}").into(), last_value(number))));
    keys.extend([
        ("long".into(), Some(padding())),
        ("{t}a".into(), Some("paid".into())),
        ("{t}b".into(), None),
        (vec![0xff; 4096].into(), Some(String::new())),
    ]);
    let store = StoreClient::new(client.clone()).with_consistency(consistency);
    // Gets also use the hash of the key and the filters of the tables.
    let gets = Vec::from_iter(keys.iter().step_by(5).map(|(key, value)| (store.get(key), value)));
    for (get, value) in gets {
        assert_eq!(get.wait().unwrap().as_deref(), value.as_ref().map(String::as_bytes));
    }
    let present = keys.into_iter().filter_map(|(key, value)| Some((key, Bytes::from(value?))));
    assert!(present.eq(store.scan(KeyRange::all(), 5000).wait().unwrap()));
}

#[test]
fn keys_and_deletions_are_kept() {
    let (cluster, notes) = open("store", &app(), check);
    let client = cluster.client();
    let store = StoreClient::open(client.clone()).wait().unwrap();
    // Reading a revision makes even a put of the same value change it.
    assert_eq!(store.get_item("{t}a").wait().unwrap().unwrap().revision, 1);
    store.put("{t}a", "paid").wait().unwrap();
    let has = |key, revision| store.write(WriteBatch::new().if_revision(key, revision)).wait();
    assert_eq!(
        [has("long", 1), has("{t}a", 1), has("{t}a", 2)],
        [true, false, true].map(|holds| Ok(holds.into()))
    );
    check(&client, &notes);
    assert!((0..3).all(|shard| client.verify(ShardId(shard)).wait().unwrap().is_consistent()));
    assert_eq!(store.compare_and_set("{t}a", Some(b"paid"), None).wait(), Ok(true.into()));
}

/// With so little memory, the keys move in many batches.
fn with_little_memory(config: Config) -> NodeBuilder {
    Node::for_app(config, &app().store_memory_mib(1))
}

#[test]
fn keys_are_kept_if_the_node_is_killed_while_they_move_between_cores() {
    child::main(|(data_dir, port, cores): (PathBuf, u16, u16)| {
        let mut config = child_config(1, port, data_dir, 3);
        config.cores = cores;
        let _node = with_little_memory(config).start().unwrap();
        println!("all keys have moved");
        loop {
            thread::park();
        }
    });
    let (mut cluster, _) = open_with("store", &[&with_little_memory, &with_little_memory], check);
    cluster.stop(0);
    let (dir, mut processes) = (cluster.configs[0].data_dir.clone(), Harness::new());
    let is_moving = || dir.join("state/store.moving").exists();
    // A kill that comes too late is tried again with another number of cores.
    for cores in [2, 3].repeat(20) {
        processes.start_child(1, &(&dir, cluster.port(), cores));
        wait::until("some keys to move", SOON, || {
            let output = processes.node(1).output();
            let has_begun =
                is_moving() && dir.join(format!("state/store.{}/tables/2", cores - 1)).exists();
            (has_begun || output.contains("all keys have moved")).then_some(()).ok_or(output)
        });
        processes.kill(1);
        if is_moving() {
            break;
        }
    }
    assert!(is_moving());
    cluster.configs[0].cores = 3;
    // Without the other nodes, nothing can be rebuilt or be read elsewhere.
    cluster.stop_all();
    cluster.start(0, with_little_memory);
    assert!(!is_moving());
    check_with(&cluster.client(), Consistency::Stale);
    assert_nothing_is_set_aside(&dir);
}

/// The third node stays down. It can return only with a release that knows these commands.
#[test]
fn revisions_need_only_a_majority_of_the_old_nodes() {
    let build = |config| Node::for_app(config, &app().store_memory_mib(4));
    let mut cluster = unpack("store");
    (0..2).for_each(|at| cluster.start(at, build));
    let store = StoreClient::open(cluster.client()).wait().unwrap();
    store.put("key", "first").wait().unwrap();
    let revision = store.commit(WriteBatch::new().put("key", "second")).wait().unwrap().unwrap();
    let change = WriteBatch::new().if_revision("key", revision).put("key", "new");
    assert!(store.commit(change).wait().unwrap() > Some(revision));
}
