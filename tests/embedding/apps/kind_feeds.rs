//! Tests of the stream of a whole kind.

use std::time::Duration;

use coracle::error::ClientError;
use coracle::logs::HistoryId;
use coracle::testing::MemoryCluster;
use coracle::{
    App, Client, Error, FeedPosition, KindError, KindEvents, KindPosition, Log, NodeId, ShardId,
    ShardSpec, Start,
};

fn start() -> (MemoryCluster, Client) {
    let app = App::new()
        .fixed("audit", Log::new(), 2)
        .kind("topic", Log::new())
        .kind("other", Log::new());
    let cluster = MemoryCluster::builder().nodes(1).start_app(&app).unwrap();
    let client = cluster.client();
    (cluster, client)
}

fn append(client: &Client, name: &str, kind: &str, record: &str) -> u64 {
    client.create::<Log>(name, kind).wait().unwrap().write(record).wait().unwrap()
}

/// Returns the next events as `NAME RECORD`, sorted.
fn take(events: &mut KindEvents<Log>, count: usize) -> Vec<String> {
    let mut lines = Vec::from_iter((0..count).map(|_| {
        let it = events.blocking_next().unwrap().unwrap();
        format!("{} {}", it.name, it.event.value.escape_ascii())
    }));
    lines.sort();
    lines
}

#[test]
fn a_stream_finds_later_shards_and_resumes_at_a_saved_position() {
    let (_cluster, client) = start();
    let follow = |from| client.follow_kind::<Log>("topic", from).wait().unwrap();
    append(&client, "a", "topic", "1");
    let mut events = follow(KindPosition::default());
    for (name, kind) in [("x", "other"), ("b", "topic"), ("c", "topic"), ("a", "topic")] {
        append(&client, name, kind, "2");
    }
    assert_eq!(take(&mut events, 4), ["a 1", "a 2", "b 2", "c 2"]);
    let saved = events.position().to_string();
    let end = client.kind_end::<Log>("topic").wait().unwrap();
    assert!(events.position().has_reached(&end) && !KindPosition::default().has_reached(&end));
    let of_lost_history =
        |(shard, it): (_, FeedPosition)| (shard, FeedPosition::new(HistoryId(7), it.next));
    assert!(!KindPosition::from_iter(end.iter().map(of_lost_history)).has_reached(&end));

    client.delete_shard("c").wait().unwrap();
    ["b", "d"].into_iter().for_each(|name| _ = append(&client, name, "topic", "3"));
    let mut events = follow(saved.parse().unwrap());
    for name in ["", "d"] {
        let error = events.blocking_next().unwrap().unwrap_err();
        assert!(matches!(error.error, Error::NotApplied(ClientError::Deleted(_))), "{error}");
        assert_eq!(&*error.shard.unwrap().1, name);
        if name.is_empty() {
            assert_eq!(take(&mut events, 2), ["b 3", "d 3"]);
            client.delete_shard("d").wait().unwrap();
        }
    }
    assert_eq!(events.position().iter().count(), 2);
    let of_fixed = client.kind_end::<Log>("audit").wait().unwrap();
    for foreign in [end, of_fixed] {
        let error = client.follow_kind::<Log>("other", foreign).wait().unwrap_err();
        assert!(error.to_string().contains("not of the kind"), "{error}");
    }
}

