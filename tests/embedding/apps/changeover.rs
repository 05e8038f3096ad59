//! Tests of shards that go from logging commands to logging outcomes.

use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

use coracle::bytes::Bytes;
use coracle::status::MachineIssue;
use coracle::testing::MemoryCluster;
use coracle::{
    App, Consistency, Context, Error, Kind, Machine, NodeId, Shard, ShardId, Table, TableList,
    Tables, tables,
};
use futures_executor::block_on;
use serde::{Deserialize, Serialize};

use super::tallies::{HOLDS_SLOW_DIGESTS, InFile, SLOW_DIGESTS, SLOW_TOTAL};
use crate::embedding::cluster::{Cluster, open, until};
use crate::support::wait::{self, SOON};

const ROWS: Table<u8, Vec<u8>> = Table::new("rows");

/// Appends each command to its fields, and stores it as a row. An empty one clears the fields.
/// Its `RULE` is one of the constants below.
#[derive(Default, Serialize, Deserialize)]
struct Journal<const RULE: u8>(Vec<u8>);

const KEEPS_ALL: u8 = 0;
const KEEPS_NOTHING: u8 = 1;
const EMPTIES_ROW: u8 = 2;
const REVERSES_FIELDS: u8 = 3;
const REVERSES_ROW: u8 = 4;
const ADDS_ROW: u8 = 5;
const NEXT_VERSION: u8 = 6;

impl<const RULE: u8> Machine for Journal<RULE> {
    const VERSION: u32 = if RULE == NEXT_VERSION { 2 } else { 1 };
    const TABLES: TableList = tables![ROWS];
    type Command = Vec<u8>;
    type Query = ();
    type Reply = usize;
    type Error = String;

    fn apply(&mut self, cx: &mut Context<Self>, mut items: Vec<u8>) -> Result<usize, String> {
        if items.is_empty() {
            self.0.clear();
        }
        if RULE != KEEPS_NOTHING {
            self.0.extend(&items);
        }
        match RULE {
            EMPTIES_ROW => items.clear(),
            REVERSES_FIELDS => self.0.reverse(),
            REVERSES_ROW => items.reverse(),
            ADDS_ROW => cx.insert(ROWS, &1, &items)?,
            _ => {}
        }
        cx.insert(ROWS, &0, &items)?;
        Ok(self.0.len())
    }

    /// Counts the items in the fields and in the added row.
    fn query(&self, tables: &Tables, (): ()) -> Result<usize, String> {
        Ok(self.0.len() + tables.get(ROWS, &1).map_or(0, |row| row.len()))
    }
}

fn app<const RULE: u8>(choose: fn(Kind) -> Kind) -> App {
    let app = App::new().fixed("memory", choose(Kind::of::<Journal<RULE>>()), 1);
    app.fixed("disk", choose(Kind::on_disk::<Journal<RULE>>()), 1)
}

fn with_outcomes(kind: Kind) -> Kind {
    kind
}

fn shards<const RULE: u8>(cluster: &MemoryCluster) -> [Shard<Journal<RULE>>; 2] {
    [0, 1].map(|id| cluster.client().shard(id).wait().unwrap())
}

fn write_to_both(cluster: &MemoryCluster, items: &[u8]) {
    for shard in shards::<KEEPS_ALL>(cluster) {
        shard.write(&items.to_vec()).wait().unwrap();
    }
}

/// Restarts all nodes with `app`. They crash first, so that they take no snapshots.
fn replace_program(cluster: &MemoryCluster, app: &App) {
    for node in cluster.nodes() {
        cluster.stop(node).unwrap();
    }
    for node in cluster.nodes() {
        cluster.upgrade(node, app).unwrap();
    }
}

/// Waits until all nodes together report `count` issues that are `wanted`.
fn await_issues(cluster: &MemoryCluster, count: usize, wanted: fn(&MachineIssue) -> bool) {
    wait::until(&format!("{count} issues"), SOON, || {
        let all = cluster.nodes().into_iter().flat_map(|node| cluster.issues(node).unwrap());
        let found = Vec::from_iter(all.filter(wanted));
        if found.len() == count { Ok(()) } else { Err(format!("{found:?}")) }
    });
}

#[track_caller]
fn assert_all_have(cluster: &MemoryCluster, items: usize) {
    for shard in shards::<KEEPS_ALL>(cluster) {
        assert_eq!(shard.read(&()).wait(), Ok(items));
        assert!(cluster.verify(shard.id()).unwrap().is_consistent());
    }
}

