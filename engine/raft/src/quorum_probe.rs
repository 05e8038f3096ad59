//! Checks that a quorum is alive before a membership change makes the shard depend on it.
//!
//! A change takes effect when it is appended. A peer counts as responsive for an election timeout
//! after its last reply, so it may have failed already. That is harmless if the new quorum can do
//! without the peer. But a sole voter that promotes a failed learner stops the shard until it rolls
//! the change back (`rollback.rs`), which it can no longer do after a restart.
//!
//! Before such a change, the leader therefore sends a round of heartbeats and waits for replies from
//! the new quorum. This detects a single peer that has crashed, lost its data or become unreachable
//! before the request.

use std::time::Duration;

use coracle_base::{NodeId, Term};
use coracle_wal::sometimes;

use crate::membership::Reconfiguration;
use crate::ready::{Ready, ReconfigureRefusal, Role};
use crate::replica::Raft;

/// The heartbeat round that a change waits for.
#[derive(Clone, Copy, Debug)]
pub struct QuorumProbe {
    term: Term,
    round: u64,
    deadline: Duration,
}

impl Raft {
    /// Starts a probe if `change` is allowed, and makes the shard depend on a single peer that it
    /// can do without now, or leaves that peer as the only voter.
    pub fn probe_quorum(
        &mut self,
        change: &Reconfiguration,
        ready: &mut Ready,
    ) -> Option<QuorumProbe> {
        if self.role != Role::Leader {
            return None;
        }
        self.wake_leader(ready);
        let (before, after) = (self.configuration(), self.check_change(change, true).ok()?);
        let becomes_essential = |peer: NodeId| {
            let others = |node| node != peer && self.can_count_on(node);
            before.has_quorum(others) && !after.has_quorum(others)
        };
        // Only the reply to a heartbeat shows whether a peer is suspended.
        let leaves_one = after.incoming().len() == 1 && !after.incoming().contains(self.config.id);
        if !leaves_one && !self.peers.iter().any(|peer| becomes_essential(peer.id)) {
            return None;
        }
        sometimes!(quorum_probed);
        self.reads.skip_round();
        self.send_heartbeats(ready);
        let deadline = self.now + self.config.election_timeout;
        Some(QuorumProbe { term: self.term, round: self.reads.round(), deadline })
    }

    /// Returns whether `change` may be appended, or `None` while the probe waits for replies.
    pub fn probe_result(
        &self,
        probe: QuorumProbe,
        change: &Reconfiguration,
    ) -> Option<Result<(), ReconfigureRefusal>> {
        let has_replied = |node| match self.peer(node) {
            Some(slot) => self.peers[slot].progress.round >= probe.round,
            None => node == self.config.id,
        };
        // Round numbers start again in each term.
        let has_expired = self.term != probe.term || self.now >= probe.deadline;
        match self.check_change(change, true) {
            Err(refusal) => Some(Err(refusal)),
            Ok(_) if has_expired => Some(Err(ReconfigureRefusal::NoQuorum)),
            Ok(after) => after.has_quorum(has_replied).then_some(Ok(())),
        }
    }
}
