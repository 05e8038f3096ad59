//! Converts the outcomes of requests to responses.

use bytes::Bytes;
use coracle_base::NodeId;
use coracle_shard::machine::digests::Verification;

use crate::call::batch::{BatchError, CommittedBatch};
use crate::error::{AdminError, ProposeError, QueryError};
use crate::intake::command::Committed;
use crate::transport::wire::client::{Cause, Detail, Response};

pub(super) fn of_batch(outcome: Result<CommittedBatch, BatchError>, node: NodeId) -> Response {
    match outcome {
        Ok(applied) => Response::BatchCommitted(applied),
        Err(BatchError::Failed(error)) => of_proposal(Err(error), node),
        Err(BatchError::Interrupted { applied, cause: error }) => {
            let cause =
                if error.outcome_is_unknown() { Cause::OutcomeUnknown } else { Cause::Elsewhere };
            Response::BatchInterrupted(applied, cause, error.to_string())
        }
        Err(BatchError::Rejected { position, reason }) => {
            Response::BatchDropped(position as u32, reason)
        }
        // The batch exceeds a limit. `OutcomeUnknown` with a node id encodes a rejection.
        Err(error) => failed(Cause::OutcomeUnknown, Some(node), &error),
    }
}

pub(super) fn of_verification(outcome: Result<Verification, AdminError>, node: NodeId) -> Response {
    match outcome {
        Ok(result) => Response::Verified(Box::new(result)),
        Err(AdminError::NotCompared(error)) => of_proposal(Err(error), node),
        // A node id encodes a rejection.
        Err(error @ AdminError::NoDigest(_)) => failed(Cause::Overloaded, Some(node), &error),
        Err(error @ AdminError::NotLeader { leader, .. }) => {
            failed(Cause::Elsewhere, leader, &error)
        }
        Err(error @ AdminError::Overloaded(_)) => failed(Cause::Overloaded, None, &error),
        Err(error) => failed(Cause::Elsewhere, None, &error),
    }
}

pub(super) fn of_proposal(outcome: Result<Committed, ProposeError>, node: NodeId) -> Response {
    match outcome {
        Ok(Committed { term, index, reply }) => Response::Committed(term, index, reply),
        // Encode a rejection as `Response::rejection` describes.
        Err(error @ ProposeError::Rejected { .. }) => {
            failed(Cause::OutcomeUnknown, Some(node), &error)
        }
        Err(error) if error.outcome_is_unknown() => failed(Cause::OutcomeUnknown, None, &error),
        Err(error @ ProposeError::NotLeader { leader, .. }) => {
            failed(Cause::Elsewhere, leader, &error)
        }
        Err(ProposeError::Deleted { .. }) => failed(Cause::Elsewhere, None, &Detail::Deleted),
        Err(ProposeError::OutOfMemory) => failed(Cause::NoSpace, None, &Detail::OutOfMemory),
        Err(ProposeError::LogFull) => failed(Cause::NoSpace, None, &Detail::LogFull),
        Err(error @ ProposeError::Overloaded(_)) => failed(Cause::Overloaded, None, &error),
        Err(error @ ProposeError::NoSpace) => failed(Cause::NoSpace, None, &error),
        Err(error) => failed(Cause::Elsewhere, None, &error),
    }
}

pub(super) fn of_query(outcome: Result<Bytes, QueryError>, node: NodeId) -> Response {
    match outcome {
        Ok(reply) => Response::Answer(reply),
        // Encode a rejection as `Response::rejection` describes.
        Err(error @ QueryError::Rejected { .. }) => failed(Cause::Overloaded, Some(node), &error),
        Err(
            error @ (QueryError::NotLeader { leader, .. } | QueryError::TooStale { leader, .. }),
        ) => failed(Cause::Elsewhere, leader, &error),
        Err(QueryError::Deleted(_)) => failed(Cause::Elsewhere, None, &Detail::Deleted),
        Err(error @ QueryError::Overloaded(_)) => failed(Cause::Overloaded, None, &error),
        Err(error) => failed(Cause::Elsewhere, None, &error),
    }
}

pub(super) fn failed(cause: Cause, leader: Option<NodeId>, text: &impl ToString) -> Response {
    Response::Failed { cause, leader, text: text.to_string() }
}
