//! [`SharedLogError`], the error of all operations on a shared log.

use std::path::{Path, PathBuf};

use coracle_wal::{AppendError, Lsn, ReadError, WalFailure};
use thiserror::Error;

use crate::runtime::RuntimeError;
use crate::wal::OpenLogError;

/// An error from a [`SharedLog`](super::SharedLog).
#[derive(Debug, Error)]
#[non_exhaustive]
pub enum SharedLogError {
    /// The log is already open.
    #[error(
        "the log in {dir} is already open, in this process or another; close it there, or clone \
         its handle"
    )]
    #[non_exhaustive]
    InUse {
        /// The log's directory.
        dir: PathBuf,
    },
    /// The directory is unusable, an option is invalid, or the log is damaged.
    #[error(transparent)]
    Open(#[from] OpenLogError),
    /// The log's thread could not start.
    #[error("cannot open the log in {dir}: {source}")]
    #[non_exhaustive]
    Start {
        /// The log's directory.
        dir: PathBuf,
        /// The underlying error.
        source: RuntimeError,
    },
    /// The records of one append are too large. The limit is just under 4 MiB, or less with small
    /// segments.
    #[error(
        "cannot append {bytes} bytes to the log in {dir}: the limit is {max}, including 16 for \
         each record; split the append"
    )]
    #[non_exhaustive]
    TooLarge {
        /// The log's directory.
        dir: PathBuf,
        /// Size of the records, including their headers.
        bytes: usize,
        /// The maximum size.
        max: usize,
    },
    /// The disk is full, or the log has reached
    /// [`log_bytes_max`](super::SharedLogOptions::log_bytes_max). Nothing was appended, and later
    /// appends can succeed.
    #[error(
        "the log in {dir} has no space; trim it, free disk space or raise `log_bytes_max`, then \
         try again"
    )]
    #[non_exhaustive]
    NoSpace {
        /// The log's directory.
        dir: PathBuf,
    },
    /// The records after the position have been trimmed.
    #[error("position {position} of the log in {dir} was trimmed; the first available is {first}")]
    #[non_exhaustive]
    Trimmed {
        /// The log's directory.
        dir: PathBuf,
        /// The requested position.
        position: Lsn,
        /// The first position that can be read.
        first: Lsn,
    },
    /// The position is not between two records of this log.
    #[error(
        "the log in {dir}, which ends at {end}, has no position {position}; use a position that \
         an append or a read of this log returned"
    )]
    #[non_exhaustive]
    UnknownPosition {
        /// The log's directory.
        dir: PathBuf,
        /// The requested position.
        position: Lsn,
        /// The end of the log.
        end: Lsn,
    },
    /// The disk failed during a read, or the records are damaged.
    #[error("cannot read the log in {dir}: {source}")]
    #[non_exhaustive]
    Read {
        /// The log's directory.
        dir: PathBuf,
        /// The underlying error.
        source: ReadError,
    },
    /// A write or flush failed. It is never retried, because a later success would not prove that
    /// the data is on the disk. Durable records can still be read, but all appends and trims fail
    /// until the log is reopened.
    #[error("the log in {dir} has failed: {source}")]
    #[non_exhaustive]
    Failed {
        /// The log's directory.
        dir: PathBuf,
        /// The cause.
        source: WalFailure,
    },
    /// The log has been closed.
    #[error("the log in {dir} is closed; open it again to use it")]
    #[non_exhaustive]
    Closed {
        /// The log's directory.
        dir: PathBuf,
    },
    /// The handle was inherited through `fork`.
    #[error("the log in {dir} belongs to the parent process; open logs only after forking")]
    #[non_exhaustive]
    Forked {
        /// The log's directory.
        dir: PathBuf,
    },
    /// The log refused an append for a reason that has no variant of its own.
    #[error("cannot append to the log in {}: {source}", dir.display())]
    #[non_exhaustive]
    Append {
        /// The log's directory.
        dir: PathBuf,
        /// The underlying error.
        source: AppendError,
    },
}

impl SharedLogError {
    /// Converts the error of an append to the log in `dir`.
    pub(super) fn of_append(dir: &Path, error: AppendError) -> Self {
        let dir = dir.to_owned();
        match error {
            AppendError::TooLarge { bytes, max } => Self::TooLarge { dir, bytes, max },
            AppendError::NoSpace | AppendError::Full { .. } => Self::NoSpace { dir },
            AppendError::Closed => Self::Closed { dir },
            AppendError::Failed(source) => Self::Failed { dir, source },
            source => Self::Append { dir, source },
        }
    }
}
