//! Tests of shards that keep a log for readers: reading, following, retention, and failures.

use std::fs;
use std::os::unix::fs::FileExt;
use std::time::{Duration, Instant, SystemTime};

use bytes::Bytes;
use coracle::durable::Durable;
use coracle::error::ClientError;
use coracle::logs::{Info, Log, Retention, Start, WhenFull};
use coracle::{
    App, Client, Config, Consistency, Error, Event, Events, Kind, LogIndex, Node, NodeBuilder,
    NodeHandle, Shard, ShardId,
};
use coracle_shard::feed::{Change, Question, decode_info};
use futures_util::FutureExt;

use crate::embedding::cluster::{Cluster, connect, open, short_log};
use crate::embedding::machines::Counter;
use crate::support::wait::{self, SOON};

const SHARD: ShardId = ShardId(0);
const FRESH: Consistency = Consistency::Bounded { staleness: Duration::ZERO };

fn serving(kind: impl Into<Kind>) -> impl Fn(Config) -> NodeBuilder {
    let app = App::new().fixed("log", kind, 2);
    move |config| Node::for_app(config, &app)
}

fn started(nodes: u16, program: impl Fn(Config) -> NodeBuilder) -> Cluster {
    let mut cluster = Cluster::new(nodes, 2).with(short_log);
    cluster.start_all(program);
    // A new shard tolerates the loss of a node only once all its replicas have a leader.
    for node in cluster.handles() {
        let query = || node.query(SHARD, "", FRESH).wait().map_err(|it| it.to_string());
        wait::until("the shard to start", SOON, query);
    }
    cluster
}

fn log_files(cluster: &Cluster, at: usize) -> Vec<std::path::PathBuf> {
    let dir = cluster.configs[at].data_dir.join("state/log-0");
    fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path()).collect()
}

fn command(number: usize, bytes: usize) -> Bytes {
    let mut command = number.to_string().into_bytes();
    command.resize(bytes, b' ');
    command.into()
}

fn produce(client: &Client, numbers: std::ops::Range<usize>, bytes: usize) {
    let mut producer = open::<Log>(client, SHARD).producer();
    numbers.for_each(|number| producer.blocking_send(command(number, bytes)).unwrap());
    producer.blocking_flush().unwrap();
}

/// Returns the next entries, at least `count` of them.
fn take(follower: &mut Events<Log>, count: usize) -> Vec<Event<Bytes>> {
    let (mut entries, deadline) = (Vec::new(), Instant::now() + 4 * SOON);
    while entries.len() < count {
        match follower.blocking_next_batch().unwrap() {
            Ok(batch) => entries.extend(batch.map(Result::unwrap)),
            Err(error) => assert!(error.is_retryable() && Instant::now() < deadline, "{error}"),
        }
    }
    entries
}

#[track_caller]
fn assert_follows(follower: &mut Events<Log>, numbers: std::ops::Range<usize>, bytes: usize) {
    let payloads = take(follower, numbers.len()).into_iter().map(|entry| entry.value);
    assert!(payloads.eq(numbers.map(|number| command(number, bytes))));
}

fn read(log: &Shard<Log>, start: impl Into<Start>) -> Result<Vec<Bytes>, Error> {
    Ok(log.read_feed(start).wait()?.into_iter().map(|entry| entry.value).collect())
}

/// Asks `node` about its own log. A [`Shard`] would turn to another node if this one could not
/// answer.
fn own_info(node: &NodeHandle, consistency: Consistency) -> Result<Info, String> {
    let reply = node.query(SHARD, Question::Info.encode(), consistency).wait();
    decode_info(&reply.map_err(|it| it.to_string())?).ok_or_else(|| "no answer".to_owned())
}

/// Waits until the log of shard 0 on `node` has caught up, and returns a handle that reads there.
pub fn replica(node: &NodeHandle) -> Shard<Log> {
    wait::until("the replica to catch up", 4 * SOON, || own_info(node, FRESH));
    let client = connect(node);
    open::<Log>(&client, SHARD).with_consistency(FRESH)
}

