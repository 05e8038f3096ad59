//! Plans the next step toward a shard's goal, and the transfers that balance leaders. These are
//! pure functions of the reported cluster state, so all cases can be tested without a cluster.
//!
//! # Reaching a goal
//! For each shard, the first matching row applies:
//!
//! | the shard | next |
//! |---|---|
//! | matches the goal, and its configuration is committed | nothing |
//! | has no responding leader | wait |
//! | is in a joint configuration that the leader does not leave automatically | leave it |
//! | is joint, or has an uncommitted change | wait |
//! | lacks a node that should be a voter or learner | add it as a learner |
//! | has a learner that should vote but is lagging or suspended | wait |
//! | would be left without voters | fail |
//! | would be left with only stopped or suspended voters | wait |
//! | is led by a node that should stop voting, and another voter remains | transfer leadership |
//! | otherwise | apply all voter changes at once, as one joint change if there are several |
//!
//! As a result, a node votes only after it has caught up, and no node is removed before its
//! replacement is ready. A departing leader transfers leadership first, so clients see a redirect
//! rather than an election. If no other current voter remains, the leader keeps leading until the
//! change is committed and then transfers leadership automatically.

use std::collections::{BTreeMap, BTreeSet};

use coracle::admin::protocol::{FollowerState, MemberChange};
use coracle::{NodeId, ShardId};

use super::cluster::{Cluster, Shard};
use super::show::{printable, thousands};

/// Maximum number of committed entries that a learner may lack when it is promoted. The leader
/// enforces the same limit.
const BEHIND_MAX: u64 = coracle_raft::limits::PROMOTION_ENTRIES_BEHIND_MAX;

/// The desired role of a node in a shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Want {
    /// A voter.
    Voter,
    /// A learner. An existing voter is demoted.
    Learner,
    /// A voter or a learner. An existing voter is not demoted.
    Member,
    /// Not a member of the shard.
    Gone,
}

/// The desired roles in one shard. Nodes that are not listed keep their roles.
pub type Goal = BTreeMap<NodeId, Want>;

/// One operation on the leader of a shard.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    /// Applies these changes atomically. An empty list leaves the joint configuration.
    Reconfigure(Vec<MemberChange>),
    /// Transfers leadership to this node.
    Transfer(NodeId),
}

/// The next action for a shard.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Next {
    /// The shard has reached its goal.
    Done,
    /// A step to execute on the given leader.
    Do(NodeId, Step),
    /// No step is possible yet, for the given reason.
    Wait(String),
    /// The goal is unreachable.
    Never(String),
}

/// Returns the next action that moves `shard` toward `goal`.
#[must_use]
pub fn next(shard: &Shard, goal: &Goal) -> Next {
    let is_met = |(node, want): (&NodeId, &Want)| match want {
        Want::Voter => shard.voters.contains(node),
        Want::Learner => shard.learners.contains(node),
        Want::Member => shard.voters.contains(node) || shard.learners.contains(node),
        Want::Gone => !shard.has(*node),
    };
    let Some(leader) = shard.leader else { return Next::Wait(leaderless(shard)) };
    if shard.is_joint() && shard.settled && !shard.auto_leave {
        return Next::Do(leader, Step::Reconfigure(Vec::new()));
    }
    if shard.is_joint() || !shard.settled {
        return Next::Wait("a membership change is not committed yet".to_owned());
    }
    if goal.iter().all(is_met) {
        return Next::Done;
    }
    let newcomers: Vec<MemberChange> = goal
        .iter()
        .filter(|(node, want)| **want != Want::Gone && !shard.has(**node))
        .map(|(node, _)| MemberChange::AddLearner(node.0))
        .collect();
    if !newcomers.is_empty() {
        return Next::Do(leader, Step::Reconfigure(newcomers));
    }
    change_voters(shard, goal, leader)
}

