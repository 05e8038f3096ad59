//! The hash function of digests. Replicas of different releases compare it, so it must not change.

use std::any::type_name;
use std::collections::{LinkedList, VecDeque};

use ciborium_ll::Header;

use super::encode::Sink;
use super::{Reason, pauses};

/// A hash that detects accidental differences. It is not collision resistant.
#[derive(Default)]
pub(super) struct Hasher {
    state: u64,
    orders_lists: bool,
}

impl Hasher {
    /// Returns a hasher that notices the order within [lists](is_list).
    pub fn with_order() -> Self {
        Self { state: 0, orders_lists: true }
    }

    #[inline]
    pub fn finish(mut self) -> u64 {
        self.mix(0);
        self.state
    }

    /// Adds a part of a string. Its end must be passed to [`Sink::bytes`].
    #[inline]
    pub fn words(&mut self, words: &[[u8; 8]]) {
        for word in words {
            self.mix(u64::from_le_bytes(*word));
        }
    }
}

impl Sink for Hasher {
    #[inline]
    fn orders<I>(&self) -> bool {
        self.orders_lists && is_list::<I>()
    }

    #[inline]
    fn mark(&self) -> u64 {
        self.state
    }

    fn rewind(&mut self, mark: u64) {
        self.state = mark;
    }

    #[inline]
    fn header(&mut self, header: Header) {
        let (kind, word) = match header {
            Header::Positive(number) => (1, number),
            Header::Negative(number) => (2, number),
            // The bits of a computed NaN depend on the processor.
            Header::Float(number) => (3, if number.is_nan() { u64::MAX } else { number.to_bits() }),
            Header::Simple(value) => (4, value.into()),
            Header::Tag(tag) => (5, tag),
            Header::Bytes(len) => (6, len.unwrap_or(0) as u64),
            Header::Text(len) => (7, len.unwrap_or(0) as u64),
            // It does not matter whether a collection knows its length in advance.
            Header::Array(_) => (8, 0),
            Header::Map(_) => (9, 0),
            Header::Break => return,
        };
        self.mix(kind);
        self.mix(word);
    }

    #[inline]
    fn bytes(&mut self, bytes: &[u8]) {
        let (words, rest) = bytes.as_chunks();
        self.words(words);
        self.mix(rest.iter().fold(0, |word, byte| (word << 8) | u64::from(*byte)));
    }

    #[inline]
    fn proceed(&mut self) -> Result<(), Reason> {
        pauses::count_item();
        Ok(())
    }

    #[inline]
    fn take_hash(&mut self) -> u64 {
        self.mix(0);
        std::mem::take(&mut self.state)
    }

    #[inline]
    fn mix(&mut self, word: u64) {
        let product = u128::from(self.state ^ word ^ 0x243f_6a88_85a3_08d3) * 0x9e37_79b9_7f4a_7c15;
        self.state = product as u64 ^ (product >> 64) as u64;
    }
}

/// Returns true if a collection that is passed to serde as an `I` has an order of its own. Serde shows a `Vec`
/// and a `HashSet` alike, so only the name of the type tells them apart. An unknown type may be a set.
fn is_list<I>() -> bool {
    let name = type_name::<I>();
    // The compiler chooses the paths, so they are taken from examples.
    let examples = [
        type_name::<&Vec<()>>(),
        type_name::<&VecDeque<()>>(),
        type_name::<&LinkedList<()>>(),
        type_name::<&[()]>(),
    ];
    let starts = examples.into_iter().filter_map(|example| example.split("()").next());
    let mut elements = starts.filter_map(|start| name.strip_prefix(start));
    // A list of references was collected for the encoding, perhaps from a hash map.
    elements.any(|element| !element.contains('&'))
}
