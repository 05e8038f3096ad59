//! The follower: accepts the leader's entries and snapshots, and recovers from lost data.
//!
//! Every append, heartbeat or offer restarts the election timer. An append is accepted if the log
//! has the entry before it, and is otherwise rejected with a hint. The follower acknowledges only
//! the prefix that the message proves to match, and only once that prefix and the term are durable.
//!
//! This file also has the follower's side of reads (`reads.rs`), quiescence (`quiescence.rs`) and
//! recovery (`recovery.rs`). Those modules explain why each is safe.
//!
//! # Snapshots
//! An offer implies that the snapshot's index is committed. If the log has that position, the
//! histories match and the follower acknowledges it. Otherwise the caller is asked to pull the
//! snapshot. If the snapshot is still needed when it is installed ([`Event::Installed`]), the log
//! is kept if it has reached that position in the meantime, and replaced otherwise. Replacing is
//! safe, because a log that lacks a committed position is either covered by the snapshot, or
//! conflicts with it and was never committed. The acknowledgement is sent once the new base is
//! durable.
//!
//! Offers and installations may be late, duplicated or lost. An offer below the commit index is
//! answered with the commit index. An obsolete installed snapshot is ignored, and the next offer is
//! acknowledged.

use std::time::Duration;

use coracle_base::{LogIndex, NodeId, Term};
use coracle_wal::sometimes;

use crate::limits::WAKING_INTERVALS;
use crate::membership::Configuration;
use crate::message::{
    Append, AppendOutcome, AppendReply, BootstrapProbe, BootstrapProbeMessage, BootstrapProbeReply,
    BootstrapProbeReplyMessage, EntryKind, Heartbeat, HeartbeatReply, Message, Quiesce, Quiesced,
    ReadIndex, ReadIndexReply, SnapshotOffer, VotingStatus,
};
use crate::quiescence::Quiescence;
use crate::reads::NO_REQUEST;
use crate::ready::{Base, Event, Fault, Ready, Role};
use crate::replica::Raft;
use crate::run::{EntryRun, Runs};

/// Following a leader.
impl Raft {
    /// Accepts `from` as the leader of the current term and restarts the election timer. Reports a
    /// fault and returns `false` if the term has another leader.
    #[inline]
    fn follow(&mut self, from: NodeId, ready: &mut Ready) -> bool {
        if self.leader.is_some_and(|leader| leader != from) {
            Self::fault(ready, Fault::TwoLeaders { from, term: self.term });
            return false;
        }
        if self.role != Role::Follower {
            // A candidate whose term has a leader has lost.
            sometimes!(candidate_found_leader);
            self.become_follower(self.term, Some(from), ready);
        }
        self.leader = Some(from);
        self.needed = false;
        self.leader_contact = self.now;
        self.election_due = self.now + self.election_timeout;
        true
    }

    /// Handles an append, whose entries are in `runs`.
    pub(super) fn on_append(
        &mut self,
        from: NodeId,
        m: &Append,
        runs: &mut Runs,
        ready: &mut Ready,
    ) {
        if !self.follow(from, ready) {
            return;
        }
        if !is_well_formed(m, runs) {
            Self::fault(ready, Fault::BrokenAppend { from, index: m.prev_index });
            return;
        }
        if m.prev_index >= self.log.base_index()
            && self.log.term_at(m.prev_index) != Some(m.prev_term)
        {
            self.reject(from, m, ready);
            return;
        }
        // Acknowledge only the prefix that this message proves equal to the leader's log.
        let proven = runs.last().map_or(m.prev_index, EntryRun::last);
        if !self.append_runs(from, runs, ready) {
            return;
        }
        sometimes!(append_kept_suffix, proven < self.log.last_index());
        self.commit_to(m.commit.min(proven), ready);
        // Rejoin first, so that the reply counts. The leader would otherwise ask for another one two
        // heartbeats later, and keep the shard awake until then.
        self.rejoin_if_readmitted(ready);
        self.acknowledge(from, proven, ready);
    }

