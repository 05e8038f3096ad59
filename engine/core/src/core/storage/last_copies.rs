//! [`LastCopies`]: reads the data of a shard's only voter before the removed replicas are freed.
//!
//! ```text
//! a member is removed, or asks -> snapshot -> check -> removal notices
//! ```
//!
//! The snapshot covers the removal, so the voter needs none of the log that the others have. A core
//! checks one shard at a time, at full speed.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use coracle_base::env::Env;
use coracle_base::{LogIndex, NodeId, ShardId};

use crate::core::replicas::ReplicaSet;
use crate::core::storage::checks::{Check, Checker, Purpose, Verdict};
use crate::limits::{
    CHECK_BLOCKED_MAX, CHECK_CANDIDATES_MAX, CHECK_TRIES, CHECK_VALID_TIME, FAILED_CHECK_PAUSE,
    FAILED_CHECK_PAUSE_MAX,
};
use crate::replica::Replica;

/// The only voters of a core whose shards have lost members.
#[derive(Default)]
pub(crate) struct LastCopies {
    shards: BTreeMap<ShardId, LastCopy>,
    /// Has each shard that is [`State::Waiting`].
    queue: VecDeque<ShardId>,
    is_reading: bool,
    next_sweep: Duration,
}

struct LastCopy {
    /// The index that its snapshot must reach.
    index: LogIndex,
    removed: BTreeSet<NodeId>,
    state: State,
    /// The number of checks in a row that have not passed.
    failures: u8,
    /// When something first kept the next check from starting.
    blocked_since: Option<Duration>,
}

