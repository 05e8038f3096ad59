//! Empties a replica that was removed from its shard. See `raft/removal.rs` for the protocol.

use crate::LogIndex;
use crate::raft::VotingStatus;
use crate::replica::Replica;
use crate::replica::lag::Lag;

impl Replica {
    /// Returns true if no request, job, log read or output of Raft is pending.
    pub(crate) fn is_idle(&self) -> bool {
        let has_output = !self.ready.is_empty() || self.raft.has_unstored();
        let is_running = self.halted().is_none() && self.machine.stopped().is_none();
        // A suspended durable machine is closed, and so cannot clear its files.
        let is_closed = self.suspended().is_some() && self.durable.is_some() && self.id.is_fixed();
        is_running && !(is_closed || has_output || self.is_busy() || self.awaits_task())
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
    /// machine before it calls [`Raft::finish_freeing`](crate::raft::Raft::finish_freeing).
    pub(crate) fn free(&mut self, incarnation: u64) {
        self.raft.free(incarnation, &mut self.ready);
        (self.applied, self.unhinted, self.lag) = (LogIndex(0), 0, Lag::default());
        (self.restoring, self.refuses, self.refilling) = (false, false, true);
        (self.snapshot_seen, self.freshness) = (None, None);
        self.fetched.free();
        if let Some(worker) = self.durable.take().map(|durable| durable.worker) {
            worker.feed.publish(None, None);
            worker.feed.interrupt();
            self.make_durable(worker, LogIndex(0));
        }
    }
}
