//! Replicas that cannot serve because they are halted, suspended, damaged or removed, or lack a
//! state or a log. Their pending requests fail.

use coracle_base::{LogIndex, NodeId};
use coracle_raft::{Message, VotingStatus};

use crate::error::{AdminError, DELETED, ProposeError, QueryError};
use crate::intake::created::REMOVED;
use crate::replica::Replica;
use crate::replica::lag::Lag;
use crate::replica::reads::Query;

/// The reason why a replica takes no requests.
pub(super) enum Outage {
    Halted(String),
    /// See [`coracle_shard::machine::versions`] and `core/lifecycle/healing.rs`.
    Suspended(String),
    Retired(Retirement),
}

/// Why a replica is no longer needed.
#[derive(Clone, Copy)]
pub(crate) enum Retirement {
    /// Its shard was deleted.
    Deleted,
    /// Its shard continues on other nodes.
    Removed,
}

impl Retirement {
    fn reason(self) -> &'static str {
        match self {
            Self::Deleted => DELETED,
            Self::Removed => REMOVED,
        }
    }
}

impl Replica {
    /// Records that a snapshot could not be read to its end, which leaves the state undefined. Until
    /// a restore succeeds, the replica stores entries and votes, but cannot answer requests.
    pub(crate) fn refuse_snapshot(&mut self) {
        self.refuses = true;
    }

    /// Returns true if the state machine holds the state up to [`Replica::applied`] and may be
    /// called.
    pub(crate) fn has_state(&self) -> bool {
        self.halted().is_none()
            && !self.restoring
            && self.machine.stopped().is_none()
            && self.machine.suspended().is_none()
    }

    /// Halts this replica because its data is damaged or a message violated the protocol. Fails all
    /// pending requests, and sends no more messages. Other shards continue.
    pub(crate) fn halt(&mut self, reason: &str) {
        if self.halted().is_none() {
            coracle_wal::log_error!(shard = %self.id, "this replica stops: {reason}");
            self.outage = Some(Outage::Halted(reason.to_owned()).into());
        }
        self.refuse_as_stopped(reason);
        self.discard_ready();
    }

    /// Fails all pending requests of a replica whose state machine is suspended, and makes it
    /// decline leadership. It keeps storing entries and voting.
    pub(crate) fn suspend(&mut self, reason: &str) {
        coracle_wal::log_error!(shard = %self.id, "this replica is suspended: {reason}");
        self.outage = Some(Outage::Suspended(reason.to_owned()).into());
        self.refuse_as_stopped(reason);
        self.fetched.free();
        self.skip_backlog(LogIndex(u64::MAX));
        self.raft.set_suspended(true, &mut self.ready);
    }

    /// Serves again, after the state machine has got another state.
    pub(crate) fn end_suspension(&mut self) {
        self.outage = None;
        self.raft.set_suspended(false, &mut self.ready);
        if self.machine.has_hook() {
            self.hook.get_or_insert_default();
        }
    }

    /// Returns the reason why this replica is suspended, if it is.
    #[inline]
    pub(crate) fn suspended(&self) -> Option<&str> {
        if let Outage::Suspended(reason) = self.outage.as_deref()? { Some(reason) } else { None }
    }

    /// Returns the reason why this replica takes no requests, if it is halted or suspended.
    #[inline]
    pub(crate) fn out_of_service(&self) -> Option<&str> {
        self.halted().or(self.suspended())
    }

    fn refuse_as_stopped(&mut self, reason: &str) {
        self.upgrade = None;
        let shard = self.id;
        if self.is_deleted() {
            let deleted = |in_log| ProposeError::Deleted { shard, in_log };
            let unanswered = QueryError::Deleted(shard);
            return self.refuse_all(reason, &deleted(false), &deleted(true), &unanswered);
        }
        let stopped = |in_log| ProposeError::Stopped { shard, reason: reason.to_owned(), in_log };
        let unanswered = QueryError::Stopped { shard, reason: reason.to_owned() };
        self.refuse_all(reason, &stopped(false), &stopped(true), &unanswered);
    }

    /// Halts a replica that is no longer needed, which is no error.
    pub(crate) fn retire(&mut self, retirement: Retirement) {
        self.outage = Some(Outage::Retired(retirement).into());
        self.halt(retirement.reason());
    }

    /// Returns true if this replica has halted because its shard was deleted.
    pub(crate) fn is_deleted(&self) -> bool {
        matches!(self.outage.as_deref(), Some(Outage::Retired(Retirement::Deleted)))
    }

    /// Handles a log that is unreadable after the applied index. See
    /// [`Raft::become_damaged`](coracle_raft::Raft::become_damaged).
    pub(crate) fn become_damaged(&mut self, incarnation: u64, reason: &str) {
        coracle_wal::log_error!(
            shard = %self.id,
            "this replica is damaged: {reason}; once the shard's leader contacts it, it will \
             discard the rest of its log and recover as a replica that lost its data"
        );
        self.fail(reason);
        self.discard_ready();
        self.fetched.free();
        self.raft.become_damaged(self.applied, incarnation, &mut self.ready);
    }

