//! The queries of a replica.
//!
//! Linearizable reads collect until the end of the turn and share one ReadIndex round. They are
//! answered once the commit index from the start of that round is applied. Bounded-staleness reads
//! work on any replica.
//!
//! A machine in memory answers on the core, so its queries get a share of each turn, as its entries
//! do. The others stay *due* until its next visit.

use std::collections::VecDeque;
use std::time::Duration;

use bytes::Bytes;
use coracle_base::{LogIndex, NodeId, ShardId};
use coracle_raft::{Event, Role};
use coracle_shard::feed::is_reserved;
use coracle_shard::host::{Unanswered, take_reply};
use coracle_shard::limits::PREFETCHED;
use coracle_shard::machine::versions::Marker;
use coracle_shard::services::mail::is_mail;
use coracle_wal::sometimes;

use super::bounded_reads::BoundedReads;
use super::{Replica, StatusAnswer};
use crate::call::answer::Answer;
use crate::error::QueryError;
use crate::intake::command::Position;
use crate::limits::{
    ARRIVING_QUERIES_TIME, BOUNDED_READ_TIMEOUTS, QUESTIONS_PER_TIMEOUT, QUICK_APPLY_MAX,
};

/// The receiver of a query's outcome.
pub(crate) struct QueryAnswer {
    pub(crate) to: Answer<Result<Bytes, QueryError>>,
    pub(crate) arrived: Duration,
}

impl QueryAnswer {
    pub(crate) fn send(self, outcome: Result<Bytes, QueryError>) {
        drop(self.to.send(outcome));
    }

    pub(super) fn is_wanted(&self) -> bool {
        self.to.is_wanted()
    }
}

/// A read that waits for leadership to be confirmed.
pub(super) enum Query {
    /// A query of the state machine.
    State(Bytes, QueryAnswer),
    /// A request for the shard's status.
    Status(StatusAnswer),
}

impl Query {
    /// Returns the payload of a state machine query.
    fn payload(&self) -> Option<&Bytes> {
        match self {
            Self::State(payload, _) => Some(payload),
            Self::Status(_) => None,
        }
    }

    pub(super) fn refuse(self, error: QueryError) {
        match self {
            Self::State(_, answer) => answer.send(Err(error)),
            Self::Status(answer) => drop(answer.send(Err(error))),
        }
    }
}

/// Queries that share one ReadIndex round.
struct ReadBatch {
    id: u64,
    /// Set when the round has confirmed leadership: answer once this index is applied.
    ready_at: Option<LogIndex>,
    queries: Vec<Query>,
    needs: Needs,
}

/// The [markers](super::marks) that the reads of a batch want to see.
#[derive(Clone, Copy, Default)]
struct Needs {
    name: bool,
    /// If this is set, no read of the batch is repeated again.
    expiry: bool,
    /// Whether the limit on uncommitted bytes has kept the markers out of the log in this turn.
    lacks_room: bool,
    /// The end of the log after the markers were appended.
    until: Option<Position>,
}

/// The reads that wait for leadership to be confirmed.
#[derive(Default)]
pub(super) struct Reads {
    /// The reads that no round covers yet.
    new: Vec<Query>,
    needs: Needs,
    batches: VecDeque<ReadBatch>,
    /// The queries of a machine in memory that may be answered from the applied state, or a later one.
    due: VecDeque<(Bytes, QueryAnswer)>,
}

impl Reads {
    pub(super) fn is_empty(&self) -> bool {
        self.new.is_empty() && self.batches.is_empty() && self.due.is_empty()
    }

    /// Queues a read again, because its answer has data whose deadline has passed.
    pub(super) fn repeat(&mut self, query: Query) {
        self.new.push(query);
        self.needs.expiry = true;
    }

    /// Removes the reads that a round covers.
    pub(super) fn take_submitted(&mut self) -> impl Iterator<Item = Query> {
        self.batches.drain(..).flat_map(|batch| batch.queries)
    }

