//! Removes nodes from shards once they are removed from the cluster, in whatever order operators
//! act.
//!
//! The member table records the members of the cluster; a shard's log records the nodes that store
//! the shard. `add` and `remove` change both, one after the other, and may run concurrently in
//! several places:
//!
//! ```text
//! add     A1 the node is a member        A2 shards get it as a learner, perhaps as a voter
//! remove  R1 all shards let it go        R2 the node is removed from the cluster
//! ```
//!
//! | order | intermediate state | resolution |
//! |---|---|---|
//! | R1 R2 A1 A2, A1 A2 R1 R2 | none | |
//! | R1 A2 R2 | shards contain a removed node | their leaders remove it |
//! | R1 R2 A2 | a leader that has seen R2 refuses A2; any other adds the node | the leader removes the node when it sees R2 |
//! | A1 and R2 on two nodes at once | one record wins: the higher version, or the removal on a tie | all nodes keep the same record; if it is the removal, A2 is refused or undone |
//! | R2, A1 while leaders remove the node | a member lacks some replicas | leaders see the newer record and stop; `add` continues until all shards have the node |
//!
//! Every order ends in one of two states: the node is a member, reachable by all, with the replicas
//! that it was last assigned; or it is removed and stores nothing.
//!
//! # Removing a node from a shard
//! - Only the shard's leader does this, as an ordinary reconfiguration: one node at a time, and
//!   refused by Raft if the responsive voters would no longer be a majority. The member table only
//!   causes a removal to be *proposed*. It has no effect on votes, commits or reads.
//! - The record must be unchanged for [`DECOMMISSION_TIMEOUTS`] election timeouts, so a node that
//!   is added back immediately stays.
//! - Learners are removed first, and the leader last. Voters are removed only if a voter that is a
//!   cluster member remains, because the last voter holds the shard's only copy.
//! - A core changes at most [`DECOMMISSIONS_MAX`] shards per check.
//! - A node that is absent from the member table stays, because the table may be incomplete.
//!
//! Connections to a removed node stay open while any shard includes it, because its vote may be
//! needed to commit the removal. A process that starts in the meantime does not connect to it. If a
//! majority then needs its vote, add the node again and remove it once the shards have leaders.

use std::collections::BTreeMap;
use std::time::Duration;

use coracle_base::NodeId;
use coracle_base::env::Env;
use coracle_raft::Role;
use coracle_raft::membership::{Change, Configuration, Reconfiguration, Transition};
use futures_channel::oneshot;

use crate::core::config::CoreConfig;
use crate::core::replicas::ReplicaSet;
use crate::limits::{DECOMMISSION_TIMEOUTS, DECOMMISSIONS_MAX, SPREAD_SHARD_PAUSE};
use crate::transport::members::MemberTable;
use crate::transport::view::{ClusterView, MemberView};

/// One core's view of the nodes that were removed from the cluster.
#[derive(Debug, Default)]
pub(crate) struct Decommission {
    /// For each removed node, the version of its member record and when this core learned of it.
    removed: BTreeMap<NodeId, (u64, Duration)>,
    /// The earliest time of the next check of the shards.
    due: Duration,
}

impl Decommission {
    /// Creates the state from the member table of a core that starts at `now`.
    pub(crate) fn new(table: &MemberTable, now: Duration) -> Self {
        let mut new = Self::default();
        new.learn(table, now);
        new
    }

    /// Returns true if `node` was removed from the cluster.
    pub(crate) fn is_removed(&self, node: NodeId) -> bool {
        self.removed.contains_key(&node)
    }

    /// Updates the removed nodes from the member table. Unchanged records keep their timestamps.
    fn learn(&mut self, table: &MemberTable, now: Duration) {
        let before = std::mem::take(&mut self.removed);
        let removed = table.records().filter(|record| record.removed);
        self.removed = removed
            .map(|record| {
                let known = before.get(&record.id).filter(|known| known.0 == record.version);
                (record.id, known.copied().unwrap_or((record.version, now)))
            })
            .collect();
    }

    /// Returns true if `node` was removed at least `settled` ago.
    fn is_settled(&self, node: NodeId, now: Duration, settled: Duration) -> bool {
        self.removed.get(&node).is_some_and(|(_, since)| now >= since.saturating_add(settled))
    }

