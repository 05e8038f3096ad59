//! Compact storage for a key, its value and its deadline.
//!
//! A value of up to [`SHORT_BYTES_MAX`] bytes shares one allocation with its key, and is copied
//! whenever its length changes. A longer value is reference counted, so that other keys and a
//! snapshot in progress can share it. It is edited in place, after one copy if it is shared.

use std::sync::Arc;

use super::longest::{SHORT_BYTES_MAX, note_value};

const DEADLINE_BYTES: usize = 8;

/// Approximate allocator overhead of a small allocation: one word plus half the size granularity.
const ALLOCATION_BYTES: usize = 16;

/// Flag in [`Record::head`]: a short record stores a deadline after its value.
const EXPIRES: u32 = 1 << 31;
/// Flag in [`Record::head`]: the value was modified in place, for example by `APPEND`. Only
/// `OBJECT` exposes this.
const EDITED: u32 = 1 << 30;

#[derive(Clone, Debug)]
pub(super) struct Record {
    body: Body,
    /// Length of the key, with [`EXPIRES`] and [`EDITED`].
    head: u32,
    /// Hash of the key, used to find its index entry without reading the key.
    pub(super) hash: u32,
}

#[derive(Clone, Debug)]
enum Body {
    /// Key, value, and the deadline if there is one.
    Short(Box<[u8]>),
    Long(Box<Long>),
}

#[derive(Clone, Debug)]
struct Long {
    key: Box<[u8]>,
    /// Not an `Rc`, because another thread frees the records of a flushed shard.
    value: Arc<Vec<u8>>,
    deadline_ms: Option<u64>,
}

impl Record {
    pub(super) fn new(hash: u32, key: &[u8], value: &[u8], deadline_ms: Option<u64>) -> Self {
        if value.len() > SHORT_BYTES_MAX {
            return Self::sharing(hash, key, Arc::new(value.to_vec()), deadline_ms);
        }
        let head = u32::try_from(key.len()).expect("key length is bounded by the payload size");
        let (deadline, flag) = match deadline_ms {
            None => (&[][..], 0),
            Some(deadline) => (&deadline.to_le_bytes()[..], EXPIRES),
        };
        let bytes = [key, value, deadline].concat().into_boxed_slice();
        Self { body: Body::Short(bytes), head: head | flag, hash }
    }

    /// Creates a record for a value that is longer than [`SHORT_BYTES_MAX`], without copying it.
    pub(super) fn sharing(
        hash: u32,
        key: &[u8],
        value: Arc<Vec<u8>>,
        deadline_ms: Option<u64>,
    ) -> Self {
        let head = u32::try_from(key.len()).expect("key length is bounded by the payload size");
        note_value(value.len());
        Self {
            body: Body::Long(Box::new(Long { key: key.into(), value, deadline_ms })),
            head,
            hash,
        }
    }

    /// Returns a record with the same value and deadline for another key.
    pub(super) fn with_key(&self, hash: u32, key: &[u8]) -> Self {
        match &self.body {
            Body::Short(_) => Self::new(hash, key, self.value(), self.deadline_ms()),
            Body::Long(long) => Self::sharing(hash, key, long.value.clone(), long.deadline_ms),
        }
    }

    fn key_bytes(&self) -> usize {
        (self.head & !(EXPIRES | EDITED)) as usize
    }

    /// Returns the number of bytes that follow the value in a short record.
    fn tail_bytes(&self) -> usize {
        if self.head & EXPIRES == 0 { 0 } else { DEADLINE_BYTES }
    }

    pub(super) fn key(&self) -> &[u8] {
        match &self.body {
            Body::Short(bytes) => &bytes[..self.key_bytes()],
            Body::Long(long) => &long.key,
        }
    }

    pub(super) fn value(&self) -> &[u8] {
        match &self.body {
            Body::Short(bytes) => &bytes[self.key_bytes()..bytes.len() - self.tail_bytes()],
            Body::Long(long) => &long.value,
        }
    }

    /// Returns the deadline in milliseconds since 1970, or `None` if the key never expires.
    pub(super) fn deadline_ms(&self) -> Option<u64> {
        match &self.body {
            Body::Long(long) => long.deadline_ms,
            Body::Short(_) if self.head & EXPIRES == 0 => None,
            Body::Short(bytes) => bytes.last_chunk().map(|bytes| u64::from_le_bytes(*bytes)),
        }
    }

    /// Returns whether the key has expired at `at_ms` and so counts as absent.
    pub(super) fn is_due(&self, at_ms: u64) -> bool {
        self.deadline_ms().is_some_and(|deadline| deadline <= at_ms)
    }

