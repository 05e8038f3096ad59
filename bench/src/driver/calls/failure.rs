//! [`Failure`], the sender's common error type for all kinds of requests.

use coracle::error::{BatchError, ClientError, ProposeError, QueryError};
use coracle::{Error, NodeId};

/// The error of a load that ends with [`Cause::ShuttingDown`].
pub const SHUT_DOWN: &str = "the cluster stopped during the run";

/// The future of a call in flight.
pub trait Answer: Future<Output = Result<Self::Reply, Self::Error>> + Unpin {
    /// The reply to a successful call.
    type Reply;
    /// The error of a failed call.
    type Error: Into<Failure> + ToString;
}

impl<T, E: Into<Failure> + ToString, F: Future<Output = Result<T, E>> + Unpin> Answer for F {
    type Reply = T;
    type Error = E;
}

/// Why a request was not acknowledged as a whole.
#[derive(Debug, thiserror::Error)]
#[error("{reason}")]
pub struct Failure {
    /// Commands at the start of the request that are known to be applied.
    pub applied: u64,
    /// The outcome of the other commands.
    pub cause: Cause,
    /// The name under which the failure is counted.
    pub reason: &'static str,
}

impl Failure {
    /// Creates the failure of a whole call.
    pub fn new(cause: Cause, reason: &'static str) -> Self {
        Self { applied: 0, cause, reason }
    }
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
        let (cause, reason) = match error {
            ProposeError::NotLeader { leader, .. } => (Cause::NotLeader(leader), "not the leader"),
            ProposeError::Overloaded(_) | ProposeError::OutOfMemory | ProposeError::LogFull => {
                (Cause::Overloaded, "overloaded")
            }
            ProposeError::TooLarge { .. } => (Cause::Refused, "too large"),
            ProposeError::OutcomeUnknown { .. } => (Cause::Unknown, "outcome unknown"),
            ProposeError::NoSpace => (Cause::Refused, "no space"),
            ProposeError::StorageFailed(_) => (Cause::Unknown, "storage failed"),
            ProposeError::Stopped { in_log: true, .. }
            | ProposeError::Deleted { in_log: true, .. } => (Cause::Unknown, "stopped"),
            ProposeError::Stopped { in_log: false, .. } => (Cause::Refused, "stopped"),
            ProposeError::ShuttingDown => (Cause::ShuttingDown, "shutting down"),
            ProposeError::UnknownShard(_) => (Cause::Refused, "unknown shard"),
            _ => (Cause::Refused, "refused"),
        };
        Self { applied: 0, cause, reason }
    }
}

impl From<QueryError> for Failure {
    fn from(error: QueryError) -> Self {
        match error {
            QueryError::NotLeader { leader, .. } | QueryError::TooStale { leader, .. } => {
                Self::new(Cause::NotLeader(leader), "not the leader")
            }
            QueryError::Overloaded(_) => Self::new(Cause::Overloaded, "overloaded"),
            QueryError::Stopped { .. } => Self::new(Cause::Refused, "stopped"),
            QueryError::ShuttingDown => Self::new(Cause::ShuttingDown, "shutting down"),
            QueryError::UnknownShard(_) => Self::new(Cause::Refused, "unknown shard"),
            _ => Self::new(Cause::Refused, "refused"),
        }
    }
}

impl From<ClientError> for Failure {
    fn from(error: ClientError) -> Self {
        let (cause, reason) = match error {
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
        Self { applied: 0, cause, reason }
    }
}

impl<E: Into<Failure>> From<BatchError<E>> for Failure {
    fn from(error: BatchError<E>) -> Self {
        let applied = error.applied() as u64;
        match error {
            BatchError::Failed(cause) | BatchError::Interrupted { cause, .. } => {
                Self { applied, ..cause.into() }
            }
            BatchError::Rejected { .. } => {
                Self { applied, cause: Cause::Unknown, reason: "dropped" }
            }
            _ => Self { applied, cause: Cause::Refused, reason: "invalid batch" },
        }
    }
}

impl<E> From<Error<E>> for Failure {
    fn from(error: Error<E>) -> Self {
        let (cause, reason) = match error {
            Error::NotApplied(error) | Error::Unknown(error) => return error.into(),
            Error::Refused(_) => (Cause::Machine, "error of the state machine"),
            _ => (Cause::Unknown, "reply lost"),
        };
        Self { applied: u64::from(cause == Cause::Machine), cause, reason }
    }
}
