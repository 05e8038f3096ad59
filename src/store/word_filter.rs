//! The layout of a Bloom filter in which each key uses one word, so that a lookup waits for memory once.

/// Returns the word of a key with this `hash` in a filter of this many `words`, and its `BITS` bits there.
#[inline]
pub(super) fn place<const BITS: u32>(hash: u64, words: usize) -> (usize, u64) {
    let bits = (0..BITS).fold(0, |bits, n| bits | 1 << (hash >> (6 * n) & 63));
    ((((hash >> 32) * words as u64) >> 32) as usize, bits)
}
