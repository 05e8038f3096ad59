//! [`BackupError`].

use std::io;
use std::path::{Path, PathBuf};

use thiserror::Error;

use super::limits::NAMED_SHARDS_MAX;
use super::{BackupInfo, MissingShard};

/// An error from a backup, or from verifying, pruning or restoring one. Finished backups and existing
/// shards are unharmed, and the call is safe to repeat.
#[derive(Debug, Error)]
#[non_exhaustive]
pub enum BackupError {
    /// A file of a backup is damaged or missing.
    #[error("{}: {reason}; replace this file from a copy, use another backup, or take a new one", path.display())]
    Damaged {
        /// The file.
        path: PathBuf,
        /// A description of the damage.
        reason: String,
    },
    /// A file could not be read or written, for example because the disk is full.
    #[error("{}: {source}", path.display())]
    Io {
        /// The file or directory.
        path: PathBuf,
        /// The underlying error.
        source: io::Error,
    },
    /// Another backup, prune or restore uses the directory.
    #[error("{} is in use by another backup, prune or restore; wait for its end", .0.display())]
    InUse(PathBuf),
    /// The operator's credentials are missing or wrong.
    #[error("{0}")]
    Denied(String),
    /// The request does not fit the cluster or the backups, and repeating it will not help.
    #[error("{0}")]
    Refused(String),
    /// A node or a shard did not respond in time.
    #[error("{0}; try again")]
    Unavailable(String),
    /// A backup could not copy its [`missing`](BackupInfo::missing) shards. It is finished all the same,
    /// and has the others. To restore it as a whole, set [`allow_incomplete`](super::Backups::allow_incomplete).
    #[error("backup {} is incomplete, and has only its other shards up to date: {}", .0.number, list(&.0.missing))]
    Incomplete(Box<BackupInfo>),
}

/// Describes the first few of `shards`.
fn list(shards: &[MissingShard]) -> String {
    let (named, rest) = shards.split_at(shards.len().min(NAMED_SHARDS_MAX));
    let more = (!rest.is_empty()).then(|| format!("and {} more", rest.len()));
    Vec::from_iter(named.iter().map(MissingShard::to_string).chain(more)).join("; ")
}

impl BackupError {
    pub(crate) fn io(path: &Path) -> impl Fn(io::Error) -> Self + Copy {
        move |source| Self::Io { path: path.to_owned(), source }
    }

    /// Like [`Self::io`], for a file that a backup needs.
    pub(super) fn reading(path: &Path) -> impl Fn(io::Error) -> Self + Copy {
        move |error| match error.kind() {
            io::ErrorKind::NotFound => Self::damaged(path, "it is missing"),
            io::ErrorKind::UnexpectedEof => Self::damaged(path, "it is truncated"),
            _ => Self::io(path)(error),
        }
    }

    pub(super) fn no_thread(error: &io::Error) -> Self {
        Self::Unavailable(format!("cannot start a thread: {error}"))
    }

    pub(super) fn damaged(path: &Path, reason: impl ToString) -> Self {
        Self::Damaged { path: path.to_owned(), reason: reason.to_string() }
    }
}
