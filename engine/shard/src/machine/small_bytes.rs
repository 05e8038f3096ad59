//! [`SmallBytes`]: the key or the value of a reserved row. Most are short, and need no allocation.

use std::cmp::Ordering;
use std::ops::Deref;
use std::sync::Arc;

const SHORT_BYTES_MAX: usize = 38;

/// Bytes that are cheap to clone and to compare.
#[derive(Clone, Debug)]
pub(crate) enum SmallBytes {
    /// The length, and the bytes with zeroes after them.
    Short(u8, [u8; SHORT_BYTES_MAX]),
    Long(Arc<[u8]>),
}

impl SmallBytes {
    pub(crate) const EMPTY: Self = Self::Short(0, [0; SHORT_BYTES_MAX]);

    /// Joins `first` and `rest`.
    #[inline]
    pub(crate) fn joined(first: &[u8], rest: &[u8]) -> Self {
        let (mut bytes, len) = ([0; SHORT_BYTES_MAX], first.len() + rest.len());
        if len > SHORT_BYTES_MAX {
            return Self::Long(if first.is_empty() {
                rest.into()
            } else {
                [first, rest].concat().into()
            });
        }
        bytes[..first.len()].copy_from_slice(first);
        bytes[first.len()..len].copy_from_slice(rest);
        Self::Short(len as u8, bytes)
    }
}

impl From<&[u8]> for SmallBytes {
    #[inline]
    fn from(bytes: &[u8]) -> Self {
        Self::joined(&[], bytes)
    }
}

impl Deref for SmallBytes {
    type Target = [u8];

    #[inline]
    fn deref(&self) -> &[u8] {
        match self {
            Self::Short(len, bytes) => &bytes[..usize::from(*len)],
            Self::Long(bytes) => bytes,
        }
    }
}

impl Ord for SmallBytes {
    /// Orders like bytes. Short ones are compared by words, which is much faster than a call.
    #[inline]
    fn cmp(&self, other: &Self) -> Ordering {
        let (Self::Short(len, bytes), Self::Short(other_len, others)) = (self, other) else {
            return self[..].cmp(other);
        };
        for start in [0, 8, 16, 24, SHORT_BYTES_MAX - 8] {
            let word = |it: &[u8]| it[start..].first_chunk().map(|it| u64::from_be_bytes(*it));
            if word(bytes) != word(others) {
                return word(bytes).cmp(&word(others));
            }
        }
        len.cmp(other_len)
    }
}

impl PartialOrd for SmallBytes {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for SmallBytes {
    fn eq(&self, other: &Self) -> bool {
        self[..] == other[..]
    }
}

impl Eq for SmallBytes {}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn they_are_ordered_like_their_bytes() {
        let with_last = |len, last| [vec![0; len], vec![last]].concat();
        let all = Vec::from_iter((0..42).flat_map(|len| [0, 1, 255].map(|it| with_last(len, it))));
        for (first, second) in all.iter().flat_map(|first| all.iter().map(move |it| (first, it))) {
            assert_eq!(
                SmallBytes::from(&first[..]).cmp(&SmallBytes::from(&second[..])),
                first.cmp(second)
            );
        }
    }
}
