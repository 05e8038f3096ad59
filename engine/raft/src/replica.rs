//! The state of one replica, and the dispatch of its events.
//!
//! Every event is one *step*. A step wakes the replica if necessary, passes the event to its
//! handler, and ends in `end_step`, which acts on the new state and completes the [`Ready`].
//! Messages first go through `on_message`, which filters them by sender, status and term.
//!
//! The handlers for each role are in `election.rs`, `follower.rs`, `leader.rs` and
//! `reconfigure.rs`. This file has the parts that are the same in all roles.

use std::num::NonZeroU64;
use std::sync::Arc;
use std::time::Duration;

use coracle_base::collections::on_demand::OnDemand;
use coracle_base::{LogIndex, NodeId, Term};
use coracle_wal::{often, prefetch};

use crate::config::{Config, StartError};
use crate::lease::Lease;
use crate::log::RaftLog;
use crate::membership::Configuration;
use crate::message::{
    AppendOutcome, BootstrapProbeMessage, BootstrapProbeReplyMessage, Entry, HardState, Message,
    VotingStatus,
};
use crate::priority::Priority;
use crate::progress::Progress;
use crate::quiescence::Quiescence;
use crate::reads::{ReadRequests, Reads};
use crate::ready::{Base, Event, Fault, Ready, Role, SoftState, WriteMark};
use crate::recovery::Recovery;
use crate::run::{EntryRun, Envelope, Runs};
use crate::transfer::Transfer;

/// One replica of one shard. See the [module](super) for the protocol and the caller's duties.
#[derive(Clone, Debug)]
pub struct Raft {
    /// The settings without their per-replica fields, so that all replicas on one CPU core can
    /// share them. See [`Raft::share_with`].
    pub(super) config: Arc<Config>,
    pub(super) log: RaftLog,
    pub(super) term: Term,
    pub(super) vote: Option<NodeId>,
    pub(super) role: Role,
    pub(super) leader: Option<NodeId>,
    /// Time of the last tick.
    pub(super) now: Duration,
    /// The newest term that is known to be stored durably.
    pub(super) durable_term: Term,
    /// State of the generator that draws election timeouts.
    pub(super) random: u64,
    /// The randomized election timeout for the current role.
    pub(super) election_timeout: Duration,
    /// The time at which to campaign, absent leader contact. Unused on a leader.
    pub(super) election_due: Duration,
    /// See [`Raft::set_grace`].
    pub(super) grace_ms: u16,
    /// The time of the last message from the leader.
    pub(super) leader_contact: Duration,
    /// The time of a leader's next heartbeats.
    pub(super) heartbeat_due: Duration,
    /// The id of the last election attempt, possibly its own, that this replica voted for since it
    /// started. See [`Vote::candidacy`](crate::message::Vote::candidacy).
    pub(super) candidacy: Option<NonZeroU64>,
    /// Whether this replica refused a pre-vote because its own log is more up to date. If so, it
    /// may campaign even as a non-voter. See [`may_campaign`](Raft::may_campaign).
    pub(super) needed: bool,
    /// This replica's vote in the current election or pre-vote.
    pub(super) own_vote: Option<bool>,
    /// The other members, sorted by id. On a leader this includes removed nodes that may be unaware
    /// of their removal. The configuration determines which peers vote.
    pub(super) peers: Vec<Peer>,
    /// The configuration version that `peers` reflects.
    pub(super) configured: u64,
    pub(super) reads: Reads,
    pub(super) read_requests: ReadRequests,
    /// [`Entry::cost`] of all entries beyond the commit index. Kept by a leader only.
    pub(super) uncommitted: usize,
    /// Whether no-ops were appended since the last call of [`Raft::send_noops`].
    pub(super) has_new_noops: bool,
    /// Index of the leader's first entry of its term.
    pub(super) term_start: LogIndex,
    /// The newest durable snapshot of this replica: index and term.
    pub(super) snapshot: Option<(LogIndex, Term)>,
    /// Whether snapshot offers to followers are delayed until a newer snapshot exists. See
    /// [`Raft::hold_offers`].
    pub(super) offers_held: bool,
    /// Whether snapshots hold no data, so that only [`Raft::offer_export`] makes offers.
    pub(super) offers_only_exports: bool,
    pub(super) recovery: Recovery,
    pub(super) lease: Lease,
    pub(super) quiescence: Quiescence,
    pub(super) priority: Priority,
    /// The earliest time at which a leader looks for a replica of higher priority again.
    pub(super) priority_transfer_due: Duration,
    /// The leadership transfer in progress, if any.
    pub(super) transfer: Option<Box<Transfer>>,
    /// The entries of the append messages in [`Ready::messages`], each with the position of its
    /// message in that list.
    pub(super) attached: OnDemand<Vec<(usize, Runs)>>,
}

