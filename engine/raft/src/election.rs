//! Elections: how a replica changes its term and role, votes, and hands over leadership.
//!
//! ```text
//! follower --timeout--> pre-candidate --majority--> candidate --majority--> leader
//!     \-----------------TimeoutNow----------------------^
//! ```
//! A pre-vote changes no term, so a replica that cannot win is harmless. A replica becomes a
//! follower again when it loses, finds a leader, or sees a later term. It grants one vote per term,
//! only to a log that is at least as up to date as its own, and sends the vote once it is durable.
//! It ignores requests while it has leader contact or owes a lease promise (`lease.rs`), unless
//! the leader itself asked for the election.
//!
//! A leader asks for an election in a transfer, which its caller requests or a voter of higher
//! priority causes. This file chooses the target; `transfer.rs` and `priority.rs` have the rules.

use std::num::NonZeroU64;
use std::time::Duration;

use bytes::Bytes;
use coracle_base::{LogIndex, NodeId, Term};
use coracle_wal::{often, sometimes};

use crate::limits::PRIORITY_PAUSE_TIMEOUTS;
use crate::message::{
    CommitMark, EntryKind, Message, PreVote, PreVoteReply, TimeoutNow, Vote, VoteReply,
};
use crate::priority::declines;
use crate::progress::{Progress, State};
use crate::quiescence::Quiescence;
use crate::quorum::VoteResult;
use crate::ready::{Ready, Role, TransferOutcome, TransferRefusal};
use crate::replica::{Peer, Raft};
use crate::transfer::Transfer;

