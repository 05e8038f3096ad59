//! Tests of shards that go from logging commands to logging outcomes.

use coracle::status::MachineIssue;
use coracle::testing::MemoryCluster;
use coracle::{App, Context, Kind, Machine, NodeId, Shard, Table, TableList, Tables, tables};
use serde::{Deserialize, Serialize};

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

impl<const RULE: u8> Machine for Journal<RULE> {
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
            _ => {}
        }
        cx.insert(ROWS, &0, &items)?;
        Ok(self.0.len())
    }

    fn query(&self, _: &Tables, (): ()) -> Result<usize, String> {
        Ok(self.0.len())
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
    for shard in shards::<KEEPS_NOTHING>(&cluster) {
        assert_eq!(shard.read(&()).wait(), Ok(3));
        assert!(cluster.verify(shard.id()).unwrap().is_consistent());
    }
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
fn the_changeover_finds_a_replica_that_differs() {
    let cluster = cluster_with_odd_node::<EMPTIES_ROW>();
    for node in cluster.nodes() {
        cluster.stop(node).unwrap();
    }
    cluster.upgrade(NodeId(1), &app::<KEEPS_ALL>(with_outcomes)).unwrap();
    cluster.upgrade(NodeId(2), &app::<EMPTIES_ROW>(with_outcomes)).unwrap();
    cluster.upgrade(NodeId(3), &app::<KEEPS_ALL>(with_outcomes)).unwrap();
    // The machines on disk may have flushed the command, and then do not run it again.
    await_issues(
        &cluster,
        3,
        |issue| matches!(issue, MachineIssue::Diverged { shard, odd, .. } if shard.0 == 0 && *odd == [NodeId(2)]),
    );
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
