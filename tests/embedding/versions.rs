//! Tests of programs that change between restarts.

mod barrier;
pub mod bytes;
mod processes;
pub mod releases;
mod suspended;

use std::assert_matches;
use std::time::Duration;

use coracle::bytes::Bytes;
use coracle::testing::{self, MemoryCluster};
use coracle::versions::Refusal;
use coracle::{App, Client, Consistency, Error, Kind, Machine, NodeId};

use self::releases::{careless, v1, v2};
use crate::embedding::client::SHARD;
use crate::embedding::cluster::open;

const NODES: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(3)];
const CAUGHT_UP: Consistency = Consistency::Bounded { staleness: Duration::ZERO };

type WithBonus = careless::Account<Option<u64>>;

fn app<M: Machine>() -> App {
    App::new().fixed("account", Kind::of::<M>(), 1)
}

/// Only a replayed kind can run a program whose types have changed without a version.
fn replayed<M: Machine>() -> App {
    App::new().fixed("account", Kind::of::<M>().replayed(), 1)
}

pub fn deposit(client: Client, euros: u64) -> u64 {
    open::<v1::Account>(&client, SHARD).write(&v1::Command::Deposit { euros }).wait().unwrap()
}

pub fn interest(client: Client, cents: u64) -> Result<u64, Error<()>> {
    open::<v2::Account>(&client, SHARD).write(&v2::Command::Interest { cents }).wait()
}

pub fn bonus(client: Client, bonus: u64) -> Result<u64, Error<()>> {
    let command = careless::Command::Deposit { euros: 0, bonus: Some(bonus) };
    open::<WithBonus>(&client, SHARD).write(&command).wait()
}

fn balances(cluster: &MemoryCluster) -> [u64; 3] {
    NODES.map(|node| {
        let account = open::<v1::Account>(&cluster.client_of(node).unwrap(), SHARD);
        account.with_consistency(CAUGHT_UP).read(&()).wait().unwrap()
    })
}

/// Returns why the leader has kept a command out of the log.
#[track_caller]
pub fn refusal<E: std::fmt::Debug>(result: Result<u64, Error<E>>) -> Refusal {
    let Err(Error::NotApplied(cause)) = &result else { panic!("{result:?}") };
    cause.refusal().unwrap_or_else(|| panic!("{cause}"))
}

#[track_caller]
fn assert_suspended<T: std::fmt::Debug>(result: Result<T, testing::Error>, fragments: &[&str]) {
    let Err(testing::Error::Halted { reason, .. }) = result else { panic!("{result:?}") };
    assert!(fragments.iter().all(|it| reason.contains(it)), "{reason}");
}

#[test]
fn the_version_switches_once_all_members_run_it_at_the_same_time() {
    let (cluster, [a, b, c]) = (MemoryCluster::for_app(&app::<v1::Account>()).unwrap(), NODES);
    deposit(cluster.client(), 1);
    cluster.upgrade(a, &app::<v2::Account>()).unwrap();
    cluster.upgrade(b, &app::<v2::Account>()).unwrap();
    cluster.snapshot(SHARD).unwrap();
    cluster.upgrade(a, &app::<v1::Account>()).unwrap();
    cluster.upgrade(c, &app::<v2::Account>()).unwrap();
    cluster.stop(a).unwrap();
    assert_eq!(cluster.version_in_effect(SHARD), Ok(1));
    let early = refusal(interest(cluster.client(), 7));
    assert_matches!(early, Refusal::NeedsVersion { needed: 2, in_effect: 1, .. });
    assert_eq!(deposit(cluster.client(), 1), 2);

    cluster.upgrade(a, &app::<v2::Account>()).unwrap();
    assert_eq!(cluster.version_in_effect(SHARD), Ok(2));
    assert_eq!(interest(cluster.client(), 7), Ok(207));
    for place in ["entry", "snapshot"] {
        cluster.stop(a).unwrap(); // without a new snapshot
        let downgraded = cluster.upgrade(a, &app::<v1::Account>());
        assert_suspended(downgraded, &[place, "needs machine version 2"]);
        cluster.upgrade(a, &app::<v2::Account>()).unwrap();
        cluster.snapshot(SHARD).unwrap();
    }
    deposit(cluster.client(), 1);
    assert_eq!(balances(&cluster), [306; 3]);
}

