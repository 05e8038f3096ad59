//! Reuses the large buffers that hold records, because a new one costs a page fault per page.
//!
//! A core fills a buffer and a reader's thread may drop it, so the spares belong to the process.

use std::sync::LazyLock;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use coracle_wal::AlignedBuf;
use coracle_wal::limits::LARGE_BUFFER_BYTES;
use crossbeam_queue::ArrayQueue;

use super::limits::{READ_BYTES_MAX, SPARE_BLOCKS_MAX, SPARE_BUFFERS_MAX};

const SIZES: usize = (READ_BYTES_MAX / LARGE_BUFFER_BYTES).ilog2() as usize + 1;

/// The spares for each power of two.
static SPARES: LazyLock<[ArrayQueue<Vec<u8>>; SIZES]> =
    LazyLock::new(|| [(); SIZES].map(|()| ArrayQueue::new(SPARE_BUFFERS_MAX)));
static SPARE_BLOCKS: LazyLock<ArrayQueue<AlignedBuf>> =
    LazyLock::new(|| ArrayQueue::new(SPARE_BLOCKS_MAX));
/// The number of buffers that were ever returned.
static RETURNED: AtomicUsize = AtomicUsize::new(0);

fn spares_of(capacity: usize) -> Option<&'static ArrayQueue<Vec<u8>>> {
    let size = (capacity / LARGE_BUFFER_BYTES).checked_ilog2()?;
    SPARES.get(size as usize).filter(|_| capacity.is_power_of_two())
}

/// Returns an empty buffer with room for `bytes`.
#[must_use]
pub fn take(bytes: usize) -> Vec<u8> {
    let rounded = bytes.next_power_of_two();
    match spares_of(rounded) {
        Some(spares) => spares.pop().unwrap_or_else(|| Vec::with_capacity(rounded)),
        None => Vec::with_capacity(bytes),
    }
}

/// Shares the content of `buffer`, which becomes a spare when its last slice is dropped.
#[must_use]
pub fn share(buffer: Vec<u8>) -> Bytes {
    match buffer.len() < buffer.capacity() / 4 {
        true => Bytes::copy_from_slice(Shared(buffer).as_ref()),
        false => Bytes::from_owner(Shared(buffer)),
    }
}

/// Returns a buffer of [`READ_BYTES_MAX`] for a direct read.
#[must_use]
pub fn take_blocks() -> AlignedBuf {
    SPARE_BLOCKS.pop().unwrap_or_else(|| AlignedBuf::arbitrary(READ_BYTES_MAX))
}

/// Like [`share`], for a result of [`take_blocks`].
#[must_use]
pub fn share_blocks(buffer: AlignedBuf) -> Bytes {
    Bytes::from_owner(SharedBlocks(Some(buffer)))
}

/// Frees the spares if none was returned since the last call with `seen`.
pub(super) fn release_unused(seen: &mut usize) {
    let returned = RETURNED.load(Ordering::Relaxed);
    if std::mem::replace(seen, returned) == returned && returned > 0 {
        SPARES.iter().for_each(|spares| while spares.pop().is_some() {});
        while SPARE_BLOCKS.pop().is_some() {}
    }
}

struct SharedBlocks(Option<AlignedBuf>);

impl AsRef<[u8]> for SharedBlocks {
    fn as_ref(&self) -> &[u8] {
        self.0.as_deref().unwrap_or_default()
    }
}

impl Drop for SharedBlocks {
    fn drop(&mut self) {
        drop(self.0.take().map(|buffer| SPARE_BLOCKS.push(buffer)));
        RETURNED.fetch_add(1, Ordering::Relaxed);
    }
}

struct Shared(Vec<u8>);

impl AsRef<[u8]> for Shared {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}

impl Drop for Shared {
    fn drop(&mut self) {
        if let Some(spares) = spares_of(self.0.capacity()) {
            self.0.clear();
            drop(spares.push(std::mem::take(&mut self.0)));
            RETURNED.fetch_add(1, Ordering::Relaxed);
        }
    }
}