#[test]
fn readers_see_the_commands_and_nothing_else_from_any_start() {
    let cluster = started(3, serving(Log::new()));
    let (client, began) = (cluster.client(), SystemTime::now());
    let log = open::<Log>(&client, SHARD);
    assert_eq!(read(&log, Start::Last), Ok(vec![]));
    let first = log.write("first").wait().unwrap();
    let mut new = log.follow(Start::End).wait().unwrap();
    let second = log.write("second").wait().unwrap();
    // Bytes that would be a request to the log itself are a command like any other.
    let trim = Change::Trim(LogIndex(u64::MAX)).encode();
    let third = log.write(trim.clone()).wait().unwrap();
    let indexes: Vec<_> = take(&mut new, 2).iter().map(|entry| entry.number).collect();
    assert_eq!(indexes, [second, third]);

    log.store_position("mailer", first + 1).wait().unwrap();
    let all = [Bytes::from("first"), "second".into(), trim];
    for log in cluster.handles().iter().map(replica).chain([log.clone()]) {
        let starts = [
            (Start::First, 0),
            (Start::Index(LogIndex(0)), 0),
            (Start::Time(began), 0),
            (Start::Stored("unknown".into()), 0),
            (Start::Stored("mailer".into()), 1),
            (Start::from(second), 1),
            (Start::Last, 2),
            (Start::End, 3),
        ];
        for (start, skipped) in starts {
            let found = wait::until("a read", SOON, || {
                read(&log, start.clone()).map_err(|it| it.to_string())
            });
            assert_eq!(found, all[skipped..], "{start:?}");
        }
    }
    assert_eq!(log.read_batch(first, 0).wait().unwrap().len(), 1);
    let later = SystemTime::now() + Duration::from_secs(3600);
    assert_eq!(read(&log, Start::Time(later)), Ok(vec![]));

    log.trim(second).wait().unwrap();
    let gone = read(&log, first).unwrap_err();
    assert!(matches!(gone, Error::Gone { first: from, .. } if from == first + 1), "{gone}");
    assert_eq!(read(&log, Start::Time(began)), Err(gone.clone()));
    assert_eq!(read(&log, Start::First).unwrap(), all[1..]);
    let mut late = log.follow(first).wait().unwrap().blocking();
    assert_eq!((late.next(), late.next()), (Some(Err(gone)), None));
    let error = log.store_position(&"x".repeat(256), first).wait().unwrap_err();
    assert!(!error.is_retryable() && error.to_string().contains("has 256 bytes"), "{error}");
}

#[test]
fn followers_continue_while_nodes_stop_and_a_lost_disk_gets_the_log_back() {
    let program = serving(Log::new());
    let mut cluster = started(3, &program);
    let client = cluster.client();
    let log = open::<Log>(&client, SHARD);
    let logs = [log.clone(), log.with_consistency(Consistency::Stale)];
    let mut followers = logs.map(|log| log.follow(Start::First).wait().unwrap());
    for at in 0..3 {
        let numbers = 2000 * at..2000 * (at + 1);
        std::thread::scope(|scope| {
            scope.spawn(|| produce(&client, numbers.clone(), 300));
            cluster.stop(at);
        });
        followers.iter_mut().for_each(|it| assert_follows(it, numbers.clone(), 300));
        cluster.start(at, &program);
    }
    log.store_position("mailer", 5).wait().unwrap();
    cluster.stop(2);
    fs::remove_dir_all(&cluster.configs[2].data_dir).unwrap();
    produce(&client, 6000..6001, 300);
    for node in [0, 1].map(|at| cluster.node(at)) {
        assert_follows(&mut replica(&node).follow(Start::First).wait().unwrap(), 0..6001, 300);
        node.snapshot(SHARD).wait().unwrap();
    }
    cluster.start(2, &program);
    let rebuilt = cluster.node(2);
    assert_follows(&mut replica(&rebuilt).follow(Start::First).wait().unwrap(), 0..6001, 300);
    assert_eq!(own_info(&rebuilt, Consistency::Stale).unwrap().positions["mailer"], LogIndex(5));
}

#[test]
fn a_replica_that_is_behind_downloads_only_the_end_of_the_log() {
    let program = serving(Log::new().retention(Retention::new().max_bytes(24 << 20)));
    let mut cluster = started(3, &program);
    let (client, bytes) = (cluster.client(), 100_000);
    let check = |cluster: &Cluster, at: usize, count| {
        let node = cluster.node(at);
        assert_follows(&mut replica(&node).follow(Start::First).wait().unwrap(), 0..count, bytes);
        node.snapshot(SHARD).wait().unwrap();
    };
    produce(&client, 0..100, bytes);
    check(&cluster, 2, 100);
    cluster.stop(2);
    produce(&client, 100..110, bytes);
    for at in [0, 1] {
        check(&cluster, at, 110);
    }
    // After a restart, the Raft log starts at the checkpoint.
    [0, 1].into_iter().for_each(|at| cluster.stop(at));
    cluster.start_all(&program);
    check(&cluster, 2, 110);
    let received = wait::until("the download to be counted", SOON, || {
        let cores = futures_executor::block_on(cluster.node(2).metrics());
        let received: u64 = cores.iter().map(|it| it.counters.snapshot_bytes_received).sum();
        Some(received).filter(|it| *it >= 1_000_000).ok_or(format!("{received} bytes"))
    });
    assert!(received < 3_500_000, "{received} of 11 MB");
}

