//! The leader: appends proposals, replicates and commits them, and confirms reads.
//!
//! The leader sends entries in parallel with its own write, as far as each follower's window allows
//! (`progress.rs`). An entry of its term is committed once it is durable on a majority. In each
//! heartbeat interval the leader checks its quorum and retries anything that may have been lost.
//! Heartbeat replies also confirm reads (`reads.rs`) and extend the lease (`lease.rs`). The leader
//! of an idle shard asks its followers to quiesce (`quiescence.rs`).
//!
//! # Followers that are far behind
//! Entries that a follower lacks are sent from memory if possible, otherwise fetched by the caller
//! and then sent, and otherwise replaced by a snapshot. See `progress.rs` for the states. The
//! snapshot offer is a message that is repeated with heartbeats. The data goes over a separate
//! connection, which the follower's caller opens. The leader learns of success from an ordinary
//! acknowledgement. It never learns of a failure, and simply keeps offering.
//!
//! An outstanding offer pins the snapshot ([`Raft::offered`]). The caller should keep its file and
//! the log after it, or the follower could not continue from it. The caller may still compact
//! beyond it when space runs out. The follower is then offered the newest snapshot when it
//! finishes, or immediately after [`Raft::withdraw_offer`]. A follower that is silent for several
//! election timeouts pins nothing.
//!
//! After the snapshot, the follower must get the rest from the log, or it would never catch up
//! under steady writes. It therefore counts as [catching up](Raft::catching_up) until it has been
//! sent the whole log, or falls silent.
//!
//! An old snapshot is followed by a long log, which makes it expensive. The caller may therefore
//! hold offers back ([`Raft::hold_offers`]) while it takes a new snapshot, which is offered to the
//! waiting followers once it is durable.
//!
//! The result of a fetch may be late, duplicated or lost. Fetched entries are sent only if the
//! follower needs them next and their terms match the current log.

use std::time::Duration;

use bytes::Bytes;
use coracle_base::collections::payloads;
use coracle_base::limits::ENTRY_COST_BYTES;
use coracle_base::{LogIndex, NodeId, Payloads, Term};
use coracle_wal::{often, sometimes};

use crate::lease::Lease;
use crate::limits::{
    HEARTBEATS_SKIPPED_MAX, OFFER_SILENCE_TIMEOUTS, QUIESCE_ABSENT_TIMEOUTS, RUN_COST_BYTES_MAX,
    SKIPPING_INTERVALS_MIN,
};
use crate::membership::Configuration;
use crate::message::{
    Append, AppendOutcome, AppendReply, Entry, EntryKind, Heartbeat, HeartbeatReply, Message,
    Quiesce, Quiesced, ReadIndex, ReadIndexReply, SnapshotOffer, VotingStatus,
};
use crate::priority::FULL;
use crate::progress::{Fetching, FollowerStatus, Progress, State};
use crate::reads::{NO_REQUEST, Reader};
use crate::ready::{Fault, Fetch, Proposed, Ready, Refusal, Role};
use crate::replica::{Peer, Raft};
use crate::run::{EntryRun, Runs, fitting};

/// Accessors for the leader's term and its followers.
impl Raft {
    /// Returns the index of the first entry of this leader's term, or `None` on a non-leader.
    #[must_use]
    pub fn term_start(&self) -> Option<LogIndex> {
        (self.role == Role::Leader).then_some(self.term_start)
    }

    /// Returns true if this leader has committed an entry of its term. Only then is its commit
    /// index at least that of all earlier leaders.
    pub(super) fn has_committed_in_term(&self) -> bool {
        self.log.committed() >= self.term_start
    }

    /// Returns the status of each other member, including those being removed, in order of id.
    /// Empty on a non-leader.
    pub fn followers(&self) -> impl Iterator<Item = FollowerStatus> {
        let peers = self.led_peers().iter();
        peers.map(|peer| peer.progress.status(peer.id, self.membership_of(peer.id)))
    }

    /// Returns true if the follower on `node` has responded recently, or has agreed to quiesce.
    pub fn is_following(&self, node: NodeId) -> bool {
        let peer = self.follower(node).map(|slot| &self.peers[slot]);
        peer.is_some_and(|peer| peer.progress.quiescent || self.is_responsive(peer))
    }

    /// Returns true if the follower on `node` takes new entries, and its acknowledgements count.
    pub(super) fn stores_for_quorum(&self, node: NodeId) -> bool {
        self.follower(node).is_some_and(|slot| self.peers[slot].progress.priority != FULL)
            && self.is_following(node)
            && self.followers().any(|it| it.id == node && it.returning.is_none())
    }

    /// Returns true if this replica leads, and has a quorum without `node`.
    pub fn can_spare(&self, node: NodeId) -> bool {
        let counts = |id| {
            // A new leader assumes contact with all its peers, so that alone proves nothing.
            self.led_peers().iter().any(|it| it.id == id && it.progress.counted > LogIndex(0))
                && self.stores_for_quorum(id)
        };
        self.role == Role::Leader
            && self.is_configuration_committed()
            && self
                .configuration()
                .has_quorum(|id| id == self.config.id || id != node && counts(id))
    }

    /// Returns all peers if this replica is the leader, and an empty slice otherwise.
    pub(super) fn led_peers(&self) -> &[Peer] {
        if self.role == Role::Leader { &self.peers } else { &[] }
    }

    /// Returns the index of a peer in `peers`, or `None` on a non-leader.
    pub(super) fn follower(&self, id: NodeId) -> Option<usize> {
        self.peer(id).filter(|_| self.role == Role::Leader)
    }