/// This replica's view of another member.
#[derive(Clone, Debug)]
pub(super) struct Peer {
    pub(super) id: NodeId,
    /// The peer's reply in the current election or pre-vote.
    pub(super) vote: Option<bool>,
    /// Whether the peer's node keeps failing. See [`Raft::set_back_off`].
    pub(super) is_backed_off: bool,
    /// The peer's replication progress. Meaningful only on a leader.
    pub(super) progress: OnDemand<Progress>,
    /// Present if the peer was removed.
    pub(super) leaving: Option<Box<Leaving>>,
}

impl Peer {
    pub(super) fn new(id: NodeId) -> Self {
        Self { id, vote: None, is_backed_off: false, progress: OnDemand::new(), leaving: None }
    }
}

/// A removed node that may be unaware of its removal.
#[derive(Clone, Copy, Debug)]
pub(super) struct Leaving {
    /// The index of the entry that removed the node.
    pub(super) index: LogIndex,
    /// Periodic heartbeats since the removal was committed.
    pub(super) beats: u32,
}

/// The status of a replica, for metrics and inspection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Status {
    /// Role, leader and term.
    pub soft: SoftState,
    /// End of the log.
    pub last_index: LogIndex,
    /// The index up to which the local log is durable.
    pub durable: LogIndex,
    /// The commit index.
    pub commit: LogIndex,
    /// Bytes beyond the commit index; 0 unless leading.
    pub uncommitted_bytes: usize,
}

/// The term, vote and soft state before a step, kept to detect what the step changed.
type Before = (Term, Option<NodeId>, SoftState);

/// Startup and inspection.
impl Raft {
    /// Creates a replica from its recovered state, which must be durable. `now` is the current
    /// time, on the same clock as later ticks.
    ///
    /// # Errors
    /// Returns [`StartError`] if `config` is invalid, or if the hard state and the log contradict
    /// each other.
    pub fn new(
        config: Config,
        hard_state: HardState,
        log: RaftLog,
        now: Duration,
    ) -> Result<Self, StartError> {
        config.validate()?;
        let HardState { term, vote, commit, .. } = hard_state;
        let voting_status = hard_state.voting_status();
        if config.blank.is_some() && (hard_state != HardState::default() || !log.is_empty()) {
            let what = "marked as blank, but has a hard state or a log".to_owned();
            return Err(StartError::Config(what));
        }
        if config.damaged.is_some() && log.last_index() > log.base_index() {
            let what = "marked as damaged, but has entries".to_owned();
            return Err(StartError::Config(what));
        }
        let initial = match config.voters.as_slice() {
            [] => Ok(Configuration::default()),
            voters => Configuration::of_voters(voters.iter().copied()),
        };
        let initial = initial.map_err(|flaw| StartError::Config(flaw.to_string()))?;
        let mut log = log;
        if voting_status != VotingStatus::FREED {
            log.begin_with(initial);
        }
        if log.last_term() > term {
            return Err(StartError::TermBehindLog { term, last: log.last_term() });
        }
        if commit > log.last_index() {
            return Err(StartError::CommitBeyondLog { commit, last: log.last_index() });
        }
        let members = log.configuration().members();
        let others = members.iter().filter(|id| *id != config.id);
        let mut peers: Vec<Peer> = others.map(Peer::new).collect();
        peers.shrink_to_fit();
        let random = config.random_seed ^ config.id.0.wrapping_mul(0x9e37_79b9_7f4a_7c15);
        let mut raft = Self {
            configured: log.configurations().version(),
            log,
            term,
            vote,
            role: Role::Follower,
            leader: None,
            now,
            durable_term: term,
            random,
            election_timeout: Duration::ZERO,
            election_due: now,
            grace_ms: 0,
            leader_contact: now,
            heartbeat_due: now,
            candidacy: None,
            needed: false,
            own_vote: None,
            peers,
            reads: Reads::default(),
            read_requests: ReadRequests::new(random),
            uncommitted: 0,
            has_new_noops: false,
            term_start: LogIndex(0),
            snapshot: None,
            offers_held: false,
            offers_only_exports: false,
            recovery: Recovery::new(&config, voting_status, now),
            lease: Lease::new(&config, now),
            quiescence: Quiescence::default(),
            priority: Priority::new(config.priority),
            priority_transfer_due: now,
            transfer: None,
            attached: OnDemand::new(),
            config: Arc::new(Config { blank: None, damaged: None, random_seed: 0, ..config }),
        };
        for entry in raft.log.range(raft.log.first_in_memory(), raft.log.last_index()) {
            raft.recovery.record_entry(raft.config.id, entry);
        }
        raft.log.commit_to(commit);
        raft.restart_election_timer();
        if raft.is_only_voter() {
            raft.election_due = now; // no other voter to wait for
        }
        Ok(raft)
    }

