//! One replica on its core: the Raft core, the state machine, and the client requests that wait for
//! either.
//!
//! A proposal waits in `incoming` until the end of the turn ([`proposals`]), and then in `waiting`
//! ([`waiting`]) until its entry is applied ([`apply`]). Queries wait in [`reads`].
//!
//! While the state is being restored from the leader's snapshot, nothing is applied or answered.

use std::cell::{Cell, OnceCell, RefCell};
use std::collections::VecDeque;
use std::num::NonZeroU64;
use std::rc::Rc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use coracle_base::collections::on_demand::OnDemand;
use coracle_base::{LogIndex, NodeId, ShardId, Term};
use coracle_raft::{
    AppendOutcome, EntryRun, Envelope, Event, Message, Raft, Ready, Role, Runs, VotingStatus,
    cost_of,
};
use coracle_shard::host::HostedMachine;
use futures_channel::oneshot;
use smallvec::SmallVec;

use crate::call::answer;
use crate::call::gate::Revocations;
use crate::error::{AdminError, ProposeError, QueryError};
use crate::intake::calls::CallMeter;
use crate::intake::command::{Committed, Position};
use crate::intake::status::{CoreCounters, ShardStatus};
use crate::limits::{COMMIT_HINT_BYTES, Limits, SHARING_LOOKBACK};
use crate::log::LogSlots;
use crate::replica::bounded_reads::BoundedReads;
use crate::replica::changes::{HeldChange, Transfers};
use crate::replica::grace::Grace;
use crate::replica::hook::HookState;
use crate::replica::lag::Lag;
use crate::replica::proposals::Incoming;
use crate::replica::reads::Reads;
use crate::replica::waiting::Waiting;
use crate::transport::acks::Expected;
use crate::transport::clocks::ClusterClock;
use crate::transport::liveness::Sleepers;

pub(crate) type ProposeAnswer = answer::Answer<Result<Committed, ProposeError>>;
pub(crate) type ChangeAnswer = oneshot::Sender<Result<Position, AdminError>>;
pub(crate) use self::outcomes::Ran;
pub(crate) use self::proposals::Spared;
pub(crate) use self::reads::QueryAnswer;

pub(crate) type StatusAnswer = oneshot::Sender<Result<ShardStatus, QueryError>>;

/// Scratch buffers and flags that all shards of a core share.
#[derive(Default)]
pub(crate) struct Buffers {
    /// State machines write their replies here.
    replies: RefCell<BytesMut>,
    /// Small proposals are merged into runs here.
    proposals: RefCell<BytesMut>,
    /// Spare buffers for Raft's outputs. The most recently used one is last.
    outputs: RefCell<Vec<visits::Outputs>>,
    /// Whether all nodes support the rules of Coracle 0.5.
    pub(crate) allows_rules: Cell<bool>,
    stalls: RefCell<stalls::Stalls>,
    /// Reads the milliseconds since the Unix epoch.
    pub(crate) wall_clock: OnceCell<Box<dyn Fn() -> u64>>,
    /// Checks the wall clock against those of the other nodes.
    pub(crate) cluster_clock: OnceCell<Rc<ClusterClock>>,
    /// Reads the monotonic time.
    pub(crate) clock: OnceCell<Box<dyn Fn() -> Duration>>,
    /// The time that this turn has spent on queries as they arrived.
    pub(crate) arrivals_time: Cell<Duration>,
    pub(crate) random: OnceCell<Box<dyn Fn() -> u64>>,
    pub(crate) calls: OnceCell<Rc<CallMeter>>,
    pub(crate) grace: RefCell<Grace>,
    pub(crate) pacer: RefCell<pacer::Pacer>,
    pub(crate) overruns: RefCell<overruns::Overruns>,
}

impl Buffers {
    /// Returns the cluster's time, or this node's if there is [none](Replica::has_time).
    fn unix_ms(&self) -> u64 {
        let wall_ms = self.own_unix_ms();
        match self.cluster_clock.get().zip(self.clock.get()) {
            Some((cluster_clock, monotonic)) => cluster_clock.correct(wall_ms, monotonic),
            None => wall_ms,
        }
    }

