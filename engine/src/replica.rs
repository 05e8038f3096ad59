//! One replica on its core: the Raft core, the state machine, and the clients that wait for either.
//!
//! A proposal waits in three places, one after the other: `incoming` until the end of the turn (so
//! that all of a turn enter the log together), `waiting` until its entry is applied, and then it is
//! answered. When leadership is lost, what is in `waiting` may still be committed by the next leader.
//! So it goes on waiting for a bounded time: if its entry is applied, it is answered with its result;
//! if another entry is applied in its place, it is known to be lost and may be sent again; if neither
//! happens, or this replica leads again without the entry, the outcome is unknown, and the client is
//! told exactly that.
//!
//! Reads gather in `reads_new` until the end of the turn, share one ReadIndex round, and are answered
//! when what was committed at its start has been applied. Reads with a bound on staleness go another way, which leads to
//! any replica: `replica/bounded.rs`.
//!
//! Entries that are no longer in memory come from the log's segments: the loop asks for them when
//! [`Replica::wants_cold`] says so, and they wait in `cold` until they are applied. While a snapshot of
//! the leader takes the place of the state, nothing is applied or answered.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::rc::Rc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use futures_channel::oneshot;

use crate::answer;
use crate::client::command::{Committed, Position};
use crate::client::status::{CoreCounters, ShardStatus};
use crate::layers::stack;
use crate::limits::{
    COMMIT_HINT_BYTES, ENTRIES_PER_LOOK, ENTRY_COST_BYTES, Limits, PREFETCH_SHARE_MIN, PREFETCHED,
    RIDER_BYTES_MAX,
};
use crate::on_demand::{Empty, OnDemand};
use crate::raft::membership::Reconfiguration;
use crate::raft::{
    Entry, EntryKind, Event, Message, Raft, Ready, ReconfigureRefusal, Reconfigured, Refusal, Role,
};
use crate::replica::bounded_reads::BoundedReads;
use crate::replica::hook::HookState;
use crate::replica::lag::Lag;
use crate::replica::transfers::Transfers;
use crate::state_machine::machine::{Machine, MachineStream, Stopped, Unanswered, take_reply};
use crate::transport::liveness::Sleepers;
use crate::{
    Apply, LogIndex, NodeId, ProposeError, QueryError, ReconfigureError, ShardId, SnapshotError,
    SnapshotRequestError, Term,
};

pub(crate) type ProposeAnswer = answer::Answer<Result<Committed, ProposeError>>;
pub(crate) type AcceptedAnswer = Option<oneshot::Sender<Result<Position, ProposeError>>>;
pub(crate) type ChangeAnswer = oneshot::Sender<Result<Position, ReconfigureError>>;
pub(crate) type QueryAnswer = answer::Answer<Result<Bytes, QueryError>>;

struct Incoming {
    accepted: AcceptedAnswer,
    answer: ProposeAnswer,
    /// The payload of a read that goes with the proposal before it, and needs no entry of its own.
    rider: Option<Bytes>,
}

struct Waiting {
    position: Position,
    answer: Answer,
}

/// Who waits for an entry to be applied.
enum Answer {
    Proposal(ProposeAnswer),
    Change(ChangeAnswer),
    /// A read, to be asked when the entry is applied, and before the next one is.
    Rider(Bytes, ProposeAnswer),
}

impl Answer {
    fn rider(&self) -> Option<&Bytes> {
        match self {
            Self::Rider(payload, _) => Some(payload),
            Self::Proposal(_) | Self::Change(_) => None,
        }
    }

    fn send(self, outcome: Result<Committed, ProposeError>) {
        match self {
            Self::Proposal(answer) | Self::Rider(_, answer) => drop(answer.send(outcome)),
            Self::Change(answer) => {
                let place = |Committed { term, index, .. }| Position { term, index };
                let _ = answer.send(outcome.map(place).map_err(Into::into));
            }
        }
    }
}

pub(crate) type SnapshotAnswer = oneshot::Sender<Result<LogIndex, SnapshotRequestError>>;

pub(crate) type StatusAnswer = oneshot::Sender<Result<ShardStatus, QueryError>>;

