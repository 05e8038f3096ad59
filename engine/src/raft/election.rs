//! Roles, terms and votes: how a replica becomes leader and stops being it.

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

    /// Whether a leader was heard so recently that nobody else is to be helped to depose it. A leader
    /// hears itself: it steps down by itself once it can't reach a majority.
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
        // The node of one that sleeps stands for it.
        let heard = |peer: &Peer| peer.progress.asleep || peer.progress.member_contact >= since;
        let own = self.config.id;
        let hears = |node| node == own || self.peer(node).is_some_and(|at| heard(&self.peers[at]));
        self.quorum_config().has_quorum(hears)
    }

    /// Enters `term` (which may be the present one) as a follower of `leader`.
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

    /// Asks whether an election could be won; a single voter need not ask.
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

    /// Enters the next term and asks for votes, when term, own vote and log are durable.
    ///
    /// `transfer`: because the leader of the present term wants it. Then requests also leave at once, so that voters store
    /// their votes while this replica stores its own. A candidate that crashes meanwhile forgets the term, and may
    /// campaign in it again with another log; the answers to its early requests name the first candidacy and do not count
    /// in the second. Voters that can't name it answer the requests that come when the own vote is durable. Nothing
    /// leaves early if log and present term are not durable: who has voted for a log could refuse the shorter one that a
    /// crash leaves, and its vote would be lost for the term.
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

    /// The same of an entry that was committed some time ago.
    pub(super) fn mark_at(&self, index: LogIndex) -> CommitMark {
        CommitMark { index, term: self.log.term_at(index).unwrap_or_default() }
    }

    /// Commits what a peer knows to be committed, if it is the same entry here. A leader counts for itself; who has lost
    /// its data may not have what it seems to have.
    pub(super) fn learn_committed(&mut self, mark: CommitMark, ready: &mut Ready) {
        let has_it = self.log.term_at(mark.index) == Some(mark.term);
        let learns = has_it && self.role != Role::Leader && self.standing == VotingStatus::Member;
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

    /// Whether this replica has just asked the same, and goes first. If two granted each other their pre-votes, both would
    /// vote for themselves in the next term, and that election would be lost: another timeout without a leader, for
    /// some of the shards that a dead node led. Of two with equal logs the one with the larger id goes first; not for
    /// long, for there may be others without whom only the other one can win.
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
            sometimes!(vote_under_way); // asked early, and again when that is no more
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

    /// Whether a vote was given to this candidacy, and not to another one of this replica in the same term: one that it
    /// forgot when it crashed or lost its disk. A voter that can't name it is asked only when the own vote is durable.
    fn answers_candidacy(&self, m: &VoteReply) -> bool {
        let own = m.candidacy.is_none() || m.candidacy == self.candidacy;
        sometimes!(vote_for_earlier_candidacy, !own);
        own
    }

    /// Whether a log that ends so is at least as good as this replica's: a later last term wins, then
    /// the longer log (Raft paper, 5.4.1).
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

    /// The first answer of each voter counts.
    fn record_vote(&mut self, from: NodeId, granted: bool) {
        if from == self.config.id {
            self.own_vote.get_or_insert(granted);
        } else if let Some(place) = self.peer(from) {
            self.peers[place].vote.get_or_insert(granted);
        }
    }

    /// The own vote must be in before anything is won, even if others make a majority: only then is
    /// the term known to be durable here.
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

    /// Draws a timeout of 1 to 2 times the configured one, longer for a replica of low priority, and starts it.
    pub(super) fn restart_election_timer(&mut self) {
        let base = self.config.election_timeout;
        let fraction = (self.next_random() >> 32) as u32;
        let nanos = (base.as_nanos() * u128::from(fraction)) >> 32;
        let extra = Duration::from_nanos(u64::try_from(nanos).unwrap_or(u64::MAX));
        self.election_timeout = base + extra + self.patience();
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