    /// Returns all reads, oldest first.
    pub(super) fn into_queries(self) -> impl Iterator<Item = Query> {
        let due = self.due.into_iter().map(|(payload, answer)| Query::State(payload, answer));
        due.chain(self.batches.into_iter().flat_map(|batch| batch.queries)).chain(self.new)
    }
}

impl Replica {
    /// Queues a linearizable query, which is submitted at the end of the turn.
    pub(crate) fn query(&mut self, payload: Bytes, answer: QueryAnswer) {
        self.ask_leader(Query::State(payload, answer));
    }

    /// Queues a status request, which is answered like a linearizable query.
    pub(crate) fn confirm_status(&mut self, answer: StatusAnswer) {
        self.ask_leader(Query::Status(answer));
    }

    fn ask_leader(&mut self, query: Query) {
        if self.raft.role() != Role::Leader && !self.raft.holds_clients() {
            return query.refuse(self.redirect());
        }
        if let Some(error) = self.too_many_reads() {
            return query.refuse(error);
        }
        self.reads_count += 1;
        // A backup asks for the status first. It must have the name that its events will be read under.
        let concerns_feed = query
            .payload()
            .map_or_else(|| self.feed_state().0, |it| is_reserved(it) && !is_mail(it));
        let needs_name = concerns_feed && self.lacks_name();
        let reads = self.reads.get_or_insert_default();
        reads.needs.name |= needs_name;
        reads.new.push(query);
    }

    #[inline]
    pub(crate) fn reads_want_marker(&self) -> bool {
        self.reads.as_ref().is_some_and(|it| it.needs.name || it.needs.expiry)
    }

    /// A leader appends no markers during a transfer, and one would overtake the trial of a switch.
    #[inline]
    fn holds_markers(&self) -> bool {
        self.raft.holds_clients() || self.is_switching() && self.raft.role() == Role::Leader
    }

    /// Appends the markers that the new reads want, and makes the reads wait for them.
    pub(crate) fn mark_for_reads(&mut self) {
        let Some(mut reads) = self.reads.take() else { return };
        let is_leader = self.raft.role() == Role::Leader;
        reads.needs.lacks_room = is_leader && self.spare_bytes().is_none();
        if is_leader && !reads.needs.lacks_room && !self.holds_markers() {
            if reads.needs.name && self.has_time() {
                self.append_name();
            }
            if reads.needs.expiry && self.has_time() {
                let _ = self.append_marker(Marker::Expire(self.unix_ms()));
            }
            reads.needs.until =
                Some(Position { term: self.raft.term(), index: self.raft.last_index() });
        }
        self.reads = Some(reads);
    }

    pub(super) fn too_many_reads(&self) -> Option<QueryError> {
        let full = self.reads_count >= self.limits.queries_per_shard_max;
        sometimes!(queries_full, full);
        self.count_refusals(full.into());
        full.then_some(QueryError::Overloaded("too many queries are waiting on this shard"))
    }

    /// Answers a query from the applied state. Returns true if the query has to wait for a visit.
    pub(crate) fn query_stale(&mut self, payload: Bytes, answer: QueryAnswer) -> bool {
        if self.restoring || self.raft.is_damaged() || self.is_refilling() {
            answer.send(Err(self.redirect()));
            return false;
        }
        self.answer_now(payload, answer)
    }

    /// Starts a ReadIndex round for the new reads.
    pub(super) fn submit_reads(&mut self, now: Duration) {
        let (holds, wants_marker) = (self.holds_markers(), self.reads_want_marker());
        if let Some(reads) = &mut self.reads
            && !std::mem::take(&mut reads.needs.lacks_room)
            && !reads.new.is_empty()
            && (!holds || self.raft.role() == Role::Leader && !wants_marker)
        {
            self.read_id_last += 1;
            let id = self.read_id_last;
            let queries = std::mem::take(&mut reads.new);
            let needs = std::mem::take(&mut reads.needs);
            reads.batches.push_back(ReadBatch { id, ready_at: None, queries, needs });
            self.step(match self.raft.config().lease {
                Some(_) => Event::LeaseRead { id, now },
                None => Event::ReadIndex { id },
            });
        }
    }

