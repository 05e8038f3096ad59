//! The leader side of replication: proposals, appends and their replies, commit, and reads.

use bytes::Bytes;

use crate::limits::{ENTRY_COST_BYTES, RUN_COST_BYTES_MAX};
use crate::payloads::Payloads;
use crate::raft::message::{
    Append, AppendOutcome, AppendReply, Entry, EntryKind, Heartbeat, HeartbeatReply, Message,
    ReadIndexReply, VotingStatus,
};
use crate::raft::progress::State;
use crate::raft::reads::Reader;
use crate::raft::ready::{Fault, Proposed, Ready, Refusal, Role};
use crate::raft::replica::Raft;
use crate::raft::run::{EntryRun, Runs, fitting};
use crate::{LogIndex, NodeId};

impl Raft {
    pub(super) fn on_propose(&mut self, payloads: Vec<Bytes>, ready: &mut Ready) {
        let proposed = self.admit(payloads.iter().map(|payload| payload.len() + ENTRY_COST_BYTES));
        ready.proposed = Some(proposed);
        if matches!(proposed.refusal, None | Some(Refusal::UncommittedLimit)) {
            for payload in payloads.into_iter().take(proposed.accepted) {
                self.append_own(EntryKind::Normal, payload);
            }
            self.replicate_to_all(ready);
        }
    }

    /// Decides how many of the first requests the log can take, given the cost of each. A request
    /// is taken whole or not at all, and one without entries costs 0.
    pub(crate) fn admit(&self, costs: impl Iterator<Item = usize>) -> Proposed {
        let (term, first) = (self.term, self.log.last_index().next());
        let outcome = |accepted, refusal| Proposed { term, first, accepted, refusal };
        if self.role != Role::Leader {
            return outcome(0, Some(Refusal::NotLeader { leader: self.leader }));
        }
        if let Some(to) = self.holds_proposals_for() {
            sometimes!(proposal_during_transfer);
            return outcome(0, Some(Refusal::Transferring { to }));
        }
        let (mut accepted, mut uncommitted) = (0, self.uncommitted);
        for cost in costs {
            // With nothing uncommitted, accept any size. Otherwise a payload above the limit could
            // never be accepted.
            if uncommitted > 0 && cost > 0 && uncommitted + cost > self.config.uncommitted_bytes_max
            {
                return outcome(accepted, Some(Refusal::UncommittedLimit));
            }
            (accepted, uncommitted) = (accepted + 1, uncommitted + cost);
        }
        outcome(accepted, None)
    }

    /// Appends and sends proposals that [`Raft::admit`] has just accepted. Otherwise like
    /// [`Raft::handle`].
    pub(crate) fn propose(&mut self, proposals: impl Iterator<Item = Payloads>, ready: &mut Ready) {
        assert_eq!(self.role, Role::Leader, "only a leader admits proposals");
        let before = self.begin_step();
        self.wake_leader(ready);
        for payloads in proposals {
            self.uncommitted += payloads.cost();
            let mut rest = Some(EntryRun::new(self.term, self.log.last_index().next(), payloads));
            while let Some(run) = rest.take() {
                let (run, more) = run.split_within(RUN_COST_BYTES_MAX);
                self.log.append(run);
                rest = more;
            }
        }
        self.replicate_to_all(ready);
        self.end_step(before, ready);
    }

    /// Appends one entry to the leader's log. As on followers, it counts towards the commit index
    /// only once it is durable.
    pub(super) fn append_own(&mut self, kind: EntryKind, payload: Bytes) {
        let index = self.log.last_index().next();
        let entry = Entry { term: self.term, index, kind, payload };
        self.uncommitted += entry.cost();
        self.log.append(entry);
    }

    pub(super) fn replicate_to_all(&mut self, ready: &mut Ready) {
        for place in 0..self.peers.len() {
            self.replicate_to(place, ready);
        }
    }

    /// Sends a follower the entries that it lacks, as far as its window allows. Evicted entries are
    /// fetched from disk, and compacted entries cause a snapshot offer.
    pub(super) fn replicate_to(&mut self, place: usize, ready: &mut Ready) {
        loop {
            let progress = &self.peers[place].progress;
            let (next, state) = (progress.next, progress.state);
            if next > self.log.last_index() {
                return;
            }
            match state {
                State::Probe { waiting: true } => return,
                State::Snapshot { .. } => return self.renew_offer(place, ready),
                _ if next <= self.log.base_index() => return self.begin_offering(place, ready),
                _ => {}
            }
            let Some(budget) = progress.budget(&self.config) else { return };
            if next >= self.log.first_in_memory() {
                let (runs, bytes) = fitting(self.log.runs(next, self.log.last_index()), budget);
                self.send_append(place, runs, bytes, ready);
            } else if state == State::Replicate {
                self.fetch(place, ready);
                return;
            } else {
                // Probe with an empty append to avoid a disk read.
                sometimes!(probe_without_entries);
                self.send_append(place, Runs::new(), 0, ready);
            }
        }
    }