    /// Returns true if `peer` has responded within the last election timeout.
    pub(super) fn is_responsive(&self, peer: &Peer) -> bool {
        self.now < peer.progress.contact + self.config.election_timeout
    }
}

/// Proposals.
impl Raft {
    pub(super) fn on_propose(&mut self, payloads: Vec<Bytes>, ready: &mut Ready) {
        let costs = payloads.iter().map(|payload| payload.len() + ENTRY_COST_BYTES);
        let proposed = self.admit(costs, 0);
        ready.proposed = Some(proposed);
        if matches!(proposed.refusal, None | Some(Refusal::UncommittedLimit)) {
            for payload in payloads.into_iter().take(proposed.accepted) {
                self.append_own(EntryKind::Normal, payload);
            }
            self.replicate_to_all(ready);
        }
    }

    /// Decides how many requests, counted from the first, fit within the limit on uncommitted
    /// bytes. `costs` has the size of each request. A request is accepted whole or not at all, and
    /// one without entries costs 0. `reserved` bytes of the limit are not available to the requests.
    pub fn admit(&self, costs: impl Iterator<Item = usize>, reserved: usize) -> Proposed {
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
        let max = self.config.uncommitted_bytes_max.saturating_sub(reserved);
        for cost in costs {
            // With nothing uncommitted, accept any size. Otherwise a payload above the limit could
            // never be accepted.
            if uncommitted > 0 && cost > 0 && uncommitted + cost > max {
                return outcome(accepted, Some(Refusal::UncommittedLimit));
            }
            (accepted, uncommitted) = (accepted + 1, uncommitted + cost);
        }
        outcome(accepted, None)
    }

    /// Appends and sends proposals that [`Raft::admit`] has just accepted. Otherwise like
    /// [`Raft::handle`].
    pub fn propose(&mut self, proposals: impl Iterator<Item = Payloads>, ready: &mut Ready) {
        assert_eq!(self.role, Role::Leader, "only a leader admits proposals");
        let before = self.begin_step();
        self.wake_leader(ready);
        for payloads in proposals {
            self.uncommitted += payloads::cost(&payloads);
            let mut rest = Some(EntryRun::new(self.term, self.log.last_index().next(), payloads));
            while let Some(run) = rest.take() {
                let (mut run, more) = run.split_within(RUN_COST_BYTES_MAX);
                run.sum();
                self.log.append(run);
                rest = more;
            }
        }
        self.replicate_to_all(ready);
        self.end_step(before, ready);
    }

    /// Appends `count` no-ops with `payload`. This replica must lead. They share a message with the next
    /// proposals, unless [`Raft::send_noops`] is called first.
    pub fn append_noops(&mut self, payload: &Bytes, count: usize, ready: &mut Ready) {
        assert_eq!(self.role, Role::Leader, "only a leader appends entries");
        let before = self.begin_step();
        self.wake_leader(ready);
        (0..count).for_each(|_| self.append_own(EntryKind::Noop, payload.clone()));
        self.has_new_noops = true;
        self.end_step(before, ready);
    }

    /// Replicates the no-ops that have not been sent yet.
    #[inline]
    pub fn send_noops(&mut self, ready: &mut Ready) {
        if std::mem::take(&mut self.has_new_noops) && self.role == Role::Leader {
            let before = self.begin_step();
            self.replicate_to_all(ready);
            self.end_step(before, ready);
        }
    }

    /// Appends one entry to the leader's log. As on followers, it counts towards the commit index
    /// only once it is durable.
    pub(super) fn append_own(&mut self, kind: EntryKind, payload: Bytes) {
        let index = self.log.last_index().next();
        let entry = Entry { term: self.term, index, kind, payload };
        self.uncommitted += entry.cost();
        self.log.append(entry);
    }
}

/// Replication and commit.
impl Raft {
    pub(super) fn replicate_to_all(&mut self, ready: &mut Ready) {
        for slot in 0..self.peers.len() {
            self.replicate_to(slot, ready);
        }
    }

    /// Sends a follower the entries that it lacks, as far as flow control allows. Evicted entries
    /// are fetched from disk. If the entries have been compacted, offers a snapshot instead.
    #[inline]
    fn replicate_to(&mut self, slot: usize, ready: &mut Ready) {
        if self.peers[slot].progress.next <= self.log.last_released() {
            self.send_missing(slot, ready);
        }
    }

    fn send_missing(&mut self, slot: usize, ready: &mut Ready) {
        if self.peers[slot].progress.priority == FULL && self.withholds_entries(slot, ready) {
            return;
        }
        loop {
            let progress = &self.peers[slot].progress;
            let (next, state) = (progress.next, progress.state);
            if next > self.log.last_released() {
                return;
            }
            match state {
                State::Probe { waiting: true } | State::Paused => return,
                State::Snapshot { .. } => return self.renew_offer(slot, ready),
                _ if next <= self.log.base_index() => return self.begin_offering(slot, ready),
                _ => {}
            }
            let Some(budget) = progress.budget(&self.config) else { return };
            if next >= self.log.first_in_memory() {
                let (runs, bytes) = self.log.runs_from(next, budget);
                self.send_append(slot, runs, bytes, ready);
            } else if state == State::Replicate {
                self.fetch(slot, ready);
                return;
            } else {
                // Probe with an empty append to avoid a disk read.
                sometimes!(probe_without_entries);
                self.send_append(slot, Runs::new(), 0, ready);
            }
        }
    }