    /// Returns the startup settings, except [`Config::blank`], [`Config::damaged`] and
    /// [`Config::random_seed`], which are not kept.
    #[must_use]
    pub fn config(&self) -> &Config {
        &self.config
    }

    /// Returns the current term.
    #[must_use]
    pub fn term(&self) -> Term {
        self.term
    }

    /// Returns the newest term that is known to be durable on this replica.
    #[must_use]
    pub fn durable_term(&self) -> Term {
        self.durable_term
    }

    /// Returns true if the stored term is at least `term`.
    ///
    /// A snapshot must not be stored before its term is durable. Otherwise a crash could leave only
    /// the snapshot, and no record of whether this replica may vote.
    #[must_use]
    pub fn is_term_durable(&self, term: Term) -> bool {
        self.durable_term >= term
    }

    /// Returns the current role.
    #[must_use]
    pub fn role(&self) -> Role {
        self.role
    }

    /// Returns the current leader, if known.
    #[must_use]
    pub fn leader(&self) -> Option<NodeId> {
        self.leader
    }

    /// Returns the commit index.
    #[must_use]
    pub fn commit(&self) -> LogIndex {
        self.log.committed()
    }

    /// Returns the index of the last entry.
    #[must_use]
    pub fn last_index(&self) -> LogIndex {
        self.log.last_index()
    }

    /// See [`RaftLog::entry`].
    #[must_use]
    pub fn entry(&self, index: LogIndex) -> Option<&Entry> {
        self.log.entry(index)
    }

    /// See [`RaftLog::range`].
    pub fn entries(&self, first: LogIndex, last: LogIndex) -> impl Iterator<Item = &Entry> {
        self.log.range(first, last)
    }

    /// Returns the log.
    #[must_use]
    pub fn log(&self) -> &RaftLog {
        &self.log
    }

    /// Returns the current hard state.
    #[must_use]
    pub fn hard_state(&self) -> HardState {
        HardState::new(self.term, self.vote, self.log.committed(), self.recovery.status())
    }

    /// Returns the role, leader and term.
    #[must_use]
    pub fn soft_state(&self) -> SoftState {
        SoftState { role: self.role, leader: self.leader, term: self.term }
    }

    /// Returns the status of this replica.
    #[must_use]
    pub fn status(&self) -> Status {
        Status {
            soft: self.soft_state(),
            last_index: self.log.last_index(),
            durable: self.log.durable(),
            commit: self.log.committed(),
            uncommitted_bytes: self.uncommitted,
        }
    }

    /// Returns the index of a peer in `peers`. Other methods call this index a *slot*.
    #[inline]
    pub(super) fn peer(&self, id: NodeId) -> Option<usize> {
        self.peers.iter().position(|peer| peer.id == id)
    }
}

/// Event handling.
impl Raft {
    /// Handles one event, and adds the resulting work to `ready`.
    pub fn step(&mut self, event: Event, ready: &mut Ready) {
        self.handle(event, ready);
        for run in self.log.take_unstored() {
            run.entries().for_each(|entry| ready.store(entry));
        }
        self.take_attached(|all| {
            all.iter().for_each(|(at, runs)| ready.messages[*at].1.attach(runs))
        });
    }

    /// Like [`Raft::step`], but puts no entries into `ready`. The caller gets the entries, still
    /// packed in runs, from [`Raft::take_unstored`] and [`Raft::take_attached`].
    pub fn handle(&mut self, event: Event, ready: &mut Ready) {
        match event {
            Event::Message { from, message } => self.receive(from, &mut message.into(), ready),
            Event::Fetched { to, first, entries } => {
                self.fetched(to, first, entries.into_iter().map(EntryRun::from).collect(), ready);
            }
            event => self.handle_with(event, Runs::new(), ready),
        }
    }