    /// Returns this node's wall clock, which must not enter the log.
    fn own_unix_ms(&self) -> u64 {
        self.wall_clock.get().map_or(0, |read| read())
    }
}

pub(crate) type Scratch = Rc<Buffers>;

/// The proposals of one turn, whose latency is being measured.
#[derive(Clone, Copy)]
pub(crate) struct Timing {
    pub(crate) last: LogIndex,
    pub(crate) began_ns: u64,
    pub(crate) count: u64,
}

/// One replica.
pub(crate) struct Replica {
    pub(crate) id: ShardId,
    pub(crate) raft: Raft,
    /// The work that Raft produced in this turn. The event loop performs and clears it.
    pub(crate) ready: OnDemand<Ready>,
    /// Whether this shard is scheduled for the current turn.
    pub(crate) touched: bool,
    /// Whether this shard receives ticks.
    pub(crate) ticking: bool,
    /// Whether this shard is scheduled to announce its commit index.
    pub(crate) is_announcing: bool,
    /// Whether the state machine took little time for its last entries.
    pub(crate) applies_quickly: bool,
    /// The same for the last commands that it has run ahead of the commit.
    pub(crate) runs_quickly: bool,
    pub(crate) log_slots: LogSlots,
    /// Oldest first. See `core/inspect/metrics.rs`.
    pub(crate) timings: SmallVec<Timing, 1>,
    /// The number of the last event about a peer that this shard has seen. See `core/wakeups.rs`.
    pub(crate) event_seen: u32,
    /// This shard's contribution to the digests of quiescent shards that cores exchange.
    pub(crate) sleepers: Sleepers,
    /// The index of the newest snapshot (0 without one), and when it was taken or first seen.
    pub(crate) snapshot_seen: Option<(LogIndex, Duration)>,
    /// The hook's state, or `None` if the state machine has no hook, timers or feed.
    pub(crate) hook: Option<Box<HookState>>,
    /// `None` while the replica takes requests.
    outage: Option<Box<halt::Outage>>,
    markers: versions::Markers,
    /// The last result of [`Replica::take_new_version`].
    reported_version: u32,
    upgrade: Option<Box<upgrade::Upgrade>>,
    /// Size of the entries stored since the commit index was last stored, including overhead.
    unhinted: u32,
    machine: HostedMachine,
    /// `None` if the state machine is in memory.
    pub(crate) durable: Option<Box<durable::Durable>>,
    applied: LogIndex,
    lag: Lag,
    /// Entries from `applied + 1` on that were read back from the log.
    fetched: OnDemand<VecDeque<EntryRun>>,
    /// Whether a read for `fetched` is in progress.
    reading_log: bool,
    /// Whether the state is being restored from a snapshot.
    restoring: bool,
    /// Whether the state machine is computing a digest in steps. No other call may disturb that.
    is_digesting: bool,
    /// Whether the replica was freed, and may not have regained the state that it served before.
    refilling: bool,
    /// Whether the snapshot being restored could not be read. The restore is retried later.
    refuses: bool,
    /// The size of the proposals in `incoming`, including per-entry overhead.
    incoming_bytes: usize,
    incoming: Vec<Incoming>,
    /// `None` until a client revokes its pass.
    revocations: Option<Box<Revocations>>,
    held_change: Option<Box<HeldChange>>,
    /// `None` until the first transfer.
    transfers: Option<Box<Transfers>>,
    /// Whether a change to "no leader" is unpublished because a new leader is expected soon.
    pub(crate) unpublished: bool,
    waiting: VecDeque<Waiting>,
    /// The deadline for proposals that were pending when leadership was lost, in nanoseconds.
    give_up_at: Option<NonZeroU64>,
    /// `None` until the first such read, and again once the replica rests.
    reads: Option<Box<Reads>>,
    /// The total number of pending reads, in all queues.
    reads_count: usize,
    read_id_last: u64,
    /// `None` until the first bounded-staleness read, because few replicas get any.
    freshness: Option<Box<BoundedReads<(Bytes, QueryAnswer)>>>,
    scratch: Scratch,
    /// The core's limits.
    limits: Rc<Limits>,
}

