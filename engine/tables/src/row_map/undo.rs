//! [`Undo`]: the rows that some writes have replaced.
//!
//! ```text
//! change = key | old value, if it is packed | length of the key u16 | tag u16
//! ```

use super::{PACKED_VALUE_BYTES_MAX, Value};

/// Maximum size of the buffers that are kept for the next command. A node may have thousands of them.
const KEPT_BYTES_MAX: usize = 4 << 10;

// Any other tag is the length of a packed value.
const ABSENT: u16 = u16::MAX;
const LARGE: u16 = u16::MAX - 1;

/// The rows that some writes have replaced, kept so that the writes can be undone.
#[derive(Debug, Default)]
pub struct Undo {
    changes: Vec<u8>,
    /// A command may remove far more than it may write. Separate copies reuse the memory that it frees.
    large_values: Vec<Box<[u8]>>,
}

impl Undo {
    /// Records the `old` value of `key`, which is `None` if the map had no such row.
    #[inline]
    pub fn note(&mut self, key: &[u8], old: Value<'_>) {
        if self.changes.capacity() == 0 {
            self.changes.reserve(KEPT_BYTES_MAX / 16);
        }
        self.changes.extend_from_slice(key);
        let tag = match old {
            None => ABSENT,
            Some(value) if value.len() > PACKED_VALUE_BYTES_MAX => {
                self.large_values.push(value.into());
                LARGE
            }
            Some(value) => {
                self.changes.extend_from_slice(value);
                value.len() as u16
            }
        };
        let key_bytes = u16::try_from(key.len()).expect("the caller limits the size of keys");
        self.changes
            .extend_from_slice(&(u32::from(tag) << 16 | u32::from(key_bytes)).to_le_bytes());
    }

    /// Passes the changes to `restore`, from the latest.
    pub fn unwind(mut self, mut restore: impl FnMut(&[u8], Value<'_>)) {
        let mut rest = &self.changes[..];
        while let Some((change, &[a, b, c, d])) = rest.split_last_chunk() {
            let (key_bytes, tag) = (u16::from_le_bytes([a, b]), u16::from_le_bytes([c, d]));
            // Each large value is freed as soon as it is copied.
            let large = if tag == LARGE { self.large_values.pop() } else { None };
            let (before, old) = match tag {
                ABSENT | LARGE => (change, large.as_deref()),
                bytes => {
                    let (before, value) = change.split_at(change.len() - usize::from(bytes));
                    (before, Some(value))
                }
            };
            let (earlier, key) = before.split_at(before.len() - usize::from(key_bytes));
            restore(key, old);
            rest = earlier;
        }
    }

    /// Forgets all changes, and frees the buffers if they are large.
    #[inline]
    pub fn clear(&mut self) {
        let list_bytes = self.large_values.capacity() * size_of::<Box<[u8]>>();
        if self.changes.capacity() + list_bytes > KEPT_BYTES_MAX {
            *self = Self::default();
        }
        self.changes.clear();
        self.large_values.clear();
    }
}
