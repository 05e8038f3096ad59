//! One replica on its core: the Raft core, the state machine, and the clients that wait for either.
//!
//! A proposal waits in `incoming` until the end of the turn ([`proposals`]), and then in `waiting` ([`waiting`]) until its
//! entry is applied ([`apply`]).
//!
//! Reads gather in `reads_new` until the end of the turn, share one ReadIndex round, and are answered
//! when what was committed at its start has been applied. Reads with a bound on staleness go another way, which leads to
//! any replica: `replica/bounded.rs`.
//!
//! While a snapshot of the leader takes the place of the state, nothing is applied or answered.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::rc::Rc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use futures_channel::oneshot;

use crate::answer;
use crate::client::command::{Committed, Position};
use crate::client::status::{CoreCounters, ShardStatus};
use crate::limits::{COMMIT_HINT_BYTES, Limits, PREFETCHED};
use crate::on_demand::OnDemand;
use crate::raft::membership::Reconfiguration;
use crate::raft::{
    AppendOutcome, EntryRun, Envelope, Event, Message, Raft, Ready, ReconfigureRefusal,
    Reconfigured, Role, Runs, cost_of,
};
use crate::replica::bounded_reads::BoundedReads;
use crate::replica::hook::HookState;
use crate::replica::lag::Lag;
use crate::replica::proposals::Incoming;
use crate::replica::transfers::Transfers;
use crate::replica::waiting::{Answer, Waiting};
use crate::state_machine::machine::{Machine, MachineStream, Stopped, Unanswered, take_reply};
use crate::transport::liveness::Sleepers;
use crate::{
    LogIndex, NodeId, ProposeError, QueryError, ReconfigureError, ShardId, SnapshotError,
    SnapshotRequestError, Term,
};

pub(crate) type ProposeAnswer = answer::Answer<Result<Committed, ProposeError>>;
pub(crate) type AcceptedAnswer = Option<oneshot::Sender<Result<Position, ProposeError>>>;
pub(crate) type ChangeAnswer = oneshot::Sender<Result<Position, ReconfigureError>>;
pub(crate) type QueryAnswer = answer::Answer<Result<Bytes, QueryError>>;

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

/// Buffers that the shards of a core use in turn.
#[derive(Default)]
pub(crate) struct Buffers {
    /// State machines write their replies here.
    replies: RefCell<BytesMut>,
    /// Small proposals are merged into runs here.
    proposals: RefCell<BytesMut>,
    /// Memory for Raft's outputs that no replica is using, the most recently used last.
    outputs: RefCell<Vec<visits::Outputs>>,
}

pub(crate) type Scratch = Rc<Buffers>;

/// Queries that share one ReadIndex round.
struct ReadBatch {
    id: u64,
    /// Set when the round has confirmed leadership: answer once this index is applied.
    ready_at: Option<LogIndex>,
    queries: Vec<Query>,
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
    cold: OnDemand<VecDeque<EntryRun>>,
    /// Such a read is under way.
    cold_reading: bool,
    /// The state is being replaced by a snapshot.
    restoring: bool,
    /// The state machine has refused that snapshot. It is given one again later.
    refuses: bool,
    /// The cost of the proposals in `incoming`, not counting those that the memory limit has deferred.
    incoming_bytes: usize,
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
            incoming_bytes: 0,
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
        self.raft.handle(event, &mut self.ready);
    }

    /// Hands Raft a message of a peer.
    pub(crate) fn message(&mut self, from: NodeId, message: Message) {
        self.receive(from, message.into());
    }

    /// Like [`Replica::message`], with the entries of an append as runs.
    #[inline]
    pub(crate) fn receive(&mut self, from: NodeId, envelope: Envelope) {
        self.raft.receive(from, envelope, &mut self.ready);
        // Several appends in one turn need one acknowledgement.
        if let [.., older, newer] = &self.ready.after_durable[..]
            && supersedes(newer, older)
        {
            let older = self.ready.after_durable.len() - 2;
            self.ready.after_durable.swap_remove(older);
        }
    }

    /// Forgets what the steps of this turn want done.
    pub(crate) fn discard_ready(&mut self) {
        self.raft.discard(&mut self.ready);
    }

    /// End of the turn, first half: what clients asked for goes to Raft, unless it is held. `now` was read after
    /// all of it had come in.
    pub(crate) fn submit(&mut self, now: Duration, counters: &mut CoreCounters) {
        if !self.incoming.is_empty() && !self.raft.holds_clients() {
            self.incoming_bytes = 0;
            self.submit_proposals(counters);
        }
        self.submit_reads(now);
    }

    /// Like [`Replica::submit`], but keeps the proposals for a later turn.
    pub(crate) fn submit_reads(&mut self, now: Duration) {
        let holds = self.raft.holds_clients();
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
        self.drop_restored(index);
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
        let scratch = &mut *self.scratch.replies.borrow_mut();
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

    /// Hands out the entries to store. Now and then the commit index is stored with them, so that a restart can apply
    /// that much in one pass over the log, before it hears from a leader.
    pub(crate) fn take_unstored(&mut self) -> Runs {
        let runs = self.raft.take_unstored();
        if runs.is_empty() {
            return runs;
        }
        self.unhinted += cost_of(&runs);
        if self.ready.hard_state.is_none() && self.unhinted >= COMMIT_HINT_BYTES {
            self.ready.hard_state = Some(self.raft.hard_state());
        }
        if self.ready.hard_state.is_some() {
            self.unhinted = 0;
        }
        runs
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

/// Returns true if `newer` acknowledges everything that `older` does, to the same leader.
fn supersedes(newer: &(NodeId, Message), older: &(NodeId, Message)) -> bool {
    let accepted = |(to, message): &(NodeId, Message)| match message {
        Message::AppendReply(reply) => match reply.outcome {
            AppendOutcome::Accepted { matched } => {
                Some(((*to, reply.term, reply.standing), matched))
            }
            AppendOutcome::Rejected { .. } => None,
        },
        _ => None,
    };
    accepted(newer).zip(accepted(older)).is_some_and(|(new, old)| new.0 == old.0 && new.1 >= old.1)
}

mod admission;
mod apply;
mod bounded;
mod bounded_reads;
mod halt;
pub(crate) mod hook;
mod lag;
mod proposals;
#[cfg(test)]
mod tests;
pub(crate) mod transfers;
mod visits;
pub(crate) mod waiting;