    /// Sends a follower `runs`, which cost `bytes` and start at its `next`. An empty append only
    /// checks the preceding entry, which must not be below the log's base.
    pub(super) fn send_append(
        &mut self,
        place: usize,
        runs: Runs,
        bytes: usize,
        ready: &mut Ready,
    ) {
        let peer = &mut self.peers[place];
        let prev_index = peer.progress.next.prev();
        let prev_term = self.log.term_at(prev_index).expect("next is above the base");
        let last = runs.last().map_or(prev_index, EntryRun::last);
        peer.progress.sent(last, bytes);
        let (term, commit) = (self.term, self.log.committed());
        let append = Append { term, prev_index, prev_term, commit, entries: Vec::new() };
        if !runs.is_empty() {
            self.attached.push((ready.messages.len(), runs));
        }
        ready.send(peer.id, Message::Append(append));
    }

    /// Sends an empty append to check that a follower has the entry before its `next`. Does nothing
    /// unless the follower is in the replicate state.
    pub(super) fn send_question(&mut self, place: usize, ready: &mut Ready) {
        let progress = &self.peers[place].progress;
        if progress.state == State::Replicate && progress.next > self.log.base_index() {
            self.send_append(place, Runs::new(), 0, ready);
        }
    }

    pub(super) fn on_append_reply(&mut self, from: NodeId, m: AppendReply, ready: &mut Ready) {
        let Some(place) = self.peer(from) else { return };
        if self.role != Role::Leader {
            return;
        }
        if let AppendOutcome::Accepted { matched } = m.outcome
            && matched > self.log.last_index()
        {
            Self::fault(ready, Fault::ImpossibleAck { from, position: matched.0 });
            return;
        }
        let anew = self.note_voting_status(place, m.standing);
        let progress = &mut self.peers[place].progress;
        progress.answered = true;
        progress.quiet = false;
        match m.outcome {
            AppendOutcome::Accepted { matched } => {
                progress.accepted(matched, self.log.base_index(), &self.config);
                if m.standing == VotingStatus::Member {
                    progress.counted = progress.counted.max(matched);
                }
                self.advance_commit(ready);
                self.readmit_if_caught_up(place, ready);
            }
            AppendOutcome::Rejected { prev_index, hint_index, hint_term } => {
                if let VotingStatus::Returning(incarnation) = m.standing
                    && (anew || prev_index <= progress.matched)
                {
                    sometimes!(returning_lost_acknowledged, !anew);
                    let last = self.log.last_index();
                    progress.start_anew(incarnation, last);
                    progress.next = prev_index.min(last).next(); // this reply gives a better starting point
                }
                // Skip entries on both sides: no local entry above the result has a term that the
                // follower can have. Terms below the base are no longer known.
                let base = self.log.base_index();
                let agree = self.log.last_at_most(hint_index, hint_term);
                let agree = agree.map_or(hint_index.min(base.prev()), |(index, _)| index);
                sometimes!(leader_jumped_term, agree < hint_index);
                if !progress.rejected(prev_index, agree) {
                    sometimes!(reject_ignored);
                    return;
                }
            }
        }
        self.replicate_to(place, ready);
    }

    /// Commits the entries that are durable on a majority. Only entries of the current term are
    /// counted; earlier entries commit with them (Raft paper, 5.4.2 and figure 8).
    pub(super) fn advance_commit(&mut self, ready: &mut Ready) {
        if self.role != Role::Leader {
            return;
        }
        let index = self.quorum_config().committed(|node| match self.peer(node) {
            Some(place) => self.peers[place].progress.counted,
            None if node == self.config.id => self.log.durable(),
            None => LogIndex(0),
        });
        if index > self.log.committed() && index >= self.term_start {
            sometimes!(leader_durable_last, index > self.log.durable());
            self.commit_to(index, ready);
            self.begin_read_round(ready);
        } else {
            sometimes!(commit_waited_for_own_term, index > self.log.committed());
        }
    }

    /// Sends the periodic heartbeats, and marks followers that have not replied since the last
    /// ones.
    pub(super) fn send_periodic_heartbeats(&mut self, ready: &mut Ready) {
        for peer in &mut self.peers {
            peer.progress.quiet = !peer.progress.answered;
            peer.progress.answered = false;
        }
        self.number_heartbeats();
        self.send_heartbeats(ready);
        for place in 0..self.peers.len() {
            self.repeat_offer(place, ready);
            self.retry_fetch(place, ready);
            self.attend_returning(place, ready);
        }
        self.let_leaving_go();
    }

