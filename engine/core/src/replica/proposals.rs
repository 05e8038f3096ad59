//! Appends proposals to a replica's log.
//!
//! Requests collect in `incoming` until the end of the turn. Raft then admits as many as fit, the
//! small ones are merged into runs, and each request moves to [`waiting`](super::waiting).

use bytes::{Bytes, BytesMut};
use coracle_base::collections::payloads::{self, LENGTH_BYTES, packed_bytes};
use coracle_base::limits::ENTRY_COST_BYTES;
use coracle_base::{LogIndex, Payloads, ShardId};
use coracle_raft::{Refusal, Role};
use coracle_shard::apply::lookahead::DiskRoom;
use coracle_shard::host::HostedMachine;
use coracle_shard::machine::versions::Marker;
use coracle_shard::memory::{self, Budget, Growth, Verdict};
use coracle_shard::services::mail::{self, is_mail};
use coracle_wal::{often, prefetch, sometimes};
use smallvec::SmallVec;

use super::round::Round;
use super::waiting::{Answer, BatchAnswer, PendingBatch, PendingRound, Waiting};
use super::{ProposeAnswer, Replica, Scratch};
use crate::call::batch::{BatchError, SealedBatch};
use crate::call::gate::{Gate, Pass, Revocations};
use crate::error::ProposeError;
use crate::intake::command::Position;
use crate::intake::status::CoreCounters;
use crate::limits::{
    COLLECTED_BYTES_MAX, GATHER_BYTES_MIN, MARKER_RESERVE_BYTES, MERGE_BUFFER_BYTES,
    PIGGYBACKED_READ_BYTES_MAX,
};

pub(super) const TOO_MUCH_UNCOMMITTED: ProposeError =
    ProposeError::Overloaded("too many uncommitted bytes in this shard");

const PASS_ENDED: ProposeError =
    ProposeError::Overloaded("the proposal is from before an election or a lost connection");

pub(super) const TIME_UNKNOWN: &str = "no other node has confirmed the clock of this shard's leader; if this lasts, see coraclectl health";

/// The proposals that a shard still takes while it refuses others. Each variant includes the earlier ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Spared {
    Nothing,
    SpaceFreeing,
    Messages,
}

impl Spared {
    /// Returns the room for outcomes on a full disk.
    pub(crate) fn disk_room(self) -> DiskRoom {
        match self {
            Self::Nothing | Self::SpaceFreeing => DiskRoom::None,
            Self::Messages => DiskRoom::ForMessages,
        }
    }
}

/// A request that has not entered the log yet.
pub(super) enum Incoming {
    Proposal {
        payload: Bytes,
        answer: ProposeAnswer,
        pass: Option<Pass>,
    },
    Batch {
        batch: SealedBatch,
        answer: BatchAnswer,
        pass: Option<Pass>,
    },
    Round(Round),
    /// A read that is answered right after the request before it, and needs no entry of its own.
    Read {
        payload: Bytes,
        answer: ProposeAnswer,
    },
}

impl Incoming {
    fn pass(&self) -> Option<Pass> {
        match self {
            Self::Proposal { pass, .. }
            | Self::Batch { pass, .. }
            | Self::Round(Round { pass, .. }) => *pass,
            Self::Read { .. } => None,
        }
    }

    /// Starts to load the first commands into the CPU's cache.
    #[inline]
    pub(super) fn prefetch(&self) {
        let bytes = match self {
            Self::Proposal { payload, .. } | Self::Read { payload, .. } => payload,
            Self::Batch { batch: SealedBatch { commands, .. }, .. }
            | Self::Round(Round { commands, .. }) => payloads::buffer(commands),
        };
        prefetch::start_of(&bytes[..]);
    }

    pub(super) fn is_read(&self) -> bool {
        matches!(self, Self::Read { .. })
    }

    /// Returns the number of commands that would enter the log.
    pub(super) fn commands(&self) -> u64 {
        match self {
            Self::Proposal { .. } => 1,
            Self::Batch { batch: SealedBatch { commands, .. }, .. }
            | Self::Round(Round { commands, .. }) => commands.len() as u64,
            Self::Read { .. } => 0,
        }
    }

