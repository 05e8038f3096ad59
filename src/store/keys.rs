//! Ranges of keys, and the place of each shard's keys in the tree.

use std::ops::Range;

use coracle_base::ShardId;
use coracle_tables::row_buffer::TableOf;
use lsm_tree::{Builder, Slice};

use super::features::{Build, Shared};
use super::limits::KEY_BYTES_MAX;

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

    /// Returns the range that has only `key`.
    #[must_use]
    pub fn key(key: impl AsRef<[u8]>) -> Self {
        Self::all().at_or_after(&key).before([key.as_ref(), &[0]].concat())
    }

    /// Returns the range of the keys that start with `prefix`.
    #[must_use]
    pub fn prefix(prefix: impl AsRef<[u8]>) -> Self {
        let start = bound(prefix.as_ref()).to_vec();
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
        Self { start: self.start.max(bound(key.as_ref()).to_vec()), ..self }
    }

    /// Keeps only the keys after `key`. Pass the last key of a scan to continue it.
    #[must_use]
    pub fn after(self, key: impl AsRef<[u8]>) -> Self {
        self.at_or_after([key.as_ref(), &[0]].concat())
    }

    /// Keeps only the keys before `key`.
    #[must_use]
    pub fn before(self, key: impl AsRef<[u8]>) -> Self {
        let end = bound(key.as_ref()).to_vec();
        Self { end: self.end.into_iter().chain([end]).min(), ..self }
    }

    /// Returns true if `key` is in the range.
    #[must_use]
    pub fn contains(&self, key: impl AsRef<[u8]>) -> bool {
        let key = key.as_ref();
        *self.start <= *key && self.end.as_deref().is_none_or(|end| key < end)
    }

    /// Reverses [`key`](Self::key).
    pub(super) fn only_key(&self) -> Option<&[u8]> {
        self.end.as_deref()?.strip_suffix(&[0]).filter(|key| *key == self.start)
    }

    pub(super) fn is_empty(&self) -> bool {
        !self.contains(&self.start)
    }
}

/// Cuts off the bytes of a bound that cannot affect a comparison with a valid key.
fn bound(key: &[u8]) -> &[u8] {
    &key[..key.len().min(KEY_BYTES_MAX + 1)]
}

/// Returns a number that never decreases with the order of the keys.
#[inline]
pub(super) fn prefix(key: &[u8]) -> u64 {
    let (mut first, length) = ([0; 8], key.len().min(8));
    first[..length].copy_from_slice(&key[..length]);
    u64::from_be_bytes(first)
}

/// A part of a shard. Its keys start with this byte.
#[derive(Clone, Copy, Debug)]
pub(super) enum Space {
    /// Coracle's own records.
    Records = 0,
    /// The application's keys.
    Data = 1,
    /// The shard's [metadata](super::metadata).
    Metadata = 2,
    /// The keys that [expire](super::expiry), by their deadline.
    Deadlines = 3,
    /// The [reserved rows](super::reserved) of the engine.
    Reserved = 4,
}

impl Space {
    /// Returns the key in the shard for a key of this space.
    pub fn key(self, key: &[u8]) -> Slice {
        join(&[self as u8], key)
    }

    /// Passes the result of [`key`](Self::key) to `work`, without allocating a short one.
    #[inline]
    pub fn with_key<T>(self, key: &[u8], work: impl FnOnce(&[u8]) -> T) -> T {
        with_joined([self as u8], key, work)
    }

    /// Reverses [`key`](Self::key).
    pub fn strip(key: &[u8]) -> &[u8] {
        key.get(1..).unwrap_or_default()
    }

    /// Returns the range in the shard for a range of this space. It never ends before its start.
    pub fn range(self, range: &KeyRange) -> Range<Slice> {
        match &range.end {
            Some(end) => self.between(&range.start, end),
            None => self.key(&range.start)..Slice::from([self as u8 + 1]),
        }
    }

    /// Like [`range`](Self::range), for the keys at or after `start`, and before `end`.
    pub fn between(self, start: &[u8], end: &[u8]) -> Range<Slice> {
        self.key(bound(start))..self.key(bound(end.max(start)))
    }
}

/// How the keys in [`Space::Data`] form tables. A buffer keeps a table in order only if that one is scanned.
#[derive(Clone, Copy, Default, PartialEq)]
pub(super) enum DataLayout {
    /// Nothing is known about them.
    #[default]
    OneTable,
    /// Each key starts with the name of a typed machine's table, which a zero follows.
    NamedTables,
}

impl DataLayout {
    pub fn table_of(self) -> TableOf {
        match self {
            Self::OneTable => engine_table_of,
            Self::NamedTables => named_table_of,
        }
    }
}

/// Each space is one table, except that the first byte of a reserved row names its table.
fn engine_table_of(key: &[u8]) -> &[u8] {
    let bytes = if key.first() == Some(&(Space::Reserved as u8)) { 2 } else { 1 };
    key.get(..bytes).unwrap_or(key)
}

fn named_table_of(key: &[u8]) -> &[u8] {
    if key.first() != Some(&(Space::Data as u8)) {
        return engine_table_of(key);
    }
    memchr::memchr(0, key).map_or(key, |end| &key[..=end])
}

/// Returns the range of all keys in a shard except for its records.
pub(super) fn contents() -> Range<Slice> {
    Slice::from([Space::Data as u8])..Slice::from([Space::Reserved as u8 + 1])
}

/// Returns the key in the tree for a key in a shard, by prefixing the shard in big-endian order.
pub(super) fn in_tree(shard: ShardId, key: &[u8]) -> Slice {
    join(&shard.0.to_be_bytes(), key)
}

/// Passes the result of [`in_tree`] to `work`, without allocating a short one.
#[inline]
pub(super) fn with_in_tree<T>(shard: ShardId, key: &[u8], work: impl FnOnce(&[u8]) -> T) -> T {
    with_joined(shard.0.to_be_bytes(), key, work)
}

/// Applies [`in_tree`] to both ends of `range`.
pub(super) fn range_in_tree(shard: ShardId, range: &Range<Slice>) -> Range<Slice> {
    in_tree(shard, &range.start)..in_tree(shard, &range.end)
}

/// Reverses [`in_tree`].
pub(super) fn from_tree(key: &[u8]) -> &[u8] {
    key.get(size_of::<u32>()..).unwrap_or_default()
}

/// Returns the shard of a key in the tree.
pub(super) fn shard_of(key: &[u8]) -> ShardId {
    let mut prefix = [0; 4];
    prefix.iter_mut().zip(key).for_each(|(to, from)| *to = *from);
    ShardId(u32::from_be_bytes(prefix))
}

/// Like [`from_tree`], and shares the memory of `key`.
pub(super) fn shared_from_tree(key: Slice) -> Slice {
    let start = size_of::<u32>().min(key.len());
    Shared::from(key).slice(start..).into()
}

/// Concatenates two parts, without a temporary allocation.
pub(super) fn join(first: &[u8], second: &[u8]) -> Slice {
    Builder::joined(first, second).into()
}

#[inline]
fn with_joined<T, const N: usize>(
    first: [u8; N],
    second: &[u8],
    work: impl FnOnce(&[u8]) -> T,
) -> T {
    let (mut short, long) = ([0; 128], &mut None);
    work(match short.get_mut(..N + second.len()) {
        Some(joined) => {
            joined[..N].copy_from_slice(&first);
            joined[N..].copy_from_slice(second);
            joined
        }
        None => &long.insert(join(&first, second))[..],
    })
}
