//! The memory of a `Batch`.
//!
//! Allocators return large blocks to the system, so a new large buffer costs a page fault per page.
//! That takes longer than replicating its contents. Large buffers are therefore reused. A caller's
//! thread fills a buffer and a core drops it, so the spares belong to the whole process. Each slot
//! is one atomic pointer, and no thread waits for another.
//!
//! Cores free the spares when they go unused. A process that only runs a client keeps them.

use std::cell::Cell;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::{Bytes, BytesMut};
use coracle_wal::limits::LARGE_BUFFER_BYTES;
use coracle_wal::prefetch;
use crossbeam_utils::atomic::AtomicCell;

use crate::collections::payloads::LENGTH_BYTES;
use crate::limits::{BATCH_BYTES_MAX, SMALLER_SPARE_BATCHES_MAX, SPARE_BATCHES_MAX};

const SLOTS: usize = SPARE_BATCHES_MAX + SMALLER_SPARE_BATCHES_MAX;

static SPARES: Spares = Spares::new();

thread_local! {
    /// [`Spares::returned`] at this thread's last call of [`release_unused`].
    static SEEN: Cell<usize> = const { Cell::new(0) };
}

/// Frees the spare buffers if none was added since this thread's last call.
pub fn release_unused() {
    SEEN.set(SPARES.release_unless_used_since(SEEN.get()));
}

/// A batch's commands, each prefixed with its length.
#[derive(Clone, Debug, Default)]
pub struct Buffer(Vec<u8>);

impl Buffer {
    /// Creates an empty buffer with room for at least `bytes` bytes.
    pub fn with_capacity(bytes: usize) -> Self {
        Self(SPARES.take(bytes))
    }

    /// Returns room for exactly `bytes`, into which a batch is received. [`From`] takes it back.
    ///
    /// Similar sizes are rounded to the same, so that they find each other's spares. Little is added
    /// to a batch that `is_kept` in the log.
    pub fn lend(bytes: usize, is_kept: bool) -> BytesMut {
        let steps = if is_kept || bytes > BATCH_BYTES_MAX { 16 } else { 1 };
        let rounded = bytes.next_multiple_of(bytes.next_power_of_two().div_ceil(steps));
        let mut room = BytesMut::from(Bytes::from(SPARES.take(rounded)));
        drop(room.split_off(bytes));
        room
    }

    /// Appends a command, which must not take the buffer beyond [`BATCH_BYTES_MAX`].
    #[inline]
    pub fn pack(&mut self, tag: Option<u8>, command: &[u8]) {
        let length = tag.iter().len() + command.len();
        let bytes = LENGTH_BYTES + length;
        if self.0.capacity() - self.0.len() < bytes {
            self.grow(bytes);
        }
        self.0.extend_from_slice(&(length as u32).to_le_bytes());
        if let Some(tag) = tag {
            self.0.push(tag);
        }
        self.0.extend_from_slice(command);
        prefetch::ahead_of(&self.0[self.0.len() - bytes..]);
    }

    /// Appends a part of a command, for which the buffer should have room.
    #[inline]
    pub fn extend(&mut self, bytes: &[u8]) {
        self.0.extend_from_slice(bytes);
    }

    #[cold]
    fn grow(&mut self, bytes: usize) {
        let capacity = (self.0.len() + bytes).next_power_of_two().min(BATCH_BYTES_MAX);
        let mut larger = Self::with_capacity(capacity);
        larger.0.extend_from_slice(&self.0);
        *self = larger;
    }

    /// Returns the contents as `Bytes`. The log retains them and accounts for their length, not
    /// their capacity, so a buffer that is more than half empty is copied into a smaller one.
    pub fn freeze(mut self) -> Bytes {
        if self.0.capacity() > 2 * self.0.len() + 64 {
            Bytes::copy_from_slice(&self.0)
        } else if self.0.capacity() < LARGE_BUFFER_BYTES {
            std::mem::take(&mut self.0).into()
        } else {
            Bytes::from_owner(self)
        }
    }
}

impl From<BytesMut> for Buffer {
    fn from(lent: BytesMut) -> Self {
        Self(lent.into())
    }
}

impl AsRef<[u8]> for Buffer {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}

impl Drop for Buffer {
    fn drop(&mut self) {
        SPARES.put(std::mem::take(&mut self.0));
    }
}

struct Spare(Vec<u8>);

