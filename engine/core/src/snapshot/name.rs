//! [`SnapshotId`], and the names of a snapshot's files.

use std::fmt;

use coracle_base::{LogIndex, ShardId, Term};
use coracle_shard::limits::SNAPSHOT_INDEX_MAX;

use crate::limits::TERM_MAX;

/// Identifies a snapshot: the state of `shard` after applying the entry at `index`, whose term is
/// `term`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SnapshotId {
    /// The shard.
    pub shard: ShardId,
    /// Index of the last entry in the snapshot. At least 1.
    pub index: LogIndex,
    /// Term of the last entry in the snapshot.
    pub term: Term,
}

impl fmt::Display for SnapshotId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "the snapshot of shard {} at index {}, term {}",
            self.shard, self.index, self.term
        )
    }
}

impl SnapshotId {
    /// Returns the names of the snapshot's manifest file and chunk file.
    #[must_use]
    pub fn file_names(self) -> [String; 2] {
        [FileKind::Manifest, FileKind::Chunks].map(|kind| FileName::new(self, kind).to_string())
    }

    /// Returns a description of the first invalid field.
    pub(super) fn flaw(&self) -> Option<String> {
        if !(1..=SNAPSHOT_INDEX_MAX).contains(&self.index.0) {
            return Some(format!(
                "its index is {}; it must be 1 to {SNAPSHOT_INDEX_MAX}",
                self.index
            ));
        }
        (self.term.0 > TERM_MAX)
            .then(|| format!("its term is {}; it must be at most {TERM_MAX}", self.term))
    }
}

/// The kind of a snapshot file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum FileKind {
    /// The manifest of a complete, durable snapshot. It sorts first, so that a manifest is handled
    /// before its chunks.
    Manifest,
    /// The manifest of a snapshot that is being received.
    Offer,
    /// A manifest that is being written. It is garbage after a crash.
    Part,
    /// The chunk file. It is complete only if the snapshot also has a `Manifest` file.
    Chunks,
}

const KINDS: [(FileKind, &str); 4] = [
    (FileKind::Manifest, "manifest"),
    (FileKind::Offer, "offer"),
    (FileKind::Part, "part"),
    (FileKind::Chunks, "chunks"),
];

/// The parsed name of a snapshot file. Names sort by snapshot, then by kind.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct FileName {
    pub(super) id: SnapshotId,
    pub(super) kind: FileKind,
}

impl FileName {
    pub(super) fn new(id: SnapshotId, kind: FileKind) -> Self {
        Self { id, kind }
    }

    /// Parses a file name. Returns `None` if it is not the name of a snapshot file.
    pub(super) fn parse(name: &str) -> Option<Self> {
        let (numbers, kind) = name.strip_prefix("snap-")?.split_once('.')?;
        let kind = KINDS.iter().find(|(_, suffix)| *suffix == kind)?.0;
        let mut numbers = numbers.split('-');
        let mut number = || u64::from_str_radix(numbers.next()?, 16).ok();
        let shard = ShardId(u32::try_from(number()?).ok()?);
        let id = SnapshotId { shard, index: LogIndex(number()?), term: Term(number()?) };
        let parsed = Self { id, kind };
        // Formatting the name again and comparing rejects signs, uppercase digits, wrong widths and
        // trailing text.
        (id.flaw().is_none() && parsed.text() == name).then_some(parsed)
    }

    /// Returns the file name as a string.
    pub(super) fn text(self) -> String {
        let SnapshotId { shard, index, term } = self.id;
        let suffix = KINDS.iter().find(|(kind, _)| *kind == self.kind).map_or("", |(_, s)| *s);
        format!("snap-{:08x}-{:016x}-{:016x}.{suffix}", shard.0, index.0, term.0)
    }
}

impl fmt::Display for FileName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_read_back_and_others_ignored() {
        for (kind, _) in KINDS {
            for (shard, index, term) in
                [(0, 1, 0), (u32::MAX, SNAPSHOT_INDEX_MAX, TERM_MAX), (7, 0xabc, 9)]
            {
                let id =
                    SnapshotId { shard: ShardId(shard), index: LogIndex(index), term: Term(term) };
                let name = FileName::new(id, kind);
                assert_eq!(FileName::parse(&name.text()), Some(name));
            }
        }
        let good = "snap-00000001-0000000000000002-0000000000000003.manifest";
        assert!(FileName::parse(good).is_some());
        for text in [
            "",
            "snap-",
            "seg-0000000000000001",
            "snap-00000001-0000000000000002-0000000000000003",
            "snap-00000001-0000000000000002-0000000000000003.",
            "snap-00000001-0000000000000002-0000000000000003.manifest2",
            "snap-00000001-0000000000000002-0000000000000003.Manifest",
            "snap-00000001-0000000000000002-0000000000000003-1.manifest",
            "snap-00000001-0000000000000002.manifest",
            "snap-1-2-3.manifest",
            "snap-00000001-000000000000000A-0000000000000003.manifest",
            "snap-+0000001-0000000000000002-0000000000000003.manifest",
            "snap-100000001-0000000000000002-0000000000000003.manifest",
            // Names with index 0 or with out-of-range numbers are invalid.
            "snap-00000001-0000000000000000-0000000000000003.manifest",
            "snap-00000001-4000000000000001-0000000000000003.manifest",
            "snap-00000001-0000000000000001-4000000000000001.manifest",
        ] {
            assert_eq!(FileName::parse(text), None, "{text}");
        }
    }
}
