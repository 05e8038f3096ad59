//! Decides whether a replica has caught up with its shard.
//!
//! Under steady writes a replica is always a few entries behind, so lag is measured in time. The
//! replica takes the newest commit index that it has received as its *goal*, and sets the next goal
//! once it has stored and applied that index.
//!
//! - It has caught up when it lacks nothing, or reaches a goal within an election timeout.
//! - It is behind when a goal stays open for [`BEHIND_TIMEOUTS`] election timeouts, or it needs a
//!   snapshot. The gap between the two limits keeps the result from flapping.
//! - It is also behind after a start or a loss of leader contact, until it receives a commit index.
//!
//! The commit index in a heartbeat is capped at the follower's match index, so it shows no lag. A
//! follower that gets only heartbeats asks the leader for a read index instead.

use std::time::Duration;

use coracle_base::{LogIndex, Term};
use coracle_raft::{Message, Raft, ReadIndex};
use coracle_wal::sometimes;

use crate::limits::{BEHIND_TIMEOUTS, COMMIT_QUERY_HEARTBEATS};

/// How far a replica is behind its shard.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Lag {
    /// The term in which `target` was announced; 0 if no target is known.
    term: Term,
    /// The highest index that the replica knows it needs.
    target: LogIndex,
    /// An earlier target that is not reached yet, or 0.
    goal: LogIndex,
    /// When `goal` was set, in milliseconds. A wrapping 32-bit value keeps the struct small.
    goal_set_ms: u32,
    /// Heartbeats that arrived while no target was known.
    heartbeats: u8,
    pub(super) is_caught_up: bool,
}

impl Lag {
    /// Records that the leader of `term` has `index`. A new leader may have truncated what an
    /// earlier one announced.
    fn announce(&mut self, term: Term, index: LogIndex) {
        if term > self.term {
            (self.term, self.target) = (term, index);
            self.goal = self.goal.min(index);
        } else {
            self.target = self.target.max(index);
        }
    }

    /// Returns the state at `now` of a replica that has stored and applied everything up to
    /// `reached`.
    fn at(mut self, now: Duration, reached: LogIndex, election_timeout: Duration) -> Self {
        if self.term == Term(0) {
            return self;
        }
        let now_ms = now.as_millis() as u32;
        if self.goal > LogIndex(0) {
            let age = Duration::from_millis(now_ms.wrapping_sub(self.goal_set_ms).into());
            if reached < self.goal {
                self.is_caught_up &= age <= election_timeout * BEHIND_TIMEOUTS;
                return self;
            }
            self.is_caught_up |= age <= election_timeout;
        }
        let is_reached = reached >= self.target;
        (self.goal, self.goal_set_ms) =
            (if is_reached { LogIndex(0) } else { self.target }, now_ms);
        self.is_caught_up |= is_reached;
        self
    }

    /// Updates the target from a leader's message. Returns a request for the leader's commit index,
    /// if one is needed.
    pub(super) fn observe_leader(&mut self, raft: &Raft, message: &Message) -> Option<Message> {
        let term = raft.term();
        let index = match message {
            _ if message.term() < term => return None,
            // A new leader's commit index may be outdated, but `prev_index` shows how far its log
            // reaches.
            Message::Append(m) if m.prev_index > raft.last_index() => m.commit.max(m.prev_index),
            Message::Append(m) => m.commit,
            Message::SnapshotOffer(m) => {
                self.is_caught_up &= m.index <= raft.last_index();
                m.index
            }
            Message::Quiesce(m) => m.last,
            Message::ReadIndexReply(m) => m.committed.index,
            Message::Heartbeat(m) if m.term == term && self.term == Term(0) => {
                self.heartbeats = (self.heartbeats + 1) % COMMIT_QUERY_HEARTBEATS;
                let status = raft.voting_status().filter(|_| self.heartbeats == 0)?;
                sometimes!(commit_index_requested);
                // Raft takes only the commit index from the reply, because its reads have other ids.
                return Some(Message::ReadIndex(ReadIndex::new(term, 0, status)));
            }
            _ => return None,
        };
        self.announce(message.term(), index);
        None
    }

    /// Returns the state at `now` of a replica that has `applied` this index.
    pub(super) fn updated(mut self, raft: &Raft, applied: LogIndex, now: Duration) -> Self {
        if raft.leader().is_none() {
            return Self::default();
        }
        if let Some(start) = raft.term_start() {
            self.announce(raft.term(), raft.commit().max(start));
        }
        let reached = applied.min(raft.log().durable());
        self.at(now, reached, raft.config().election_timeout)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Time in milliseconds, the announced index, the reached index, and whether the replica has
    /// caught up.
    type Step = (u64, u64, u64, bool);

    #[test]
    fn caught_up_means_keeping_pace() {
        let cases: [(&str, &[Step]); 6] = [
            ("idle", &[(0, 7, 7, true), (3_600_000, 7, 7, true)]),
            ("far behind", &[(0, 900, 5, false), (500, 900, 899, false), (9000, 900, 900, true)]),
            (
                "steady load, always a little behind",
                &[(0, 10, 5, false), (50, 20, 15, true), (100, 30, 25, true), (150, 40, 26, true)],
            ),
            (
                "a slow pass does not count, the quick one after it does",
                &[(0, 900, 5, false), (3000, 1000, 900, false), (3500, 1020, 1000, true)],
            ),
            (
                "a short stall changes nothing, a long one does",
                &[
                    (0, 7, 7, true),
                    (50, 9, 7, true),
                    (3000, 20, 9, true),
                    (7001, 30, 19, false),
                    (7050, 40, 20, false),
                    (7100, 50, 40, true),
                ],
            ),
            (
                "a write after a long quiescence",
                &[(0, 7, 7, true), (50, 8, 7, true), (3_600_000, 9, 8, true)],
            ),
        ];
        for (name, steps) in cases {
            let mut lag = Lag::default();
            for &(ms, announced, reached, expected) in steps {
                lag.announce(Term(1), LogIndex(announced));
                lag = lag.at(Duration::from_millis(ms), LogIndex(reached), Duration::from_secs(1));
                assert_eq!(lag.is_caught_up, expected, "{name}, at {ms} ms");
            }
        }
    }

    #[test]
    fn only_the_current_leader_says_how_far_the_shard_is() {
        let at = |lag: Lag| lag.at(Duration::ZERO, LogIndex(8), Duration::from_secs(1));
        let mut lag = at(Lag::default());
        assert!(!lag.is_caught_up, "no leader was heard");
        lag.announce(Term(1), LogIndex(10));
        lag = at(lag);
        assert!(!lag.is_caught_up);
        lag.announce(Term(2), LogIndex(8));
        assert!(at(lag).is_caught_up, "entries 9 and 10 were never committed");
    }
}
