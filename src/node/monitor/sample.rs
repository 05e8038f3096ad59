//! A point-in-time view of a node, from the cores that respond in time.

use std::time::{Duration, Instant};

use coracle_base::{NodeId, ShardId};
use coracle_engine::core::{
    Consistency, CoreMetrics, Histogram, MemberStatus, ReplicaState, ShardMetrics,
};
use coracle_engine::placement::Activity;
use coracle_engine::transport::members::Waiting;
use coracle_io::wait::wait_until;
use futures_util::FutureExt as _;

use crate::catalog::messages::{Query, Reply, decode, encode};
use crate::limits::MONITOR_ANSWER_TIMEOUT;
use crate::node::NodeHandle;

#[derive(Clone)]
pub(super) struct Sample {
    pub(super) taken: Instant,
    pub(super) node: NodeId,
    /// Metrics by core index, or `None` for a core that did not respond.
    pub(super) answers: Vec<Option<CoreMetrics>>,
    /// The shards that are still being created or restored, if this node leads the catalog.
    pub(super) unfinished: Vec<u32>,
    pub(super) members: Vec<MemberStatus>,
    pub(super) is_removed: bool,
    pub(super) waiting: Option<Waiting>,
}

impl Sample {
    /// Returns what the balancer is doing.
    pub(super) fn balancer(&self) -> Activity {
        self.cores().find_map(|core| core.balancer).unwrap_or_default()
    }

    pub(super) fn take(node: &NodeHandle, with_sizes: bool) -> Self {
        Self::take_within(node, with_sizes, MONITOR_ANSWER_TIMEOUT)
    }

    pub(super) fn take_within(node: &NodeHandle, with_sizes: bool, timeout: Duration) -> Self {
        let taken = Instant::now();
        let deadline = taken + timeout;
        let cores: Vec<_> =
            node.cores().iter().map(|core| ask(core.metrics(with_sizes), deadline)).collect();
        let (members, waiting) = (ask(node.members(), deadline), ask(node.waits_for(), deadline));
        let answers = Vec::from_iter(cores.into_iter().map(|answer| answer().flatten()));
        let unfinished = unfinished(node, &answers, deadline).unwrap_or_default();
        let (removed, members): (Vec<_>, Vec<_>) =
            members().into_iter().flatten().partition(|member| member.record.removed);
        Self {
            taken,
            node: node.id(),
            answers,
            unfinished,
            members,
            is_removed: removed.iter().any(|member| member.record.id == node.id()),
            waiting: waiting().flatten(),
        }
    }

    pub(super) fn cores(&self) -> impl Iterator<Item = &CoreMetrics> + Clone {
        self.answers.iter().flatten()
    }

    pub(super) fn shards(&self) -> impl Iterator<Item = &ShardMetrics> + Clone {
        self.cores().flat_map(|core| &core.shards)
    }
}

fn unfinished(
    node: &NodeHandle,
    cores: &[Option<CoreMetrics>],
    deadline: Instant,
) -> Option<Vec<u32>> {
    let mut shards = cores.iter().flatten().flat_map(|core| &core.shards);
    shards.find(|it| it.shard == ShardId::CATALOG && it.leader == Some(node.id()))?;
    // Such a shard matters only while it has no leader, or no replica here.
    cores.iter().flatten().find(|core| {
        !core.absent_shards.is_empty() || core.replica_groups.iter().any(|it| it.leader.is_none())
    })?;
    let query = node.query(ShardId::CATALOG, encode(&Query::Unfinished), Consistency::Stale);
    let Reply::Shards(records) = decode(&wait_until(deadline, query)?.ok()?)? else { return None };
    Some(records.iter().map(|record| record.id).collect())
}

/// Starts a query and returns a closure that waits for its result. The caller starts all queries
/// before it waits, so that one unresponsive core does not use up the time of the others.
fn ask<T>(question: impl Future<Output = T>, deadline: Instant) -> impl FnOnce() -> Option<T> {
    let mut question = Box::pin(question);
    let ready = question.as_mut().now_or_never();
    move || ready.or_else(|| wait_until(deadline, question))
}

/// Returns the number of replicas on `core` whose leader is `leader`.
pub(super) fn led_by(core: &CoreMetrics, leader: Option<NodeId>) -> u64 {
    core.shards.iter().filter(|shard| shard.leader == leader).count() as u64
}

/// Returns the number of replicas on `core` that have a leader but have not caught up with it.
pub(super) fn behind(core: &CoreMetrics) -> u64 {
    core.shards.iter().filter(|shard| shard.leader.is_some() && !shard.is_caught_up).count() as u64
}

/// Returns the number of replicas on `core` that are suspended.
pub(super) fn suspended(core: &CoreMetrics) -> u64 {
    let groups = core.replica_groups.iter().filter(|it| it.state == ReplicaState::Suspended);
    groups.map(|group| group.shards.len() as u64).sum()
}

/// A metric's name, help text and accessor.
pub(super) type Reading<T> = (&'static str, &'static str, fn(&CoreMetrics) -> T);

pub(super) const LATENCIES: [Reading<Histogram>; 6] = [
    ("request", "Time from taking a client's write or read until its reply is ready.", |core| {
        core.request
    }),
    ("commit", "Time from appending a proposal until the leader has applied it.", |core| {
        core.commit
    }),
    ("query", "Time from the arrival of a query until its answer.", |core| core.query),
    ("flush", "Time from appending to the log until the write is durable.", |core| core.flush),
    (
        "apply",
        "Time to apply the committed entries of one event loop iteration, or of one job on disk.",
        |core| core.apply,
    ),
    ("turn", "Time for which the event loop ran without a pause.", |core| core.turn),
];