    /// Handles [`Event::Message`], and takes the entries out of `envelope`.
    pub fn receive(&mut self, from: NodeId, envelope: &mut Envelope, ready: &mut Ready) {
        let before = self.begin_step();
        self.wake_for_message(from, &envelope.message, ready);
        self.on_message(from, &envelope.message, &mut envelope.runs, ready);
        self.end_step(before, ready);
    }

    /// Handles [`Event::Tick`] if it would only advance the clock. Returns `false`, and does nothing,
    /// if a timer is due or may be.
    #[inline]
    pub fn advance_clock(&mut self, now: Duration) -> bool {
        let now = self.now.max(now);
        let is_early = match self.role {
            Role::Leader => now < self.heartbeat_due && self.is_configuration_committed(),
            _ => now < self.election_due + self.election_grace(),
        };
        let is_simple = is_early && self.transfer.is_none() && self.recovery.may_vote();
        if is_simple {
            self.now = now;
            self.lease.tick(&self.config, now);
        }
        is_simple
    }

    /// Handles [`Event::Durable`] on a follower, where it produces no work. Returns `false`, and does
    /// nothing, on any other replica.
    #[inline]
    pub fn follow_durable(&mut self, mark: WriteMark) -> bool {
        let is_simple = self.role == Role::Follower && self.transfer.is_none();
        if is_simple {
            self.note_durable(mark);
        }
        is_simple
    }

    /// Handles [`Event::Durable`].
    pub fn durable(&mut self, mark: WriteMark, ready: &mut Ready) {
        let before = self.begin_step();
        self.on_durable(mark, ready);
        self.end_step(before, ready);
    }

    /// Handles [`Event::Fetched`].
    pub fn fetched(&mut self, to: NodeId, first: LogIndex, runs: Runs, ready: &mut Ready) {
        self.handle_with(Event::Fetched { to, first, entries: Vec::new() }, runs, ready);
    }

    /// Handles an event whose entries are in `runs`.
    fn handle_with(&mut self, event: Event, mut runs: Runs, ready: &mut Ready) {
        let before = self.begin_step();
        self.wake_for(&event, ready);
        match event {
            Event::Tick { now } => self.on_tick(now, ready),
            Event::Propose { payloads } => self.on_propose(payloads, ready),
            Event::Reconfigure { change, only_if_ready } => {
                self.on_reconfigure(&change, only_if_ready, ready);
            }
            Event::Message { from, message } => self.on_message(from, &message, &mut runs, ready),
            Event::Durable(mark) => self.on_durable(mark, ready),
            Event::ReadIndex { id } => self.on_read_index(id, ready),
            Event::LeaseRead { id, now } => self.on_lease_read(id, now, ready),
            Event::AskReadIndex { id, now } => self.on_ask_read_index(id, now, ready),
            Event::TransferLeadership { id, to } => self.on_transfer_leadership(id, to, ready),
            Event::PeerReachable { node } => self.on_reachable(node, ready),
            Event::Founding => self.on_founding(ready),
            Event::PeerUnreachable { node } => self.on_unreachable(node),
            Event::PeerSuspected { node, heard } => self.on_suspected(node, heard),
            Event::PeerDoubted { node } => self.on_doubted(node, ready),
            Event::Snapshot { index, term, configuration } => {
                self.on_snapshot(index, term, configuration, ready);
            }
            Event::Installed { index, term, configuration } => {
                self.on_installed(index, term, configuration, ready);
            }
            Event::Fetched { to, first, .. } => self.on_fetched(to, first, &runs, ready),
            Event::SnapshotPreferred { to, first } => {
                self.on_snapshot_preferred(to, first, ready);
            }
            Event::FetchFailed { to, first } => self.on_fetched(to, first, &[], ready),
        }
        self.end_step(before, ready);
    }

    #[inline]
    pub(super) fn begin_step(&self) -> Before {
        (self.term, self.vote, self.soft_state())
    }

    /// Acts on the state that the step has produced, and reports the changes in `ready`.
    pub(super) fn end_step(&mut self, before: Before, ready: &mut Ready) {
        self.rejoin_if_readmitted(ready);
        if self.role == Role::Leader {
            self.finish_reconfiguration(ready);
        }
        if self.log.configurations().version() != self.configured {
            self.update_peers(ready);
        }
        if self.transfer.is_some() {
            self.drive_transfer(ready);
        }
        self.fail_stale_read_request(ready);
        if (self.term, self.vote) != (before.0, before.1) {
            self.store_hard_state(ready);
        }
        if ready.base.is_some() || ready.hard_state.is_some() || self.stores_entries(ready) {
            ready.write_mark = Some(WriteMark {
                term: self.term,
                index: self.log.last_released(),
                rewrites: self.log.rewrites(),
            });
        }
        if self.soft_state() != before.2 {
            ready.soft_state = Some(self.soft_state());
        }
    }

