//! [`Batch`]: a few small changes, which a map can [apply together](super::RowMap::apply).
//!
//! ```text
//! change = length of the key u16 | length of the value u16, or REMOVED | key | value
//! ```

use super::{BATCH_ROWS_MAX, PACKED_VALUE_BYTES_MAX, Value};

const REMOVED: u16 = u16::MAX;

/// The size at which a batch is full. A node may have thousands of these buffers.
const BYTES_MAX: usize = 2 << 10;

/// Rows to set or to remove, in order.
#[derive(Debug, Default)]
pub struct Batch {
    changes: Vec<u8>,
    len: usize,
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
        self.changes.extend_from_slice(&header.to_le_bytes());
        self.changes.extend_from_slice(key);
        self.changes.extend_from_slice(value.unwrap_or_default());
        self.len += 1;
    }

    /// Returns true if it has no changes.
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Returns true if it must be applied before the next change.
    #[inline]
    pub fn is_full(&self) -> bool {
        self.len >= BATCH_ROWS_MAX || self.changes.len() >= BYTES_MAX
    }

    /// Returns each key, with its value unless it is removed.
    #[inline]
    pub fn iter(&self) -> impl Iterator<Item = (&[u8], Value<'_>)> {
        let mut rest = &self.changes[..];
        std::iter::from_fn(move || {
            let header = u32::from_le_bytes(*rest.split_off(..size_of::<u32>())?.first_chunk()?);
            let key = rest.split_off(..usize::from(header as u16))?;
            let value = match (header >> 16) as u16 {
                REMOVED => None,
                bytes => rest.split_off(..usize::from(bytes)),
            };
            Some((key, value))
        })
    }

    /// Forgets all changes.
    #[inline]
    pub fn clear(&mut self) {
        self.changes.clear();
        self.len = 0;
    }
}
