//! Tests of membership changes in a running cluster of in-process nodes: joining through one
//! address, moving, removal and re-adding.

use std::assert_matches;
use std::net::{Ipv4Addr, SocketAddr};

use coracle::error::{AdminError, StartError};
use coracle::membership::{Change, MemberRecord, Reconfiguration, Transition};
use coracle::status::MemberStatus;
use coracle::{Config, Member, NodeHandle, NodeId, ShardId};
use futures_executor::block_on;

use crate::in_process::Cluster;
use crate::support::Reply;
use crate::support::client::Client;
use crate::support::cluster::{REPLY_TIMEOUT, read_replica};
use crate::support::wait::{self, SOON};

pub const SHARDS: u32 = 4;

/// A cluster of servers, which are addressed by id. Nodes 1 to 3 can be its founders.
pub struct World {
    cluster: Cluster,
    /// The current addresses of each node.
    members: Vec<Member>,
}

impl World {
    fn new() -> Self {
        let cluster = Cluster::new(6, SHARDS);
        let members = cluster.configs[0].members.clone();
        Self { cluster, members }
    }

    /// Starts three nodes that bootstrap a cluster together. Each is a voter in every shard.
    pub fn of_three() -> (Self, [NodeHandle; 3]) {
        let mut world = Self::new();
        let handles = [1, 2, 3].map(|id| world.start_founder(id));
        (world, handles)
    }

    /// Starts one of the nodes of [`World::of_three`].
    pub fn start_founder(&mut self, id: u64) -> NodeHandle {
        let mut config = self.config(id, None);
        config.members = self.members[..3].into();
        self.start_with(id, config)
    }

    /// Returns the handles of the running nodes.
    pub fn handles(&self) -> Vec<NodeHandle> {
        self.cluster.handles()
    }

    pub fn member(&self, id: u64) -> Member {
        self.members[id as usize - 1].clone()
    }

    /// Returns a configuration that lists only the node itself. `join` is the id of the node
    /// through which it joins.
    fn config(&self, id: u64, join: Option<u64>) -> Config {
        let mut config = self.cluster.configs[id as usize - 1].clone();
        config.members = vec![self.member(id)];
        config.join = join.map(|at| {
            let Member { peer_host, peer_port, .. } = self.member(at);
            format!("{peer_host}:{peer_port}")
        });
        config
    }

    pub fn start(&mut self, id: u64, join: Option<u64>) -> NodeHandle {
        self.start_with(id, self.config(id, join))
    }

    fn start_with(&mut self, id: u64, config: Config) -> NodeHandle {
        let at = id as usize - 1;
        self.cluster.start(at, |_| coracle_server::builder(config.clone()));
        self.cluster.node(at)
    }

    pub fn stop(&mut self, id: u64) {
        self.cluster.stop(id as usize - 1);
    }

    pub fn address(&self, id: u64) -> SocketAddr {
        (Ipv4Addr::LOCALHOST, self.member(id).client_port).into()
    }

    fn client(&self) -> Client {
        let addresses = self.handles().into_iter().map(|node| self.address(node.id().0));
        Client::new(addresses.collect(), REPLY_TIMEOUT)
    }

    #[track_caller]
    pub fn set(&self, key: &str, value: &str) {
        wait::until(&format!("{key} to be set"), SOON, || {
            self.client().set(key, value, SOON).done()
        });
    }

    /// Waits until the local replica of node `id` has `value` for `key`.
    #[track_caller]
    pub fn has(&self, id: u64, key: &str, value: &str) {
        let expected = Reply::Bulk(value.as_bytes().to_vec().into());
        wait::until(&format!("node {id} to have {key}"), SOON, || {
            match read_replica(self.address(id), key)? {
                found if found == expected => Ok(()),
                other => Err(other.to_string()),
            }
        });
    }