/// What waits for the leader to be confirmed.
enum Query {
    /// Of the state machine.
    State(Bytes, QueryAnswer),
    /// Of the shard itself.
    Status(StatusAnswer),
}

impl Query {
    /// What the state machine is asked.
    fn payload(&self) -> Option<&Bytes> {
        match self {
            Self::State(payload, _) => Some(payload),
            Self::Status(_) => None,
        }
    }

    fn refuse(self, error: QueryError) {
        match self {
            Self::State(_, answer) => drop(answer.send(Err(error))),
            Self::Status(answer) => drop(answer.send(Err(error))),
        }
    }
}

/// What the shards of a core write their replies into, one after the other.
pub(crate) type Scratch = Rc<RefCell<BytesMut>>;

/// Queries that share one ReadIndex round.
struct ReadBatch {
    id: u64,
    /// Set when the round has confirmed leadership: answer once this index is applied.
    ready_at: Option<LogIndex>,
    queries: Vec<Query>,
}

impl Empty for VecDeque<Entry> {
    fn empty() -> &'static Self {
        static EMPTY: VecDeque<Entry> = VecDeque::new();
        &EMPTY
    }
}

/// One replica.
pub(crate) struct Replica {
    pub(crate) id: ShardId,
    pub(crate) raft: Raft,
    /// What the steps of this turn want done; the loop carries it out and clears it.
    pub(crate) ready: OnDemand<Ready>,
    /// Whether this shard is in the loop's list of shards to look after this turn.
    pub(crate) touched: bool,
    /// Whether it gets ticks.
    pub(crate) ticking: bool,
    /// What it counts for in the digests of those that sleep.
    pub(crate) sleepers: Sleepers,
    /// The newest snapshot, 0 without one, and when it was taken, or seen first.
    pub(crate) snapshot_seen: Option<(LogIndex, Duration)>,
    /// `None` if its machine has no hook.
    pub(crate) hook: Option<Box<HookState>>,
    /// Why this replica takes no part any more, if it does not.
    halted: Option<Rc<String>>,
    /// Cost of the entries stored since the commit index was stored last.
    unhinted: usize,
    machine: Machine,
    applied: LogIndex,
    lag: Lag,
    /// Entries from `applied + 1` on that were read back from the log.
    cold: OnDemand<VecDeque<Entry>>,
    /// Such a read is under way.
    cold_reading: bool,
    /// The state is being replaced by a snapshot.
    restoring: bool,
    /// The state machine has refused that snapshot. It is given one again later.
    refuses: bool,
    payloads: Vec<Bytes>,
    /// Bytes of them that are held because leadership is being handed over.
    held_bytes: usize,
    incoming: Vec<Incoming>,
    pub(crate) transfers: Transfers,
    /// That no leader is known is kept back, because one is about to be.
    pub(crate) unpublished: bool,
    waiting: VecDeque<Waiting>,
    /// Since leadership was lost with proposals waiting: when to give up on them.
    give_up_at: Option<Duration>,
    reads_new: Vec<Query>,
    reads: VecDeque<ReadBatch>,
    /// All that wait, here and there.
    reads_count: usize,
    read_id_last: u64,
    /// `None` until the first read that bears a staleness: few replicas get any.
    freshness: Option<Box<BoundedReads<(Bytes, QueryAnswer)>>>,
    scratch: Scratch,
    /// Those of the core.
    limits: Rc<Limits>,
}

impl Replica {
    pub(crate) fn new(
        id: ShardId,
        raft: Raft,
        machine: Machine,
        applied: LogIndex,
        scratch: Scratch,
        limits: Rc<Limits>,
    ) -> Self {
        let hook = machine.has_hook().then(Box::default);
        Self {
            id,
            raft,
            ready: OnDemand::new(),
            touched: false,
            ticking: true,
            sleepers: Sleepers::default(),
            snapshot_seen: None,
            hook,
            halted: None,
            unhinted: 0,
            machine,
            applied,
            lag: Lag::default(),
            cold: OnDemand::new(),
            cold_reading: false,
            restoring: false,
            refuses: false,
            payloads: Vec::new(),
            held_bytes: 0,
            incoming: Vec::new(),
            transfers: Transfers::default(),
            unpublished: false,
            waiting: VecDeque::new(),
            give_up_at: None,
            reads_new: Vec::new(),
            reads: VecDeque::new(),
            reads_count: 0,
            read_id_last: 0,
            freshness: None,
            scratch,
            limits,
        }
    }

