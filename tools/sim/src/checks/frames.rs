//! Checks the promises of each frame against the sender's disk at the time of sending.
//!
//! | message | promises |
//! |---|---|
//! | Vote | the term, own vote and advertised log are durable; in a transfer, the previous term and the log |
//! | VoteReply, granted | term and vote are durable |
//! | AppendReply, accepted | the term, and the log up to `matched`, equal to the leader's, are durable |
//! | Append, Heartbeat | the sender leads the term; the commit index names committed entries |
//! | HeartbeatReply | nothing durable; the sender has seen the term, and confirms the read round |
//! | Quiesce | same as a heartbeat |
//! | Quiesced, ReadIndex | nothing durable; the sender has seen the term |
//! | ReadIndexReply | the sender leads the term, and the entry that it names is committed |
//! | PreVote, PreVoteReply | nothing |
//!
//! A frame may wait in a buffer while its sender continues. If the sender's disk has reached a
//! later term by then, the state promised in the earlier term may be gone, or may never have been
//! written. This is safe because the sender will not act in the earlier term again.

use coracle_base::{LogIndex, NodeId, ShardId, Term};
use coracle_engine::transport::wire::Frame;
use coracle_raft::{
    AppendOutcome, AppendReply, BootstrapProbeMessage, BootstrapProbeReplyMessage, CommitMark,
    Message, Vote,
};

use super::violation::{Checked, Invariant, Violation, fail};
use super::{Checker, DurableShard};

impl Checker {
    /// Checks a frame that `from` is sending to `to`.
    ///
    /// # Errors
    /// Returns the first violation found.
    pub fn sent(&mut self, from: NodeId, to: NodeId, frame: &Frame) -> Checked {
        let Frame::Raft { shard, message } = frame else { return Ok(()) };
        if !shard.is_fixed() {
            return Ok(());
        }
        self.looks += 1;
        self.check_message(from, to, *shard, message)
            .map_err(|violation| Box::new(violation.on(from, *shard).term(message.term())))
    }

    fn check_message(
        &mut self,
        from: NodeId,
        to: NodeId,
        shard: ShardId,
        message: &Message,
    ) -> Checked {
        match message {
            Message::PreVote(_) | Message::PreVoteReply(_) | BootstrapProbeMessage(_) => Ok(()),
            BootstrapProbeReplyMessage(m) => self.check_term(from, shard, m.term),
            Message::Vote(m) => self.check_candidate(from, shard, m),
            Message::VoteReply(m) if !m.granted => self.check_term(from, shard, m.term),
            Message::VoteReply(m) => self.check_vote(from, to, shard, m.term),
            Message::AppendReply(m) => self.check_ack(from, to, shard, m),
            Message::HeartbeatReply(m) => {
                if let Some(truth) = self.shards.get_mut(shard.0 as usize) {
                    let newest = truth.answered.entry((to, from, m.term)).or_default();
                    *newest = m.round.max(*newest);
                }
                self.check_term(from, shard, m.term)
            }
            Message::Append(m) => self.check_leader(from, shard, m.term, m.commit),
            Message::Heartbeat(m) => self.check_leader(from, shard, m.term, m.commit),
            Message::TimeoutNow(m) => self.check_leader(from, shard, m.term, LogIndex(0)),
            Message::SnapshotOffer(m) => self.check_leader(from, shard, m.term, m.index),
            Message::Quiesce(m) => self.check_leader(from, shard, m.term, m.last),
            Message::Quiesced(m) => self.check_term(from, shard, m.term),
            Message::ReadIndex(m) if m.id == u64::MAX => Ok(()), // a removal query
            Message::ReadIndex(m) => self.check_term(from, shard, m.term),
            Message::ReadIndexReply(m) => {
                self.check_leader(from, shard, m.term, m.committed.index)?;
                self.check_mark(shard, m.committed)
            }
        }
    }

    fn check_vote(&mut self, from: NodeId, to: NodeId, shard: ShardId, term: Term) -> Checked {
        if let Some(truth) = self.shards.get_mut(shard.0 as usize) {
            truth.note_vote(term, to, from);
        }
        let Some(disk) = self.on_disk(from, shard)? else { return Ok(()) };
        let given = disk.votes.get(&term);
        if given == Some(&to) || (given.is_none() && disk.hard_state.term > term) {
            return Ok(());
        }
        let expected = format!("a vote for node {to} on disk");
        fail(Violation::new(Invariant::VotePromise, expected, describe(disk, term)))
    }

    fn check_candidate(&mut self, from: NodeId, shard: ShardId, vote: &Vote) -> Checked {
        // The leader of this term may have overwritten the candidate's entries while the request
        // was queued.
        let leader = self.truth(shard).and_then(|truth| truth.leaders.get(&vote.term));
        let lost = leader.is_some_and(|leader| *leader != from);
        let Some(disk) = self.on_disk(from, shard)? else { return Ok(()) };
        if disk.hard_state.term > vote.term && !disk.votes.contains_key(&vote.term) {
            return Ok(());
        }
        let has = disk.has_term(vote.last_index, vote.last_term);
        if vote.transfer && disk.hard_state.term.0 + 1 == vote.term.0 && has {
            return Ok(()); // own vote not yet written
        }
        if disk.votes.get(&vote.term) != Some(&from) {
            let expected = "the candidate's vote for itself on disk";
            let seen = describe(disk, vote.term);
            return fail(Violation::new(Invariant::CandidatePromise, expected, seen));
        }
        if !lost && disk.hard_state.term == vote.term && !has {
            let expected = format!("an entry of term {} on disk", vote.last_term);
            let seen = disk.log().describe(vote.last_index);
            let violation = Violation::new(Invariant::CandidatePromise, expected, seen);
            return fail(violation.index(vote.last_index));
        }
        Ok(())
    }

