//! Rolls back a membership change whose new quorum fails before the change is committed.
//!
//! Suppose that a sole voter promotes a learner, which loses its disk at that moment. The leader
//! would fail check-quorum and could never be elected again, although it has all the data. If the
//! previous quorum still responds and has stored the change, the leader instead appends the previous
//! configuration again. That quorum commits the change at once, and then the rollback. Nothing is
//! truncated, so the proposals in between succeed, and followers see two ordinary changes.
//!
//! ```text
//!   log   ... A ......... B ......... A
//!             committed   change      rollback
//! ```
//!
//! # Safety
//! Normally, a configuration must be committed by its own quorum before the next one is appended, so
//! that configurations that are two steps apart never both decide. A rollback adds no third
//! configuration, and every quorum of A intersects every quorum of B.
//!
//! - The leader committed an entry of its term under A before it appended B, so no configuration
//!   before A can elect a leader.
//! - A later leader that is elected under A or B has a vote from at least one node of every quorum
//!   of A. So it has all that this leader commits under A, and this leader confirms no more reads.
//! - Such a leader moves on from B only after it has committed an entry of its own term under B. No
//!   log with the rollback can win an election after that.
//! - This leader moves on from A only after it has committed the rollback. No log that ends in B can
//!   win an election after that.
//!
//! # Limits
//! - Only the leader that appended the change rolls it back, in the same term. After a restart, it
//!   cannot know whether the change was committed and the new voters have continued without it.
//! - A voter whose disk hangs still answers heartbeats. The shard waits until the disk recovers or
//!   that node stops.
//! - A voter that was removed from the cluster may be disconnected before it can help.

use std::time::Duration;

use coracle_base::LogIndex;
use coracle_wal::sometimes;

use crate::membership::Configuration;
use crate::ready::{Ready, Role};
use crate::replica::Raft;

impl Raft {
    /// Returns the index of this leader's uncommitted change if, at `now`, only a rollback would let
    /// it pass check-quorum.
    #[inline]
    pub fn stalled_change(&self, now: Duration) -> Option<LogIndex> {
        if self.role != Role::Leader || self.is_configuration_committed() {
            return None;
        }
        let (index, previous) = (self.log.configuration_index(), self.previous_configuration());
        let has_stored = |node| match self.peer(node) {
            Some(slot) => self.peers[slot].progress.counted >= index,
            None => node == self.config.id && self.log.durable() >= index,
        };
        let is_stalled = index > self.term_start
            && !self.has_quorum_contact(self.configuration(), now)
            && self.has_quorum_contact(previous, now)
            && previous.has_quorum(has_stored);
        is_stalled.then_some(index)
    }

    /// Rolls back the change that [`Raft::stalled_change`] has just returned.
    pub fn roll_back_change(&mut self, ready: &mut Ready) {
        sometimes!(change_rolled_back);
        let (before, previous) = (self.begin_step(), self.previous_configuration().clone());
        self.append_configuration(&previous, ready);
        self.advance_commit(ready);
        self.end_step(before, ready);
    }

    fn previous_configuration(&self) -> &Configuration {
        self.log.configuration_at(self.log.configuration_index().prev())
    }
}