    pub(super) fn send_heartbeats(&mut self, ready: &mut Ready) {
        self.note_round_sent();
        let (term, round) = (self.term, self.reads.round());
        for peer in self.peers.iter().filter(|peer| !peer.progress.asleep) {
            // Cap the commit index at the follower's match index, because its log may differ above
            // that.
            let commit = self.log.committed().min(peer.progress.matched);
            ready.send(peer.id, Message::Heartbeat(Heartbeat { term, commit, round }));
        }
    }

    pub(super) fn on_heartbeat_reply(
        &mut self,
        from: NodeId,
        m: HeartbeatReply,
        ready: &mut Ready,
    ) {
        let Some(place) = self.peer(from) else { return };
        if self.role != Role::Leader {
            return;
        }
        if m.round > self.reads.round() {
            Self::fault(ready, Fault::ImpossibleAck { from, position: m.round });
            return;
        }
        if self.note_voting_status(place, m.standing) {
            self.replicate_to(place, ready);
        }
        self.note_quiet(place, &m);
        self.peers[place].progress.priority = m.priority;
        if m.standing == VotingStatus::Member {
            let progress = &mut self.peers[place].progress;
            progress.round = progress.round.max(m.round);
            self.confirm_reads(ready);
        }
        self.mend(place, ready);
    }

    /// Recovers from lost appends when a live follower lacks entries but has answered no append for
    /// a whole heartbeat interval. In the probe state, the probe is resent. In the replicate state,
    /// an empty append checks the last index sent, and a rejection shows where to resume.
    ///
    /// A newly readmitted member may have acknowledged all entries before it became a member. Those
    /// acknowledgements do not count, so it is asked again.
    fn mend(&mut self, place: usize, ready: &mut Ready) {
        let last = self.log.last_index();
        let progress = &mut self.peers[place].progress;
        let recounts = progress.returning.is_none() && progress.counted < last;
        if !progress.quiet || (progress.matched >= last && !recounts) {
            return;
        }
        progress.quiet = false;
        match progress.state {
            State::Probe { .. } => {
                sometimes!(probe_repeated);
                progress.resume();
                if progress.next > last {
                    self.send_append(place, Runs::new(), 0, ready);
                }
                self.replicate_to(place, ready);
            }
            State::Replicate => {
                sometimes!(quiet_follower_asked);
                self.send_question(place, ready);
                self.replicate_to(place, ready);
            }
            State::Snapshot { .. } => {}
        }
    }

    pub(super) fn on_reachable(&mut self, node: NodeId, ready: &mut Ready) {
        let Some(place) = self.peer(node) else { return };
        if self.role == Role::Leader {
            let progress = &mut self.peers[place].progress;
            progress.unreachable(); // messages on the old connection are lost
            progress.resume();
            self.replicate_to(place, ready);
        }
    }

    pub(super) fn on_unreachable(&mut self, node: NodeId) {
        if let Some(place) = self.peer(node)
            && self.role == Role::Leader
        {
            self.peers[place].progress.unreachable();
        }
    }

    pub(super) fn on_read_index(&mut self, id: u64, ready: &mut Ready) {
        if self.role != Role::Leader || !self.reads.push(id, self.config.read_batches_max) {
            sometimes!(reads_full, self.role == Role::Leader);
            ready.reads_failed.push(id);
            return;
        }
        sometimes!(read_waited_for_commit, self.log.committed() < self.term_start);
        sometimes!(read_waited_for_round, self.reads.is_confirming());
        self.begin_read_round(ready);
    }

    /// Starts a confirmation round for pending reads, unless one is in progress. Waits until an
    /// entry of the current term is committed, because until then the commit index may trail an
    /// earlier leader's.
    pub(super) fn begin_read_round(&mut self, ready: &mut Ready) {
        if !self.may_confirm_reads() || !self.reads.begin(self.log.committed()) {
            return;
        }
        if self.is_only_voter() {
            self.confirm_reads(ready);
        } else {
            self.send_heartbeats(ready);
        }
    }

    /// Returns true if the commit index is at least that of all earlier leaders.
    pub(super) fn may_confirm_reads(&self) -> bool {
        self.log.committed() >= self.term_start
    }

    pub(super) fn confirm_reads(&mut self, ready: &mut Ready) {
        if !self.reads.is_confirming() {
            return;
        }
        let (round, own) = (self.reads.reading(), self.config.id);
        let stands = |node| match self.peer(node) {
            Some(place) => self.peers[place].progress.round >= round,
            None => node == own,
        };
        if !self.quorum_config().has_quorum(stands) {
            return;
        }
        let (term, committed) = (self.term, self.mark_at(self.reads.index()));
        for reader in self.reads.confirmed() {
            match reader {
                Reader::Owner { id } => ready.read_states.push((id, committed.index)),
                Reader::Peer { node, id } => {
                    let reply = ReadIndexReply { term, id, committed };
                    ready.send(node, Message::ReadIndexReply(reply));
                }
            }
        }
        self.begin_read_round(ready);
    }
}