    /// Handles a new member table, whose current members are `members`. Returns the nodes to stay
    /// connected to: `members` and the removed nodes that a shard still includes.
    pub(crate) fn on_member_table<E: Env>(
        &mut self,
        table: &MemberTable,
        mut members: Vec<MemberView>,
        now: Duration,
        view: &ClusterView,
        replicas: &ReplicaSet<E>,
    ) -> Vec<MemberView> {
        self.learn(table, now);
        self.due = Duration::ZERO;
        let is_leaving = |known: &&MemberView| {
            let removed = self.removed.contains_key(&known.id);
            removed && known.id != view.node && shares_shard(view, replicas, known.id)
        };
        members.extend(view.members.iter().filter(is_leaving).cloned());
        members
    }

    /// Returns true if the shards are due for a check now, and schedules the next one.
    pub(crate) fn begin_check(
        &mut self,
        now: Duration,
        config: &CoreConfig,
        replicas: usize,
    ) -> bool {
        if self.removed.is_empty() || now < self.due {
            return false;
        }
        let pause = SPREAD_SHARD_PAUSE * config.shards.max(replicas as u32);
        self.due = now + pause.max(config.heartbeat_interval);
        true
    }

    /// Drops the removed nodes that no shard includes from `view`. Returns true if there were any.
    pub(crate) fn prune_view<E: Env>(
        &self,
        view: &mut ClusterView,
        replicas: &ReplicaSet<E>,
    ) -> bool {
        let removed = &self.removed;
        let stays = |member: &&MemberView| {
            let id = member.id;
            id == view.node || !removed.contains_key(&id) || shares_shard(view, replicas, id)
        };
        let members: Vec<MemberView> = view.members.iter().filter(stays).cloned().collect();
        let is_changed = members.len() < view.members.len();
        if is_changed {
            view.take_members(members);
        }
        is_changed
    }

    /// Removes decommissioned nodes from the shards led here.
    pub(crate) fn remove_from_shards<E: Env>(
        &mut self,
        now: Duration,
        config: &CoreConfig,
        replicas: &mut ReplicaSet<E>,
    ) {
        let settled = config.election_timeout * DECOMMISSION_TIMEOUTS;
        let mut changes = 0;
        for slot in 0..replicas.len() {
            let shard = &replicas[slot];
            if shard.halted().is_some() || shard.raft.role() != Role::Leader {
                continue;
            }
            let is_removed = |node| self.is_settled(node, now, settled);
            let out = candidates(shard.raft.configuration(), config.node, is_removed);
            changes +=
                usize::from(out.into_iter().any(|node| propose_removal(slot, node, replicas)));
            if changes >= DECOMMISSIONS_MAX {
                self.due = now + config.heartbeat_interval;
                return;
            }
        }
    }
}

/// Returns the nodes that leader `own` may remove from its shard, in order of preference. The first
/// that Raft accepts is removed.
fn candidates(
    configuration: &Configuration,
    own: NodeId,
    is_removed: impl Fn(NodeId) -> bool,
) -> Vec<NodeId> {
    if configuration.is_joint() {
        return Vec::new(); // one change at a time
    }
    let voters = configuration.incoming();
    let mut out: Vec<NodeId> =
        configuration.learners().iter().filter(|node| is_removed(*node)).collect();
    if !voters.iter().all(&is_removed) {
        out.extend(voters.iter().filter(|node| *node != own && is_removed(*node)));
        out.extend(voters.iter().filter(|node| *node == own && is_removed(*node)));
    }
    out
}

/// Returns the first node that would gain a replica or a vote from `change` but is not a cluster
/// member.
pub(crate) fn non_member(
    before: &Configuration,
    change: &Reconfiguration,
    is_member: impl Fn(NodeId) -> bool,
) -> Option<NodeId> {
    let Reconfiguration::Change { changes, .. } = change else { return None };
    let gains = |change: &Change| match *change {
        Change::AddVoter(node) => (!before.is_voter(node)).then_some(node),
        Change::AddLearner(node) => (!before.is_member(node)).then_some(node),
        Change::Remove(_) => None,
    };
    changes.iter().filter_map(gains).find(|node| *node != NodeId(0) && !is_member(*node))
}

/// Returns true if a shard that includes `view.node` also includes `node`, according to the cores'
/// latest reports. Created shards are not reported, so only those of this core count.
fn shares_shard<E: Env>(view: &ClusterView, replicas: &ReplicaSet<E>, node: NodeId) -> bool {
    let created = replicas.iter().filter(|replica| !replica.id.is_fixed());
    let mut created = created.map(|replica| replica.raft.configuration());
    view.replicas.distinct().any(|nodes| nodes.contains(node) && nodes.contains(view.node))
        || created.any(|members| members.is_member(node) && members.is_member(view.node))
}