fn is_about_commands(issue: &MachineIssue) -> bool {
    matches!(issue, MachineIssue::CommandsInLog { .. })
}

#[test]
fn idle_replicas_replace_their_commands_so_that_a_later_rule_does_not_run_them() {
    let cluster = MemoryCluster::for_app(&app::<KEEPS_ALL>(Kind::replayed)).unwrap();
    write_to_both(&cluster, &[1, 2, 3]);
    replace_program(&cluster, &app::<KEEPS_ALL>(with_outcomes));
    // Each replica has run the commands once it has taken part in a comparison.
    for shard in shards::<KEEPS_ALL>(&cluster) {
        assert!(cluster.verify(shard.id()).unwrap().is_consistent());
    }
    await_issues(&cluster, 0, is_about_commands);

    replace_program(&cluster, &app::<KEEPS_NOTHING>(with_outcomes));
    assert_all_have(&cluster, 3);
}

#[test]
fn a_follower_reports_the_commands_of_a_leader_that_still_replays() {
    let cluster = MemoryCluster::for_app(&app::<KEEPS_ALL>(Kind::replayed)).unwrap();
    let follower = cluster.nodes()[2];
    cluster.upgrade(follower, &app::<KEEPS_ALL>(with_outcomes)).unwrap();
    wait::until("a report", SOON, || {
        write_to_both(&cluster, &[1]);
        let issues = cluster.issues(follower).unwrap();
        if issues.iter().any(is_about_commands) { Ok(()) } else { Err(format!("{issues:?}")) }
    });
    await_issues(&cluster, 0, is_about_commands);
}

/// Runs one command on all replicas, with `RULE` on node 2.
fn cluster_with_odd_node<const RULE: u8>() -> MemoryCluster {
    let cluster = MemoryCluster::for_app(&app::<KEEPS_ALL>(Kind::replayed)).unwrap();
    cluster.upgrade(NodeId(2), &app::<RULE>(Kind::replayed)).unwrap();
    write_to_both(&cluster, &[1, 2, 3]);
    cluster
}

#[test]
fn the_changeover_gives_a_replica_that_differs_the_state_of_the_others_even_if_it_leads() {
    for odd in [1, 2, 3].map(NodeId) {
        let cluster = MemoryCluster::for_app(&app::<KEEPS_ALL>(Kind::replayed)).unwrap();
        cluster.upgrade(odd, &app::<KEEPS_NOTHING>(Kind::replayed)).unwrap();
        write_to_both(&cluster, &[1, 2, 3]);
        for shard in shards::<KEEPS_ALL>(&cluster) {
            cluster.snapshot(shard.id()).unwrap();
        }
        replace_program(&cluster, &app::<KEEPS_ALL>(with_outcomes));
        await_repair(&cluster, odd);
    }
}

/// Waits until the node `odd` has the three items of the others. No caller asks for a comparison before that.
#[track_caller]
fn await_repair(cluster: &MemoryCluster, odd: NodeId) {
    let client = cluster.client_of(odd).unwrap();
    for id in [0, 1] {
        let shard = client.shard::<Journal<KEEPS_ALL>>(id).wait().unwrap();
        wait::until("a repair", 4 * SOON, || {
            cluster.advance(Duration::from_secs(1)).unwrap();
            match shard.with_consistency(Consistency::Stale).read(&()).wait() {
                Ok(3) => Ok(()),
                other => Err(format!("{other:?}")),
            }
        });
    }
    await_issues(cluster, 0, |_| true);
    let last_of = |shard| cluster.status(cluster.leader(shard).unwrap(), shard).unwrap().last;
    wait::until("the end of the comparisons", 4 * SOON, || {
        let before = [0, 1].map(ShardId).map(last_of);
        for _ in 0..3 {
            cluster.advance(Duration::from_secs(1)).unwrap();
        }
        let after = [0, 1].map(ShardId).map(last_of);
        if before == after { Ok(()) } else { Err(format!("the logs grow to {after:?}")) }
    });
    assert_all_have(cluster, 3);
}