/// Terms and the election timer.
impl Raft {
    /// Enters the later term of a message, if the message proves that the term has begun. Returns
    /// true if the message should be handled.
    pub(super) fn enter_term_of(
        &mut self,
        from: NodeId,
        message: &Message,
        ready: &mut Ready,
    ) -> bool {
        if self.leader == Some(from) && self.grace_ms > 0 && matches!(message, Message::PreVote(_))
        {
            // The leader has stepped down or restarted, so its node's health says nothing about it.
            sometimes!(leader_asked_for_pre_vote);
            self.become_follower(self.term, None, ready);
        }
        let leader = match message {
            // A pre-vote names a term that may never begin, so do not enter that term.
            Message::PreVote(_) => {
                return !self.has_leader_contact();
            }
            Message::PreVoteReply(m) if m.granted => return true,
            // A partitioned replica must not depose a leader that others are in contact with
            // (thesis, 4.2.3).
            Message::Vote(m) if self.has_leader_contact() && !m.transfer => {
                return false;
            }
            Message::Append(_)
            | Message::Heartbeat(_)
            | Message::SnapshotOffer(_)
            | Message::Quiesce(_) => Some(from),
            _ => None,
        };
        self.become_follower(message.term(), leader, ready);
        true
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
        self.log.drop_held();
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

    /// Stops leading or campaigning, because the replica can no longer store or send anything.
    pub fn resign(&mut self, ready: &mut Ready) {
        if self.role != Role::Follower {
            let before = self.begin_step();
            self.become_follower(self.term, None, ready);
            self.end_step(before, ready);
        }
    }

    /// Restarts the election timer with a random timeout of 1 to 2 times the configured one, or
    /// longer for a replica of low priority.
    pub(super) fn restart_election_timer(&mut self) {
        let base = self.config.election_timeout;
        let fraction = (self.next_random() >> 32) as u32;
        let nanos = (base.as_nanos() * u128::from(fraction)) >> 32;
        let extra = Duration::from_nanos(u64::try_from(nanos).unwrap_or(u64::MAX));
        self.election_timeout = base + extra + self.priority.campaign_delay(base);
        self.election_due = self.now + self.election_timeout;
    }

    /// Prepares a replica that has never run before, so that it may vote at once. If `campaigns`,
    /// its next tick starts an election.
    pub fn found(&mut self, campaigns: bool) {
        self.lease.rule_out_earlier_promises(self.now);
        if campaigns {
            self.election_due = self.now;
        }
    }

    /// SplitMix64 (Steele, Lea, Flood 2014).
    fn next_random(&mut self) -> u64 {
        self.random = self.random.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.random;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ (z >> 31)
    }

    /// Returns true if the election timer of a replica that does not lead has expired at `now`.
    pub fn is_election_due(&self, now: Duration) -> bool {
        now >= self.election_due
    }

    /// Delays an election that is due at `now`, so that it starts after a heartbeat interval at the
    /// earliest.
    pub fn delay_election(&mut self, now: Duration) {
        if self.is_election_due(now) {
            let due = (now + self.config.heartbeat_interval).saturating_sub(self.election_grace());
            self.election_due = self.election_due.max(due);
        }
    }

    /// Lengthens the timeouts for contact with a leader or a majority, because cores are short of
    /// processor time. Elections would add to their load, and make more messages late. This affects
    /// only liveness, and never extends a lease.
    #[inline]
    pub fn set_grace(&mut self, grace: Duration) {
        self.grace_ms = grace.as_millis().try_into().unwrap_or(u16::MAX);
    }

    pub(super) fn grace(&self) -> Duration {
        Duration::from_millis(self.grace_ms.into())
    }

    /// Returns the grace for the election timer. A first election and a sole voter get none.
    pub fn election_grace(&self) -> Duration {
        let is_first = self.leader.is_none() && self.vote.is_none() && self.role == Role::Follower;
        if is_first || self.is_only_voter() { Duration::ZERO } else { self.grace() }
    }

    /// Campaigns if the election timeout has passed.
    pub(super) fn tick_election(&mut self, ready: &mut Ready) {
        if self.now < self.election_due + self.election_grace() || self.is_quiet() {
            often!(election_excused, self.now >= self.election_due && !self.is_quiet());
            return;
        }
        if self.may_campaign() {
            self.campaign(ready);
        } else {
            self.become_follower(self.term, None, ready); // and waits for another leader
        }
    }

    /// Returns true if this replica may campaign. See "Campaigning" in `reconfigure.rs`.
    fn may_campaign(&self) -> bool {
        let configuration = self.log.configuration();
        configuration.is_voter(self.config.id)
            || (self.needed && !configuration.incoming().is_empty())
    }
}

/// Campaigning.
impl Raft {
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
        let request = PreVote {
            term: Term(self.term.0 + 1),
            last_index: self.log.last_index(),
            last_term: self.log.last_term(),
            committed: self.commit_mark(),
        };
        for peer in self.peers.iter().filter(|peer| self.is_voter(peer)) {
            ready.send(peer.id, Message::PreVote(request));
        }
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

    /// Enters the next term, and requests votes once the term, this replica's vote and the log are
    /// durable.
    ///
    /// `transfer` is set if the current leader requested the election. Requests are then also sent
    /// immediately, so that voters persist their votes while this replica persists its own. A
    /// candidate that crashes in between forgets the term, and may campaign in it again with a
    /// different log. Each attempt therefore has a random candidacy id that replies echo, so votes
    /// for the first attempt do not count in the second. Voters on an older protocol version cannot
    /// echo the id, and answer only the requests sent after this replica's vote is durable.
    ///
    /// No request is sent early unless the log and the current term are durable. Otherwise a voter
    /// that had voted for the log could reject the shorter log left by a crash, and its vote would
    /// be lost for the term.
    fn become_candidate(&mut self, transfer: bool, ready: &mut Ready) {
        let early = transfer && self.is_durable(self.log.last_index());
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
        sometimes!(vote_asked_at_once, early);
        for peer in self.peers.iter().filter(|peer| self.is_voter(peer)) {
            if early {
                ready.send(peer.id, Message::Vote(Vote { early: true, ..request }));
            }
            self.send_after_durable(peer.id, Message::Vote(request), ready);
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

    /// Returns true if a vote is for the current election attempt, and not for an earlier attempt
    /// in the same term that this replica forgot in a crash or a disk loss. A reply without a
    /// candidacy id counts too: it comes from a voter on an older protocol version, which is asked
    /// only after this replica's own vote is durable.
    fn answers_candidacy(&self, m: &VoteReply) -> bool {
        let own = m.candidacy.is_none() || m.candidacy == self.candidacy;
        sometimes!(vote_for_earlier_candidacy, !own);
        own
    }

    /// Starts this replica's term as leader with a no-op entry.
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
        self.append_own(EntryKind::Noop, Bytes::new());
        self.replicate_to_all(ready);
    }

    fn is_voter(&self, peer: &Peer) -> bool {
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
        } else if let Some(slot) = self.peer(from) {
            self.peers[slot].vote.get_or_insert(granted);
        }
    }

