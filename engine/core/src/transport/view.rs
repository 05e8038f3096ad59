//! A core's view of the cluster: the members, their cores and the leader of each shard.

use std::rc::Rc;
use std::sync::Arc;

use coracle_base::{CoreId, NodeId, ShardId, Term};
use coracle_raft::membership::NodeSet;

use crate::identity::ClusterIdentity;
use crate::transport::members::{Floor, MemberRecord, MemberTable};

/// A member of the cluster, as one core sees it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MemberView {
    /// The node id.
    pub id: NodeId,
    /// The host of the member's client ports.
    pub client_host: String,
    /// The client port of core 0. Core *i* listens on this port + *i*. It is 0 if the member has no
    /// client address.
    pub client_port: u16,
    /// The host of the member's peer ports.
    pub peer_host: String,
    /// The peer port of core 0. Core *i* listens on this port + *i*.
    pub peer_port: u16,
    /// The number of cores, or `None` before the member's first handshake.
    pub cores: Option<u16>,
    /// The peer protocol version that the member is known to support. For this node, the newest
    /// version whose log entries it may write. Use [`ClusterView::all_support`] to decide whether
    /// new kinds of entries are allowed.
    pub protocol: Option<u8>,
    /// Whether the member is connected. Always `true` for this node.
    pub up: bool,
}

/// The cluster as one core sees it. The view may be outdated, in which case a client that follows
/// it gets `NotLeader` from the node it reaches.
#[derive(Clone, Debug)]
pub struct ClusterView {
    /// The name that distinguishes this cluster from others.
    pub cluster_id: String,
    /// This node.
    pub node: NodeId,
    /// This core.
    pub core: CoreId,
    /// The number of shards in the cluster.
    pub shards: u32,
    /// All members, this node included, ordered by id.
    pub members: Vec<MemberView>,
    /// The newest known term of each shard and its leader, if known.
    pub leaders: Vec<(Term, Option<NodeId>)>,
    /// The members of each shard, according to this node's replica or, if this node is not a
    /// member, to the shard's leader.
    pub replicas: Replicas,
}

/// The known members of each shard. Most shards have the same members, so adjacent shards with
/// equal sets share one allocation.
///
/// A core learns the members of other cores' shards from those cores. They report a shard's members
/// if they differ from the cluster's members at startup, and whenever they change. Joining a
/// cluster does not make a node a replica of any shard.
#[derive(Clone, Debug)]
pub struct Replicas(Vec<Rc<NodeSet>>);

impl Replicas {
    /// Creates a map in which each of `shards` shards has replicas on all `members`.
    #[must_use]
    pub fn on_all<'a>(shards: u32, members: impl IntoIterator<Item = &'a MemberView>) -> Self {
        let nodes = Rc::new(members.into_iter().map(|member| member.id).collect());
        Self(vec![nodes; shards as usize])
    }

    /// Returns the members of `shard`, if it exists.
    #[must_use]
    pub fn get(&self, shard: ShardId) -> Option<&NodeSet> {
        self.0.get(shard.0 as usize).map(Rc::as_ref)
    }

    /// Returns the member sets of the shards, once per run of adjacent shards that share a set.
    pub(crate) fn distinct(&self) -> impl Iterator<Item = &NodeSet> {
        self.0.chunk_by(Rc::ptr_eq).map(|same| &*same[0])
    }

    /// Records the members of `shard`. Does nothing if the shard does not exist.
    pub fn note(&mut self, shard: ShardId, nodes: NodeSet) {
        let at = shard.0 as usize;
        let near = [at.checked_sub(1), Some(at), at.checked_add(1)].into_iter().flatten();
        let known = near.filter_map(|at| self.0.get(at)).find(|known| ***known == nodes);
        let known = known.cloned().unwrap_or_else(|| Rc::new(nodes));
        if let Some(place) = self.0.get_mut(at) {
            *place = known;
        }
    }
}