#[test]
fn followers_with_different_batches_catch_up_on_one_connection_from_an_empty_cache() {
    let cluster = started(1, serving(Log::new()));
    let (client, count, bytes) = (cluster.client(), 2000, 20_001);
    produce(&client, 0..count, bytes);
    for file in log_files(&cluster, 0).iter().map(|path| fs::File::open(path).unwrap()) {
        file.sync_data().unwrap();
        rustix::fs::fadvise(&file, 0, None, rustix::fs::Advice::DontNeed).unwrap();
    }
    std::thread::scope(|threads| {
        for max_bytes in [1 << 20, 600 << 10] {
            let follower = open::<Log>(&client, SHARD).follow(Start::First).wait().unwrap();
            threads
                .spawn(move || assert_follows(&mut follower.max_bytes(max_bytes), 0..count, bytes));
        }
    });
}

#[test]
fn a_follower_that_catches_up_gets_every_command_before_damage_and_none_after_it() {
    let cluster = started(1, serving(Log::new()));
    let (count, bytes, damaged) = (1400, 20_000, 1200);
    produce(&cluster.client(), 0..count, bytes);
    let file = fs::File::options().write(true).open(&log_files(&cluster, 0)[0]).unwrap();
    let offset = (20 << 10) + damaged * (bytes + 16) + bytes / 2;
    file.write_all_at(b"damage", offset as u64).unwrap();
    let mut follower = open::<Log>(&cluster.client(), SHARD).follow(Start::First).wait().unwrap();
    assert_follows(&mut follower, 0..damaged, bytes);
    wait::until("the node to find the damage", SOON, || {
        assert!(follower.next().now_or_never().flatten().is_none_or(|it| it.is_err()));
        match own_info(&cluster.node(0), FRESH) {
            Err(error) if error.contains("damaged") => Ok(()),
            other => Err(format!("{other:?}")),
        }
    });
}

#[test]
fn every_way_to_append_returns_the_index() {
    let counter = Durable::in_memory(|_| Counter::default());
    let cluster = started(1, serving(Log::around(counter)));
    let (client, one) = (cluster.client(), 1_u64.to_le_bytes());
    let shard = client.shard::<Log>(SHARD).wait().unwrap();
    let writes = Vec::from_iter((0..20).map(|_| shard.write(one)));
    let mut indexes = Vec::from_iter(writes.into_iter().map(|it| it.wait().unwrap()));
    let mut producer = shard.producer().max_in_flight(20);
    (0..50).for_each(|_| producer.blocking_send(one).unwrap());
    producer.blocking_flush().unwrap();
    indexes.extend((0..).map_while(|position| producer.index_of(position)));
    let records = shard.read_feed(Start::First).wait().unwrap();
    assert_eq!(indexes, Vec::from_iter(records.iter().map(|record| record.number)));
}

#[test]
fn retention_drops_old_commands_or_refuses_new_ones() {
    let limit = 2 << 20;
    let retention = Retention::new().max_bytes(limit);
    let cluster = started(1, serving(Log::new().retention(retention)));
    let client = cluster.client();
    let log = open::<Log>(&client, SHARD);
    let wait_for_files = |most: u64| {
        wait::until("old files to be removed", SOON, || {
            let sizes =
                log_files(&cluster, 0).into_iter().filter_map(|it| Some(it.metadata().ok()?.len()));
            let bytes: u64 = sizes.sum();
            (bytes <= most).then_some(()).ok_or(format!("{bytes} bytes"))
        });
    };
    produce(&client, 0..100, 10_000);
    produce(&client, 100..2000, 10_000);
    wait::until("the retention to apply", SOON, || {
        let bytes = log.feed_info().wait().unwrap().bytes;
        (limit * 3 / 4..=limit).contains(&bytes).then_some(()).ok_or(format!("{bytes} bytes"))
    });
    produce(&client, 2000..2300, 10_000);
    wait_for_files(limit * 5 / 4);

    log.set_retention(retention.when_full(WhenFull::Refuse)).wait().unwrap();
    let first = log.feed_info().wait().unwrap().first;
    let refusal = (0..100).find_map(|_| log.write(vec![0; 100_000]).wait().err());
    assert_eq!(refusal, Some(Error::NotApplied(ClientError::LogFull)));
    let full = log.feed_info().wait().unwrap();
    assert!(full.first == first && (limit..limit + 100_100).contains(&full.bytes), "{full:?}");
    let other = open::<Log>(&client, ShardId(1));
    let indexes = [
        client.propose(other.id(), "plain").wait().unwrap().index.0,
        other.write("written").wait().unwrap(),
    ];
    let entries = other.read_feed(Start::First).wait().unwrap();
    let expected = indexes.into_iter().zip(["plain", "written"].map(Bytes::from));
    assert!(entries.into_iter().map(|entry| (entry.number, entry.value)).eq(expected));
    // Changes that share a round with a refused proposal still pass, each with its own result.
    let store = |number| log.store_position(&format!("reader {number}"), full.end.0);
    let calls = Vec::from_iter((0..50).map(|number| (store(number), client.propose(SHARD, "x"))));
    for (stored, proposed) in calls {
        assert_eq!((stored.wait(), proposed.wait()), (Ok(()), Err(ClientError::LogFull)));
    }
    assert_eq!(log.feed_info().wait().unwrap().positions.len(), 50);
    log.trim(full.end.0).wait().unwrap();
    log.write("there is room again").wait().unwrap();

    log.set_retention(Retention::new().max_age(Duration::from_millis(1))).wait().unwrap();
    wait_for_files(0);
    assert_eq!(read(&log, Start::First), Ok(vec![]));
}