/// Gives node 2 a row too many, and changes over while the node `newer` has a release that cannot be compared.
fn cluster_that_cannot_compare(newer: NodeId) -> MemoryCluster {
    let cluster = cluster_with_odd_node::<ADDS_ROW>();
    for shard in shards::<KEEPS_ALL>(&cluster) {
        cluster.snapshot(shard.id()).unwrap();
    }
    cluster.upgrade(newer, &app::<NEXT_VERSION>(with_outcomes)).unwrap();
    for node in [3, 2, 1].map(NodeId).into_iter().filter(|node| *node != newer) {
        cluster.upgrade(node, &app::<KEEPS_ALL>(with_outcomes)).unwrap();
    }
    // Its next restart must cause no election, whose entry would show that it follows again.
    while [0, 1].into_iter().any(|id| cluster.leader(ShardId(id)) == Ok(newer)) {
        cluster.restart(newer).unwrap();
    }
    for _ in 0..70 {
        cluster.advance(Duration::from_secs(1)).unwrap();
    }
    await_issues(&cluster, 0, is_about_commands);
    cluster
}

#[test]
fn the_comparison_is_repeated_until_all_members_can_take_part() {
    let cluster = cluster_that_cannot_compare(NodeId(3));
    cluster.upgrade(NodeId(3), &app::<KEEPS_ALL>(with_outcomes)).unwrap();
    await_repair(&cluster, NodeId(2));
}

#[test]
fn a_comparison_that_is_due_survives_a_restart_of_all_nodes() {
    // The other two agree, so no difference is on record that would cause a comparison anyway.
    let cluster = cluster_that_cannot_compare(NodeId(2));
    replace_program(&cluster, &app::<KEEPS_ALL>(with_outcomes));
    await_repair(&cluster, NodeId(2));
}

#[test]
fn two_voters_that_differ_are_not_compared_again_and_again() {
    let replayed = app::<KEEPS_ALL>(Kind::replayed);
    let cluster = MemoryCluster::builder().nodes(2).start_app(&replayed).unwrap();
    cluster.upgrade(NodeId(2), &app::<ADDS_ROW>(Kind::replayed)).unwrap();
    write_to_both(&cluster, &[1, 2, 3]);
    for shard in shards::<KEEPS_ALL>(&cluster) {
        cluster.snapshot(shard.id()).unwrap();
    }
    replace_program(&cluster, &app::<KEEPS_ALL>(with_outcomes));
    await_issues(&cluster, 0, is_about_commands);
    let last_of = |shard| cluster.status(cluster.leader(shard).unwrap(), shard).unwrap().last;
    let ends_after = |seconds| {
        (0..seconds).for_each(|_| cluster.advance(Duration::from_secs(1)).unwrap());
        [0, 1].map(ShardId).map(last_of)
    };
    // Each comparison is an entry. Pauses that only double would have one end in each of these periods.
    assert_eq!(ends_after(40), ends_after(100));
    await_issues(&cluster, 4, |issue| matches!(issue, MachineIssue::Diverged { .. }));
}

/// Restarts the other nodes until `node` leads, and returns the one that is left stopped.
fn make_leader(cluster: &MemoryCluster, shard: ShardId, node: NodeId) -> NodeId {
    let mut stopped = cluster.nodes().into_iter().find(|other| *other != node).unwrap();
    cluster.stop(stopped).unwrap();
    until("the leader", || {
        let leader = cluster.leader(shard).unwrap();
        if leader == node {
            return Some(stopped);
        }
        cluster.restart(stopped).unwrap();
        cluster.stop(leader).unwrap();
        stopped = leader;
        None
    })
}

/// A number that the faulty program reads wrongly from its snapshot, as bad memory might leave it.
#[derive(Default, Serialize, Deserialize)]
#[serde(from = "u64")]
struct Total<const IS_FAULTY: bool>(u64);

impl<const IS_FAULTY: bool> From<u64> for Total<IS_FAULTY> {
    fn from(stored: u64) -> Self {
        Self(if IS_FAULTY { stored | 64 } else { stored })
    }
}

impl<const IS_FAULTY: bool> Machine for Total<IS_FAULTY> {
    type Command = u64;
    type Query = ();
    type Reply = u64;
    type Error = ();

    fn apply(&mut self, _: &mut Context<Self>, amount: u64) -> Result<u64, ()> {
        self.0 = self.0.checked_add(amount).ok_or(())?;
        Ok(self.0)
    }

    fn query(&self, _: &Tables, (): ()) -> Result<u64, ()> {
        Ok(self.0)
    }
}

