//! Sends an explicit [`Batch`] as a round that is full from the start.
//!
//! Its commands are sent and retried together. The round reports the commands that were applied, and
//! then the error of the next one, if any.

use std::time::Instant;

use coracle_base::{LogIndex, Payloads, ShardId, Term};
use coracle_engine::call::batch::seal;
use coracle_engine::call::pending;
use coracle_engine::call::round::Responder;
use coracle_engine::core::Pending;
use coracle_engine::transport::wire::client::{Cause, Response};
use coracle_engine::{Batch, BatchError, CommittedBatch};
use futures_channel::oneshot;

use super::piece::Piece;
use super::round::{Buffer, Method, Round, Times};
use super::route::MISMATCH;
use super::{Client, ClientError, Job, THREAD_ENDED};

impl Client {
    /// See [`Client::propose_batch`].
    pub(super) fn propose_batch_at(
        &self,
        now: Instant,
        shard: ShardId,
        batch: Batch,
    ) -> Pending<CommittedBatch, BatchError<ClientError>> {
        let bytes = batch.bytes();
        let sealed = seal(batch)
            .map_err(|error| error.map_cause(|cause| ClientError::Rejected(cause.to_string())));
        let admit = |batch| Ok((batch, self.admit(shard, bytes).map_err(BatchError::Failed)?));
        let (batch, permit) = match sealed.and_then(admit) {
            Ok(admitted) => admitted,
            Err(error) => return Pending::ready(Err(error)),
        };
        let gone = BatchError::Failed(ClientError::OutcomeUnknown(THREAD_ENDED.into()));
        let (answer, pending) = pending::channel(gone);
        let round = Round {
            buffer: Buffer::full(batch.commands().clone(), permit),
            method: Method::Batch(batch.replies()),
            grouping: None,
            times: Some(Times { due: now, due_if_busy: now, deadline: now + self.timeout }),
            responder: responder(answer),
        };
        self.send(shard, Job::Round(round));
        pending
    }
}

/// Reports the leader's response to the batch in `piece`.
pub(super) fn settle(piece: Piece, response: Response) {
    match response {
        Response::BatchCommitted(applied) => drop(piece.succeed(applied)),
        Response::BatchInterrupted(applied, Cause::OutcomeUnknown, text) => {
            piece.fail_after(applied, ClientError::OutcomeUnknown(text.into()));
        }
        Response::BatchInterrupted(applied, _, text) => {
            piece.fail_after(applied, ClientError::Unavailable(text));
        }
        Response::BatchDropped(position, reason) => {
            let before =
                CommittedBatch::new(Term(0), LogIndex(0), position as usize, Payloads::default());
            piece.fail_after(before, ClientError::Rejected(reason));
        }
        _ => piece.fail(ClientError::OutcomeUnknown(MISMATCH.into())),
    }
}

/// Returns a responder that combines the reports of a round into the result of its batch.
fn responder(
    answer: oneshot::Sender<Result<CommittedBatch, BatchError<ClientError>>>,
) -> Responder<ClientError> {
    let (mut answer, mut prefix) = (Some(answer), None);
    Responder::new(move |part| {
        let result = match (prefix.take(), part.map(|part| part.result)) {
            (_, Some(Ok(applied))) => return prefix = Some(applied),
            (None, None) => return,
            (Some(applied), None) => Ok(applied),
            (None, Some(Err(cause))) => Err(BatchError::Failed(cause)),
            (Some(before), Some(Err(ClientError::Rejected(reason)))) => {
                Err(BatchError::Rejected { position: before.count, reason })
            }
            (Some(applied), Some(Err(cause))) => Err(BatchError::Interrupted { applied, cause }),
        };
        if let Some(answer) = answer.take() {
            drop(answer.send(result));
        }
    })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use std::sync::Arc;

    use coracle_engine::Replies;

    use super::super::room::Room;
    use super::*;

    #[test]
    fn each_outcome_of_a_batch_has_its_own_result() {
        let result = |end: &dyn Fn(Piece)| {
            let (answer, mut result) = oneshot::channel();
            let permit = Room::new(Arc::default()).reserve(0).unwrap();
            end(Piece::close(Round {
                buffer: Buffer::full(["a", "b"].into_iter().collect(), permit),
                method: Method::Batch(Replies::Last),
                grouping: None,
                times: None,
                responder: responder(answer),
            }));
            result.try_recv().unwrap().unwrap()
        };
        let after = |response: Response| result(&|piece| settle(piece, response.clone()));
        let applied = |count| CommittedBatch::new(Term(1), LogIndex(5), count, Payloads::default());
        assert_eq!(after(Response::BatchCommitted(applied(2))), Ok(applied(2)));
        for (reported, cause) in [
            (Cause::OutcomeUnknown, ClientError::OutcomeUnknown("why".into())),
            (Cause::Elsewhere, ClientError::Unavailable("why".into())),
        ] {
            let found = after(Response::BatchInterrupted(applied(1), reported, "why".into()));
            assert_eq!(found, Err(BatchError::Interrupted { applied: applied(1), cause }));
        }
        let dropped = BatchError::Rejected { position: 0, reason: "why".into() };
        assert_eq!(after(Response::BatchDropped(0, "why".into())), Err(dropped));
        let refusal = || ClientError::Rejected("why".into());
        assert_eq!(result(&|piece| piece.fail(refusal())), Err(BatchError::Failed(refusal())));
    }
}
