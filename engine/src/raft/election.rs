//! Leader election: roles, terms and votes.

use std::num::NonZeroU64;
use std::time::Duration;

use crate::raft::message::{
    CommitMark, EntryKind, Message, PreVote, PreVoteReply, Vote, VoteReply, VotingStatus,
};
use crate::raft::progress::Progress;
use crate::raft::quiescence::Quiescence;
use crate::raft::quorum::VoteResult;
use crate::raft::ready::{Ready, Role};
use crate::raft::replica::{Peer, Raft};
use crate::{LogIndex, NodeId, Term};

impl Raft {
    pub(super) fn on_tick(&mut self, now: Duration, ready: &mut Ready) {
        self.now = self.now.max(now);
        self.tick_quiet();
        if self.is_asleep() {
            return;
        }
        if !self.may_vote() {
            self.ask_whether_new(ready);
        } else if self.role != Role::Leader {
            if self.now >= self.election_due && !self.is_quiet() {
                if self.may_campaign() {
                    self.campaign(ready);
                } else {
                    self.become_follower(self.term, None, ready); // and waits for another leader
                }
            }
        } else if self.now >= self.heartbeat_due {
            self.heartbeat_due = self.now + self.config.heartbeat_interval;
            if self.hears_majority() {
                self.count_beat();
                self.send_periodic_heartbeats(ready);
                self.put_to_sleep(ready);
                if let Some(successor) = self.preferred_successor() {
                    self.prefer(successor);
                }
            } else {
                sometimes!(check_quorum_failed);
                self.become_follower(self.term, None, ready);
            }
        }
    }

    /// Returns true if there was leader contact so recently that this replica must not help depose
    /// the leader. Always true on a leader, which steps down by itself if it cannot reach a
    /// majority.
    pub(super) fn hears_leader(&self) -> bool {
        match self.role {
            Role::Leader => true,
            _ => {
                let recent = self.now < self.leader_contact + self.config.election_timeout;
                self.leader.is_some() && (recent || self.is_asleep())
            }
        }
    }

    fn hears_majority(&self) -> bool {
        let since = self.now.saturating_sub(self.config.election_timeout);
        // For a quiescent follower, node heartbeats count as contact.
        let heard = |peer: &Peer| peer.progress.asleep || peer.progress.member_contact >= since;
        let own = self.config.id;
        let hears = |node| node == own || self.peer(node).is_some_and(|at| heard(&self.peers[at]));
        self.quorum_config().has_quorum(hears)
    }

    /// Becomes a follower of `leader` in `term`, which may be the current term.
    pub(super) fn become_follower(
        &mut self,
        term: Term,
        leader: Option<NodeId>,
        ready: &mut Ready,
    ) {
        assert!(term >= self.term, "terms never decrease");
        if term > self.term {
            sometimes!(term_change_in_flight, self.log.durable() < self.log.last_index());
            self.term = term;
            self.vote = None;
        }
        self.reads.fail(&mut ready.reads_failed);
        self.uncommitted = 0;
        self.peers.retain(|peer| peer.leaving.is_none());
        self.role = Role::Follower;
        self.leader = leader;
        self.quiescence = Quiescence::default();
        if leader.is_some() {
            self.leader_contact = self.now;
        }
        self.restart_election_timer();
    }

    /// Starts a pre-vote. A sole voter skips it and becomes a candidate.
    fn campaign(&mut self, ready: &mut Ready) {
        if self.is_only_voter() {
            self.become_candidate(false, ready);
            return;
        }
        sometimes!(vote_split, self.role == Role::Candidate);
        sometimes!(pre_vote_unanswered, self.role == Role::PreCandidate);
        self.role = Role::PreCandidate;
        self.leader = None;
        self.needed = false;
        self.restart_election_timer();
        self.clear_votes();
        self.own_vote = Some(true);
        let question = PreVote {
            term: Term(self.term.0 + 1),
            last_index: self.log.last_index(),
            last_term: self.log.last_term(),
            committed: self.commit_mark(),
        };
        for peer in self.peers.iter().filter(|peer| self.counts(peer)) {
            ready.send(peer.id, Message::PreVote(question));
        }
    }

