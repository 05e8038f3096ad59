//! Tests that cluster membership and shard membership converge when they are changed concurrently
//! or in the wrong order, on in-process nodes.

use std::time::Duration;
use std::{assert_matches, thread};

use coracle::error::{AdminError, QueryError};
use coracle::membership::{Change, Configuration, Reconfiguration, Transition};
use coracle::status::Subscription;
use coracle::{Consistency, NodeHandle, NodeId, ShardId};
use coracle_engine::core::ClusterEvent;
use coracle_raft::ReconfigureRefusal;
use futures_executor::block_on;
use futures_util::FutureExt as _;

use crate::members::{SHARDS, World};
use crate::support::Reply;
use crate::support::cluster::read_replica;
use crate::support::wait::{self, SOON};

const THIRD: NodeId = NodeId(3);

/// Makes one attempt to reconfigure a shard through its leader.
fn change(handles: &[NodeHandle], shard: ShardId, change: Change) -> Result<(), AdminError> {
    let change = Reconfiguration::Change { changes: vec![change], transition: Transition::Auto };
    let mut last = AdminError::NotLeader { shard, leader: None, is_change: true };
    for handle in handles {
        match block_on(handle.reconfigure(shard, change.clone())) {
            Ok(_) => return Ok(()),
            Err(AdminError::NotLeader { .. }) => {}
            Err(error) => last = error,
        }
    }
    Err(last)
}

/// Returns the configuration of each shard as reported by its leader, which must be among
/// `handles`.
fn configurations(handles: &[NodeHandle]) -> Result<Vec<Configuration>, String> {
    let of = |shard| {
        let mut all = handles.iter().map(|handle| block_on(handle.shard_status(shard)));
        let found = all.find_map(Result::ok).ok_or(format!("shard {shard} has no leader"))?;
        match found.configuration_committed && !found.configuration.is_joint() {
            true => Ok(found.configuration),
            false => Err(format!("shard {shard} is being changed")),
        }
    };
    (0..SHARDS).map(ShardId).map(of).collect()
}

#[track_caller]
fn no_shard_has_the_third(handles: &[NodeHandle]) {
    wait::until("no shard to have node 3", SOON, || {
        let all = configurations(handles)?;
        let left = all.iter().filter(|shard| shard.is_member(THIRD)).count();
        if left == 0 { Ok(()) } else { Err(format!("{left} shards have it")) }
    });
}

/// Appends the pending events about the third node to `heard`.
fn heard_of_third(events: &mut Subscription, heard: &mut Vec<&'static str>) {
    while let Some(Some(event)) = events.next().now_or_never() {
        match event {
            ClusterEvent::NodeAdded { record } if record.id == THIRD => heard.push("added"),
            ClusterEvent::NodeRemoved { node: THIRD } => heard.push("removed"),
            ClusterEvent::Missed(missed) => panic!("{missed} events missed"),
            _ => {}
        }
    }
}

/// A node that is removed from the member table must not remain in the shards' configurations, or
/// keep serving reads from an increasingly stale state.
#[test]
fn a_node_that_is_removed_first_leaves_its_shards_and_comes_back_when_it_is_added() {
    let (world, [first, second, third]) = World::of_three();
    world.set("key", "before");
    world.has(3, "key", "before");
    let others = [first.clone(), second.clone()];
    let mut events = first.subscribe().unwrap();
    let mut heard = Vec::new();

    let unknown = block_on(second.remove_member(NodeId(9), true));
    assert_eq!(unknown, Err(AdminError::UnknownMember(NodeId(9))));
    block_on(second.remove_member(THIRD, true)).unwrap();
    no_shard_has_the_third(&others);
    world.set("key", "without");
    // The leaders announce themselves to the node until they close their connections to it.
    wait::until("node 3 to forget the leaders", SOON, || {
        let known = (0..SHARDS).find_map(|shard| block_on(third.leader(ShardId(shard))));
        known.map_or(Ok(()), |leader| Err(format!("it names node {leader}")))
    });
    let moved = wait::until("node 3 to redirect its readers", SOON, || {
        match read_replica(world.address(3), "key")? {
            Reply::Error(text) if text.starts_with("MOVED ") => Ok(text),
            other => Err(other.to_string()),
        }
    });
    let elsewhere = [1, 2].map(|id| world.address(id).to_string());
    assert!(elsewhere.iter().any(|address| moved.ends_with(address.as_str())), "{moved}");
    let bounded = Consistency::Bounded { staleness: Duration::from_secs(3600) };
    for consistency in [Consistency::Stale, bounded] {
        for shard in (0..SHARDS).map(ShardId) {
            let refused = block_on(third.query(shard, "", consistency));
            assert_matches!(refused, Err(QueryError::NotLeader { .. }));
        }
    }
    let refused = change(&others, ShardId(0), Change::AddLearner(THIRD));
    let refusal = ReconfigureRefusal::NotAMember { node: THIRD };
    assert_eq!(refused, Err(AdminError::ChangeRefused { shard: ShardId(0), refusal }));

    block_on(second.add_member(world.member(3).record())).unwrap();
    for shard in (0..SHARDS).map(ShardId) {
        wait::until(&format!("shard {shard} to add node 3"), SOON, || {
            change(&others, shard, Change::AddLearner(THIRD)).map_err(|error| error.to_string())
        });
    }
    world.has(3, "key", "without");
    wait::until("two events", SOON, || {
        heard_of_third(&mut events, &mut heard);
        if heard.len() >= 2 { Ok(()) } else { Err(format!("{heard:?}")) }
    });
    assert_eq!(heard, ["removed", "added"]);
}

/// Two operators on different nodes concurrently add and remove the same node.
#[test]
fn whoever_adds_and_removes_at_the_same_time_ends_in_one_of_the_two_orders() {
    let (world, [first, second, third]) = World::of_three();
    world.set("key", "value");
    let others = [first, second];
    let record = world.member(3).record();
    for round in 0..3 {
        thread::scope(|scope| {
            scope.spawn(|| {
                for shard in (0..SHARDS).map(ShardId) {
                    let _ = change(&others, shard, Change::Remove(THIRD)); // may race with the other thread
                }
                let _ = block_on(others[0].remove_member(THIRD, true));
            });
            scope.spawn(|| {
                block_on(others[1].add_member(record.clone())).unwrap();
                for shard in (0..SHARDS).map(ShardId) {
                    let _ = change(&others, shard, Change::AddLearner(THIRD));
                }
            });
        });
        let is_member = wait::until("all nodes to agree on node 3", SOON, || {
            let said = |handle: &NodeHandle| {
                let all = block_on(handle.members());
                let third = all.into_iter().find(|member| member.record.id == THIRD);
                third.map(|third| (third.record.version, third.record.removed, third.up))
            };
            match others.each_ref().map(said) {
                [Some((one, false, true)), Some((other, false, true))] if one == other => Ok(true),
                [Some((one, true, _)), Some((other, true, _))] if one == other => Ok(false),
                other => Err(format!("{other:?}")),
            }
        });
        if !is_member {
            no_shard_has_the_third(&others);
            block_on(others[round % 2].add_member(record.clone())).unwrap();
        }
        // The node is reachable and can be added to every shard.
        for shard in (0..SHARDS).map(ShardId) {
            wait::until(&format!("shard {shard} to have node 3, round {round}"), SOON, || {
                // If it was added again at once, it may never have stopped leading.
                if block_on(third.shard_status(shard)).is_ok() {
                    return Ok(());
                }
                let added = change(&others, shard, Change::AddLearner(THIRD));
                added.map_err(|error| error.to_string())
            });
        }
        world.has(3, "key", "value");
    }
}