    /// Discards the log of a suspended replica whose state is lost, so that a leader rebuilds it.
    pub(crate) fn start_over(&mut self, incarnation: u64) {
        self.discard_ready();
        self.raft.start_over(incarnation, &mut self.ready);
        (self.refilling, self.lag) = (true, Lag::default());
    }

    /// Returns the reason why this replica halted, if it did.
    pub(crate) fn halted(&self) -> Option<&str> {
        match self.outage.as_deref()? {
            Outage::Halted(reason) => Some(reason),
            Outage::Retired(retirement) => Some(retirement.reason()),
            Outage::Suspended(_) => None,
        }
    }

    /// Fails all pending requests after a log failure.
    pub(crate) fn fail(&mut self, reason: &str) {
        let refused = ProposeError::StorageFailed(reason.to_owned());
        let lost = ProposeError::OutcomeUnknown { shard: self.id };
        let unanswered = QueryError::NotLeader { shard: self.id, leader: None };
        self.refuse_all(reason, &refused, &lost, &unanswered);
    }

    /// Fails all pending requests: proposals not yet in the log with `refused`, proposals in the
    /// log with `lost`, and reads with `unanswered`.
    fn refuse_all(
        &mut self,
        reason: &str,
        refused: &ProposeError,
        lost: &ProposeError,
        unanswered: &QueryError,
    ) {
        for incoming in std::mem::take(&mut self.incoming) {
            incoming.refuse(refused.clone(), self.id, &self.scratch);
        }
        self.incoming_bytes = 0;
        if let Some(held) = self.held_change.take() {
            let _ = held.answer.send(Err(AdminError::of_change(refused.clone())));
        }
        for (_, answer) in self.transfers.iter_mut().flat_map(|it| it.waiting.drain(..)) {
            let _ = answer.send(Err(AdminError::Stopped(reason.to_owned())));
        }
        self.waiting.drain(..).for_each(|waiting| waiting.fail(lost.clone()));
        let reads = self.reads.take().into_iter().flat_map(|reads| reads.into_queries());
        let bounded = self.freshness.iter_mut().flat_map(|freshness| freshness.take_all());
        let queued = self.durable.iter_mut().flat_map(|durable| durable.take_queries());
        let bounded = bounded.chain(queued).map(|(payload, answer)| Query::State(payload, answer));
        for query in reads.chain(bounded) {
            query.refuse(unanswered.clone());
        }
        self.reads_count = 0;
        self.interrupt_readers();
    }
}

/// Emptying a replica that was removed from its shard. See `raft/removal.rs` for the protocol.
impl Replica {
    /// Returns the message that lets `node` free its replica, if it may. Its data is needed while
    /// this state is not intact, or is the only one and may be set aside after a restart.
    pub(crate) fn removal_notice(&mut self, node: NodeId) -> Option<Message> {
        let works = self.has_state() && self.suspended().is_none() && self.known_damage().is_none();
        let notice = self.raft.removal_notice(node).filter(|_| works)?;
        if let Some(durable) = &mut self.durable
            && self.raft.is_only_voter()
            && !durable.worker.is_recorded_as_alone()
        {
            // Any job writes the record.
            durable.wants_status = true;
            return None;
        }
        Some(notice)
    }

    /// Returns true if no request, job, log read or output of Raft is pending.
    pub(crate) fn is_idle(&self) -> bool {
        let has_output = !self.ready.is_empty() || self.raft.has_unstored();
        let is_running = self.halted().is_none() && self.machine.stopped().is_none();
        // A suspended durable machine is closed, and can clear its files only if it is opened again.
        let is_closed = self.suspended().is_some()
            && self.worker().is_some_and(|it| it.failure().is_none())
            && self.id.is_fixed();
        let has_job = self.awaits_task() || self.is_job_postponed();
        is_running && !(is_closed || has_output || self.is_busy() || has_job)
    }

    /// Returns true if the result of a job or a log read is still to come.
    pub(crate) fn awaits_task(&self) -> bool {
        self.has_job() || self.reading_log
    }

    /// Returns true if the replica was freed, and has not yet applied the entry that added it again.
    /// Until then, a stale read could return an older state than an earlier read did.
    pub(super) fn is_refilling(&mut self) -> bool {
        self.refilling = self.refilling
            && (self.raft.voting_status() != Some(VotingStatus::Member)
                || self.applied < self.raft.log().configuration_index());
        self.refilling
    }

    /// Discards the log and everything that is derived from it. The caller must empty the state
    /// machine before it calls [`Raft::finish_freeing`](coracle_raft::Raft::finish_freeing).
    pub(crate) fn free(&mut self, incarnation: u64) {
        self.raft.free(incarnation, &mut self.ready);
        (self.applied, self.unhinted, self.lag) = (LogIndex(0), 0, Lag::default());
        (self.restoring, self.refuses, self.refilling) = (false, false, true);
        self.is_digesting = false;
        (self.snapshot_seen, self.freshness, self.upgrade) = (None, None, None);
        self.fetched.free();
        if let Some(worker) = self.durable.take().map(|durable| durable.worker) {
            worker.close_feed();
            self.make_durable(worker, LogIndex(0));
        }
    }
}