    /// Counts the votes. Winning requires this replica's own vote even if the others form a
    /// majority, because that vote arrives only once the new term is durable on this replica.
    fn tally(&self) -> VoteResult {
        let result = self.quorum_config().vote(|node| match node {
            own if own == self.config.id => self.own_vote,
            other => self.peer(other).and_then(|slot| self.peers[slot].vote),
        });
        if self.own_vote.is_none() && result == VoteResult::Won {
            sometimes!(own_vote_awaited);
            return VoteResult::Pending;
        }
        result
    }
}

/// Voting.
impl Raft {
    /// Returns true if there was leader contact so recently that this replica must not help depose
    /// the leader. Always true on a leader, which steps down by itself if it cannot reach a
    /// majority.
    fn has_leader_contact(&self) -> bool {
        match self.role {
            Role::Leader => true,
            _ => {
                let timeout = self.config.election_timeout + self.grace();
                let recent = self.now < self.leader_contact + timeout;
                self.leader.is_some() && (recent || self.is_asleep())
            }
        }
    }

    /// Returns true if a message must be ignored because answering could violate a leader's lease.
    pub(super) fn ignores_for_lease(&self, message: &Message) -> bool {
        let wants_vote = match message {
            Message::PreVote(_) => true,
            Message::Vote(vote) => !vote.transfer,
            _ => false,
        };
        sometimes!(vote_withheld_for_lease, wants_vote && self.is_quiet());
        wants_vote && self.is_quiet()
    }

    /// Returns true if this replica must neither vote nor campaign, because a leader may hold a
    /// lease. A sole voter whose configuration is committed is exempt. See `lease.rs`.
    fn is_quiet(&self) -> bool {
        let alone = self.is_only_voter() && self.is_configuration_committed();
        !alone && self.lease.owes_quiet(&self.config, self.now)
    }

    pub(super) fn on_pre_vote(&mut self, from: NodeId, m: PreVote, ready: &mut Ready) {
        self.learn_committed(m.committed, ready);
        let up_to_date = self.is_up_to_date(m.last_term, m.last_index);
        let can_win = m.term > self.term && up_to_date;
        let granted = can_win && !self.wins_tie_break(from, &m);
        sometimes!(pre_vote_asked_at_once, can_win && !granted);
        let term = if granted { m.term } else { self.term };
        let committed = self.commit_mark();
        ready.send(from, Message::PreVoteReply(PreVoteReply { term, granted, committed }));
        self.needed |= !up_to_date && !self.has_leader_contact();
    }

    /// Returns true if this replica has just started its own pre-vote and wins the tie-break
    /// against `other`.
    ///
    /// If two replicas granted each other's pre-votes, both would vote for themselves and split the
    /// election. After a node failure, some of that node's shards would then be leaderless for
    /// another timeout. With equal logs, the replica with the larger id therefore refuses the
    /// other's pre-vote. It does so for only one heartbeat interval and the grace, because `other`
    /// may be the only replica that can reach a majority.
    fn wins_tie_break(&self, other: NodeId, m: &PreVote) -> bool {
        let asked = self.election_due.saturating_sub(self.election_timeout);
        self.role == Role::PreCandidate
            && self.now < asked + self.config.heartbeat_interval + self.grace()
            && (m.last_term, m.last_index) == (self.log.last_term(), self.log.last_index())
            && self.config.id > other
    }

