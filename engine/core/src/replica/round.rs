//! A leader's side of a [round](crate::call::round).
//!
//! A round enters the log as one run. If only some of its commands may, it is split into single
//! proposals first, so that each succeeds or fails as it would have alone.

use std::cell::RefCell;
use std::rc::Rc;

use bytes::Bytes;
use coracle_base::Payloads;
use coracle_shard::machine::layers::session;

use super::ProposeAnswer;
use crate::call::batch::CommittedBatch;
use crate::call::gate::Pass;
use crate::call::round::Responder;
use crate::error::ProposeError;
use crate::intake::command::Committed;

/// A round that has not entered the log.
#[derive(Debug)]
pub(crate) struct Round {
    pub(crate) commands: Payloads,
    /// Whether the commands are calls with one session header, and so need their predecessors.
    pub(crate) shares_header: bool,
    pub(crate) pass: Option<Pass>,
    pub(crate) responder: Responder<ProposeError>,
}

impl Round {
    pub(crate) fn refuse(mut self, error: ProposeError) {
        self.responder.fail(0, self.commands.len(), error);
    }

    /// Passes each command to `propose`.
    pub(crate) fn split(self, propose: &mut dyn FnMut(Bytes, ProposeAnswer, Option<Pass>)) {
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
            propose(payload, answer, self.pass);
        }
    }
}

#[cfg(test)]
mod tests {
    use coracle_shard::machine::layers::session::{
        OrderedEntry, RequestId, RoundHeader, SessionId,
    };

    use super::*;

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
            let round = Round { commands, shares_header, pass: None, responder };
            round.split(&mut |payload, _, _| all.push(payload));
            all
        };
        let call = |request| {
            OrderedEntry::Call { session, request, first, payload: Bytes::new() }.encode()
        };
        assert_eq!(split(true), [7, 8].map(RequestId).map(call));
        assert!(commands.iter_shared().eq(split(false)), "plain proposals are never rewritten");
    }
}