    /// Gives a read an entry of its own, because the proposal that was to carry it was refused.
    pub(super) fn alone(self) -> Self {
        match self {
            Self::Read { payload, answer } => Self::Proposal { payload, answer, pass: None },
            other => other,
        }
    }

    /// Returns the size of the request's entries, including per-entry overhead.
    pub(super) fn cost(&self) -> usize {
        match self {
            Self::Proposal { payload, .. } => payload.len() + ENTRY_COST_BYTES,
            Self::Batch { batch, .. } => payloads::cost(&batch.commands),
            Self::Round(round) => payloads::cost(&round.commands),
            Self::Read { .. } => 0,
        }
    }

    /// Returns the memory that the request adds to a state whose recent entries have added `per_entry`.
    pub(super) fn growth(&self, machine: &HostedMachine, per_entry: u64) -> Growth {
        let of = |payload: &Bytes| Growth::new(machine.memory_growth(payload), per_entry);
        match self {
            Self::Proposal { payload, .. } => of(payload),
            Self::Batch { batch: SealedBatch { commands, .. }, .. }
            | Self::Round(Round { commands, .. }) => {
                commands.iter_shared().map(|it| of(&it)).fold(Growth::default(), Growth::plus)
            }
            Self::Read { .. } => Growth::default(),
        }
    }

    /// Returns true for the batch of a courier.
    fn has_mail(&self) -> bool {
        match self {
            Self::Proposal { payload, .. } => is_mail(payload),
            Self::Batch { batch, .. } => batch.commands.iter().next().is_some_and(is_mail),
            _ => false,
        }
    }

    /// Returns true for messages that hold up the timers of a full shard.
    fn is_urgent(&self) -> bool {
        match self {
            Self::Proposal { payload, .. } => mail::Entry::is_urgent(payload),
            Self::Batch { batch, .. } => {
                self.has_mail() && batch.commands.iter().any(mail::Entry::is_urgent)
            }
            _ => false,
        }
    }

    fn frees_space(&self, machine: &HostedMachine) -> bool {
        match self {
            Self::Proposal { payload, .. } => machine.frees_space(payload),
            Self::Batch { batch: SealedBatch { commands, .. }, .. }
            | Self::Round(Round { commands, .. }) => {
                commands.iter_shared().all(|it| machine.frees_space(&it))
            }
            Self::Read { .. } => false,
        }
    }

    /// Answers the request with `error`. Every refusal of a replica passes here, so health learns of it.
    pub(super) fn refuse(self, error: ProposeError, shard: ShardId, scratch: &Scratch) {
        if let Some(calls) = scratch.calls.get() {
            calls.refusals.borrow_mut().note_error(shard, &error, calls.turn_began.get());
        }
        match self {
            Self::Proposal { answer, .. } => drop(answer.send(Err(error))),
            Self::Batch { answer, .. } => drop(answer.send(Err(BatchError::Failed(error)))),
            Self::Round(round) => round.refuse(error),
            Self::Read { answer, .. } => drop(answer.send(Err(error))),
        }
    }
}

impl Replica {
    /// Queues a proposal, which is appended at the end of the turn. A non-leader refuses it
    /// immediately.
    #[inline]
    pub(crate) fn propose(&mut self, payload: Bytes, pass: Option<Pass>, answer: ProposeAnswer) {
        self.enqueue(Incoming::Proposal { payload, answer, pass });
    }

    /// Like [`Replica::propose`], for a batch.
    pub(crate) fn propose_batch(
        &mut self,
        batch: SealedBatch,
        answer: BatchAnswer,
        pass: Option<Pass>,
    ) {
        self.enqueue(Incoming::Batch { batch, answer, pass });
    }

    /// Like [`Replica::propose`], for each command of a round.
    pub(crate) fn propose_round(&mut self, round: Round) {
        if self.feed_may_refuse(payloads::cost(&round.commands)) {
            return round.split(&mut |payload, answer, pass| self.propose(payload, pass, answer));
        }
        self.enqueue(Incoming::Round(round));
    }

