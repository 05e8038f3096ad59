//! [`Losses`]: notices calls that end each leader that runs them.
//!
//! A command that aborts or hangs its leader leaves no trace in the log, so its retry would do the same to the next
//! leader. Ordinary failures lose attempts too: a follower holds them during an election, or a leader has no quorum.
//! After a loss, the writer therefore has the next leader commit an entry before it gets the calls. Only the failure
//! of such a leader counts, and any answer begins the count again.

use std::borrow::Cow;

use super::ClientError;
use crate::limits::CLIENT_LOST_LEADERS_MAX;

/// The writer cannot tell which of the calls in flight is the cause, so all of them get this error.
pub(super) const MAY_BE_FATAL: ClientError = ClientError::OutcomeUnknown(Cow::Borrowed(
    "one leader after another failed as soon as it had this write, so it is not sent again: it, or another write in \
     flight, may abort or hang its machine",
));

/// The leaders that have failed since the last answer.
#[derive(Default)]
pub(super) struct Losses {
    count: u8,
    /// Whether the leader has committed an entry right before the attempts in flight.
    is_leader_proven: bool,
}

impl Losses {
    /// Records that an attempt has ended without an answer, before its time was up.
    pub(super) fn note_loss(&mut self) {
        if std::mem::take(&mut self.is_leader_proven) || self.count == 0 {
            self.count += 1;
        }
    }

    pub(super) fn needs_proof(&self) -> bool {
        self.count > 0
    }

    pub(super) fn note_proof(&mut self, has_committed: bool) {
        self.is_leader_proven = has_committed;
    }

    pub(super) fn are_too_many(&self) -> bool {
        self.count >= CLIENT_LOST_LEADERS_MAX
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_proven_leader_counts_once_and_other_nodes_do_not_count() {
        let mut losses = Losses::default();
        for is_proven in [false, true, false, false, false, true] {
            assert!(!losses.are_too_many());
            losses.note_proof(is_proven);
            losses.note_loss();
            losses.note_loss();
        }
        assert!(losses.are_too_many());
    }
}
