//! The errors of the requests to a feed.

use coracle_base::{LogIndex, ShardId};
use coracle_shard::feed::limits::{NAME_BYTES_MAX, POSITIONS_MAX};

use crate::client::ClientError;

/// An error from a request to a feed. A [`Shard`](crate::Shard) turns it into a [`crate::Error`].
#[derive(Clone, Debug, thiserror::Error, PartialEq, Eq)]
#[non_exhaustive]
pub enum Error {
    /// A command that the reader has not seen may have been trimmed, or dropped by the retention.
    #[error(
        "shard {shard} no longer has the commands at that position; to skip them, read from index \
         {first}"
    )]
    #[non_exhaustive]
    Gone {
        /// The shard.
        shard: ShardId,
        /// The lowest index from which its log can be read.
        first: LogIndex,
    },
    /// A restore or a recovery has undone commands that the reader has seen.
    #[error(
        "shard {shard} was restored, recovered or set up again, and the commands that were read \
         from index {from} on may be undone; discard them, and read from there"
    )]
    #[non_exhaustive]
    RolledBack {
        /// The shard.
        shard: ShardId,
        /// The lowest index that may now hold another command.
        from: LogIndex,
    },
    /// The shard keeps no log for readers.
    #[error("{}", ClientError::NoLog(*.0))]
    NoLog(ShardId),
    /// The replica that serves the read has not caught up with the leader.
    #[error("the replica of shard {0} that serves this read is behind its leader; try again")]
    Behind(ShardId),
    /// The replica failed to read its files, although they are not damaged.
    #[error("a replica of shard {0} cannot read its log at present; its node reports the cause")]
    Unreadable(ShardId),
    /// The name of a position is too long.
    #[error("the name has {0} bytes, at most {NAME_BYTES_MAX} are allowed")]
    NameTooLong(usize),
    /// A position to store is beyond the end of the feed.
    #[error(
        "the position is beyond the end of the feed of shard {0}, so its reader would skip events; store \
         the number after the last event that was read, or that of `feed_end`"
    )]
    BeyondEnd(ShardId),
    /// The shard has no room for another stored position.
    #[error("shard {0} already stores {POSITIONS_MAX} positions; remove one that is not used")]
    TooManyPositions(ShardId),
    /// The node's reply is not in a format that this version knows.
    #[error("the reply of shard {0} is not understood; does the node run a newer version?")]
    UnknownReply(ShardId),
    /// A request through a [`Client`](crate::Client) failed.
    #[error(transparent)]
    Client(ClientError),
}

impl Error {
    /// Returns true if the same call may succeed later, and cannot append a command twice.
    #[must_use]
    pub fn is_retryable(&self) -> bool {
        match self {
            Self::Behind(_) | Self::Unreadable(_) => true,
            Self::Client(error) => error.is_retryable(),
            _ => false,
        }
    }
}

impl From<ClientError> for Error {
    fn from(error: ClientError) -> Self {
        match error {
            ClientError::NoLog(shard) => Self::NoLog(shard),
            other => Self::Client(other),
        }
    }
}
