//! [`RoundResults`]: the results of all rounds of proposals that a connection has in flight.
//!
//! With many shards, a round has only a few calls. Rounds therefore share one queue, and have no future or
//! channel of their own.

use std::task::{Context, Poll, ready};

use coracle_base::collections::payloads;
use coracle_base::{NodeId, ShardId};
use futures_channel::mpsc;
use futures_util::StreamExt;

use super::load::Load;
use super::responses::of_proposal;
use crate::call::batch::CommittedBatch;
use crate::call::round::{Part, Responder};
use crate::error::ProposeError;
use crate::transport::wire::client::Response;

/// The queue needs no limit of its own, because a round counts towards the [`Load`] until its end is taken out.
pub(super) struct RoundResults {
    node: NodeId,
    sender: mpsc::UnboundedSender<Report>,
    reports: mpsc::UnboundedReceiver<Report>,
    /// The rest of a report of failed calls. Each of them gets a response of its own.
    unfinished: Option<Report>,
}

/// A part of the results of a round, or its end, or both.
struct Report {
    /// The id of the round's first call.
    id: u64,
    shard: ShardId,
    part: Option<Part<ProposeError>>,
    /// The load of the round, if this is its last report.
    ended: Option<Load>,
}

/// A step that a round has made.
pub(super) struct Step {
    pub(super) shard: ShardId,
    /// `None` if the core has dropped the round without an answer.
    pub(super) response: Option<(u64, Response)>,
    /// The load of the round, if this is its last step.
    pub(super) ended: Option<Load>,
}

impl RoundResults {
    pub(super) fn new(node: NodeId) -> Self {
        let (sender, reports) = mpsc::unbounded();
        Self { node, sender, reports, unfinished: None }
    }

    /// Returns the responder for a round with this `load`, whose first call has `id`.
    pub(super) fn responder(&self, id: u64, shard: ShardId, load: Load) -> Responder<ProposeError> {
        let (sender, mut unanswered, mut load) = (self.sender.clone(), load.calls, Some(load));
        Responder::new(move |part| {
            // Once the responder is dropped, no call can get an answer.
            unanswered = part.as_ref().map_or(0, |part| unanswered.saturating_sub(part.count));
            let ended = load.take_if(|_| unanswered == 0);
            let part = part.filter(|part| part.count > 0);
            if part.is_some() || ended.is_some() {
                // The connection may have closed.
                drop(sender.unbounded_send(Report { id, shard, part, ended }));
            }
        })
    }

    /// Waits for the next step of any round.
    pub(super) fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<Step> {
        let Report { id, shard, part, mut ended } = match self.unfinished.take() {
            Some(rest) => rest,
            None => ready!(self.reports.poll_next_unpin(cx)).expect("the queue has a sender"),
        };
        let Some(Part { at, count, result }) = part else {
            return Poll::Ready(Step { shard, response: None, ended });
        };
        let response = match result {
            // Only a single reply can be too large to send.
            Ok(CommittedBatch { term, first_index, count: 1, replies }) => {
                Response::Committed(term, first_index, payloads::into_parts(replies).1)
            }
            Ok(applied) => Response::BatchCommitted(applied),
            Err(error) => {
                if count > 1 {
                    let rest = Part { at: at + 1, count: count - 1, result: Err(error.clone()) };
                    self.unfinished =
                        Some(Report { id, shard, part: Some(rest), ended: ended.take() });
                }
                of_proposal(Err(error), self.node)
            }
        };
        Poll::Ready(Step { shard, response: Some((id.wrapping_add(at as u64), response)), ended })
    }
}

#[cfg(test)]
mod tests {
    use std::task::Waker;

    use coracle_base::{LogIndex, Term};

    use super::*;

    /// Takes all steps, each as the id of its response and the number of calls whose load it ends.
    fn steps(results: &mut RoundResults) -> Vec<(Option<u64>, Option<usize>)> {
        let (cx, mut all) = (&mut Context::from_waker(Waker::noop()), Vec::new());
        while let Poll::Ready(Step { response, ended, .. }) = results.poll_next(cx) {
            all.push((response.map(|(id, _)| id), ended.map(|load| load.calls)));
        }
        all
    }

    #[test]
    fn each_failed_call_gets_a_response_and_a_round_ends_once_after_its_last() {
        let mut results = RoundResults::new(NodeId(1));
        let [mut answered, mut dropped] = [(10, 5), (20, 2)]
            .map(|(id, calls)| results.responder(id, ShardId(0), Load { calls, ..Load::PROPOSAL }));
        let replies = ["a", "b"].into_iter().collect();
        answered.succeed(0, CommittedBatch::new(Term(1), LogIndex(1), 2, replies));
        dropped.fail(1, 1, ProposeError::NoSpace);
        assert_eq!(steps(&mut results), [(Some(10), None), (Some(21), None)]);

        answered.fail(2, 3, ProposeError::NoSpace);
        drop((answered, dropped));
        let failed = [(Some(12), None), (Some(13), None), (Some(14), Some(5))];
        assert_eq!(steps(&mut results), [&failed[..], &[(None, Some(2))]].concat());
    }
}
