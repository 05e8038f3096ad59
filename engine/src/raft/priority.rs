//! Leader priorities, and replicas that decline to lead.
//!
//! Each replica has a priority ([`Config::priority`](super::Config::priority), 0 by default). It
//! reports the priority in every heartbeat reply, so other nodes need no configuration for it.
//! Priority is advisory: any eligible replica leads if no better one is available.
//!
//! - A replica with a **negative priority** waits one extra election timeout per step before it
//!   campaigns. Other replicas go first, but it still leads if there are none.
//! - At a heartbeat, a leader transfers leadership to a voter of **higher priority** that has all
//!   committed entries. After a failure it waits for [`PRIORITY_PAUSE_TIMEOUTS`] election timeouts,
//!   so that a voter that cannot lead does not keep pausing proposals.
//! - A transfer without a target ([`Event::TransferLeadership`](super::Event::TransferLeadership)
//!   with `None`) picks the highest priority among the followers that are nearly caught up.
//! - A replica **declines** leadership ([`Raft::decline`]) when its node is about to stop or its
//!   disk has stalled. It is never chosen, ignores requests to campaign, and waits as if it had the
//!   lowest priority. If it is leader, its owner must start the transfer.
//!
//! Replicas of equal priority never transfer to each other, and each uses the priority that the
//! other reports, so leadership cannot oscillate.

use std::time::Duration;

use crate::NodeId;
use crate::limits::{PRIORITY_MAX, PRIORITY_PAUSE_TIMEOUTS};
use crate::raft::progress::State;
use crate::raft::ready::{Ready, TransferRefusal};
use crate::raft::replica::Raft;

/// The priority reported by a replica that declines leadership.
const DECLINED: i8 = i8::MIN;

impl Raft {
    /// Declines leadership until [`Raft::stand_again`] is called. This is not persisted.
    pub fn decline(&mut self) {
        self.priority = DECLINED;
    }

    /// Stops declining leadership. Wakes a quiescent replica, so that the leader learns of the
    /// change.
    pub fn stand_again(&mut self, ready: &mut Ready) {
        self.priority = self.wanted_priority;
        self.wake_to_tell(ready);
    }

    /// Sets the priority, clamped to the range from -[`PRIORITY_MAX`] to [`PRIORITY_MAX`]. This is
    /// not persisted.
    ///
    /// On a declining replica, the priority takes effect when it stops declining. Otherwise a
    /// quiescent replica wakes, so that its peers learn of the change.
    pub fn set_priority(&mut self, priority: i8, ready: &mut Ready) {
        self.wanted_priority = priority.clamp(-PRIORITY_MAX, PRIORITY_MAX);
        if !self.declines() {
            self.priority = self.wanted_priority;
            self.wake_to_tell(ready);
        }
    }

    /// Returns the priority that this replica reports.
    #[must_use]
    pub fn priority(&self) -> i8 {
        self.priority
    }

    /// Returns true if this replica declines leadership.
    #[must_use]
    pub fn declines(&self) -> bool {
        self.priority == DECLINED
    }

    /// Returns the extra delay before this replica campaigns.
    pub(super) fn campaign_delay(&self) -> Duration {
        let steps = (-i32::from(self.priority)).clamp(0, i32::from(PRIORITY_MAX));
        self.config.election_timeout * steps.unsigned_abs()
    }

    /// Returns `place` unless that peer declines leadership.
    pub(super) fn is_willing(&self, place: usize) -> Result<usize, TransferRefusal> {
        match self.peers[place].progress.priority {
            DECLINED => Err(TransferRefusal::Declines { node: self.peers[place].id }),
            _ => Ok(place),
        }
    }

    /// Returns true if a peer is replicating and has all committed entries.
    pub(super) fn is_near(&self, place: usize) -> bool {
        let progress = &self.peers[place].progress;
        progress.state == State::Replicate && progress.matched >= self.log.committed()
    }

    /// Returns a voter of higher priority to transfer leadership to, if any. Called with each
    /// periodic heartbeat.
    pub(super) fn preferred_successor(&mut self) -> Option<NodeId> {
        let settled = self.log.committed() >= self.term_start && self.transfer.is_none();
        if !settled || self.now < self.preferred_due {
            return None;
        }
        let better = (0..self.peers.len()).filter(|at| {
            self.peers[*at].progress.priority > self.priority
                && self.configuration().incoming().contains(self.peers[*at].id) // others are about to go
                && self.is_near(*at)
                && self.successor(self.peers[*at].id).is_ok()
        });
        let best = better.max_by_key(|at| self.peers[*at].progress.priority)?;
        sometimes!(priority_handed_over);
        self.preferred_due = self.now + self.config.election_timeout * PRIORITY_PAUSE_TIMEOUTS;
        Some(self.peers[best].id)
    }
}