    /// Takes a proposal; it enters the log at the end of the turn. One that nobody but the leader
    /// can accept is refused at once.
    pub(crate) fn propose(
        &mut self,
        payload: Bytes,
        accepted: AcceptedAnswer,
        answer: ProposeAnswer,
    ) {
        let incoming = Incoming { accepted, answer, rider: None };
        if self.raft.holds_clients() {
            let bytes = self.held_bytes + payload.len() + ENTRY_COST_BYTES;
            if bytes > self.limits.uncommitted_bytes_max && self.held_bytes > 0 {
                sometimes!(held_full);
                let what = "too many proposals wait for a new leader of this shard";
                return refuse(incoming, ProposeError::Overloaded(what));
            }
            sometimes!(proposal_held);
            self.held_bytes = bytes;
        } else if self.raft.role() != Role::Leader {
            return refuse(incoming, self.not_leader());
        }
        self.payloads.push(payload);
        self.incoming.push(incoming);
    }

    /// Takes an entry that changes nothing. It goes with the last proposal of this turn, if there is one: the log then
    /// need not carry it. That proposal can only be committed by those who hear of it from now on, so that the read is
    /// as new as if it were an entry.
    pub(crate) fn read_in_order(&mut self, payload: Bytes, answer: ProposeAnswer) {
        let waiting = self.waiting.len() + self.incoming.len();
        let is_small = payload.len() <= RIDER_BYTES_MAX;
        if self.payloads.is_empty() || !is_small || waiting >= self.limits.queries_per_shard_max {
            return self.propose(payload, None, answer);
        }
        self.incoming.push(Incoming { accepted: None, answer, rider: Some(payload) });
    }

    /// Takes a linearizable query; it is asked for at the end of the turn.
    pub(crate) fn query(&mut self, payload: Bytes, answer: QueryAnswer) {
        self.ask_leader(Query::State(payload, answer));
    }

    /// Takes the question how the shard is, which is answered as a linearizable query.
    pub(crate) fn confirm_status(&mut self, answer: StatusAnswer) {
        self.ask_leader(Query::Status(answer));
    }

    fn ask_leader(&mut self, query: Query) {
        if self.raft.role() != Role::Leader && !self.raft.holds_clients() {
            let leader = self.raft.leader();
            return query.refuse(QueryError::NotLeader { shard: self.id, leader });
        }
        if let Some(error) = self.too_many_reads() {
            return query.refuse(error);
        }
        self.reads_count += 1;
        self.reads_new.push(query);
    }

    fn too_many_reads(&self) -> Option<QueryError> {
        let full = self.reads_count >= self.limits.queries_per_shard_max;
        sometimes!(queries_full, full);
        full.then_some(QueryError::Overloaded("too many queries are waiting on this shard"))
    }

    /// Answers a query from whatever this replica has applied.
    pub(crate) fn query_stale(&mut self, payload: &Bytes, answer: QueryAnswer) {
        if self.restoring || self.raft.is_damaged() {
            let error = QueryError::NotLeader { shard: self.id, leader: self.raft.leader() };
            return drop(answer.send(Err(error)));
        }
        let _ = answer.send(self.ask(payload));
    }

    /// Hands Raft one event; its effects add to those of this turn.
    pub(crate) fn step(&mut self, event: Event) {
        self.raft.step(event, &mut self.ready);
    }

    /// Hands Raft a message of a peer.
    pub(crate) fn message(&mut self, from: NodeId, message: Message) {
        self.step(Event::Message { from, message });
    }