impl ClusterView {
    /// Returns the leader of `shard`, or `None` if the leader or the shard is unknown.
    pub fn leader(&self, shard: ShardId) -> Option<NodeId> {
        self.leaders.get(shard.0 as usize).and_then(|(_, leader)| *leader)
    }

    /// Returns the member with this id.
    pub fn member(&self, id: NodeId) -> Option<&MemberView> {
        self.members.iter().find(|member| member.id == id)
    }

    /// Returns the core that hosts `shard` on member `id`, or `None` while that member's core count
    /// is unknown.
    pub fn core_of(&self, id: NodeId, shard: ShardId) -> Option<CoreId> {
        let cores = self.member(id)?.cores?;
        (shard.0 < self.shards || !shard.is_fixed())
            .then(|| CoreId::hosting(shard, self.shards, cores))
    }

    /// Replaces the member list, preserving the state of remaining members and always keeping this
    /// node. Returns the members whose peer address has changed.
    pub(crate) fn take_members(&mut self, members: Vec<MemberView>) -> Vec<NodeId> {
        let before = std::mem::replace(&mut self.members, members);
        let mut moved = Vec::new();
        for member in &mut self.members {
            let Some(known) = before.iter().find(|known| known.id == member.id) else { continue };
            (member.cores, member.up) = (known.cores, known.up);
            member.protocol = known.protocol;
            if (&known.peer_host, known.peer_port) != (&member.peer_host, member.peer_port) {
                moved.push(member.id);
            }
        }
        if self.member(self.node).is_none() {
            self.members.extend(before.into_iter().find(|known| known.id == self.node));
        }
        self.members.sort_by_key(|member| member.id);
        moved
    }

    /// Records this node's version floor. In [`ClusterView::all_support`], this node counts as
    /// supporting exactly the complete version, and the other members at least that version.
    pub(crate) fn note_floor(&mut self, floor: Floor) {
        for member in &mut self.members {
            if member.id == self.node {
                member.protocol = Some(floor.complete());
            } else {
                member.protocol = member.protocol.max(Some(floor.complete()));
            }
        }
    }

    /// Returns whether all members are known to support `version` of the peer protocol. A new kind
    /// of log entry or snapshot may be written only once this holds for the version that introduced
    /// it.
    ///
    /// It becomes true once no member can go back to an older release. It then stays true
    /// across restarts, while members are down, and when members are added.
    pub fn all_support(&self, version: u8) -> bool {
        self.members.iter().all(|member| match member.protocol {
            Some(protocol) => protocol >= version,
            None => member.id == self.node,
        })
    }

    /// Returns `true` if this core hosts `shard`.
    pub fn is_local(&self, shard: ShardId) -> bool {
        self.core_of(self.node, shard) == Some(self.core)
    }

    /// Returns `true` if `node` is a member of `shard` according to this view.
    pub fn may_hold(&self, node: NodeId, shard: ShardId) -> bool {
        self.replicas.get(shard).is_some_and(|nodes| nodes.contains(node))
    }

    /// Records a shard's term and leader, ignoring older terms. Returns `true` if anything changed.
    pub fn note_leader(&mut self, shard: ShardId, term: Term, leader: Option<NodeId>) -> bool {
        let Some(known) = self.leaders.get_mut(shard.0 as usize) else { return false };
        if term < known.0 || *known == (term, leader) {
            return false;
        }
        *known = (term, leader);
        true
    }

    /// Like [`ClusterView::note_leader`], but also accepts an older term.
    pub(crate) fn replace_leader(
        &mut self,
        shard: ShardId,
        term: Term,
        leader: Option<NodeId>,
    ) -> bool {
        let known = self.leaders.get_mut(shard.0 as usize);
        known.is_some_and(|known| std::mem::replace(known, (term, leader)) != (term, leader))
    }
}

