//! The conditions that the protocol depends on. Removing each in turn tests the checker.

use std::sync::Mutex;

/// An expression in the engine, which `build.rs` puts behind a switch in its copy.
pub struct Guard {
    pub name: &'static str,
    /// The scenario that must fail without the guard.
    pub scenario: &'static str,
    pub file: &'static str,
    /// The expression. It must occur once in the file.
    pub code: &'static str,
    /// Its replacement.
    pub without: &'static str,
}

static REMOVED: Mutex<Option<&str>> = Mutex::new(None);

/// Removes `guard`, and restores all others.
pub fn remove(guard: Option<&Guard>) {
    *REMOVED.lock().expect("no holder panics") = guard.map(|guard| guard.name);
}

pub fn is_removed(name: &str) -> bool {
    *REMOVED.lock().expect("no holder panics") == Some(name)
}

pub const ALL: &[Guard] = &[
    Guard {
        name: "durable-vote",
        scenario: "election",
        file: "raft/election.rs",
        code: "self.send_after_durable(from, Message::VoteReply(reply), ready)",
        without: "ready.send(from, Message::VoteReply(reply))",
    },
    Guard {
        name: "commit-in-own-term",
        scenario: "figure-8",
        file: "raft/leader.rs",
        code: "index >= self.term_start",
        without: "true",
    },
    Guard {
        name: "commit-before-change",
        scenario: "competing-changes",
        file: "raft/reconfigure.rs",
        code: "return Err(ReconfigureRefusal::TermNotCommitted)",
        without: "()",
    },
    Guard {
        name: "term-of-known-commit",
        scenario: "known-commit",
        file: "raft/election.rs",
        code: "self.log.term_at(mark.index) == Some(mark.term)",
        without: "mark.index <= self.log.last_index()",
    },
    Guard {
        name: "round-of-read",
        scenario: "reads",
        file: "raft/leader.rs",
        code: "progress.round.max(m.round)",
        without: "self.reads.round()",
    },
    Guard {
        name: "no-vote-after-loss",
        scenario: "lost-disk",
        file: "raft/recovery.rs",
        code: "config.blank.filter(|_| !founds_alone)",
        without: "None",
    },
    Guard {
        name: "no-ack-after-loss",
        scenario: "lost-vote",
        file: "raft/leader.rs",
        code: "self.peers[slot].progress.counted",
        without: "self.peers[slot].progress.matched",
    },
    Guard {
        name: "no-read-after-loss",
        scenario: "lost-vote",
        file: "raft/leader.rs",
        code: "(node == from && m.voting_status() == VotingStatus::Member)",
        without: "node == from",
    },
    Guard {
        name: "committed-readmission",
        scenario: "lost-vote",
        file: "raft/recovery.rs",
        code: "at <= committed",
        without: "true",
    },
    Guard {
        name: "durable-readmission",
        scenario: "joining",
        file: "raft/recovery.rs",
        code: "durable <= last",
        without: "false",
    },
    Guard {
        name: "probe-all-voters",
        scenario: "bootstrap-lost-disk",
        file: "raft/recovery.rs",
        code: "(self.empty.len() >= peers)",
        without: "self.empty.len() >= peers / 2",
    },
    Guard {
        name: "skip-probed-term",
        scenario: "bootstrap-lost-disk",
        file: "raft/follower.rs",
        code: "newest > self.term",
        without: "false",
    },
    Guard {
        name: "second-probe",
        scenario: "first-commit",
        file: "raft/recovery.rs",
        code: "*newest > Term(0)",
        without: "false",
    },
    Guard {
        name: "candidacy-id",
        scenario: "early-vote-lost-disk",
        file: "raft/election.rs",
        code: "m.candidacy == self.candidacy",
        without: "true",
    },
    Guard {
        name: "non-voter-campaigns",
        scenario: "non-voter",
        file: "raft/election.rs",
        code: "(self.needed && !configuration.incoming().is_empty())",
        without: "false",
    },
    Guard {
        name: "non-voter-has-no-vote",
        scenario: "non-voter",
        file: "raft/election.rs",
        code: "self.peer(other).and_then(|slot| self.peers[slot].vote)",
        without: "if !self.quorum_config().is_voter(self.config.id) && other == self.peers[0].id { \
                  self.own_vote } else { self.peer(other).and_then(|at| self.peers[at].vote) }",
    },
    Guard {
        name: "roll-back-own-change",
        scenario: "rollback-inherited",
        file: "raft/rollback.rs",
        code: "index > self.term_start",
        without: "true",
    },
    Guard {
        name: "current-notice",
        scenario: "late-notice",
        file: "raft/removal.rs",
        code: "own <= (committed.term, committed.index)",
        without: "true",
    },
    Guard {
        name: "no-vote-after-freeing",
        scenario: "freed-voter",
        file: "raft/recovery.rs",
        code: "VotingStatus::Returning(state.incarnation)",
        without: "if self.status == VotingStatus::FREED { VotingStatus::Member } \
                  else { VotingStatus::Returning(state.incarnation) }",
    },
    Guard {
        name: "shared-ack-of-member",
        scenario: "shared-ack-lost-vote",
        file: "transport/acks.rs",
        code: "*reply == self.reply()",
        without: "reply.outcome == self.reply().outcome",
    },
    Guard {
        name: "random-ack-numbers",
        scenario: "shared-ack",
        file: "transport/acks.rs",
        code: "random / 2",
        without: "0",
    },
];
