//! Tests of programs that change between restarts.

mod bytes;
#[cfg(feature = "server")]
mod processes;
pub mod releases;

use std::time::Duration;

use coracle::bytes::{Bytes, BytesMut};
use coracle::status::MachineIssue;
use coracle::testing::{self, MemoryCluster};
use coracle::typed::{self, Error, machine};
use coracle::{Apply, Client, Consistency, NodeId, StateMachine};

use self::releases::{careless, v1, v2};
use crate::embedding::client::SHARD;

const NODES: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(3)];
const CAUGHT_UP: Consistency = Consistency::Bounded { staleness: Duration::ZERO };

type WithBonus = careless::Account<Option<u64>>;

fn deposit(client: Client, euros: u64) -> u64 {
    let client = typed::Client::<v1::Account>::new(client);
    client.propose(SHARD, &v1::Command::Deposit { euros }).wait().unwrap()
}

fn interest(client: Client, cents: u64) -> Result<u64, Error<()>> {
    typed::Client::<v2::Account>::new(client)
        .propose(SHARD, &v2::Command::Interest { cents })
        .wait()
}

fn bonus(client: Client, bonus: u64) -> Result<u64, Error<()>> {
    let command = careless::Command::Deposit { euros: 0, bonus: Some(bonus) };
    typed::Client::<WithBonus>::new(client).propose(SHARD, &command).wait()
}

fn balances(cluster: &MemoryCluster) -> [u64; 3] {
    NODES.map(|node| {
        let client = typed::Client::<v1::Account>::new(cluster.client_of(node).unwrap());
        client.query(SHARD, &(), CAUGHT_UP).wait().unwrap()
    })
}

#[track_caller]
fn assert_suspended<T: std::fmt::Debug>(result: Result<T, testing::Error>, fragments: &[&str]) {
    let Err(testing::Error::Halted { reason, .. }) = result else { panic!("{result:?}") };
    assert!(fragments.iter().all(|it| reason.contains(it)), "{reason}");
}

#[test]
fn the_version_switches_once_all_members_run_it_at_the_same_time() {
    let (cluster, [a, b, c]) = (MemoryCluster::start(machine::<v1::Account>).unwrap(), NODES);
    deposit(cluster.client(), 1);
    cluster.restart_with(a, machine::<v2::Account>).unwrap();
    cluster.restart_with(b, machine::<v2::Account>).unwrap();
    cluster.snapshot(SHARD).unwrap();
    cluster.restart_with(a, machine::<v1::Account>).unwrap();
    cluster.restart_with(c, machine::<v2::Account>).unwrap();
    cluster.stop(a).unwrap();
    assert_eq!(cluster.version_in_effect(SHARD), Ok(1));
    let early = interest(cluster.client(), 7);
    assert!(matches!(early, Err(Error::NeedsVersion { needed: 2, in_effect: 1, .. })), "{early:?}");
    assert_eq!(deposit(cluster.client(), 1), 2);

    cluster.restart_with(a, machine::<v2::Account>).unwrap();
    assert_eq!(cluster.version_in_effect(SHARD), Ok(2));
    assert_eq!(interest(cluster.client(), 7), Ok(207));
    for place in ["entry", "snapshot"] {
        let downgraded = cluster.restart_with(a, machine::<v1::Account>);
        assert_suspended(downgraded, &[place, "needs machine version 2"]);
        cluster.restart_with(a, machine::<v2::Account>).unwrap();
        cluster.snapshot(SHARD).unwrap();
    }
    deposit(cluster.client(), 1);
    assert_eq!(balances(&cluster), [306; 3]);
}

#[test]
fn a_program_that_cannot_read_the_log_or_the_snapshot_changes_nothing() {
    let cluster = MemoryCluster::start(machine::<v1::Account>).unwrap();
    deposit(cluster.client(), 1000);
    for cause in [["entry", "missing field `bonus`"], ["snapshot", "missing field `last_bonus`"]] {
        for node in NODES {
            // A replica learns what is committed only once there is a leader.
            let _ = cluster.restart_with(node, machine::<careless::Account<u64>>);
        }
        assert_suspended(cluster.leader(SHARD), &cause);
        assert!(cluster.snapshot(SHARD).is_err());
        // One node with the earlier program is enough, because the others still vote.
        cluster.restart_with(NODES[0], machine::<v1::Account>).unwrap();
        assert_eq!(cluster.leader(SHARD), Ok(NODES[0]));
        assert_eq!(deposit(cluster.client(), 0), 1000);
        NODES.into_iter().for_each(|it| cluster.restart_with(it, machine::<v1::Account>).unwrap());
        assert_eq!(balances(&cluster), [1000; 3]);
        cluster.snapshot(SHARD).unwrap();
    }
}

