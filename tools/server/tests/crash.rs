//! Tests of nodes that crash one by one or all at once, and of a paused leader. No acknowledged
//! write may be lost, no read may be stale, and writes must continue.
//!
//! The tests run real processes under load from several clients. These variables allow longer runs:
//! - `CORACLE_CRASH_ROUNDS`: how often a node is killed (default 2).
//! - `CORACLE_CRASH_SEED`: selects which node is killed, and when (default 1).
//! - `CORACLE_STOP_SECONDS`: how long the leader is paused at least (default 2).
//! - `CORACLE_PAUSE_MS_MAX`: the longest acceptable write outage after a kill. The default of
//!   30,000 allows for a slow, busy machine; an idle one stays within 2,000.

use std::time::{Duration, Instant};

use crate::support::cluster::{Cluster, NODES, SHARDS, key_in_shard};
use crate::support::load::Load;
use crate::support::probe::{catches_up, writes_go_on};
use crate::support::random::Random;
use crate::support::wait::{self, SOON};
use crate::support::{Connection, Reply};

/// Number of client threads that generate load.
const CLIENTS: usize = 4;

/// Minimum number of client operations between two faults or restarts.
const OPERATIONS_BETWEEN: u64 = 30;

fn rounds() -> u64 {
    wait::from_env("CORACLE_CRASH_ROUNDS", 2)
}

fn seed() -> u64 {
    wait::from_env("CORACLE_CRASH_SEED", 1)
}

#[test]
fn a_killed_node_is_missed_by_nobody_and_catches_up() {
    let pause_max = Duration::from_millis(wait::from_env("CORACLE_PAUSE_MS_MAX", 30_000));
    let mut random = Random::new(seed());
    let mut cluster = Cluster::prepare();
    cluster.use_disk();
    cluster.start_all();
    let load = Load::start(&cluster, CLIENTS, seed());
    for round in 0..rounds() {
        load.wait_for_more(OPERATIONS_BETWEEN + random.below(OPERATIONS_BETWEEN));
        let shard = u16::try_from(random.below(u64::from(SHARDS))).unwrap();
        let some_leader = cluster.leader_of(&key_in_shard("probe", shard), 1);
        let some_node = 1 + random.below(NODES);
        let victim = some_leader.filter(|_| round % 2 == 0).unwrap_or(some_node);
        cluster.kill(victim);
        let value = format!("round-{round}");
        let pause = writes_go_on(&cluster, &value);
        println!("round {round}: node {victim} killed, every shard written to after {pause:?}");
        assert!(
            pause <= pause_max,
            "writes paused for {pause:?}, at most {pause_max:?} are allowed"
        );
        load.wait_for_more(OPERATIONS_BETWEEN + random.below(OPERATIONS_BETWEEN));
        cluster.start_node(victim);
        catches_up(&cluster, victim, &value);
    }
    load.verify(&mut cluster);
}

#[test]
fn all_nodes_killed_at_once_lose_nothing() {
    let mut random = Random::new(seed());
    let mut cluster = Cluster::prepare();
    cluster.use_disk();
    cluster.start_all();
    let load = Load::start(&cluster, CLIENTS, seed());
    for _ in 0..rounds().div_ceil(2) {
        load.wait_for_more(OPERATIONS_BETWEEN + random.below(OPERATIONS_BETWEEN));
        cluster.kill_all();
        cluster.start_all();
    }
    load.verify(&mut cluster);
}

#[test]
fn a_rolling_restart_loses_nothing() {
    let mut cluster = Cluster::start();
    let load = Load::start(&cluster, CLIENTS, seed());
    for id in 1..=NODES {
        load.wait_for_more(OPERATIONS_BETWEEN);
        cluster.stop(id);
        let value = format!("without-{id}");
        println!(
            "node {id} stopped, every shard written to after {:?}",
            writes_go_on(&cluster, &value)
        );
        cluster.start_node(id);
        catches_up(&cluster, id, &value);
    }
    load.verify(&mut cluster);
}

#[test]
fn a_leader_that_slept_serves_nothing_stale() {
    let sleep = Duration::from_secs(wait::from_env("CORACLE_STOP_SECONDS", 2));
    let mut cluster = Cluster::start();
    let mut client = cluster.client();
    let (sleeper, keys) = wait::until("a node that leads some shards", SOON, || {
        let sleeper = cluster.wait_for_leader(&key_in_shard("slept", 0), 1);
        let keys: Vec<String> = (0..SHARDS)
            .map(|shard| key_in_shard("slept", shard))
            .filter(|key| cluster.leader_of(key, 1) == Some(sleeper))
            .collect();
        if keys.is_empty() { Err(String::new()) } else { Ok((sleeper, keys)) }
    });
    for key in &keys {
        client.store(key, "old");
    }
    let mut early: Vec<Connection> = keys.iter().map(|_| cluster.connect(sleeper)).collect();
    for connection in &mut early {
        assert_eq!(connection.command("PING").unwrap(), Reply::Simple("PONG".into()));
    }
    let load = Load::start(&cluster, CLIENTS, seed());
    load.wait_for_more(OPERATIONS_BETWEEN);

    cluster.node(sleeper).pause();
    let asleep_since = Instant::now();
    for key in &keys {
        wait::until(&format!("another leader for {key}"), SOON, || {
            client.set(key, "new", Duration::from_millis(100)).done()
        });
    }
    // These reads start after "new" was acknowledged, so "old" would be stale. Some are buffered on
    // connections that the paused leader has accepted, and some on connections that it has not
    // accepted yet.
    let mut late: Vec<Connection> = keys.iter().map(|_| cluster.connect(sleeper)).collect();
    for (nth, key) in keys.iter().enumerate() {
        early[nth].send(&[b"GET", key.as_bytes()]).unwrap();
        late[nth].send(&[b"GET", key.as_bytes()]).unwrap();
    }
    std::thread::sleep(sleep.saturating_sub(asleep_since.elapsed()));
    cluster.node(sleeper).resume();

    for (nth, key) in keys.iter().enumerate() {
        for connection in [&mut early[nth], &mut late[nth]] {
            match connection.reply().unwrap() {
                Reply::Error(text) => println!("{key}: {text}"),
                reply => assert_eq!(reply, Reply::Bulk(b"new".into()), "a stale read of {key}"),
            }
        }
    }
    load.wait_for_more(OPERATIONS_BETWEEN);
    load.verify(&mut cluster);
}
