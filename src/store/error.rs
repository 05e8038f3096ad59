//! The errors of the store.

use std::path::Path;
use std::{fmt, io};

use coracle_base::ShardId;
use coracle_shard::machine::durable::{MachineError, in_shared_files};
use thiserror::Error;

use super::limits::{BATCH_BYTES_MAX, KEY_BYTES_MAX, TRANSACTION_BYTES_MAX, VALUE_BYTES_MAX};
use crate::client::ClientError;

/// A call of a [`StoreClient`](super::StoreClient) failed.
#[derive(Clone, Debug, Error, PartialEq, Eq)]
#[non_exhaustive]
pub enum Error {
    /// The request is invalid, and changed nothing.
    #[error(transparent)]
    Refused(#[from] Refusal),
    /// The keys of a batch belong to different shards. Nothing was sent.
    #[error(
        "the batch has keys in shards {} and {}; give its keys the same tag in braces, as in \
         `{{user1}}.name` and `{{user1}}.email`, to keep them in one shard, or keep them within one \
         range if the store has boundaries",
        .first.0, .second.0
    )]
    #[non_exhaustive]
    CrossShard {
        /// The shard of the first key.
        first: ShardId,
        /// The shard of another key.
        second: ShardId,
    },
    /// The cluster did not answer. The cause says whether a write may have been applied.
    #[error(transparent)]
    Client(#[from] ClientError),
    /// The reply is not one of the store's.
    #[error("the reply cannot be decoded; check that the cluster runs `Store::new()`")]
    UnknownReply,
    /// The boundaries for [placement by range](super::StoreClient::create_ranged) are invalid.
    #[error(
        "the store's {shards} shards need {} boundaries in ascending order, each of 1 to \
         {KEY_BYTES_MAX} bytes", .shards.saturating_sub(1)
    )]
    #[non_exhaustive]
    InvalidBoundaries {
        /// The number of fixed shards.
        shards: u32,
    },
    /// A [watch](super::Watch) cannot continue without a gap.
    #[error(
        "shard {shard} no longer has the changes that this watch needs; start a new watch, and then \
         read the keys again"
    )]
    #[non_exhaustive]
    Gone {
        /// The shard that has dropped the changes, or has stopped recording them.
        shard: ShardId,
        /// The first number in its feed after the gap.
        first: u64,
    },
    /// A restore or a recovery has undone changes that a [watch](super::Watch) has seen.
    #[error(
        "shard {shard} was restored or recovered, and changes that this watch has seen may be \
         undone; start a new watch, and then read the keys again"
    )]
    #[non_exhaustive]
    RolledBack {
        /// The shard.
        shard: ShardId,
        /// The lowest number in its feed that may now belong to another change.
        from: u64,
    },
}

impl Error {
    /// Returns true if the same call may succeed later, and cannot apply a write twice.
    #[must_use]
    pub fn is_retryable(&self) -> bool {
        matches!(self, Self::Client(cause) if cause.is_retryable())
    }
}

/// The reason why a request is invalid. Every replica refuses it alike, and it changes nothing.
#[derive(Clone, Copy, Error, PartialEq, Eq)]
#[non_exhaustive]
pub enum Refusal {
    /// A key has this many bytes, which is more than [`KEY_BYTES_MAX`].
    #[error("a key has {0} bytes, but the limit is {KEY_BYTES_MAX}")]
    KeyTooLong(usize),
    /// A value has this many bytes, which is more than [`VALUE_BYTES_MAX`].
    #[error(
        "a value has {0} bytes, but the limit is {VALUE_BYTES_MAX}; split it over several keys"
    )]
    ValueTooLong(usize),
    /// A batch or a compare-and-set has this many bytes, which is more than [`BATCH_BYTES_MAX`].
    #[error(
        "a batch or a compare-and-set has {0} bytes, but the limit is {BATCH_BYTES_MAX}; use fewer \
         or smaller values"
    )]
    BatchTooLarge(usize),
    /// The writes of one entry exceed [`TRANSACTION_BYTES_MAX`].
    #[error("one entry writes more than {TRANSACTION_BYTES_MAX} bytes; split it")]
    TransactionTooLarge,
    /// The request cannot be decoded.
    #[error(
        "the request cannot be decoded; check that the client matches the cluster's logic, and that \
         no node runs an older release"
    )]
    Malformed,
    /// The store places its keys by range, and the key belongs to another shard.
    #[error("the key is outside the range of this shard; get the client from `StoreClient::open`")]
    Misplaced,
    /// The store already has other boundaries, or keys that were placed by their hash.
    #[error(
        "the store already has keys or other boundaries; use `StoreClient::open`, or a new cluster"
    )]
    AlreadyPlaced,
    /// The shard is inside a log, whose feed cannot hold changes for a watch.
    #[error(
        "a store inside a `Log` keeps no changes for watches; use the log's `follow` and `set_retention` instead"
    )]
    NoFeed,
    /// The shard's own logic has left no room for the timer that expires keys.
    #[error(
        "the shard has no room for the timer that expires keys; let its logic set fewer timers"
    )]
    TooManyTimers,
    /// The position is damaged, or comes from a watch of other shards.
    #[error("the position does not come from a watch of this store; start a new watch")]
    InvalidPosition,
    /// A condition of a batch that was sent with `apply` is not met.
    #[error("a condition of the batch is not met, so nothing was written")]
    ConditionFailed,
}

