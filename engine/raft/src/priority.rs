//! Leader priorities, and replicas that decline to lead.
//!
//! Each replica has a priority ([`Config::priority`](crate::config::Config::priority), 0 by default). It
//! reports the priority in every heartbeat reply, so other nodes need no configuration for it.
//! Priority is advisory: any eligible replica leads if no better one is available.
//!
//! - A replica with a **negative priority** waits one extra election timeout per step before it
//!   campaigns. Other replicas go first, but it still leads if there are none.
//! - At a heartbeat, a leader transfers leadership to a voter of **higher priority** that has all
//!   committed entries. After a failure it waits for [`PRIORITY_PAUSE_TIMEOUTS`] election timeouts,
//!   so that a voter that cannot lead does not keep pausing proposals.
//! - A voter whose node **keeps failing** is not preferred, whatever its priority, until the node
//!   has stayed up for a while (`core/cluster/outages.rs`).
//! - A transfer without a target ([`Event::TransferLeadership`](crate::ready::Event::TransferLeadership)
//!   with `None`) picks the highest priority among the followers that are nearly caught up.
//! - A replica **declines** leadership ([`Raft::decline`]) when its node is about to stop, its
//!   disk has stalled or its clock is wrong. It is never chosen, ignores requests to campaign, and waits
//!   as if it had the lowest priority. If it is leader, its caller must start the transfer.
//! - A replica with **bad files** reports a priority below all that can be configured, so it keeps
//!   leadership only if no intact replica can take it.
//! - A leader that **keeps the lead** ignores higher priorities, unless it declines or has bad files.
//!
//! Replicas of equal priority never transfer to each other, and each uses the priority that the
//! other reports, so leadership cannot oscillate.
//!
//! [`PRIORITY_PAUSE_TIMEOUTS`]: crate::limits::PRIORITY_PAUSE_TIMEOUTS
//! [`Raft::decline`]: crate::replica::Raft::decline

use std::time::Duration;

use crate::limits::PRIORITY_MAX;

/// The priority reported by a replica that declines leadership.
pub(super) const DECLINED: i8 = i8::MIN;

/// Like [`DECLINED`], for a replica that also [wants no entries](super::full_followers).
pub(super) const FULL: i8 = DECLINED + 1;

/// Returns true if a replica that reports `priority` declines leadership.
pub(super) fn declines(priority: i8) -> bool {
    priority <= FULL
}

/// The priority reported by a replica that works although its files have damage.
pub(super) const BAD_FILES: i8 = -PRIORITY_MAX - 1;

/// A replica's own priority.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Priority {
    configured: i8,
    /// Whether the replica declines leadership.
    pub(super) declines: bool,
    /// Whether the replica applies no entries, which also makes it decline.
    pub(super) is_suspended: bool,
    pub(super) is_full: bool,
    pub(super) has_bad_files: bool,
    pub(super) keeps_lead: bool,
}

impl Priority {
    pub(super) fn new(configured: i8) -> Self {
        Self { configured, ..Self::default() }
    }

    /// Sets the priority that applies unless the replica declines leadership.
    pub(super) fn set(&mut self, priority: i8) {
        self.configured = priority.clamp(-PRIORITY_MAX, PRIORITY_MAX);
    }

    /// Returns the priority to report to peers.
    pub(super) fn reported(self) -> i8 {
        if self.is_full {
            FULL
        } else if self.declines || self.is_suspended {
            DECLINED
        } else if self.has_bad_files {
            BAD_FILES
        } else {
            self.configured
        }
    }

    /// Returns the extra delay before the replica campaigns.
    pub(super) fn campaign_delay(self, election_timeout: Duration) -> Duration {
        // All replicas may have bad files, which must not slow their elections.
        let priority = Self { has_bad_files: false, ..self }.reported();
        let steps = (-i32::from(priority)).clamp(0, i32::from(PRIORITY_MAX));
        election_timeout * steps.unsigned_abs()
    }
}
