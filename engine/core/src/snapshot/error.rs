//! Snapshot errors, with one type for each kind of operation: opening the store, writing, receiving
//! a chunk and reading.

use std::io;
use std::sync::Arc;

use thiserror::Error;

use crate::snapshot::name::FileName;
use crate::snapshot::{ManifestError, SnapshotId};

/// An error from opening the store. Problems with a single shard's files are reported in the
/// [`Inventory`](super::Inventory) instead.
#[derive(Debug, Error)]
#[error("{action} {what} failed: {source}; nothing was changed")]
#[non_exhaustive]
pub struct OpenError {
    /// The operation that failed.
    pub action: &'static str,
    /// The affected file or directory.
    pub what: String,
    /// The underlying I/O error.
    #[source]
    pub source: io::Error,
}

/// An error from writing, receiving or removing a snapshot. Existing snapshots are unchanged.
#[derive(Clone, Debug, Error, PartialEq, Eq)]
pub enum WriteError {
    /// The disk is full, the combined budget of the log and the snapshots is exhausted, or the
    /// process is out of file descriptors. The partial snapshot was removed. Retry later.
    #[error(
        "no room for {file}: free some space on its disk, or raise the log's disk budget; the \
         partial file was removed"
    )]
    NoRoom {
        /// The file that could not grow.
        file: Arc<str>,
    },
    /// A disk operation failed. The file is abandoned and the operation is not retried.
    #[error("{action} {file} failed: {message}; the snapshot was abandoned, check the disk")]
    Io {
        /// The operation that failed.
        action: &'static str,
        /// The affected file in the core's directory.
        file: Arc<str>,
        /// The kind of the I/O error.
        kind: io::ErrorKind,
        /// The message of the I/O error.
        message: Arc<str>,
    },
    /// A directory change could not be made durable, so the directory's contents after a crash are
    /// unknown. The store is read-only until it is reopened.
    #[error("the snapshot store has failed: {message}; repair the disk, then reopen the store")]
    Latched {
        /// The original failure.
        message: Arc<str>,
    },
    /// The snapshot already exists.
    #[error("{id} already exists")]
    Exists {
        /// The snapshot.
        id: SnapshotId,
    },
    /// A newer snapshot exists.
    #[error("{id} is outdated: there is one at index {}", .newest.index)]
    Outdated {
        /// The requested snapshot.
        id: SnapshotId,
        /// The newest existing snapshot.
        newest: SnapshotId,
    },
    /// Another task is writing or receiving a snapshot of the same shard.
    #[error("{id} must wait: {busy} is still in progress")]
    Busy {
        /// The requested snapshot.
        id: SnapshotId,
        /// The snapshot in progress.
        busy: SnapshotId,
    },
    /// An id, voter or chunk is out of bounds.
    #[error("{id} is invalid: {flaw}")]
    Impossible {
        /// The requested snapshot.
        id: SnapshotId,
        /// The validation error.
        flaw: ManifestError,
    },
    /// Chunks are missing.
    #[error("{id} can't be finished: {missing} of its chunks are missing")]
    Incomplete {
        /// The snapshot.
        id: SnapshotId,
        /// The number of missing chunks.
        missing: usize,
    },
}

impl WriteError {
    pub(super) fn io(action: &'static str, file: FileName, error: &io::Error) -> Self {
        let name = file.text().into();
        if is_no_room(error) {
            return Self::NoRoom { file: name };
        }
        let message = error.to_string().into();
        Self::Io { action, file: name, kind: error.kind(), message }
    }
}