#[test]
fn a_program_that_cannot_read_the_log_or_the_snapshot_changes_nothing() {
    let cluster = MemoryCluster::for_app(&replayed::<v1::Account>()).unwrap();
    deposit(cluster.client(), 1000);
    for cause in [["entry", "missing field `bonus`"], ["snapshot", "missing field `last_bonus`"]] {
        for node in NODES {
            cluster.stop(node).unwrap(); // without a new snapshot
            // A replica learns what is committed only once there is a leader.
            let _ = cluster.upgrade(node, &replayed::<careless::Account<u64>>());
        }
        assert_suspended(cluster.leader(SHARD), &cause);
        assert!(cluster.snapshot(SHARD).is_err());
        // One node with the earlier program is enough, because the others still vote.
        cluster.upgrade(NODES[0], &replayed::<v1::Account>()).unwrap();
        assert_eq!(cluster.leader(SHARD), Ok(NODES[0]));
        assert_eq!(deposit(cluster.client(), 0), 1000);
        for node in NODES {
            cluster.upgrade(node, &replayed::<v1::Account>()).unwrap();
        }
        assert_eq!(balances(&cluster), [1000; 3]);
        cluster.snapshot(SHARD).unwrap();
    }
}

#[test]
fn an_unknown_field_suspends_an_old_replica_which_keeps_the_quorum() {
    let (cluster, [a, b, old]) =
        (MemoryCluster::for_app(&replayed::<v1::Account>()).unwrap(), NODES);
    let refused = refusal(bonus(cluster.client(), 1000));
    assert_matches!(&refused, Refusal::Unreadable(it) if it.contains("bonus"));
    cluster.upgrade(a, &replayed::<WithBonus>()).unwrap();
    cluster.upgrade(b, &replayed::<WithBonus>()).unwrap();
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
    cluster.upgrade(old, &replayed::<WithBonus>()).unwrap();
    assert_eq!(balances(&cluster), [51; 3]);
}

#[test]
fn a_refused_command_fails_alone_and_a_producer_reports_it() {
    let cluster = MemoryCluster::for_app(&app::<v1::Account>()).unwrap();
    let account = open::<v2::Account>(&cluster.client(), SHARD);
    let commands = [v2::Command::Deposit { euros: 1 }, v2::Command::Interest { cents: 1 }];
    let calls: Vec<_> = commands.iter().cycle().take(6).map(|it| account.write(it)).collect();
    let results: Vec<_> = calls.into_iter().map(|call| call.wait().ok()).collect();
    assert_eq!(results, [Some(1), None, Some(2), None, Some(3), None]);

    let mut producer = open::<Bytes>(&cluster.client(), SHARD).producer();
    let good = b"\x01\xa1\x67Deposit\xa1\x65euros\x01";
    let sent = [&good[..], b"{}", good].iter().try_for_each(|it| producer.blocking_send(it));
    let error = sent.and_then(|()| producer.blocking_flush()).unwrap_err();
    assert!(
        error.to_string().contains("cannot be read") && producer.acknowledged() <= 1,
        "{error}"
    );
    assert_eq!(balances(&cluster), [3 + producer.acknowledged(); 3]);
}

#[test]
fn an_old_program_holds_up_the_switch_even_on_a_node_without_replicas() {
    let [old, new] = [Kind::of::<v1::Account>(), Kind::of::<v2::Account>()]
        .map(|it| App::new().kind("account", it));
    let cluster = MemoryCluster::for_app(&old).unwrap();
    let spec = coracle::ShardSpec::new("account").replicas(1);
    let account = cluster.client().create::<v1::Account>("only", spec).wait().unwrap();
    account.write(&v1::Command::Deposit { euros: 1 }).wait().unwrap();
    let (host, mut nodes) = (cluster.leader(account.id()).unwrap(), NODES);
    nodes.sort_by_key(|node| *node != host);
    let versions = nodes.map(|node| {
        cluster.upgrade(node, &new).unwrap();
        cluster.version_in_effect(account.id()).unwrap()
    });
    assert_eq!(versions, [1, 1, 2]);
}

#[test]
fn more_shards_switch_than_may_rehearse_or_switch_at_once() {
    let [old, new] = [Kind::of::<v1::Account>(), Kind::of::<v2::Account>()]
        .map(|it| App::new().fixed("account", it, 80));
    let cluster = MemoryCluster::builder().nodes(1).start_app(&old).unwrap();
    let deposit_in_all = || {
        let accounts =
            (0..80).map(|it| open::<v1::Account>(&cluster.client(), coracle::ShardId(it)));
        Vec::from_iter(
            accounts.map(|it| it.write(&v1::Command::Deposit { euros: 1 }).wait().unwrap()),
        )
    };
    assert_eq!(deposit_in_all(), [1; 80]);
    cluster.upgrade(NODES[0], &new).unwrap();
    assert_eq!(deposit_in_all(), [199; 80]);
}