#[test]
fn an_unknown_field_suspends_an_old_replica_which_keeps_the_quorum() {
    let (cluster, [a, b, old]) = (MemoryCluster::start(machine::<v1::Account>).unwrap(), NODES);
    let refused = bonus(cluster.client(), 1000);
    assert!(matches!(&refused, Err(Error::Undecodable(it)) if it.contains("bonus")), "{refused:?}");
    cluster.restart_with(a, machine::<WithBonus>).unwrap();
    cluster.restart_with(b, machine::<WithBonus>).unwrap();
    cluster.stop(old).unwrap();
    assert_eq!(bonus(cluster.client(), 50), Ok(50));
    assert_suspended(cluster.restart(old), &["entry", "bonus"]);
    let replica = cluster.client_of(old).unwrap().with_timeout(Duration::from_millis(100));
    assert!(replica.query(SHARD, &b"\x01\xf6"[..], Consistency::Stale).wait().is_err());

    assert_eq!(cluster.verify(SHARD).unwrap().missing, [old]);
    cluster.stop(b).unwrap();
    assert_eq!(deposit(cluster.client(), 1), 51);
    // Only the suspended replica has that deposit now, so it must lead, and then hand over.
    cluster.stop(a).unwrap();
    cluster.restart(b).unwrap();
    assert_eq!(cluster.leader(SHARD), Ok(b));
    cluster.restart(a).unwrap();
    cluster.restart_with(old, machine::<WithBonus>).unwrap();
    assert_eq!(balances(&cluster), [51; 3]);
}

#[test]
fn a_refused_command_fails_alone_and_a_producer_reports_it() {
    let cluster = MemoryCluster::start(machine::<v1::Account>).unwrap();
    let client = typed::Client::<v2::Account>::new(cluster.client());
    let commands = [v2::Command::Deposit { euros: 1 }, v2::Command::Interest { cents: 1 }];
    let calls: Vec<_> =
        commands.iter().cycle().take(6).map(|it| client.propose(SHARD, it)).collect();
    let results: Vec<_> = calls.into_iter().map(|call| call.wait().ok()).collect();
    assert_eq!(results, [Some(1), None, Some(2), None, Some(3), None]);

    let (mut producer, good) =
        (cluster.client().producer(SHARD), b"\x01\xa1\x67Deposit\xa1\x65euros\x01");
    let sent = [&good[..], b"{}", good].iter().try_for_each(|it| producer.blocking_send(it));
    let error = sent.and_then(|()| producer.blocking_flush()).unwrap_err();
    assert!(
        error.to_string().contains("cannot be read") && producer.acknowledged() <= 1,
        "{error}"
    );
    assert_eq!(balances(&cluster), [3 + producer.acknowledged(); 3]);
}

/// Hides the check of a machine, so that its leader logs any command, like Coracle 0.2.
struct Unchecked(Box<dyn StateMachine>);

impl StateMachine for Unchecked {
    fn apply(&mut self, entry: Apply<'_>, reply: &mut BytesMut) {
        self.0.apply(entry, reply);
    }

    fn query(&self, request: &Bytes, reply: &mut BytesMut) {
        self.0.query(request, reply);
    }
}

#[test]
fn commands_that_no_leader_checked_keep_their_old_result_and_skips_are_reported() {
    let cluster =
        MemoryCluster::start(|it| Box::new(Unchecked(machine::<v1::Account>(it)))).unwrap();
    assert!(matches!(interest(cluster.client(), 7), Err(Error::Undecodable(_))));
    assert_eq!(bonus(cluster.client(), 50), Ok(0));
    NODES.into_iter().for_each(|it| cluster.restart_with(it, machine::<v1::Account>).unwrap());
    assert_eq!(deposit(cluster.client(), 1), 1);
    let issues = cluster.issues(NODES[0]).unwrap();
    let [MachineIssue::Skipped { count: 1, reason, .. }] = &issues[..] else {
        panic!("{issues:?}")
    };
    assert!(reason.contains("Interest"), "{reason}");
}
