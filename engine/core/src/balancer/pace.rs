//! [`Pace`]: the intervals and timeouts of the balancer.

use std::time::Duration;

use crate::limits::{MEMBERS_MAX, SPREAD_SHARD_PAUSE};

/// The balancer's timing. It follows the election timeout, and slows down with the number of
/// shards, so that the cost of reports per second stays bounded.
#[derive(Clone, Copy, Debug)]
pub(super) struct Pace {
    election_timeout: Duration,
    /// The allowance for visiting all shards.
    shards: Duration,
}

impl Pace {
    pub(super) fn new(election_timeout: Duration, shards: u32) -> Self {
        Self { election_timeout, shards: SPREAD_SHARD_PAUSE * shards }
    }

    /// How often a node checks whether its round is due, and retries a refused step.
    pub(super) fn tick(self) -> Duration {
        self.election_timeout / 4
    }

    /// The pause after a round.
    pub(super) fn pause(self, is_busy: bool) -> Duration {
        if is_busy {
            self.tick() + self.shards / 4
        } else {
            4 * (self.election_timeout + self.shards)
        }
    }

    /// How long a node may take to answer.
    pub(super) fn timeout(self) -> Duration {
        4 * self.election_timeout + self.shards
    }

    /// How much longer a node waits than the member with the lowest id, if `rank` members have a
    /// lower id than its own.
    pub(super) fn stagger(self, rank: usize) -> Duration {
        self.election_timeout * rank.min(MEMBERS_MAX) as u32
    }

    /// How long a node waits for the coordinator's next orders before it takes over.
    pub(super) fn takeover(self, rank: usize) -> Duration {
        2 * (self.pause(false) + self.timeout()) + self.stagger(rank)
    }

    /// The longest gap between rounds across which a node counts as down without interruption.
    pub(super) fn gap_max(self) -> Duration {
        2 * self.takeover(MEMBERS_MAX)
    }
}
