//! [`Undo`]: the rows that the current command has replaced.

use std::ops::Range;

use super::Value;

/// Maximum size of each buffer that is kept for the next command. A node may have thousands of them.
const KEPT_BYTES_MAX: usize = 4 << 10;

#[derive(Debug, Default)]
pub(crate) struct Undo {
    /// The keys, and the first old values.
    bytes: Vec<u8>,
    changes: Vec<Change>,
}

#[derive(Debug)]
struct Change {
    /// The place of the key in the buffer.
    key: Range<usize>,
    old: Option<Option<OldValue>>,
}

#[derive(Debug)]
enum OldValue {
    AfterKey,
    /// A command may remove far more than it may write. Separate copies reuse the memory that it frees.
    Separate(Box<[u8]>),
}

impl Undo {
    /// Records the `old` value of `key`, which is `None` if the map had no such row.
    #[inline]
    pub fn note(&mut self, key: &[u8], old: Option<Value<'_>>) {
        if self.bytes.capacity() == 0 {
            self.bytes.reserve(KEPT_BYTES_MAX / 16);
        }
        self.bytes.extend_from_slice(key);
        let key = self.bytes.len() - key.len()..self.bytes.len();
        let keep = |value: &[u8]| {
            if key.end + value.len() > KEPT_BYTES_MAX {
                return OldValue::Separate(value.into());
            }
            self.bytes.extend_from_slice(value);
            OldValue::AfterKey
        };
        let old = old.map(|value| value.map(keep));
        self.changes.push(Change { key, old });
    }

    #[cfg(feature = "store")]
    pub fn keys(&self) -> impl Iterator<Item = &[u8]> {
        self.changes.iter().map(|change| &self.bytes[change.key.clone()])
    }

    /// Passes what was noted to `restore`, from the latest change.
    pub fn unwind(mut self, mut restore: impl FnMut(&[u8], Option<Value<'_>>)) {
        while let Some(Change { key, old }) = self.changes.pop() {
            let old = old.as_ref().map(|value| match value.as_ref()? {
                OldValue::AfterKey => Some(&self.bytes[key.end..]),
                OldValue::Separate(value) => Some(&value[..]),
            });
            restore(&self.bytes[key.clone()], old);
            self.bytes.truncate(key.start);
        }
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
