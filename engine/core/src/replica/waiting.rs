//! Requests that are in a replica's log and wait for their outcome.
//!
//! When leadership is lost, the next leader may still commit their entries, so they keep waiting
//! for a bounded time. If an entry is applied, its request gets the result. If another entry is
//! applied in its place, the request is known to be lost and may be sent again. If neither happens,
//! or this replica leads again without the entry, the request fails with an unknown outcome.

use std::num::NonZeroU64;
use std::ops::Range;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use coracle_base::collections::payloads::{self, LENGTH_BYTES};
use coracle_base::{LogIndex, Payloads, Term};
use coracle_raft::Role;
use coracle_shard::ApplyRun;
use coracle_shard::host::{Unanswered, take_reply};
use coracle_shard::machine::layers::stack;
use coracle_shard::machine::replies::RunReplies;
use coracle_wal::sometimes;
use futures_channel::oneshot;

use super::{ChangeAnswer, ProposeAnswer, Replica};
use crate::call::batch::{BatchError, CommittedBatch, Replies};
use crate::call::round::Responder;
use crate::error::{AdminError, ProposeError};
use crate::intake::command::{Committed, Position};
use crate::limits::BATCH_REPLY_BYTES_MAX;

/// Maximum entries in one call of [`Replica::apply_round`], all of which may be checked in advance.
const RUN_ENTRIES_MAX: u64 = 128;

pub(crate) type BatchAnswer = oneshot::Sender<Result<CommittedBatch, BatchError>>;

pub(super) struct Waiting {
    /// The last entry of the request.
    pub(super) position: Position,
    pub(super) answer: Answer,
}

pub(super) enum Answer {
    Proposal(ProposeAnswer),
    Batch(Box<PendingBatch>),
    Round(Box<PendingRound>),
    Change(ChangeAnswer),
    /// A read that is answered after the entry at its position is applied, and before the next
    /// entry.
    Read(Bytes, ProposeAnswer),
}

/// The progress of a batch.
pub(super) struct PendingBatch {
    first: LogIndex,
    /// Commands that are known to be applied.
    applied: usize,
    wanted: Replies,
    /// Whether the state machine has layers, whose replies show whether they dropped a command.
    has_layers: bool,
    dropped: Option<(usize, &'static str)>,
    replies: BytesMut,
    reply_count: u32,
    /// Why the last commands were taken out of the log, if they were.
    withdrawn: Option<ProposeError>,
    answer: BatchAnswer,
}

impl PendingBatch {
    pub(super) fn new(
        first: LogIndex,
        wanted: Replies,
        has_layers: bool,
        answer: BatchAnswer,
    ) -> Box<Self> {
        let (replies, dropped) = (BytesMut::new(), None);
        Box::new(Self {
            first,
            applied: 0,
            wanted,
            has_layers,
            dropped,
            replies,
            reply_count: 0,
            withdrawn: None,
            answer,
        })
    }

    /// Returns the first entry whose reply is needed, which is beyond `last` if there is none.
    fn first_reply(&self, last: LogIndex) -> LogIndex {
        match self.wanted {
            Replies::None if !self.has_layers => last.next(),
            Replies::None | Replies::All => self.first,
            Replies::Last => last,
        }
    }

    /// Keeps the reply to the command that was just applied, if it is wanted and fits.
    fn keep(&mut self, reply: &[u8]) {
        let is_next = match self.wanted {
            Replies::None => false,
            Replies::All => self.reply_count as usize + 1 == self.applied,
            Replies::Last => true,
        };
        if is_next && self.replies.len() + LENGTH_BYTES + reply.len() <= BATCH_REPLY_BYTES_MAX {
            payloads::pack(reply, &mut self.replies);
            self.reply_count += 1;
        }
    }