    /// Grants at most one vote per term, to an up-to-date log. A granted vote is sent once it is
    /// durable.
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

    /// Returns true if a log with this last entry is at least as up to date as the local log: the
    /// later last term wins, then the longer log (Raft paper, 5.4.1).
    fn is_up_to_date(&self, last_term: Term, last_index: LogIndex) -> bool {
        (last_term, last_index) >= (self.log.last_term(), self.log.last_index())
    }

    fn commit_mark(&self) -> CommitMark {
        self.mark_at(self.log.committed())
    }

    /// Returns the index and term of the committed entry at `index`.
    pub(super) fn mark_at(&self, index: LogIndex) -> CommitMark {
        CommitMark { index, term: self.log.term_at(index).unwrap_or_default() }
    }

    /// Advances the commit index to an entry that a peer reports as committed, if the local log has
    /// the same entry. A leader computes its own commit index, and a replica that has lost data
    /// cannot trust its log, so both ignore the report.
    pub(super) fn learn_committed(&mut self, mark: CommitMark, ready: &mut Ready) {
        let has_it = self.log.term_at(mark.index) == Some(mark.term);
        let learns = has_it && self.role != Role::Leader && !self.recovery.has_lost_data();
        if learns && mark.index > self.log.committed() {
            often!(commit_learned_of_vote);
            self.commit_to(mark.index, ready);
        }
    }
}

/// Leader priorities.
impl Raft {
    /// Returns the leader priority that this replica reports to its peers.
    #[must_use]
    pub fn priority(&self) -> i8 {
        self.priority.reported()
    }

    /// Sets the leader priority, clamped to the range from -[`PRIORITY_MAX`] to [`PRIORITY_MAX`].
    /// This is not persisted.
    ///
    /// If the replica currently declines leadership, the priority takes effect when it stops
    /// declining. Otherwise a quiescent replica wakes, so that its peers learn of the change.
    ///
    /// [`PRIORITY_MAX`]: crate::limits::PRIORITY_MAX
    pub fn set_priority(&mut self, priority: i8, ready: &mut Ready) {
        self.set_priority_silently(priority);
        if !self.declines() {
            self.wake_for_heartbeats(ready);
        }
    }

    /// Like [`Raft::set_priority`], but leaves it to the caller to wake the replica.
    pub fn set_priority_silently(&mut self, priority: i8) {
        self.priority.set(priority);
    }

    /// Returns true if this replica declines leadership.
    #[must_use]
    pub fn declines(&self) -> bool {
        self.priority.declines || self.priority.is_suspended
    }

    /// Sets whether this replica declines leadership because it applies no entries, and wakes it so
    /// that its peers learn of the change.
    pub fn set_suspended(&mut self, is_suspended: bool, ready: &mut Ready) {
        self.priority.is_suspended = is_suspended;
        self.priority.is_full &= is_suspended;
        self.wake_for_heartbeats(ready);
    }

    /// Like [`Raft::set_suspended`], and also applies the change to a follower's election timer.
    pub fn set_hung(&mut self, is_hung: bool, ready: &mut Ready) {
        self.set_suspended(is_hung, ready);
        if self.role == Role::Follower {
            self.restart_election_timer();
        }
    }

    /// Returns true if this replica has the lowest priority because of damage in its files.
    pub fn has_bad_files(&self) -> bool {
        self.priority.has_bad_files
    }

    /// Sets whether this replica has the lowest priority because of damage in its files or a wrong state, and
    /// wakes it so that its peers learn of the change.
    pub fn set_bad_files(&mut self, has_bad_files: bool, ready: &mut Ready) {
        self.priority.has_bad_files = has_bad_files;
        self.wake_for_heartbeats(ready);
    }

    /// Returns true if leadership should move away from this replica only on request, or if it must.
    #[must_use]
    pub fn keeps_lead(&self) -> bool {
        self.priority.keeps_lead
    }

    /// Sets the result of [`Raft::keeps_lead`].
    #[inline]
    pub fn set_keeps_lead(&mut self, keeps_lead: bool) {
        self.priority.keeps_lead = keeps_lead;
    }

