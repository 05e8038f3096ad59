//! Summarises a core's replicas for its metrics. Most replicas are in the same state, so the
//! summary stays small even with thousands of shards.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::NodeId;
use crate::client::metrics::{ReplicaGroup, ReplicaState};
use crate::core::leadership::hints::LeaderHints;
use crate::core::replicas::ReplicaSet;
use crate::core::storage::snapshots::Snapshots;
use crate::env::Env;
use crate::limits::STOP_REASONS_MAX;
use crate::raft::VotingStatus;
use crate::replica::Replica;

/// Groups the replicas by state, leader and members. Omits those whose shard is known not to
/// include `node`.
pub(crate) fn groups<E: Env>(
    node: NodeId,
    replicas: &ReplicaSet<E>,
    snapshots: &Snapshots<E>,
    hints: &LeaderHints,
    now: Duration,
) -> Vec<ReplicaGroup> {
    let running = replicas.iter().filter_map(|replica| {
        let (raft, configuration) = (&replica.raft, replica.raft.configuration());
        let reason = replica.out_of_service().or_else(|| snapshots.installer.refusal(replica.id));
        let votes =
            || replica.halted().is_none() && raft.voting_status() == Some(VotingStatus::Member);
        let state = match reason {
            Some(_) if replica.suspended().is_some() && votes() => ReplicaState::Suspended,
            Some(_) => ReplicaState::Stopped,
            None if raft.is_freed() || hints.is_excluded_from(replica.id) => return None,
            None if raft.voting_status() != Some(VotingStatus::Member) => ReplicaState::Recovering,
            None if !configuration.is_member(node) => return None,
            None if replica.is_caught_up(now) => ReplicaState::CaughtUp,
            None => ReplicaState::Behind,
        };
        let leader = raft.leader().filter(|_| reason.is_none());
        Some((replica.id, state, reason, leader, configuration))
    });
    let failed = replicas.failed.statuses.iter().map(|status| {
        let reason = status.halted.as_deref();
        (status.shard, ReplicaState::Stopped, reason, None, &status.configuration)
    });
    let (mut groups, mut reasons) = (BTreeMap::<_, Vec<_>>::new(), 0..STOP_REASONS_MAX);
    for (shard, state, reason, leader, configuration) in running.chain(failed) {
        let reason = reason.filter(|_| reasons.next().is_some());
        let sets = [configuration.incoming(), configuration.outgoing(), configuration.learners()];
        let key = (state, reason, leader, sets);
        groups.entry(key).or_default().push(shard);
    }
    let groups = groups.into_iter().map(|((state, reason, leader, sets), shards)| {
        let ([voters, outgoing, learners], reason) =
            (sets.map(Clone::clone), reason.map(str::to_owned));
        ReplicaGroup { shards, state, reason, leader, voters, outgoing, learners }
    });
    groups.collect()
}

/// Returns how many committed entries each follower lacks, in all shards that `replicas` lead.
pub(crate) fn follower_lag(replicas: &[Replica]) -> BTreeMap<NodeId, u64> {
    let mut lag = BTreeMap::<_, u64>::new();
    for raft in replicas.iter().filter(|it| it.halted().is_none()).map(|it| &it.raft) {
        for follower in raft.followers() {
            let sum = lag.entry(follower.id).or_default();
            *sum = sum.saturating_add(raft.commit().0.saturating_sub(follower.matched.0));
        }
    }
    lag
}
