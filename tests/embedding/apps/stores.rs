//! Tests of the store's placement, revisions, expiry and watches, at their limits.

use std::time::Duration;

use bytes::{Bytes, BytesMut};
use coracle::store::limits::{KEY_BYTES_MAX, VALUE_BYTES_MAX};
use coracle::store::{
    Commands, Error, KeyRange, Logic, LogicError, Reader, Refusal, StoreClient, Transaction,
    WriteBatch,
};
use coracle::testing::MemoryCluster;
use coracle::{App, Apply, Kind, Log, NodeId, Retention, ShardId, Store, effects};

use crate::support::wait::{self, SOON};

const MINUTE: Duration = Duration::from_secs(60);

fn start(kind: impl Into<Kind>, shards: u32) -> (MemoryCluster, StoreClient) {
    let app = App::new().fixed("store", kind, shards);
    let cluster = MemoryCluster::builder().nodes(1).start_app(&app).unwrap();
    cluster.pause_time().unwrap();
    let store = StoreClient::new(cluster.client());
    (cluster, store)
}

fn wait_for_keys(store: &StoreClient, count: usize) {
    wait::until("keys to expire", SOON, || {
        let found = store.scan(KeyRange::all(), count + 1).wait().unwrap();
        (found.len() == count).then_some(()).ok_or(format!("{found:?}"))
    });
}

#[test]
fn boundaries_are_stored_and_enforced() {
    let (cluster, hashed) = start(Store::new(), 3);
    let create =
        |boundaries: &[&str]| StoreClient::create_ranged(cluster.client(), boundaries).wait().err();
    for invalid in [&["h"][..], &["p", "h"], &["h", "h"], &["", "h"]] {
        assert!(matches!(create(invalid), Some(Error::InvalidBoundaries { shards: 3, .. })));
    }
    // This key is hashed to the last shard, and the first one must not get a range either.
    hashed.put("a", "").wait().unwrap();
    assert_eq!(create(&["b", "c"]), Some(Refusal::AlreadyPlaced.into()));
    assert_eq!(StoreClient::open(cluster.client()).wait().unwrap().shard_of("a"), ShardId(2));
    hashed.delete("a").wait().unwrap();

    // A creator fails after the first shard.
    let first = cluster.client().shard::<Bytes>(0).wait().unwrap();
    first
        .write(b"\x01\x06KV\x05\x0a\0\0\0\x01\0\0\0h\x01\0\0\0p\0\0\0\0\x01\0\0\0h")
        .wait()
        .unwrap();
    let store = StoreClient::open(cluster.client()).wait().unwrap();
    assert_eq!(["g", "h", "p"].map(|key| store.shard_of(key).0), [0, 1, 2]);
    ["a", "g", "p"].iter().for_each(|key| store.put(key, "").wait().unwrap());
    cluster.snapshot(ShardId(2)).unwrap();
    cluster.restart(NodeId(1)).unwrap();
    assert_eq!(hashed.put("a", "").wait(), Err(Refusal::Misplaced.into()));
    assert_eq!(hashed.get("a").wait(), Err(Refusal::Misplaced.into()));
    assert_eq!(create(&["h", "q"]), Some(Refusal::AlreadyPlaced.into()));
    assert_eq!(create(&["h", "p"]), None);
    let keys = store.range(KeyRange::all()).descending().blocking().map(|pair| pair.unwrap().0);
    assert!(keys.eq(["p", "g", "a"]));
}

#[test]
fn a_client_that_hashes_does_not_overlook_a_key_that_is_placed_by_range() {
    let (cluster, hashed) = start(Store::new(), 3);
    let mut early = hashed.watch(KeyRange::key("a")).wait().unwrap();
    let store = StoreClient::create_ranged(cluster.client(), ["h", "p"]).wait().unwrap();
    assert_ne!(store.shard_of("a"), hashed.shard_of("a"));
    store.put("a", "").wait().unwrap();
    assert_eq!(hashed.scan(KeyRange::key("a"), 1).wait().unwrap().len(), 1);
    assert_eq!(hashed.delete_range(KeyRange::key("a")).wait(), Ok(1));
    assert_eq!(hashed.watch(KeyRange::key("a")).wait().err(), Some(Refusal::Misplaced.into()));
    assert!(matches!(early.blocking().next(), Some(Err(Error::Gone { .. }))));
}

#[test]
fn a_refused_get_does_not_fail_the_others_of_its_group() {
    let (cluster, _) = start(Store::new(), 2);
    StoreClient::create_ranged(cluster.client(), ["h"]).wait().unwrap();
    let first = cluster.client().shard::<Store>(0).wait().unwrap();
    ["a", "b"].iter().for_each(|key| first.put(key, key).wait().unwrap());
    let gets = Vec::from_iter((0..100).map(|_| ["a", "z", "b"].map(|key| first.get(key))));
    for gets in gets {
        let values = gets.map(|get| get.wait().ok());
        assert_eq!(values, [Some(Some("a".into())), None, Some(Some("b".into()))]);
    }
}