    /// Returns true if this replica leads, and a follower has last reported that it declines leadership, for
    /// another reason than a full disk.
    #[must_use]
    pub fn has_declining_follower(&self) -> bool {
        self.led_peers().iter().any(|peer| peer.progress.priority == super::priority::DECLINED)
    }

    /// Declines leadership until [`Raft::stand_again`] is called. This is not persisted.
    pub fn decline(&mut self) {
        self.priority.declines = true;
    }

    /// Stops declining leadership. Wakes a quiescent replica, so that the leader learns of the
    /// change.
    pub fn stand_again(&mut self, ready: &mut Ready) {
        self.stop_declining();
        self.wake_for_heartbeats(ready);
    }

    /// Like [`Raft::stand_again`], but leaves it to the caller to wake the replica.
    pub fn stop_declining(&mut self) {
        self.priority.declines = false;
    }

    /// Returns the peers to which this replica does not move leadership automatically, because
    /// their nodes keep failing.
    pub fn backed_off_peers(&self) -> impl Iterator<Item = NodeId> {
        self.peers.iter().filter(|peer| peer.is_backed_off).map(|peer| peer.id)
    }

    /// Sets whether this replica backs off from `node`, which keeps failing. Such a node is not
    /// preferred for its priority, and is not among [`Raft::peers_to_lead`]. Elections and
    /// requested transfers are not affected.
    ///
    /// Returns true if this replica leads and now prefers `node`. The caller must then wake it.
    pub fn set_back_off(&mut self, node: NodeId, backs_off: bool) -> bool {
        let Some(slot) = self.peer(node) else { return false };
        self.peers[slot].is_backed_off = backs_off;
        self.role == Role::Leader && self.is_preferred(&self.peers[slot])
    }

    /// Starts a transfer to a voter of higher priority, if one is ready. Called with each periodic
    /// heartbeat.
    pub(super) fn transfer_to_higher_priority(&mut self) {
        let settled = self.has_committed_in_term() && self.transfer.is_none();
        if !settled || self.now < self.priority_transfer_due {
            return;
        }
        // A peer counts as priority 0 until it reports. Only a leader that must leave relies on that.
        let must_leave = self.priority() <= super::priority::BAD_FILES;
        if self.priority.keeps_lead && !must_leave {
            return;
        }
        let better = self.peers.iter().enumerate().filter(|(slot, peer)| {
            self.is_preferred(peer)
                && (must_leave || peer.progress.has_priority)
                && self.has_committed_entries(*slot)
                && self.successor(peer.id).is_ok()
        });
        let Some((_, best)) = better.max_by_key(|(_, peer)| peer.progress.priority) else { return };
        let successor = best.id;
        sometimes!(priority_handed_over);
        let pause = self.config.election_timeout * PRIORITY_PAUSE_TIMEOUTS;
        self.priority_transfer_due = self.now + pause;
        let begun = self.begin_transfer(None, Some(successor));
        assert!(begun.is_ok(), "{successor} was able to take over: {begun:?}");
    }

    /// Returns true if `peer` has a higher priority than this leader, does not keep failing, and is
    /// a voter that no ongoing membership change removes or demotes. A leader with bad files also
    /// prefers a peer that keeps failing, because it cannot be rebuilt while it leads.
    pub(super) fn is_preferred(&self, peer: &Peer) -> bool {
        peer.progress.priority > self.priority()
            && !declines(peer.progress.priority)
            && (!peer.is_backed_off || self.priority.has_bad_files)
            && self.configuration().incoming().contains(peer.id)
    }
}

/// Leadership transfer.
impl Raft {
    /// Returns the target of the leadership transfer in progress, if any.
    #[must_use]
    pub fn transferring_to(&self) -> Option<NodeId> {
        self.transfer.as_ref().map(|transfer| transfer.to)
    }

    /// Returns true if client requests should wait for the outcome of a transfer. This lasts from
    /// when the leader stops accepting proposals until the transfer ends.
    #[must_use]
    pub fn holds_clients(&self) -> bool {
        self.holds_proposals_for().is_some()
    }