    /// Sends a follower the entries in `runs`, which start at the follower's next index and have a
    /// total size of `bytes`. An empty append only checks the preceding entry, which must not be
    /// below the log's base.
    #[inline]
    fn send_append(&mut self, slot: usize, runs: Runs, bytes: usize, ready: &mut Ready) {
        let peer = &mut self.peers[slot];
        let prev_index = peer.progress.next.prev();
        let prev_term = self.log.term_at(prev_index).expect("next is above the base");
        let last = runs.last().map_or(prev_index, EntryRun::last);
        peer.progress.sent(last, bytes);
        let (term, commit) = (self.term, self.log.committed());
        peer.progress.announced = commit.min(last);
        let append = Append { term, prev_index, prev_term, commit, entries: Vec::new() };
        if !runs.is_empty() {
            self.attached.push((ready.messages.len(), runs));
        }
        ready.send(peer.id, Message::Append(append));
    }

    /// Takes back an `append` with entries, for which the connection to `to` had no room. That follower
    /// gets no entries until [`Raft::resume_sending`], so a fetch of later ones is withdrawn from `fetches`.
    pub fn take_back(&mut self, to: NodeId, append: &Append, fetches: &mut Vec<Fetch>) {
        let Some(slot) = self.follower(to).filter(|_| append.term == self.term) else { return };
        let progress = &mut self.peers[slot].progress;
        progress.take_back(append.prev_index);
        if fetches.extract_if(.., |fetch| fetch.to == to).count() > 0 {
            progress.fetching = Fetching::Idle;
        }
    }

    /// Sends the entries that have waited for room on the connection to `to`.
    pub fn resume_sending(&mut self, to: NodeId, ready: &mut Ready) {
        if let Some(slot) = self.follower(to)
            && std::mem::take(&mut self.peers[slot].progress.awaits_room)
        {
            sometimes!(link_room_used);
            let before = self.begin_step();
            self.replicate_to(slot, ready);
            self.end_step(before, ready);
        }
    }

    /// Sends an empty append to check that a follower has the entry before its `next`. Does nothing
    /// unless the follower is in the replicate state.
    pub(super) fn send_empty_append(&mut self, slot: usize, ready: &mut Ready) {
        let progress = &self.peers[slot].progress;
        if progress.state == State::Replicate && progress.next > self.log.base_index() {
            self.send_append(slot, Runs::new(), 0, ready);
        }
    }

