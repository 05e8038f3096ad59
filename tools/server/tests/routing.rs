//! Tests of nodes that hold only some of the shards, or none.

use std::assert_matches;

use coracle::error::{AdminError, ProposeError, QueryError};
use coracle::membership::{Change, Reconfiguration, Transition};
use coracle::{Consistency, NodeHandle, NodeId, ShardId};
use coracle_testkit::slots::parse_cluster_slots;
use futures_executor::block_on;

use crate::members::{SHARDS, World};
use crate::support::cluster::{REPLY_TIMEOUT, read_replica};
use crate::support::wait::{self, SOON};
use crate::support::{Connection, Reply};

/// The members of each shard.
type Layout = [Vec<u64>; SHARDS as usize];

fn key_in(node: &NodeHandle, shard: ShardId) -> String {
    (0..)
        .map(|nth| format!("key-{nth}"))
        .find(|key| node.shard_of(key.as_bytes()) == shard)
        .unwrap()
}

/// Returns the leader that a quorum confirms.
fn leader(world: &World, shard: ShardId) -> Result<NodeHandle, String> {
    let leads = |node: &NodeHandle| block_on(node.shard_status(shard)).is_ok();
    world.handles().into_iter().find(leads).ok_or(format!("shard {shard} has no leader"))
}

fn move_replica(world: &World, layout: &mut Layout, shard: u32, (from, to): (u64, u64)) {
    let (id, new) = (ShardId(shard), NodeId(to));
    for change in [Change::AddLearner(new), Change::AddVoter(new), Change::Remove(NodeId(from))] {
        wait::until(&format!("{change:?} of shard {shard}"), SOON, || {
            let change =
                Reconfiguration::Change { changes: vec![change], transition: Transition::Auto };
            block_on(leader(world, id)?.reconfigure(id, change)).map_err(|error| error.to_string())
        });
    }
    layout[shard as usize].retain(|node| *node != from);
    layout[shard as usize].push(to);
}

fn expect<T: PartialEq + std::fmt::Debug>(what: &str, found: T, wanted: T) -> Result<(), String> {
    if found == wanted { Ok(()) } else { Err(format!("{what}: {found:?}, not {wanted:?}")) }
}

fn check_routes(world: &World, node: &NodeHandle, layout: &Layout) -> Result<(), String> {
    let address = world.address(node.id().0);
    let mut connection = Connection::open(address, REPLY_TIMEOUT).map_err(|it| it.to_string())?;
    let mut command = |text: &str| connection.command(text).map_err(|it| it.to_string());
    let ranges =
        parse_cluster_slots(&command("CLUSTER SLOTS")?, address).map_err(|it| format!("{it:?}"))?;
    for (shard, members) in (0..).map(ShardId).zip(layout) {
        let (leader, key) = (leader(world, shard)?.id(), key_in(node, shard));
        let (owner, slot) = (world.address(leader.0), coracle_server::slot_of(key.as_bytes()));
        let range = ranges.iter().find(|range| (range.first..=range.last).contains(&slot));
        expect("the owner of a slot", range.map(|range| range.owner), Some(owner))?;
        let leader = Some(leader);
        expect("the leader", block_on(node.leader(shard)), leader)?;
        if members.contains(&node.id().0) {
            continue;
        }
        let bounded = Consistency::Bounded { staleness: SOON };
        for consistency in [Consistency::Stale, bounded, Consistency::Linearizable] {
            let refusal = block_on(node.query(shard, "", consistency)).err();
            expect("a query", refusal, Some(QueryError::NotLeader { shard, leader }))?;
        }
        let refusal = block_on(node.propose(shard, "")).err();
        expect("a proposal", refusal, Some(ProposeError::NotLeader { shard, leader }))?;
        for reply in [command(&format!("SET {key} other"))?, read_replica(address, &key)?] {
            let is_moved = reply.to_string().contains(&format!("MOVED {slot} {owner}"));
            expect(&format!("{reply} is the redirection"), is_moved, true)?;
        }
    }
    // Each shard has one key.
    let held = layout.iter().filter(|members| members.contains(&node.id().0)).count();
    command("READONLY")?;
    expect("DBSIZE", command("DBSIZE")?, Reply::Integer(held as i64))?;
    match command("SCAN 0 COUNT 100")? {
        Reply::Array(page) if matches!(&page[1], Reply::Array(keys) if keys.len() == held) => {
            Ok(())
        }
        other => Err(format!("SCAN: {other}")),
    }
}

#[track_caller]
fn all_nodes_route(world: &World, layout: &Layout) {
    for node in world.handles() {
        let what = format!("node {} to know all leaders", node.id());
        wait::until(&what, SOON, || check_routes(world, &node, layout));
    }
}

/// A node that was not a member of a shard never learned its leader.
#[test]
fn every_node_routes_to_every_shard_after_moves_failovers_and_restarts() {
    let (mut world, [first, ..]) = World::of_three();
    let mut layout: Layout = std::array::from_fn(|_| vec![1, 2, 3]);
    (0..SHARDS).for_each(|shard| world.set(&key_in(&first, ShardId(shard)), "value"));
    let fourth = world.start(4, Some(1));
    block_on(first.add_member(world.member(4).record())).unwrap();
    all_nodes_route(&world, &layout);

    // A node without replicas knows who holds them, and has the users that are stored in shard 0.
    let in_use = block_on(fourth.remove_member(NodeId(3), false));
    assert_matches!(in_use, Err(AdminError::MemberInUse { shards: 4, .. }));
    for (id, command) in [(1, "ACL SETUSER ann on >secret +@all ~*"), (4, "AUTH ann secret")] {
        wait::until(command, SOON, || {
            let mut connection = Connection::open(world.address(id), SOON).unwrap();
            let reply = connection.command(command).map_err(|error| error.to_string())?;
            expect(&reply.to_string(), reply.text().as_deref(), Some("OK"))
        });
    }

    move_replica(&world, &mut layout, 0, (1, 4));
    move_replica(&world, &mut layout, 1, (2, 4));
    all_nodes_route(&world, &layout);

    // Node 3 misses its removal, and comes back with a log that lists it as a voter.
    world.stop(3);
    move_replica(&world, &mut layout, 2, (3, 4));
    all_nodes_route(&world, &layout);
    world.start_founder(3);
    all_nodes_route(&world, &layout);

    // A replica returns to a node that it had left.
    move_replica(&world, &mut layout, 0, (2, 1));
    all_nodes_route(&world, &layout);

    let stopped = wait::until("a leader", SOON, || leader(&world, ShardId(0))).id().0;
    world.stop(stopped);
    all_nodes_route(&world, &layout);

    // Without a quorum, the leader steps down and the node outside the shard forgets it.
    let last = wait::until("a leader", SOON, || leader(&world, ShardId(0))).id().0;
    world.stop(layout[0].iter().copied().find(|id| ![stopped, last].contains(id)).unwrap());
    let second = world.handles().into_iter().find(|node| node.id() == NodeId(2)).unwrap();
    wait::until("node 2 to forget the leader", SOON, || {
        let refusal = block_on(second.query(ShardId(0), "", Consistency::Stale)).err();
        expect("a query", refusal, Some(QueryError::NotLeader { shard: ShardId(0), leader: None }))
    });
}