    /// End of the turn, first half: what clients asked for goes to Raft, unless it is held. `now` was read after
    /// all of it had come in.
    pub(crate) fn submit(&mut self, now: Duration, counters: &mut CoreCounters) {
        let holds = self.raft.holds_clients();
        if !self.incoming.is_empty() && !holds {
            self.held_bytes = 0;
            self.submit_proposals(counters);
        }
        if !self.reads_new.is_empty() && (self.raft.role() == Role::Leader || !holds) {
            self.read_id_last += 1;
            let id = self.read_id_last;
            let queries = std::mem::take(&mut self.reads_new);
            self.reads.push_back(ReadBatch { id, ready_at: None, queries });
            self.step(match self.raft.config().lease {
                Some(_) => Event::LeaseRead { id, now },
                None => Event::ReadIndex { id },
            });
        }
        self.ask_for_proof(now);
    }

    fn submit_proposals(&mut self, counters: &mut CoreCounters) {
        let payloads = std::mem::take(&mut self.payloads);
        self.step(Event::Propose { payloads });
        let Some(proposed) = self.ready.proposed.take() else {
            unreachable!("Raft answers every Propose in the same step");
        };
        let error = match proposed.refusal {
            Some(Refusal::UncommittedLimit) => {
                ProposeError::Overloaded("too many uncommitted bytes in this shard")
            }
            Some(Refusal::Transferring { .. }) => {
                ProposeError::Overloaded("leadership of this shard is being handed over")
            }
            Some(Refusal::NotLeader { .. }) | None => self.not_leader(),
        };
        if proposed.accepted > 0 {
            self.drop_replaced(proposed.first);
        }
        let mut incoming = std::mem::take(&mut self.incoming);
        let mut places = (proposed.first.0..).map(LogIndex).take(proposed.accepted);
        let mut place = None;
        for one in incoming.drain(..) {
            if one.rider.is_none() {
                place = places.next().map(|index| Position { term: proposed.term, index });
            }
            let Some(position) = place else {
                counters.refused += 1;
                refuse(one, error.clone());
                continue;
            };
            if let Some(accepted) = one.accepted {
                let _ = accepted.send(Ok(position));
            }
            sometimes!(read_rode, one.rider.is_some());
            let answer = match one.rider {
                None => Answer::Proposal(one.answer),
                Some(payload) => Answer::Rider(payload, one.answer),
            };
            self.waiting.push_back(Waiting { position, answer });
        }
        counters.proposals += proposed.accepted as u64;
        self.incoming = incoming; // keeps its memory
    }

    /// Changes who belongs to the shard, if that is a safe step. The entry enters the log at once, before the
    /// proposals of this turn.
    pub(crate) fn reconfigure(&mut self, change: Reconfiguration, answer: ChangeAnswer) {
        self.step(Event::Reconfigure { change, only_if_ready: true });
        let shard = self.id;
        match self.ready.reconfigured.take() {
            Some(Ok(Reconfigured { term, index })) => {
                self.drop_replaced(index);
                let position = Position { term, index };
                self.waiting.push_back(Waiting { position, answer: Answer::Change(answer) });
            }
            Some(Err(ReconfigureRefusal::NotLeader { leader })) => {
                let _ = answer.send(Err(ReconfigureError::NotLeader { shard, leader }));
            }
            Some(Err(refusal)) => {
                let _ = answer.send(Err(ReconfigureError::Refused { shard, refusal }));
            }
            None => unreachable!("Raft answers every Reconfigure in the same step"),
        }
    }

    /// Whether this turn has brought proposals.
    pub(crate) fn has_incoming(&self) -> bool {
        !self.incoming.is_empty()
    }

    /// Refuses the proposals of this turn; with `but_relief`, all but those that give space back.
    pub(crate) fn refuse_incoming(
        &mut self,
        error: &ProposeError,
        but_relief: bool,
        counters: &mut CoreCounters,
    ) {
        self.held_bytes = 0;
        let (payloads, mut incoming) =
            (std::mem::take(&mut self.payloads), std::mem::take(&mut self.incoming));
        for rider in incoming.extract_if(.., |one| one.rider.is_some()) {
            refuse(rider, error.clone());
        }
        for (payload, incoming) in payloads.into_iter().zip(incoming) {
            if but_relief && self.machine.frees_space(&payload) {
                sometimes!(relief_admitted);
                self.held_bytes += payload.len() + ENTRY_COST_BYTES;
                self.payloads.push(payload);
                self.incoming.push(incoming);
            } else {
                counters.refused += 1;
                refuse(incoming, error.clone());
            }
        }
    }