impl Replica {
    pub(crate) fn new(
        id: ShardId,
        raft: Raft,
        machine: HostedMachine,
        applied: LogIndex,
        scratch: Scratch,
        limits: Rc<Limits>,
    ) -> Self {
        let hook = machine.has_hook().then(Box::default);
        Self {
            id,
            refilling: raft.is_freed()
                || (!id.is_fixed()
                    && matches!(raft.voting_status(), Some(VotingStatus::Returning(_)))),
            markers: versions::Markers::new(raft.last_index()),
            raft,
            ready: OnDemand::new(),
            touched: false,
            ticking: true,
            is_announcing: false,
            applies_quickly: false,
            runs_quickly: false,
            log_slots: LogSlots::default(),
            timings: SmallVec::new(),
            event_seen: 0,
            sleepers: Sleepers::default(),
            snapshot_seen: None,
            hook,
            outage: None,
            reported_version: 1,
            upgrade: None,
            unhinted: 0,
            machine,
            durable: None,
            applied,
            lag: Lag::default(),
            fetched: OnDemand::new(),
            reading_log: false,
            restoring: false,
            is_digesting: false,
            refuses: false,
            incoming_bytes: 0,
            incoming: Vec::new(),
            revocations: None,
            held_change: None,
            transfers: None,
            unpublished: false,
            waiting: VecDeque::new(),
            give_up_at: None,
            reads: None,
            reads_count: 0,
            read_id_last: 0,
            freshness: None,
            scratch,
            limits,
        }
    }

    /// Shares Raft's settings with one of the last `others` that has the same initial voters.
    pub(crate) fn share_with_recent(&mut self, others: &[Self]) {
        let mut recent = others.iter().rev().take(SHARING_LOOKBACK);
        if let Some(other) = recent.find(|it| it.raft.config().voters == self.raft.config().voters)
        {
            self.raft.share_with(&other.raft);
        }
    }

    /// Passes one event to Raft, which records the resulting work in `ready`.
    pub(crate) fn step(&mut self, event: Event) {
        self.raft.handle(event, &mut self.ready);
    }

    /// Advances Raft's clock.
    #[inline]
    pub(crate) fn tick(&mut self, now: Duration) {
        if let Some(index) = self.raft.stalled_change(now) {
            self.roll_back_change(index);
        }
        self.update_grace();
        self.step(Event::Tick { now });
    }

    /// Tells Raft how much longer than configured it has to wait for other replicas now.
    #[inline]
    pub(crate) fn update_grace(&mut self) {
        self.scratch.grace.borrow().apply(&mut self.raft);
    }

    /// Passes a peer's message to Raft.
    pub(crate) fn message(&mut self, from: NodeId, message: Message) {
        self.receive(from, &mut message.into());
    }

    /// Like [`Replica::message`], with the entries of an append as runs.
    #[inline]
    pub(crate) fn receive(&mut self, from: NodeId, envelope: &mut Envelope) {
        self.raft.receive(from, envelope, &mut self.ready);
        // Several appends in one turn need only one acknowledgement.
        if let [.., older, newer] = &self.ready.after_durable[..]
            && supersedes(newer, older)
        {
            let older = self.ready.after_durable.len() - 2;
            self.ready.after_durable.swap_remove(older);
        }
    }

    /// Removes the reply to the append that was just received from `leader`, and returns true, if it
    /// is the `expected` one and waits for the log.
    #[inline]
    pub(crate) fn take_reply(&mut self, leader: NodeId, expected: Expected) -> bool {
        let is_expected = |(to, reply): &mut (NodeId, Message)| *to == leader && expected.is(reply);
        self.ready.after_durable.pop_if(is_expected).is_some()
    }

    /// Discards the work from this turn's steps.
    pub(crate) fn discard_ready(&mut self) {
        self.raft.discard(&mut self.ready);
    }

    /// Returns true if there are requests that [`Replica::submit`] may have to pass to Raft.
    #[inline]
    pub(crate) fn has_requests(&self) -> bool {
        !self.incoming.is_empty() || self.has_other_requests()
    }

    #[inline]
    fn has_other_requests(&self) -> bool {
        self.reads_count > 0 || self.freshness.is_some() || self.held_change.is_some()
    }