    /// Sends the outcome. `cause` applies to the commands that are not known to be applied.
    fn finish(self, term: Term, cause: Option<ProposeError>) {
        let replies = payloads::from_valid(self.reply_count, self.replies.freeze());
        let applied = CommittedBatch::new(term, self.first, self.applied, replies);
        let _ = self.answer.send(match (cause.or(self.withdrawn), self.dropped) {
            (None, None) => Ok(applied),
            (_, Some((position, reason))) => {
                Err(BatchError::Rejected { position, reason: reason.to_owned() })
            }
            (Some(cause), None) if applied.count == 0 => Err(BatchError::Failed(cause)),
            (Some(cause), None) => {
                sometimes!(batch_interrupted);
                Err(BatchError::Interrupted { applied, cause })
            }
        });
    }
}

/// A round that is in the log.
pub(super) struct PendingRound {
    first: Position,
    count: usize,
    /// The number of calls whose results the responder has.
    reported: usize,
    /// The replies to the next calls.
    replies: RunReplies,
    /// Why the last calls were taken out of the log, if they were.
    withdrawn: Option<Box<ProposeError>>,
    responder: Responder<ProposeError>,
}

impl PendingRound {
    pub(super) fn new(first: Position, count: usize, responder: Responder<ProposeError>) -> Self {
        let replies = RunReplies::default();
        Self { first, count, reported: 0, replies, withdrawn: None, responder }
    }

    /// Takes the reply to the next call.
    #[inline]
    fn keep(&mut self, reply: &mut BytesMut) {
        if !self.replies.has_room_for(reply) {
            self.flush();
        }
        if !self.replies.has_room_for(reply) {
            return self.report(take_reply(reply).into());
        }
        self.replies.push(None, reply);
        reply.clear();
    }

    /// Fails the next call.
    fn reject(&mut self, error: ProposeError) {
        self.flush();
        self.responder.fail(self.reported, 1, error);
        self.reported += 1;
    }

    /// Delivers the results. `cause` is the error of the calls that have none.
    fn finish(mut self, cause: Option<ProposeError>) {
        self.flush();
        if let Some(cause) = cause.or(self.withdrawn.map(|error| *error)) {
            self.responder.fail(self.reported, self.count - self.reported, cause);
        }
    }

    fn flush(&mut self) {
        if let Some(replies) = self.replies.take() {
            self.report(replies);
        }
    }

    fn report(&mut self, replies: Payloads) {
        let (at, count) = (self.reported, replies.len());
        let index = LogIndex(self.first.index.0 + at as u64);
        self.responder.succeed(at, CommittedBatch::new(self.first.term, index, count, replies));
        self.reported += count;
    }
}

impl Waiting {
    /// Returns the first entry of the request.
    pub(super) fn first(&self) -> LogIndex {
        match &self.answer {
            Answer::Batch(batch) => batch.first,
            Answer::Round(round) => round.first.index,
            _ => self.position.index,
        }
    }

    pub(super) fn read(&self) -> Option<&Bytes> {
        match &self.answer {
            Answer::Read(payload, _) => Some(payload),
            _ => None,
        }
    }

    pub(super) fn fail(self, error: ProposeError) {
        match self.answer {
            Answer::Proposal(answer) | Answer::Read(_, answer) => drop(answer.send(Err(error))),
            Answer::Batch(batch) => batch.finish(self.position.term, Some(error)),
            Answer::Round(round) => round.finish(Some(error)),
            Answer::Change(answer) => drop(answer.send(Err(AdminError::of_change(error)))),
        }
    }
}

impl Replica {
    /// Returns the last index up to which entries can be applied without replies and without
    /// answering anything in between.
    #[inline]
    pub(super) fn unanswered_until(&self) -> LogIndex {
        let Some(Waiting { position, answer }) = self.waiting.front() else {
            return LogIndex(u64::MAX);
        };
        match answer {
            Answer::Batch(batch) => batch.first_reply(position.index).prev(),
            Answer::Round(round) => round.first.index.prev(),
            _ => position.index.prev(),
        }
    }

    /// Returns the entries whose replies are not needed, of the batches that start by `last`.
    pub(super) fn unanswered(&self, last: LogIndex) -> Vec<Range<LogIndex>> {
        let requests = self.waiting.iter().take_while(|it| it.first() <= last);
        // Other requests may have taken the indexes of a batch from an earlier term.
        let requests = requests.filter(|it| it.position.term == self.raft.term());
        Vec::from_iter(requests.filter_map(|Waiting { position, answer }| match answer {
            Answer::Batch(it) => Some(it.first..it.first_reply(position.index).min(position.index)),
            _ => None,
        }))
    }