    /// Processes Raft's results for ReadIndex rounds.
    #[inline]
    pub(super) fn confirm_reads(&mut self) {
        if !(self.ready.read_states.is_empty() && self.ready.reads_failed.is_empty()) {
            self.take_read_results();
        }
    }

    fn take_read_results(&mut self) {
        for (id, index) in self.ready.read_states.drain(..) {
            if let Some(reads) = &mut self.reads
                && let Some(batch) = reads.batches.iter_mut().find(|batch| batch.id == id)
            {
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
            let Some(reads) = &mut self.reads else { continue };
            let Some(at) = reads.batches.iter().position(|batch| batch.id == id) else { continue };
            let Some(batch) = reads.batches.remove(at) else { continue };
            if self.raft.holds_clients() {
                sometimes!(queries_held);
                reads.new.extend(batch.queries);
                reads.needs.name |= batch.needs.name;
                continue;
            }
            sometimes!(queries_lost);
            self.reads_count -= batch.queries.len();
            let error = QueryError::NotLeader { shard: self.id, leader: self.raft.leader() };
            batch.queries.into_iter().for_each(|query| query.refuse(error.clone()));
        }
    }

    pub(super) fn answer_reads(&mut self) {
        let applied = self.applied;
        let led_term = (self.raft.role() == Role::Leader).then(|| self.raft.term());
        let may_be_lost = |marker: Position| Some(marker.term) != led_term;
        let is_ready = |batch: &ReadBatch| {
            batch.ready_at.is_some_and(|index| index <= applied)
                && batch.needs.until.is_none_or(|it| it.index <= applied || may_be_lost(it))
        };
        while let Some(reads) = &mut self.reads
            && reads.batches.front().is_some_and(is_ready)
            && let Some(batch) = reads.batches.pop_front()
        {
            self.reads_count -= batch.queries.len();
            if batch.needs.until.is_some_and(may_be_lost) {
                batch.queries.into_iter().for_each(|query| query.refuse(self.redirect()));
                continue;
            }
            let may_repeat = !batch.needs.expiry;
            for query in batch.queries {
                match query {
                    Query::State(payload, answer) => self.push_due(payload, answer, may_repeat),
                    Query::Status(answer)
                        if self.raft.role() == Role::Leader && self.has_state() =>
                    {
                        let _ = answer.send(Ok(self.status()));
                    }
                    // Leadership was lost since the request, so the status may be outdated.
                    status @ Query::Status(_) => status.refuse(self.redirect()),
                }
            }
        }
    }

    /// Answers a query that has just arrived, while the turn has time for that. Returns true if the
    /// query has to wait for a visit.
    fn answer_now(&mut self, payload: Bytes, answer: QueryAnswer) -> bool {
        let spent = self.scratch.arrivals_time.get();
        let must_wait = self.has_due_queries() || self.is_digesting || self.has_overrun();
        if self.durable.is_none() && spent < ARRIVING_QUERIES_TIME && !must_wait {
            let (began, arrived) = (self.now(), answer.arrived);
            self.answer(&payload, answer);
            let now = self.now();
            self.count_query(arrived, now);
            self.scratch.arrivals_time.set(spent + now.saturating_sub(began));
            self.charge(began, now, ARRIVING_QUERIES_TIME);
            return false;
        } else if let Some(error) = self.too_many_reads() {
            answer.send(Err(error));
            return false;
        }
        self.push_due(payload, answer, false);
        true
    }

    /// Queues a query for the state machine. A durable machine gets it with its next job, after which it
    /// `may_repeat`.
    fn push_due(&mut self, payload: Bytes, answer: QueryAnswer, may_repeat: bool) {
        self.reads_count += 1;
        match &mut self.durable {
            Some(durable) => durable.push_query(payload, answer, may_repeat),
            None => self.reads.get_or_insert_default().due.push_back((payload, answer)),
        }
    }

    fn has_due_queries(&self) -> bool {
        self.reads.as_ref().is_some_and(|reads| !reads.due.is_empty())
    }

    /// Answers due queries for about `share`, by the clock `now`. Returns true if some are left.
    pub(super) fn answer_due(&mut self, now: &dyn Fn() -> Duration, share: Duration) -> bool {
        let Some(mut reads) = self.reads.take_if(|it| !it.due.is_empty()) else { return false };
        // Queries vary much more than commands do, so the clock is read after each.
        let (due, end, mut has_time) = (&mut reads.due, now() + share.max(QUICK_APPLY_MAX), true);
        for count in 0_usize.. {
            if count.is_multiple_of(PREFETCHED) && due.len() > 1 {
                self.machine.prefetch(&mut due.iter().take(PREFETCHED).map(|it| &it.0));
            }
            let has_turn = |(_, answer): &(_, QueryAnswer)| has_time || !answer.is_wanted();
            let next = due.front().is_some_and(has_turn).then(|| due.pop_front()).flatten();
            let Some((payload, answer)) = next else { break };
            self.reads_count -= 1;
            if answer.is_wanted() {
                let arrived = answer.arrived;
                self.answer(&payload, answer);
                let now = now();
                self.count_query(arrived, now);
                has_time = due.is_empty() || now <= end;
            }
        }
        self.reads = Some(reads);
        self.has_due_queries()
    }

    /// Redirects the due queries of a machine in memory, because a restore can take long.
    pub(super) fn redirect_due_queries(&mut self) {
        let due = self.reads.as_mut().map(|it| std::mem::take(&mut it.due)).unwrap_or_default();
        self.reads_count -= due.len();
        due.into_iter().for_each(|(_, answer)| answer.send(Err(self.redirect())));
    }

    /// Counts a query that was answered at `now`.
    #[inline]
    pub(super) fn count_query(&self, arrived: Duration, now: Duration) {
        self.machine.load().add(1, Duration::ZERO, now);
        self.scratch.calls.get().inspect(|calls| calls.count_queries(self.id, 1, arrived, now));
    }

    #[inline]
    pub(super) fn count_refusals(&self, count: u64) {
        self.scratch.calls.get().filter(|_| count > 0).inspect(|it| it.count_refusals(count));
    }

    /// Runs a query on a machine in memory.
    fn answer(&self, payload: &Bytes, answer: QueryAnswer) {
        if self.machine.holds_queries() {
            return self.hold_query(payload.clone(), answer);
        }
        let scratch = &mut *self.scratch.replies.borrow_mut();
        let result = self.machine.query(payload, scratch).map(|()| take_reply(scratch));
        scratch.clear();
        answer.send(result.map_err(|error| query_error(self.id, error)));
    }

    /// Lets a query wait for the snapshot in progress.
    #[cold]
    fn hold_query(&self, payload: Bytes, answer: QueryAnswer) {
        if self.machine.held_count() >= self.limits.queries_per_shard_max {
            let error = QueryError::Overloaded("too many queries are waiting on this shard");
            self.count_refusals(1);
            return answer.send(Err(error));
        }
        let shard = self.id;
        self.machine.hold(move |machine, scratch| {
            let result = machine.query(&payload, scratch).map(|()| take_reply(scratch));
            answer.send(result.map_err(|error| query_error(shard, error)));
        });
    }

    /// Returns the time until which the current state may serve linearizable reads, or `None` if it
    /// may not. This requires that all committed entries are applied, and that no other leader can
    /// exist before that time.
    pub(crate) fn answers_until(&self) -> Option<Duration> {
        if self.durable.is_some() {
            return None; // its queries may block
        }
        let is_settled = self.raft.term_start().is_some_and(|start| start <= self.applied);
        if !is_settled || self.applied < self.raft.commit() || !self.has_state() {
            return None;
        }
        if self.raft.is_only_voter() { Some(Duration::MAX) } else { self.raft.lease_until() }
    }

    /// Returns the error that redirects a query to the leader.
    pub(super) fn redirect(&self) -> QueryError {
        QueryError::NotLeader { shard: self.id, leader: self.raft.leader() }
    }
}

pub(super) fn query_error(shard: ShardId, error: Unanswered) -> QueryError {
    match error {
        Unanswered::Panicked(why) => QueryError::rejected(shard, &why),
        Unanswered::Stopped(stopped) => QueryError::Stopped { shard, reason: stopped.to_string() },
    }
}

/// Bounded-staleness reads, which any replica serves once its state is proven fresh enough.
/// `bounded_reads.rs` tracks the proofs.
///
/// A leader gets its proof from a read round or from its lease. A damaged replica refuses these
/// reads immediately, and one that is restoring a snapshot makes them wait. A waiting read wakes a
/// quiescent shard, and keeps it active until the read is answered.
impl Replica {
    /// Handles a query that arrived at or before `now`. It is answered from a state that includes
    /// everything committed up to `staleness` before `now`. Returns true if the query has to wait.
    pub(crate) fn query_bounded(
        &mut self,
        payload: Bytes,
        staleness: Duration,
        now: Duration,
        answer: QueryAnswer,
    ) -> bool {
        if self.raft.is_damaged() {
            answer.send(Err(self.too_stale()));
            return false;
        }
        let fresh = |freshness: &BoundedReads<_>| freshness.is_fresh(now, staleness);
        if !self.restoring && self.freshness.as_deref().is_some_and(fresh) {
            return self.answer_now(payload, answer);
        }
        if let Some(error) = self.too_many_reads() {
            answer.send(Err(error));
            return false;
        }
        self.reads_count += 1;
        let timeout = self.raft.config().election_timeout * BOUNDED_READ_TIMEOUTS;
        let deadline = now.saturating_add(timeout);
        let freshness = self.freshness.get_or_insert_default();
        if self.restoring {
            // Drop the freshness proof, or a later read could be answered while this one still
            // waits.
            freshness.forget_proof();
        }
        freshness.wait(now, staleness, deadline, (payload, answer));
        true
    }