#[test]
fn a_scan_asks_only_the_shards_that_it_reaches() {
    let app =
        App::new().fixed("store", Store::new(), 2).fixed("guard", Store::with_logic(Unread), 1);
    let cluster = MemoryCluster::builder().nodes(1).start_app(&app).unwrap();
    let store = StoreClient::create_ranged(cluster.client(), ["h", "p"]).wait().unwrap();
    ["a", "i", "z"].iter().for_each(|key| store.put(key, "").wait().unwrap());
    assert_eq!(store.scan(KeyRange::all().before("p"), 9).wait().unwrap().len(), 2);
    assert_eq!(store.scan(KeyRange::all(), 2).wait().unwrap().len(), 2);
    assert_eq!(store.scan(KeyRange::all(), 3).wait(), Err(Refusal::Malformed.into()));
}

/// Refuses all queries once it has the key `z`. Like Coracle 0.3, it knows only the older scans.
struct Unread;

impl Logic for Unread {
    fn apply(
        &self,
        entry: Apply<'_>,
        keys: &mut Transaction,
        reply: &mut BytesMut,
    ) -> Result<(), LogicError> {
        Commands::new().apply(entry, keys, reply)
    }

    fn query(
        &self,
        request: &Bytes,
        keys: &Reader,
        reply: &mut BytesMut,
    ) -> Result<(), LogicError> {
        if request.starts_with(&[1, 21]) {
            return Err(Refusal::Malformed.into());
        }
        Commands::new().query(request, keys, reply)?;
        keys.get("z")?.map_or(Ok(()), |_| Err(Refusal::Malformed.into()))
    }

    fn refuse(&self, refusal: Refusal, reply: &mut BytesMut) {
        Commands::new().refuse(refusal, reply);
    }
}

#[test]
fn a_dropped_removal_goes_on_but_spares_a_later_write() {
    let (_cluster, store) = start(Store::new(), 1);
    let fill = || {
        let keys = (0..4300_u16).map(u16::to_be_bytes);
        store.apply(keys.fold(WriteBatch::new(), |batch, key| batch.put(key, ""))).wait().unwrap();
    };
    fill();
    drop(store.delete_range(KeyRange::all().before("z")));
    store.put("z", "outside").wait().unwrap();
    wait_for_keys(&store, 1);

    fill();
    let (removal, put) = (store.delete_range(KeyRange::all()), store.put("y", "later"));
    drop(removal);
    put.wait().unwrap();
    // This takes more steps than the dropped call has left.
    for _ in 0..10 {
        store.delete("").wait().unwrap();
    }
    assert_eq!(store.get("y").wait(), Ok(Some("later".into())));
}

#[test]
fn large_ranges_are_read_deleted_and_expired_in_steps() {
    let (cluster, store) = start(Store::new(), 1);
    let keys = || (0..4300_u16).map(u16::to_be_bytes);
    let batch = keys().fold(WriteBatch::new(), |batch, key| batch.put_expiring(key, key, MINUTE));
    store.apply(batch.put("kept", "").put_expiring("long", "", Duration::MAX)).wait().unwrap();
    let values = store.get_many(keys().take(600)).wait().unwrap();
    assert!(values.iter().map(|value| value.as_deref().unwrap()).eq(keys().take(600)));

    let middle = KeyRange::all().at_or_after([0, 9]).before(2109_u16.to_be_bytes());
    assert_eq!(store.delete_range(middle).wait(), Ok(2100));
    cluster.snapshot(ShardId(0)).unwrap();
    cluster.restart(NodeId(1)).unwrap();
    cluster.advance(MINUTE - Duration::from_millis(1)).unwrap();
    // The second scan skips the deleted keys that the first has stepped over.
    for _ in 0..2 {
        let found = store.range(KeyRange::all().before("kept")).descending().blocking();
        assert!(
            found
                .map(|pair| pair.unwrap().1.to_vec())
                .eq(keys().take(9).chain(keys().skip(2109)).rev())
        );
    }
    cluster.advance(MINUTE).unwrap();
    wait_for_keys(&store, 2);
}

#[test]
fn a_watch_has_only_its_keys_and_reports_any_gap() {
    let (cluster, store) = start(Store::new(), 1);
    let feed = cluster.client().shard::<Bytes>(0).wait().unwrap();
    let end = || feed.feed_info().wait().unwrap().end.0;
    let [mut prefix, mut single] =
        [KeyRange::prefix("a"), KeyRange::key("a")].map(|it| store.watch(it).wait().unwrap());
    let (start, before) = (single.position(), end());
    store.put("b", "").wait().unwrap();
    assert_eq!(end(), before);

    let (key, value) = (vec![b'a'; KEY_BYTES_MAX], vec![7; VALUE_BYTES_MAX]);
    store.apply(WriteBatch::new().put(&key, &value).put("a", "")).wait().unwrap();
    assert!(prefix.blocking().next().unwrap().unwrap().value.unwrap() == value);
    store.stop_watches().wait().unwrap();
    let rest = Vec::from_iter(single.blocking());
    assert!(matches!(&rest[..], [Ok(change), Err(Error::Gone { .. })] if change.key == "a"));

    let before = end();
    store.put("a", "").wait().unwrap();
    assert_eq!(end(), before);
    feed.trim(before).wait().unwrap();
    let rest = Vec::from_iter(store.resume_watch(start).wait().unwrap().blocking());
    assert!(matches!(rest[..], [Err(Error::Gone { .. })]));
}