    /// Replaces the value and deadline, in place if their lengths are unchanged.
    pub(super) fn set(&mut self, value: &[u8], deadline_ms: Option<u64>) {
        let (start, tail_bytes) = (self.key_bytes(), self.tail_bytes());
        if let Body::Short(bytes) = &mut self.body
            && bytes.len() == start + value.len() + tail_bytes
            && deadline_ms.is_some() == (tail_bytes > 0)
        {
            let (old, deadline) = bytes[start..].split_at_mut(value.len());
            old.copy_from_slice(value);
            self.head &= !EDITED;
            if let Some(new) = deadline_ms {
                deadline.copy_from_slice(&new.to_le_bytes());
            }
        } else if let Body::Long(long) = &mut self.body
            && value.len() > SHORT_BYTES_MAX
        {
            note_value(value.len());
            (long.value, long.deadline_ms) = (Arc::new(value.to_vec()), deadline_ms);
        } else {
            *self = Self::new(self.hash, self.key(), value, deadline_ms);
        }
    }

    /// Replaces the deadline.
    pub(super) fn set_deadline(&mut self, deadline_ms: Option<u64>) {
        match &mut self.body {
            Body::Long(long) => long.deadline_ms = deadline_ms,
            Body::Short(_) => {
                let edited = self.head & EDITED;
                *self = Self::new(self.hash, self.key(), self.value(), deadline_ms);
                self.head |= edited;
            }
        }
    }

    /// Returns whether the value was modified in place since it was last set.
    pub(super) fn is_edited(&self) -> bool {
        self.head & EDITED != 0
    }

    /// Edits the value. A long value is edited in place.
    pub(super) fn change(&mut self, change: impl FnOnce(&mut Vec<u8>)) {
        if let Body::Long(long) = &mut self.body {
            change(Arc::make_mut(&mut long.value));
            return note_value(long.value.len());
        }
        let mut value = self.value().to_vec();
        change(&mut value);
        self.set(&value, self.deadline_ms());
        self.head |= EDITED;
    }

    /// Returns the combined size of the key and value.
    pub(super) fn bytes(&self) -> usize {
        self.key().len() + self.value().len()
    }

    /// Returns the part of [`Record::memory_bytes`] that a clone shares with this record.
    pub(super) fn shared_bytes(&self) -> usize {
        match &self.body {
            Body::Short(_) => 0,
            Body::Long(long) => {
                // Two reference counts and the vector, then its buffer.
                size_of::<([usize; 2], Vec<u8>)>() + long.value.capacity() + 2 * ALLOCATION_BYTES
            }
        }
    }

    /// Returns the record's approximate memory use. A shared value counts in full.
    pub(super) fn memory_bytes(&self) -> usize {
        size_of::<Self>()
            + match &self.body {
                Body::Short(bytes) => bytes.len() + ALLOCATION_BYTES,
                Body::Long(long) => {
                    size_of::<Long>() + long.key.len() + 2 * ALLOCATION_BYTES + self.shared_bytes()
                }
            }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn it_takes_little_memory_itself() {
        assert_eq!(size_of::<Record>(), 24);
    }

    fn length() -> impl Strategy<Value = usize> {
        prop_oneof![0..20_usize, SHORT_BYTES_MAX - 2..SHORT_BYTES_MAX + 3]
    }

    proptest! {
        #[test]
        fn it_holds_what_it_was_given_last(
            key_bytes in 0..40_usize,
            steps in prop::collection::vec((0..3_u8, length(), prop::option::of(any::<u64>())), 1..8),
        ) {
            let key = vec![7; key_bytes];
            let (mut value, mut deadline_ms) = (Vec::new(), None);
            let mut record = Record::new(5, &key, &value, deadline_ms);
            for (nth, (kind, length, new_ms)) in (0_u8..).zip(steps) {
                match kind {
                    0 => {
                        (value, deadline_ms) = (vec![nth; length], new_ms);
                        record.set(&value, deadline_ms);
                    }
                    1 => {
                        deadline_ms = new_ms;
                        record.set_deadline(deadline_ms);
                    }
                    _ => {
                        value.resize(value.len() + length, nth);
                        record.change(|value| value.resize(value.len() + length, nth));
                    }
                }
                prop_assert_eq!((record.key(), record.value()), (&key[..], &value[..]));
                prop_assert_eq!((record.deadline_ms(), record.hash), (deadline_ms, 5));
                prop_assert_eq!(record.bytes(), key.len() + value.len());
                prop_assert_eq!(record.is_due(9), deadline_ms.is_some_and(|deadline| deadline <= 9));
                prop_assert!(record.memory_bytes() > record.bytes());
            }
        }
    }
}
