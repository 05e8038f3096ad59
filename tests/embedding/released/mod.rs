//! Opens the data that embedded nodes of earlier releases left behind in a crash. Each module
//! describes what its archive holds.
//!
//! `services` is from 5491e23c, and `app` and `shared_log` are from c51c58ff. Three nodes of 893dc4a0
//! wrote each of the others in two rounds. Round 0 is only in snapshots, and round 1 only in the log.

#[cfg(feature = "store")]
mod app;
pub mod bytes;
#[cfg(feature = "store")]
mod checks;
pub mod logs;
#[cfg(feature = "store")]
mod services;
pub mod shards;
mod shared_log;
#[cfg(feature = "store")]
pub mod store;
pub mod typed;

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::time::Duration;

use coracle::sessions::{Entry, RequestId, SessionId, SessionReply};
use coracle::{App, Client, Config, Consistency, Node, NodeBuilder, NodeHandle, ShardId};
use futures_executor::block_on;

use super::cluster::Cluster;
use crate::support::released;
use crate::support::wait::{self, SOON};

const SHARDS: [ShardId; 3] = [ShardId(0), ShardId(1), ShardId(2)];

/// Reads the current state from the replica that is asked.
pub const LOCAL: Consistency = Consistency::Bounded { staleness: Duration::ZERO };

/// The ids and indexes that the released program chose, by name.
pub type Notes = BTreeMap<String, u64>;

/// Round 0 wrote the values below 300, and round 1 those below 400.
fn value(number: u64) -> String {
    format!("value-{number}-") + &"x".repeat((7 * number % 300) as usize)
}

/// The command that pushed round 0 out of the log.
fn padding() -> String {
    ".".repeat(1_000_000)
}

/// Opens `archive` as `app`, and does so again after new snapshots and a restart.
fn open(archive: &str, app: &App, check: fn(&Client, &Notes)) -> (Cluster, Notes) {
    let build = |config| Node::for_app(config, app);
    open_with(archive, &[&build, &build], check)
}

/// Runs each of the `programs` in turn on the nodes of `archive`. Each time, calls `check` with a
/// client of every node, and takes snapshots.
pub fn open_with(
    archive: &str,
    programs: &[&dyn Fn(Config) -> NodeBuilder],
    check: fn(&Client, &Notes),
) -> (Cluster, Notes) {
    let mut cluster = unpack(archive);
    let notes = fs::read(cluster.dir.path().join("notes.json")).unwrap();
    let notes = serde_json::from_slice(&notes).unwrap();
    for build in programs {
        cluster.start_all(build);
        for node in cluster.handles() {
            check(&node.client().timeout(SOON).connect().wait().unwrap(), &notes);
            take_snapshots(&node);
        }
        assert_nothing_is_set_aside(cluster.dir.path());
    }
    (cluster, notes)
}

/// Takes a snapshot of every voting replica, and fails if a replica has halted.
fn take_snapshots(node: &NodeHandle) {
    for replica in block_on(node.status()).into_iter().flat_map(|core| core.shards) {
        assert_eq!(replica.halted, None);
        if replica.configuration.is_voter(node.id()) {
            let take = || node.snapshot(replica.shard).wait().map_err(|it| it.to_string());
            wait::until("a snapshot", SOON, take);
        }
    }
}

fn assert_nothing_is_set_aside(path: &Path) {
    assert!(path.extension().is_none_or(|it| it != "damaged"), "{path:?}");
    for entry in fs::read_dir(path).into_iter().flatten().flatten() {
        assert_nothing_is_set_aside(&entry.path());
    }
}

/// Repeats the only request of the session that `round` opened, and returns the stored reply.
fn repeat(cluster: &Cluster, notes: &Notes, shard: ShardId, round: u8, command: &[u8]) -> Vec<u8> {
    repeat_in(cluster, shard, SessionId(notes[&format!("session {shard} {round}")]), command)
}

fn repeat_in(cluster: &Cluster, shard: ShardId, session: SessionId, command: &[u8]) -> Vec<u8> {
    let (first, payload) = (RequestId(1), command.to_vec().into());
    let entry = Entry::Request { session, request: first, first, payload }.encode();
    let committed = wait::until("a commit", SOON, || {
        let leader = cluster.node(cluster.leader(shard));
        leader.propose(shard, entry.clone()).wait().map_err(|it| it.to_string())
    });
    match SessionReply::decode(&committed.reply).unwrap() {
        SessionReply::Duplicate(reply) => reply.into(),
        other => panic!("{session:?} is lost: {other:?}"),
    }
}

/// Returns stopped nodes that have the data of `archive`.
fn unpack(archive: &str) -> Cluster {
    let cluster =
        Cluster::new(3, 3).with(|config| config.data_dir.set_file_name(config.id.to_string()));
    released::unpack("893dc4a0", archive, cluster.dir.path());
    cluster
}