/// An error from receiving a chunk.
#[derive(Clone, Debug, Error, PartialEq, Eq)]
pub enum ChunkError {
    /// The manifest has no chunk with this number.
    #[error("{id} has {chunks} chunks, there is no chunk {number}")]
    Unknown {
        /// The snapshot.
        id: SnapshotId,
        /// The given chunk number.
        number: u32,
        /// The number of chunks in the snapshot.
        chunks: usize,
    },
    /// The chunk's length does not match the manifest. Request the chunk again.
    #[error("chunk {number} of {id} has {found} bytes instead of {expected}; request it again")]
    Length {
        /// The snapshot.
        id: SnapshotId,
        /// The chunk number.
        number: u32,
        /// The actual length.
        found: usize,
        /// The length in the manifest.
        expected: u32,
    },
    /// The chunk's checksum does not match the manifest. Request the chunk again.
    #[error(
        "chunk {number} of {id} has checksum {found:#010x} instead of {expected:#010x}; request it \
         again"
    )]
    Checksum {
        /// The snapshot.
        id: SnapshotId,
        /// The chunk number.
        number: u32,
        /// The actual checksum.
        found: u32,
        /// The checksum in the manifest.
        expected: u32,
    },
    /// Writing the chunk failed, which aborts the download.
    #[error(transparent)]
    Write(#[from] WriteError),
}

/// An error from reading a chunk.
#[derive(Clone, Debug, Error, PartialEq, Eq)]
pub enum ReadError {
    /// The snapshot does not exist, or no longer exists.
    #[error("{id} does not exist")]
    Missing {
        /// The requested snapshot.
        id: SnapshotId,
    },
    /// The snapshot has no chunk with this number.
    #[error("{id} has {chunks} chunks, there is no chunk {number}")]
    Unknown {
        /// The snapshot.
        id: SnapshotId,
        /// The given chunk number.
        number: u32,
        /// The number of chunks in the snapshot.
        chunks: usize,
    },
    /// The chunk is corrupt.
    #[error(
        "{file} is damaged: chunk {chunk} at offset {offset} {damage}; the snapshot must be taken \
         or fetched again"
    )]
    Damaged {
        /// The file.
        file: Arc<str>,
        /// The chunk number.
        chunk: u32,
        /// The chunk's byte offset in the file.
        offset: u64,
        /// The kind of damage.
        damage: Damage,
    },
    /// A disk operation failed.
    #[error("reading chunk {chunk} at offset {offset} of {file} failed: {message}")]
    Io {
        /// The file.
        file: Arc<str>,
        /// The chunk number, or 0 if the file could not be opened.
        chunk: u32,
        /// The chunk's byte offset in the file.
        offset: u64,
        /// The kind of the I/O error.
        kind: io::ErrorKind,
        /// The message of the I/O error.
        message: Arc<str>,
    },
}

/// The kind of damage to a chunk.
#[derive(Clone, Copy, Debug, Error, PartialEq, Eq)]
pub enum Damage {
    /// The file ends before the end of the chunk.
    #[error("ends after {found} of {expected} bytes")]
    Short {
        /// The number of bytes present.
        found: usize,
        /// The number of bytes expected.
        expected: usize,
    },
    /// The file is missing.
    #[error("is missing because its file no longer exists")]
    Gone,
    /// The device reported a read error, even after retries.
    #[error("can't be read: {}", io::Error::from_raw_os_error(*.code))]
    Device {
        /// The OS error code.
        code: i32,
    },
    /// The checksum does not match.
    #[error("has checksum {found:#010x} instead of {expected:#010x}")]
    Checksum {
        /// The checksum of the bytes read.
        found: u32,
        /// The checksum in the manifest.
        expected: u32,
    },
}

/// Returns `true` if the error is a transient lack of disk space or file descriptors rather than a
/// disk failure.
pub(super) fn is_no_room(error: &io::Error) -> bool {
    // Too many open files, system-wide and per process. These errors have no stable `ErrorKind`.
    const ENFILE: i32 = 23;
    const EMFILE: i32 = 24;
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
        || matches!(coracle_wal::system_code(error), Some(ENFILE | EMFILE))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_disk_or_process_is_told_from_a_broken_disk_also_through_a_wrapper() {
        #[derive(Debug, Error)]
        #[error("cannot open a file: {source}")]
        struct Wrapper {
            source: io::Error,
        }
        for (code, expected) in [(28, true), (122, true), (24, true), (23, true), (5, false)] {
            let plain = io::Error::from_raw_os_error(code);
            assert_eq!(is_no_room(&plain), expected, "{plain}");
            let wrapped = io::Error::new(plain.kind(), Wrapper { source: plain });
            assert_eq!(is_no_room(&wrapped), expected, "{wrapped}");
        }
    }
}
