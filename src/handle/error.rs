//! [`Error`]: the error of every call of a shard.

use std::convert::Infallible;

use crate::client::{ClientError, ProducerError};
use crate::logs;

/// The error of a call of a [`Shard`](crate::Shard). The variant says what became of the request.
/// `E` is the [machine's own error](crate::Machine::Error).
#[derive(Clone, Debug, thiserror::Error, PartialEq, Eq)]
#[non_exhaustive]
pub enum Error<E = Infallible> {
    /// The machine ran the request, and returned this error.
    #[error("the shard refused the request: {0:?}")]
    Refused(E),
    /// The request had no effect, and never will. See [`is_retryable`](Self::is_retryable).
    #[error(transparent)]
    NotApplied(ClientError),
    /// The write **may or may not** be applied. This happens only after the client's timeout, if
    /// the shard has evicted the client's session between two attempts, or if a change to a feed cannot
    /// be repeated safely. A write with a [request id](crate::Shard::write_with_id) can simply be repeated.
    #[error(transparent)]
    Unknown(ClientError),
    /// The machine **did** run the request, but its result is not available.
    #[error(transparent)]
    ReplyLost(ClientError),
    /// The feed no longer has events that the reader has not seen.
    #[error(
        "the feed no longer has the events at that position; to skip them, read from {first}, or start a new watch"
    )]
    #[non_exhaustive]
    Gone {
        /// The lowest number from which the feed can be read.
        first: u64,
    },
    /// A restore or a recovery has undone events that the reader has seen, or its position is from
    /// another cluster.
    #[error(
        "the shard was restored, recovered or set up again, and the events that were read from \
         number {from} on may be undone; discard them and read from there, or start a new watch"
    )]
    #[non_exhaustive]
    RolledBack {
        /// The lowest number that may now belong to another event.
        from: u64,
    },
    /// An event is not a valid value of this program's type.
    #[error("event {number} cannot be decoded; upgrade this reader, or skip the event: {reason}")]
    #[non_exhaustive]
    UnreadableEvent {
        /// The number of the event.
        number: u64,
        /// The decoder's message.
        reason: String,
    },
}

impl<E> Error<E> {
    /// Returns true if the same call may succeed later, and cannot apply a write twice.
    #[must_use]
    pub fn is_retryable(&self) -> bool {
        matches!(self, Self::NotApplied(cause) if cause.is_retryable())
    }

    pub(super) fn of_feed(error: logs::Error) -> Self {
        match error {
            logs::Error::Gone { first, .. } => Self::Gone { first: first.0 },
            logs::Error::RolledBack { from, .. } => Self::RolledBack { from: from.0 },
            logs::Error::Client(cause) => cause.into(),
            logs::Error::NoLog(shard) => ClientError::NoLog(shard).into(),
            logs::Error::UnknownReply(_) => ClientError::UnreadableReply(error.to_string()).into(),
            _ if error.is_retryable() => ClientError::Unavailable(error.to_string()).into(),
            _ => ClientError::Rejected(error.to_string()).into(),
        }
    }
}

impl<E> From<ClientError> for Error<E> {
    fn from(cause: ClientError) -> Self {
        match cause {
            ClientError::OutcomeUnknown(_) => Self::Unknown(cause),
            ClientError::ReplyTooLarge | ClientError::UnreadableReply(_) => Self::ReplyLost(cause),
            _ => Self::NotApplied(cause),
        }
    }
}

/// Some of a producer's commands may have been applied, so the outcome as a whole is unknown.
impl<E> From<ProducerError> for Error<E> {
    fn from(error: ProducerError) -> Self {
        Self::Unknown(ClientError::OutcomeUnknown(error.to_string().into()))
    }
}
