//! Tests that cluster membership and shard membership converge when they are changed concurrently
//! or in the wrong order, on in-process nodes.

use std::net::{Ipv4Addr, SocketAddr};
use std::thread;
use std::time::Duration;

use coracle::membership::{Change, Configuration, Reconfiguration, Transition};
use coracle::{
    Config, Consistency, Member, Node, NodeHandle, NodeId, QueryError, ReconfigureError,
    RemoveMemberError, ShardId, Subscription, server,
};
use coracle_engine::core::ClusterEvent;
use coracle_engine::raft::ReconfigureRefusal;
use futures_executor::block_on;
use futures_util::FutureExt as _;
use tempfile::TempDir;

use crate::support::client::{Client, Outcome};
use crate::support::cluster::REPLY_TIMEOUT;
use crate::support::ports::Ports;
use crate::support::wait::{self, SOON};
use crate::support::{Connection, Reply};

const SHARDS: u32 = 4;
const NODES: u64 = 3;
const THIRD: NodeId = NodeId(3);

/// Three nodes that bootstrapped a cluster together. Each is a voter in every shard.
struct World {
    nodes: Vec<Node>,
    members: Vec<Member>,
    _ports: Ports,
    _directory: TempDir,
}

impl World {
    fn start() -> Self {
        let directory = tempfile::Builder::new().prefix("coracle-test-").tempdir().unwrap();
        let ports = Ports::reserve();
        let member = |id| {
            let (client, peer) = (ports.client(id), ports.peer(id));
            format!("{id}=127.0.0.1:{client},127.0.0.1:{peer}").parse().unwrap()
        };
        let members: Vec<Member> = (1..=NODES).map(member).collect();
        let start = |member: &Member| {
            let dir = directory.path().join(format!("node-{}", member.id));
            let mut config = Config::new(member.id, dir, members.clone());
            (config.shards, config.segment_mib) = (SHARDS, 16);
            server::start(config).unwrap()
        };
        let nodes = members.iter().map(start).collect();
        Self { nodes, members, _ports: ports, _directory: directory }
    }

    fn handle(&self, id: u64) -> NodeHandle {
        self.nodes[id as usize - 1].handle()
    }

    fn address(&self, id: u64) -> SocketAddr {
        (Ipv4Addr::LOCALHOST, self.members[id as usize - 1].client_port).into()
    }

    #[track_caller]
    fn set(&self, key: &str, value: &str) {
        let addresses = (1..=NODES).map(|id| self.address(id)).collect();
        let mut client = Client::new(addresses, REPLY_TIMEOUT);
        wait::until(&format!("{key} to be set"), SOON, || match client.set(key, value, SOON) {
            Outcome::Done(_) => Ok(()),
            other => Err(format!("{other:?}")),
        });
    }

    /// Reads `key` from node `id` over a `READONLY` connection.
    fn old_value(&self, id: u64, key: &str) -> Result<Reply, String> {
        let run = || {
            let mut connection = Connection::open(self.address(id), REPLY_TIMEOUT)?;
            connection.command("READONLY")?;
            connection.call(&[b"GET", key.as_bytes()])
        };
        run().map_err(|error| error.to_string())
    }

    #[track_caller]
    fn serves(&self, id: u64, key: &str, value: &str) {
        wait::until(&format!("node {id} to have {key}"), SOON, || {
            match self.old_value(id, key)? {
                Reply::Bulk(found) if found == value.as_bytes() => Ok(()),
                other => Err(other.to_string()),
            }
        });
    }
}

/// Makes one attempt to reconfigure a shard through its leader.
fn change(handles: &[NodeHandle], shard: ShardId, change: Change) -> Result<(), ReconfigureError> {
    let change = Reconfiguration::Change { changes: vec![change], transition: Transition::Auto };
    let mut last = ReconfigureError::NotLeader { shard, leader: None };
    for handle in handles {
        match block_on(handle.reconfigure(shard, change.clone())) {
            Ok(_) => return Ok(()),
            Err(ReconfigureError::NotLeader { .. }) => {}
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
    let world = World::start();
    world.set("key", "before");
    world.serves(3, "key", "before");
    let (first, second, third) = (world.handle(1), world.handle(2), world.handle(3));
    let others = [first.clone(), second.clone()];
    let mut events = first.subscribe().unwrap();
    let mut heard = Vec::new();

    let unknown = block_on(second.remove_member(NodeId(9), true));
    assert_eq!(unknown, Err(RemoveMemberError::Unknown(NodeId(9))));
    block_on(second.remove_member(THIRD, true)).unwrap();
    no_shard_has_the_third(&others);
    world.set("key", "without");
    let moved = wait::until("node 3 to redirect its readers", SOON, || {
        match world.old_value(3, "key")? {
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
            assert!(matches!(refused, Err(QueryError::NotLeader { .. })), "{refused:?}");
        }
    }
    let refused = change(&others, ShardId(0), Change::AddLearner(THIRD));
    let refusal = ReconfigureRefusal::NotAMember { node: THIRD };
    assert_eq!(refused, Err(ReconfigureError::Refused { shard: ShardId(0), refusal }));

    block_on(second.add_member(world.members[2].record())).unwrap();
    for shard in (0..SHARDS).map(ShardId) {
        wait::until(&format!("shard {shard} to add node 3"), SOON, || {
            change(&others, shard, Change::AddLearner(THIRD)).map_err(|error| error.to_string())
        });
    }
    world.serves(3, "key", "without");
    wait::until("two events", SOON, || {
        heard_of_third(&mut events, &mut heard);
        if heard.len() >= 2 { Ok(()) } else { Err(format!("{heard:?}")) }
    });
    assert_eq!(heard, ["removed", "added"]);
}

/// Two operators on different nodes concurrently add and remove the same node.
#[test]
fn whoever_adds_and_removes_at_the_same_time_ends_in_one_of_the_two_orders() {
    let world = World::start();
    world.set("key", "value");
    let others = [world.handle(1), world.handle(2)];
    let record = world.members[2].record();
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
                let added = change(&others, shard, Change::AddLearner(THIRD));
                added.map_err(|error| error.to_string())
            });
        }
        world.serves(3, "key", "value");
    }
}
