//! [`ReplicaMetrics`]: adds a core's replicas to its metrics, in steps.
//!
//! Most replicas are in the same state, so their groups stay few even with thousands of shards.

use std::collections::BTreeMap;
use std::mem::discriminant;
use std::time::Duration;

use coracle_base::env::Env;
use coracle_base::{NodeId, ShardId};
use coracle_raft::VotingStatus;
use coracle_raft::membership::Configuration;
use coracle_shard::machine::run::Pace;

use super::status::Inspector;
use crate::core::leadership::hints::LeaderHints;
use crate::core::lifecycle::created::LifecycleState;
use crate::core::replicas::ReplicaSet;
use crate::intake::metrics::{CoreMetrics, MachineIssue, ReplicaGroup, ReplicaState, ShardMetrics};
use crate::limits::{MACHINE_ISSUES_MAX, STOP_REASONS_MAX, TIMERS_LATE_AFTER, TOP_SHARDS_MAX};
use crate::replica::Replica;

/// The common properties of the replicas of a group, besides their members.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Likeness {
    state: ReplicaState,
    reason: Option<String>,
    leader: Option<NodeId>,
    is_full: bool,
    is_on_disk: bool,
}

pub(crate) struct ReplicaMetrics {
    metrics: CoreMetrics,
    with_sizes: bool,
    /// The replicas that are left. Their slots may change between two steps.
    rest: std::vec::IntoIter<ShardId>,
    /// By a hash of the members, which saves copying them for each replica.
    groups: BTreeMap<(Likeness, u64), Vec<ReplicaGroup>>,
    reasons: usize,
    /// One list for each variant, so that a frequent issue does not crowd out the others.
    issues: Vec<Vec<MachineIssue>>,
    /// For each of the [`RANKINGS`], the highest first.
    top: [Vec<(ShardMetrics, String)>; 3],
}

const RANKINGS: [fn(&ShardMetrics) -> u64; 3] =
    [|it| it.calls_per_minute, |it| it.busy_per_minute.as_nanos() as u64, |it| it.state_bytes];

impl ReplicaMetrics {
    pub(crate) fn new(metrics: CoreMetrics, replicas: &[Replica], with_sizes: bool) -> Self {
        let rest = Vec::from_iter(replicas.iter().map(|it| it.id)).into_iter();
        let (groups, reasons, issues, top) = Default::default();
        Self { metrics, with_sizes, rest, groups, reasons, issues, top }
    }

    /// Adds replicas while `pace` allows it. Returns true if some are left.
    pub(crate) fn step<E: Env>(
        &mut self,
        core: &Inspector<'_, E>,
        (hints, lifecycle): (&LeaderHints, &LifecycleState),
        now: Duration,
        mut pace: Pace<'_>,
    ) -> bool {
        for _ in 0..core.config.limits.events_per_turn_max {
            let Some(shard) = pace.admit().then(|| self.rest.next()).flatten() else { break };
            let Some(slot) = core.replicas.slot_of(shard) else { continue };
            let replica = &core.replicas[slot];
            let is_member = replica.raft.configuration().is_member(core.config.node);
            let is_excluded = hints.is_excluded_from(shard);
            let reason =
                replica.out_of_service().or_else(|| core.snapshots.installer.refusal(shard));
            if let Some(state) = state_of(replica, reason, (is_member, is_excluded), now) {
                let leader = replica.raft.leader().filter(|_| reason.is_none());
                let (reason, is_full) = (self.quote(reason), replica.raft.is_full());
                let likeness = Likeness {
                    state,
                    reason,
                    leader,
                    is_full,
                    is_on_disk: replica.durable.is_some(),
                };
                self.add_to_group(shard, likeness, replica.raft.configuration());
            }
            self.add_issues(core, replica, now);
            if replica.halted().is_none() {
                self.add_follower_lag(replica);
                if is_member && !is_excluded {
                    self.add_running(core, replica, lifecycle.shards.kind_of(shard), now);
                }
            }
        }
        self.rest.len() > 0
    }

    pub(crate) fn finish<E: Env>(mut self, replicas: &ReplicaSet<E>) -> CoreMetrics {
        for status in &replicas.failed.statuses {
            let (state, reason) = (ReplicaState::Stopped, self.quote(status.halted.as_deref()));
            let likeness =
                Likeness { state, reason, leader: None, is_full: false, is_on_disk: false };
            self.add_to_group(status.shard, likeness, &status.configuration);
        }
        self.metrics.replica_groups.extend(self.groups.into_values().flatten());
        self.metrics.machine_issues.extend(self.issues.into_iter().flatten());
        self.metrics.top_shards = self.top.concat();
        self.metrics
    }

    fn quote(&mut self, reason: Option<&str>) -> Option<String> {
        self.reasons += usize::from(reason.is_some());
        reason.filter(|_| self.reasons <= STOP_REASONS_MAX).map(str::to_owned)
    }

    fn add_to_group(&mut self, shard: ShardId, likeness: Likeness, members: &Configuration) {
        let sets @ [voters, outgoing, learners] =
            [members.incoming(), members.outgoing(), members.learners()];
        let nodes = sets.iter().flat_map(|set| set.iter());
        let hash = nodes.fold(0, |hash: u64, node| hash.rotate_left(8) ^ node.0);
        let groups = self.groups.entry((likeness.clone(), hash)).or_default();
        match groups.iter_mut().find(|it| [&it.voters, &it.outgoing, &it.learners] == sets) {
            Some(group) => group.shards.push(shard),
            None => groups.push(ReplicaGroup {
                shards: vec![shard],
                state: likeness.state,
                reason: likeness.reason,
                leader: likeness.leader,
                is_full: likeness.is_full,
                is_on_disk: likeness.is_on_disk,
                voters: voters.clone(),
                outgoing: outgoing.clone(),
                learners: learners.clone(),
            }),
        }
    }