    pub(super) fn on_tick(&mut self, now: Duration, ready: &mut Ready) {
        self.now = self.now.max(now);
        self.lease.tick(&self.config, self.now);
        if self.is_asleep() {
            return;
        }
        if !self.recovery.may_vote() {
            self.tick_without_vote(ready);
        } else if self.role == Role::Leader {
            self.tick_leader(ready);
        } else {
            self.tick_election(ready);
        }
    }

    /// Filters a message by sender, voting status and term, and passes it to its handler.
    #[inline]
    fn on_message(&mut self, from: NodeId, message: &Message, runs: &mut Runs, ready: &mut Ready) {
        let own_vote = from == self.config.id && matches!(message, Message::VoteReply(_));
        if !own_vote && !self.accepts_from_non_member(from, message) && self.peer(from).is_none() {
            return; // its votes and acks must not count
        }
        if !self.filter_by_voting_status(from, message, ready) {
            return;
        }
        let term = message.term();
        if term < self.term {
            self.answer_outdated(from, message, ready);
            return;
        }
        if self.ignores_for_lease(message) {
            return;
        }
        if term > self.term && !self.enter_term_of(from, message, ready) {
            return;
        }
        match *message {
            Message::PreVote(m) => self.on_pre_vote(from, m, ready),
            Message::PreVoteReply(m) => self.on_pre_vote_reply(from, m, ready),
            Message::Vote(m) => self.on_vote(from, m, ready),
            Message::VoteReply(m) => self.on_vote_reply(from, m, ready),
            Message::Append(ref m) => self.on_append(from, m, runs, ready),
            Message::AppendReply(m) => self.on_append_reply(from, m, ready),
            Message::Heartbeat(m) => self.on_heartbeat(from, m, ready),
            Message::HeartbeatReply(m) => self.on_heartbeat_reply(from, m, ready),
            Message::SnapshotOffer(m) => self.on_snapshot_offer(from, m, ready),
            Message::TimeoutNow(_) => self.on_timeout_now(from, ready),
            Message::Quiesce(m) => self.on_quiesce(from, m, ready),
            Message::Quiesced(m) => self.on_quiesced(from, m),
            Message::ReadIndex(m) => self.on_read_request(from, m, ready),
            Message::ReadIndexReply(m) => self.on_read_reply(m, ready),
            BootstrapProbeMessage(_) | BootstrapProbeReplyMessage(_) => {} // belong to no term
        }
    }

    /// Returns true if a message from a non-member should be handled. Requests are handled, and
    /// replies are not. See `reconfigure.rs`.
    fn accepts_from_non_member(&self, from: NodeId, message: &Message) -> bool {
        let is_request = matches!(
            message,
            Message::PreVote(_)
                | Message::Vote(_)
                | Message::Append(_)
                | Message::Heartbeat(_)
                | Message::SnapshotOffer(_)
                | Message::Quiesce(_)
                | Message::TimeoutNow(_)
                | BootstrapProbeMessage(_)
        );
        often!(
            stranger_answered,
            is_request && from != self.config.id && self.peer(from).is_none()
        );
        is_request && from != self.config.id
    }

    /// Answers a message from an earlier term with the current term, so that a leader steps down or
    /// a candidate catches up. The message has no other effect.
    ///
    /// The reply carries only the term. The sender may have reached this term in the meantime,
    /// perhaps as leader, and would mistake a vote, rejection or round copied from the old message
    /// for a reply to a new one.
    fn answer_outdated(&self, from: NodeId, message: &Message, ready: &mut Ready) {
        if let Message::PreVote(_)
        | Message::Vote(_)
        | Message::Append(_)
        | Message::Heartbeat(_)
        | Message::SnapshotOffer(_)
        | Message::Quiesce(_)
        | Message::Quiesced(_)
        | Message::ReadIndex(_) = message
        {
            ready.send(from, self.heartbeat_reply(0, 0));
        }
    }

    fn on_durable(&mut self, mark: WriteMark, ready: &mut Ready) {
        self.note_durable(mark);
        self.advance_commit(ready);
    }

    #[inline]
    fn note_durable(&mut self, mark: WriteMark) {
        if mark.term > self.term {
            return; // not a mark of this replica
        }
        self.durable_term = self.durable_term.max(mark.term);
        self.log.mark_durable(mark.index, mark.rewrites);
    }