    /// Proposals of an earlier leadership that a truncation removed: a copy may live on elsewhere.
    fn drop_replaced(&mut self, first: LogIndex) {
        while self.waiting.back().is_some_and(|last| last.position.index >= first) {
            if let Some(replaced) = self.waiting.pop_back() {
                sometimes!(proposal_cut);
                let error = ProposeError::OutcomeUnknown { shard: self.id };
                replaced.answer.send(Err(error));
            }
        }
    }

    /// End of the turn, second half: applies what is committed and answers who waited for it. Returns
    /// whether something is left for the next turn, because there was too much for one, or because it took more than
    /// `share` by the clock `now`.
    pub(crate) fn apply(
        &mut self,
        counters: &mut CoreCounters,
        now: impl Fn() -> Duration,
        share: Duration,
    ) -> bool {
        let commit = self.raft.commit();
        if self.restoring || self.halted.is_some() {
            return false;
        }
        assert!(self.applied <= commit, "applied {} > commit {commit}", self.applied);
        let last = commit.min(LogIndex(self.applied.0 + self.limits.entries_per_turn_max));
        let began = (self.applied.next() < last).then(&now);
        let mut count = 0_u64;
        while self.applied < last && !self.machine.is_snapshot_behind() {
            if count.is_multiple_of(PREFETCHED as u64) && share >= PREFETCH_SHARE_MIN {
                self.prefetch_entries(last);
            }
            if !self.apply_next() {
                break;
            }
            counters.applied += 1;
            count += 1;
            // Asking the clock after each entry would cost as much as most of them.
            let asks = count.is_power_of_two() || count.is_multiple_of(ENTRIES_PER_LOOK);
            if asks && began.is_some_and(|began| now().saturating_sub(began) > share) {
                sometimes!(apply_paused, self.applied < last);
                break;
            }
        }
        self.confirm_reads();
        self.answer_reads(counters);
        self.answer_fresh(counters);
        sometimes!(entries_left_over, self.applied < commit);
        // A snapshot that is behind reports its progress, which brings the next turn.
        self.applied < commit && !self.lacks_next() && !self.machine.is_snapshot_behind()
    }

    /// Tells the state machine what comes next, if that is more than one entry.
    fn prefetch_entries(&self, last: LogIndex) {
        if self.applied.next() < last {
            let indices = (self.applied.0 + 1..=last.0).take(PREFETCHED).map(LogIndex);
            let entries = indices.map_while(|index| self.raft.entry(index));
            let normal = entries.filter(|entry| entry.kind == EntryKind::Normal);
            self.machine.prefetch(&mut normal.map(|entry| &entry.payload));
            let last = last.min(LogIndex(self.applied.0 + PREFETCHED as u64));
            let next = self.waiting.iter().take_while(|waiting| waiting.position.index <= last);
            let mut riders = next.filter_map(|waiting| waiting.answer.rider()).peekable();
            if riders.peek().is_some() {
                self.machine.prefetch(&mut riders.take(PREFETCHED));
            }
        }
    }

    /// Whether the next committed entry is neither in memory nor read back yet.
    fn lacks_next(&self) -> bool {
        let next = self.applied.next();
        let cold = self.cold.back().is_some_and(|last| last.index >= next);
        next <= self.raft.commit() && !cold && self.raft.entry(next).is_none()
    }

    /// The first committed entry that has to be read back from the log, if no such read is under way.
    pub(crate) fn wants_cold(&self) -> Option<LogIndex> {
        (self.has_state() && !self.cold_reading && self.lacks_next()).then(|| self.applied.next())
    }

    /// Applies an entry that was read back, if it is the one that [`Replica::wants_cold`] names.
    pub(crate) fn apply_old(&mut self, entry: Entry, counters: &mut CoreCounters) {
        let next = self.applied.next();
        if entry.index == next && self.raft.log().term_at(next) == Some(entry.term) {
            self.cold.push_back(entry);
            counters.applied += u64::from(self.apply_next());
        }
    }

