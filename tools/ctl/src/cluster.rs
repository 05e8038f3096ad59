//! A point-in-time view of the cluster, assembled from all nodes that respond.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use coracle::admin::protocol::{FollowerState, MemberInfo, NodeStatus, ReplicaInfo, Role};
use coracle::{NodeId, ShardId};

/// The state reported by a node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Heard {
    /// The node's status.
    pub status: NodeStatus,
    /// The node's replicas.
    pub replicas: Vec<ReplicaInfo>,
    /// Current and former members, according to this node.
    pub members: Vec<MemberInfo>,
}

/// A member of the cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Node {
    /// The node's addresses, according to the first node contacted.
    pub member: MemberInfo,
    /// The state that the node reported, or the reason it did not respond.
    pub heard: Result<Heard, String>,
}

impl Node {
    /// Returns the node's `priority` setting.
    fn priority(&self) -> Option<i64> {
        self.heard.as_ref().ok()?.status.settings.get("priority")?.parse().ok()
    }
}

/// A member of a shard, as seen by the leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Follower {
    /// Index up to which the follower has acknowledged the log.
    pub matched: u64,
    /// Replication state.
    pub state: FollowerState,
}

/// A shard.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Shard {
    /// Shard id.
    pub id: ShardId,
    /// The node that reports itself as leader.
    pub leader: Option<NodeId>,
    /// The leader according to other replicas, if no node reports itself as leader.
    pub hearsay: Option<NodeId>,
    /// Term of the replica that this view is taken from: the leader, or else the most up-to-date
    /// replica.
    pub term: u64,
    /// Last entry known to be committed.
    pub commit: u64,
    /// Last entry applied by the leader, or by the most up-to-date replica if there is no leader.
    pub applied: u64,
    /// Voters; in a joint configuration, the incoming voters.
    pub voters: BTreeSet<NodeId>,
    /// Outgoing voters of a joint configuration.
    pub outgoing: BTreeSet<NodeId>,
    /// Learners, which receive the log but do not vote.
    pub learners: BTreeSet<NodeId>,
    /// Voters that become learners when the shard leaves the joint configuration.
    pub learners_next: BTreeSet<NodeId>,
    /// Whether the leader leaves the joint configuration automatically.
    pub auto_leave: bool,
    /// Whether this configuration is committed.
    pub settled: bool,
    /// The other members, as seen by the leader.
    pub followers: BTreeMap<NodeId, Follower>,
    /// Halted or suspended replicas, each with the reason.
    pub halted: BTreeMap<NodeId, String>,
}

impl Shard {
    /// Returns whether the shard is in a joint configuration, which requires two majorities.
    #[must_use]
    pub fn is_joint(&self) -> bool {
        !self.outgoing.is_empty()
    }

    /// Returns whether `node` has any role in the shard.
    #[must_use]
    pub fn has(&self, node: NodeId) -> bool {
        let sets = [&self.voters, &self.outgoing, &self.learners, &self.learners_next];
        sets.into_iter().any(|set| set.contains(&node))
    }

    /// Counts `node` as replicating if its `replica` follows the leader and lacks nothing. After a
    /// reconnect, a leader keeps probing a follower for as long as there is nothing to send.
    fn confirm(&mut self, node: NodeId, replica: &ReplicaInfo) {
        let follows = replica.leader.map(NodeId) == self.leader && replica.halted.is_none();
        if let Some(follower) = self.followers.get_mut(&node)
            && follower.state == FollowerState::Probing
            && follows
            && follower.matched.min(replica.last) >= self.commit
        {
            follower.state = FollowerState::Replicating;
        }
    }

    /// Returns the number of committed entries that `node` lacks, according to the leader.
    #[must_use]
    pub fn lag(&self, node: NodeId) -> Option<u64> {
        let follower = self.followers.get(&node)?;
        Some(self.commit.saturating_sub(follower.matched))
    }
}

/// The cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Cluster {
    /// Cluster name.
    pub name: String,
    /// Number of fixed shards, including any that no node reported.
    pub shard_count: u32,
    /// Minimum time without a leader before an election starts.
    pub election_timeout: Duration,
    /// The first node contacted.
    pub contact: NodeId,
    /// Cluster members.
    pub nodes: BTreeMap<NodeId, Node>,
    /// The shards that at least one node reported.
    pub shards: BTreeMap<ShardId, Shard>,
}

impl Cluster {
    /// Combines the reports of `contact` and the other nodes.
    #[must_use]
    pub fn new(contact: &NodeStatus, nodes: BTreeMap<NodeId, Node>) -> Self {
        let mut shards: BTreeMap<ShardId, Shard> = BTreeMap::new();
        let mut best: BTreeMap<ShardId, (bool, u64, u64)> = BTreeMap::new();
        let mut halted: BTreeMap<ShardId, BTreeMap<NodeId, String>> = BTreeMap::new();
        for (id, node) in &nodes {
            for replica in node.heard.iter().flat_map(|heard| &heard.replicas) {
                let shard = ShardId(replica.shard);
                if let Some(reason) = &replica.halted {
                    halted.entry(shard).or_default().insert(*id, reason.clone());
                }
                let leads = replica.role == Role::Leader && replica.halted.is_none();
                // If two replicas claim leadership, the one with the lower term is stale.
                let rank = (leads, replica.term, replica.commit);
                if best.get(&shard).is_none_or(|known| *known < rank) {
                    best.insert(shard, rank);
                    shards.insert(shard, shard_of(*id, leads, replica));
                }
            }
        }
        for (id, node) in &nodes {
            for replica in node.heard.iter().flat_map(|heard| &heard.replicas) {
                shards
                    .entry(ShardId(replica.shard))
                    .and_modify(|shard| shard.confirm(*id, replica));
            }
        }
        for (shard, reasons) in halted {
            if let Some(shard) = shards.get_mut(&shard) {
                shard.halted = reasons;
            }
        }
        Self {
            name: contact.cluster.clone(),
            shard_count: contact.shards,
            election_timeout: Duration::from_millis(contact.election_timeout_ms),
            contact: NodeId(contact.node),
            nodes,
            shards,
        }
    }

