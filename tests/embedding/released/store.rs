//! The store. Its keys were written and then twice partly overwritten or deleted: the first two
//! times into separate tables, and the last time only into the log.

use bytes::Bytes;
use coracle::store::{KeyRange, Store, StoreClient, WriteBatch};
use coracle::{App, Client, Node, ShardId};

use super::{LOCAL, Notes, open, padding, value};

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

fn check(client: &Client, _: &Notes) {
    let mut keys = vec![(Bytes::new(), Some(value(0)))];
    keys.extend((0..4400).map(|number| (format!("key/{number:05}").into(), last_value(number))));
    keys.extend([
        ("long".into(), Some(padding())),
        ("{t}a".into(), Some("paid".into())),
        ("{t}b".into(), None),
        (vec![0xff; 4096].into(), Some(String::new())),
    ]);
    let store = StoreClient::new(client.clone()).with_consistency(LOCAL);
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
    let build = |config| Node::durable_builder(config, Store::new().memory_mib(4));
    let (cluster, notes) = open("store", build, &App::new().fixed("store", Store::new(), 3), check);
    let client = cluster.client();
    let store = StoreClient::open(client.clone()).wait().unwrap();
    // Reading a revision makes even a put of the same value change it.
    assert_eq!(store.get_item("{t}a").wait().unwrap().unwrap().revision, 1);
    store.put("{t}a", "paid").wait().unwrap();
    let has = |key, revision| store.write(WriteBatch::new().if_revision(key, revision)).wait();
    assert_eq!([has("long", 1), has("{t}a", 1), has("{t}a", 2)], [Ok(true), Ok(false), Ok(true)]);
    check(&client, &notes);
    assert!((0..3).all(|shard| client.verify(ShardId(shard)).wait().unwrap().is_consistent()));
    assert_eq!(store.compare_and_set("{t}a", Some(b"paid"), None).wait(), Ok(true));
}