/// Proposes removing `node` from a shard. Returns true unless the change was refused immediately.
fn propose_removal<E: Env>(slot: usize, node: NodeId, replicas: &mut ReplicaSet<E>) -> bool {
    let changes = vec![Change::Remove(node)];
    let change = Reconfiguration::Change { changes, transition: Transition::Auto };
    let (answer, mut outcome) = oneshot::channel();
    replicas.touch(slot);
    replicas[slot].reconfigure(change, answer);
    let shard = replicas[slot].id;
    match outcome.try_recv() {
        Ok(Some(Err(refused))) => {
            tracing::debug!(%shard, %node, "cannot remove a decommissioned node from the shard \
                    yet: {refused}");
            false
        }
        // An accepted change is answered only when it commits.
        _ => {
            tracing::info!(%shard, %node, "removing the node from the shard: it was removed \
                    from the cluster");
            true
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;
    use crate::transport::members::MemberRecord;

    const OWN: NodeId = NodeId(1);

    fn configuration(voters: &[u64], learners: &[u64]) -> Configuration {
        let voters = Configuration::of_voters(voters.iter().copied().map(NodeId)).unwrap();
        let learners: Vec<Change> =
            learners.iter().map(|node| Change::AddLearner(NodeId(*node))).collect();
        voters.simple(&learners).unwrap()
    }

    fn out(configuration: &Configuration, removed: &[u64]) -> Vec<u64> {
        let is_removed = |node: NodeId| removed.contains(&node.0);
        candidates(configuration, OWN, is_removed).into_iter().map(|node| node.0).collect()
    }

    #[test]
    fn removed_nodes_go_learners_first_and_the_leader_last() {
        let all = configuration(&[1, 2, 3], &[4, 5]);
        assert_eq!(out(&all, &[]), [0; 0]);
        assert_eq!(out(&all, &[9]), [0; 0], "it does not belong to the shard");
        assert_eq!(out(&all, &[1, 3, 5]), [5, 3, 1]);
    }

    #[test]
    fn the_last_voters_stay_until_a_member_votes() {
        let all = configuration(&[1, 2], &[3, 4]);
        assert_eq!(out(&all, &[1, 2, 4]), [4]);
        assert_eq!(out(&configuration(&[1], &[]), &[1]), [0; 0]);
        assert_eq!(out(&configuration(&[1, 3], &[]), &[1]), [1]);
    }

    #[test]
    fn nothing_is_changed_while_a_change_is_under_way() {
        let joint = configuration(&[1, 2, 3], &[]).enter_joint(&[Change::Remove(NodeId(2))], true);
        assert_eq!(out(&joint.unwrap(), &[3]), [0; 0]);
    }

    #[test]
    fn only_changes_that_add_a_non_member_are_refused() {
        let before = configuration(&[1, 2], &[3]);
        let member = |node: NodeId| node.0 <= 2 || node.0 == 4;
        let non_member = |changes: &[Change]| {
            let (changes, transition) = (changes.to_vec(), Transition::Auto);
            non_member(&before, &Reconfiguration::Change { changes, transition }, member)
        };
        let n = NodeId;
        assert_eq!(non_member(&[Change::AddLearner(n(4)), Change::AddVoter(n(2))]), None);
        assert_eq!(non_member(&[Change::AddLearner(n(4)), Change::AddLearner(n(5))]), Some(n(5)));
        assert_eq!(non_member(&[Change::AddVoter(n(3))]), Some(n(3)), "a vote for a removed node");
        assert_eq!(non_member(&[Change::AddLearner(n(3)), Change::Remove(n(9))]), None);
        assert_eq!(super::non_member(&before, &Reconfiguration::Leave, member), None);
    }

    #[test]
    fn a_record_has_to_stand_for_a_while_and_a_newer_one_begins_anew() {
        let mut table = MemberTable::default();
        let mut put = |removed| {
            let record = MemberRecord::new(NodeId(2), ("a", 1), ("a", 2));
            table.put(MemberRecord { removed, ..record }).unwrap();
            table.clone()
        };
        let s = Duration::from_secs;
        let mut known = Decommission::default();
        known.learn(&put(false), s(1));
        assert!(!known.is_settled(NodeId(2), s(9), s(2)));
        known.learn(&put(true), s(10));
        known.learn(&put(true), s(11)); // the same record
        assert!(!known.is_settled(NodeId(2), s(11), s(2)));
        assert!(known.is_settled(NodeId(2), s(12), s(2)));
        known.learn(&put(false), s(13));
        assert!(!known.is_settled(NodeId(2), s(20), s(2)));
        known.learn(&put(true), s(21));
        assert!(!known.is_settled(NodeId(2), s(22), s(2)));
    }
}