    /// Requests a read index if a waiting read needs one. Called at the end of the turn.
    pub(crate) fn ask_for_proof(&mut self, now: Duration) {
        self.confirm_reads(); // a reply may have arrived just before the timeout
        let retry_timeout = match self.raft.role() {
            Role::Leader => Duration::MAX, // a local request cannot be lost
            _ => self.raft.config().election_timeout / QUESTIONS_PER_TIMEOUT,
        };
        let id = self.read_id_last + 1;
        if self.freshness.as_mut().is_some_and(|freshness| freshness.asks(id, now, retry_timeout)) {
            self.read_id_last = id;
            self.step(Event::AskReadIndex { id, now });
        }
    }

    /// Answers the reads whose index is now applied.
    pub(crate) fn answer_fresh(&mut self) {
        while let Some(freshness) = &mut self.freshness
            && let Some(reads) = freshness.hold(self.applied)
        {
            for (payload, answer) in reads {
                sometimes!(bounded_read_on_follower, self.raft.role() == Role::Follower);
                self.reads_count -= 1;
                self.push_due(payload, answer, false);
            }
        }
    }

    /// Refuses the reads whose deadline has passed. Called on each tick.
    pub(crate) fn refuse_late_reads(&mut self, now: Duration) {
        let Some(freshness) = &mut self.freshness else { return };
        for (_, answer) in freshness.expire(now) {
            sometimes!(bounded_read_given_up);
            self.reads_count -= 1;
            answer.send(Err(self.too_stale()));
        }
    }

    fn too_stale(&self) -> QueryError {
        let own = self.raft.config().id;
        let elsewhere = |leader: &NodeId| *leader != own;
        QueryError::TooStale { shard: self.id, leader: self.raft.leader().filter(elsewhere) }
    }
}