    fn add_issues<E: Env>(&mut self, core: &Inspector<'_, E>, replica: &Replica, now: Duration) {
        let shard = replica.id;
        if let Some(reason) = core.commands.errands.trouble(shard) {
            self.add_issue(MachineIssue::MessagesStuck { shard, reason });
        }
        if let Some(skips) = replica.machine().skips() {
            let (count, first, last, reason) = (skips.count, skips.first, skips.last, skips.reason);
            self.add_issue(MachineIssue::Skipped { shard, count, first, last, reason });
        }
        if replica.has_state() && replica.has_commands_in_log() {
            self.add_issue(MachineIssue::CommandsInLog { shard });
        }
        if let Some((machine, bytes)) = replica.machine().large_fields() {
            self.add_issue(MachineIssue::LargeFields { shard, machine, bytes });
        }
        if replica.refuses_for_feed() {
            self.add_issue(MachineIssue::FeedFull { shard });
        }
        if let Some(reader) = replica.holding_reader() {
            let bytes = replica.usage().feed_bytes;
            self.add_issue(MachineIssue::ReaderBehind { shard, reader, bytes });
        }
        if let Some(reason) = core.commands.calls.refusals.borrow().problem(shard, now) {
            self.add_issue(MachineIssue::WritesRefused { shard, reason: reason.to_owned() });
        }
        let delay = replica.timer_delay();
        if delay >= TIMERS_LATE_AFTER {
            self.add_issue(MachineIssue::TimersLate { shard, delay });
        }
        if replica.known_damage().is_some()
            && let Some(reason) = replica.worker().and_then(|worker| worker.damage_reason())
        {
            self.add_issue(MachineIssue::Unreadable { shard, reason });
        }
    }

    fn add_issue(&mut self, issue: MachineIssue) {
        match self.issues.iter_mut().find(|list| discriminant(&list[0]) == discriminant(&issue)) {
            Some(list) if list.len() < MACHINE_ISSUES_MAX => list.push(issue),
            Some(_) => {}
            None => self.issues.push(vec![issue]),
        }
    }

    fn add_follower_lag(&mut self, Replica { raft, .. }: &Replica) {
        for follower in raft.followers() {
            let sum = self.metrics.follower_lag.entry(follower.id).or_default();
            *sum = sum.saturating_add(raft.commit().0.saturating_sub(follower.matched.0));
        }
    }

    fn add_running<E: Env>(
        &mut self,
        core: &Inspector<'_, E>,
        replica: &Replica,
        kind: &str,
        now: Duration,
    ) {
        let (shard, (term, leader)) = (replica.id, replica.leadership());
        let runs =
            || core.log.storage.index().shard(shard).into_iter().flat_map(|it| it.runs.iter());
        let snapshot = || core.snapshots.store.newest(shard).map_or(0, |newest| newest.bytes);
        let load = replica.machine().load();
        let (total, recent, own_bytes) = (load.total(), load.per_minute(now), replica.own_bytes());
        let metrics = ShardMetrics {
            next_timer: replica.usage().next_timer,
            calls: total.calls,
            busy: Duration::from_nanos(total.busy_ns),
            calls_per_minute: recent.calls,
            busy_per_minute: Duration::from_nanos(recent.busy_ns),
            state_bytes: core.state_bytes(replica, own_bytes),
            shard,
            term,
            leader,
            unapplied: replica.raft.last_index().0.saturating_sub(replica.applied().0),
            is_caught_up: replica.is_caught_up(now) && replica.suspended().is_none(),
            log_bytes: self.with_sizes.then(|| runs().map(|run| run.live_bytes()).sum()),
            snapshot_bytes: self.with_sizes.then(snapshot),
            machine_version: replica.machine().supported_version(),
            version_in_effect: replica.machine().version_in_effect(),
            upgrade: replica.upgrade_state(),
            is_excluded: false,
            was_checked: replica.machine().was_checked(),
        };
        self.metrics.shards.push(metrics);
        if shard == ShardId::CATALOG {
            return;
        }
        for (top, rank) in self.top.iter_mut().zip(RANKINGS) {
            let is_above = |(other, _): &(ShardMetrics, _)| rank(other) >= rank(&metrics);
            if rank(&metrics) > 0 && !top.get(TOP_SHARDS_MAX - 1).is_some_and(is_above) {
                top.truncate(TOP_SHARDS_MAX - 1);
                top.insert(top.partition_point(is_above), (metrics, kind.to_owned()));
            }
        }
        let sum = match self.metrics.kinds.get_mut(kind) {
            Some(sum) => sum,
            None => self.metrics.kinds.entry(kind.to_owned()).or_default(),
        };
        replica.add_metrics(own_bytes, sum);
    }
}

/// Returns `None` for a deleted shard, and for a working replica whose shard does not include this node.
fn state_of(
    replica: &Replica,
    reason: Option<&str>,
    (is_member, is_excluded): (bool, bool),
    now: Duration,
) -> Option<ReplicaState> {
    let votes = replica.raft.voting_status() == Some(VotingStatus::Member);
    Some(match reason {
        // It may wait for a call that hangs.
        Some(_) if replica.is_deleted() => return None,
        Some(_) if replica.suspended().is_some() && votes => ReplicaState::Suspended,
        Some(_) => ReplicaState::Stopped,
        None if replica.raft.is_freed() || is_excluded => return None,
        None if !votes => ReplicaState::Recovering,
        None if !is_member => return None,
        None if replica.is_caught_up(now) => ReplicaState::CaughtUp,
        None => ReplicaState::Behind,
    })
}
