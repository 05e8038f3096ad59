//! [`Recycler`]: reuses buffers once their slices are dropped.
//!
//! Entries and outgoing frames are slices of larger buffers, which become free in about the order in
//! which they were filled. An allocator would return them to the system, and the next ones would cost
//! a page fault for each page.

use std::collections::VecDeque;

use bytes::BytesMut;

use crate::limits::RECYCLED_BYTES_MAX;

/// The earlier buffers of one writer.
#[derive(Debug, Default)]
pub struct Recycler {
    /// Each buffer with its size, oldest first.
    retired: VecDeque<(BytesMut, usize)>,
    retired_bytes: usize,
    /// The size of the buffer that was handed out last.
    current_bytes: usize,
    is_used: bool,
}

impl Recycler {
    /// Replaces `buffer` with one that has the same content, and a total capacity of at least `bytes`.
    pub fn renew(&mut self, buffer: &mut BytesMut, bytes: usize) {
        // Four size classes per power of two waste at most a quarter.
        let bytes = bytes.next_multiple_of(bytes.next_power_of_two().div_ceil(8));
        let mut next = self.reclaim(bytes).unwrap_or_else(|| BytesMut::with_capacity(bytes));
        next.extend_from_slice(buffer);
        let mut old = std::mem::replace(buffer, next);
        old.clear();
        if let old_bytes @ 1.. = std::mem::replace(&mut self.current_bytes, bytes) {
            self.retired.push_back((old, old_bytes));
            self.retired_bytes += old_bytes;
        }
        while self.retired_bytes > RECYCLED_BYTES_MAX
            && let Some((_, bytes)) = self.retired.pop_front()
        {
            self.retired_bytes -= bytes;
        }
        self.is_used = true;
    }

    /// Takes the newest free buffer of this size, which is the most likely to be in a CPU cache.
    fn reclaim(&mut self, bytes: usize) -> Option<BytesMut> {
        let is_free =
            |(buffer, size): &mut (BytesMut, usize)| *size == bytes && buffer.try_reclaim(bytes);
        let at = self.retired.iter_mut().rposition(is_free)?;
        self.retired_bytes -= bytes;
        self.retired.remove(at).map(|(buffer, _)| buffer)
    }

    /// Frees the buffers, and returns true, if none was needed since the last call.
    pub fn release_if_idle(&mut self) -> bool {
        let is_idle = !std::mem::take(&mut self.is_used);
        if is_idle {
            (self.retired, self.retired_bytes) = Default::default();
        }
        is_idle
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BYTES: usize = 64 << 10;

    #[test]
    fn a_buffer_is_reused_only_after_its_slices_are_dropped() {
        let (mut recycler, mut buffer) = (Recycler::default(), BytesMut::new());
        let mut fill = || {
            recycler.renew(&mut buffer, BYTES);
            assert!(recycler.retired_bytes <= RECYCLED_BYTES_MAX);
            buffer.extend_from_slice(b"ab");
            buffer.split_to(buffer.len() - 1).freeze()
        };
        let mut slices: Vec<_> = (0..2 * RECYCLED_BYTES_MAX / BYTES).map(|_| fill()).collect();
        assert!(
            slices[1..].iter().all(|slice| slice == "ba"),
            "the unfinished rest is carried over"
        );
        let freed = slices.remove(slices.len() - 3).as_ptr();
        assert_eq!(fill().as_ptr(), freed);
        assert_eq!([(); 2].map(|()| recycler.release_if_idle()), [false, true]);
        assert!(recycler.retired.is_empty());
    }
}
