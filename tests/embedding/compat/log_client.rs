//! Tests of `LogClient`, through a client and on a node.

use std::fs;

use bytes::Bytes;
use coracle::durable::Durable;
use coracle::logs::{Error, Retention, Start};
use coracle::membership::Change;
use coracle::{App, Config, Consistency, Log, LogIndex, Node, NodeBuilder, ShardId};
use futures_util::FutureExt;

use crate::embedding::client::{SHARD, forgetful_log};
use crate::embedding::cluster::{Cluster, until};
use crate::embedding::machines::{Counter, plain_counter};

fn around_a_counter(config: Config) -> NodeBuilder {
    let machines = Durable::in_memory(|_| Counter::default()).with_sessions();
    Node::durable_builder(config, Log::around(machines))
}

#[test]
fn a_client_and_a_node_write_read_and_manage_a_log() {
    let app = App::new().fixed("log", Log::new(), 2).fixed("counter", plain_counter(), 1);
    let mut cluster = Cluster::new(1, 3);
    let client = cluster.start_app(&app);
    for (log, shard) in [(client.log(), ShardId(0)), (cluster.node(0).log(), ShardId(1))] {
        until("a leader", || log.info(shard).wait().ok());
        let mut follower = log.follow(shard, Start::First).wait().unwrap();
        let [first, second] = ["first", "second"].map(|command| {
            let index = log.append(shard, command).wait().unwrap();
            let entry = follower.blocking_next().unwrap().unwrap().into_iter().next().unwrap();
            assert_eq!((entry.index, entry.payload), (index, Bytes::from(command)));
            index
        });
        let stale = log.with_consistency(Consistency::Stale);
        assert_eq!(
            [0, 1024].map(|max| stale.read(shard, first, max).wait().unwrap().len()),
            [1, 2]
        );

        let retention = Retention::new().max_bytes(1 << 20);
        log.set_retention(shard, retention).wait().unwrap();
        for name in ["kept", "removed"] {
            log.store_position(shard, name, second).wait().unwrap();
        }
        log.remove_position(shard, "removed").wait().unwrap();
        let info = log.info(shard).wait().unwrap();
        assert_eq!(info.retention, retention);
        assert_eq!(Vec::from_iter(info.positions), [("kept".to_owned(), second)]);
        let long = "x".repeat(256);
        assert_eq!(log.store_position(shard, &long, first).wait(), Err(Error::NameTooLong(256)));
        log.trim(shard, second).wait().unwrap();
        assert!(matches!(log.read(shard, first, 1024).wait(), Err(Error::Gone { .. })));

        let other = ShardId(2);
        assert_eq!(log.trim(other, first).wait(), Err(Error::NoLog(other)));
        assert_eq!(log.follow(other, Start::First).wait().err(), Some(Error::NoLog(other)));
    }
}

#[test]
fn an_append_learns_the_index_of_the_attempt_that_was_applied() {
    let log = forgetful_log().log();
    assert_eq!(log.append(SHARD, "x").wait(), Ok(LogIndex(77)));
    assert_eq!(log.append(SHARD, "y").wait(), Err(Error::HasMachine(SHARD)));
}

#[cfg(feature = "store")]
#[test]
fn an_append_fails_on_another_kind() {
    use coracle::Store;
    use coracle::testing::MemoryCluster;

    let app = App::new().fixed("store", Store::new(), 1).kind("store", Store::new());
    let cluster = MemoryCluster::builder().nodes(1).start_app(&app).unwrap();
    let client = cluster.client();
    for store in [SHARD, client.create::<Store>("s", "store").wait().unwrap().id()] {
        assert!(!client.log().append(store, "record").wait().unwrap_err().is_retryable());
    }
}

#[test]
fn a_node_that_joins_can_follow_its_replica_from_its_start() {
    let mut cluster = Cluster::new(1, 1);
    let index = cluster.start_all(around_a_counter).log().append(SHARD, "first").wait().unwrap();
    let spare = Cluster::new(2, 1);
    let mut config = spare.configs[1].clone();
    config.members.remove(0);
    let (first, joining) = (&cluster.configs[0].members[0], config.members[0].record());
    config.join = Some(format!("{}:{}", first.peer_host, first.peer_port));
    cluster.node(0).add_member(joining.clone()).wait().unwrap();
    let node = around_a_counter(config).start().unwrap();
    let mut follower = node.handle().log().follow(SHARD, Start::First).wait().unwrap();
    // This starts a read while the node is not a member.
    assert!(
        follower.next().now_or_never().flatten().is_none_or(|it| it.unwrap_err().is_retryable())
    );
    cluster.reconfigure(SHARD, Change::AddLearner(joining.id));
    let entries = until("the command", || follower.blocking_next().unwrap().ok());
    assert!(entries.iter().map(|it| (it.index, it.payload)).eq([(index, Bytes::from("first"))]));
}

#[test]
fn a_follower_on_a_node_reports_damage() {
    let mut cluster = Cluster::new(1, 1);
    cluster.start_all(around_a_counter).log().append(SHARD, "first").wait().unwrap();
    // After a checkpoint and a restart, the command is only in the file.
    cluster.node(0).snapshot(SHARD).wait().unwrap();
    cluster.start_all(around_a_counter).log().info(SHARD).wait().unwrap();
    let mut files = fs::read_dir(cluster.configs[0].data_dir.join("state/log-0")).unwrap();
    let file = files.next().unwrap().unwrap().path();
    fs::write(&file, vec![7; file.metadata().unwrap().len() as usize]).unwrap();
    let mut follower = cluster.node(0).log().follow(SHARD, Start::First).wait().unwrap();
    let error = follower.blocking_next().unwrap().unwrap_err().to_string();
    assert!(error.contains("damaged"), "{error}");
}
