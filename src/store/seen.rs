//! [`Seen`]: admits an item to a cache only when it is read for the second time.

use std::sync::atomic::AtomicU32;
use std::sync::atomic::Ordering::Relaxed;

use super::limits::SEEN_ITEMS_MAX;

/// The hashes of the latest items that were read. Threads may lose each other's updates, which affects
/// only the speed.
pub(super) struct Seen(Box<[AtomicU32]>);

impl Seen {
    /// Remembers about as many `items` as the cache holds.
    pub fn new(items: u64) -> Self {
        Self((0..=items.min(SEEN_ITEMS_MAX)).map(|_| AtomicU32::new(0)).collect())
    }

    /// Notes that the item with this `hash` was read, and returns true if it has been before.
    pub fn is_repeated(&self, hash: u64) -> bool {
        let slot = &self.0[(((hash >> 32) * self.0.len() as u64) >> 32) as usize];
        // Unlike a swap, this lets the processor go on while it loads the slot.
        let is_repeated = slot.load(Relaxed) == hash as u32;
        slot.store(hash as u32, Relaxed);
        is_repeated
    }
}