    /// Enters the next term, and requests votes once the term, this replica's vote and the log are
    /// durable.
    ///
    /// `transfer` is set if the current leader requested the election. Requests are then also sent
    /// immediately, so that voters persist their votes while this replica persists its own. A
    /// candidate that crashes in between forgets the term, and may campaign in it again with a
    /// different log. Replies to its early requests name the first candidacy, so they do not count
    /// in the second. Voters that cannot name a candidacy answer only the requests sent after this
    /// replica's vote is durable.
    ///
    /// No request is sent early unless the log and the current term are durable. Otherwise a voter
    /// that had voted for the log could reject the shorter log left by a crash, and its vote would
    /// be lost for the term.
    pub(super) fn become_candidate(&mut self, transfer: bool, ready: &mut Ready) {
        let at_once = transfer && self.is_durable(self.log.last_index());
        self.term = Term(self.term.0 + 1);
        self.vote = Some(self.config.id);
        self.role = Role::Candidate;
        self.leader = None;
        self.restart_election_timer();
        self.clear_votes();
        let candidacy = Some(NonZeroU64::MIN | self.next_random());
        self.candidacy = candidacy;
        let (term, committed) = (self.term, self.commit_mark());
        let own = VoteReply { term, granted: true, committed, candidacy };
        self.send_after_durable(self.config.id, Message::VoteReply(own), ready);
        let (last_index, last_term) = (self.log.last_index(), self.log.last_term());
        let request =
            Vote { term, last_index, last_term, transfer, committed, candidacy, early: false };
        sometimes!(vote_asked_at_once, at_once);
        for peer in self.peers.iter().filter(|peer| self.counts(peer)) {
            if at_once {
                ready.send(peer.id, Message::Vote(Vote { early: true, ..request }));
            }
            self.send_after_durable(peer.id, Message::Vote(request), ready);
        }
    }

    fn become_leader(&mut self, ready: &mut Ready) {
        self.role = Role::Leader;
        self.leader = Some(self.config.id);
        self.quiescence = Quiescence::default();
        self.heartbeat_due = self.now + self.config.heartbeat_interval;
        let (commit, last) = (self.log.committed(), self.log.last_index());
        for peer in &mut self.peers {
            *peer.progress = Progress::new(last, self.now, &self.config);
        }
        self.uncommitted = self.log.cost_between(commit.next(), last);
        self.term_start = last.next();
        self.lease.begin_term();
        self.append_own(EntryKind::Noop, bytes::Bytes::new());
        self.replicate_to_all(ready);
    }

    fn commit_mark(&self) -> CommitMark {
        self.mark_at(self.log.committed())
    }

    /// Returns the commit mark of an earlier committed entry.
    pub(super) fn mark_at(&self, index: LogIndex) -> CommitMark {
        CommitMark { index, term: self.log.term_at(index).unwrap_or_default() }
    }

    /// Advances the commit index to a peer's commit mark, if the local log has the same entry. A
    /// leader computes its own commit index, and a replica that has lost data cannot trust its log,
    /// so both ignore the mark.
    pub(super) fn learn_committed(&mut self, mark: CommitMark, ready: &mut Ready) {
        let has_it = self.log.term_at(mark.index) == Some(mark.term);
        let learns =
            has_it && self.role != Role::Leader && self.voting_status == VotingStatus::Member;
        if learns && mark.index > self.log.committed() {
            sometimes!(commit_learned_of_vote);
            self.commit_to(mark.index, ready);
        }
    }

    pub(super) fn on_pre_vote(&mut self, from: NodeId, m: PreVote, ready: &mut Ready) {
        self.learn_committed(m.committed, ready);
        let up_to_date = self.is_up_to_date(m.last_term, m.last_index);
        let can_win = m.term > self.term && up_to_date;
        let granted = can_win && !self.asks_before(from, &m);
        sometimes!(pre_vote_asked_at_once, can_win && !granted);
        let term = if granted { m.term } else { self.term };
        let committed = self.commit_mark();
        ready.send(from, Message::PreVoteReply(PreVoteReply { term, granted, committed }));
        self.needed |= !up_to_date && !self.hears_leader();
    }

    /// Returns true if this replica has just started its own pre-vote and wins the tie-break
    /// against `other`.
    ///
    /// If two replicas granted each other's pre-votes, both would vote for themselves and split the
    /// election. Some of the shards that a dead node led would then be leaderless for another
    /// timeout. With equal logs the larger id wins, but only briefly, because `other` may be the
    /// only one that can reach a majority.
    fn asks_before(&self, other: NodeId, m: &PreVote) -> bool {
        let asked = self.election_due.saturating_sub(self.election_timeout);
        self.role == Role::PreCandidate
            && self.now < asked + self.config.heartbeat_interval
            && (m.last_term, m.last_index) == (self.log.last_term(), self.log.last_index())
            && self.config.id > other
    }

