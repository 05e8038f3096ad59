//! [`Flushed`]: a write buffer that stays in memory after its flush.

use std::sync::Arc;

use coracle_tables::row_map::Value;
use xxhash_rust::xxh3::xxh3_64;

use super::limits::FLUSHED_FILTER_ONE_IN;
use super::word_filter;
use super::write_buffer::Writes;

pub(super) struct Flushed {
    writes: Arc<Writes>,
    /// A [filter](word_filter) of the keys. In a large table, most keys are not among the
    /// writes, and a search would wait for memory at each level.
    filter: Box<[u64]>,
}

impl Flushed {
    pub fn new(writes: Arc<Writes>) -> Self {
        let words = writes.memory_bytes() / FLUSHED_FILTER_ONE_IN / size_of::<u64>();
        let mut filter = vec![0; words.clamp(1, u32::MAX as usize)].into_boxed_slice();
        for (key, _) in writes.iter() {
            let (word, bits) = place(key, filter.len());
            filter[word] |= bits;
        }
        Self { writes, filter }
    }

    #[inline]
    pub fn get(&self, key: &[u8]) -> Option<Value<'_>> {
        let (word, bits) = place(key, self.filter.len());
        if self.filter[word] & bits == bits { self.writes.get(key) } else { None }
    }

    pub fn memory_bytes(&self) -> usize {
        self.writes.memory_bytes() + size_of_val(&*self.filter)
    }
}

/// Returns the word of `key` in a filter of this many `words`, and its bits there.
#[inline]
fn place(key: &[u8], words: usize) -> (usize, u64) {
    word_filter::place::<3>(xxh3_64(key), words)
}