    /// Returns the target of the leadership transfer, if this leader has stopped accepting
    /// proposals for the transfer.
    pub(super) fn holds_proposals_for(&self) -> Option<NodeId> {
        let transfer = self.transfer.as_ref()?;
        transfer.holds_proposals().then_some(transfer.to)
    }

    pub(super) fn on_transfer_leadership(
        &mut self,
        id: u64,
        to: Option<NodeId>,
        ready: &mut Ready,
    ) {
        let outcome = match self.begin_transfer(Some(id), to) {
            Ok(true) => return,
            Ok(false) => TransferOutcome::Done { leader: self.config.id },
            Err(refusal) => TransferOutcome::Refused(refusal),
        };
        ready.transfers.push((id, outcome));
    }

    /// Starts a leadership transfer. `drive_transfer` advances it at the end of the current step.
    /// Returns `false`, and starts nothing, if this replica is the target.
    fn begin_transfer(
        &mut self,
        id: Option<u64>,
        to: Option<NodeId>,
    ) -> Result<bool, TransferRefusal> {
        if self.role != Role::Leader {
            return Err(TransferRefusal::NotLeader { leader: self.leader });
        }
        if let Some(to) = self.transferring_to() {
            sometimes!(transfer_second);
            return Err(TransferRefusal::UnderWay { to });
        }
        if to == Some(self.config.id) {
            return Ok(false);
        }
        let slot = match to {
            Some(to) => self.successor(to)?,
            None => self.best_successor()?,
        };
        let (to, due) = (self.peers[slot].id, self.now + self.config.election_timeout);
        self.transfer = Some(Box::new(Transfer::new(id, to, self.term, due, self.log.committed())));
        Ok(true)
    }

    /// Advances the transfer in progress. Called at the end of each step.
    pub(super) fn drive_transfer(&mut self, ready: &mut Ready) {
        let Some(transfer) = &self.transfer else { return };
        let outcome = if self.role != Role::Leader || self.term != transfer.term {
            let Some(outcome) = transfer.outcome(self.leader, self.now) else { return };
            outcome
        } else {
            match self.counting_voter(transfer.to) {
                Err(refusal) => TransferOutcome::Refused(refusal),
                Ok(_) if transfer.is_overdue(self.now) => {
                    sometimes!(transfer_given_up);
                    TransferOutcome::TimedOut { to: transfer.to }
                }
                Ok(slot) => return self.advance_transfer(slot, ready),
            }
        };
        ready.transfers.extend(transfer.id.map(|id| (id, outcome)));
        self.transfer = None;
    }

    fn advance_transfer(&mut self, slot: usize, ready: &mut Ready) {
        let Some(transfer) = &mut self.transfer else { return };
        let (to, matched) = (transfer.to, self.peers[slot].progress.matched);
        // A leader whose machine is stuck may never release the entries that it holds.
        let is_stuck = self.priority.is_suspended;
        let last = if is_stuck { self.log.last_released() } else { self.log.last_index() };
        if transfer.advance(&self.config, matched, last, self.now) {
            self.send_timeout_now(to, ready);
        }
    }

    /// Asks `to` to campaign immediately. Voters answer such a candidate despite their lease
    /// promises, so this leader stops using its lease.
    pub(super) fn send_timeout_now(&mut self, to: NodeId, ready: &mut Ready) {
        self.lease.forfeit();
        ready.send(to, Message::TimeoutNow(TimeoutNow { term: self.term }));
    }

    /// Asks the best follower to campaign now, because this leader is about to halt.
    pub fn abdicate(&mut self, ready: &mut Ready) {
        self.wake_for_heartbeats(ready);
        if self.role == Role::Leader
            && let Ok(slot) = self.best_successor()
        {
            self.send_timeout_now(self.peers[slot].id, ready);
        }
    }