impl LastCopy {
    fn conclude(&mut self, verdict: &Verdict, now: Duration) {
        let pause = FAILED_CHECK_PAUSE * 2_u32.saturating_pow(self.failures.into());
        let failures = self.failures.saturating_add(1);
        (self.state, self.failures) = match verdict {
            Verdict::Intact => (State::Intact { until: now + CHECK_VALID_TIME }, 0),
            // The cause may have passed.
            Verdict::Interrupted | Verdict::Unreadable(_) if failures < CHECK_TRIES => {
                (State::Waiting, failures)
            }
            _ => (State::Failed { until: now + pause.min(FAILED_CHECK_PAUSE_MAX) }, failures),
        };
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum State {
    Waiting,
    Reading,
    Intact { until: Duration },
    Failed { until: Duration },
}

impl LastCopies {
    /// Handles a change of members. Starts a check if that leaves `replica` with the last copy.
    pub(crate) fn on_members(&mut self, replica: &Replica) {
        let (log, index) = (replica.raft.log(), replica.raft.log().configuration_index());
        if !replica.raft.is_only_voter() {
            self.shards.remove(&replica.id);
        } else if index > replica.applied().max(log.base_index()) {
            let before = log.configuration_at(index.prev()).members();
            for node in before.iter().filter(|node| !log.configuration().is_member(*node)) {
                self.request(replica, node);
            }
        }
    }

    /// Returns true if the leader `replica` does not need the data of `node`, which was removed.
    pub(crate) fn can_spare(&mut self, replica: &Replica, node: NodeId, now: Duration) -> bool {
        if !replica.raft.is_only_voter() {
            return true;
        }
        let state = self.shards.get_mut(&replica.id).map(|copy| {
            copy.removed.insert(node);
            copy.state
        });
        match state {
            Some(State::Intact { until }) if now < until && replica.known_damage().is_none() => {
                return true;
            }
            Some(State::Failed { until }) if now < until => {}
            Some(State::Waiting | State::Reading) => {}
            _ => self.request(replica, node),
        }
        false
    }

    fn request(&mut self, replica: &Replica, node: NodeId) {
        let old = self.shards.remove(&replica.id);
        if old.as_ref().is_none_or(|it| it.state != State::Waiting) {
            self.queue.push_back(replica.id);
        }
        let (failures, blocked_since) =
            old.as_ref().map_or((0, None), |it| (it.failures, it.blocked_since));
        let removed = old.into_iter().flat_map(|it| it.removed).chain([node]).collect();
        let index = replica.raft.log().configuration_index();
        let copy = LastCopy { index, removed, state: State::Waiting, failures, blocked_since };
        self.shards.insert(replica.id, copy);
    }

    /// Withdraws the result for a replica in which a fault has appeared since.
    pub(crate) fn distrust(&mut self, shard: ShardId) {
        if self.shards.get(&shard).is_some_and(|it| matches!(it.state, State::Intact { .. })) {
            self.shards.remove(&shard);
        }
    }

    /// Returns the removed nodes whose data may be needed, and whether a check has failed.
    pub(crate) fn needed<E: Env>(&self, replicas: &ReplicaSet<E>) -> BTreeMap<NodeId, bool> {
        let mut nodes = BTreeMap::new();
        for (shard, LastCopy { removed, state, .. }) in &self.shards {
            if !matches!(state, State::Intact { .. }) && replicas.slot_of(*shard).is_some() {
                for node in removed {
                    *nodes.entry(*node).or_default() |= matches!(state, State::Failed { .. });
                }
            }
        }
        nodes
    }

    /// Requests the snapshots of some waiting shards, and starts to read one that has its snapshot.
    pub(crate) fn advance<E: Env>(&mut self, checker: &mut Checker<'_, E>) {
        let now = checker.env.now();
        if now >= self.next_sweep {
            self.next_sweep = now + CHECK_VALID_TIME;
            self.shards.retain(|shard, copy| match copy.state {
                State::Intact { until } => now < until,
                _ => checker.replicas.slot_of(*shard).is_some(),
            });
        }
        for _ in 0..self.queue.len().min(CHECK_CANDIDATES_MAX) {
            let Some(shard) = self.queue.pop_front() else { break };
            let copy = self.shards.get_mut(&shard).filter(|it| it.state == State::Waiting);
            let Some(copy) = copy else { continue };
            let scheduler = &checker.snapshots.scheduler;
            let newest = checker.snapshots.store.newest(shard).map(|it| it.id.index);
            let is_ready =
                newest.unwrap_or_default() >= copy.index || scheduler.is_unsupported(shard);
            let slot =
                checker.slot_of(shard).filter(|_| is_ready || scheduler.is_possible(shard, now));
            let Some(replica) = slot.map(|slot| &checker.replicas[slot]) else {
                if now < *copy.blocked_since.get_or_insert(now) + CHECK_BLOCKED_MAX {
                    self.queue.push_back(shard);
                } else {
                    copy.state = State::Failed { until: now + FAILED_CHECK_PAUSE };
                }
                continue;
            };
            if is_ready && !self.is_reading {
                (copy.state, copy.blocked_since, self.is_reading) = (State::Reading, None, true);
                checker.step(Check::new(Purpose::LastCopy, replica), |_| Duration::ZERO);
                continue;
            }
            if !is_ready && replica.applied() >= copy.index && !scheduler.is_wanted(shard) {
                replica.request_flush();
                checker.snapshots.scheduler.want(shard, now);
            }
            self.queue.push_back(shard);
        }
    }

    /// Continues after a step.
    pub(crate) fn on_step<E: Env>(&mut self, mut check: Check, checker: &mut Checker<'_, E>) {
        let (shard, now, verdict) = (check.shard, checker.env.now(), checker.verdict(&mut check));
        if let Some(Verdict::Unreadable(error)) = &verdict {
            coracle_wal::log_error!(%shard, "the removed replicas stay, because this one cannot be read: {error}");
        }
        if let Some(copy) = self.shards.get_mut(&shard).filter(|it| it.state == State::Reading) {
            let Some(verdict) = verdict else { return checker.step(check, |_| Duration::ZERO) };
            copy.conclude(&verdict, now);
            self.queue.extend((copy.state == State::Waiting).then_some(shard));
        }
        self.is_reading = false;
        self.advance(checker);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_interrupted_check_is_repeated_and_a_failed_one_backs_off() {
        let (index, removed, failures, blocked_since) = Default::default();
        let mut copy = LastCopy { index, removed, state: State::Reading, failures, blocked_since };
        let mut after = |verdict| {
            copy.conclude(&verdict, Duration::ZERO);
            copy.state
        };
        assert!(after(Verdict::Interrupted) == State::Waiting);
        assert!(after(Verdict::Intact) == State::Intact { until: CHECK_VALID_TIME });
        let states = Vec::from_iter((0..300).map(|_| after(Verdict::Damaged)));
        let pauses = [FAILED_CHECK_PAUSE, 2 * FAILED_CHECK_PAUSE, FAILED_CHECK_PAUSE_MAX];
        assert!([states[0], states[1], states[299]] == pauses.map(|until| State::Failed { until }));
    }
}