    /// Appends the entries that the log lacks. Truncates only where a term differs, because a
    /// delayed message that ends before the end of the log must not shorten it. Returns `false`
    /// after a fault.
    fn append_runs(&mut self, from: NodeId, runs: &mut Runs, ready: &mut Ready) -> bool {
        runs.reverse();
        while let Some(mut run) = runs.pop() {
            let (mut index, theirs) = (run.first().max(self.log.base_index().next()), run.term());
            if self.log.term_at(index) == Some(theirs) {
                index = self.log.term_end(index).next();
            }
            if index > run.first() {
                let Some(new) = run.slice(index, run.last()) else { continue };
                sometimes!(run_partly_known);
                run = new;
            }
            match self.log.term_at(index) {
                Some(own) if index <= self.log.committed() => {
                    let fault = Fault::ConflictBelowCommit { from, index, own, theirs };
                    Self::fault(ready, fault);
                    return false;
                }
                Some(_) => {
                    let in_flight = self.log.durable() < self.log.last_index();
                    sometimes!(log_truncated_in_flight, in_flight);
                    sometimes!(log_truncated_again, self.log.rewrites() > 0);
                    self.log.truncate_from(index);
                    self.recovery.truncate_from(index);
                }
                None => {}
            }
            if let Some(entry) = run.as_entry() {
                self.recovery.record_entry(self.config.id, entry);
            }
            self.log.append(run);
        }
        true
    }

    /// Acknowledges the log up to `matched` to the leader, once it is durable.
    fn acknowledge(&self, leader: NodeId, matched: LogIndex, ready: &mut Ready) {
        let reply = self.append_reply(AppendOutcome::Accepted { matched });
        if self.recovery.may_be_undone(self.log.durable()) {
            return self.send_after_durable(leader, reply, ready);
        }
        if self.is_durable(matched) && !self.stores_entries(ready) {
            ready.send(leader, reply);
        } else {
            let stored = matched <= self.log.durable() && !self.stores_entries(ready);
            sometimes!(ack_waited_for_term, stored);
            self.send_after_durable(leader, reply, ready);
        }
    }

    /// Rejects an append whose preceding entry does not match. The reply includes a hint, the
    /// highest index at which the two logs can agree: the last local entry at or below `prev_index`
    /// whose term is at most `prev_term`.
    fn reject(&self, from: NodeId, m: &Append, ready: &mut Ready) {
        // A correct leader has all committed entries, so the logs agree at least up to the last
        // compacted index.
        let base = (self.log.base_index(), self.log.base_term());
        let (hint_index, hint_term) =
            self.log.last_at_most(m.prev_index, m.prev_term).unwrap_or(base);
        let prev_index = m.prev_index;
        sometimes!(hint_jumped_term, hint_index < prev_index.min(self.log.last_index()));
        let outcome = AppendOutcome::Rejected { prev_index, hint_index, hint_term };
        ready.send(from, self.append_reply(outcome));
    }

    fn append_reply(&self, outcome: AppendOutcome) -> Message {
        Message::AppendReply(AppendReply::new(self.term, outcome, self.recovery.status()))
    }

    pub(super) fn on_heartbeat(&mut self, from: NodeId, m: Heartbeat, ready: &mut Ready) {
        if !self.follow(from, ready) {
            return;
        }
        let (index, last) = (m.commit, self.log.last_index());
        // After a data loss, ignore the heartbeat's commit index: it may rest on acknowledgements
        // of entries that this replica no longer has.
        let lost = self.recovery.has_lost_data();
        sometimes!(commit_of_lost_log, lost && index > last);
        if index > last && !lost {
            Self::fault(ready, Fault::AckedEntriesMissing { from, index, last });
            return;
        }
        if !lost {
            self.commit_to(index, ready);
        }
        let quiet_ms = self.lease.promise(&self.config);
        ready.send(from, self.heartbeat_reply(m.round, quiet_ms));
    }

