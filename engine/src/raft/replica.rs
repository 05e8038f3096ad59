//! The state of one replica, and its event dispatch.

use std::num::NonZeroU64;
use std::sync::Arc;
use std::time::Duration;

use crate::on_demand::{Empty, OnDemand};
use crate::prefetch::{Depth, prefetch};
use crate::raft::config::{Config, StartError};
use crate::raft::lease::Lease;
use crate::raft::log::RaftLog;
use crate::raft::membership::Configuration;
use crate::raft::message::{Entry, HardState, HeartbeatReply, Message, VotingStatus};
use crate::raft::progress::Progress;
use crate::raft::quiescence::Quiescence;
use crate::raft::reads::{Question, Reads};
use crate::raft::ready::{Event, Fault, Ready, Role, SoftState, WriteMark};
use crate::raft::reconfigure::{Leaving, Membership};
use crate::raft::returning::Asking;
use crate::raft::run::{EntryRun, Envelope, Runs};
use crate::raft::transfer::Transfer;
use crate::{LogIndex, NodeId, Term};

/// One replica of one shard. See the [module](super) for the protocol and the caller's duties.
#[derive(Clone, Debug)]
pub struct Raft {
    /// The settings without their per-replica fields, shared by all replicas of a core. See
    /// [`Raft::share_with`].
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
    /// The time of the last message from the leader.
    pub(super) leader_contact: Duration,
    /// The time of a leader's next heartbeats.
    pub(super) heartbeat_due: Duration,
    /// The last candidacy, possibly its own, that this replica voted for since it started. See
    /// [`Vote::candidacy`](super::Vote::candidacy).
    pub(super) candidacy: Option<NonZeroU64>,
    /// Whether this replica refused a pre-vote because its log is better, and so may have to
    /// campaign. See [`may_campaign`](Raft::may_campaign).
    pub(super) needed: bool,
    /// This replica's vote in the current election or pre-vote.
    pub(super) own_vote: Option<bool>,
    /// The other members, sorted by id. On a leader this includes removed nodes that may be unaware
    /// of their removal. The configuration determines which peers vote.
    pub(super) peers: Vec<Peer>,
    /// The configuration version that `peers` reflects.
    pub(super) configured: u64,
    pub(super) reads: Reads,
    /// The pending read index request to the leader.
    pub(super) question: Option<Question>,
    /// The id of the next read index request. Randomized at startup.
    pub(super) question_id: u64,
    /// [`Entry::cost`] of all entries beyond the commit index. Kept by a leader only.
    pub(super) uncommitted: usize,
    /// Index of the leader's first entry of its term.
    pub(super) term_start: LogIndex,
    /// The newest durable snapshot of this replica: index and term.
    pub(super) snapshot: Option<(LogIndex, Term)>,
    /// Whether offers wait for a newer snapshot. See [`Raft::hold_offers`].
    pub(super) offers_held: bool,
    /// Whether this replica votes and counts towards quorums. See [`may_vote`](Raft::may_vote) for
    /// a replica whose status is still undetermined.
    pub(super) voting_status: VotingStatus,
    /// Present while a blank or damaged replica has not determined its voting status.
    pub(super) asking: Option<Box<Asking>>,
    /// The index of the entry that readmits this replica.
    pub(super) readmission: Option<LogIndex>,
    pub(super) lease: Lease,
    pub(super) quiescence: Quiescence,
    /// The priority reported to peers. See `priority.rs`.
    pub(super) priority: i8,
    /// The configured priority, which applies unless the replica declines leadership.
    pub(super) wanted_priority: i8,
    /// The earliest time at which a leader looks for a replica of higher priority again.
    pub(super) preferred_due: Duration,
    /// The leadership transfer in progress, if any.
    pub(super) transfer: Option<Box<Transfer>>,
    /// The entries of the appends in [`Ready::messages`], by the position of their message.
    pub(super) attached: OnDemand<Vec<(usize, Runs)>>,
}

impl Empty for Vec<(usize, Runs)> {
    fn empty() -> &'static Self {
        static EMPTY: Vec<(usize, Runs)> = Vec::new();
        &EMPTY
    }
}

/// The state before a step, to find out what the step has changed.
type Before = (Term, Option<NodeId>, SoftState);

/// This replica's view of another member.
#[derive(Clone, Debug)]
pub(super) struct Peer {
    pub(super) id: NodeId,
    /// The peer's reply in the current election or pre-vote.
    pub(super) vote: Option<bool>,
    /// The peer's replication progress. Meaningful only on a leader.
    pub(super) progress: OnDemand<Progress>,
    /// Present if the peer was removed.
    pub(super) leaving: Option<Box<Leaving>>,
}

