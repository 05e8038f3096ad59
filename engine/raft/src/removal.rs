//! Freeing a replica that was removed from its shard.
//!
//! # Protocol
//! A replica cannot tell from its own log that it is out. It may have missed its removal, or may
//! have been added again since. So a replica that knows no leader sends a *removal query* to all
//! nodes. Only a leader whose committed configuration excludes the sender replies, with a *removal
//! notice* that names its last committed entry. The two are a [`ReadIndex`] and its reply with the
//! id [`REMOVAL_ID`]. The caller handles them, so they change no term and wake no replica.
//!
//! A replica whose log is not more up to date than that entry is *freed*:
//!
//! 1. It empties its log, and stores the status [`VotingStatus::FREED`] with its term and vote.
//! 2. Once that is durable, the caller deletes its files. The replica follows no leader meanwhile,
//!    and a restart repeats this step.
//! 3. It waits like a damaged replica. If a leader contacts it, it recovers under a new
//!    incarnation, and votes only after its readmission (`recovery.rs`).
//!
//! # Safety
//! A freed replica is one that lost its data, so the argument in `recovery.rs` applies. It remains
//! to show that no quorum needs it, however old the notice is. Let the notice name the entry c.
//! The configuration at c excludes the replica, so it can be a voter now only through a later entry
//! that added it as a learner. [`Raft::readiness`] promotes a learner only after it has acknowledged
//! that entry as a full member. Its log is then more up to date than c, and it ignores the notice.
//! If it was freed first, it is not a full member until it has caught up again.
//!
//! A rollback restores a voter directly (`rollback.rs`), but c never lies between a change and its
//! rollback, because a leader sends no notice while its configuration is uncommitted.

use coracle_base::{LogIndex, NodeId, Term};
use coracle_wal::sometimes;

use crate::membership::Configuration;
use crate::message::{CommitMark, Message, ReadIndex, ReadIndexReply};
use crate::ready::{Base, Ready, Role};
use crate::replica::Raft;

/// The id that marks a read index request as a removal query, and its reply as a removal notice.
pub const REMOVAL_ID: u64 = u64::MAX;

impl Raft {
    /// Returns true if this replica was removed from its shard, has discarded its data, and has not
    /// been contacted by a leader since.
    #[must_use]
    pub fn is_freed(&self) -> bool {
        self.recovery.is_freed()
    }

    /// Returns true if this replica may have stored data, and knows no leader.
    fn may_be_removed(&self) -> bool {
        self.leader.is_none()
            && matches!(self.role, Role::Follower | Role::PreCandidate)
            && (self.recovery.is_determined() || self.is_damaged())
    }

    /// Returns the query to send to all nodes, if this replica may have been removed.
    pub fn removal_query(&self) -> Option<Message> {
        // The receiver ignores the term, but no message may have term 0.
        let query = ReadIndex::new(self.term.max(Term(1)), REMOVAL_ID, self.recovery.status());
        self.may_be_removed().then_some(Message::ReadIndex(query))
    }

    /// Returns the reply to a removal query, if this replica leads and `node` is out. There is none
    /// while the leader still replicates to `node`, because that would undo the freeing.
    pub fn removal_notice(&self, node: NodeId) -> Option<Message> {
        let is_settled = self.role == Role::Leader
            && self.has_committed_in_term()
            && self.is_configuration_committed();
        let is_out = !self.configuration().is_member(node) && self.peer(node).is_none();
        let committed = self.mark_at(self.log.committed());
        let notice = ReadIndexReply { term: self.term, id: REMOVAL_ID, committed };
        (is_settled && is_out).then_some(Message::ReadIndexReply(notice))
    }

    /// Returns true if a removal notice that names `committed` allows freeing this replica.
    pub fn may_free(&self, committed: CommitMark) -> bool {
        let own = (self.log.last_term(), self.log.last_index());
        // A log that has lost entries does not show that a notice is outdated, but the term may.
        let is_current = self.recovery.may_vote() || committed.term >= self.term;
        self.may_be_removed()
            && self.transfer.is_none()
            && own <= (committed.term, committed.index)
            && is_current
    }

    /// Discards the log, and stores that the replica is freed. `incarnation` is as in
    /// [`Config::damaged`](crate::config::Config::damaged). `ready` must not hold work from earlier steps.
    pub fn free(&mut self, incarnation: u64, ready: &mut Ready) {
        let (before, index, term) = (self.begin_step(), LogIndex(0), Term(0));
        self.become_follower(self.term, None, ready);
        self.log.begin_anew(index, term);
        self.log.configure(Configuration::default());
        (self.snapshot, self.offers_held, self.needed) = (None, false, false);
        self.recovery.mark_freed(incarnation);
        ready.base = Some(Base { index, term, reset: true });
        self.store_hard_state(ready);
        self.end_step(before, ready);
    }

    /// Answers a leader's heartbeat without following it. A leader would otherwise take the replica
    /// for absent, and quiesce without ever contacting it again.
    pub(super) fn answer_while_deleting(
        &mut self,
        from: NodeId,
        message: &Message,
        ready: &mut Ready,
    ) {
        if let Message::Heartbeat(heartbeat) = message {
            sometimes!(freed_replica_added_early);
            self.become_follower(self.term.max(heartbeat.term), None, ready);
            ready.send(from, self.heartbeat_reply(0, 0));
        }
    }

    /// Lets a freed replica follow a leader again, because its files are deleted.
    pub fn finish_freeing(&mut self) {
        self.recovery.record_files_deleted();
    }

    /// Returns true if the disk may still mark this replica as freed, so that a restart would delete
    /// a new snapshot.
    pub(super) fn may_restart_as_freed(&self) -> bool {
        self.log.is_being_replaced() && self.log.base_index() == LogIndex(0)
    }

    /// Prepares a freed replica for the log that a leader is about to send, which begins with the
    /// initial voters.
    pub(super) fn begin_return(&mut self, ready: &mut Ready) {
        sometimes!(freed_replica_returned);
        let initial = Configuration::of_voters(self.config.voters.iter().copied());
        self.log.begin_with(initial.unwrap_or_default());
        self.log.begin_anew(LogIndex(0), Term(0));
        // The first record of the reset may have been in a part of the log that is damaged.
        ready.base = Some(Base { index: LogIndex(0), term: Term(0), reset: true });
    }
}

#[cfg(test)]
mod tests;