    pub(super) fn heartbeat_reply(&self, round: u64, quiet_ms: u32) -> Message {
        let reply = HeartbeatReply::new(self.term, round, self.recovery.status());
        Message::HeartbeatReply(HeartbeatReply { quiet_ms, priority: self.priority(), ..reply })
    }
}

/// Installing snapshots.
impl Raft {
    /// Asks the caller to download the snapshot that the leader offers, or acknowledges the offer
    /// if the log already covers the snapshot.
    pub(super) fn on_snapshot_offer(&mut self, from: NodeId, m: SnapshotOffer, ready: &mut Ready) {
        if !self.follow(from, ready) {
            return;
        }
        let (index, term) = (m.index, m.snapshot_term);
        if index == LogIndex(0) || term == Term(0) || term > m.term {
            Self::fault(ready, Fault::BrokenOffer { from, index, term });
            return;
        }
        if self.may_restart_as_freed() {
            return; // the offer is repeated
        }
        if index > self.log.committed() && self.log.term_at(index) != Some(term) {
            // The term must be durable first, so that a crash cannot keep the snapshot but lose the
            // term.
            if self.is_term_durable(term) {
                ready.offered = Some((from, index, term));
            } else {
                sometimes!(offer_before_term_durable);
            }
            return;
        }
        sometimes!(snapshot_not_needed);
        self.commit_to(index, ready);
        self.acknowledge(from, self.log.committed(), ready);
    }

    /// Returns true if a snapshot at `index` is beyond the commit index.
    #[must_use]
    pub fn needs_snapshot(&self, index: LogIndex) -> bool {
        index > self.log.committed()
    }

    /// Handles a snapshot received from another replica, once it is durable here and the state
    /// machine has been restored from it.
    pub(super) fn on_installed(
        &mut self,
        index: LogIndex,
        term: Term,
        configuration: Configuration,
        ready: &mut Ready,
    ) {
        if index <= self.log.committed() {
            sometimes!(snapshot_installed_late);
            return;
        }
        self.adopt(index, term, configuration, ready);
        if let Some(leader) = self.leader.filter(|_| self.role == Role::Follower) {
            self.acknowledge(leader, index, ready);
        }
    }

    /// Adopts a snapshot beyond the commit index. The log is kept if it has the snapshot's
    /// position, and replaced otherwise.
    pub(super) fn adopt(
        &mut self,
        index: LogIndex,
        term: Term,
        configuration: Configuration,
        ready: &mut Ready,
    ) {
        assert!(term <= self.term, "a snapshot of term {term} came before term {}", self.term);
        if self.log.term_at(index) == Some(term) {
            sometimes!(snapshot_kept_log);
            self.snapshot = Some((index, term));
            self.commit_to(index, ready);
            return;
        }
        if self.role == Role::Leader {
            Self::fault(ready, Fault::SnapshotContradictsLog { index, term });
            return;
        }
        if self.role != Role::Follower {
            self.become_follower(self.term, None, ready); // its vote requests described the old log
        }
        sometimes!(snapshot_replaced_log);
        sometimes!(snapshot_replaced_conflict, index <= self.log.last_index());
        self.snapshot = Some((index, term));
        self.recovery.truncate_from(LogIndex(0));
        self.log.reset_to(index, term);
        self.log.configure(configuration);
        ready.entries.clear();
        ready.base = Some(Base { index, term, reset: true });
        ready.committed = Some(index);
        self.store_hard_state(ready);
    }
}

/// Reads on a follower.
impl Raft {
    /// Handles a local request for a read index, on a leader or a follower.
    pub(super) fn on_ask_read_index(&mut self, id: u64, now: Duration, ready: &mut Ready) {
        if self.role == Role::Leader {
            return self.on_lease_read(id, now, ready);
        }
        ready.reads_failed.extend(self.read_requests.cancel());
        let Some(leader) = self.leader.filter(|_| self.role == Role::Follower) else {
            sometimes!(question_without_leader);
            ready.reads_failed.push(id);
            return;
        };
        let (term, status) = (self.term, self.recovery.status());
        let id = self.read_requests.begin(id, term, leader);
        ready.send(leader, Message::ReadIndex(ReadIndex::new(term, id, status)));
    }