    /// Reconfigures every shard through its leader.
    #[track_caller]
    fn reconfigure(&self, change: Change) {
        for shard in (0..SHARDS).map(ShardId) {
            wait::until(&format!("{change:?} of shard {shard}"), SOON, || {
                let leads = |handle: &NodeHandle| {
                    block_on(handle.leader(shard)).is_some_and(|leader| leader == handle.id())
                };
                let leader = self.handles().into_iter().find(leads).ok_or("no leader")?;
                let change =
                    Reconfiguration::Change { changes: vec![change], transition: Transition::Auto };
                block_on(leader.reconfigure(shard, change)).map_err(|error| error.to_string())
            });
        }
    }
}

fn members(handle: &NodeHandle) -> Vec<MemberStatus> {
    block_on(handle.members())
}

/// Waits until `handle` sees exactly these members, all of them up.
#[track_caller]
fn sees(handle: &NodeHandle, ids: &[u64]) {
    wait::until(&format!("node {} to see {ids:?}", handle.id()), SOON, || {
        let found = members(handle);
        let live = found.iter().filter(|member| !member.record.removed);
        let up: Vec<u64> = live.clone().filter(|m| m.up).map(|m| m.record.id.0).collect();
        let all_known = live.clone().all(|member| member.cores == Some(1));
        let done = up == ids && live.count() == ids.len() && all_known;
        if done { Ok(()) } else { Err(format!("{found:?}")) }
    });
}

fn add(handle: &NodeHandle, member: &Member) -> MemberRecord {
    block_on(handle.add_member(member.record())).unwrap()
}

/// Grows a cluster from one node to three, each joining through one address. Then one node moves,
/// and another is removed and added again.
#[test]
fn nodes_join_by_one_address_move_leave_and_come_back() {
    let mut world = World::new();
    let first = world.start(1, None);
    world.set("before", "1");
    sees(&first, &[1]);

    // A node that has not been added waits and is not admitted.
    let second = world.start(2, Some(1));
    assert_eq!(members(&second).len(), 1);
    assert_eq!(members(&first).len(), 1);
    let added = add(&first, &world.member(2));
    assert_eq!((added.version, added.removed), (1, false));
    sees(&first, &[1, 2]);
    sees(&second, &[1, 2]);
    world.reconfigure(Change::AddLearner(NodeId(2)));
    world.has(2, "before", "1");
    world.reconfigure(Change::AddVoter(NodeId(2)));
    world.set("with-two", "2");
    world.has(2, "with-two", "2");

    // The third node joins through the second.
    let third = world.start(3, Some(2));
    add(&second, &world.member(3));
    for handle in [&first, &second, &third] {
        sees(handle, &[1, 2, 3]);
    }
    // Node 3 reports the incarnation of its data directory, and the record propagates.
    wait::until("the record of node 3 to be its own", SOON, || {
        let known = members(&first);
        let third = known.iter().find(|member| member.record.id == NodeId(3)).unwrap();
        if third.record.incarnation.is_some() { Ok(()) } else { Err(format!("{third:?}")) }
    });
    world.reconfigure(Change::AddLearner(NodeId(3)));
    world.has(3, "before", "1");
    world.reconfigure(Change::AddVoter(NodeId(3)));
    world.set("with-three", "3");

    // The first node restarts on different addresses. Both the other nodes and clients find it.
    world.stop(1);
    world.members[0].client_port += 5;
    world.members[0].peer_port += 5;
    let first = world.start(1, None);
    for handle in [&first, &second, &third] {
        sees(handle, &[1, 2, 3]);
    }
    // The connection may be established before the member table is updated.
    wait::until("node 3 to know where node 1 is", SOON, || {
        let moved = members(&third).remove(0).record;
        let known = moved.peer_port == world.member(1).peer_port;
        if known { Ok(()) } else { Err(format!("{moved:?}")) }
    });
    world.set("with-one-moved", "4");
    world.has(1, "with-one-moved", "4");

    // The third node cannot be removed while it belongs to shards.
    let in_use = block_on(first.remove_member(NodeId(3), false));
    assert_matches!(in_use, Err(AdminError::MemberInUse { shards: 4, .. }));
    world.reconfigure(Change::Remove(NodeId(3)));
    wait::until("node 3 to belong to no shard", SOON, || {
        block_on(first.remove_member(NodeId(3), false)).map_err(|error| error.to_string())
    });
    sees(&first, &[1, 2]);
    sees(&second, &[1, 2]);
    wait::until("node 3 to learn of its removal", SOON, || {
        let found = members(&third);
        let own = found.iter().find(|member| member.record.id == NodeId(3)).unwrap();
        let alone = found.iter().all(|member| member.record.id == NodeId(3) || !member.up);
        if own.record.removed && alone { Ok(()) } else { Err(format!("{found:?}")) }
    });
    let unknown = block_on(first.remove_member(NodeId(3), true));
    assert_eq!(unknown, Err(AdminError::UnknownMember(NodeId(3))));

    // The node stays removed across a restart, until it is added again.
    world.stop(3);
    let third = world.start(3, Some(2));
    let own = members(&third).into_iter().find(|member| member.record.id == NodeId(3)).unwrap();
    assert!(own.record.removed);
    add(&second, &world.member(3));
    for handle in [&first, &second, &third] {
        sees(handle, &[1, 2, 3]);
    }
    world.reconfigure(Change::AddLearner(NodeId(3)));
    world.set("after", "5");
    world.has(3, "after", "5");
}

