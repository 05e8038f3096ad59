//! Follows the replicas of the shards that are not fixed, and tells which of them damage may hit.
//!
//! Faults spare a quorum of every such shard. But a shard can be founded on a damaged node, or be
//! moved there, because the nodes are unaware of the damage. If the shard then loses its quorum, it
//! is *excused* from all checks. If the catalog is excused, all shards are excused.

use std::collections::{BTreeMap, BTreeSet};

use coracle_base::{CoreId, LogIndex, NodeId, ShardId, Term};
use coracle_engine::core::CoreView;
use coracle_raft::membership::Configuration;
use coracle_raft::{Role, VotingStatus};

use crate::checks::decides;

#[derive(Default)]
pub(crate) struct Replicas {
    shards: BTreeMap<ShardId, Shard>,
    /// The nodes whose disks are damaged.
    damaged: BTreeSet<NodeId>,
}

#[derive(Default)]
struct Shard {
    held: BTreeMap<NodeId, Held>,
    commit: LogIndex,
    /// The newest configuration that is known to be committed.
    committed: Configuration,
    leaders: BTreeMap<Term, NodeId>,
    /// Whether a fault has cost a replica its data.
    is_harmed: bool,
    is_excused: bool,
}

struct Held {
    core: CoreId,
    is_member: bool,
    last: LogIndex,
    configuration: Configuration,
}

impl Shard {
    /// Returns the configurations that a leader has, or may have in future.
    fn possible(&self) -> impl Iterator<Item = &Configuration> {
        let current = self.held.values().filter(|it| it.is_member && it.last >= self.commit);
        current.map(|held| &held.configuration).chain([&self.committed])
    }

    fn has_quorum(&self, is_lost: impl Fn(NodeId) -> bool) -> bool {
        let counts = |node| !is_lost(node) && self.held.get(&node).is_some_and(|it| it.is_member);
        self.possible().all(|configuration| decides(configuration, counts))
    }

    fn review(&mut self, damaged: &BTreeSet<NodeId>) {
        let is_voter = |node: &NodeId| self.possible().any(|it| it.is_voter(*node));
        self.is_harmed |= damaged.iter().any(is_voter);
        self.is_excused |= self.is_harmed && !self.has_quorum(|node| damaged.contains(&node));
    }
}

impl Replicas {
    /// Records the replicas of a core. Returns a shard that has two leaders in one term.
    pub(super) fn observe(&mut self, core: &CoreView<'_>) -> Option<(ShardId, String)> {
        let (node, mut wrong) = (core.node, None);
        let replicas = || core.shards().filter(|replica| !replica.id().is_fixed());
        for (id, shard) in &mut self.shards {
            let is_here = shard.held.get(&node).is_some_and(|held| held.core == core.core);
            if is_here && !core.lost.contains_key(id) && replicas().all(|it| it.id() != *id) {
                shard.held.remove(&node);
                shard.review(&self.damaged);
            }
        }
        for replica in core.touched().filter(|replica| !replica.id().is_fixed()) {
            let (id, raft) = (replica.id(), replica.raft());
            let (shard, configuration) = (self.shards.entry(id).or_default(), raft.configuration());
            let is_member = raft.voting_status() == Some(VotingStatus::Member);
            if is_member && raft.commit() >= shard.commit {
                shard.commit = raft.commit();
                if raft.is_configuration_committed() {
                    shard.committed.clone_from(configuration);
                }
            }
            let (last, configuration) = (raft.last_index(), configuration.clone());
            shard.held.insert(node, Held { core: core.core, is_member, last, configuration });
            shard.is_harmed |= raft.is_damaged();
            shard.review(&self.damaged);
            if raft.role() == Role::Leader
                && let Some(other) =
                    shard.leaders.insert(raft.term(), node).filter(|it| *it != node)
            {
                let term = raft.term();
                wrong =
                    Some((id, format!("nodes {other} and {node} lead shard {id} in term {term}")));
            }
        }
        wrong
    }

    /// Returns true if every shard keeps a quorum without `node`.
    pub(crate) fn can_spare(&self, node: NodeId) -> bool {
        let is_lost = |other| other == node || self.damaged.contains(&other);
        let is_safe = |shard: &Shard| !shard.held.contains_key(&node) || shard.has_quorum(is_lost);
        self.shards.values().all(is_safe)
    }

    /// Records that the disk of `node` cannot be trusted until it is replaced.
    pub(crate) fn damage(&mut self, node: NodeId) {
        if self.damaged.insert(node) {
            self.shards.values_mut().for_each(|shard| shard.review(&self.damaged));
        }
    }

    pub(super) fn wipe(&mut self, node: NodeId) {
        self.damage(node);
        self.damaged.remove(&node);
        self.shards.values_mut().for_each(|shard| drop(shard.held.remove(&node)));
    }

    /// Returns true if damage has cost `shard` or the catalog its quorum. A catalog that has not
    /// begun needs all nodes.
    pub(crate) fn is_excused(&self, shard: ShardId) -> bool {
        let catalog = self.shards.get(&ShardId::CATALOG).filter(|it| !it.held.is_empty());
        let is_small = catalog.is_none_or(|catalog| catalog.committed.incoming().len() < 3);
        let has_shards = self.shards.len() > 1;
        let is_excused = |shard| self.shards.get(&shard).is_some_and(|shard| shard.is_excused);
        is_excused(ShardId::CATALOG)
            || is_excused(shard)
            || is_small && !has_shards && !self.damaged.is_empty()
    }

    /// Returns true if damage has cost any shard its quorum.
    pub(crate) fn has_excused(&self) -> bool {
        self.shards.values().any(|shard| shard.is_excused)
    }

    /// Returns the shards that undamaged nodes hold, each with its committed configuration and
    /// those nodes.
    pub(crate) fn held(&self) -> impl Iterator<Item = (ShardId, &Configuration, Vec<NodeId>)> {
        self.shards.iter().filter_map(|(id, shard)| {
            let nodes = shard.held.keys().copied().filter(|node| !self.damaged.contains(node));
            let nodes: Vec<NodeId> = nodes.collect();
            (!nodes.is_empty()).then_some((*id, &shard.committed, nodes))
        })
    }

    /// Returns the latest leader of `shard`, and its committed configuration.
    pub(crate) fn lead(&self, shard: ShardId) -> Option<(NodeId, Configuration)> {
        let shard = self.shards.get(&shard)?;
        Some((*shard.leaders.last_key_value()?.1, shard.committed.clone()))
    }

    /// Returns true if the replica of `shard` on `node` may vote.
    pub(crate) fn is_member(&self, node: NodeId, shard: ShardId) -> bool {
        self.shards.get(&shard).and_then(|it| it.held.get(&node)).is_some_and(|it| it.is_member)
    }
}