    /// Handles the leader's reply to a read index request, or its announcement of the commit index.
    pub(super) fn on_read_reply(&mut self, m: ReadIndexReply, ready: &mut Ready) {
        if m.id == NO_REQUEST {
            return self.learn_committed(m.committed, ready);
        }
        let Some(owner_id) = self.read_requests.complete(m.id) else {
            sometimes!(answer_outdated);
            return;
        };
        self.learn_committed(m.committed, ready);
        ready.read_states.push((owner_id, m.committed.index));
    }

    /// Fails the pending read index request if the leader or the term has changed. Called after
    /// each step.
    #[inline]
    pub(super) fn fail_stale_read_request(&mut self, ready: &mut Ready) {
        if let Some(owner_id) = self.read_requests.cancel_if_stale(self.term, self.leader) {
            sometimes!(question_lost);
            ready.reads_failed.push(owner_id);
        }
    }
}

/// Quiescence on a follower.
impl Raft {
    /// Handles the leader's request to quiesce.
    pub(super) fn on_quiesce(&mut self, from: NodeId, m: Quiesce, ready: &mut Ready) {
        if !self.follow(from, ready) {
            return;
        }
        let idle = self.config.quiesce
            && self.recovery.may_vote()
            && self.log.last_index() == m.last
            && self.log.committed() == m.last
            && self.is_durable(m.last);
        sometimes!(quiesce_refused, !idle);
        self.quiescence.quiescent = idle;
        self.report_quiescence(from, idle, ready);
    }

    /// Sets the timers of a follower that `event` has just woken.
    pub(super) fn wake_follower(&mut self, event: &Event, ready: &mut Ready) {
        match event {
            Event::PeerSuspected { .. } => {
                sometimes!(follower_woken_by_suspicion);
                self.restart_election_timer();
                self.leader_contact = Duration::ZERO;
                self.send_wakeup(ready);
            }
            _ => self.wake_trusting_leader(ready),
        }
    }

    /// Wakes a quiescent follower that has no reason to believe that its leader has failed.
    pub(super) fn wake_trusting_leader(&mut self, ready: &mut Ready) {
        self.restart_election_timer();
        let claimed = self.config.heartbeat_interval * WAKING_INTERVALS;
        let claimed = (self.now + claimed).saturating_sub(self.config.election_timeout);
        self.leader_contact = self.leader_contact.max(claimed);
        self.send_wakeup(ready);
    }

    /// Wakes the leader by reporting that this follower is active.
    fn send_wakeup(&self, ready: &mut Ready) {
        if let Some(leader) = self.leader {
            self.report_quiescence(leader, false, ready);
        }
    }

    pub(super) fn report_quiescence(&self, to: NodeId, asleep: bool, ready: &mut Ready) {
        let reply = Quiesced { term: self.term, last: self.log.last_index(), asleep };
        ready.send(to, Message::Quiesced(reply));
    }
}

/// Replicas that start with an empty disk or with damaged data.
impl Raft {
    /// Returns this replica's voting status, or `None` while a replica with an empty or damaged
    /// disk has yet to determine it.
    #[must_use]
    pub fn voting_status(&self) -> Option<VotingStatus> {
        self.recovery.is_determined().then_some(self.recovery.status())
    }

    /// Returns true if this replica is damaged and has not yet discarded its log on disk.
    #[must_use]
    pub fn is_damaged(&self) -> bool {
        self.recovery.is_damaged()
    }

    /// Returns true if this replica's log is damaged and its applied state is not yet in a durable
    /// snapshot ([`Event::Snapshot`]). Until then, the replica ignores leaders.
    #[must_use]
    pub fn awaits_snapshot(&self) -> bool {
        self.is_damaged() && !self.base_is_in_snapshot()
    }

    fn base_is_in_snapshot(&self) -> bool {
        self.log.base_index() <= self.snapshot_index()
    }