/// The node with the highest id does not normally dial its peers, so it must announce its new
/// address.
#[test]
fn a_node_that_nobody_can_find_any_more_says_where_it_is() {
    let mut world = World::new();
    let first = world.start(1, None);
    let second = world.start(2, Some(1));
    add(&first, &world.member(2));
    sees(&second, &[1, 2]);
    world.stop(2);
    let mut elsewhere = world.config(2, None);
    elsewhere.members[0].client_port += 3;
    elsewhere.members[0].peer_port += 3;
    let port = elsewhere.members[0].peer_port;
    let second = world.start_with(2, elsewhere);
    sees(&second, &[1, 2]);
    sees(&first, &[1, 2]);
    assert_eq!(members(&first)[1].record.peer_port, port);
}

#[test]
fn what_a_node_remembers_of_its_members_survives_and_binds_it() {
    let mut world = World::new();
    let first = world.start(1, None);
    add(&first, &world.member(2));
    let mut third = world.member(3);
    third.id = NodeId(3);
    add(&first, &third);
    let removed = block_on(first.remove_member(NodeId(3), true)).unwrap();
    assert_eq!((removed.version, removed.removed), (2, true));
    let invalid = MemberRecord::new(NodeId(4), ("a b", 1), ("a", 1));
    let refused = block_on(first.add_member(invalid));
    assert_matches!(refused, Err(AdminError::InvalidMember { .. }));
    let before: Vec<MemberRecord> = members(&first).into_iter().map(|m| m.record).collect();
    world.stop(1);
    assert_eq!(block_on(first.add_member(removed)), Err(AdminError::ShuttingDown));

    // The node bootstrapped its cluster alone. That is permanent, regardless of the voters
    // configured later.
    let mut config = world.config(1, None);
    config.voters = Some(vec![1, 2]);
    config.members.push(world.member(2));
    let refused = coracle_server::start(config.clone()).err().unwrap();
    assert!(matches!(refused, StartError::Voters { .. }), "{refused}");
    config.voters = None;
    config.members.push(world.member(3));
    let first = world.start_with(1, config);
    let after: Vec<MemberRecord> = members(&first).into_iter().map(|m| m.record).collect();
    assert_eq!(after, before);
    world.set("alone", "yes");

    world.stop(1);
    for name in ["members.toml", "members.copy", "cluster.toml", "cluster.copy"] {
        let file = world.cluster.dir.path().join("node-1").join(name);
        std::fs::write(&file, "format = 1").unwrap();
    }
    let refused = coracle_server::start(world.config(1, None)).err().unwrap().to_string();
    assert!(refused.contains("members.toml") && refused.contains("restore"), "{refused}");
}