#[test]
fn a_busy_leader_whose_state_goes_wrong_later_gets_that_of_the_majority() {
    let app = |kind: Kind| App::new().fixed("total", kind, 1);
    let cluster = MemoryCluster::for_app(&app(Kind::of::<Total<false>>())).unwrap();
    let (shard, node) = (open::<Total<false>>(&cluster.client(), ShardId(0)), NodeId(1));
    shard.write(&1).wait().unwrap();
    cluster.snapshot(shard.id()).unwrap();
    cluster.upgrade(node, &app(Kind::of::<Total<true>>())).unwrap();
    cluster.restart(make_leader(&cluster, shard.id(), node)).unwrap();
    assert_eq!(shard.write(&u64::MAX).wait(), Err(Error::Refused(())));
    assert_eq!(cluster.verify(shard.id()).unwrap().odd, [node]);
    until("another leader", || {
        cluster.advance(Duration::from_secs(1)).unwrap();
        Some(cluster.leader(shard.id()).unwrap()).filter(|leader| *leader != node)
    });
    assert_eq!(shard.read(&()).wait(), Ok(1));
}

#[test]
fn a_leader_that_differs_keeps_its_state_once_it_has_logged_an_outcome() {
    let app = |kind: Kind| App::new().fixed("memory", kind, 1);
    let (right, odd) = (Kind::of::<Journal<KEEPS_ALL>>(), Kind::of::<Journal<ADDS_ROW>>());
    let cluster = MemoryCluster::for_app(&app(right.clone().replayed())).unwrap();
    let (shard, node) = (open::<Journal<KEEPS_ALL>>(&cluster.client(), ShardId(0)), NodeId(1));
    cluster.upgrade(node, &app(odd.replayed())).unwrap();
    shard.write(&vec![1]).wait().unwrap();
    cluster.snapshot(shard.id()).unwrap();
    cluster.upgrade(node, &app(right.clone())).unwrap();
    // No comparison begins while a node is down, or while the leader's kind is replayed.
    let stopped = make_leader(&cluster, shard.id(), node);
    shard.write(&vec![2]).wait().unwrap();
    cluster.restart(stopped).unwrap();
    let answer = shard.read(&()).wait().unwrap();
    assert_eq!(answer, 3);
    until("a repair", || {
        cluster.advance(Duration::from_secs(1)).unwrap();
        assert_eq!(shard.read(&()).wait(), Ok(answer));
        cluster.verify(shard.id()).ok().filter(|found| found.is_consistent())
    });
    assert_eq!(shard.read(&()).wait(), Ok(answer));
}

#[test]
fn replicas_that_all_differ_get_the_state_of_their_leader() {
    let cluster = cluster_with_odd_node::<EMPTIES_ROW>();
    cluster.upgrade(NodeId(3), &app::<REVERSES_ROW>(Kind::replayed)).unwrap();
    write_to_both(&cluster, &[1, 2, 3]);
    for shard in shards::<KEEPS_ALL>(&cluster) {
        cluster.snapshot(shard.id()).unwrap();
        assert_eq!(cluster.verify(shard.id()).unwrap().odd, cluster.nodes());
    }
    replace_program(&cluster, &app::<KEEPS_ALL>(with_outcomes));
    wait::until("the end of the differences", SOON, || {
        cluster.advance(Duration::from_secs(1)).unwrap();
        let issues = cluster.issues(NodeId(1)).unwrap();
        if issues.is_empty() { Ok(()) } else { Err(format!("{issues:?}")) }
    });
    assert_all_have(&cluster, 6);
}

/// Its encoding is another one each time.
#[derive(Default, Deserialize)]
struct Restless(u64);

impl Serialize for Restless {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_u64(self.0 ^ fastrand::u64(..))
    }
}

impl Machine for Restless {
    type Command = ();
    type Query = ();
    type Reply = ();
    type Error = ();

    fn apply(&mut self, _: &mut Context<Self>, (): ()) -> Result<(), ()> {
        Ok(())
    }

    fn query(&self, _: &Tables, (): ()) -> Result<(), ()> {
        Ok(())
    }
}

#[test]
fn the_repairs_of_replicas_that_never_seem_equal_come_to_an_end() {
    let cluster =
        MemoryCluster::for_app(&App::new().fixed("restless", Kind::of::<Restless>(), 1)).unwrap();
    let shard = ShardId(0);
    assert_eq!(cluster.verify(shard).unwrap().odd, cluster.nodes());
    let last_after = |seconds| {
        for _ in 0..seconds {
            cluster.advance(Duration::from_secs(1)).unwrap();
        }
        cluster.status(cluster.leader(shard).unwrap(), shard).unwrap().last
    };
    let (first, repaired) = (last_after(0), last_after(200));
    assert!(repaired > first);
    assert_eq!(last_after(100), repaired);
}

