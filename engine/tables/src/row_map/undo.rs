//! [`Undo`]: the rows that some writes have replaced.
//!
//! ```text
//! change = key | old value, if it is packed | length of the key u16 | tag u16
//! ```

use super::{PACKED_VALUE_BYTES_MAX, Value};

/// Maximum size of the buffers that are kept for the next command. A node may have thousands of them.
const KEPT_BYTES_MAX: usize = 4 << 10;

const TRAILER_BYTES: usize = 4;

// Any other tag is the length of a packed value.
const ABSENT: u16 = u16::MAX;
const DELETED: u16 = u16::MAX - 1;
const LARGE: u16 = u16::MAX - 2;

/// A key, with its old value if the map had such a row.
type Change<'a> = (&'a [u8], Option<Value<'a>>);

/// The rows that some writes have replaced, kept so that the writes can be undone.
#[derive(Debug, Default)]
pub struct Undo {
    changes: Vec<u8>,
    /// A command may remove far more than it may write. Separate copies reuse the memory that it frees.
    large_values: Vec<Box<[u8]>>,
}

/// A point in an [`Undo`]. The default is its start.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct UndoMark {
    bytes: usize,
    large_values: usize,
}

impl Undo {
    /// Records the `old` value of `key`, which is `None` if the map had no such row.
    #[inline]
    pub fn note(&mut self, key: &[u8], old: Option<Value<'_>>) {
        if self.changes.capacity() == 0 {
            self.changes.reserve(KEPT_BYTES_MAX / 16);
        }
        self.changes.extend_from_slice(key);
        let tag = match old {
            None => ABSENT,
            Some(None) => DELETED,
            Some(Some(value)) if value.len() > PACKED_VALUE_BYTES_MAX => {
                self.large_values.push(value.into());
                LARGE
            }
            Some(Some(value)) => {
                self.changes.extend_from_slice(value);
                value.len() as u16
            }
        };
        let key_bytes = u16::try_from(key.len()).expect("the caller limits the size of keys");
        self.changes
            .extend_from_slice(&(u32::from(tag) << 16 | u32::from(key_bytes)).to_le_bytes());
    }

    /// Returns the point after the last change.
    #[inline]
    pub fn end(&self) -> UndoMark {
        UndoMark { bytes: self.changes.len(), large_values: self.large_values.len() }
    }

    /// Returns the change before `end`, and moves `end` to its start.
    fn previous(&self, end: &mut UndoMark) -> Change<'_> {
        let (rest, trailer) = self.changes[..end.bytes].split_at(end.bytes - TRAILER_BYTES);
        let [key_bytes, tag] = [0, 2].map(|at| u16::from_le_bytes([trailer[at], trailer[at + 1]]));
        let (rest, old) = match tag {
            ABSENT => (rest, None),
            DELETED => (rest, Some(None)),
            LARGE => {
                end.large_values -= 1;
                (rest, Some(Some(&self.large_values[end.large_values][..])))
            }
            bytes => {
                let (rest, value) = rest.split_at(rest.len() - usize::from(bytes));
                (rest, Some(Some(value)))
            }
        };
        end.bytes = rest.len() - usize::from(key_bytes);
        (&rest[end.bytes..], old)
    }

    /// Returns the changes since `start`, from the latest.
    pub fn since(&self, start: UndoMark) -> impl Iterator<Item = Change<'_>> {
        let mut end = self.end();
        std::iter::from_fn(move || (end != start).then(|| self.previous(&mut end)))
    }

    /// Removes the changes since `start`, and passes them to `restore` from the latest.
    pub fn unwind(&mut self, start: UndoMark, mut restore: impl FnMut(&[u8], Option<Value<'_>>)) {
        let mut end = self.end();
        while end != start {
            let (key, old) = self.previous(&mut end);
            restore(key, old);
            self.large_values.truncate(end.large_values);
        }
        self.changes.truncate(start.bytes);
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
