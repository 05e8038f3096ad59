//! Plays the policy forward, to show operators what it would do.

use coracle_base::NodeId;
use coracle_raft::membership::NodeSet;

use super::{Rules, plan};
use crate::limits::BALANCER_MOVES_MAX;
use crate::placement::{Action, Cluster, Plan, Step};

/// The number of rounds that are played, each of which visits all shards.
const ROUNDS_MAX: usize = 32;

/// Returns up to `steps_max` steps that follow if all of them succeed and all copies finish at
/// once. The rest of the plan describes the cluster after those steps.
#[must_use]
pub fn forecast(cluster: &Cluster, rules: &Rules, steps_max: usize) -> Plan {
    let (mut cluster, mut steps) = (cluster.clone(), Vec::new());
    let rules = Rules { moves_max: BALANCER_MOVES_MAX, ..*rules };
    for _ in 0..ROUNDS_MAX {
        for shard in &mut cluster.shards {
            shard.is_changing = false;
            shard.caught_up = shard.voters.iter().chain(shard.learners.iter()).collect();
        }
        let next = plan(&cluster, &rules);
        if next.steps.is_empty() {
            return Plan { steps, ..next };
        }
        next.steps.iter().for_each(|step| apply(&mut cluster, step));
        steps.extend(next.steps);
        if steps.len() > steps_max {
            break;
        }
    }
    steps.truncate(steps_max);
    Plan { steps, ..Plan::default() }
}

/// Changes `cluster` as a successful step does.
pub(super) fn apply(cluster: &mut Cluster, step: &Step) {
    let Ok(at) = cluster.shards.binary_search_by_key(&step.shard, |shard| shard.id) else { return };
    let shard = &mut cluster.shards[at];
    let edit = |nodes: &mut NodeSet, added: Option<NodeId>, removed: Option<NodeId>| {
        *nodes = nodes.iter().filter(|node| Some(*node) != removed).chain(added).collect();
    };
    match step.action {
        Action::AddLearner(node) => edit(&mut shard.learners, Some(node), None),
        Action::Promote { learner, replaces } => {
            edit(&mut shard.learners, None, Some(learner));
            edit(&mut shard.voters, Some(learner), replaces);
        }
        Action::Remove(node) => {
            edit(&mut shard.learners, None, Some(node));
            edit(&mut shard.voters, None, Some(node));
        }
        Action::Transfer(node) => shard.leader = node,
    }
    if !shard.voters.contains(shard.leader) {
        shard.leader = shard.voters.iter().next().unwrap_or(shard.leader);
    }
}