impl Peer {
    pub(super) fn new(id: NodeId) -> Self {
        Self { id, vote: None, progress: OnDemand::new(), leaving: None }
    }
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

/// A leader's view of a follower.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FollowerStatus {
    /// The follower.
    pub id: NodeId,
    /// The follower's role in the configuration.
    pub membership: Membership,
    /// The highest index that the follower has acknowledged.
    pub matched: LogIndex,
    /// The next index to send.
    pub next: LogIndex,
    /// Whether entries are pipelined without waiting for acknowledgements.
    pub replicating: bool,
    /// Whether the follower needs a snapshot before it can receive entries. See [`Raft::offered`].
    pub snapshot: bool,
    /// The follower's incarnation, if it has lost its data and does not count towards quorums.
    pub returning: Option<u64>,
    /// The number of unacknowledged append messages.
    pub inflight_messages: usize,
    /// The cost of the entries in the unacknowledged messages.
    pub inflight_bytes: usize,
    /// The time of the last message from the follower, on the tick clock.
    pub contact: Duration,
    /// The newest read round that the follower has confirmed, or 0 if there is none in this term.
    pub round: u64,
}

impl Raft {
    /// Creates a replica from its recovered state, which must be durable. `now` is the current time
    /// on the tick clock.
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
        let HardState { term, vote, commit, standing: voting_status } = hard_state;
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
        log.begin_with(initial);
        // A damaged replica reports this status immediately, but stores it only when it discards
        // its old log.
        let voting_status = config.damaged.map_or(voting_status, VotingStatus::Returning);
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
            leader_contact: now,
            heartbeat_due: now,
            candidacy: None,
            needed: false,
            own_vote: None,
            peers,
            reads: Reads::default(),
            question: None,
            question_id: crate::raft::reads::first_question(random),
            uncommitted: 0,
            term_start: LogIndex(0),
            snapshot: None,
            offers_held: false,
            voting_status,
            asking: Asking::begin(&config, now).map(Box::new),
            readmission: None,
            lease: Lease::new(&config, now),
            quiescence: Quiescence::default(),
            priority: config.priority,
            wanted_priority: config.priority,
            preferred_due: now,
            transfer: None,
            attached: OnDemand::new(),
            config: Arc::new(Config { blank: None, damaged: None, random_seed: 0, ..config }),
        };
        raft.find_readmission();
        raft.log.commit_to(commit);
        raft.restart_election_timer();
        if raft.is_only_voter() {
            raft.election_due = now; // no other voter to wait for
        }
        Ok(raft)
    }

    /// Shares the settings and the configuration with `other` if they are equal. This saves memory
    /// across the many replicas of a core.
    pub fn share_with(&mut self, other: &Self) {
        if self.config == other.config {
            self.config = other.config.clone();
        }
        self.log.share_with(&other.log);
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

    /// Requests the memory behind the pointers that most steps follow.
    pub(crate) fn prefetch(&self, depth: Depth) {
        match depth {
            Depth::OnePointer => {
                self.log.prefetch();
                prefetch(&self.peers[..]);
            }
            Depth::TwoPointers if self.role == Role::Leader => {
                self.peers.iter().for_each(|peer| prefetch(&*peer.progress));
            }
            _ => {}
        }
    }

    /// Returns true if entries wait for [`Raft::take_unstored`].
    pub(crate) fn has_unstored(&self) -> bool {
        self.log.has_unstored()
    }

    /// Exchanges the memory for the runs of outgoing appends, if none wait, with an empty list.
    pub(crate) fn swap_attached(&mut self, empty: &mut OnDemand<Vec<(usize, Runs)>>) {
        if self.attached.is_empty() {
            std::mem::swap(&mut self.attached, empty);
        }
    }

    /// Handles one event, and adds the resulting work to `ready`.
    pub fn step(&mut self, event: Event, ready: &mut Ready) {
        self.handle(event, ready);
        for run in self.log.take_unstored() {
            run.entries().for_each(|entry| ready.store(entry));
        }
        for (position, runs) in self.take_attached() {
            ready.messages[position].1.attach(&runs);
        }
    }

    /// Like [`Raft::step`], but puts no entries into `ready`. The owner gets them as runs from
    /// [`Raft::take_unstored`] and [`Raft::take_attached`].
    pub(crate) fn handle(&mut self, event: Event, ready: &mut Ready) {
        match event {
            Event::Message { from, message } => self.receive(from, message.into(), ready),
            Event::Fetched { to, first, entries } => {
                self.fetched(to, first, entries.into_iter().map(EntryRun::from).collect(), ready);
            }
            event => self.handle_with(event, Runs::new(), ready),
        }
    }

    /// Handles [`Event::Message`].
    #[inline]
    pub(crate) fn receive(&mut self, from: NodeId, envelope: Envelope, ready: &mut Ready) {
        self.handle_with(Event::Message { from, message: envelope.message }, envelope.runs, ready);
    }

    /// Handles [`Event::Fetched`].
    pub(crate) fn fetched(&mut self, to: NodeId, first: LogIndex, runs: Runs, ready: &mut Ready) {
        self.handle_with(Event::Fetched { to, first, entries: Vec::new() }, runs, ready);
    }

    /// Hands out the entries to store, in place of [`Ready::entries`].
    #[inline]
    pub(crate) fn take_unstored(&mut self) -> Runs {
        self.log.take_unstored().collect()
    }

    /// Hands out the entries of the appends in [`Ready::messages`], each with the position of its
    /// message.
    #[inline]
    pub(crate) fn take_attached(&mut self) -> impl Iterator<Item = (usize, Runs)> {
        (!self.attached.is_empty()).then(|| self.attached.drain(..)).into_iter().flatten()
    }

    /// Clears `ready`, and drops the entries that belong to it.
    pub(crate) fn discard(&mut self, ready: &mut Ready) {
        self.take_unstored();
        self.attached.free();
        ready.clear();
    }

    /// Handles an event whose entries are in `runs`.
    fn handle_with(&mut self, event: Event, runs: Runs, ready: &mut Ready) {
        let before = self.begin_step();
        self.wake_for(&event, ready);
        match event {
            Event::Tick { now } => self.on_tick(now, ready),
            Event::Propose { payloads } => self.on_propose(payloads, ready),
            Event::Reconfigure { change, only_if_ready } => {
                self.on_reconfigure(&change, only_if_ready, ready);
            }
            Event::Message { from, message } => self.on_message(from, message, runs, ready),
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

    pub(super) fn begin_step(&self) -> Before {
        (self.term, self.vote, self.soft_state())
    }

    pub(super) fn end_step(&mut self, before: Before, ready: &mut Ready) {
        self.rejoin_if_readmitted(ready);
        self.settle_configuration(ready);
        self.follow_configuration(ready);
        self.drive_transfer(ready);
        self.drop_lost_question(ready);
        if (self.term, self.vote) != (before.0, before.1) {
            self.store_hard_state(ready);
        }
        if ready.base.is_some() || ready.hard_state.is_some() || self.stores_entries(ready) {
            ready.write_mark = Some(WriteMark {
                term: self.term,
                index: self.log.last_index(),
                rewrites: self.log.rewrites(),
            });
        }
        if self.soft_state() != before.2 {
            ready.soft_state = Some(self.soft_state());
        }
    }

    /// Returns the current term.
    #[must_use]
    pub fn term(&self) -> Term {
        self.term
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

    /// Returns the index of the first entry of this leader's term, or `None` on a non-leader.
    #[must_use]
    pub fn term_start(&self) -> Option<LogIndex> {
        (self.role == Role::Leader).then_some(self.term_start)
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
        HardState {
            term: self.term,
            vote: self.vote,
            commit: self.log.committed(),
            standing: self.voting_status,
        }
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

    /// Returns the startup settings, except [`Config::blank`], [`Config::damaged`] and
    /// [`Config::random_seed`], which are not kept.
    #[must_use]
    pub fn config(&self) -> &Config {
        &self.config
    }

    /// Returns the newest term that is known to be durable on this replica.
    #[must_use]
    pub fn durable_term(&self) -> Term {
        self.durable_term
    }

    /// Returns the number of the owner's read batches that await confirmation.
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

    /// Returns the newest read round of this leader's term that a majority has confirmed, or 0 if
    /// there is none.
    #[must_use]
    pub fn confirmed_round(&self) -> u64 {
        self.reads.confirmed_round()
    }

    /// Returns the status of each other member, including those being removed, in order of id.
    /// Empty on a non-leader.
    pub fn followers(&self) -> impl Iterator<Item = FollowerStatus> {
        let leads = self.role == Role::Leader;
        let peers = self.peers.iter().filter(move |_| leads);
        peers.map(|peer| peer.progress.status(peer.id, self.membership_of(peer.id)))
    }

    fn on_message(&mut self, from: NodeId, message: Message, runs: Runs, ready: &mut Ready) {
        let own_vote = from == self.config.id && matches!(message, Message::VoteReply(_));
        if !own_vote && self.peer(from).is_none() && !self.hears_strangers(from, &message) {
            return; // its votes and acks must not count
        }
        if !self.listens_to(from, &message, ready) {
            return;
        }
        let term = message.term();
        if term < self.term {
            self.answer_outdated(from, &message, ready);
            return;
        }
        if self.keeps_quiet_on(&message) {
            return;
        }
        if term > self.term && !self.enter_term_of(from, &message, ready) {
            return;
        }
        match message {
            Message::PreVote(m) => self.on_pre_vote(from, m, ready),
            Message::PreVoteReply(m) => self.on_pre_vote_reply(from, m, ready),
            Message::Vote(m) => self.on_vote(from, m, ready),
            Message::VoteReply(m) => self.on_vote_reply(from, m, ready),
            Message::Append(m) => self.on_append(from, &m, runs, ready),
            Message::AppendReply(m) => self.on_append_reply(from, m, ready),
            Message::Heartbeat(m) => self.on_heartbeat(from, m, ready),
            Message::HeartbeatReply(m) => self.on_heartbeat_reply(from, m, ready),
            Message::SnapshotOffer(m) => self.on_snapshot_offer(from, m, ready),
            Message::TimeoutNow(_) => self.on_timeout_now(from, ready),
            Message::Quiesce(m) => self.on_quiesce(from, m, ready),
            Message::Quiesced(m) => self.on_quiesced(from, m),
            Message::ReadIndex(m) => self.on_question(from, m, ready),
            Message::ReadIndexReply(m) => self.on_question_answered(m, ready),
            Message::Census(_) | Message::CensusReply(_) => {} // belong to no term
        }
    }

    /// Returns true if a message from a non-member should be handled. Requests are handled, and
    /// replies are not. See `reconfigure.rs`.
    fn hears_strangers(&self, from: NodeId, message: &Message) -> bool {
        let asks = matches!(
            message,
            Message::PreVote(_)
                | Message::Vote(_)
                | Message::Append(_)
                | Message::Heartbeat(_)
                | Message::SnapshotOffer(_)
                | Message::Quiesce(_)
                | Message::TimeoutNow(_)
                | Message::Census(_)
        );
        sometimes!(stranger_answered, asks && from != self.config.id);
        asks && from != self.config.id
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
            let (term, voting_status) = (self.term, self.voting_status);
            let priority = self.priority;
            let reply =
                HeartbeatReply { term, round: 0, standing: voting_status, quiet_ms: 0, priority };
            ready.send(from, Message::HeartbeatReply(reply));
        }
    }

    /// Enters the later term of a message, if the message proves that the term has begun. Returns
    /// true if the message should be handled.
    fn enter_term_of(&mut self, from: NodeId, message: &Message, ready: &mut Ready) -> bool {
        let leader = match message {
            // A pre-vote is for a term that may never begin.
            Message::PreVote(_) => {
                return !self.hears_leader();
            }
            Message::PreVoteReply(m) if m.granted => return true,
            // A partitioned replica must not depose a leader that others are in contact with
            // (thesis, 4.2.3).
            Message::Vote(m) if self.hears_leader() && !m.transfer => {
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

    fn on_durable(&mut self, mark: WriteMark, ready: &mut Ready) {
        if mark.term > self.term {
            return; // not a mark of this replica
        }
        self.durable_term = self.durable_term.max(mark.term);
        self.log.mark_durable(mark.index, mark.rewrites);
        self.advance_commit(ready);
    }

    /// Sends `message` once all writes handed out so far are durable.
    ///
    /// If this step has nothing to store, the hard state is stored again. The log is written in
    /// order, so the message then also waits for earlier batches.
    pub(super) fn send_after_durable(&self, to: NodeId, message: Message, ready: &mut Ready) {
        if !self.stores_entries(ready) {
            self.store_hard_state(ready);
        }
        ready.after_durable.push((to, message));
    }

    /// Returns true if the batch that `ready` describes has entries to store.
    pub(super) fn stores_entries(&self, ready: &Ready) -> bool {
        self.log.has_unstored() || !ready.entries.is_empty()
    }

    pub(super) fn store_hard_state(&self, ready: &mut Ready) {
        ready.hard_state = Some(self.hard_state());
    }

    pub(super) fn peer(&self, id: NodeId) -> Option<usize> {
        self.peers.iter().position(|peer| peer.id == id)
    }

    /// Advances the commit index, from a leader's quorum count or from a message to a follower.
    ///
    /// A leader's uncommitted cost covers the uncommitted entries in memory: all that were in
    /// memory when its term began, and its own. See [`Raft::evict_to`].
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

    pub(super) fn fault(ready: &mut Ready, fault: Fault) {
        ready.fault.get_or_insert(fault);
    }
}
