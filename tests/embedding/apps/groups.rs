//! Tests of calls by key.

use std::fmt::Debug;

use bytes::Bytes;
use coracle::error::ClientError;
use coracle::testing::MemoryCluster;
use coracle::{App, Error, Kind, Log, ShardGroup, ShardId};

use super::tallies::TypedV1 as Tally;

fn first_release() -> App {
    App::new().fixed("audit", Log::new(), 2).fixed("visits", Kind::of::<Tally>(), 3)
}

fn with_group(size: u32) -> App {
    first_release().group("orders", Kind::of::<Tally>(), size)
}

fn upgrade(cluster: &MemoryCluster, app: &App) {
    cluster.nodes().into_iter().for_each(|node| cluster.upgrade(node, app).unwrap());
}

fn ids(group: &ShardGroup<Tally>) -> Vec<ShardId> {
    group.shards().iter().map(coracle::Shard::id).collect()
}

fn assert_fails<T: Debug, E: ToString>(result: Result<T, E>, cause: &str) {
    let message = result.unwrap_err().to_string();
    assert!(message.contains(cause), "{message}");
}

#[test]
fn a_key_chooses_among_the_fixed_shards_of_one_kind() {
    let cluster = MemoryCluster::for_app(&first_release()).unwrap();
    let client = cluster.client();
    let visits = client.group::<Tally>("visits").wait().unwrap();
    assert_eq!(ids(&visits), [2, 3, 4].map(ShardId));
    for key in (0..100).map(|it| format!("page {it}")) {
        let expected = first_release().shard_of("visits", key.as_bytes());
        assert_eq!(Some(visits.by_key(&key).id()), expected);
    }
    assert_fails(client.group::<Tally>("audit").wait(), "which is a log");
    assert_fails(client.group::<Tally>("visit").wait(), r#"only ["audit", "visits"]"#);
}

#[test]
fn a_later_release_adds_a_group_for_a_connected_client() {
    let cluster = MemoryCluster::for_app(&first_release()).unwrap();
    let client = cluster.client();
    upgrade(&cluster, &with_group(4));
    let missing = |name: &str| Error::NotApplied(ClientError::NoSuchShard(name.to_owned()));
    let open = || client.group::<Tally>("orders").wait();
    assert_eq!(open().unwrap_err(), missing("orders/0-of-4"));

    let racing = [client.clone(), cluster.client()].map(|it| it.create_group::<Tally>("orders"));
    let both = futures_executor::block_on(futures_util::future::try_join_all(racing)).unwrap();
    assert_eq!(ids(&both[0]), ids(&both[1]));
    // The slot of this key is 12,739 of 16,384.
    both[0].by_key("123456789").write(&"add".to_owned()).wait().unwrap();
    let totals =
        Vec::from_iter(open().unwrap().shards().iter().map(|it| it.read(&()).wait().unwrap()));
    assert_eq!(totals, [0, 0, 0, 1]);

    client.delete_shard("orders/2-of-4").wait().unwrap();
    assert_eq!(open().unwrap_err(), missing("orders/2-of-4"));
}

#[test]
fn the_size_of_a_group_never_changes() {
    let cluster = MemoryCluster::for_app(&with_group(2)).unwrap();
    let client = cluster.client();
    client.create_group::<Tally>("orders").wait().unwrap();
    assert_fails(cluster.upgrade(cluster.nodes()[0], &with_group(3)), "of size 2");

    upgrade(&cluster, &first_release().kind("orders", Kind::of::<Tally>()));
    upgrade(&cluster, &with_group(3));
    assert_fails(client.create_group::<Tally>("orders").wait(), "was created with 2 shards");
    assert_eq!(client.list_shards().wait().unwrap().len(), 2);
}

#[test]
fn only_a_group_can_take_names_like_those_of_its_shards() {
    let cluster = MemoryCluster::for_app(&with_group(2).kind("topic", Log::new())).unwrap();
    let create = |name, kind| cluster.client().create::<Bytes>(name, kind).wait();
    for (name, kind) in [
        ("orders/0-of-2", "topic"),
        ("orders/0-of-1", "orders"),
        ("topic/0-of-1", "topic"),
        ("later/1-of-2", "topic"),
    ] {
        assert_fails(create(name, kind), "is reserved for a group");
    }
    for name in ["orders/0-of-01", "orders/0-of-0", "orders/0-of-x"] {
        create(name, "topic").unwrap();
    }
    let by_name = create("orders/1-of-2", "orders").unwrap().id();
    assert_eq!(ids(&cluster.client().create_group("orders").wait().unwrap())[1], by_name);
}

#[test]
fn a_group_that_cannot_work_is_refused_at_the_start() {
    for (app, cause) in [
        (with_group(0), "1 to 4096 shards"),
        (with_group(4097), "1 to 4096 shards"),
        (first_release().group("visits", Log::new(), 1), "both a fixed kind and a group"),
        (App::new().group("n".repeat(250), Log::new(), 1), "not 257"),
    ] {
        assert_fails(MemoryCluster::for_app(&app), cause);
    }
}