    /// Returns how many of the next entries, which are from `term`, belong to the oldest round and are
    /// not its last.
    #[inline]
    pub(super) fn entries_inside_round(&self, term: Term) -> u64 {
        match self.waiting.front() {
            Some(Waiting { position, answer: Answer::Round(round) })
                if position.term == term && round.first.index <= self.applied.next() =>
            {
                position.index.0.saturating_sub(self.applied.next().0).min(RUN_ENTRIES_MAX)
            }
            _ => 0,
        }
    }

    /// Applies up to `count` entries that are [inside a round](Self::entries_inside_round). Returns
    /// whether all their replies were ordinary, or `None` if the machine cannot go on.
    pub(super) fn apply_round(
        &mut self,
        run: &mut ApplyRun<'_>,
        count: u64,
        scratch: &mut BytesMut,
    ) -> Option<bool> {
        let Answer::Round(round) = &mut self.waiting.front_mut()?.answer else { return None };
        if round.replies.is_empty() {
            // A buffer from the time of the proposal would have left the processor's cache.
            round.replies.reserve(round.count - round.reported);
        }
        let (before, mut payloads) = (round.replies.len(), run.peek());
        let outcome = self.machine.apply_run(run, count, Some(&mut round.replies), scratch);
        let answered = round.replies.len() - before;
        self.applied.0 += answered as u64;
        outcome.ok()?;
        if self.applied.next() == run.next_index() {
            return Some(answered > 0);
        }
        self.applied = self.applied.next();
        let position = Position { term: run.term(), index: self.applied };
        self.settle(position, payloads.nth(answered)?, scratch);
        Some(false)
    }

    /// Answers the requests that end with the entry at `applied`, which was just applied. `payload`
    /// and `reply` belong to that entry, and are unused if it was applied without a reply.
    #[inline]
    pub(super) fn settle(&mut self, applied: Position, payload: &[u8], reply: &mut BytesMut) {
        let Position { term, index } = applied;
        while let Some(next) = self.waiting.front_mut().filter(|next| next.first() <= index) {
            let last = next.position.index;
            let is_ours = next.position.term == term && last >= index;
            if let (true, Answer::Batch(batch)) = (is_ours, &mut next.answer) {
                batch.applied = (index.next().0 - batch.first.0) as usize;
                if batch.first_reply(last) <= index {
                    if let Some(layer) = stack::dropped_by(self.machine.layers(), payload, reply) {
                        batch.dropped.get_or_insert((batch.applied - 1, stack::why_dropped(layer)));
                    }
                    batch.keep(reply);
                }
                reply.clear();
                if index < last {
                    break;
                }
            }
            if let (true, Answer::Round(round)) = (is_ours, &mut next.answer) {
                match stack::dropped_by(self.machine.layers(), payload, reply) {
                    None => round.keep(reply),
                    Some(layer) => {
                        round.reject(ProposeError::rejected(self.id, stack::why_dropped(layer)));
                        reply.clear();
                    }
                }
                if index < last {
                    break;
                }
            }
            let Some(next) = self.waiting.pop_front() else { break };
            if !is_ours {
                sometimes!(proposal_replaced);
                next.fail(self.not_leader());
                continue;
            }
            let committed = |reply| Committed { term, index, reply };
            match next.answer {
                Answer::Proposal(answer) => {
                    drop(answer.send(self.reply(payload, reply).map(committed)))
                }
                Answer::Read(read, answer) => {
                    drop(answer.send(self.read(&read, reply).map(committed)))
                }
                Answer::Batch(batch) => batch.finish(term, None),
                Answer::Round(round) => round.finish(None),
                Answer::Change(answer) => drop(answer.send(Ok(applied))),
            }
        }
        reply.clear();
    }