    pub(super) fn on_pre_vote_reply(&mut self, from: NodeId, m: PreVoteReply, ready: &mut Ready) {
        self.learn_committed(m.committed, ready);
        if self.role != Role::PreCandidate || (m.granted && m.term.0 != self.term.0 + 1) {
            return;
        }
        self.record_vote(from, m.granted);
        match self.tally() {
            VoteResult::Pending => {}
            VoteResult::Won => self.become_candidate(false, ready),
            VoteResult::Lost => {
                sometimes!(pre_vote_lost);
                self.become_follower(self.term, None, ready);
            }
        }
    }

    pub(super) fn on_vote(&mut self, from: NodeId, m: Vote, ready: &mut Ready) {
        self.learn_committed(m.committed, ready);
        let free = match self.vote {
            Some(vote) => vote == from,
            None => self.leader.is_none(),
        };
        let (term, committed, candidacy) = (self.term, self.commit_mark(), m.candidacy);
        if free && candidacy.is_some() && candidacy == self.candidacy {
            sometimes!(vote_under_way); // the regular request that follows an early one
            return;
        }
        if free && self.is_up_to_date(m.last_term, m.last_index) {
            sometimes!(vote_repeated, self.vote.is_some());
            (self.vote, self.candidacy) = (Some(from), candidacy);
            self.restart_election_timer();
            let reply = VoteReply { term, granted: true, committed, candidacy };
            self.send_after_durable(from, Message::VoteReply(reply), ready);
        } else {
            sometimes!(vote_log_behind, free);
            let reply = VoteReply { term, granted: false, committed, candidacy };
            ready.send(from, Message::VoteReply(reply));
        }
    }

    pub(super) fn on_vote_reply(&mut self, from: NodeId, m: VoteReply, ready: &mut Ready) {
        self.learn_committed(m.committed, ready);
        if self.role != Role::Candidate || !self.answers_candidacy(&m) {
            return;
        }
        self.record_vote(from, m.granted);
        match self.tally() {
            VoteResult::Pending => {}
            VoteResult::Won => self.become_leader(ready),
            VoteResult::Lost => {
                sometimes!(vote_lost);
                self.become_follower(self.term, None, ready);
            }
        }
    }

    /// Returns true if a vote is for the current candidacy, and not for an earlier one in the same
    /// term that was lost in a crash or with the disk. A voter that cannot name the candidacy is
    /// asked only after this replica's vote is durable.
    fn answers_candidacy(&self, m: &VoteReply) -> bool {
        let own = m.candidacy.is_none() || m.candidacy == self.candidacy;
        sometimes!(vote_for_earlier_candidacy, !own);
        own
    }

    /// Returns true if a log with this last entry is at least as up to date as the local log: the
    /// later last term wins, then the longer log (Raft paper, 5.4.1).
    fn is_up_to_date(&self, last_term: Term, last_index: LogIndex) -> bool {
        (last_term, last_index) >= (self.log.last_term(), self.log.last_index())
    }

    fn counts(&self, peer: &Peer) -> bool {
        self.quorum_config().is_voter(peer.id)
    }

    fn clear_votes(&mut self) {
        self.own_vote = None;
        for peer in &mut self.peers {
            peer.vote = None;
        }
    }

    /// Records a vote. Only each voter's first reply counts.
    fn record_vote(&mut self, from: NodeId, granted: bool) {
        if from == self.config.id {
            self.own_vote.get_or_insert(granted);
        } else if let Some(place) = self.peer(from) {
            self.peers[place].vote.get_or_insert(granted);
        }
    }

    /// Counts the votes. Winning requires this replica's own vote even if the others form a
    /// majority, because only that vote shows that the term is durable here.
    fn tally(&self) -> VoteResult {
        let result = self.quorum_config().vote(|node| match node {
            own if own == self.config.id => self.own_vote,
            other => self.peer(other).and_then(|place| self.peers[place].vote),
        });
        if self.own_vote.is_none() && result == VoteResult::Won {
            sometimes!(own_vote_awaited);
            return VoteResult::Pending;
        }
        result
    }

    /// Restarts the election timer with a random timeout of 1 to 2 times the configured one, or
    /// longer for a replica of low priority.
    pub(super) fn restart_election_timer(&mut self) {
        let base = self.config.election_timeout;
        let fraction = (self.next_random() >> 32) as u32;
        let nanos = (base.as_nanos() * u128::from(fraction)) >> 32;
        let extra = Duration::from_nanos(u64::try_from(nanos).unwrap_or(u64::MAX));
        self.election_timeout = base + extra + self.campaign_delay();
        self.election_due = self.now + self.election_timeout;
    }

    /// SplitMix64 (Steele, Lea, Flood 2014).
    fn next_random(&mut self) -> u64 {
        self.random = self.random.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.random;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ (z >> 31)
    }
}