    /// Handles the leader's request to take over.
    pub(super) fn on_timeout_now(&mut self, from: NodeId, ready: &mut Ready) {
        let able = self.may_campaign() && !self.declines();
        if self.role != Role::Follower || self.leader != Some(from) || !able {
            sometimes!(timeout_now_ignored);
            return;
        }
        self.become_candidate(true, ready);
    }
}

/// The choice of a successor.
impl Raft {
    /// Returns the peers that could replace this leader immediately: voters of the same priority
    /// that are not recovering from data loss, do not keep failing, have all committed entries, and
    /// have responded recently or are quiescent.
    ///
    /// Returns none during a reconfiguration or a transfer, or if a voter of higher priority should
    /// lead.
    pub fn peers_to_lead(&self) -> impl Iterator<Item = NodeId> {
        let configuration = self.configuration();
        let votes =
            |peer: &Peer| configuration.incoming().contains(peer.id) && peer.leaving.is_none();
        let settled = self.role == Role::Leader
            && self.transfer.is_none()
            && !self.declines()
            && !configuration.is_joint()
            && self.is_configuration_committed()
            && self.has_committed_in_term()
            && !self.peers.iter().any(|peer| votes(peer) && self.is_preferred(peer));
        let slots = if settled { 0..self.peers.len() } else { 0..0 };
        slots.map(|at| (at, &self.peers[at])).filter_map(move |(at, peer)| {
            let progress = &peer.progress;
            let has_all = self.has_committed_entries(at);
            let alive = progress.quiescent || self.successor(peer.id).is_ok();
            let able = votes(peer) && progress.recovering.is_none() && has_all && alive;
            (able && !peer.is_backed_off && progress.priority == self.priority()).then_some(peer.id)
        })
    }

    /// Returns the index of the peer that could take over soonest. Prefers, in order: peers that
    /// are nearly caught up, peers that remain voters after a joint configuration, higher priority,
    /// and the longest log.
    pub(super) fn best_successor(&self) -> Result<usize, TransferRefusal> {
        let able = (0..self.peers.len()).filter(|at| self.successor(self.peers[*at].id).is_ok());
        let best = able.max_by_key(|at| {
            let progress = &self.peers[*at].progress;
            let caught_up = self.is_caught_up(*at);
            let stays = self.configuration().incoming().contains(self.peers[*at].id);
            (caught_up, stays, if caught_up { progress.priority } else { 0 }, progress.matched)
        });
        best.ok_or(TransferRefusal::NobodyElse)
    }

    /// Returns the index of a peer if it could take over as leader.
    fn successor(&self, id: NodeId) -> Result<usize, TransferRefusal> {
        let slot = self.counting_voter(id)?;
        let progress = &self.peers[slot].progress;
        if declines(progress.priority) {
            Err(TransferRefusal::Declines { node: id })
        } else if self.now >= progress.member_contact + self.config.election_timeout {
            Err(TransferRefusal::Silent { node: id })
        } else {
            Ok(slot)
        }
    }

    /// Returns the index of a peer if its votes and acknowledgements count: it is a voter in either
    /// half of the current configuration, and is not known to be recovering.
    pub(super) fn counting_voter(&self, id: NodeId) -> Result<usize, TransferRefusal> {
        let slot = self.peer(id).filter(|_| self.configuration().is_voter(id));
        let slot = slot.ok_or(TransferRefusal::NotAVoter { node: id })?;
        match self.peers[slot].progress.recovering {
            None => Ok(slot),
            Some(_) => Err(TransferRefusal::Returning { node: id }),
        }
    }

    /// Returns true if a peer is caught up or has the whole log. After a reconnect, a follower
    /// stays in the probe state for as long as there is nothing to send.
    pub(super) fn has_committed_entries(&self, slot: usize) -> bool {
        self.is_caught_up(slot) || self.peers[slot].progress.matched == self.log.last_index()
    }

    /// Returns true if a peer is replicating and has all committed entries.
    pub(super) fn is_caught_up(&self, slot: usize) -> bool {
        let progress = &self.peers[slot].progress;
        progress.state == State::Replicate && progress.matched >= self.log.committed()
    }
}