    /// A read for [`Replica::wants_cold`] begins.
    pub(crate) fn begin_cold_read(&mut self) {
        self.cold_reading = true;
    }

    /// Such a read is over; `entries` is what it found.
    pub(crate) fn end_cold_read(&mut self, entries: Vec<Entry>) {
        self.cold_reading = false;
        self.cold = VecDeque::from(entries).into();
    }

    /// The state is about to be replaced by a snapshot; `None` if it is already.
    pub(crate) fn begin_restore(&mut self) -> Option<Machine> {
        let again = std::mem::take(&mut self.refuses);
        (!std::mem::replace(&mut self.restoring, true) || again).then(|| self.machine.clone())
    }

    /// The state is that of a snapshot at `index`, which Raft knows as committed.
    pub(crate) fn end_restore(&mut self, index: LogIndex) {
        assert!(index >= self.applied, "restored {index}, applied {}", self.applied);
        self.restoring = false;
        self.refuses = false;
        self.applied = index;
        self.cold.free();
        while self.waiting.front().is_some_and(|first| first.position.index <= index) {
            let Some(Waiting { answer, .. }) = self.waiting.pop_front() else { break };
            // Committed or not: the snapshot does not tell.
            answer.send(Err(ProposeError::OutcomeUnknown { shard: self.id }));
        }
    }

    /// Applies the next entry; `false` if it is not in memory, or if the state machine is stopped by now.
    fn apply_next(&mut self) -> bool {
        let index = self.applied.next();
        let read_back;
        let entry = match self.raft.entry(index) {
            Some(entry) => entry,
            None => match self.take_cold(index) {
                Some(entry) => {
                    read_back = entry;
                    &read_back
                }
                None => return false,
            },
        };
        let (term, payload) = (entry.term, &entry.payload);
        let scratch = &mut *self.scratch.borrow_mut();
        if entry.kind == EntryKind::Normal {
            let apply = Apply { shard: self.id, index, term, payload: &entry.payload };
            let applied = match self.waiting.front() {
                Some(first) if first.position.index <= index => self.machine.apply(apply, scratch),
                _ => self.machine.apply_unanswered(apply, scratch),
            };
            if applied.is_err() {
                scratch.clear();
                return false;
            }
        }
        while self.waiting.front().is_some_and(|first| first.position.index <= index) {
            let Some(Waiting { position, answer }) = self.waiting.pop_front() else { break };
            if position != (Position { term, index }) {
                sometimes!(proposal_replaced);
                answer.send(Err(self.not_leader()));
                continue;
            }
            let reply = self.reply_to(payload, answer.rider(), scratch);
            answer.send(reply.map(|reply| Committed { term, index, reply }));
        }
        scratch.clear();
        self.applied = index;
        true
    }

    /// Takes the reply to the entry that was just applied out of `scratch`, or answers a read that came with that entry.
    #[inline]
    fn reply_to(
        &self,
        applied: &Bytes,
        read: Option<&Bytes>,
        scratch: &mut BytesMut,
    ) -> Result<Bytes, ProposeError> {
        let shard = self.id;
        let error = match read.map_or(Ok(()), |payload| self.machine.read(payload, scratch)) {
            Ok(()) => {
                match stack::dropped_by(self.machine.layers(), read.unwrap_or(applied), scratch) {
                    None => return Ok(take_reply(scratch)),
                    Some(layer) => ProposeError::rejected(shard, stack::why_dropped(layer)),
                }
            }
            Err(Unanswered::Panicked(why)) => ProposeError::rejected(shard, &why),
            Err(Unanswered::Stopped(_)) => ProposeError::OutcomeUnknown { shard },
        };
        scratch.clear();
        Err(error)
    }

    fn take_cold(&mut self, index: LogIndex) -> Option<Entry> {
        while let Some(entry) = self.cold.pop_front() {
            if entry.index == index {
                return Some(entry);
            }
        }
        None
    }

