//! Error types for opening a log, for appending, and for a log's latched failure.

use std::io;
use std::sync::Arc;

use thiserror::Error;

use crate::recovery::Extent;
use crate::types::Lsn;

/// An error from opening a log. No data is lost, because opening changes nothing until it has read
/// everything.
#[derive(Debug, Error)]
#[non_exhaustive]
pub enum OpenError {
    /// An option is invalid.
    #[error("invalid log options: {0}")]
    Options(String),
    /// The disk failed while reading the log or preparing its first segment.
    #[error("{action} {file} failed: {source}")]
    Io {
        /// The operation that failed.
        action: &'static str,
        /// Name of the file in the log's directory.
        file: String,
        /// The underlying error.
        #[source]
        source: io::Error,
    },
    /// There is no spare segment and no room to make one.
    #[error("the disk has no room for a segment of {bytes} bytes; free some space and start again")]
    NoSpace {
        /// Bytes that are needed.
        bytes: u64,
    },
    /// The directory holds another log.
    #[error(
        "{file} belongs to another log ({}), this one is {}; check the data directory",
        hex(.found),
        hex(.expected)
    )]
    Foreign {
        /// The file with the foreign log id.
        file: String,
        /// The log id in the file.
        found: [u8; 16],
        /// The requested log id.
        expected: [u8; 16],
    },
    /// The directory was written by a newer version of this program.
    #[error(
        "{file} has format version {version}, but this program supports versions up to \
         {supported}; use a newer program"
    )]
    Newer {
        /// The file with the newer format.
        file: String,
        /// The file's format version.
        version: u32,
        /// The newest version that can be read.
        supported: u32,
    },
    /// Records that had been acknowledged are damaged.
    #[error("acknowledged records are damaged: {}; restore them, or start with the remaining \
        records", list(.0))]
    Damaged(Vec<Extent>),
    /// The files contain positions or counters too large for the log to continue. Normal writing
    /// never reaches such values.
    #[error(
        "log positions exhausted: normal writes cannot cause this, so the log's files are damaged; \
         restore them"
    )]
    Exhausted,
}

/// An error from an append. No record of the group was appended.
#[derive(Clone, Debug, Error, PartialEq, Eq)]
#[non_exhaustive]
pub enum AppendError {
    /// Too much data is waiting to become durable. Retry after
    /// [`Wal::durable`](crate::Wal::durable) has advanced.
    #[error("the log's buffer is full: {backlog_bytes} bytes are waiting to become durable")]
    Full {
        /// Bytes waiting to become durable.
        backlog_bytes: usize,
    },
    /// The current segment is full and no other can be created now. Either the disk or the log's
    /// budget has no room, or the disk returned a transient error. The diagnostic log reports
    /// which.
    #[error("the log has no space: trim it, free disk space, or raise its budget")]
    NoSpace,
    /// The group exceeds the maximum batch size.
    #[error("the group takes {bytes} bytes in the log, at most {max} are allowed")]
    TooLarge {
        /// Size of the group, including record headers.
        bytes: usize,
        /// The maximum size.
        max: usize,
    },
    /// The log is being closed.
    #[error("the log is closed")]
    Closed,
    /// The log has failed and accepts nothing until it is reopened.
    #[error("the log has failed: {0}")]
    Failed(#[from] WalFailure),
}

/// The latched failure of a log.
///
/// After a failure, nothing is acknowledged or retried, because after a failed write or flush the
/// system may report pages as clean that never reached the disk.
#[derive(Clone, Debug, Error, PartialEq, Eq)]
#[non_exhaustive]
pub enum WalFailure {
    /// A write, flush or directory operation failed.
    #[error("{action} {file} failed: {message}; repair the disk, then reopen the log")]
    Io {
        /// The operation that failed.
        action: &'static str,
        /// Name of the file in the log's directory.
        file: Arc<str>,
        /// Kind of the underlying error.
        kind: io::ErrorKind,
        /// Message of the underlying error.
        message: Arc<str>,
    },
    /// The log's driver was dropped before the log was closed.
    #[error("the log's driver was stopped with records up to {durable} durable")]
    Stopped {
        /// The durable position at that time.
        durable: Lsn,
    },
    /// The log was closed; nothing more becomes durable.
    #[error("the log is closed")]
    Closed,
}

/// A failed operation on a named file. It becomes an `OpenError` while the log is being opened, and
/// a `WalFailure` afterwards.
#[derive(Debug)]
pub(crate) struct Fault {
    pub(crate) action: &'static str,
    pub(crate) file: String,
    pub(crate) source: io::Error,
}

impl Fault {
    pub(crate) fn new(action: &'static str, file: &str, source: io::Error) -> Self {
        Self { action, file: file.to_owned(), source }
    }
}

impl From<Fault> for WalFailure {
    fn from(fault: Fault) -> Self {
        Self::Io {
            action: fault.action,
            file: fault.file.into(),
            kind: fault.source.kind(),
            message: fault.source.to_string().into(),
        }
    }
}

impl From<Fault> for OpenError {
    fn from(fault: Fault) -> Self {
        Self::Io { action: fault.action, file: fault.file, source: fault.source }
    }
}

fn hex(bytes: &[u8; 16]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

fn list(extents: &[Extent]) -> String {
    const SHOWN: usize = 4;
    let mut text = extents.iter().take(SHOWN).map(Extent::to_string).collect::<Vec<_>>().join("; ");
    if extents.len() > SHOWN {
        text.push_str(&format!("; and {} more", extents.len() - SHOWN));
    }
    text
}

/// The reason why a segment could not be prepared or removed.
#[derive(Debug)]
pub(crate) enum Trouble {
    /// The operation did not happen, and nothing is lost or in doubt. It may be retried.
    Passing(Fault),
    /// The log was closed during the operation.
    Stopped,
    /// The directory could not be synced, so it is unknown which names are durable.
    Final(Fault),
}

impl Trouble {
    pub(crate) fn passing(action: &'static str, file: &str) -> impl FnOnce(io::Error) -> Self {
        move |error| Self::Passing(Fault::new(action, file, error))
    }
}
