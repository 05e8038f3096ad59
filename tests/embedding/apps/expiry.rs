//! Tests of keys whose deadlines have passed before a timer could remove them.

use std::time::Duration;

use coracle::store::{KeyRange, WriteBatch};
use coracle::testing::MemoryCluster;
use coracle::{App, Consistency, ShardId, Store};

const MINUTE: Duration = Duration::from_secs(60);

fn start(nodes: u16) -> (MemoryCluster, coracle::Shard<Store>) {
    let app = App::new().fixed("store", Store::new(), 1);
    let cluster = MemoryCluster::builder().nodes(nodes).start_app(&app).unwrap();
    cluster.pause_time().unwrap();
    let store = cluster.client().shard(0).wait().unwrap();
    (cluster, store)
}

/// Each request follows a write at once, while a timer waits for the next tick.
#[test]
fn a_key_is_gone_at_its_deadline_for_every_read_and_condition() {
    let (cluster, store) = start(3);
    store.put_expiring("m", "", MINUTE).wait().unwrap();
    let holds = |batch| store.write(batch).wait().unwrap().is_applied();
    let checks: [&dyn Fn(u64) -> bool; 9] = [
        &|_| store.get("a").wait() == Ok(None),
        &|_| store.get_item("a").wait() == Ok(None),
        &|_| store.get_many(["m", "a"]).wait() == Ok(vec![Some("".into()), None]),
        &|_| store.scan(KeyRange::all(), 1).wait().unwrap()[0].0 == "m",
        &|_| store.delete_range(KeyRange::key("a")).wait() == Ok(0),
        &|_| holds(WriteBatch::new().if_absent("a")),
        &|_| holds(WriteBatch::new().if_revision("a", 0)),
        &|_| !holds(WriteBatch::new().if_equal("a", "")),
        &|revision| !holds(WriteBatch::new().if_revision("a", revision)),
    ];
    for (number, is_gone) in checks.iter().enumerate() {
        cluster.advance(Duration::from_secs(1)).unwrap();
        let put = WriteBatch::new().put_expiring("a", "", Duration::ZERO);
        assert!(is_gone(store.commit(put).wait().unwrap().unwrap()), "check {number}");
    }
    assert!(cluster.verify(ShardId(0)).unwrap().is_consistent());
}

#[test]
fn scans_and_watches_are_right_while_many_keys_wait_for_their_removal() {
    let (_cluster, store) = start(1);
    let mut watch = store.watch(KeyRange::key("lock")).wait().unwrap();
    let put =
        |batch: WriteBatch, key: u16| batch.put_expiring(key.to_be_bytes(), "", Duration::ZERO);
    let batch = (0..14_000).fold(WriteBatch::new(), put).put("", "first");
    store.apply(batch.put_expiring("lock", "ada", Duration::ZERO)).wait().unwrap();
    assert_eq!(store.compare_and_set("lock", None, Some(b"bob")).wait(), Ok(true.into()));

    let all = || store.with_consistency(Consistency::Stale).range(KeyRange::all());
    assert!(all().blocking().map(|it| it.unwrap().1).eq(["first", "bob"]));
    assert!(all().descending().blocking().map(|it| it.unwrap().1).eq(["bob", "first"]));
    let changes = Vec::from_iter(watch.blocking().take(3).map(Result::unwrap));
    assert!(changes.iter().map(|it| it.is_expired).eq([false, true, false]));
    assert!(changes.is_sorted_by(|a, b| a.revision < b.revision));
}