    /// Returns the ids of all fixed shards, and of the others that some node has reported.
    pub fn shard_ids(&self) -> impl Iterator<Item = ShardId> + use<> {
        let created: Vec<_> = self.shards.range(ShardId::CATALOG..).map(|(id, _)| *id).collect();
        (0..self.shard_count).map(ShardId).chain(created)
    }

    /// Returns the cluster UUID, if any node reports one. All responding nodes have the same UUID.
    #[must_use]
    pub fn uuid(&self) -> Option<&str> {
        let heard = self.nodes.values().filter_map(|node| node.heard.as_ref().ok());
        heard.filter_map(|heard| heard.status.cluster_uuid.as_deref()).next()
    }

    /// Returns a shard leader that would reject `node` because its member table does not list
    /// `node` yet.
    #[must_use]
    pub fn unaware_leader(&self, node: NodeId) -> Option<NodeId> {
        let knows = |heard: &Heard| heard.members.iter().any(|m| m.id == node.0 && !m.removed);
        let leaders = self.shards.values().filter_map(|shard| shard.leader);
        let leaders: BTreeSet<NodeId> = leaders.collect();
        leaders.into_iter().find(|leader| {
            let heard = self.nodes.get(leader).and_then(|node| node.heard.as_ref().ok());
            heard.is_some_and(|heard| !knows(heard))
        })
    }

    /// Returns the reason why `node` did not respond, or `None` if it did.
    #[must_use]
    pub fn silence(&self, node: NodeId) -> Option<&str> {
        self.nodes.get(&node)?.heard.as_ref().err().map(String::as_str)
    }

    /// Returns the reason why `node` would decline leadership, if its status shows one.
    #[must_use]
    pub fn unwillingness(&self, node: NodeId) -> Option<&'static str> {
        let status = &self.nodes.get(&node)?.heard.as_ref().ok()?.status;
        match (status.drained, status.stalled) {
            (true, _) => Some("it was drained and cannot lead until it restarts or is undrained"),
            (_, true) => Some("its disk is not responding"),
            _ => None,
        }
    }

    /// Returns the nodes eligible to lead `shard`: the highest-priority voters among those that
    /// keep up with the log and would not decline. This includes the current leader if it
    /// qualifies.
    #[must_use]
    pub fn candidates(&self, shard: &Shard) -> BTreeSet<NodeId> {
        let keeps_pace = |id: &NodeId| {
            let follower = shard.followers.get(id);
            follower.is_some_and(|follower| follower.state == FollowerState::Replicating)
        };
        let willing: Vec<(NodeId, i64)> = shard
            .voters
            .iter()
            .filter(|id| shard.leader == Some(**id) || keeps_pace(id))
            .filter(|id| !shard.halted.contains_key(id))
            .filter_map(|id| self.nodes.get(id).map(|node| (*id, node)))
            .filter(|(id, node)| node.heard.is_ok() && self.unwillingness(*id).is_none())
            .map(|(id, node)| (id, node.priority().unwrap_or(0)))
            .collect();
        let highest = willing.iter().map(|(_, priority)| *priority).max();
        let best = willing.into_iter().filter(|(_, priority)| Some(*priority) == highest);
        best.map(|(id, _)| id).collect()
    }
}

fn ids(nodes: &[u64]) -> BTreeSet<NodeId> {
    nodes.iter().copied().map(NodeId).collect()
}

fn shard_of(node: NodeId, leads: bool, replica: &ReplicaInfo) -> Shard {
    let follower = |f: &coracle::admin::protocol::FollowerInfo| {
        (NodeId(f.node), Follower { matched: f.matched, state: f.state })
    };
    Shard {
        id: ShardId(replica.shard),
        leader: leads.then_some(node),
        hearsay: replica.leader.map(NodeId).filter(|_| !leads),
        term: replica.term,
        commit: replica.commit,
        applied: replica.applied,
        voters: ids(&replica.voters),
        outgoing: ids(&replica.outgoing),
        learners: ids(&replica.learners),
        learners_next: ids(&replica.learners_next),
        auto_leave: replica.auto_leave,
        settled: replica.settled,
        followers: replica.followers.iter().map(follower).collect(),
        halted: BTreeMap::new(),
    }
}

/// Returns the status of an idle node, which tests adapt to their needs.
#[cfg(test)]
pub(crate) fn blank_status() -> NodeStatus {
    NodeStatus {
        cluster_uuid: None,
        waits_for: None,
        cluster: "test".to_owned(),
        node: 1,
        version: String::new(),
        shards: 1,
        election_timeout_ms: 500,
        drained: false,
        stalled: false,
        settings: BTreeMap::new(),
        cores: Vec::new(),
    }
}