    /// Takes the reply to `payload` out of `scratch`.
    #[inline]
    fn reply(&self, payload: &[u8], scratch: &mut BytesMut) -> Result<Bytes, ProposeError> {
        let Some(layer) = stack::dropped_by(self.machine.layers(), payload, scratch) else {
            return Ok(take_reply(scratch));
        };
        scratch.clear();
        Err(ProposeError::rejected(self.id, stack::why_dropped(layer)))
    }

    /// Answers a read from the current state.
    fn read(&self, payload: &Bytes, scratch: &mut BytesMut) -> Result<Bytes, ProposeError> {
        let shard = self.id;
        let Err(error) = self.machine.read(payload, scratch) else {
            return self.reply(payload, scratch);
        };
        scratch.clear();
        Err(match error {
            Unanswered::Panicked(why) => ProposeError::rejected(shard, &why),
            Unanswered::Stopped(_) => ProposeError::OutcomeUnknown { shard },
        })
    }

    /// Fails the commands of one request, from the held entry at `index` on. Returns the last of their entries,
    /// unless the entry belongs to no request.
    pub(super) fn fail_from(&mut self, index: LogIndex, error: &ProposeError) -> Option<LogIndex> {
        let at = self.waiting.partition_point(|request| request.position.index < index);
        let request = self.waiting.get_mut(at).filter(|request| request.first() <= index)?;
        let last = request.position.index;
        let has_unanswered_start = request.first() < index && self.applied < index.prev();
        let mut next = at;
        if has_unanswered_start {
            request.position.index = index.prev();
            match &mut request.answer {
                Answer::Batch(batch) => batch.withdrawn = Some(error.clone()),
                Answer::Round(round) => round.withdrawn = Some(Box::new(error.clone())),
                // These have only one entry.
                Answer::Proposal(_) | Answer::Change(_) | Answer::Read(..) => {}
            }
            next += 1;
        }
        while self.waiting.get(next).is_some_and(|request| request.position.index == last)
            && let Some(request) = self.waiting.remove(next)
        {
            let error = match request.answer {
                Answer::Read(..) => {
                    ProposeError::Overloaded("the write that was to carry this read was refused")
                }
                _ => error.clone(),
            };
            request.fail(error);
        }
        Some(last)
    }

    /// Fails the requests that a snapshot at `index` covers. The snapshot does not show whether
    /// their entries were committed.
    pub(super) fn drop_restored(&mut self, index: LogIndex) {
        while self.waiting.front().is_some_and(|next| next.first() <= index)
            && let Some(covered) = self.waiting.pop_front()
        {
            covered.fail(ProposeError::OutcomeUnknown { shard: self.id });
        }
    }

    /// Fails the requests from an earlier leadership whose entries were truncated. Their outcome is
    /// unknown, because another log may still have a copy.
    pub(super) fn drop_replaced(&mut self, first: LogIndex) {
        while self.waiting.back().is_some_and(|last| last.position.index >= first)
            && let Some(replaced) = self.waiting.pop_back()
        {
            sometimes!(proposal_cut);
            replaced.fail(ProposeError::OutcomeUnknown { shard: self.id });
        }
    }

    /// Limits how long proposals wait for their outcome after leadership is lost.
    ///
    /// A replica that leads again commits the entries in its log, but requests whose entries
    /// another leader has truncated would wait forever.
    pub(crate) fn give_up_on_lost(&mut self, now: Duration, timeout: Duration) {
        if self.waiting.is_empty() || self.raft.role() == Role::Leader {
            self.give_up_at = None;
            while let Some(Waiting { position, .. }) = self.waiting.back()
                && self.raft.log().term_at(position.index) != Some(position.term)
            {
                self.drop_replaced(position.index);
            }
            return;
        }
        let nanos = |time: Duration| NonZeroU64::new(time.as_nanos() as u64);
        self.give_up_at = self.give_up_at.or(nanos(now + timeout));
        if nanos(now) >= self.give_up_at {
            sometimes!(proposals_given_up);
            self.give_up_at = None;
            let error = ProposeError::OutcomeUnknown { shard: self.id };
            self.waiting.drain(..).for_each(|waiting| waiting.fail(error.clone()));
        }
    }
}
