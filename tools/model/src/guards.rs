//! The conditions that the protocol depends on. Removing each in turn tests the checker.

use std::sync::Mutex;

use crate::violation::Kind;

/// An expression in the engine, which `build.rs` puts behind a switch in its copy.
pub struct Guard {
    pub name: &'static str,
    /// The scenario that must fail without the guard.
    pub scenario: &'static str,
    /// The violation that the search must then find.
    pub prevents: Kind,
    pub file: &'static str,
    /// The expression. It must occur once in the file. A leading `=> ` selects a match arm's value.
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
        prevents: Kind::TwoLeaders,
        file: "raft/src/election.rs",
        code: "self.send_after_durable(from, Message::VoteReply(reply), ready)",
        without: "ready.send(from, Message::VoteReply(reply))",
    },
    Guard {
        name: "durable-on-leader",
        scenario: "leader-write",
        prevents: Kind::LostEntry,
        file: "raft/src/leader.rs",
        code: "=> self.log.durable()",
        without: "self.log.last_index()",
    },
    Guard {
        name: "commit-in-own-term",
        scenario: "figure-8",
        prevents: Kind::LostEntry,
        file: "raft/src/leader.rs",
        code: "index >= self.term_start",
        without: "true",
    },
    Guard {
        name: "commit-before-change",
        scenario: "competing-changes",
        prevents: Kind::LostEntry,
        file: "raft/src/reconfigure.rs",
        code: "return Err(ReconfigureRefusal::TermNotCommitted)",
        without: "()",
    },
    Guard {
        name: "term-of-known-commit",
        scenario: "known-commit",
        prevents: Kind::LostEntry,
        file: "raft/src/election.rs",
        code: "self.log.term_at(mark.index) == Some(mark.term)",
        without: "mark.index <= self.log.last_index()",
    },
    Guard {
        name: "round-of-read",
        scenario: "reads",
        prevents: Kind::StaleRead,
        file: "raft/src/leader.rs",
        code: "progress.round.max(m.round)",
        without: "self.reads.round()",
    },
    Guard {
        name: "commit-before-read",
        scenario: "new-leader-read",
        prevents: Kind::StaleRead,
        file: "raft/src/leader.rs",
        code: "!self.has_committed_in_term() || !self.reads.begin(self.log.committed())",
        without: "!self.reads.begin(self.log.committed())",
    },
    Guard {
        name: "commit-before-follower-read",
        scenario: "new-leader-read",
        prevents: Kind::StaleRead,
        file: "raft/src/leader.rs",
        code: "self.has_committed_in_term() && self.quorum_config().has_quorum(confirms)",
        without: "self.quorum_config().has_quorum(confirms)",
    },
    Guard {
        name: "id-of-read",
        scenario: "read-after-restart",
        prevents: Kind::StaleRead,
        file: "raft/src/reads.rs",
        code: "request.id == id",
        without: "true",
    },
    Guard {
        name: "random-read-ids",
        scenario: "read-after-restart",
        prevents: Kind::StaleRead,
        file: "raft/src/reads.rs",
        code: "seed.rotate_left(17)",
        without: "0_u64",
    },
    Guard {
        name: "no-vote-after-loss",
        scenario: "lost-disk",
        prevents: Kind::LostEntry,
        file: "raft/src/recovery.rs",
        code: "config.blank.filter(|_| !founds_alone)",
        without: "None",
    },
    Guard {
        name: "no-ack-after-loss",
        scenario: "lost-vote",
        prevents: Kind::LostEntry,
        file: "raft/src/leader.rs",
        code: "self.peers[slot].progress.counted",
        without: "self.peers[slot].progress.matched",
    },
    Guard {
        name: "no-read-after-loss",
        scenario: "lost-vote",
        prevents: Kind::StaleRead,
        file: "raft/src/leader.rs",
        code: "(node == from && m.voting_status() == VotingStatus::Member)",
        without: "node == from",
    },
    Guard {
        name: "committed-readmission",
        scenario: "lost-vote",
        prevents: Kind::LostEntry,
        file: "raft/src/recovery.rs",
        code: "at <= committed",
        without: "true",
    },
    Guard {
        name: "durable-readmission",
        scenario: "joining",
        prevents: Kind::NoProgress,
        file: "raft/src/recovery.rs",
        code: "durable <= last",
        without: "false",
    },
    Guard {
        name: "probe-all-voters",
        scenario: "bootstrap-lost-disk",
        prevents: Kind::LostEntry,
        file: "raft/src/recovery.rs",
        code: "(self.empty.len() >= peers)",
        without: "self.empty.len() >= peers / 2",
    },
    Guard {
        name: "skip-probed-term",
        scenario: "bootstrap-lost-disk",
        prevents: Kind::TwoLeaders,
        file: "raft/src/follower.rs",
        code: "newest > self.term",
        without: "false",
    },
    Guard {
        name: "second-probe",
        scenario: "first-commit",
        prevents: Kind::LostEntry,
        file: "raft/src/recovery.rs",
        code: "*newest > Term(0)",
        without: "false",
    },
    Guard {
        name: "durable-own-vote",
        scenario: "repeated-transfer",
        prevents: Kind::TwoLeaders,
        file: "raft/src/election.rs",
        code: "self.own_vote.is_none()",
        without: "false",
    },
    Guard {
        name: "candidacy-id",
        scenario: "early-vote-lost-disk",
        prevents: Kind::TwoLeaders,
        file: "raft/src/election.rs",
        code: "m.candidacy == self.candidacy",
        without: "true",
    },
    Guard {
        name: "one-change-at-a-time",
        scenario: "two-changes",
        prevents: Kind::LostEntry,
        file: "raft/src/reconfigure.rs",
        code: "return Err(ReconfigureRefusal::UnderWay { index })",
        without: "()",
    },
    Guard {
        name: "old-voters-commit",
        scenario: "joint-shrink",
        prevents: Kind::LostEntry,
        file: "raft/src/quorum.rs",
        code: "majority_committed(outgoing)",
        without: "LogIndex(u64::MAX)",
    },
    Guard {
        name: "old-voters-elect",
        scenario: "joint-shrink",
        prevents: Kind::TwoLeaders,
        file: "raft/src/quorum.rs",
        code: "majority_vote(outgoing)",
        without: "VoteResult::Won",
    },
    Guard {
        name: "new-voters-commit",
        scenario: "joint-grow",
        prevents: Kind::LostEntry,
        file: "raft/src/quorum.rs",
        code: "majority_committed(incoming)",
        without: "majority_committed(if outgoing.is_empty() { incoming } else { &mut [] })",
    },
    Guard {
        name: "new-voters-elect",
        scenario: "joint-grow",
        prevents: Kind::TwoLeaders,
        file: "raft/src/membership.rs",
        code: "self.incoming.iter().map(&answer)",
        without: "(if self.is_joint() { &self.outgoing } else { &self.incoming }).iter().map(&answer)",
    },
    Guard {
        name: "non-voter-campaigns",
        scenario: "non-voter",
        prevents: Kind::NoProgress,
        file: "raft/src/election.rs",
        code: "(self.needed && !configuration.incoming().is_empty())",
        without: "false",
    },
    Guard {
        name: "non-voter-has-no-vote",
        scenario: "non-voter",
        prevents: Kind::TwoLeaders,
        file: "raft/src/election.rs",
        code: "self.peer(other).and_then(|slot| self.peers[slot].vote)",
        without: "if !self.quorum_config().is_voter(self.config.id) && other == self.peers[0].id { \
                  self.own_vote } else { self.peer(other).and_then(|at| self.peers[at].vote) }",
    },
    Guard {
        name: "roll-back-own-change",
        scenario: "rollback-inherited",
        prevents: Kind::LostEntry,
        file: "raft/src/rollback.rs",
        code: "index > self.term_start",
        without: "true",
    },
    Guard {
        name: "roll-back-stored-change",
        scenario: "rollback",
        prevents: Kind::TwoChanges,
        file: "raft/src/rollback.rs",
        code: "previous.has_quorum(has_stored)",
        without: "true",
    },
    Guard {
        name: "roll-back",
        scenario: "rollback-lost-disk",
        prevents: Kind::NoProgress,
        file: "raft/src/rollback.rs",
        code: "is_stalled.then_some(index)",
        without: "None",
    },
    Guard {
        name: "no-contact-after-loss",
        scenario: "rollback-lost-disk",
        prevents: Kind::NoProgress,
        file: "raft/src/leader.rs",
        code: "peer.progress.member_contact >= since",
        without: "peer.progress.contact >= since",
    },
    // A removed node stays a peer until its removal is committed. Either of the two checks is
    // therefore enough, and this removes both.
    Guard {
        name: "committed-removal",
        scenario: "rollback-freeing",
        prevents: Kind::FreedVoter,
        file: "raft/src/removal.rs",
        code: "(is_settled && is_out)",
        without: "self.role == Role::Leader && self.has_committed_in_term() \
                  && !self.configuration().is_member(node)",
    },
    Guard {
        name: "committed-inherited-removal",
        scenario: "rollback-freeing",
        prevents: Kind::FreedVoter,
        file: "raft/src/removal.rs",
        code: "is_settled && is_out",
        without: "self.role == Role::Leader && is_out",
    },
    Guard {
        name: "current-notice",
        scenario: "late-notice",
        prevents: Kind::FreedVoter,
        file: "raft/src/removal.rs",
        code: "own <= (committed.term, committed.index)",
        without: "true",
    },
    Guard {
        name: "term-of-notice",
        scenario: "notice-lost-disk",
        prevents: Kind::FreedVoter,
        file: "raft/src/removal.rs",
        code: "committed.term >= self.term",
        without: "true",
    },
    Guard {
        name: "no-vote-after-freeing",
        scenario: "freed-voter",
        prevents: Kind::LostEntry,
        file: "raft/src/recovery.rs",
        code: "VotingStatus::Returning(state.incarnation)",
        without: "if self.status == VotingStatus::FREED { VotingStatus::Member } \
                  else { VotingStatus::Returning(state.incarnation) }",
    },
    Guard {
        name: "shared-ack-of-member",
        scenario: "shared-ack-lost-vote",
        prevents: Kind::LostEntry,
        file: "core/src/transport/acks.rs",
        code: "*reply == self.reply()",
        without: "reply.outcome == self.reply().outcome",
    },
    Guard {
        name: "random-ack-numbers",
        scenario: "shared-ack",
        prevents: Kind::LostEntry,
        file: "core/src/transport/acks.rs",
        code: "random / 2",
        without: "0",
    },
];