    /// Takes over what Raft said about ReadIndex rounds.
    fn confirm_reads(&mut self) {
        for (id, index) in self.ready.read_states.drain(..) {
            if let Some(batch) = self.reads.iter_mut().find(|batch| batch.id == id) {
                batch.ready_at = Some(index);
            }
            if let Some(freshness) = &mut self.freshness {
                freshness.answered(id, index);
            }
        }
        for id in self.ready.reads_failed.drain(..) {
            if let Some(freshness) = &mut self.freshness {
                freshness.failed(id);
            }
            let Some(at) = self.reads.iter().position(|batch| batch.id == id) else { continue };
            let Some(batch) = self.reads.remove(at) else { continue };
            if self.raft.holds_clients() {
                sometimes!(queries_held);
                self.reads_new.extend(batch.queries);
                continue;
            }
            sometimes!(queries_lost);
            self.reads_count -= batch.queries.len();
            let error = QueryError::NotLeader { shard: self.id, leader: self.raft.leader() };
            batch.queries.into_iter().for_each(|query| query.refuse(error.clone()));
        }
    }

    fn answer_reads(&mut self, counters: &mut CoreCounters) {
        let applied = self.applied;
        while self.reads.front().and_then(|b| b.ready_at).is_some_and(|index| index <= applied) {
            let Some(batch) = self.reads.pop_front() else { break };
            self.reads_count -= batch.queries.len();
            counters.queries += batch.queries.len() as u64;
            let mut queries = batch.queries.into_iter();
            for count in 0_usize.. {
                if count.is_multiple_of(PREFETCHED) && queries.len() > 1 {
                    let next = queries.as_slice().iter().take(PREFETCHED);
                    self.machine.prefetch(&mut next.filter_map(Query::payload));
                }
                let Some(query) = queries.next() else { break };
                match query {
                    Query::State(payload, answer) => drop(answer.send(self.ask(&payload))),
                    Query::Status(answer) if self.raft.role() == Role::Leader => {
                        let _ = answer.send(Ok(self.status()));
                    }
                    // It led when it was asked, and does not know any more how things are.
                    status @ Query::Status(_) => {
                        let leader = self.raft.leader();
                        status.refuse(QueryError::NotLeader { shard: self.id, leader });
                    }
                }
            }
        }
    }

    /// Asks the state machine.
    fn ask(&mut self, payload: &Bytes) -> Result<Bytes, QueryError> {
        let scratch = &mut *self.scratch.borrow_mut();
        let Err(error) = self.machine.query(payload, scratch) else {
            return Ok(take_reply(scratch));
        };
        scratch.clear();
        Err(match error {
            Unanswered::Panicked(why) => QueryError::rejected(self.id, &why),
            Unanswered::Stopped(stopped) => {
                QueryError::Stopped { shard: self.id, reason: stopped.to_string() }
            }
        })
    }

    /// Bounds how long proposals of a lost leadership wait for their outcome. Whoever leads again
    /// commits what is in its log; what another leader has cut from it meanwhile would wait for ever.
    pub(crate) fn give_up_on_lost(&mut self, now: Duration, patience: Duration) {
        if self.waiting.is_empty() || self.raft.role() == Role::Leader {
            self.give_up_at = None;
            while let Some(Waiting { position, .. }) = self.waiting.back()
                && self.raft.log().term_at(position.index) != Some(position.term)
            {
                self.drop_replaced(position.index);
            }
            return;
        }
        let give_up_at = *self.give_up_at.get_or_insert(now + patience);
        if now >= give_up_at {
            sometimes!(proposals_given_up);
            self.give_up_at = None;
            let error = ProposeError::OutcomeUnknown { shard: self.id };
            for Waiting { answer, .. } in self.waiting.drain(..) {
                answer.send(Err(error.clone()));
            }
        }
    }

    /// The state as it is now, for a snapshot.
    ///
    /// # Errors
    /// What the state machine says.
    pub(crate) fn snapshot(&self) -> Result<Result<MachineStream, SnapshotError>, Stopped> {
        self.machine.snapshot()
    }

