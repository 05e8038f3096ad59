//! [`Problem`]: a flaw in a snapshot's files that is found when the store is opened.

use std::fmt;

use crate::snapshot::{ManifestError, SnapshotId};

/// An unusable snapshot, or a leftover file that could not be removed. Other snapshots are not
/// affected.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Problem {
    /// The snapshot, according to the file name.
    pub id: SnapshotId,
    /// The file.
    pub file: String,
    /// The kind of problem.
    pub kind: ProblemKind,
}

/// The kind of problem with a snapshot file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ProblemKind {
    /// The manifest is damaged or has a newer format version.
    Manifest(ManifestError),
    /// The manifest describes a different snapshot than its file name.
    OtherSnapshot(SnapshotId),
    /// The manifest was written for a different log.
    ForeignLog([u8; 16]),
    /// The chunk file is missing.
    ChunksMissing,
    /// The chunk file is too short.
    ChunksShort {
        /// The actual length in bytes.
        found: u64,
        /// The expected length in bytes.
        expected: u64,
    },
    /// The chunk file belongs to the given other snapshot, or has no valid label.
    OtherChunks(Option<SnapshotId>),
    /// The disk returned a read error.
    Unreadable(String),
    /// A leftover file could not be removed. It is harmless apart from the space it uses.
    NotRemoved(String),
}

impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { id, file, kind } = self;
        let instead = "the shard falls back to an older snapshot, its log, or a snapshot from its \
            leader; the file is kept until a newer one is stored";
        match kind {
            ProblemKind::Manifest(error @ ManifestError::Newer { .. }) => {
                write!(f, "{file}, the manifest of {id}, can't be read: {error}; {instead}")
            }
            ProblemKind::Manifest(error) => {
                write!(f, "{file}, the manifest of {id}, is damaged: {error}; {instead}")
            }
            ProblemKind::OtherSnapshot(other) => write!(
                f,
                "{file} should be the manifest of {id}, but describes {other}; check who copied \
                 files into the data directory; {instead}"
            ),
            ProblemKind::ForeignLog(found) => {
                write!(f, "{file}, the manifest of {id}, belongs to another log (")?;
                found.iter().try_for_each(|byte| write!(f, "{byte:02x}"))?;
                write!(f, "); check who copied files into the data directory; {instead}")
            }
            ProblemKind::ChunksMissing => {
                write!(f, "{file} is missing although {id} has a manifest; {instead}")
            }
            ProblemKind::ChunksShort { found, expected } => write!(
                f,
                "{file} has {found} of {expected} bytes although {id} has a manifest; {instead}"
            ),
            ProblemKind::OtherChunks(found) => {
                write!(f, "{file} does not hold the chunks of {id}, ")?;
                match found {
                    Some(other) => write!(f, "but those of {other}")?,
                    None => write!(f, "or is damaged at its end")?,
                }
                write!(f, "; check who copied files into the data directory; {instead}")
            }
            ProblemKind::Unreadable(error) => {
                write!(f, "{file} of {id} can't be read: {error}; check the disk; {instead}")
            }
            ProblemKind::NotRemoved(error) => write!(
                f,
                "{file}, a leftover of {id}, can't be removed: {error}; it uses disk space until \
                 it is removed"
            ),
        }
    }
}