    /// Marks this replica as damaged because its log is unreadable after `index`, which the state
    /// machine has applied.
    ///
    /// The replica then behaves as if it had been found damaged at startup, with an empty log based
    /// at `index`. `incarnation` is as in [`Config::damaged`](crate::config::Config::damaged). `ready` must
    /// not hold work from earlier steps.
    ///
    /// Its earlier votes and acknowledgements stay valid, like those of a replica that stopped, so
    /// messages about durable state may still be sent.
    ///
    /// # Panics
    /// Panics if this replica is the only voter, or if `index` is below the base.
    pub fn become_damaged(&mut self, index: LogIndex, incarnation: u64, ready: &mut Ready) {
        sometimes!(damaged_while_running);
        assert!(!self.is_only_voter(), "the only voter has no peer to recover from");
        let term = self.log.term_at(index);
        let term = term.expect("the applied index is not below the base of the log");
        self.abandon_log((index, term), incarnation, ready);
    }

    /// Like [`Raft::become_damaged`], for a replica that has lost its applied state as well.
    pub fn start_over(&mut self, incarnation: u64, ready: &mut Ready) {
        self.wake_for_heartbeats(ready);
        self.abandon_log((LogIndex(0), Term(0)), incarnation, ready);
        let initial = Configuration::of_voters(self.config.voters.iter().copied());
        self.log.configure(initial.unwrap_or_default());
        self.update_peers(ready);
    }

    /// Returns true if an empty state machine can be rebuilt from this replica's own log.
    pub fn has_whole_log(&self) -> bool {
        self.log.base_index() == LogIndex(0) && self.log.configurations().is_whole()
    }

    /// Forgets a snapshot whose state is lost, so that it frees no more of the log.
    pub fn forget_snapshot(&mut self) {
        self.snapshot = None;
    }

    fn abandon_log(
        &mut self,
        (index, term): (LogIndex, Term),
        incarnation: u64,
        ready: &mut Ready,
    ) {
        if self.role != Role::Follower {
            self.become_follower(self.term, None, ready);
        }
        self.leader = None;
        self.quiescence = Quiescence::default();
        self.log.begin_anew(index, term);
        self.recovery.mark_damaged(incarnation);
        ready.hard_state = Some(self.hard_state().with_voting_status(VotingStatus::DAMAGED));
        ready.soft_state = Some(self.soft_state());
    }

    /// Handles a tick on a replica that may not vote. Forgets the leader after an election timeout
    /// without contact. If the disk was empty at startup, periodically asks the peers whether the
    /// cluster is new.
    pub(super) fn tick_without_vote(&mut self, ready: &mut Ready) {
        if self.leader.is_some() && self.now >= self.election_due {
            self.leader = None;
        }
        if let Some(probe) = self.recovery.next_probe(&self.config, self.now) {
            for peer in &self.peers {
                ready.send(peer.id, BootstrapProbeMessage(probe));
            }
        }
    }

    /// Handles bootstrap probes and their replies, and filters other messages by voting status.
    /// Returns true if the message needs further handling.
    pub(super) fn filter_by_voting_status(
        &mut self,
        from: NodeId,
        message: &Message,
        ready: &mut Ready,
    ) -> bool {
        match message {
            BootstrapProbeMessage(m) => self.on_bootstrap_probe(from, *m, ready),
            BootstrapProbeReplyMessage(m) => self.on_bootstrap_probe_reply(from, *m, ready),
            Message::Append(_) | Message::Heartbeat(_) | Message::SnapshotOffer(_) => {
                if self.awaits_snapshot() {
                    sometimes!(damaged_without_snapshot);
                    return false;
                }
                if self.recovery.has_old_files() {
                    self.answer_while_deleting(from, message, ready);
                    return false;
                }
                // A sender from an earlier term may no longer lead, so its message does not start
                // recovery. It only gets a reply with the current term.
                if !self.recovery.is_determined() && message.term() >= self.term {
                    sometimes!(blank_found_leader, !self.recovery.has_lost_data());
                    sometimes!(damaged_found_leader, self.is_damaged());
                    if self.is_damaged() {
                        // The log on disk needs its old snapshot until this reset is durable.
                        let (index, term) = (self.log.base_index(), self.log.base_term());
                        self.log.begin_anew(index, term);
                        ready.base = Some(Base { index, term, reset: true });
                    } else if self.is_freed() {
                        self.begin_return(ready);
                    }
                    self.become_recovering(ready);
                }
                return true;
            }
            Message::AppendReply(_)
            | Message::HeartbeatReply(_)
            | Message::Quiesce(_)
            | Message::Quiesced(_)
            | Message::ReadIndex(_)
            | Message::ReadIndexReply(_) => return self.recovery.is_determined(),
            Message::PreVote(_)
            | Message::PreVoteReply(_)
            | Message::Vote(_)
            | Message::VoteReply(_)
            | Message::TimeoutNow(_) => {
                sometimes!(vote_withheld, !self.recovery.may_vote());
                return self.recovery.may_vote();
            }
        }
        false
    }