#[test]
fn one_connection_follows_more_than_it_may_query_and_writers_go_on() {
    let cluster = started(1, serving(Log::new()));
    let log = open::<Log>(&cluster.client(), SHARD);
    let follow = |_| log.follow(Start::First).wait().unwrap();
    let mut followers: Vec<_> = (0..200).map(follow).collect();
    for number in 0..2 {
        log.write(command(number, 10)).wait().unwrap();
        followers.iter_mut().for_each(|it| assert_follows(it, number..number + 1, 10));
    }
}

#[test]
fn a_state_machine_keeps_its_state_beside_the_log_and_damage_is_repaired() {
    let machines = Durable::in_memory(|_| Counter::default());
    let program = serving(Log::around(machines));
    let mut cluster = started(3, &program);
    let client = cluster.client();
    let commands = [3_u64, 4, 5].map(|it| Bytes::copy_from_slice(&it.to_le_bytes()));
    let counter = open::<Bytes>(&client, SHARD);
    commands.iter().for_each(|it| drop(counter.write(it).wait().unwrap()));
    let sum = counter.read("").wait().unwrap();
    let check = |cluster: &Cluster| {
        let node = cluster.node(2);
        let found = take(&mut replica(&node).follow(Start::First).wait().unwrap(), 3);
        assert!(found.iter().map(|entry| &entry.value).eq(&commands));
        let query =
            || node.query(SHARD, "", Consistency::Stale).wait().map_err(|it| it.to_string());
        assert_eq!(wait::until("a query", SOON, query), sum);
        node.snapshot(SHARD).wait().unwrap();
    };
    check(&cluster);
    cluster.stop(2);
    cluster.start(2, &program);
    check(&cluster);

    let (file, damaged) = (log_files(&cluster, 2).remove(0), replica(&cluster.node(2)));
    let garbage = vec![7; file.metadata().unwrap().len() as usize];
    fs::write(&file, &garbage).unwrap();
    for log in [damaged, open::<Log>(&client, SHARD)] {
        assert_eq!(read(&log, Start::First).unwrap(), commands);
    }
    cluster.stop(2);
    cluster.start(2, &program);
    check(&cluster);
    assert!(fs::read(&file).ok() != Some(garbage), "the damaged file is still in use");
}

#[test]
fn a_shard_without_a_log_says_so_and_gets_no_request() {
    let kind = Kind::from(Durable::in_memory(|_| Counter::default())).without_sessions();
    let cluster = started(1, serving(kind));
    let shard = open::<Bytes>(&cluster.client(), SHARD);
    for error in [shard.trim(1).wait().err(), shard.follow(Start::First).wait().err()] {
        assert_eq!(error, Some(Error::NotApplied(ClientError::NoLog(SHARD))));
    }
}

#[cfg(feature = "store")]
#[test]
fn the_commands_of_a_store_can_be_followed_across_a_restart() {
    use coracle::store::{Refusal, Store, StoreClient};
    let program = serving(Log::around(Store::new().memory_mib(4)));
    let mut cluster = started(1, &program);
    let client = cluster.client();
    let store = StoreClient::new(client.clone());
    let shard = store.shard_of("key");
    store.put("key", "old").wait().unwrap();
    cluster.node(0).snapshot(shard).wait().unwrap();
    store.put("key", "new").wait().unwrap();
    let shortened = store.keep_changes(Retention::new().max_bytes(1 << 20)).wait();
    assert_eq!(shortened, Err(Refusal::NoFeed.into()));
    cluster.stop(0);
    cluster.start(0, &program);
    let log = open::<Log>(&client, shard);
    let entries = take(&mut log.follow(Start::First).wait().unwrap(), 2);
    assert!(entries[0].value.ends_with(b"old") && entries[1].value.ends_with(b"new"));
    assert_eq!(store.get("key").wait().unwrap().unwrap(), "new");
}
