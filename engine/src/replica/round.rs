//! A leader's side of a [round](crate::round).
//!
//! A round enters the log as one run. If only some of its commands may, it is split into single
//! proposals first, so that each succeeds or fails as it would have alone.

use std::cell::RefCell;
use std::rc::Rc;

use bytes::{Bytes, BytesMut};

use super::proposals::Incoming;
use super::waiting::{Answer, Waiting};
use super::{ProposeAnswer, Replica};
use crate::call::round::Responder;
use crate::client::command::{Committed, Position};
use crate::collections::payloads::Payloads;
use crate::machine::host::take_reply;
use crate::machine::layers::session;
use crate::machine::replies::RunReplies;
use crate::{ApplyRun, CommittedBatch, LogIndex, ProposeError, Term};

/// Maximum entries in one call of [`Replica::apply_round`], all of which may be checked in advance.
const RUN_ENTRIES_MAX: u64 = 128;

/// A round that has not entered the log.
#[derive(Debug)]
pub(crate) struct Round {
    pub(crate) commands: Payloads,
    /// Whether the commands are calls with one session header, and so need their predecessors.
    pub(crate) shares_header: bool,
    pub(crate) responder: Responder<ProposeError>,
}

impl Round {
    pub(crate) fn refuse(mut self, error: ProposeError) {
        self.responder.fail(0, self.commands.len(), error);
    }

    /// Passes each command to `propose`.
    pub(crate) fn split(self, propose: &mut dyn FnMut(Bytes, ProposeAnswer)) {
        let responder = Rc::new(RefCell::new(self.responder));
        let commands = if self.shares_header {
            session::separate(&self.commands).collect()
        } else {
            self.commands
        };
        for (at, payload) in commands.iter_shared().enumerate() {
            let responder = responder.clone();
            let answer = ProposeAnswer::with(move |result| match result {
                Ok(Committed { term, index, reply }) => {
                    let applied = CommittedBatch::new(term, index, 1, reply.into());
                    responder.borrow_mut().succeed(at, applied);
                }
                Err(error) => responder.borrow_mut().fail(at, 1, error),
            });
            propose(payload, answer);
        }
    }
}

/// A round that is in the log.
pub(super) struct PendingRound {
    pub(super) first: Position,
    count: usize,
    /// The number of calls whose results the responder has.
    reported: usize,
    /// The replies to the next calls.
    replies: RunReplies,
    responder: Responder<ProposeError>,
}

impl PendingRound {
    pub(super) fn new(first: Position, count: usize, responder: Responder<ProposeError>) -> Self {
        let mut replies = RunReplies::default();
        replies.reserve(count);
        Self { first, count, reported: 0, replies, responder }
    }

    /// Takes the reply to the next call.
    #[inline]
    pub(super) fn keep(&mut self, reply: &mut BytesMut) {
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
    pub(super) fn reject(&mut self, error: ProposeError) {
        self.flush();
        self.responder.fail(self.reported, 1, error);
        self.reported += 1;
    }

    /// Delivers the results. `cause` is the error of the calls that have none.
    pub(super) fn finish(mut self, cause: Option<ProposeError>) {
        self.flush();
        if let Some(cause) = cause {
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

impl Replica {
    /// Like [`Replica::propose`], for each command of a round.
    pub(crate) fn propose_round(&mut self, round: Round) {
        if self.history_may_refuse(round.commands.cost()) {
            return round.split(&mut |payload, answer| self.propose(payload, None, answer));
        }
        self.enqueue(Incoming::Round(round));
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
        let (before, mut payloads) = (round.replies.len(), run.peek());
        let outcome = self.machine.apply_answered(run, count, &mut round.replies, scratch);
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

    /// Replaces the queued rounds with single proposals.
    pub(super) fn split_rounds(&mut self) {
        for incoming in std::mem::take(&mut self.incoming) {
            match incoming {
                Incoming::Round(round) => round.split(&mut |payload, answer| {
                    self.incoming.push(Incoming::Proposal { payload, accepted: None, answer });
                }),
                other => self.incoming.push(other),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::machine::layers::session::{OrderedEntry, RequestId, RoundHeader, SessionId};

    #[test]
    fn the_calls_of_a_split_round_carry_their_own_numbers() {
        let (session, first) = (SessionId(1), RequestId(7));
        let header = RoundHeader { entries: 2, session, number: 7, first }.encode();
        let commands: Payloads = [header, Vec::new()]
            .into_iter()
            .map(|start| [start, vec![RoundHeader::CALL]].concat())
            .collect();
        let split = |shares_header| {
            let (commands, responder, mut all) =
                (commands.clone(), Responder::new(drop), Vec::new());
            Round { commands, shares_header, responder }.split(&mut |payload, _| all.push(payload));
            all
        };
        let call = |request| {
            OrderedEntry::Call { session, request, first, payload: Bytes::new() }.encode()
        };
        assert_eq!(split(true), [7, 8].map(RequestId).map(call));
        assert!(commands.iter_shared().eq(split(false)), "plain proposals are never rewritten");
    }
}