#[test]
fn a_shard_that_has_dropped_events_waits_to_be_resumed() {
    let (_cluster, client) = start();
    let [first, second] = [0, 1].map(|id| client.shard::<Log>(id).wait().unwrap());
    let numbers = ["1", "2"].map(|it| first.write(it).wait().unwrap());
    first.trim(numbers[1]).wait().unwrap();
    let mut events = client.follow_kind::<Log>("audit", KindPosition::default()).wait().unwrap();
    assert!(matches!(events.blocking_next().unwrap().unwrap_err().error, Error::Gone { .. }));
    second.write("3").wait().unwrap();
    assert_eq!(take(&mut events, 1), ["audit/1-of-2 3"]);
    assert!(events.resume(first.id(), Start::First) && !events.resume(second.id(), Start::First));
    assert_eq!(take(&mut events, 1), ["audit/0-of-2 2"]);
    let unknown = client.follow_kind::<Log>("topics", KindPosition::default()).wait().unwrap_err();
    assert!(unknown.to_string().contains(r#""topic""#), "{unknown}");
}

#[test]
fn resuming_moves_the_position_although_no_event_follows() {
    let (_cluster, client) = start();
    let follow = |from| client.follow_kind::<Log>("topic", from).wait().unwrap();
    let number = append(&client, "quiet", "topic", "old");
    client.shard::<Log>("quiet").wait().unwrap().trim(number + 1).wait().unwrap();
    let end = client.kind_end::<Log>("topic").wait().unwrap();
    let (shard, _) = end.iter().next().unwrap();
    let rolled_back = KindPosition::from_iter([(shard, FeedPosition::new(HistoryId(7), 99))]);
    for (from, start) in [
        (KindPosition::default(), Start::from(number + 1)),
        (KindPosition::default(), Start::First),
        (rolled_back, Start::End),
    ] {
        let mut events = follow(from);
        events.blocking_next().unwrap().unwrap_err();
        assert!(!events.position().has_reached(&end));
        assert!(events.resume(shard, start));
        assert!(events.position().has_reached(&end));
        assert_eq!(events.position(), &end);
    }
}

#[test]
fn a_deleted_shard_is_reported_until_a_saved_position_has_passed_the_report() {
    let (_cluster, client) = start();
    let follow = |from| client.follow_kind::<Log>("topic", from).wait().unwrap();
    append(&client, "a", "topic", "unread");
    let end = client.kind_end::<Log>("topic").wait().unwrap();
    let running = follow(KindPosition::default());
    let saved = running.position().to_string();
    client.delete_shard("a").wait().unwrap();

    // This stream ends before it is polled, so the next one must report the loss.
    let saved = follow(saved.parse().unwrap()).position().to_string();
    for mut events in [running, follow(saved.parse().unwrap())] {
        assert!(!events.position().has_reached(&end));
        let error = std::iter::from_fn(|| events.blocking_next()).find_map(Result::err).unwrap();
        assert!(matches!(error.error, Error::NotApplied(ClientError::Deleted(_))), "{error}");
        assert!(events.position().has_reached(&end));
        assert_eq!(events.position().iter().count(), 0);
    }
    assert!(follow(KindPosition::default()).position().has_reached(&end));
}

#[test]
fn a_shard_that_comes_and_goes_between_two_lists_is_reported_once() {
    let app = App::new().kind("topic", Log::new()).kind("other", Log::new());
    let cluster = MemoryCluster::for_app(&app).unwrap();
    let client = cluster.client();
    let follow = |from| client.follow_kind::<Log>("topic", from).wait().unwrap();
    // A stream lists the shards only while it is polled.
    let running = follow(KindPosition::default());
    let saved = running.position().to_string();
    append(&client, "x", "other", "of another kind");
    append(&client, "a", "topic", "unread");
    let brief = client.find_shard("a").wait().unwrap().unwrap().id;
    for name in ["x", "a"] {
        client.delete_shard(name).wait().unwrap();
    }
    append(&client, "b", "topic", "1");

    for mut events in [running, follow(saved.parse().unwrap())] {
        let error = events.blocking_next().unwrap().unwrap_err();
        assert_eq!(error.error, Error::NotApplied(ClientError::Deleted(brief)));
        let mut next = follow(events.position().to_string().parse().unwrap());
        assert_eq!([take(&mut events, 1), take(&mut next, 1)], [["b 1"]; 2]);
    }
}

#[test]
fn a_stream_of_a_fixed_kind_includes_the_shards_that_a_later_release_creates() {
    let old = App::new().fixed("audit", Log::new(), 1).kind("other", Log::new());
    let new = old.clone().kind("audit", Log::new());
    let cluster = MemoryCluster::for_app(&old).unwrap();
    let client = cluster.client();
    let follow = |from| client.follow_kind::<Log>("audit", from).wait().unwrap();
    append(&client, "x", "other", "0");
    let mut early = follow(KindPosition::default());
    cluster.upgrade(NodeId(3), &new).unwrap();
    let spec = ShardSpec::new("audit").replicas(1);
    client.create::<Log>("a", spec).wait().unwrap().write("1").wait().unwrap();
    assert_eq!(take(&mut early, 1), ["a 1"]);
    let saved = client.kind_end::<Log>("audit").wait().unwrap();
    assert_eq!(saved.iter().count(), 2);

    // The only node with the created kind is silent, which does not make its shard a deleted one.
    cluster.stop(NodeId(3)).unwrap();
    assert_eq!(follow(saved.clone()).position(), &saved);
    let outcome = client.with_timeout(Duration::from_secs(1)).kind_end::<Log>("audit").wait();
    assert!(outcome.unwrap_err().is_retryable());
    let outcome = client.follow_kind::<Log>("unknown", saved).wait();
    assert!(outcome.unwrap_err().is_retryable());
}

#[test]
fn a_stream_of_a_fixed_kind_works_without_a_catalog_and_keeps_the_positions_of_created_shards() {
    let old = App::new().fixed("audit", Log::new(), 1);
    let new = old.clone().kind("audit", Log::new());
    let cluster = MemoryCluster::for_app(&old).unwrap();
    let client = cluster.client();
    let follow = |from| client.follow_kind::<Log>("audit", from).wait().unwrap();
    cluster.upgrade(NodeId(3), &new).unwrap();
    client.shard::<Log>(0).wait().unwrap().write("1").wait().unwrap();
    let mut events = follow(KindPosition::default());
    assert_eq!(take(&mut events, 1), ["audit/0-of-1 1"]);
    assert!(events.position().has_reached(&client.kind_end::<Log>("audit").wait().unwrap()));

    let hidden = (ShardId(ShardId::CATALOG.0 + 1), events.position().iter().next().unwrap().1);
    let saved = KindPosition::from_iter(events.position().iter().chain([hidden]));
    let mut resumed = follow(saved.clone());
    client.shard::<Log>(0).wait().unwrap().write("2").wait().unwrap();
    assert_eq!(resumed.position(), &saved);
    for stream in [&mut events, &mut resumed] {
        assert_eq!(take(stream, 1), ["audit/0-of-1 2"], "no deletion is reported yet");
    }
    cluster.nodes().into_iter().for_each(|node| cluster.upgrade(node, &new).unwrap());
    let is_deletion =
        |it: &KindError<_>| matches!(it.error, Error::NotApplied(ClientError::Deleted(_)));
    let deletion = std::iter::from_fn(|| resumed.blocking_next()?.err()).find(is_deletion);
    assert_eq!(deletion.unwrap().shard.unwrap().0, hidden.0);

    drop(cluster);
    events.blocking_next().unwrap().unwrap_err();
}