    /// Advances the commit index, from a leader's quorum count or from a message to a follower.
    ///
    /// A leader also subtracts the newly committed entries from `uncommitted`. That total counts
    /// only entries in memory: those that were in memory when the term began, and those appended
    /// since. See [`Raft::evict_to`].
    pub(super) fn commit_to(&mut self, index: LogIndex, ready: &mut Ready) {
        if index <= self.log.committed() {
            return;
        }
        if self.role == Role::Leader {
            let first = self.log.committed().next();
            self.uncommitted -= self.log.cost_between(first, index);
        }
        self.log.commit_to(index);
        ready.committed = Some(index);
    }
}

/// The output of a step.
impl Raft {
    /// Returns true if [`Raft::take_unstored`] has entries to return.
    pub fn has_unstored(&self) -> bool {
        self.log.has_unstored()
    }

    /// Hands out the entries to store, in place of [`Ready::entries`].
    #[inline]
    pub fn take_unstored(&mut self) -> Runs {
        self.log.take_unstored()
    }

    /// Hands out the entries of the appends in [`Ready::messages`], each with the position of its
    /// message.
    #[inline]
    pub fn take_attached(&mut self, take: impl FnOnce(&[(usize, Runs)])) {
        take(&self.attached);
        if !self.attached.is_empty() {
            self.attached.clear();
        }
    }

    /// Swaps the list that holds the entries of outgoing appends with `empty`, so that replicas can
    /// reuse one allocation. Does nothing while the list is in use.
    #[inline]
    pub fn swap_attached(&mut self, empty: &mut OnDemand<Vec<(usize, Runs)>>) {
        if self.attached.is_empty() {
            std::mem::swap(&mut self.attached, empty);
        }
    }

    /// Clears `ready`, and drops the entries that were waiting to be stored or sent with it.
    pub fn discard(&mut self, ready: &mut Ready) {
        self.take_unstored();
        self.attached.free();
        ready.clear();
    }

    /// Sends `message` once all writes handed out so far are durable.
    ///
    /// If this step has no entries to store, the hard state is stored again, so that the message
    /// has a write to wait for. Writes become durable in order, so the message then also waits for
    /// all earlier writes.
    pub(super) fn send_after_durable(&self, to: NodeId, message: Message, ready: &mut Ready) {
        if !self.stores_entries(ready) {
            self.store_hard_state(ready);
        }
        ready.after_durable.push((to, message));
    }

    /// Returns true if the term and the log up to `index` are durable, so both can be acknowledged
    /// immediately.
    pub(super) fn is_durable(&self, index: LogIndex) -> bool {
        index <= self.log.durable()
            && !self.log.is_being_replaced()
            && self.durable_term == self.term
    }

    /// Returns true if the batch that `ready` describes has entries to store.
    #[inline]
    pub(super) fn stores_entries(&self, ready: &Ready) -> bool {
        self.log.has_unstored() || !ready.entries.is_empty()
    }

    pub(super) fn store_hard_state(&self, ready: &mut Ready) {
        ready.hard_state = Some(self.hard_state());
    }

    pub(super) fn fault(ready: &mut Ready, fault: Fault) {
        ready.fault.get_or_insert(fault);
    }
}

/// Waking from quiescence.
impl Raft {
    /// Returns true if this replica is quiescent, and so ignores ticks.
    #[must_use]
    pub fn is_asleep(&self) -> bool {
        self.quiescence.quiescent
    }

    /// Returns true if ticks must not be skipped: the replica is not quiescent, or its promise not
    /// to vote during the leader's lease has yet to expire. A freed replica needs no ticks.
    #[must_use]
    pub fn needs_ticks(&self) -> bool {
        (!self.quiescence.quiescent || self.lease.owes_quiet(&self.config, self.now))
            && !self.is_freed()
    }

    /// Returns the nodes with which this replica has stopped exchanging heartbeats because of
    /// quiescence. The replica on each of those nodes should list this node in turn.
    ///
    /// A quiescent follower returns its leader. A leader, quiescent or not, returns the members
    /// that reported being quiescent.
    pub fn sleeps_with(&self) -> impl Iterator<Item = NodeId> {
        let leader =
            self.leader.filter(|_| self.role == Role::Follower && self.quiescence.quiescent);
        let members = self.led_peers().iter().filter(|peer| peer.progress.quiescent);
        leader.into_iter().chain(members.map(|peer| peer.id))
    }