    /// Replaces the queued rounds with single proposals.
    pub(super) fn split_rounds(&mut self) {
        for incoming in std::mem::take(&mut self.incoming) {
            match incoming {
                Incoming::Round(round) => round.split(&mut |payload, answer, pass| {
                    self.incoming.push(Incoming::Proposal { payload, answer, pass });
                }),
                other => self.incoming.push(other),
            }
        }
    }

    #[inline]
    fn enqueue(&mut self, incoming: Incoming) {
        let bytes = self.incoming_bytes + incoming.cost();
        if self.holds_proposals() {
            if bytes > self.limits.uncommitted_bytes_max && self.incoming_bytes > 0 {
                sometimes!(held_full);
                let what =
                    "too many proposals are waiting for a new leader or a snapshot of this shard";
                return self.refuse_at_limit(incoming, ProposeError::Overloaded(what));
            }
            if let Some(error) = self.feed_refusal(&incoming) {
                return self.refuse_at_limit(incoming, error);
            }
            sometimes!(proposal_held);
        } else if self.raft.role() != Role::Leader {
            return incoming.refuse(self.not_leader(), self.id, &self.scratch);
        } else if self.refuses_proposals() {
            let what = "the state machine of this shard is behind";
            return self.refuse_at_limit(incoming, ProposeError::Overloaded(what));
        } else if let Some(error) = self.feed_refusal(&incoming) {
            return self.refuse_at_limit(incoming, error);
        }
        self.incoming_bytes = bytes;
        self.incoming.push(incoming);
    }

    #[cold]
    fn refuse_at_limit(&self, incoming: Incoming, error: ProposeError) {
        self.count_refusals(incoming.commands());
        incoming.refuse(error, self.id, &self.scratch);
    }

    /// Queues a read-only command.
    ///
    /// If this turn has a proposal, the read is piggybacked: it is answered right after that
    /// proposal, and is not logged. It is as fresh as an entry would be, because no follower has
    /// seen the proposal yet.
    pub(crate) fn read_in_order(&mut self, payload: Bytes, answer: ProposeAnswer) {
        let waiting = self.waiting.len() + self.incoming.len();
        let is_small = payload.len() <= PIGGYBACKED_READ_BYTES_MAX;
        let may_ride = is_small && self.durable.is_none();
        if self.incoming.is_empty() || !may_ride || waiting >= self.limits.queries_per_shard_max {
            return self.propose(payload, None, answer);
        }
        self.incoming.push(Incoming::Read { payload, answer });
    }

    /// Returns true if proposals are queued.
    pub(crate) fn has_incoming(&self) -> bool {
        !self.incoming.is_empty()
    }

    /// Returns their size, including the overhead of each entry.
    pub(crate) fn incoming_bytes(&self) -> usize {
        self.incoming_bytes
    }

    /// Returns true if the queued proposals are few enough to be held for batching until earlier
    /// ones are committed.
    pub(crate) fn may_collect(&self) -> bool {
        self.has_incoming() && self.has_room_to_collect(0)
    }

    /// Returns true if this leader has uncommitted entries, and another proposal of `bytes` bytes
    /// fits into the batch that is held back until they commit.
    pub(crate) fn has_room_to_collect(&self, bytes: usize) -> bool {
        self.raft.role() == Role::Leader
            && self.raft.commit() < self.raft.last_index()
            && self.incoming.len() < COLLECTED_BYTES_MAX / ENTRY_COST_BYTES
            && self.incoming_bytes + bytes < COLLECTED_BYTES_MAX
    }

    /// Returns true if admitting a proposal would use a state that a snapshot or a digest is encoding.
    #[inline]
    pub(super) fn waits_for_snapshot(&self) -> bool {
        (self.is_digesting || self.machine.holds_queries()) && self.raft.role() == Role::Leader
    }

