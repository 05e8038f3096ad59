//! Tests of the ledger, and of the examples that define an application.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::thread;

use coracle::testing::MemoryCluster;
use coracle::{Client, Config, Error, Node, NodeId, Shard, Start};

use super::ledger::{self, Command, HOLD, Ledger};
use super::{job_queue, lock, pipeline};
use crate::embedding::cluster::run_until_killed;
use crate::support::child;
use crate::support::harness::Harness;
use crate::support::wait::{self, SOON};

fn balance(ledger: &Shard<Ledger>, account: &str) -> i64 {
    ledger.read(&account.into()).wait().unwrap()
}

#[test]
fn a_hold_expires_after_its_leader_has_stopped() {
    let cluster = MemoryCluster::for_app(&ledger::app()).unwrap();
    cluster.pause_time().unwrap();
    let ledger = cluster.client().create::<Ledger>("tenant", "ledger").wait().unwrap();
    let hold = |amount| ledger.write(&Command::Hold { from: "ada".into(), amount }).wait();
    let pay = |hold| ledger.write(&Command::Pay { hold, to: "bob".into() }).wait();
    ledger.write(&Command::Deposit { to: "ada".into(), amount: 100 }).wait().unwrap();
    let (paid, expiring) = (hold(10).unwrap(), hold(30).unwrap());
    assert_eq!(hold(61), Err(Error::Refused("balance out of range".into())));

    cluster.stop(cluster.leader(ledger.id()).unwrap()).unwrap();
    assert_eq!((pay(paid), balance(&ledger, "ada")), (Ok(10), 60));
    cluster.advance(HOLD).unwrap();
    assert_eq!(balance(&ledger, "ada"), 90);
    assert_eq!(pay(expiring), Err(Error::Refused("no such hold".into())));
    let changes = ledger.read_feed(Start::First).wait().unwrap().into_iter().map(|it| it.value.1);
    assert!(changes.eq([100, -10, -30, 10, 30]));
}

#[test]
fn the_feed_matches_the_balances_although_processes_are_killed() {
    child::main(|(id, dir, members): (u64, PathBuf, [String; 3])| {
        let mut config = Config::new(NodeId(id), dir, members.map(|it| it.parse().unwrap()).into());
        // A client gives up on its writes if three leaders fail in a row, which mere load must not cause.
        config.election_timeout_ms = 1500;
        run_until_killed(Node::for_app(config, &ledger::app().store_memory_mib(1)));
    });
    let mut nodes = Harness::new();
    let start = |nodes: &mut Harness, id| {
        nodes.start_child(id, &(id, nodes.data_dir(id), [1, 2, 3].map(|id| nodes.member(id))));
    };
    (1..=3).for_each(|id| start(&mut nodes, id));
    let client =
        Client::builder([nodes.peer_address(1)]).timeout(4 * SOON).connect().wait().unwrap();
    let ledger = client.create::<Ledger>("tenant", "ledger").wait().unwrap();
    let events = ledger.follow(Start::First).wait().unwrap().blocking().map(Result::unwrap);
    // Each deposit has one event. Each hold has two, whether it is paid or expires.
    const EACH: usize = 300;
    let reader = thread::spawn(move || Vec::from_iter(events.take(4 * EACH * 3)));
    let account = |number: usize| format!("account {}", number % 7);

    for victims in [&[1][..], &[2], &[3], &[1, 2, 3]] {
        let calls = Vec::from_iter((0..EACH).map(|number| {
            let deposit = ledger.write(&Command::Deposit { to: account(number), amount: 5 });
            (deposit, ledger.write(&Command::Hold { from: account(number), amount: 3 }))
        }));
        let mut payments = Vec::new();
        for (number, (deposit, hold)) in calls.into_iter().enumerate() {
            let (hold, to) = (deposit.wait().and(hold.wait()).unwrap(), account(number + 1));
            payments.extend((number % 2 == 0).then(|| ledger.write(&Command::Pay { hold, to })));
            if number == EACH / 3 {
                victims.iter().for_each(|id| nodes.kill(*id));
                victims.iter().for_each(|id| start(&mut nodes, *id));
            }
        }
        assert!(payments.into_iter().all(|it| matches!(it.wait(), Ok(_) | Err(Error::Refused(_)))));
    }
    wait::until("all holds to end", SOON, || reader.is_finished().then_some(()).ok_or("".into()));

    let mut sums = BTreeMap::<String, i64>::new();
    for (event, number) in reader.join().unwrap().into_iter().zip(1..) {
        assert_eq!(event.number, number);
        *sums.entry(event.value.0).or_default() += event.value.1;
    }
    assert_eq!(sums.values().sum::<i64>(), 4 * EACH as i64 * 5);
    sums.iter().for_each(|(account, sum)| assert_eq!(balance(&ledger, account), *sum));
    assert_eq!(ledger.verify().wait().unwrap().odd, []);
}

/// The examples store their data in the working directory, so they need processes of their own.
#[test]
fn the_examples_run_and_continue_where_they_stopped() {
    child::main(|at: usize| [job_queue::main, pipeline::main, lock::main][at]().unwrap());
    let dir = tempfile::tempdir().unwrap();
    for (at, expected) in
        [(0, "another worker finished"), (1, "/docs has 100 views"), (1, "/docs has 200 views")]
    {
        let printed = child::output(child::command(&at).current_dir(&dir));
        assert!(printed.contains(expected), "{printed}");
    }
    // The tokens depend on the clock.
    let printed = child::output(child::command(&2_usize).current_dir(&dir));
    let words = printed.replace(|it: char| it.is_ascii_digit(), "");
    assert!(
        words.contains("ada writes with token : false\nbob writes with token : true"),
        "{printed}"
    );
}