    fn on_bootstrap_probe(&self, from: NodeId, m: BootstrapProbe, ready: &mut Ready) {
        let empty = self.log.is_empty() && !self.recovery.has_lost_data();
        let reply = BootstrapProbeReply { term: self.term, empty, incarnation: m.incarnation };
        ready.send(from, BootstrapProbeReplyMessage(reply));
    }

    fn on_bootstrap_probe_reply(
        &mut self,
        from: NodeId,
        m: BootstrapProbeReply,
        ready: &mut Ready,
    ) {
        if !self.recovery.is_probing_as(m.incarnation) {
            return;
        }
        if m.empty {
            self.recovery.record_empty_peer(from, m.term);
            if let Some(probe) = self.recovery.begin_second_round(self.peers.len()) {
                self.peers
                    .iter()
                    .for_each(|peer| ready.send(peer.id, BootstrapProbeMessage(probe)));
            }
            self.bootstrap_if_all_empty(ready);
        } else {
            self.become_recovering(ready);
        }
    }

    /// Handles the report that the cluster is new.
    pub(super) fn on_founding(&mut self, ready: &mut Ready) {
        self.recovery.record_new_cluster();
        self.bootstrap_if_all_empty(ready);
    }

    /// Makes a replica that started without data a voting member of a new cluster, once all other
    /// voters have reported empty logs.
    fn bootstrap_if_all_empty(&mut self, ready: &mut Ready) {
        let Some(newest) = self.recovery.bootstrap(&self.config, self.peers.len()) else { return };
        if newest > self.term {
            sometimes!(blank_gives_up_vote);
            (self.term, self.vote) = (newest, Some(self.config.id));
        }
        // Persist the voting status. Otherwise this replica would probe again after a restart, when
        // its peers' logs may no longer be empty.
        self.store_hard_state(ready);
        self.restart_election_timer();
        if self.is_only_voter() {
            self.election_due = self.now; // no other voter to wait for
            self.on_tick(self.now, ready);
        }
    }

    fn become_recovering(&mut self, ready: &mut Ready) {
        self.recovery.begin();
        self.store_hard_state(ready);
    }

    /// Lets a replica that lost its data vote again, once the entry that readmits it is committed.
    #[inline]
    pub(super) fn rejoin_if_readmitted(&mut self, ready: &mut Ready) {
        if self.recovery.finish(self.log.committed(), self.log.last_index()) {
            sometimes!(readmitted);
            let (base, snapshot) = (self.log.base_index(), self.snapshot);
            assert!(
                self.base_is_in_snapshot(),
                "a member from {base} on has snapshot {snapshot:?}"
            );
            self.restart_election_timer();
            self.store_hard_state(ready);
        }
    }
}