    /// Refuses the queued proposals that are not `spared`.
    pub(crate) fn refuse_incoming(
        &mut self,
        error: &ProposeError,
        spared: Spared,
        counters: &mut CoreCounters,
    ) {
        match spared {
            Spared::Nothing => {}
            // The outcomes will show which of them free space.
            _ if self.logs_outcomes() => return self.note_disk_room(spared.disk_room()),
            Spared::SpaceFreeing | Spared::Messages if self.waits_for_snapshot() => return,
            Spared::SpaceFreeing | Spared::Messages => {}
        }
        self.incoming_bytes = 0;
        self.split_rounds();
        for incoming in std::mem::take(&mut self.incoming) {
            if spared != Spared::Nothing
                && (self.is_housekeeping(&incoming)
                    || incoming.frees_space(&self.machine)
                    || spared == Spared::Messages && incoming.has_mail())
            {
                sometimes!(space_freeing_admitted);
                self.incoming_bytes += incoming.cost();
                self.incoming.push(incoming);
            } else {
                counters.refused += incoming.commands();
                incoming.refuse(error.clone(), self.id, &self.scratch);
            }
        }
    }

    fn revocations(&self) -> &Revocations {
        self.revocations.as_deref().unwrap_or(Revocations::NONE)
    }

    /// Returns the gate that proposals without a session have to name.
    pub(crate) fn gate(&self) -> Gate {
        match self.raft.role() {
            Role::Leader => self.revocations().gate(self.raft.term()),
            _ => Gate::CLOSED,
        }
    }

    /// Keeps all proposals of `holder` out of the log, including those that are queued.
    pub(crate) fn revoke_pass(&mut self, holder: u64) {
        self.revocations.get_or_insert_default().revoke(holder);
    }

    fn is_locked_out(&self, incoming: &Incoming) -> bool {
        incoming.pass().is_some_and(|pass| !self.revocations().admits(self.raft.term(), pass))
    }

    /// Refuses the queued proposals whose pass has ended. A replica that does not lead refuses all anyway.
    #[inline]
    pub(super) fn refuse_locked_out(&mut self) {
        let leads = self.raft.role() == Role::Leader;
        if !leads || !self.incoming.iter().any(|incoming| self.is_locked_out(incoming)) {
            return;
        }
        for incoming in std::mem::take(&mut self.incoming) {
            if self.is_locked_out(&incoming) {
                incoming.refuse(PASS_ENDED, self.id, &self.scratch);
            } else {
                self.incoming.push(incoming.alone());
            }
        }
    }

    /// Appends the markers without which the queued proposals must not enter the log. Returns false if that
    /// is not possible now.
    #[inline]
    fn append_leading_markers(&mut self) -> bool {
        if !self.has_time() && self.needs_history() {
            return false;
        }
        self.append_rules();
        self.hold_for_outcomes() && self.prepare_services()
    }