    pub(super) fn on_append_reply(&mut self, from: NodeId, m: AppendReply, ready: &mut Ready) {
        let Some(slot) = self.follower(from) else { return };
        if let AppendOutcome::Accepted { matched } = m.outcome
            && matched > self.log.last_released()
        {
            Self::fault(ready, Fault::ImpossibleAck { from, position: matched.0 });
            return;
        }
        let newly_recovering = self.record_voting_status(slot, m.voting_status());
        let progress = &mut self.peers[slot].progress;
        progress.answered = true;
        progress.stalled = false;
        match m.outcome {
            AppendOutcome::Accepted { matched } => {
                progress.accepted(matched, self.log.base_index(), &self.config);
                if m.voting_status() == VotingStatus::Member {
                    progress.counted = progress.counted.max(matched);
                }
                self.advance_commit(ready);
                self.readmit_if_caught_up(slot, ready);
            }
            AppendOutcome::Rejected { prev_index, hint_index, hint_term } => {
                if let VotingStatus::Returning(incarnation) = m.voting_status()
                    && (newly_recovering || prev_index <= progress.matched)
                {
                    sometimes!(returning_lost_acknowledged, !newly_recovering);
                    let last = self.log.last_released();
                    progress.restart_for_recovery(incarnation, last);
                    // The rejected index is a better starting point for probing than the one that
                    // `restart_for_recovery` chose.
                    progress.next = prev_index.min(last).next();
                }
                // Find the highest index at which the logs can still agree. Later local entries are
                // beyond the follower's hint or have a term above `hint_term`, so they cannot
                // match. The terms of compacted entries are unknown, so below the base only the
                // hint is used.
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
        self.replicate_to(slot, ready);
    }

    /// Commits the entries that are durable on a majority. Only entries of the current term are
    /// counted; earlier entries commit with them (Raft paper, 5.4.2 and figure 8).
    pub(super) fn advance_commit(&mut self, ready: &mut Ready) {
        if self.role != Role::Leader || self.log.committed() == self.log.last_index() {
            return;
        }
        let index = self.quorum_config().committed(|node| match self.peer(node) {
            Some(slot) => self.peers[slot].progress.counted,
            None if node == self.config.id => self.log.durable(),
            None => LogIndex(0),
        });
        if index > self.log.committed() && index >= self.term_start {
            often!(leader_durable_last, index > self.log.durable());
            self.commit_to(index, ready);
            self.begin_read_round(ready);
        } else {
            sometimes!(commit_waited_for_own_term, index > self.log.committed());
        }
    }

    /// Returns true if all entries are committed, and a follower was sent them but not the commit
    /// index. While some are uncommitted, a higher index is about to follow.
    #[inline]
    pub fn owes_commit(&self) -> bool {
        let commit = self.log.committed();
        commit == self.log.last_released()
            && self.led_peers().iter().any(|peer| peer.progress.lacks_commit(commit))
    }

    /// Sends the commit index to the followers that it [is owed](Self::owes_commit) to. The others get
    /// it with their next append. The message needs no reply and no write. It names the entry's term, so
    /// a follower whose log differs ignores it.
    pub fn announce_commit(&mut self, mut send: impl FnMut(NodeId, Message)) {
        let (term, committed) = (self.term, self.mark_at(self.log.committed()));
        for slot in 0..self.led_peers().len() {
            let peer = &mut self.peers[slot];
            if peer.progress.lacks_commit(committed.index) {
                often!(commit_announced);
                peer.progress.announced = committed.index;
                send(
                    peer.id,
                    Message::ReadIndexReply(ReadIndexReply { term, id: NO_REQUEST, committed }),
                );
            }
        }
    }

    pub(super) fn on_reachable(&mut self, node: NodeId, ready: &mut Ready) {
        let Some(slot) = self.follower(node) else { return };
        let progress = &mut self.peers[slot].progress;
        (progress.is_given_up, progress.unanswered_beats) = (false, 0);
        progress.unreachable(); // messages on the old connection are lost
        progress.resume();
        self.replicate_to(slot, ready);
    }

    pub(super) fn on_unreachable(&mut self, node: NodeId) {
        if let Some(slot) = self.follower(node) {
            self.peers[slot].progress.unreachable();
        }
    }
}

/// Heartbeats.
impl Raft {
    /// Once per heartbeat interval, sends heartbeats and does the leader's other periodic work.
    /// Steps down instead if a majority has stopped responding.
    pub(super) fn tick_leader(&mut self, ready: &mut Ready) {
        if self.now < self.heartbeat_due {
            return;
        }
        self.heartbeat_due = self.now + self.config.heartbeat_interval;
        if self.has_quorum_contact(self.quorum_config(), self.now.saturating_sub(self.grace())) {
            often!(quorum_excused, !self.has_quorum_contact(self.quorum_config(), self.now));
            self.count_idle_interval();
            self.send_periodic_heartbeats(ready);
            self.request_quiescence(ready);
            self.transfer_to_higher_priority();
        } else {
            sometimes!(check_quorum_failed);
            self.become_follower(self.term, None, ready);
        }
    }

    /// Leaves out a [steady](Raft::is_steady_leader) leader's heartbeats if they are due at `now`, and
    /// every follower was sent an append and has answered one in this interval. Only heartbeat replies
    /// carry the followers' priorities, so some heartbeats are still sent.
    #[inline]
    pub fn skip_heartbeats(&mut self, now: Duration) {
        let is_in_contact = |Peer { progress, leaving, .. }: &Peer| {
            progress.has_sent
                && progress.answered
                && progress.heartbeats_spare > 0
                && progress.recovering.is_none()
                && progress.readmitting.is_none()
                && leaving.is_none()
        };
        let interval = self.config.heartbeat_interval;
        let may_skip = now >= self.heartbeat_due
            && interval * SKIPPING_INTERVALS_MIN <= self.config.election_timeout
            && self.reads.pending() == 0
            && !self.peers.is_empty()
            && self.peers.iter().all(is_in_contact);
        if may_skip {
            often!(heartbeats_skipped);
            self.heartbeat_due = now + interval;
            self.quiescence.reset_idle_intervals();
            for Peer { progress, .. } in &mut self.peers {
                (progress.has_sent, progress.answered) = (false, false);
                progress.heartbeats_spare -= 1;
            }
        }
    }

    /// Returns true if a quorum of `configuration` has responded within the election timeout before
    /// `now` (check-quorum).
    pub(super) fn has_quorum_contact(&self, configuration: &Configuration, now: Duration) -> bool {
        let since = now.saturating_sub(self.config.election_timeout);
        // A quiescent follower sends no replies. It counts as in contact, because node-level
        // heartbeats would reveal its failure.
        let heard = |peer: &Peer| peer.progress.quiescent || peer.progress.member_contact >= since;
        let own = self.config.id;
        let in_contact =
            |node| node == own || self.peer(node).is_some_and(|at| heard(&self.peers[at]));
        configuration.has_quorum(in_contact)
    }

    /// Sends the periodic heartbeats, and marks a follower as stalled if it has answered no append
    /// since the previous heartbeat.
    fn send_periodic_heartbeats(&mut self, ready: &mut Ready) {
        for peer in &mut self.peers {
            peer.progress.stalled = !peer.progress.answered;
            peer.progress.answered = false;
            peer.progress.has_sent = false;
        }
        self.number_heartbeats();
        self.lease.record_round(&self.config, self.reads.round(), self.now);
        // Under a grace, an unanswered heartbeat is probably still in a queue, which more of them
        // would only lengthen. But it may be lost, and the follower may have no grace.
        let wait_max = self.grace().min(self.config.election_timeout) / 2;
        for slot in 0..self.peers.len() {
            let Peer { progress, leaving, .. } = &mut self.peers[slot];
            let waited = self.config.heartbeat_interval * u32::from(progress.unanswered_beats);
            if (1..u8::MAX).contains(&progress.unanswered_beats)
                && waited < wait_max
                && leaving.is_none()
            {
                often!(heartbeat_held);
                progress.unanswered_beats += 1;
            } else if !progress.quiescent {
                progress.unanswered_beats = 1;
                self.send_heartbeat(slot, ready);
            }
        }
        for slot in 0..self.peers.len() {
            self.repeat_offer(slot, ready);
            self.retry_fetch(slot, ready);
            self.drive_readmission(slot, ready);
        }
        self.drop_removed_peers();
    }

    /// With leases enabled, gives the next heartbeats a new round number, so that their replies can
    /// extend the lease. Reads that already await confirmation keep their earlier round number.
    fn number_heartbeats(&mut self) {
        if self.config.lease.is_some() {
            self.reads.skip_round();
        }
    }

    pub(super) fn send_heartbeats(&mut self, ready: &mut Ready) {
        self.lease.record_round(&self.config, self.reads.round(), self.now);
        for slot in (0..self.peers.len()).filter(|slot| !self.peers[*slot].progress.quiescent) {
            self.send_heartbeat(slot, ready);
        }
    }

    fn send_heartbeat(&self, slot: usize, ready: &mut Ready) {
        let (peer, term, round) = (&self.peers[slot], self.term, self.reads.round());
        // Cap the commit index at the follower's match index, because its log may differ above that.
        let commit = self.log.committed().min(peer.progress.matched);
        ready.send(peer.id, Message::Heartbeat(Heartbeat { term, commit, round }));
    }

    pub(super) fn on_heartbeat_reply(
        &mut self,
        from: NodeId,
        m: HeartbeatReply,
        ready: &mut Ready,
    ) {
        let Some(slot) = self.follower(from) else { return };
        if m.round > self.reads.round() {
            Self::fault(ready, Fault::ImpossibleAck { from, position: m.round });
            return;
        }
        if self.record_voting_status(slot, m.voting_status()) {
            self.replicate_to(slot, ready);
        }
        let progress = &mut self.peers[slot].progress;
        (progress.priority, progress.heartbeats_spare) = (m.priority, HEARTBEATS_SKIPPED_MAX);
        (progress.unanswered_beats, progress.has_priority) = (0, true);
        if m.voting_status() == VotingStatus::Member {
            if Lease::accepts_promise(&self.config, m.quiet_ms) {
                progress.quiet_round = progress.quiet_round.max(m.round);
            }
            progress.round = progress.round.max(m.round);
            self.confirm_reads(ready);
        }
        if self.peers[slot].progress.state == State::Paused && !self.withholds_entries(slot, ready)
        {
            self.replicate_to(slot, ready);
        }
        self.resend_lost_appends(slot, ready);
    }

    /// Recovers from lost appends when a live follower lacks entries but has answered no append for
    /// a whole heartbeat interval. In the probe state, the probe is resent. In the replicate state,
    /// an empty append checks the last index sent, and a rejection shows where to resume.
    ///
    /// A follower that has just recovered from data loss may have acknowledged all entries while it
    /// did not count towards quorums. Such a follower is asked to acknowledge them again.
    fn resend_lost_appends(&mut self, slot: usize, ready: &mut Ready) {
        let last = self.log.last_released();
        let progress = &mut self.peers[slot].progress;
        let needs_recount = progress.recovering.is_none() && progress.counted < last;
        if !progress.stalled || (progress.matched >= last && !needs_recount) {
            return;
        }
        progress.stalled = false;
        match progress.state {
            State::Probe { .. } => {
                sometimes!(probe_repeated);
                progress.resume();
                if progress.next > last {
                    self.send_append(slot, Runs::new(), 0, ready);
                }
                self.replicate_to(slot, ready);
            }
            State::Replicate => {
                sometimes!(quiet_follower_asked);
                self.send_empty_append(slot, ready);
                self.replicate_to(slot, ready);
            }
            State::Snapshot { .. } | State::Paused => {}
        }
    }
}

/// Reads on a leader.
impl Raft {
    /// Returns the number of local read batches that wait for a majority to confirm this leader.
    #[must_use]
    pub fn reads_pending(&self) -> usize {
        self.reads.of_owner()
    }

    /// Returns the number of read index requests from peers that await confirmation. There are at
    /// most two per peer.
    #[must_use]
    pub fn questions_pending(&self) -> usize {
        self.reads.pending() - self.reads.of_owner()
    }

    /// Returns the number of the newest heartbeat round that confirmed reads in this leader's term,
    /// or 0 if there is none.
    #[must_use]
    pub fn confirmed_round(&self) -> u64 {
        self.reads.confirmed_round()
    }

    /// Returns when the lease expires on this replica's clock, or `None` without a lease. Until
    /// then no other leader can exist, so linearizable reads need no heartbeat round.
    #[must_use]
    pub fn lease_until(&self) -> Option<Duration> {
        if self.role != Role::Leader
            || !self.lease.is_allowed(&self.config)
            || !self.has_committed_in_term()
        {
            return None;
        }
        let newest = self.quorum_config().committed(|node| match self.peer(node) {
            Some(slot) => LogIndex(self.peers[slot].progress.quiet_round),
            None if node == self.config.id => LogIndex(self.reads.round()),
            None => LogIndex(0),
        });
        self.lease.expiry(&self.config, newest.0)
    }

    /// Handles a read at time `now`: immediately under a valid lease, and otherwise with a
    /// heartbeat round.
    pub(super) fn on_lease_read(&mut self, id: u64, now: Duration, ready: &mut Ready) {
        let now = now.max(self.now);
        if self.lease_until().is_some_and(|until| now < until) {
            ready.read_states.push((id, self.log.committed()));
        } else {
            sometimes!(read_without_lease, self.config.lease.is_some());
            self.on_read_index(id, ready);
        }
    }

    pub(super) fn on_read_index(&mut self, id: u64, ready: &mut Ready) {
        if self.role != Role::Leader || !self.reads.push(id, self.config.read_batches_max) {
            sometimes!(reads_full, self.role == Role::Leader);
            ready.reads_failed.push(id);
            return;
        }
        sometimes!(read_waited_for_commit, !self.has_committed_in_term());
        sometimes!(read_waited_for_round, self.reads.is_confirming());
        self.begin_read_round(ready);
    }

    /// Handles a read index request from another replica.
    pub(super) fn on_read_request(&mut self, from: NodeId, m: ReadIndex, ready: &mut Ready) {
        if self.role != Role::Leader {
            return;
        }
        let (term, id, own) = (self.term, m.id, self.config.id);
        let confirms =
            |node| node == own || (node == from && m.voting_status() == VotingStatus::Member);
        let confirmed = self.has_committed_in_term() && self.quorum_config().has_quorum(confirms);
        if confirmed {
            let committed = self.mark_at(self.log.committed());
            let reply = ReadIndexReply { term, id, committed };
            ready.send(from, Message::ReadIndexReply(reply));
            return;
        }
        self.reads.push_request(from, id);
        self.begin_read_round(ready);
    }

    /// Starts a confirmation round for pending reads, unless one is in progress. Waits until an
    /// entry of the current term is committed, because until then the commit index may trail an
    /// earlier leader's.
    fn begin_read_round(&mut self, ready: &mut Ready) {
        if !self.has_committed_in_term() || !self.reads.begin(self.log.committed()) {
            return;
        }
        if self.is_only_voter() {
            self.confirm_reads(ready);
        } else {
            self.send_heartbeats(ready);
        }
    }

    /// Answers the reads of the current round if a majority has confirmed it, and starts the next.
    pub(super) fn confirm_reads(&mut self, ready: &mut Ready) {
        if !self.reads.is_confirming() {
            return;
        }
        let (round, own) = (self.reads.reading(), self.config.id);
        let confirms = |node| match self.peer(node) {
            Some(slot) => self.peers[slot].progress.round >= round,
            None => node == own,
        };
        if !self.quorum_config().has_quorum(confirms) {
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

/// Fetching evicted entries.
impl Raft {
    /// Requests the evicted entries that a follower needs, unless a fetch is in progress.
    fn fetch(&mut self, slot: usize, ready: &mut Ready) {
        let peer = &mut self.peers[slot];
        if peer.progress.fetching == Fetching::Idle {
            let first = peer.progress.next;
            let bytes_max = peer.progress.fetch_budget(&self.config);
            peer.progress.fetching = Fetching::Since(first);
            ready.fetches.push(Fetch { to: peer.id, first, bytes_max });
        }
    }

    /// Sends fetched entries as far as the follower still needs them and its window allows. Empty
    /// `runs` means that the fetch failed.
    pub(super) fn on_fetched(
        &mut self,
        to: NodeId,
        first: LogIndex,
        runs: &[EntryRun],
        ready: &mut Ready,
    ) {
        let Some(slot) = self.peer(to) else { return };
        let progress = &mut self.peers[slot].progress;
        if self.role != Role::Leader || progress.fetching != Fetching::Since(first) {
            sometimes!(fetched_too_late);
            return;
        }
        let log = &self.log;
        let mut next = first;
        let fits = runs.iter().take_while(|run| {
            let follows = std::mem::replace(&mut next, run.last().next()) == run.first();
            follows && [run.first(), run.last()].map(|at| log.term_at(at)) == [Some(run.term()); 2]
        });
        let mut rest = &runs[..fits.count()];
        sometimes!(fetch_failed, rest.is_empty());
        progress.fetching = if rest.is_empty() { Fetching::Failed } else { Fetching::Idle };
        if first <= log.base_index() {
            rest = &[]; // compacted meanwhile
            progress.fetching = Fetching::Idle;
        }
        let mut next = first;
        while !rest.is_empty()
            && let progress = &self.peers[slot].progress
            && (progress.next, progress.state) == (next, State::Replicate)
            && let Some(budget) = progress.budget(&self.config)
        {
            sometimes!(evicted_entries_sent);
            let unsent = rest.iter().filter_map(|run| run.slice(next, run.last()));
            let (sent, bytes) = fitting(unsent, budget);
            next = sent.last().map_or(next, |run| run.last().next());
            self.send_append(slot, sent, bytes, ready);
            rest = &rest[rest.partition_point(|run| run.last() < next)..];
        }
        sometimes!(fetched_in_vain, !rest.is_empty());
        self.replicate_to(slot, ready);
    }

    /// Retries a failed fetch. Called with each periodic heartbeat.
    fn retry_fetch(&mut self, slot: usize, ready: &mut Ready) {
        let progress = &mut self.peers[slot].progress;
        if progress.fetching == Fetching::Failed {
            progress.fetching = Fetching::Idle;
            self.replicate_to(slot, ready);
        }
    }

    /// Offers a follower the newest snapshot, because the caller found that cheaper than reading
    /// the follower's missing entries from disk.
    pub(super) fn on_snapshot_preferred(&mut self, to: NodeId, first: LogIndex, ready: &mut Ready) {
        let Some(slot) = self.follower(to) else { return };
        let waits = self.peers[slot].progress.fetching == Fetching::Since(first);
        let useful = self.snapshot.is_some_and(|(index, _)| index >= first);
        if waits && useful {
            sometimes!(snapshot_preferred);
            self.begin_offering(slot, ready);
        }
    }
}

/// Offering snapshots.
impl Raft {
    /// Returns each follower that is being offered a snapshot, with the snapshot's index. The
    /// caller should keep these snapshots, and the log entries after them.
    pub fn offered(&self) -> impl Iterator<Item = (NodeId, LogIndex)> {
        self.led_peers().iter().filter_map(|peer| match peer.progress.state {
            State::Snapshot { offer: Some((index, _)) } => Some((peer.id, index)),
            _ => None,
        })
    }

    /// Returns true for a leader without a lease or a transfer, whose followers are all awake and
    /// follow its log.
    #[inline]
    pub fn is_steady_leader(&self) -> bool {
        let follows =
            |peer: &Peer| peer.progress.state == State::Replicate && !peer.progress.quiescent;
        self.role == Role::Leader
            && self.config.lease.is_none()
            && self.transfer.is_none()
            && self.peers.iter().all(follows)
    }

    /// Returns true if a responsive follower waits for a snapshot, or is installing one.
    pub fn is_sending_state(&self) -> bool {
        let needs = |peer: &Peer| matches!(peer.progress.state, State::Snapshot { .. });
        self.led_peers().iter().any(|peer| needs(peer) && self.is_responsive(peer))
    }

    /// Returns true if a follower needs a snapshot.
    #[inline]
    pub fn has_follower_without_log(&self) -> bool {
        self.led_peers().iter().any(|peer| matches!(peer.progress.state, State::Snapshot { .. }))
    }

    /// Returns the followers that are receiving a snapshot or the entries after it, each with the
    /// first entry that it needs. The caller should keep the log from that entry on, and should not
    /// switch these followers to a newer snapshot. Followers whose entries are already compacted
    /// are omitted.
    pub fn catching_up(&self) -> impl Iterator<Item = (NodeId, LogIndex)> {
        let installed = self.led_peers().iter().filter(|peer| peer.progress.follows_snapshot);
        let all = self.offered().chain(installed.map(|peer| (peer.id, peer.progress.matched)));
        let kept = all.filter(|(_, index)| *index >= self.log.base_index());
        kept.map(|(node, index)| (node, index.next()))
    }

    /// Withdraws the snapshot offer to `node` because the caller no longer has that snapshot. The
    /// newest snapshot is offered next.
    pub fn withdraw_offer(&mut self, node: NodeId) {
        if let Some(slot) = self.peer(node)
            && let State::Snapshot { offer } = &mut self.peers[slot].progress.state
        {
            *offer = None;
        }
    }

    /// Sets whether new snapshot offers to followers are delayed, because the caller is taking a
    /// much newer snapshot. The next [`Event::Snapshot`](crate::ready::Event::Snapshot) ends the delay.
    pub fn hold_offers(&mut self, hold: bool) {
        self.offers_held = hold;
    }

    /// Returns true if a responsive follower needs a snapshot, but `hold_offers` is delaying the
    /// offer.
    #[must_use]
    pub fn is_offer_awaited(&self) -> bool {
        let waits = |peer: &Peer| peer.progress.state == State::Snapshot { offer: None };
        (self.offers_held || self.offers_only_exports)
            && self.led_peers().iter().any(|peer| waits(peer) && self.is_responsive(peer))
    }

    /// Stops offering this replica's snapshots, because they hold no data. Followers that need one
    /// wait for [`Raft::offer_export`] instead.
    pub fn offer_only_exports(&mut self) {
        self.offers_only_exports = true;
    }

    /// Offers the state after the entry at `index` to the responsive followers that wait for an
    /// offer. The log must have the later entries.
    pub fn offer_export(&mut self, index: LogIndex, term: Term, ready: &mut Ready) {
        // An offer may append an entry, which would disturb a transfer of leadership.
        if self.transfer.is_some() && self.log.last_index() == index {
            return;
        }
        for slot in 0..self.led_peers().len() {
            let peer = &self.peers[slot];
            if self.is_responsive(peer) && peer.progress.state == (State::Snapshot { offer: None })
            {
                self.peers[slot].progress.state = State::Snapshot { offer: Some((index, term)) };
                self.send_offer(slot, ready);
                self.append_after(index, ready);
            }
        }
    }

    /// Makes sure that an entry follows `index`. A follower keeps the copy of an export until it
    /// has a checkpoint at a later index, which would never happen in a shard without writes.
    fn append_after(&mut self, index: LogIndex, ready: &mut Ready) {
        if self.log.last_index() == index {
            let before = self.begin_step();
            self.wake_leader(ready);
            self.append_own(EntryKind::Noop, Bytes::new());
            self.replicate_to_all(ready);
            self.end_step(before, ready);
        }
    }

    /// Offers a snapshot to a follower that needs compacted entries.
    pub(super) fn begin_offering(&mut self, slot: usize, ready: &mut Ready) {
        let offer = self.offerable();
        self.peers[slot].progress.needs_snapshot(offer);
        self.send_offer(slot, ready);
    }

    /// Offers the newest snapshot to a responsive follower that needs one and has no offer.
    pub(super) fn renew_offer(&mut self, slot: usize, ready: &mut Ready) {
        let peer = &self.peers[slot];
        if self.is_responsive(peer) && peer.progress.state == (State::Snapshot { offer: None }) {
            let offer = self.offerable();
            self.peers[slot].progress.state = State::Snapshot { offer };
            self.send_offer(slot, ready);
        }
    }

    /// Repeats or renews the snapshot offer to a follower. Called with each periodic heartbeat. If
    /// the follower has been silent for several election timeouts, drops the offer, so that the
    /// snapshot and the log after it can be deleted.
    fn repeat_offer(&mut self, slot: usize, ready: &mut Ready) {
        let progress = &mut self.peers[slot].progress;
        let silence_max = self.config.election_timeout * OFFER_SILENCE_TIMEOUTS;
        let responsive = self.now < progress.contact + silence_max;
        progress.follows_snapshot &= responsive && progress.next <= self.log.last_index();
        match progress.state {
            State::Snapshot { offer: Some(_) } => {
                if responsive {
                    self.send_offer(slot, ready);
                } else {
                    sometimes!(snapshot_unpinned);
                    progress.state = State::Snapshot { offer: None };
                }
            }
            State::Snapshot { offer: None } => self.renew_offer(slot, ready),
            _ => {}
        }
    }

    /// Returns the snapshot to use for new offers, if any.
    fn offerable(&self) -> Option<(LogIndex, Term)> {
        sometimes!(snapshot_offer_held, self.offers_held);
        self.snapshot.filter(|_| !self.offers_held && !self.offers_only_exports)
    }

    fn send_offer(&self, slot: usize, ready: &mut Ready) {
        let peer = &self.peers[slot];
        if let State::Snapshot { offer: Some((index, snapshot_term)) } = peer.progress.state {
            let offer = SnapshotOffer { term: self.term, index, snapshot_term };
            ready.send(peer.id, Message::SnapshotOffer(offer));
        }
    }
}

/// Quiescence on a leader.
impl Raft {
    /// Returns true if the shard is idle, so the leader's ticks have no work to do.
    fn is_idle(&self) -> bool {
        let last = self.log.last_index();
        let configuration = self.configuration();
        self.config.quiesce
            && self.role == Role::Leader
            && self.log.committed() == last
            && self.is_durable(last)
            && self.reads.pending() == 0
            && self.transfer.is_none()
            && !self.declines()
            && !configuration.is_joint()
            && configuration.is_voter(self.config.id)
            && self.peers.iter().all(|peer| {
                let progress = &peer.progress;
                // An up-to-date follower can remain in the probe state if there is nothing to send,
                // so exclude only the snapshot state.
                let snapshot = matches!(progress.state, State::Snapshot { .. });
                let has_all = progress.counted == last && !snapshot;
                peer.leaving.is_none()
                    && progress.recovering.is_none()
                    && progress.readmitting.is_none()
                    && ((has_all && !self.is_preferred(peer)) || self.is_absent(peer))
            })
    }

    /// Returns true if a member has been silent for so long that the shard may quiesce without it.
    fn is_absent(&self, Peer { progress, .. }: &Peer) -> bool {
        let silence = self.config.election_timeout * QUIESCE_ABSENT_TIMEOUTS;
        progress.is_given_up || self.now >= progress.contact + silence
    }

    /// Lets the shard quiesce without `node`, as if that member had long been silent. This lasts
    /// until it replies or reconnects.
    pub fn stop_waiting_for(&mut self, node: NodeId) {
        if let Some(slot) = self.follower(node) {
            self.peers[slot].progress.is_given_up = true;
        }
    }

    /// Lets a leader start to quiesce at its next heartbeat, if the shard is idle then.
    pub fn quiesce_early(&mut self) {
        if self.role == Role::Leader {
            self.quiescence.hurry();
        }
    }

    /// Counts idle heartbeat intervals. Called before each periodic heartbeat. While the shard is
    /// idle, quiescent followers get no heartbeats.
    fn count_idle_interval(&mut self) {
        if self.is_idle() {
            self.quiescence.count_idle_interval();
        } else {
            self.cancel_quiescing();
        }
    }

    /// Asks active followers to quiesce once the shard has been idle long enough. Called after each
    /// periodic heartbeat.
    fn request_quiescence(&mut self, ready: &mut Ready) {
        if !self.quiescence.is_due() {
            return;
        }
        let request = Quiesce { term: self.term, last: self.log.last_index() };
        let got_heartbeat = |it: &Progress| !it.quiescent && it.unanswered_beats <= 1;
        for peer in self.peers.iter().filter(|peer| got_heartbeat(&peer.progress)) {
            ready.send(peer.id, Message::Quiesce(request));
        }
        self.quiesce_after_followers();
    }

    /// Handles a follower's report that it is quiescent, or its request to wake the leader.
    pub(super) fn on_quiesced(&mut self, from: NodeId, m: Quiesced) {
        let Some(slot) = self.follower(from) else { return };
        let current = self.quiescence.is_due() && m.last == self.log.last_index();
        let progress = &mut self.peers[slot].progress;
        if progress.recovering.is_none() {
            (progress.contact, progress.member_contact) = (self.now, self.now);
        }
        progress.quiescent = m.asleep && current;
        if progress.quiescent {
            self.quiesce_after_followers();
        }
    }

    /// Quiesces this leader once a majority is quiescent, and every other member is quiescent or
    /// has long been silent.
    fn quiesce_after_followers(&mut self) {
        let own = self.config.id;
        let is_quiescent = |node| {
            node == own || self.peer(node).is_some_and(|at| self.peers[at].progress.quiescent)
        };
        let all = self.peers.iter().all(|peer| peer.progress.quiescent || self.is_absent(peer));
        if all && self.quorum_config().has_quorum(is_quiescent) && self.is_idle() {
            sometimes!(asleep_without_absent, !self.peers.iter().all(|p| p.progress.quiescent));
            self.quiescence.quiescent = true;
        }
    }

    /// Resets the count of idle heartbeat intervals, and sends heartbeats if any replica was
    /// quiescent.
    pub(super) fn wake_leader(&mut self, ready: &mut Ready) {
        let was_quiescent = self.quiescence.wake();
        let now = self.now;
        let mut followers_were_quiescent = false;
        for peer in self.peers.iter_mut().filter(|peer| peer.progress.quiescent) {
            let progress = &mut peer.progress;
            // A quiescent follower sends nothing, and its node was not reported as failed, so treat
            // the follower as having just responded.
            (progress.contact, progress.member_contact) = (now, now);
            (progress.answered, progress.stalled, progress.unanswered_beats) = (true, false, 0);
            followers_were_quiescent = true;
        }
        self.cancel_quiescing();
        if was_quiescent || followers_were_quiescent {
            self.heartbeat_due = now + self.config.heartbeat_interval;
            self.number_heartbeats();
            self.send_heartbeats(ready);
        }
    }

    /// Cancels quiescing on a busy leader, and treats all followers as active.
    fn cancel_quiescing(&mut self) {
        self.quiescence.reset_idle_intervals();
        for peer in &mut self.peers {
            peer.progress.quiescent = false;
        }
    }
}
