//! A leader's side of a [round](crate::round).
//!
//! A round enters the log as one run. If only some of its commands may, it is split into single
//! proposals first, so that each succeeds or fails as it would have alone.

use std::cell::RefCell;
use std::rc::Rc;

use bytes::{Bytes, BytesMut};

use super::proposals::Incoming;
use super::{ProposeAnswer, Replica};
use crate::client::command::{Committed, Position};
use crate::payloads::Payloads;
use crate::round::{PART_BYTES_MAX, Responder};
use crate::state_machine::machine::take_reply;
use crate::{CommittedBatch, LogIndex, ProposeError};

/// A round that has not entered the log.
#[derive(Debug)]
pub(crate) struct Round {
    pub(crate) commands: Payloads,
    pub(crate) responder: Box<Responder<ProposeError>>,
}

impl Round {
    pub(crate) fn refuse(mut self, error: ProposeError) {
        self.responder.fail(0, self.commands.len(), error);
    }

    /// Passes each command to `propose`.
    pub(crate) fn split(self, propose: &mut dyn FnMut(Bytes, ProposeAnswer)) {
        let responder = Rc::new(RefCell::new(*self.responder));
        for (at, payload) in self.commands.iter_shared().enumerate() {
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
    /// The replies to the next `kept` calls, in the packed form.
    replies: Vec<u8>,
    kept: usize,
    responder: Responder<ProposeError>,
}

impl PendingRound {
    pub(super) fn new(first: Position, count: usize, responder: Responder<ProposeError>) -> Self {
        Self { first, count, reported: 0, replies: Vec::new(), kept: 0, responder }
    }

    /// Takes the reply to the next call.
    #[inline]
    pub(super) fn keep(&mut self, reply: &mut BytesMut) {
        let length = (reply.len() as u32).to_le_bytes();
        let bytes = length.len() + reply.len();
        if self.replies.len() + bytes > PART_BYTES_MAX {
            self.flush();
        }
        if bytes > PART_BYTES_MAX {
            return self.report(take_reply(reply).into());
        }
        if self.kept == 0 {
            self.replies.reserve(PART_BYTES_MAX.min(bytes * (self.count - self.reported)));
        }
        self.replies.extend_from_slice(&length);
        self.replies.extend_from_slice(reply);
        self.kept += 1;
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
        if self.kept > 0 {
            let (count, packed) =
                (std::mem::take(&mut self.kept), std::mem::take(&mut self.replies));
            self.report(Payloads::from_valid(count as u32, packed.into()));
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