    /// Submits this turn's client requests to Raft, unless a leadership transfer is holding them
    /// back. `now` must be read after all of the requests arrived.
    pub(crate) fn submit(&mut self, now: Duration, counters: &mut CoreCounters) {
        if self.incoming.is_empty() {
            self.incoming_bytes = 0;
        } else if !self.holds_proposals() {
            self.incoming_bytes = 0;
            self.refuse_locked_out();
            self.check_incoming(counters);
            self.submit_proposals(counters);
        }
        self.submit_except_proposals(now);
    }

    /// Like [`Replica::submit`], but keeps the proposals for a later turn.
    #[inline]
    pub(crate) fn submit_except_proposals(&mut self, now: Duration) {
        if self.has_other_requests() {
            self.submit_others(now);
        }
    }

    fn submit_others(&mut self, now: Duration) {
        if let Some(held) = self.held_change.take() {
            self.resume_change(held);
        }
        self.submit_reads(now);
        self.ask_for_proof(now);
    }

    /// Starts a restore and returns the state machine, or `None` if a restore is already in
    /// progress.
    pub(crate) fn begin_restore(&mut self) -> Option<HostedMachine> {
        self.redirect_queued_queries();
        self.interrupt_readers();
        (self.upgrade, self.is_digesting) = (None, false);
        let again = std::mem::take(&mut self.refuses);
        (!std::mem::replace(&mut self.restoring, true) || again).then(|| self.machine.clone())
    }

    /// Finishes a restore from the snapshot at `index`, which is committed.
    pub(crate) fn end_restore(&mut self, index: LogIndex) {
        assert!(index >= self.applied, "restored {index}, applied {}", self.applied);
        self.restoring = false;
        self.refuses = false;
        self.applied = index;
        self.fetched.free();
        self.drop_restored(index);
        self.skip_backlog(index);
    }

    /// Returns the term in which the hook may be called: the current term, if this replica is
    /// leader and has applied all entries of earlier terms.
    pub(crate) fn hook_term(&self) -> Option<Term> {
        let settled = self.raft.term_start().is_some_and(|start| start <= self.applied);
        settled.then(|| self.raft.term())
    }

    /// Returns true unless a halt, a restore, a switch, a leadership transfer, or a missing name or
    /// time prevents calling the hook.
    pub(crate) fn may_call_hook(&self) -> bool {
        self.out_of_service().is_none()
            && !(self.restoring || self.is_switching() || self.raft.holds_clients())
            && !self.lacks_label()
            && self.has_time()
    }

    /// Returns the state machine.
    pub(crate) fn machine(&self) -> &HostedMachine {
        &self.machine
    }

    /// Returns the index of the last applied entry.
    pub(crate) fn applied(&self) -> LogIndex {
        self.applied
    }

    /// Returns the number of pending queries.
    pub(crate) fn queries(&self) -> usize {
        self.reads_count
    }

    /// Returns the number of proposals waiting to be applied.
    pub(crate) fn proposals(&self) -> usize {
        self.waiting.len()
    }

    /// Returns true if any request is waiting for an answer.
    pub(crate) fn is_busy(&self) -> bool {
        let unanswered = self.reads_count > 0 || !self.incoming.is_empty();
        unanswered || !self.waiting.is_empty() || self.held_change.is_some()
    }

    /// Hands out the entries to store. The commit index is periodically stored with them, so that a
    /// restart can apply up to it in one pass over the log, before a leader makes contact.
    #[inline]
    pub(crate) fn take_unstored(&mut self) -> Runs {
        if !self.raft.has_unstored() {
            return Runs::new();
        }
        let runs = self.raft.take_unstored();
        if self.suspended().is_none()
            && let Some(durable) = &mut self.durable
        {
            durable.note_appended(&runs, &self.markers);
        }
        self.unhinted += cost_of(&runs).min(COMMIT_HINT_BYTES) as u32;
        if self.ready.hard_state.is_none() && self.unhinted as usize >= COMMIT_HINT_BYTES {
            self.ready.hard_state = Some(self.raft.hard_state());
        }
        if self.ready.hard_state.is_some() {
            self.unhinted = 0;
        }
        runs
    }