#[test]
fn commands_that_a_snapshot_covers_leave_the_log_so_that_no_later_rule_runs_them() {
    let cluster = MemoryCluster::for_app(&app::<KEEPS_ALL>(Kind::replayed)).unwrap();
    let [present @ .., absent] = [1, 2, 3].map(NodeId);
    cluster.stop(absent).unwrap();
    write_to_both(&cluster, &[1, 2, 3]);
    for shard in shards::<KEEPS_ALL>(&cluster) {
        cluster.snapshot(shard.id()).unwrap();
    }
    for node in present {
        cluster.upgrade(node, &app::<KEEPS_ALL>(with_outcomes)).unwrap();
    }
    wait::until("the end of the changeover", SOON, || {
        cluster.advance(Duration::from_secs(1)).unwrap();
        let issues = present.map(|node| cluster.issues(node).unwrap()).concat();
        if issues.iter().any(is_about_commands) { Err(format!("{issues:?}")) } else { Ok(()) }
    });
    cluster.upgrade(absent, &app::<KEEPS_NOTHING>(with_outcomes)).unwrap();
    for id in [0, 1] {
        let shard =
            cluster.client_of(absent).unwrap().shard::<Journal<KEEPS_ALL>>(id).wait().unwrap();
        let caught_up = Consistency::Bounded { staleness: Duration::ZERO };
        assert_eq!(shard.with_consistency(caught_up).read(&()).wait(), Ok(3));
    }
}

#[test]
fn a_comparison_that_follows_an_unfinished_one_gets_its_own_digest() {
    let mut cluster = Cluster::new(1, 1);
    let client = cluster.start_app(&App::new().fixed(
        "tally",
        Kind::files(|_, dir| InFile::<1>::open(dir)),
        1,
    ));
    let shard = open::<Bytes>(&client, ShardId(0));
    for _ in 0..SLOW_TOTAL {
        shard.write("add").wait().unwrap();
    }
    let applied = || block_on(cluster.node(0).status())[0].shards[0].applied;
    HOLDS_SLOW_DIGESTS.store(true, SeqCst);
    let first = cluster.node(0).verify(shard.id(), SOON);
    until("the first digest", || Some(SLOW_DIGESTS.load(SeqCst)).filter(|count| *count > 0));
    drop(first);

    let (before, second) = (applied(), shard.verify());
    until("the second comparison", || Some(applied()).filter(|applied| *applied > before));
    HOLDS_SLOW_DIGESTS.store(false, SeqCst);
    assert!(second.wait().unwrap().is_consistent());
}

fn is_about_large_fields(issue: &MachineIssue) -> bool {
    matches!(issue, MachineIssue::LargeFields { machine, bytes: 20_000.., .. } if machine.contains("Journal"))
}

#[test]
fn large_fields_are_reported_until_they_shrink_or_their_kind_is_replayed() {
    let cluster = MemoryCluster::for_app(&app::<KEEPS_ALL>(with_outcomes)).unwrap();
    write_to_both(&cluster, &[1; 20_000]);
    await_issues(&cluster, 6, is_about_large_fields);
    write_to_both(&cluster, &[]);
    await_issues(&cluster, 0, is_about_large_fields);

    write_to_both(&cluster, &[1; 20_000]);
    for shard in shards::<KEEPS_ALL>(&cluster) {
        cluster.snapshot(shard.id()).unwrap();
    }
    replace_program(&cluster, &app::<KEEPS_ALL>(with_outcomes));
    await_issues(&cluster, 6, is_about_large_fields);
    replace_program(&cluster, &app::<KEEPS_ALL>(Kind::replayed));
    write_to_both(&cluster, &[1]);
    await_issues(&cluster, 0, is_about_large_fields);
}

#[test]
fn verify_notices_the_order_of_a_list_in_the_fields_or_in_a_row() {
    for start in [cluster_with_odd_node::<REVERSES_FIELDS>, cluster_with_odd_node::<REVERSES_ROW>] {
        let cluster = start();
        for shard in shards::<KEEPS_ALL>(&cluster) {
            assert_eq!(cluster.verify(shard.id()).unwrap().odd, [NodeId(2)]);
        }
    }
}