struct Spares {
    slots: [AtomicCell<Option<Box<Spare>>>; SLOTS],
    /// The number of buffers that were ever added.
    returned: AtomicUsize,
}

const _: () = assert!(AtomicCell::<Option<Box<Spare>>>::is_lock_free());

impl Spares {
    const fn new() -> Self {
        let slots = [const { AtomicCell::new(None) }; SLOTS];
        Self { slots, returned: AtomicUsize::new(0) }
    }

    /// Returns an empty buffer with room for `bytes`, and at most an eighth more.
    fn take(&self, bytes: usize) -> Vec<u8> {
        if bytes >= LARGE_BUFFER_BYTES {
            for slot in &self.slots {
                let Some(spare) = slot.take() else { continue };
                if (bytes..=bytes + bytes / 8).contains(&spare.0.capacity()) {
                    return spare.0;
                }
                slot.store(Some(spare));
            }
        }
        Vec::with_capacity(bytes)
    }

    fn put(&self, mut buffer: Vec<u8>) {
        if (LARGE_BUFFER_BYTES..=BATCH_BYTES_MAX).contains(&buffer.capacity()) {
            buffer.clear();
            let slots = match buffer.capacity() > BATCH_BYTES_MAX / 4 {
                true => &self.slots[..SPARE_BATCHES_MAX],
                false => &self.slots[SPARE_BATCHES_MAX..],
            };
            self.returned.fetch_add(1, Ordering::Relaxed);
            // Each spare moves on by one slot until one is free, so the oldest is dropped first.
            slots.iter().try_fold(Box::new(Spare(buffer)), |spare, slot| slot.swap(Some(spare)));
        }
    }

    /// Frees all spare buffers if the count of buffers ever added is still `seen`. Returns the
    /// current count.
    fn release_unless_used_since(&self, seen: usize) -> usize {
        let returned = self.returned.load(Ordering::Relaxed);
        if returned == seen {
            self.slots.iter().for_each(|slot| slot.store(None));
        }
        returned
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LARGE: usize = LARGE_BUFFER_BYTES;

    #[test]
    fn a_spare_is_reused_empty_and_only_for_a_similar_size() {
        let (spares, capacity) = (Spares::new(), 2 * LARGE + 1);
        spares.put(vec![7; capacity]);
        assert_eq!(spares.take(LARGE).capacity(), LARGE);
        assert_eq!(spares.take(4 * LARGE).capacity(), 4 * LARGE);
        let reused = spares.take(2 * LARGE);
        assert_eq!((reused.capacity(), reused.len()), (capacity, 0));
        assert_eq!(spares.take(2 * LARGE).capacity(), 2 * LARGE, "it was taken");
        spares.put(Vec::with_capacity(BATCH_BYTES_MAX + 1));
        assert_eq!(spares.take(BATCH_BYTES_MAX).capacity(), BATCH_BYTES_MAX, "too large to keep");
    }

    #[test]
    fn spares_are_freed_after_a_period_without_use() {
        let spares = Spares::new();
        (0..2).for_each(|_| spares.put(Vec::with_capacity(LARGE + 1)));
        let seen = spares.release_unless_used_since(0);
        assert_eq!(spares.take(LARGE).capacity(), LARGE + 1);
        spares.release_unless_used_since(seen);
        assert_eq!(spares.take(LARGE).capacity(), LARGE);
    }

    #[test]
    fn a_lent_buffer_comes_back_whole() {
        let mut room = Buffer::lend(2 * LARGE - 1, true);
        assert_eq!(room.capacity(), 2 * LARGE - 1);
        room.extend_from_slice(b"received");
        let (place, buffer) = (room.as_ptr(), Buffer::from(room));
        assert_eq!((buffer.0.as_ptr(), buffer.as_ref()), (place, &b"received"[..]));
        assert!(buffer.0.capacity() >= 2 * LARGE);
    }

    #[test]
    fn commands_survive_growth_and_freezing() {
        let mut buffer = Buffer::default();
        (0..=255).for_each(|byte| buffer.pack(None, &[byte; 2044]));
        let frozen = buffer.freeze();
        assert_eq!(frozen.len(), 256 * 2048);
        for (byte, packed) in (0..=255).zip(frozen.chunks(2048)) {
            assert_eq!((&packed[..4], &packed[4..]), (&[0xfc, 7, 0, 0][..], &[byte; 2044][..]));
        }
    }
}