#[test]
fn a_client_sets_the_retention_of_changes_in_all_shards() {
    let (cluster, store) = start(Store::new(), 2);
    let feeds = [0, 1].map(|shard| cluster.client().shard::<Bytes>(shard).wait().unwrap());
    let retentions = || feeds.each_ref().map(|it| it.feed_info().wait().unwrap().retention);
    let short = Retention::new().max_bytes(1 << 20);
    store.keep_changes(short).wait().unwrap();
    drop(store.watch(KeyRange::all()).wait().unwrap());
    assert_eq!(retentions(), [short; 2]);
    store.keep_changes(None).wait().unwrap();
    assert!(!retentions().contains(&short));
}

#[test]
fn a_store_that_is_full_of_changes_accepts_a_higher_limit() {
    let (_cluster, store) = start(Store::new(), 1);
    drop(store.watch(KeyRange::all()).wait().unwrap());
    let small = Retention::new().max_bytes(50_000).when_full(coracle::logs::WhenFull::Refuse);
    store.keep_changes(small).wait().unwrap();
    let put = || store.put("key", [0; 20_000]).wait();
    assert_eq!((0..9).find_map(|_| put().err()), Some(coracle::error::ClientError::LogFull.into()));
    store.keep_changes(None).wait().unwrap();
    put().unwrap();
}

#[test]
fn a_store_that_is_full_of_changes_works_again_once_a_new_client_stops_the_watches() {
    let (cluster, store) = start(Store::new(), 1);
    let mut watch = store.watch(KeyRange::all()).wait().unwrap();
    let small = Retention::new().max_bytes(1000).when_full(coracle::logs::WhenFull::Refuse);
    store.keep_changes(small).wait().unwrap();
    store.put("key", [0; 1000]).wait().unwrap();
    assert_eq!(store.delete("key").wait(), Err(coracle::error::ClientError::LogFull.into()));
    StoreClient::new(cluster.client_of(NodeId(1)).unwrap()).stop_watches().wait().unwrap();
    store.delete("key").wait().unwrap();
    assert!(matches!(Vec::from_iter(watch.blocking())[..], [Ok(_), Err(Error::Gone { .. })]));
}

#[test]
fn a_store_inside_a_log_refuses_a_watch() {
    let (_cluster, store) = start(Log::around(Store::new()), 1);
    assert_eq!(store.watch(KeyRange::all()).wait().err(), Some(Refusal::NoFeed.into()));
    store.put("a", "").wait().unwrap();
}

/// Runs the built-in commands, but refuses them if they put `forbidden`. Any other command copies the
/// value of the last key.
struct Guarded;

impl Logic for Guarded {
    fn apply(
        &self,
        entry: Apply<'_>,
        keys: &mut Transaction,
        reply: &mut BytesMut,
    ) -> Result<(), LogicError> {
        if entry.payload.starts_with(&[1]) {
            Commands::new().apply(entry, keys, reply)?;
            return keys.get("forbidden")?.map_or(Ok(()), |_| Err(Refusal::Malformed.into()));
        }
        effects::emit("an event of its own").unwrap();
        let (_, value) = keys.scan_rev(&KeyRange::all()).next().unwrap()?;
        Ok(keys.put(entry.payload, value)?)
    }

    fn query(
        &self,
        request: &Bytes,
        keys: &Reader,
        reply: &mut BytesMut,
    ) -> Result<(), LogicError> {
        Commands::new().query(request, keys, reply)
    }

    fn refuse(&self, refusal: Refusal, reply: &mut BytesMut) {
        Commands::new().refuse(refusal, reply);
    }
}

#[test]
fn a_logic_that_forwards_has_revisions_expiry_and_watches() {
    let (cluster, store) = start(Store::with_logic(Guarded), 1);
    store.put("a", "").wait().unwrap();
    let mut watch = store.watch(KeyRange::all()).wait().unwrap();
    store.put_expiring("forbidden", "", MINUTE).wait().unwrap_err();
    store.put_expiring("z", "last", MINUTE).wait().unwrap();
    cluster.client().shard::<Bytes>(0).wait().unwrap().write("copy").wait().unwrap();
    cluster.advance(2 * MINUTE).unwrap();
    wait_for_keys(&store, 2);
    for (revision, key, value) in
        [(2, "z", Some("last")), (3, "copy", Some("last")), (4, "z", None)]
    {
        let change = watch.blocking().next().unwrap().unwrap();
        assert_eq!(
            (change.revision, change.key, change.value),
            (revision, key.into(), value.map(Into::into))
        );
    }
}