/// Prints the message, because [`Error::Refused`](crate::Error::Refused) shows a refusal in this form.
impl fmt::Debug for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl Refusal {
    pub(super) fn check(key: &[u8], value: Option<&[u8]>) -> Result<(), Self> {
        match value {
            _ if key.len() > KEY_BYTES_MAX => Err(Self::KeyTooLong(key.len())),
            Some(value) if value.len() > VALUE_BYTES_MAX => Err(Self::ValueTooLong(value.len())),
            _ => Ok(()),
        }
    }
}

/// An error in a [`Logic`](super::Logic). Pass it on with `?`.
#[derive(Clone, Debug, Error)]
#[non_exhaustive]
pub enum LogicError {
    /// The request is invalid. Its writes are undone, and
    /// [`Logic::refuse`](super::Logic::refuse) writes the reply.
    #[error(transparent)]
    Refused(#[from] Refusal),
    /// The files cannot be read. The replica stops, even if the logic ignores the error.
    #[error(transparent)]
    Storage(#[from] StorageError),
}

/// The store's files cannot be read or written.
#[derive(Clone, Debug, Error)]
#[error("{message}")]
pub struct StorageError {
    message: String,
    cause: Cause,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Cause {
    Damage,
    DiskFull,
    /// With the system's code.
    NoDescriptor(i32),
    Other,
}

impl StorageError {
    pub(super) fn failed(path: &Path, cause: impl fmt::Display) -> Self {
        let message = format!("the store in {} failed: {cause}", path.display());
        Self { message, cause: Cause::Other }
    }

    pub(super) fn damaged(path: &Path, cause: impl fmt::Display) -> Self {
        let message = format!("the store in {} is damaged: {cause}", path.display());
        Self { message, cause: Cause::Damage }
    }

    pub(super) fn full(path: &Path) -> Self {
        Self { cause: Cause::DiskFull, ..Self::failed(path, "the disk is full; free some space") }
    }

    pub(super) fn is_damage(&self) -> bool {
        self.cause == Cause::Damage
    }

    /// Wraps the error, so that it can pass through `lsm-tree`. [`of`](Self::of) unwraps it.
    pub(super) fn wrap(self) -> lsm_tree::Error {
        io::Error::other(self).into()
    }

    /// Returns true if the tree may be opened again without a restart.
    pub(super) fn can_heal(&self) -> bool {
        self.cause != Cause::Other
    }

    /// Like [`of`](Self::of), for a read. The same code from a write says nothing about stored data.
    pub(super) fn of_read(path: &Path, error: lsm_tree::Error) -> Self {
        match error {
            lsm_tree::Error::Io(error) if coracle_wal::is_unreadable(&error) => {
                Self::damaged(path, error)
            }
            error => Self::of(path, error),
        }
    }

    /// Returns an error with the same text, that is damage or a full disk if `error` is.
    pub(super) fn copy_of(error: &MachineError) -> Self {
        let cause = match error {
            _ if error.is_damage() => Cause::Damage,
            _ if error.is_disk_full() => Cause::DiskFull,
            _ => Cause::Other,
        };
        Self { message: error.to_string(), cause }
    }

    /// Tells damage from failures that leave the files usable.
    pub(super) fn of(path: &Path, error: impl Into<lsm_tree::Error>) -> Self {
        use io::ErrorKind::{InvalidData, NotFound, QuotaExceeded, StorageFull, UnexpectedEof};
        let error = error.into();
        if let lsm_tree::Error::Io(error) = &error
            && let Some(wrapped) = error.get_ref().and_then(|it| it.downcast_ref::<Self>())
        {
            return wrapped.clone();
        }
        match error {
            lsm_tree::Error::Io(error) => match error.kind() {
                InvalidData | NotFound | UnexpectedEof => Self::damaged(path, error),
                StorageFull | QuotaExceeded => Self::full(path),
                _ => match lack_of_descriptors(&error) {
                    Some(code) => {
                        Self { cause: Cause::NoDescriptor(code), ..Self::failed(path, error) }
                    }
                    _ => Self::failed(path, error),
                },
            },
            lsm_tree::Error::InvalidVersion(version) => {
                Self::failed(path, format_args!("this release cannot read format {version}"))
            }
            lsm_tree::Error::ChecksumMismatch { .. } => {
                Self::damaged(path, "a block has a wrong checksum")
            }
            error => Self::damaged(path, format_args!("{error:?}")),
        }
    }
}

/// Returns the system's code. Some errors of `lsm-tree` have it only in their text.
pub(super) fn lack_of_descriptors(error: &io::Error) -> Option<i32> {
    let text = error.to_string();
    [libc::EMFILE, libc::ENFILE]
        .into_iter()
        .find(|code| text.contains(&io::Error::from_raw_os_error(*code).to_string()))
}

impl From<StorageError> for MachineError {
    fn from(error: StorageError) -> Self {
        match error.cause {
            Cause::Damage => in_shared_files(Self::damaged(error)),
            Cause::DiskFull => io::Error::new(io::ErrorKind::StorageFull, error).into(),
            Cause::NoDescriptor(code) => io::Error::from_raw_os_error(code).into(),
            Cause::Other => Self::failed(error),
        }
    }
}