/// Plans promotions, demotions and removals, once all desired nodes are members of the shard.
fn change_voters(shard: &Shard, goal: &Goal, leader: NodeId) -> Next {
    let mut changes = Vec::new();
    let mut after = shard.voters.clone();
    for (&node, want) in goal {
        let votes = shard.voters.contains(&node);
        match want {
            Want::Voter if !votes => {
                if let Some(lack) = lack(shard, node) {
                    return Next::Wait(lack);
                }
                after.insert(node);
                changes.push(MemberChange::AddVoter(node.0));
            }
            Want::Learner if votes => {
                after.remove(&node);
                changes.push(MemberChange::AddLearner(node.0));
            }
            Want::Gone if shard.has(node) => {
                after.remove(&node);
                changes.push(MemberChange::Remove(node.0));
            }
            Want::Voter | Want::Learner | Want::Member | Want::Gone => {}
        }
    }
    if after.is_empty() {
        return Next::Never("no voter would be left; promote another node first".to_owned());
    }
    if after.iter().all(|node| shard.halted.contains_key(node)) {
        return Next::Wait("only stopped or suspended voters would be left".to_owned());
    }
    if !after.contains(&leader) {
        let stays = shard.voters.intersection(&after).filter(|it| !shard.halted.contains_key(it));
        let ready = |node: &&NodeId| {
            let follower = shard.followers.get(node);
            follower.is_some_and(|follower| follower.state == FollowerState::Replicating)
        };
        let nearest = stays.filter(ready).max_by_key(|node| shard.followers[node].matched);
        if let Some(heir) = nearest {
            return Next::Do(leader, Step::Transfer(*heir));
        }
    }
    Next::Do(leader, Step::Reconfigure(changes))
}

/// Describes why a shard has no leader to send changes to.
fn leaderless(shard: &Shard) -> String {
    match shard.hearsay {
        Some(node) if shard.halted.contains_key(&node) => {
            format!("its leader, node {node}, is stopped or suspended; see coraclectl health")
        }
        Some(node) => format!("node {node} is reported as its leader, but does not respond"),
        None => "it has no leader".to_owned(),
    }
}

/// Returns the reason why a learner cannot be promoted yet, if any.
fn lack(shard: &Shard, node: NodeId) -> Option<String> {
    if let Some(reason) = shard.halted.get(&node) {
        return Some(format!("node {node} applies no entries: {}", printable(reason)));
    }
    let Some(follower) = shard.followers.get(&node) else {
        return Some(format!("its leader has not heard of node {node} yet"));
    };
    let behind = shard.lag(node).unwrap_or(0);
    match follower.state {
        FollowerState::Returning => Some(format!(
            "node {node} is still recovering; check that it is running and that the other nodes \
             can reach it"
        )),
        FollowerState::Snapshot => Some(format!("node {node} is receiving a snapshot")),
        FollowerState::Probing => Some(format!(
            "the progress of node {node} is unknown; check that it is running and that the other \
             nodes can reach it"
        )),
        FollowerState::Replicating if behind > BEHIND_MAX => {
            Some(format!("node {node} lacks {} entries", thousands(behind)))
        }
        FollowerState::Replicating => None,
    }
}

/// Returns transfers that balance leadership among the eligible nodes, to within one shard if shard
/// placement allows. Shards without a responding leader or in a joint configuration are not moved.
#[must_use]
pub fn spread(cluster: &Cluster) -> Vec<(ShardId, NodeId, NodeId)> {
    let movable: Vec<(&Shard, BTreeSet<NodeId>)> = cluster
        .shards
        .values()
        .filter(|shard| shard.leader.is_some() && !shard.is_joint())
        .map(|shard| (shard, cluster.candidates(shard)))
        .collect();
    let mut leaders: BTreeMap<ShardId, NodeId> =
        cluster.shards.values().filter_map(|shard| Some((shard.id, shard.leader?))).collect();
    let mut led: BTreeMap<NodeId, usize> = BTreeMap::new();
    leaders.values().for_each(|leader| *led.entry(*leader).or_default() += 1);
    let count = |led: &BTreeMap<NodeId, usize>, node| led.get(&node).copied().unwrap_or(0);
    // The loop terminates because each move reduces the difference between the leader counts of two
    // nodes without reversing it.
    loop {
        let mut moved = false;
        for (shard, candidates) in &movable {
            let from = leaders[&shard.id];
            let Some(to) = candidates.iter().copied().min_by_key(|node| count(&led, *node)) else {
                continue;
            };
            if count(&led, from) >= count(&led, to) + 2 {
                *led.entry(from).or_default() -= 1;
                *led.entry(to).or_default() += 1;
                leaders.insert(shard.id, to);
                moved = true;
            }
        }
        if !moved {
            break;
        }
    }
    let original = |shard: &ShardId| cluster.shards[shard].leader;
    leaders
        .into_iter()
        .filter_map(|(shard, to)| Some((shard, original(&shard)?, to)))
        .filter(|(_, from, to)| from != to)
        .collect()
}

#[cfg(test)]
mod tests;