    /// Returns false if [`Raft::sleeps_with`] is certain to return no node.
    #[inline]
    pub fn has_quiescent_peers(&self) -> bool {
        self.quiescence.quiescent || self.led_peers().iter().any(|peer| peer.progress.quiescent)
    }

    /// Returns true if events about `node` matter to this replica while it is quiescent.
    #[must_use]
    pub fn depends_on(&self, node: NodeId) -> bool {
        match self.role {
            Role::Leader => self.peer(node).is_some(),
            _ => self.leader == Some(node),
        }
    }

    /// Wakes this replica if the event requires it. Called before the event is handled.
    fn wake_for(&mut self, event: &Event, ready: &mut Ready) {
        let leads = self.role == Role::Leader;
        let wakes = match event {
            Event::Tick { .. } | Event::Durable(_) | Event::Snapshot { .. } | Event::Founding => {
                false
            }
            Event::Message { from, message } => {
                return self.wake_for_message(*from, message, ready);
            }
            Event::PeerReachable { node }
            | Event::PeerUnreachable { node }
            | Event::PeerSuspected { node, .. } => self.depends_on(*node),
            Event::PeerDoubted { node } => match self.peer(*node).filter(|_| leads) {
                Some(slot) => !self.peers[slot].progress.quiescent,
                None => self.depends_on(*node),
            },
            Event::Propose { .. }
            | Event::Reconfigure { .. }
            | Event::ReadIndex { .. }
            | Event::LeaseRead { .. }
            | Event::TransferLeadership { .. } => leads,
            // A read index request also wakes a follower, which must then wake its leader or detect
            // that the leader is gone.
            Event::AskReadIndex { .. }
            | Event::Installed { .. }
            | Event::Fetched { .. }
            | Event::SnapshotPreferred { .. }
            | Event::FetchFailed { .. } => true,
        };
        if !wakes {
            return;
        }
        if leads {
            self.wake_leader(ready);
        } else if self.quiescence.wake() {
            self.wake_follower(event, ready);
        }
    }

    #[inline]
    fn wake_for_message(&mut self, from: NodeId, message: &Message, ready: &mut Ready) {
        let leads = self.role == Role::Leader;
        if !(leads || self.is_asleep()) || !self.is_woken_by(from, message) {
            return;
        }
        if !leads && Some(from) == self.leader {
            self.quiescence.wake();
            self.restart_election_timer(); // the leader is awake already
        } else if leads {
            self.wake_leader(ready);
        } else if self.quiescence.wake() {
            self.wake_trusting_leader(ready);
        }
    }

    #[inline]
    fn is_woken_by(&self, from: NodeId, message: &Message) -> bool {
        match message {
            // The quiesce handshake and late replies must not wake a leader.
            Message::Quiesce(m) => m.term != self.term,
            Message::ReadIndexReply(m) => m.term > self.term,
            Message::Quiesced(m) => m.term != self.term || (self.role == Role::Leader && !m.asleep),
            Message::HeartbeatReply(m) => {
                m.term > self.term || m.voting_status() != VotingStatus::Member
            }
            Message::AppendReply(m) => {
                let accepted = matches!(m.outcome, AppendOutcome::Accepted { .. });
                m.term > self.term || m.voting_status() != VotingStatus::Member || !accepted
            }
            _ => self.peer(from).is_some() || Some(from) == self.leader,
        }
    }

    /// Wakes the replica so that heartbeats flow again: a follower has a change to report in its
    /// replies, or a leader needs the replies for a decision.
    pub fn wake_for_heartbeats(&mut self, ready: &mut Ready) {
        if self.role == Role::Leader {
            self.wake_leader(ready);
        } else if self.role == Role::Follower && self.quiescence.wake() {
            self.wake_trusting_leader(ready);
        }
    }

    /// Handles a report that `node` may have failed. Backdates the timeouts that depend on `node`
    /// to `heard`, the time of the last contact.
    fn on_suspected(&mut self, node: NodeId, heard: Duration) {
        match self.role {
            Role::Leader => {
                if let Some(slot) = self.peer(node) {
                    let progress = &mut self.peers[slot].progress;
                    progress.contact = progress.contact.min(heard);
                    progress.member_contact = progress.member_contact.min(heard);
                }
            }
            Role::Follower if self.leader == Some(node) => {
                let heard = heard.max(self.leader_contact);
                self.election_due = self.election_due.min(heard + self.election_timeout);
            }
            _ => {}
        }
    }

