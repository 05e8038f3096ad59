//! [`Load`]: the amounts that count towards the limits of a connection.

use crate::limits::{
    REMOTE_ANSWERED_BATCHES_MAX, REMOTE_BATCH_BYTES_MAX, REMOTE_CALLS_MAX, REMOTE_QUERIES_MAX,
    REMOTE_REQUESTS_MAX,
};

/// The amounts of one request, or of all that are in flight.
#[derive(Clone, Copy, Default)]
pub(super) struct Load {
    pub(super) proposals: usize,
    pub(super) queries: usize,
    /// The proposals in rounds.
    pub(super) calls: usize,
    /// The size of batches and rounds.
    pub(super) bytes: usize,
    /// Batches that request all replies.
    pub(super) answered_batches: usize,
}

impl Load {
    pub(super) const PROPOSAL: Self =
        Self { proposals: 1, queries: 0, calls: 0, bytes: 0, answered_batches: 0 };
    pub(super) const QUERY: Self = Self { proposals: 0, queries: 1, ..Self::PROPOSAL };

    pub(super) fn combine(self, other: Self, each: fn(usize, usize) -> usize) -> Self {
        Self {
            proposals: each(self.proposals, other.proposals),
            queries: each(self.queries, other.queries),
            calls: each(self.calls, other.calls),
            bytes: each(self.bytes, other.bytes),
            answered_batches: each(self.answered_batches, other.answered_batches),
        }
    }

    /// Returns true if any amount has reached `percent` of its limit.
    pub(super) fn reaches(self, percent: usize) -> bool {
        let reaches = |amount: usize, limit: usize| 100 * amount >= percent * limit;
        reaches(self.proposals, REMOTE_REQUESTS_MAX)
            || reaches(self.queries, REMOTE_QUERIES_MAX)
            || reaches(self.calls, REMOTE_CALLS_MAX)
            || reaches(self.bytes, REMOTE_BATCH_BYTES_MAX)
            || reaches(self.answered_batches, REMOTE_ANSWERED_BATCHES_MAX)
    }
}