    /// Appends the proposals of this turn to the log, and refuses those that do not fit.
    pub(super) fn submit_proposals(&mut self, counters: &mut CoreCounters) {
        let spare_parts = self.spare_parts();
        if spare_parts > 0 {
            // Any call of a round may be the one that needs them.
            self.split_rounds();
        }
        let costs = self.incoming.iter().map(Incoming::cost);
        let reserved = if self.may_need_markers() { MARKER_RESERVE_BYTES } else { 0 };
        let mut admitted = self.raft.admit(costs, reserved);
        if let Some(refusal) = admitted.refusal {
            let error = match refusal {
                Refusal::UncommittedLimit => TOO_MUCH_UNCOMMITTED,
                Refusal::Transferring { .. } => {
                    ProposeError::Overloaded("leadership of this shard is being transferred")
                }
                Refusal::NotLeader { .. } => self.not_leader(),
            };
            for refused in self.incoming.drain(admitted.accepted..) {
                counters.refused += refused.commands();
                refused.refuse(error.clone(), self.id, &self.scratch);
            }
        }
        if admitted.accepted == 0 {
            return;
        }
        if !self.append_leading_markers() {
            let error = if self.has_time() {
                TOO_MUCH_UNCOMMITTED // a marker did not fit
            } else {
                sometimes!(time_unknown);
                ProposeError::Overloaded(TIME_UNKNOWN)
            };
            return self.refuse_incoming(&error, Spared::Nothing, counters);
        }
        self.mark_for_proposals();
        admitted.first = self.raft.last_index().next();
        self.drop_replaced(admitted.first);
        let mut buffer = self.scratch.proposals.borrow_mut();
        let mut merger = Merger { buffer: &mut buffer, count: 0, runs: SmallVec::new() };
        let mut position = Position { term: admitted.term, index: admitted.first.prev() };
        for incoming in self.incoming.drain(..) {
            counters.proposals += incoming.commands();
            if spare_parts > 0 && !incoming.is_read() {
                merger.end_run();
                self.raft.propose(merger.runs.drain(..), &mut self.ready);
                self.raft.append_noops(&Marker::Part(0).encode(), spare_parts, &mut self.ready);
                position.index = self.raft.last_index();
            }
            let answer = match incoming {
                Incoming::Proposal { payload, answer, .. } => {
                    position.index = position.index.next();
                    if admitted.accepted > 1 && payload.len() < GATHER_BYTES_MIN {
                        merger.copy(&payload);
                    } else {
                        merger.push(payload.into());
                    }
                    Answer::Proposal(answer)
                }
                Incoming::Batch { batch: SealedBatch { commands, replies }, answer, .. } => {
                    let first = position.index.next();
                    position.index = LogIndex(position.index.0 + commands.len() as u64);
                    merger.push(commands);
                    let has_layers = !self.machine.layers().is_empty();
                    Answer::Batch(PendingBatch::new(first, replies, has_layers, answer))
                }
                Incoming::Round(Round { commands, responder, .. }) => {
                    let first = Position { index: position.index.next(), ..position };
                    let round = PendingRound::new(first, commands.len(), responder);
                    position.index = LogIndex(position.index.0 + commands.len() as u64);
                    if admitted.accepted > 1 && packed_bytes(&commands) < GATHER_BYTES_MIN {
                        commands.iter().for_each(|payload| merger.copy(payload));
                    } else {
                        merger.push(commands);
                    }
                    Answer::Round(Box::new(round))
                }
                Incoming::Read { payload, answer } => {
                    often!(read_rode);
                    Answer::Read(payload, answer)
                }
            };
            self.waiting.push_back(Waiting { position, answer });
        }
        merger.end_run();
        self.raft.propose(merger.runs.into_iter(), &mut self.ready);
        drop(buffer);
        self.note_deadlines();
    }
}

/// Collects the payloads of a turn, in order, in as few runs as possible.
struct Merger<'a> {
    /// Holds the run that is being packed. All shards of a core split their runs off this buffer.
    buffer: &'a mut BytesMut,
    count: u32,
    runs: SmallVec<Payloads, 2>,
}

impl Merger<'_> {
    /// Adds a small payload to the run that is being packed.
    #[inline]
    fn copy(&mut self, payload: &[u8]) {
        if self.buffer.capacity() - self.buffer.len() < LENGTH_BYTES + payload.len() {
            self.end_run();
            *self.buffer = BytesMut::with_capacity(MERGE_BUFFER_BYTES);
        }
        payloads::pack(payload, self.buffer);
        self.count += 1;
    }

    /// Adds payloads without copying them.
    fn push(&mut self, payloads: Payloads) {
        self.end_run();
        self.runs.push(payloads);
    }

    fn end_run(&mut self) {
        if self.count > 0 {
            let count = std::mem::take(&mut self.count);
            self.runs.push(payloads::from_valid(count, self.buffer.split().freeze()));
        }
    }
}

/// Proposals and piggybacked reads that wait for a later turn, in order.
#[must_use = "pass the proposals back to the replica with `Replica::resume`"]
pub(crate) struct Deferred(Vec<Incoming>);

/// The result of [`Replica::admit`].
pub(crate) struct Admission {
    /// Total estimated memory growth of the admitted proposals.
    pub(crate) growth: Growth,
    pub(crate) refused_any: bool,
    pub(crate) deferred: Option<Deferred>,
}

/// Checking proposals against the [memory limit](coracle_shard::memory).
impl Replica {
    /// Returns the size of the state machine, unless it has stopped or is being restored.
    pub(crate) fn memory_bytes(&self) -> Option<u64> {
        if self.restoring { None } else { self.machine.memory_bytes().ok() }
    }

