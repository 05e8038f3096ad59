//! [`Grace`]: how much longer than configured the replicas of a core wait for each other.
//!
//! An election adds load, so on an overloaded cluster one needless election causes more.
//!
//! | cause | who waits longer |
//! |---|---|
//! | cores are late (`transport/lateness.rs`) | all replicas |
//! | this core has many active replicas, whose messages queue behind each other | followers whose leader's node responds, and leaders with a majority on such nodes |
//!
//! A follower does not wait for a leader whose node is disconnected.

use std::time::Duration;

use coracle_base::NodeId;
use coracle_raft::{Raft, Role};

use crate::limits::GRACE_TIMEOUTS_MAX;

/// The delays that a core has observed. Updated on each tick.
#[derive(Debug, Default)]
pub(crate) struct Grace {
    /// The grace for late cores.
    pub(crate) late: Duration,
    /// The grace for the number of active replicas.
    crowding: Duration,
    /// The nodes that are disconnected or have a core that does not respond.
    pub(crate) silent: Vec<NodeId>,
    pub(crate) disconnected: Vec<NodeId>,
}

impl Grace {
    /// Records that the core has this many `active` replicas, and is crowded at `awake_max`. From
    /// half of that on, each further half adds an election timeout.
    pub(crate) fn note_crowding(&mut self, active: usize, awake_max: usize, timeout: Duration) {
        let halves = u32::try_from(2 * active / (awake_max + 1)).unwrap_or(u32::MAX);
        self.crowding = (timeout * halves.min(GRACE_TIMEOUTS_MAX)).max(self.crowding * 19 / 20);
    }

    /// Passes to `raft` the grace that applies to it.
    #[inline]
    pub(crate) fn apply(&self, raft: &mut Raft) {
        let is_none = self.late.is_zero() && self.crowding.is_zero();
        raft.set_grace(if is_none { Duration::ZERO } else { self.of(raft) });
    }

    fn of(&self, raft: &Raft) -> Duration {
        let responds = |node| !self.silent.contains(&node);
        let trusts_nodes = match (raft.role(), raft.leader()) {
            (Role::Leader, _) => {
                self.silent.is_empty() || raft.configuration().has_quorum(responds)
            }
            (_, Some(leader)) if self.disconnected.contains(&leader) => return Duration::ZERO,
            (_, leader) => leader.is_some_and(responds),
        };
        if trusts_nodes { self.late.max(self.crowding) } else { self.late }
    }
}
