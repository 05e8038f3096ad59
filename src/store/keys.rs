//! Ranges of keys, and the place of each shard's keys in the tree.

use std::ops::Range;

use super::limits::KEY_BYTES_MAX;
use crate::ShardId;

/// A range of keys, which are ordered byte by byte.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyRange {
    pub(super) start: Vec<u8>,
    /// Excluded from the range.
    pub(super) end: Option<Vec<u8>>,
}

impl KeyRange {
    /// Returns the range of all keys.
    #[must_use]
    pub fn all() -> Self {
        Self { start: Vec::new(), end: None }
    }

    /// Returns the range of the keys that start with `prefix`.
    #[must_use]
    pub fn prefix(prefix: impl AsRef<[u8]>) -> Self {
        let start = bound(prefix.as_ref());
        let end = start.iter().rposition(|byte| *byte < u8::MAX).map(|last| {
            let mut end = start[..=last].to_vec();
            end[last] += 1;
            end
        });
        Self { start, end }
    }

    /// Keeps only `key` and the keys after it.
    #[must_use]
    pub fn at_or_after(self, key: impl AsRef<[u8]>) -> Self {
        Self { start: self.start.max(bound(key.as_ref())), ..self }
    }

    /// Keeps only the keys after `key`. Pass the last key of a scan to continue it.
    #[must_use]
    pub fn after(self, key: impl AsRef<[u8]>) -> Self {
        self.at_or_after([key.as_ref(), &[0]].concat())
    }

    /// Keeps only the keys before `key`.
    #[must_use]
    pub fn before(self, key: impl AsRef<[u8]>) -> Self {
        let end = bound(key.as_ref());
        Self { end: self.end.into_iter().chain([end]).min(), ..self }
    }
}

/// Cuts off the bytes of a bound that cannot affect a comparison with a valid key.
fn bound(key: &[u8]) -> Vec<u8> {
    key[..key.len().min(KEY_BYTES_MAX + 1)].to_vec()
}

/// A part of the tree. Its keys start with the shard in big-endian order, and a byte for the kind.
#[derive(Clone, Copy, Debug)]
pub(super) struct Space {
    shard: ShardId,
    kind: u8,
}

impl Space {
    const PREFIX_BYTES: usize = 5;

    /// Coracle's own records of `shard`.
    pub fn records(shard: ShardId) -> Self {
        Self { shard, kind: 0 }
    }

    /// The application's keys in `shard`.
    pub fn data(shard: ShardId) -> Self {
        Self { shard, kind: 1 }
    }

    /// Returns the key in the tree for a key of this space.
    pub fn key(self, key: &[u8]) -> Vec<u8> {
        [&self.shard.0.to_be_bytes()[..], &[self.kind], key].concat()
    }

    /// Reverses [`key`](Self::key).
    pub fn strip(stored: &[u8]) -> &[u8] {
        stored.get(Self::PREFIX_BYTES..).unwrap_or_default()
    }

    /// Returns the range in the tree for a range of this space. It never ends before its start.
    pub fn range(self, range: &KeyRange) -> Range<Vec<u8>> {
        let end = match &range.end {
            Some(end) => self.key(end.max(&range.start)),
            None => Self { kind: self.kind + 1, ..self }.key(&[]),
        };
        self.key(&range.start)..end
    }
}
