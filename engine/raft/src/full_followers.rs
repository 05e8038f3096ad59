//! Followers whose logs must not grow.
//!
//! A suspended replica takes no snapshots, so its log can only grow. Once that has its share of the
//! disk, the replica is *full*, which it reports as a priority. Its leader does the rest:
//!
//! | the other voters | the follower gets | proposals |
//! |---|---|---|
//! | form a majority | only heartbeats | go on |
//! | do not, and the leader has a snapshot beyond the follower's log | that snapshot, which ends its being full | are refused until then |
//! | do not, and there is no such snapshot | the remaining entries, so that reads and elections work | are refused |
//!
//! The follower drops entries only for a snapshot beyond its log. That was committed without it, so a
//! majority of the others has the entries or their effects.
//!
//! The leader's caller can also [hold back](Raft::hold_back) a follower whose state is wrong, until only a
//! snapshot can help it.

use coracle_base::NodeId;
use coracle_wal::sometimes;

use crate::priority::FULL;
use crate::progress::State;
use crate::ready::Ready;
use crate::replica::{Peer, Raft};

impl Raft {
    /// Returns true if this replica is marked as [full](Self::set_full).
    pub fn is_full(&self) -> bool {
        self.priority.is_full
    }

    /// Sets whether this suspended replica is full, and tells its leader at once.
    pub fn set_full(&mut self, is_full: bool, ready: &mut Ready) {
        self.priority.is_full = is_full;
        self.wake_for_heartbeats(ready);
        if let Some(leader) = self.leader.filter(|it| *it != self.config.id) {
            ready.send(leader, self.heartbeat_reply(0, 0));
        }
    }

    /// Returns true if this leader cannot commit without a follower that is full.
    #[inline]
    pub fn needs_full_follower(&self) -> bool {
        let is_full = |peer: &Peer| peer.progress.priority == FULL;
        let has_room = |node| node == self.config.id || self.stores_for_quorum(node);
        self.led_peers().iter().any(is_full) && !self.configuration().has_quorum(has_room)
    }

    /// Sends `node` no more entries until the log is compacted beyond those that it has, so that it needs a
    /// snapshot. It keeps its log and its vote meanwhile, and gets entries again if a quorum needs it. Returns
    /// false if that is so already.
    pub fn hold_back(&mut self, node: NodeId) -> bool {
        let Some(slot) = self.follower(node).filter(|_| self.can_spare(node)) else { return false };
        let progress = &mut self.peers[slot].progress;
        progress.is_held_back = true;
        progress.pause();
        true
    }

    /// Decides what a follower that is or was full, or is held back, gets. Returns true unless that is entries.
    #[cold]
    pub(super) fn withholds_entries(&mut self, slot: usize, ready: &mut Ready) -> bool {
        let is_spare = self.can_spare(self.peers[slot].id);
        let progress = &mut self.peers[slot].progress;
        let is_full = progress.priority == FULL;
        progress.is_held_back &= is_spare && progress.next > self.log.base_index();
        if progress.is_held_back {
            return true;
        } else if is_full && is_spare {
            sometimes!(full_follower_paused, progress.state != State::Paused);
            progress.pause();
            return true;
        }
        progress.end_pause();
        let state_at = match self.offers_only_exports {
            true => (!self.priority.is_suspended).then_some(self.log.committed()),
            false => self.snapshot.map(|(index, _)| index),
        };
        let offers = is_full
            && state_at.is_some_and(|index| index >= progress.next)
            && !(progress.follows_snapshot || matches!(progress.state, State::Snapshot { .. }));
        if offers {
            self.begin_offering(slot, ready);
        }
        offers
    }
}