/// Returns true if the entries in `runs` follow `m.prev_index` without gaps, their terms neither
/// decrease nor exceed `m.term`, and all configuration entries are valid.
fn is_well_formed(m: &Append, runs: &[EntryRun]) -> bool {
    let (mut index, mut term) = (m.prev_index, m.prev_term);
    for run in runs {
        let whole = run.kind() != EntryKind::Reconfiguration
            || run.as_entry().is_some_and(|entry| entry.configuration().is_some());
        if index.0 == u64::MAX || run.first() != index.next() || run.term() < term || !whole {
            return false;
        }
        (index, term) = (run.last(), run.term());
    }
    term <= m.term
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use proptest::prelude::*;
    use proptest::test_runner::TestRunner;

    use super::*;
    use crate::config::Config;
    use crate::log::RaftLog;
    use crate::message::{Entry, HardState};
    use crate::run::Envelope;

    /// Returns an append of `count` entries after index `prev`, packed in runs of at most `run_max`
    /// entries. Entries up to index `fork` have term 1, and later entries have `term`.
    fn append(term: u64, fork: u64, (prev, count, run_max): (u64, u64, usize)) -> Envelope {
        let term_at = |index: u64| Term(if index <= fork { index.min(1) } else { term });
        let indexes: Vec<u64> = (prev + 1..=prev + count).collect();
        let of_terms = indexes.chunk_by(|a, b| term_at(*a) == term_at(*b));
        let runs = of_terms.flat_map(|indexes| indexes.chunks(run_max)).map(|indexes| {
            let payloads = indexes.iter().map(|index| format!("{index}/{}", term_at(*index)));
            EntryRun::new(term_at(indexes[0]), LogIndex(indexes[0]), payloads.collect())
        });
        let (prev_index, prev_term, commit) = (LogIndex(prev), term_at(prev), LogIndex(0));
        let append =
            Append { term: Term(term), prev_index, prev_term, commit, entries: Vec::new() };
        Envelope { message: Message::Append(append), runs: runs.collect() }
    }

    fn unpack(runs: &[EntryRun]) -> Vec<Entry> {
        runs.iter().flat_map(EntryRun::entries).collect()
    }

    /// The generated appends overlap, repeat, leave gaps and conflict, at any position inside a
    /// run of entries.
    #[test]
    fn a_follower_treats_runs_like_their_entries() {
        let inputs = (0..8_u64, prop::collection::vec((0..8_u64, 0..10_u64, 1..8_usize), 2..16));
        // Only some cases have a conflict inside a run.
        let cases = ProptestConfig::default().cases.max(256);
        let config =
            ProptestConfig { cases, source_file: Some(file!()), ..ProptestConfig::default() };
        let outcome = TestRunner::new(config).run(&inputs, |(fork, shapes)| {
            let config = Config::new(NodeId(3), vec![NodeId(1), NodeId(2), NodeId(3)], 1);
            let mut packed =
                Raft::new(config, HardState::default(), RaftLog::empty(), Duration::ZERO).unwrap();
            let mut single = packed.clone();
            for (at, shape) in shapes.iter().enumerate() {
                let term = if at < shapes.len() / 2 { 1 } else { 2 };
                let (from, envelope) = (NodeId(term), append(term, fork, *shape));
                let (mut message, mut expected, mut ready) =
                    (envelope.message.clone(), Ready::default(), Ready::default());
                message.attach(&envelope.runs);
                single.step(Event::Message { from, message }, &mut expected);
                packed.receive(from, &mut envelope.clone(), &mut ready);

                prop_assert_eq!(unpack(&packed.take_unstored()), expected.entries);
                prop_assert_eq!(
                    (ready.messages, ready.after_durable),
                    (expected.messages, expected.after_durable)
                );
                let last = single.last_index();
                let held: Runs = packed.log().runs(LogIndex(1), last).collect();
                prop_assert!(unpack(&held).iter().eq(single.entries(LogIndex(1), last)));
                let part: Runs = packed.log().runs(LogIndex(2), LogIndex(fork)).collect();
                prop_assert!(unpack(&part).iter().eq(single.entries(LogIndex(2), LogIndex(fork))));
                prop_assert_eq!(
                    (packed.last_index(), packed.log().memory_bytes()),
                    (last, single.log().memory_bytes())
                );
            }
            Ok(())
        });
        outcome.unwrap();
    }
}