    fn check_ack(&mut self, from: NodeId, to: NodeId, shard: ShardId, m: &AppendReply) -> Checked {
        let AppendOutcome::Accepted { matched } = m.outcome else {
            return self.check_term(from, shard, m.term);
        };
        if let Some(truth) = self.shards.get_mut(shard.0 as usize) {
            let furthest = truth.acknowledged.entry((to, from)).or_default();
            *furthest = (m.term, matched).max(*furthest);
        }
        // Compare with the leader's log only while it still leads, because a deposed leader may
        // have overwritten the entries that it sent.
        let leader = self.leads(to, shard, m.term) && self.is_leading(to, shard, m.term);
        let leaders = leader.then(|| self.link(to, shard, matched));
        let Some(disk) = self.on_disk(from, shard)? else { return Ok(()) };
        if disk.hard_state.term > m.term {
            return Ok(());
        }
        let violation = |expected: String, seen: String| {
            fail(Violation::new(Invariant::AckPromise, expected, seen).index(matched))
        };
        if disk.hard_state.term < m.term {
            let seen = format!("term {}", disk.hard_state.term);
            return violation(format!("term {} on disk", m.term), seen);
        }
        if disk.log.at(matched).or(disk.log().at(matched)).is_none()
            && !disk.was_freed_with(matched)
        {
            let seen = disk.log().describe(matched);
            return violation("the acknowledged entry on disk".to_owned(), seen);
        }
        match leaders {
            // The leader may be gone, or may have restarted without some of the entries that it
            // sent.
            None | Some(None) => Ok(()),
            Some(Some(chain)) if disk.has(matched, chain) || disk.had(matched, chain) => Ok(()),
            Some(Some(_)) => {
                let seen = disk.log().describe(matched);
                violation(format!("the log of the leader, node {to}, on disk"), seen)
            }
        }
    }

    fn check_leader(
        &mut self,
        from: NodeId,
        shard: ShardId,
        term: Term,
        commit: LogIndex,
    ) -> Checked {
        // A replica that is elected and steps down within one turn is never observed as leader.
        // Treat it as the leader if it voted for itself.
        let voted =
            self.on_disk(from, shard)?.is_none_or(|disk| disk.votes.get(&term) == Some(&from));
        if voted && let Some(truth) = self.shards.get_mut(shard.0 as usize) {
            truth.leaders.entry(term).or_insert(from);
        }
        if !self.leads(from, shard, term) {
            let known = self.truth(shard).and_then(|truth| truth.leaders.get(&term));
            let seen = match known {
                Some(leader) => format!("it from node {from}; node {leader} leads the term"),
                None => format!("it from node {from}; the term has no leader"),
            };
            return fail(Violation::new(Invariant::Impersonation, "a message of a leader", seen));
        }
        let committed = self.committed(shard);
        if commit > committed {
            let expected = format!("a commit index of at most {committed}");
            let violation =
                Violation::new(Invariant::CommitAnnounced, expected, commit.to_string());
            return fail(violation.index(commit));
        }
        Ok(())
    }

    /// Checks that an entry announced as committed matches the committed entry.
    fn check_mark(&self, shard: ShardId, mark: CommitMark) -> Checked {
        let Some(truth) = self.truth(shard) else { return Ok(()) };
        let known = truth.committed.at(mark.index).map(|link| link.term);
        // The sender reports term 0 if the committed entry is no longer in its log.
        if mark.term == Term(0) || known.is_none_or(|term| term == mark.term) {
            return Ok(());
        }
        let expected = format!("{}, as committed", truth.committed.describe(mark.index));
        let seen = format!("one of term {}", mark.term);
        fail(Violation::new(Invariant::CommitAnnounced, expected, seen).index(mark.index))
    }

    /// Checks that a reply's term is not above the sender's own term.
    fn check_term(&mut self, from: NodeId, shard: ShardId, term: Term) -> Checked {
        let mirror = self.truth(shard).and_then(|truth| truth.mirrors.get(&from));
        let Some(known) = mirror.map(|mirror| mirror.state.term) else { return Ok(()) };
        if term > known {
            let expected = format!("a term of at most {known}, the sender's own");
            let seen = format!("an answer of term {term}");
            return fail(Violation::new(Invariant::Impersonation, expected, seen));
        }
        Ok(())
    }
}

fn describe(disk: &DurableShard, term: Term) -> String {
    match disk.votes.get(&term) {
        Some(vote) => format!("a vote for node {vote} in term {term}"),
        None => format!("no vote in term {term}; the disk is in term {}", disk.hard_state.term),
    }
}
