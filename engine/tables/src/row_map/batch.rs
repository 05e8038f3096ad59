//! [`Batch`]: a few small changes, which a map can [apply together](super::RowMap::apply).
//!
//! ```text
//! change = length of the key u16 | length of the value u16, or REMOVED | key | value
//! ```

use super::{PACKED_VALUE_BYTES_MAX, Value};

const REMOVED: u16 = u16::MAX;

const HEADER_BYTES: usize = size_of::<u32>();

/// The number of changes at which a batch is full, and the size, which keeps its buffer within 8 KiB. A node may
/// have thousands of these.
const CHANGES_MAX: usize = 128;
const BYTES_MAX: usize = (8 << 10) - HEADER_BYTES - PACKED_VALUE_BYTES_MAX;

/// The buffer that an idle batch may keep, which suits a few commands.
const BYTES_KEPT: usize = 1 << 10;

/// Rows to set or to remove, in order.
#[derive(Debug, Default)]
pub struct Batch {
    changes: Vec<u8>,
    len: usize,
    has_removals: bool,
}

impl Batch {
    /// Returns true if this row is cheap to copy. No other may be pushed.
    #[inline]
    pub fn takes(key: &[u8], value: Value<'_>) -> bool {
        key.len() + value.map_or(0, <[u8]>::len) <= PACKED_VALUE_BYTES_MAX
    }

    /// Adds a change to a batch that is not full.
    #[inline]
    pub fn push(&mut self, key: &[u8], value: Value<'_>) {
        let value_bytes = value.map_or(REMOVED, |value| value.len() as u16);
        let header = u32::from(value_bytes) << 16 | key.len() as u32;
        let end = self.changes.len() + HEADER_BYTES + key.len() + value.map_or(0, <[u8]>::len);
        if end > self.changes.capacity() {
            self.changes.reserve_exact(end.next_power_of_two() - self.changes.len());
        }
        self.changes.extend_from_slice(&header.to_le_bytes());
        self.changes.extend_from_slice(key);
        self.changes.extend_from_slice(value.unwrap_or_default());
        self.len += 1;
        self.has_removals |= value.is_none();
    }

    /// Returns the number of changes.
    #[inline]
    pub fn len(&self) -> usize {
        self.len
    }

    /// Returns the size of their keys and values.
    #[inline]
    pub fn bytes(&self) -> usize {
        self.changes.len() - self.len * HEADER_BYTES
    }

    /// Returns true if any change removes a row.
    #[inline]
    pub fn has_removals(&self) -> bool {
        self.has_removals
    }

    /// Returns true if it has no changes.
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Returns true if it must be applied before the next change.
    #[inline]
    pub fn is_full(&self) -> bool {
        self.len >= CHANGES_MAX || self.changes.len() >= BYTES_MAX
    }

    /// Returns each key, with its value unless it is removed.
    #[inline]
    pub fn iter(&self) -> impl Iterator<Item = (&[u8], Value<'_>)> {
        let mut rest = &self.changes[..];
        coracle_wal::prefetch::start_of(rest);
        std::iter::from_fn(move || {
            let header = u32::from_le_bytes(*rest.split_off(..HEADER_BYTES)?.first_chunk()?);
            let key = rest.split_off(..usize::from(header as u16))?;
            let value = match (header >> 16) as u16 {
                REMOVED => None,
                bytes => rest.split_off(..usize::from(bytes)),
            };
            Some((key, value))
        })
    }

    /// Frees most of a large buffer.
    pub fn shrink(&mut self) {
        self.changes.shrink_to(BYTES_KEPT);
    }

    /// Forgets all changes.
    #[inline]
    pub fn clear(&mut self) {
        self.changes.clear();
        (self.len, self.has_removals) = (0, false);
    }
}
