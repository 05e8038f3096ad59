//! Bounded-staleness reads, which any replica serves once its state is proven fresh enough.
//! `bounded_reads.rs` tracks the proofs.
//!
//! A leader gets its proof from a read round or from its lease. A damaged replica refuses these
//! reads immediately, and one that is restoring a snapshot makes them wait. A waiting read wakes a
//! quiescent shard, and keeps it active until the read is answered.

use std::time::Duration;

use bytes::Bytes;

use crate::client::status::CoreCounters;
use crate::limits::{BOUNDED_READ_TIMEOUTS, QUESTIONS_PER_TIMEOUT};
use crate::raft::{Event, Role};
use crate::replica::bounded_reads::BoundedReads;
use crate::replica::{QueryAnswer, Replica};
use crate::{NodeId, QueryError};

impl Replica {
    /// Handles a query that arrived at or before `now`. It is answered from a state that includes
    /// everything committed up to `staleness` before `now`. Returns true if the query has to wait.
    pub(crate) fn query_bounded(
        &mut self,
        payload: Bytes,
        staleness: Duration,
        now: Duration,
        answer: QueryAnswer,
    ) -> bool {
        if self.raft.is_damaged() {
            let _ = answer.send(Err(self.too_stale()));
            return false;
        }
        let fresh = |freshness: &BoundedReads<_>| freshness.is_fresh(now, staleness);
        if !self.restoring && self.freshness.as_deref().is_some_and(fresh) {
            self.answer_now(&payload, answer);
            return self.durable.is_some();
        }
        if let Some(error) = self.too_many_reads() {
            let _ = answer.send(Err(error));
            return false;
        }
        self.reads_count += 1;
        let timeout = self.raft.config().election_timeout * BOUNDED_READ_TIMEOUTS;
        let deadline = now.saturating_add(timeout);
        let freshness = self.freshness.get_or_insert_default();
        if self.restoring {
            // Drop the freshness proof, or a later read could be answered while this one still
            // waits.
            freshness.forget_proof();
        }
        freshness.wait(now, staleness, deadline, (payload, answer));
        true
    }

    /// Requests a read index if a waiting read needs one. Called at the end of the turn.
    pub(crate) fn ask_for_proof(&mut self, now: Duration) {
        self.confirm_reads(); // a reply may have arrived just before the timeout
        let retry_timeout = match self.raft.role() {
            Role::Leader => Duration::MAX, // a local request cannot be lost
            _ => self.raft.config().election_timeout / QUESTIONS_PER_TIMEOUT,
        };
        let id = self.read_id_last + 1;
        if self.freshness.as_mut().is_some_and(|freshness| freshness.asks(id, now, retry_timeout)) {
            self.read_id_last = id;
            self.step(Event::AskReadIndex { id, now });
        }
    }

    /// Answers the reads whose index is now applied.
    pub(crate) fn answer_fresh(&mut self, counters: &mut CoreCounters) {
        while let Some(freshness) = &mut self.freshness
            && let Some(reads) = freshness.hold(self.applied)
        {
            for (payload, answer) in reads {
                sometimes!(bounded_read_on_follower, self.raft.role() == Role::Follower);
                self.reads_count -= 1;
                counters.queries += 1;
                self.answer(&payload, answer);
            }
        }
    }

    /// Refuses the reads whose deadline has passed. Called on each tick.
    pub(crate) fn refuse_late_reads(&mut self, now: Duration) {
        let Some(freshness) = &mut self.freshness else { return };
        for (_, answer) in freshness.expire(now) {
            sometimes!(bounded_read_given_up);
            self.reads_count -= 1;
            let _ = answer.send(Err(self.too_stale()));
        }
    }

    fn too_stale(&self) -> QueryError {
        let own = self.raft.config().id;
        let elsewhere = |leader: &NodeId| *leader != own;
        QueryError::TooStale { shard: self.id, leader: self.raft.leader().filter(elsewhere) }
    }
}
