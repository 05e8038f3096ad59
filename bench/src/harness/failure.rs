//! [`Failure`], the load driver's common error type for all kinds of requests.

use coracle::{BatchError, ClientError, Error, NodeId, ProposeError};

/// Why a request was not acknowledged as a whole.
#[derive(Debug)]
pub struct Failure {
    /// Commands at the start of the request that are known to be applied.
    pub applied: u64,
    /// The outcome of the other commands.
    pub cause: Cause,
    /// The kind of error, under which it is counted.
    pub kind: &'static str,
}

/// The consequence of a [`Failure`] for the load.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cause {
    /// The request can be retried on the leader. Contains the node's leader hint, if any.
    NotLeader(Option<NodeId>),
    /// The request can be sent again later.
    Overloaded,
    /// The cluster is stopping.
    ShuttingDown,
    /// The commands may have been applied.
    Unknown,
    /// The commands were not applied, because the shard had no leader.
    Unavailable,
    /// The commands were not applied, and a retry would not help.
    Refused,
    /// The command was applied, and the typed state machine returned its own error.
    Machine,
}

impl From<ProposeError> for Failure {
    fn from(error: ProposeError) -> Self {
        let (cause, kind) = match error {
            ProposeError::NotLeader { leader, .. } => (Cause::NotLeader(leader), "not the leader"),
            ProposeError::Overloaded(_) => (Cause::Overloaded, "overloaded"),
            ProposeError::TooLarge { .. } => (Cause::Refused, "too large"),
            ProposeError::OutcomeUnknown { .. } => (Cause::Unknown, "outcome unknown"),
            ProposeError::NoSpace => (Cause::Refused, "no space"),
            ProposeError::StorageFailed(_) => (Cause::Unknown, "storage failed"),
            ProposeError::Stopped { in_log: true, .. } => (Cause::Unknown, "stopped"),
            ProposeError::Stopped { in_log: false, .. } => (Cause::Refused, "stopped"),
            ProposeError::ShuttingDown => (Cause::ShuttingDown, "shutting down"),
            ProposeError::UnknownShard(_) => (Cause::Refused, "unknown shard"),
        };
        Self { applied: 0, cause, kind }
    }
}

impl From<ClientError> for Failure {
    fn from(error: ClientError) -> Self {
        let (cause, kind) = match error {
            ClientError::Overloaded => (Cause::Overloaded, "overloaded"),
            ClientError::OutcomeUnknown(_) => (Cause::Unknown, "outcome unknown"),
            ClientError::Unavailable(_) => (Cause::Unavailable, "unavailable"),
            ClientError::OutOfMemory => (Cause::Refused, "out of memory"),
            ClientError::TooLarge { .. } => (Cause::Refused, "too large"),
            ClientError::Unencodable(_) => (Cause::Refused, "cannot be encoded"),
            ClientError::Undecodable(_) => (Cause::Refused, "cannot be decoded"),
            ClientError::NoSpace => (Cause::Refused, "no space"),
            _ => (Cause::Refused, "refused"),
        };
        Self { applied: 0, cause, kind }
    }
}

impl<E: Into<Failure>> From<BatchError<E>> for Failure {
    fn from(error: BatchError<E>) -> Self {
        let applied = error.applied() as u64;
        match error {
            BatchError::Failed(cause) | BatchError::Interrupted { cause, .. } => {
                Self { applied, ..cause.into() }
            }
            BatchError::Rejected { .. } => Self { applied, cause: Cause::Unknown, kind: "dropped" },
            _ => Self { applied, cause: Cause::Refused, kind: "invalid batch" },
        }
    }
}

impl<E> From<Error<E>> for Failure {
    fn from(error: Error<E>) -> Self {
        let (cause, kind) = match error {
            Error::NotApplied(error) | Error::Unknown(error) => return error.into(),
            Error::Refused(_) => (Cause::Machine, "error of the state machine"),
            _ => (Cause::Unknown, "reply lost"),
        };
        Self { applied: u64::from(cause == Cause::Machine), cause, kind }
    }
}
