//! Makes the event loop's visits to a replica rare and cheap.
//!
//! On a core with many active shards, most time goes into cache misses. So a step that changes
//! nothing for the loop gets no visit, and all replicas take turns with the same few buffers for
//! Raft's outputs.

use std::time::Duration;

use coracle_base::ShardId;
use coracle_base::collections::on_demand::OnDemand;
use coracle_raft::{Ready, Role, Runs};

use super::{Buffers, Replica};

/// Empty buffers for the outputs of Raft's steps.
pub(super) struct Outputs {
    ready: OnDemand<Ready>,
    attached: OnDemand<Vec<(usize, Runs)>>,
}

impl Buffers {
    /// Frees all but `count` of the spare buffers for outputs.
    pub(crate) fn keep_spare_outputs(&self, count: usize) {
        let mut outputs = self.outputs.borrow_mut();
        let surplus = outputs.len().saturating_sub(count);
        outputs.drain(..surplus);
        outputs.shrink_to(2 * count);
    }
}

impl Replica {
    /// Returns true if the replica receives ticks, is not quiescent, and has not been touched in
    /// this turn.
    #[inline]
    pub(crate) fn is_between_visits(&self) -> bool {
        !self.touched && self.ticking && self.sleepers.is_empty() && !self.raft.is_asleep()
    }

    /// Returns true if the replica only waits for a leader or its messages. A tick then needs a
    /// visit only if it produces output.
    #[inline]
    pub(crate) fn is_passive(&self) -> bool {
        self.is_between_visits()
            && self.raft.role() != Role::Leader
            && self.raft.needs_ticks()
            && !self.is_busy()
            && !self.unpublished
            && self.machine.stopped().is_none()
    }

    /// Returns true for a leader that only replicates: nothing that a visit does depends on the time.
    /// A tick then needs a visit only if it produces more than heartbeats.
    #[inline]
    pub(crate) fn is_steady_leader(&self) -> bool {
        self.is_between_visits()
            && self.raft.is_steady_leader()
            && self.durable.is_none()
            && self.hook.as_ref().is_none_or(|hook| hook.is_between_calls())
            && self.outage.is_none()
            && !self.unpublished
            && !self.has_other_requests()
            && (self.incoming.is_empty() || self.may_collect())
            && self.applied == self.raft.commit()
            && self.raft.first_held().is_none()
            && self.has_state()
            && !self.machine.has_findings()
            && !self.is_upgrading()
    }

    /// Returns true for an active follower of a created shard whose election is due at `now`.
    pub(crate) fn is_leader_overdue(&self, now: Duration) -> bool {
        self.id > ShardId::CATALOG
            && self.raft.role() == Role::Follower
            && !self.raft.is_asleep()
            && self.raft.is_election_due(now)
    }

    /// Returns true if the replica has no leader and no other work, and needs other replicas for an
    /// election. In a created shard, a leader that is overdue at `now` does not count.
    pub(crate) fn only_awaits_election(&self, now: Duration) -> bool {
        (self.raft.leader().is_none() || self.is_leader_overdue(now))
            && self.raft.needs_ticks()
            && !self.raft.is_only_voter()
            && !self.is_busy()
            && !self.unpublished
    }

    /// Like [`Self::only_awaits_election`], but false while an overdue leader has a grace.
    pub(crate) fn is_electing(&self, now: Duration) -> bool {
        self.only_awaits_election(now.saturating_sub(self.raft.election_grace()))
    }

    /// Returns true if the steps since the last visit left something to send, store, apply or
    /// answer, or may have ended a quorum probe.
    #[inline]
    pub(crate) fn needs_visit(&self) -> bool {
        self.applied < self.raft.commit() && !self.is_job_postponed()
            || self.raft.has_unstored()
            || self.raft.first_held().is_some()
            || !self.ready.is_empty()
            || self.held_change.is_some()
    }

    /// Returns true if Raft reports a change that the event loop must publish or act on.
    #[inline]
    pub(crate) fn has_changes(&self) -> bool {
        let Ready { offered, soft_state, fault, configuration, transfers, .. } = &*self.ready;
        self.unpublished
            || offered.is_some()
            || soft_state.is_some()
            || fault.is_some()
            || configuration.is_some()
            || !transfers.is_empty()
    }

    /// Takes spare buffers for the next steps, unless the replica has some.
    #[inline]
    pub(crate) fn borrow_outputs(&mut self) {
        if !self.ready.is_allocated()
            && let Some(mut spare) = self.scratch.outputs.borrow_mut().pop()
        {
            self.ready = spare.ready;
            self.raft.swap_attached(&mut spare.attached);
        }
    }

    /// Returns the output buffers to the shared pool, unless they hold outputs that the event loop
    /// has yet to handle.
    #[inline]
    pub(crate) fn return_outputs(&mut self) {
        if !self.ready.is_allocated() {
            return;
        }
        // The loop asks Raft for the commit index.
        self.ready.committed = None;
        if self.ready.is_empty() && !self.raft.has_unstored() {
            // `is_empty` ignores the mark, which must never reach another replica.
            self.ready.write_mark = None;
            let (ready, mut attached) = (std::mem::take(&mut self.ready), OnDemand::new());
            self.raft.swap_attached(&mut attached);
            self.scratch.outputs.borrow_mut().push(Outputs { ready, attached });
        }
    }
}