/// A change of the member table, as sent to the cores.
#[derive(Clone, Debug, Default)]
pub struct MemberUpdate {
    /// The cluster's identity, or `None` if this node has no cluster yet.
    pub identity: Option<ClusterIdentity>,
    /// The full member table.
    pub book: Arc<MemberTable>,
    /// The current members, with addresses that need no DNS lookup.
    pub members: Vec<MemberView>,
}

impl MemberUpdate {
    /// Creates an update from its parts.
    #[must_use]
    pub fn new(
        identity: Option<ClusterIdentity>,
        table: Arc<MemberTable>,
        members: Vec<MemberView>,
    ) -> Self {
        Self { identity, book: table, members }
    }

    /// Returns the full member table.
    #[must_use]
    pub fn member_table(&self) -> &Arc<MemberTable> {
        &self.book
    }
}

/// One node's view of a current or removed cluster member.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MemberStatus {
    /// The member's record in the member table.
    pub record: MemberRecord,
    /// The number of cores, or `None` before the member's first handshake.
    pub cores: Option<u16>,
    /// Whether the member is connected. Always `true` for the node that reports the status.
    pub up: bool,
}

#[cfg(test)]
mod tests {
    use super::*;

    fn member(id: u64) -> MemberView {
        MemberView {
            id: NodeId(id),
            client_host: String::new(),
            client_port: 0,
            peer_host: String::new(),
            peer_port: 0,
            cores: None,
            protocol: None,
            up: false,
        }
    }

    fn view_of_three() -> ClusterView {
        let members: Vec<MemberView> = [1, 2, 3].map(member).into();
        ClusterView {
            cluster_id: String::new(),
            node: NodeId(1),
            core: CoreId(0),
            shards: 2,
            leaders: Vec::new(),
            replicas: Replicas::on_all(2, &members),
            members,
        }
    }

    #[test]
    fn new_entries_depend_on_the_floor_and_not_on_greetings() {
        for (committed, complete) in [(9, 9), (10, 9), (10, 10)] {
            let (mut greeted, mut restarted) = (view_of_three(), view_of_three());
            greeted.members.iter_mut().for_each(|member| member.protocol = Some(10));
            greeted.note_floor(Floor::new(committed, complete));
            assert!(greeted.all_support(complete) && !greeted.all_support(complete + 1));
            restarted.note_floor(Floor::new(committed, complete));
            assert!(restarted.all_support(complete));
            assert!(!restarted.all_support(complete + 1));
        }
    }

    #[test]
    fn a_node_that_joins_belongs_to_no_shard_by_that() {
        let mut view = view_of_three();
        view.take_members([1, 2, 3, 4].map(member).into());
        let holders = |view: &ClusterView, shard| {
            let nodes = view.members.iter().map(|member| member.id);
            nodes.filter(|node| view.may_hold(*node, ShardId(shard))).count()
        };
        assert_eq!((holders(&view, 0), holders(&view, 1), holders(&view, 2)), (3, 3, 0));
        view.replicas.note(ShardId(1), view.members.iter().map(|member| member.id).collect());
        assert_eq!((holders(&view, 0), holders(&view, 1)), (3, 4));
    }

    #[test]
    fn neighbours_with_the_same_members_share_them() {
        let nodes = |ids: &[u64]| ids.iter().copied().map(NodeId).collect::<NodeSet>();
        let mut replicas = Replicas::on_all(4, []);
        for shard in [0, 3, 1, 2, 9] {
            replicas.note(ShardId(shard), nodes(&[1, 2, 3]));
        }
        let shared = |a: usize, b: usize| Rc::ptr_eq(&replicas.0[a], &replicas.0[b]);
        assert!(shared(0, 1) && shared(1, 2), "{replicas:?}");
        replicas.note(ShardId(1), nodes(&[4]));
        assert_eq!(replicas.get(ShardId(1)), Some(&nodes(&[4])));
        assert_eq!(replicas.get(ShardId(2)), Some(&nodes(&[1, 2, 3])));
        assert_eq!(replicas.get(ShardId(9)), None, "there is no such shard");
    }
}