    /// Like [`Replica::memory_bytes`], but may be an estimate, and is `None` if the machine does not report its
    /// whole size.
    pub(crate) fn known_bytes(&self) -> Option<u64> {
        let ((bytes, _), is_unknown) = memory::measure(|| memory::roughly(|| self.memory_bytes()));
        bytes.filter(|_| !is_unknown)
    }

    /// Returns whether [`Replica::submit`] would append proposals now.
    pub(crate) fn is_about_to_append(&self) -> bool {
        self.has_incoming() && self.raft.role() == Role::Leader && !self.holds_proposals()
    }

    /// Returns whether this leader has yet to apply entries of earlier terms. No memory is reserved
    /// for those entries.
    pub(crate) fn has_uncounted_entries(&self) -> bool {
        let next = self.raft.log().term_at(self.applied.next());
        next.is_some_and(|term| term < self.raft.term())
    }

    /// Returns the estimated memory growth of this turn's proposals, or `None` if it exceeds `max`.
    pub(crate) fn growth_within(&self, max: u64, per_entry: u64) -> Option<Growth> {
        if self.restoring {
            return None;
        }
        self.incoming.iter().try_fold(Growth::default(), |sum, incoming| {
            Some(sum.plus(incoming.growth(&self.machine, per_entry)))
                .filter(|it| it.expected() <= max)
        })
    }

    /// Admits, refuses or defers each proposal of this turn, in order. The first deferred proposal
    /// defers all later ones, so that none overtakes it. The second budget is for messages, and the
    /// third for urgent ones.
    pub(crate) fn admit(
        &mut self,
        mut budgets: [Budget; 3],
        per_entry: u64,
        counters: &mut CoreCounters,
    ) -> Admission {
        self.split_rounds();
        budgets.iter_mut().for_each(|it| it.has_admitted = self.applied < self.raft.last_index());
        let mut incoming = std::mem::take(&mut self.incoming).into_iter();
        let mut admission =
            Admission { growth: Growth::default(), refused_any: false, deferred: None };
        while let Some(one) = incoming.next() {
            if one.is_read() {
                self.incoming.push(if self.incoming.is_empty() { one.alone() } else { one });
                continue;
            }
            let budget = &mut budgets[usize::from(one.has_mail()) + usize::from(one.is_urgent())];
            // A state machine must not be called while it is being restored.
            let growth = (!self.restoring).then(|| one.growth(&self.machine, per_entry));
            match growth.map_or(Verdict::Wait, |growth| budget.decide(growth.stated)) {
                Verdict::Admit => {
                    let growth = growth.unwrap_or_default();
                    budget.expect_more(growth.surplus);
                    admission.growth = admission.growth.plus(growth);
                    self.incoming.push(one);
                }
                Verdict::Refuse => {
                    admission.refused_any = true;
                    counters.refused += one.commands();
                    one.refuse(ProposeError::OutOfMemory, self.id, &self.scratch);
                }
                Verdict::Wait => {
                    let mut deferred = std::iter::once(one).chain(incoming).collect();
                    self.bound(&mut deferred, counters);
                    admission.deferred = Some(Deferred(deferred));
                    break;
                }
            }
        }
        admission
    }

    /// Refuses the newest deferred requests if there are too many.
    fn bound(&self, deferred: &mut Vec<Incoming>, counters: &mut CoreCounters) {
        let mut bytes: usize = deferred.iter().map(Incoming::cost).sum();
        while (bytes > self.limits.uncommitted_bytes_max
            || deferred.len() > self.limits.queries_per_shard_max)
            && deferred.len() > 1
            && let Some(last) = deferred.pop()
        {
            bytes -= last.cost();
            counters.refused += last.commands();
            last.refuse(
                ProposeError::Overloaded("too many proposals are waiting for memory"),
                self.id,
                &self.scratch,
            );
        }
    }

    /// Queues deferred requests again, after the admitted ones have been submitted.
    pub(crate) fn resume(&mut self, deferred: Deferred) {
        self.incoming_bytes += deferred.0.iter().map(Incoming::cost).sum::<usize>();
        self.incoming.extend(deferred.0);
    }
}
