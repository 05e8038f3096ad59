//! Three processes go from version 1 to version 2 under load.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::thread;
use std::time::Duration;

use coracle::status::ReplicaState;
use coracle::{Client, Consistency, Node, Shard};
use futures_executor::block_on;

use super::app;
use super::releases::{v1, v2};
use crate::embedding::client::SHARD;
use crate::embedding::cluster::{child_config, open, quick_elections, short_log};
use crate::embedding::moved_replicas::own_number;
use crate::support::child;
use crate::support::harness::Harness;
use crate::support::wait::{self, SOON};

/// Runs a node, and prints the balance of its own replica whenever that is caught up.
fn node((id, port, data_dir, version, compacts): (u64, u16, PathBuf, u32, bool)) {
    tracing_subscriber::fmt().with_ansi(false).init();
    let mut config = child_config(id, port, data_dir, 1);
    quick_elections(&mut config);
    if compacts {
        config.snapshot_interval_s = 1;
        short_log(&mut config);
    }
    let app = if version == 1 { app::<v1::Account>() } else { app::<v2::Account>() };
    let node = Node::for_app(config, &app).start().unwrap();
    loop {
        let groups = block_on(node.handle().metrics()).remove(0).replica_groups;
        if groups.iter().any(|it| it.state == ReplicaState::CaughtUp)
            && let Ok(balance) = own_number(&node.handle(), SHARD, Consistency::Stale)
        {
            println!("the balance is {balance}.");
        }
        thread::sleep(Duration::from_millis(50));
    }
}

/// Kills the node `id` if it runs, and starts it with the program of `version`.
fn restart(nodes: &mut Harness, id: u64, version: u32, compacts: bool) {
    if nodes.running.contains_key(&id) {
        assert!(!nodes.node(id).output().contains("replicas of this shard differ"));
        nodes.kill(id);
    }
    let arguments = (id, nodes.ports.base, nodes.data_dir(id), version, compacts);
    nodes.start_child(id, &arguments);
}

/// Deposits single euros, and checks every reply against the previous one.
#[derive(Default)]
struct Load {
    balance: AtomicU64,
    has_switched: AtomicBool,
    ends: AtomicBool,
}

impl Load {
    fn run(&self, account: &Shard<v1::Account>) {
        while !self.ends.load(Relaxed) {
            for call in [(); 16].map(|()| account.write(&v1::Command::Deposit { euros: 1 })) {
                let (before, now) = (self.balance.load(Relaxed), call.wait().unwrap());
                if self.has_switched.load(Relaxed) {
                    assert_eq!(now, before + 99);
                } else if now != before + 1 {
                    assert_eq!(now, before * 100 + 99);
                    self.has_switched.store(true, Relaxed);
                }
                self.balance.store(now, Relaxed);
            }
            // Every restart replays the whole log, so keep it short.
            thread::sleep(Duration::from_millis(50));
        }
    }

    fn wait_for_deposits(&self) {
        let goal =
            self.balance.load(Relaxed) + 32 * if self.has_switched.load(Relaxed) { 99 } else { 1 };
        wait::until("deposits", SOON, || {
            (self.balance.load(Relaxed) > goal).then_some(()).ok_or(String::new())
        });
    }
}

#[test]
fn all_replicas_end_equal_after_kills_a_downgrade_a_replay_and_a_rebuild() {
    child::main(node);
    let (nodes, all) = (&mut Harness::new(), [1, 2, 3]);
    all.into_iter().for_each(|id| restart(nodes, id, 1, false));
    all.into_iter().for_each(|id| nodes.wait_for_output(id, "the balance is"));
    let client = Client::builder(all.map(|id| nodes.peer_address(id))).timeout(2 * SOON);
    let (client, load) = (client.connect().wait().unwrap(), Arc::new(Load::default()));
    let (account, shared) = (open::<v1::Account>(&client, SHARD), load.clone());
    let loader = thread::spawn(move || shared.run(&account));

    for (id, version) in [(1, 2), (2, 2), (1, 1), (3, 2), (2, 2), (1, 2)] {
        load.wait_for_deposits();
        assert!(!load.has_switched.load(Relaxed));
        restart(nodes, id, version, false);
        nodes.wait_for_output(id, "the balance is");
    }
    restart(nodes, 3, 2, false);
    wait::until("the switch", SOON, || {
        load.has_switched.load(Relaxed).then_some(()).ok_or(String::new())
    });
    restart(nodes, 2, 2, false);
    load.wait_for_deposits();
    load.ends.store(true, Relaxed);
    loader.join().unwrap();
    let all_have = |nodes: &Harness, balance: u64| {
        all.into_iter()
            .for_each(|id| nodes.wait_for_output(id, &format!("the balance is {balance}.")));
    };
    let balance = load.balance.load(Relaxed);
    all_have(nodes, balance);

    let has_snapshot =
        |id| std::fs::read_to_string(nodes.log(id)).unwrap().contains("snapshot taken");
    assert!(!all.into_iter().any(has_snapshot), "the next start must replay the whole log");
    all.into_iter().for_each(|id| restart(nodes, id, 2, true));
    all_have(nodes, balance);

    all.into_iter().for_each(|id| nodes.wait_for_output(id, "snapshot taken"));
    // The leader sends entries instead of its snapshot until it has compacted its log.
    wait::until("a rebuild from a snapshot", SOON, || {
        nodes.kill(1);
        nodes.wipe(1);
        restart(nodes, 1, 2, true);
        all_have(nodes, balance);
        nodes.node(1).output().contains("snapshot installed").then_some(()).ok_or(String::new())
    });
    assert_eq!(super::deposit(client, 1), balance + 99);
    all_have(nodes, balance + 99);
}
