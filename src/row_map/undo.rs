//! [`Undo`]: the rows that the current command has replaced.

use super::Value;

/// Maximum size of each buffer that is kept for the next command. A node may have thousands of them.
const KEPT_BYTES_MAX: usize = 4 << 10;

#[derive(Debug, Default)]
pub(crate) struct Undo {
    /// Each key, followed by its old value.
    bytes: Vec<u8>,
    changes: Vec<Change>,
}

#[derive(Clone, Copy, Debug)]
struct Change {
    key_bytes: u32,
    value_bytes: Option<Option<u32>>,
}

impl Undo {
    /// Records the `old` value of `key`, which is `None` if the map had no such row.
    #[inline]
    pub fn note(&mut self, key: &[u8], old: Option<Value<'_>>) {
        if self.bytes.capacity() == 0 {
            self.bytes.reserve(KEPT_BYTES_MAX / 16);
        }
        self.bytes.extend_from_slice(key);
        old.flatten().inspect(|value| self.bytes.extend_from_slice(value));
        let value_bytes = old.map(|value| value.map(|it| it.len() as u32));
        self.changes.push(Change { key_bytes: key.len() as u32, value_bytes });
    }

    /// Returns what was noted, from the latest change.
    pub fn changes(&self) -> impl Iterator<Item = (&[u8], Option<Value<'_>>)> {
        let mut end = self.bytes.len();
        let mut take = move |bytes: u32| {
            end -= bytes as usize;
            &self.bytes[end..][..bytes as usize]
        };
        self.changes.iter().rev().map(move |change| {
            let old = change.value_bytes.map(|bytes| bytes.map(&mut take));
            (take(change.key_bytes), old)
        })
    }

    #[inline]
    pub fn clear(&mut self) {
        if self.bytes.len().max(size_of_val(&*self.changes)) > KEPT_BYTES_MAX {
            *self = Self::default();
        }
        self.bytes.clear();
        self.changes.clear();
    }
}
