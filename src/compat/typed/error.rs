//! [`Error`], the error type of typed calls.

use crate::versions::Refusal;
use crate::{ClientError, ProposeError, QueryError};

/// An error from a typed [`Client`](super::Client) or [`Handle`](super::Handle). `E` is the
/// [machine's own error](super::Machine::Error).
#[derive(Clone, Debug, thiserror::Error, PartialEq, Eq)]
#[non_exhaustive]
pub enum Error<E> {
    /// The machine ran the request and returned this error.
    #[error("the state machine returned an error: {0:?}")]
    Machine(E),
    /// The request could not be encoded, so it was not sent.
    #[error("cannot encode the request: {0}")]
    Unencodable(String),
    /// The node that replied could not decode the request, and did not run it.
    #[error("the node cannot decode the request, check that it has the client's types: {0}")]
    Undecodable(String),
    /// The request **was** run, but its result is not available. Either the result could not be
    /// encoded or decoded, or the command was retried and its reply was too large for the session
    /// to keep.
    #[error("the request was carried out, but its reply cannot be read: {0}")]
    ReplyLost(String),
    /// A call of a [`Client`](super::Client) got no reply from the machine.
    #[error(transparent)]
    Client(#[from] ClientError),
    /// [`Handle::propose`](super::Handle::propose) got no reply from the machine.
    #[error(transparent)]
    Propose(#[from] ProposeError),
    /// [`Handle::query`](super::Handle::query) got no reply from the machine.
    #[error(transparent)]
    Query(#[from] QueryError),
    /// The command needs a [version](super::Machine::version_of) that is not in effect yet, and was
    /// not applied.
    #[error(
        "the command needs machine version {needed}, but the version in effect is {in_effect}; it \
         switches once all members of the shard are up and upgraded"
    )]
    #[non_exhaustive]
    NeedsVersion {
        /// The version that the command needs.
        needed: u32,
        /// The shard's version.
        in_effect: u32,
    },
}

impl<E> Error<E> {
    /// Converts the error of a call, some of whose causes have variants of their own here.
    pub(super) fn of_call(error: impl Into<Self>) -> Self {
        let error = match error.into() {
            Self::Client(ClientError::Unencodable(reason)) => Self::Unencodable(reason),
            Self::Client(ClientError::Undecodable(reason)) => Self::Undecodable(reason),
            Self::Client(ClientError::UnreadableReply(reason)) => Self::ReplyLost(reason),
            other => other,
        };
        let refusal = match &error {
            Self::Client(error) => error.refusal(),
            Self::Propose(error) => error.refusal(),
            _ => None,
        };
        match refusal {
            Some(Refusal::Unreadable(reason)) => Self::Undecodable(reason),
            Some(Refusal::NeedsVersion { needed, in_effect, .. }) => {
                Self::NeedsVersion { needed, in_effect }
            }
            _ => error,
        }
    }

    /// Returns true if a retry, possibly on another node, may succeed and cannot apply a command
    /// twice. Returns false for the machine's own errors.
    #[must_use]
    pub fn is_retryable(&self) -> bool {
        match self {
            Self::Client(error) => error.is_retryable(),
            Self::Propose(error) => error.is_retryable(),
            Self::Query(error) => error.is_retryable(),
            _ => false,
        }
    }

    /// Returns true if it is not known whether the command has been or will be applied.
    #[must_use]
    pub fn outcome_is_unknown(&self) -> bool {
        match self {
            Self::Client(error) => error.outcome_is_unknown(),
            Self::Propose(error) => error.outcome_is_unknown(),
            _ => false,
        }
    }
}