    /// Returns true if a follower or this replica needs a new snapshot of this state to continue.
    pub(crate) fn is_snapshot_awaited(&self) -> bool {
        self.raft.is_offer_awaited() || self.raft.awaits_snapshot()
    }

    /// Frees the per-turn buffers of a replica that receives no more ticks.
    pub(crate) fn rest(&mut self) {
        self.raft.rest();
        self.end_lookahead();
        self.ready.committed = None; // unused: the loop reads the commit index from Raft
        if self.ready.is_empty() {
            self.ready.free();
        }
        self.incoming.shrink_to_fit();
        self.waiting.shrink_to_fit();
        self.timings.shrink_to_fit();
        self.reads.take_if(|reads| reads.is_empty());
        if let Some(freshness) = &mut self.freshness {
            freshness.shrink();
        }
    }

    /// Updates the lag from a leader's message. Returns a request for its commit index, if needed.
    #[inline]
    pub(crate) fn observe_leader(&mut self, message: &Message) -> Option<Message> {
        self.lag.observe_leader(&self.raft, message)
    }

    /// Resets the lag, because the replica may have missed messages from its leader.
    pub(crate) fn forget_lag(&mut self) {
        self.lag = Lag::default();
    }

    /// Updates the lag. Called every tick while the replica is active.
    pub(crate) fn track_lag(&mut self, now: Duration) {
        self.lag = self.lag.updated(&self.raft, self.applied, now);
    }

    /// Returns whether the replica keeps pace with its shard.
    pub(crate) fn is_caught_up(&self, now: Duration) -> bool {
        self.lag.updated(&self.raft, self.applied, now).is_caught_up
    }

    fn not_leader(&self) -> ProposeError {
        ProposeError::NotLeader { shard: self.id, leader: self.raft.leader() }
    }

    /// Returns the shard's status for operators.
    pub(crate) fn status(&self) -> ShardStatus {
        // A halted replica is never leader, whatever its Raft role was when it halted.
        let halted = self.halted().or(self.machine.stopped());
        let live = halted.is_none();
        let leader = self.raft.leader().filter(|leader| live || *leader != self.raft.config().id);
        ShardStatus {
            shard: self.id,
            term: self.raft.term(),
            role: if live { self.raft.role() } else { Role::Follower },
            leader,
            commit: self.raft.commit(),
            applied: self.applied,
            last: self.raft.last_index(),
            configuration: self.raft.configuration().clone(),
            configuration_committed: self.raft.is_configuration_committed(),
            followers: self.raft.followers().collect(),
            halted: halted
                .or(self.suspended())
                .map(str::to_owned)
                .or_else(|| Some(self.machine.suspended()?.to_string())),
        }
    }

    /// Returns the current term and leader.
    pub(crate) fn leadership(&self) -> (Term, Option<NodeId>) {
        (self.raft.term(), self.raft.leader())
    }
}

/// Returns true if `newer` acknowledges everything that `older` does, to the same leader.
fn supersedes(newer: &(NodeId, Message), older: &(NodeId, Message)) -> bool {
    let accepted = |(to, message): &(NodeId, Message)| match message {
        Message::AppendReply(reply) => match reply.outcome {
            AppendOutcome::Accepted { matched } => {
                Some(((*to, reply.term, reply.voting_status()), matched))
            }
            AppendOutcome::Rejected { .. } => None,
        },
        _ => None,
    };
    accepted(newer).zip(accepted(older)).is_some_and(|(new, old)| new.0 == old.0 && new.1 >= old.1)
}

mod apply;
mod bounded_reads;
mod changes;
pub(crate) mod durable;
pub(crate) mod grace;
pub(crate) mod halt;
pub(crate) mod hook;
mod lag;
mod marks;
mod outcomes;
mod overruns;
pub(crate) mod pacer;
pub(crate) mod prefetch;
mod proposals;
mod reads;
pub(crate) mod round;
mod services;
mod stalls;
#[cfg(test)]
pub(crate) mod tests;
mod upgrade;
mod versions;
mod visits;
pub(crate) mod waiting;