    /// Handles a disagreement with `node` about which replicas are quiescent. A non-leader sends
    /// `node` its term and reports that it is active.
    fn on_doubted(&mut self, node: NodeId, ready: &mut Ready) {
        if self.role != Role::Leader && self.peer(node).is_some() {
            self.report_quiescence(node, false, ready);
        }
    }
}

/// Local snapshots, compaction and memory.
impl Raft {
    /// Returns the index and term of this replica's newest durable snapshot.
    #[must_use]
    pub fn snapshot(&self) -> Option<(LogIndex, Term)> {
        self.snapshot
    }

    /// Returns the index of the newest durable snapshot, or 0 if there is none.
    pub(super) fn snapshot_index(&self) -> LogIndex {
        self.snapshot.map_or(LogIndex(0), |(index, _)| index)
    }

    /// Handles a local snapshot that has become durable.
    fn on_snapshot(
        &mut self,
        index: LogIndex,
        term: Term,
        configuration: Configuration,
        ready: &mut Ready,
    ) {
        if index > self.log.committed() {
            self.adopt(index, term, configuration, ready);
        } else if self.snapshot.is_none_or(|(newest, _)| newest < index) {
            self.snapshot = Some((index, term));
            self.offers_held = false;
            if self.role == Role::Leader {
                (0..self.peers.len()).for_each(|slot| self.renew_offer(slot, ready));
            }
        }
    }

    /// Compacts the durable part of the log up to `index`, which a durable snapshot
    /// ([`Event::Snapshot`]) must cover.
    ///
    /// Returns the new start of the log for the caller to store, or `None` if the log already
    /// starts there. Outgoing messages need not wait for that write to be durable.
    pub fn compact_to(&mut self, index: LogIndex) -> Option<Base> {
        let snapshot = self.snapshot_index();
        let committed = self.log.committed();
        assert!(index <= snapshot, "compact {index}: the snapshot ends at {snapshot}");
        assert!(index <= committed, "compact {index}: committed up to {committed}");
        let index = index.min(self.log.durable());
        if index <= self.log.base_index() {
            return None;
        }
        self.log.compact_to(index);
        Some(Base { index, term: self.log.base_term(), reset: false })
    }

    /// Returns the index up to which entries may be evicted from memory: the durable index.
    ///
    /// A leader also keeps uncommitted entries, because it uses their total size to limit proposals
    /// when commits stall. Uncommitted entries that were evicted before the leader's election do
    /// not count towards that limit.
    #[must_use]
    #[inline]
    pub fn evictable(&self) -> LogIndex {
        let durable = self.log.durable();
        if self.role == Role::Leader { durable.min(self.log.committed()) } else { durable }
    }

    /// Returns the index up to which entries are [evictable](Raft::evictable) and no follower needs
    /// them.
    #[inline]
    pub fn replicated(&self) -> LogIndex {
        let followers = self.led_peers().iter();
        followers.map(|peer| peer.progress.matched).fold(self.evictable(), LogIndex::min)
    }

    /// Evicts the entries up to `index`, which must be durable. Entries beyond [`Raft::evictable`]
    /// are kept.
    ///
    /// If a follower needs evicted entries, the replica requests them through [`Ready::fetches`].
    /// To apply evicted entries, the caller reads them from disk on its own.
    pub fn evict_to(&mut self, index: LogIndex) {
        assert!(index <= self.log.durable(), "evict {index}: durable {}", self.log.durable());
        self.log.evict_to(index.min(self.evictable()));
    }

    /// Shares the settings and the configuration with `other` if they are equal. This saves memory
    /// when one CPU core runs many replicas.
    pub fn share_with(&mut self, other: &Self) {
        if self.config == other.config {
            self.config = other.config.clone();
        }
        self.log.share_with(&other.log);
    }

    /// Starts to load the parts that most steps need into the CPU's cache.
    #[inline]
    pub fn prefetch_parts(&self) {
        prefetch::all(&self.peers);
        self.log.prefetch_ends();
    }

    /// The same for a leader's view of its followers. This reads those parts.
    #[inline]
    pub fn prefetch_followers(&self) {
        for peer in self.led_peers() {
            prefetch::start_of(&*peer.progress);
        }
    }

    /// Frees spare memory. Call this when the replica will be idle for a while.
    pub fn rest(&mut self) {
        self.log.rest();
        self.reads.rest();
        self.lease.rest();
        self.peers.shrink_to_fit();
        if self.attached.is_empty() {
            self.attached.free();
        }
        for peer in &mut self.peers {
            match self.role {
                Role::Leader => peer.progress.rest(),
                _ => peer.progress.free(),
            }
        }
    }
}