    /// The term in which the hook of the state machine may be called: that in which this replica leads, if all of
    /// earlier terms is applied.
    pub(crate) fn hook_term(&self) -> Option<Term> {
        let settled = self.raft.term_start().is_some_and(|start| start <= self.applied);
        settled.then(|| self.raft.term())
    }

    /// Whether nothing that is under way keeps the hook from being called now.
    pub(crate) fn may_call_hook(&self) -> bool {
        self.halted.is_none() && !self.restoring && !self.raft.holds_clients()
    }

    /// Until when the state as it is now answers linearizable reads: nobody else can lead before that, and all that is
    /// committed is applied. `None` if it does not.
    pub(crate) fn answers_until(&self) -> Option<Duration> {
        let is_settled = self.raft.term_start().is_some_and(|start| start <= self.applied);
        if !is_settled || self.applied < self.raft.commit() || !self.has_state() {
            return None;
        }
        if self.raft.is_only_voter() { Some(Duration::MAX) } else { self.raft.lease_until() }
    }

    /// The state machine.
    pub(crate) fn machine(&self) -> &Machine {
        &self.machine
    }

    /// The largest payload that is proposed.
    pub(crate) fn payload_bytes_max(&self) -> usize {
        self.limits.payload_bytes_max
    }

    /// What the state machine has applied.
    pub(crate) fn applied(&self) -> LogIndex {
        self.applied
    }

    /// How many queries wait.
    pub(crate) fn queries(&self) -> usize {
        self.reads_count
    }

    /// How many proposals wait to be applied.
    pub(crate) fn proposals(&self) -> usize {
        self.waiting.len()
    }

    /// Whether anybody waits for an answer.
    pub(crate) fn is_busy(&self) -> bool {
        let unanswered = self.reads_count > 0 || !self.incoming.is_empty();
        unanswered || !self.waiting.is_empty()
    }

    /// Has the commit index stored along with entries, now and then: a restart then applies as much in one
    /// pass over the log, before it hears of a leader.
    pub(crate) fn hint_commit(&mut self) {
        if self.ready.entries.is_empty() {
            return;
        }
        self.unhinted += self.ready.entries.iter().map(Entry::cost).sum::<usize>();
        if self.ready.hard_state.is_none() && self.unhinted >= COMMIT_HINT_BYTES {
            self.ready.hard_state = Some(self.raft.hard_state());
        }
        if self.ready.hard_state.is_some() {
            self.unhinted = 0;
        }
    }

    /// Whether a follower, or this replica itself, can't go on without a new snapshot of its state.
    pub(crate) fn is_snapshot_awaited(&self) -> bool {
        self.raft.is_offer_awaited() || self.raft.awaits_snapshot()
    }

    /// It gets no more ticks: gives back what its buffers hold for the next turn.
    pub(crate) fn rest(&mut self) {
        self.raft.rest();
        self.ready.committed = None; // of no use to the loop, which asks Raft itself
        if self.ready.is_empty() {
            self.ready.free();
        }
        self.payloads.shrink_to_fit();
        self.incoming.shrink_to_fit();
        self.waiting.shrink_to_fit();
        self.reads_new.shrink_to_fit();
        self.reads.shrink_to_fit();
        if let Some(freshness) = &mut self.freshness {
            freshness.shrink();
        }
    }

    fn not_leader(&self) -> ProposeError {
        ProposeError::NotLeader { shard: self.id, leader: self.raft.leader() }
    }

    /// For operators.
    pub(crate) fn status(&self) -> ShardStatus {
        // One that has halted leads nothing, whatever its Raft core was when it did.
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
            halted: halted.map(str::to_owned),
        }
    }

    /// Term and leader as of now.
    pub(crate) fn leadership(&self) -> (Term, Option<NodeId>) {
        (self.raft.term(), self.raft.leader())
    }
}

fn refuse(incoming: Incoming, error: ProposeError) {
    if let Some(accepted) = incoming.accepted {
        let _ = accepted.send(Err(error.clone()));
    }
    let _ = incoming.answer.send(Err(error));
}

mod admission;
mod bounded;
mod bounded_reads;
mod halt;
pub(crate) mod hook;
mod lag;
#[cfg(test)]
mod tests;
pub(crate) mod transfers;
