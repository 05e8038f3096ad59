//! Limits the memory of a client's unfinished calls.
//!
//! All shards share [`CLIENT_QUEUE_BYTES_MAX`]. Once that is used up, each shard still has a small
//! reserve, so a shard that is stuck does not lock out the others.

use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;

use super::ClientError;
use crate::limits::{CLIENT_QUEUE_BYTES_MAX, CLIENT_SHARD_RESERVE_BYTES};

/// The memory that the calls to one shard take.
#[derive(Debug)]
pub(super) struct Room {
    used: AtomicUsize,
    used_by_all: Arc<AtomicUsize>,
}

impl Room {
    pub(super) fn new(used_by_all: Arc<AtomicUsize>) -> Arc<Self> {
        Arc::new(Self { used: AtomicUsize::new(0), used_by_all })
    }

    pub(super) fn reserve(self: &Arc<Self>, bytes: usize) -> Result<Permit, ClientError> {
        let mut permit = Permit { room: self.clone(), bytes: 0 };
        permit.grow(bytes).then_some(permit).ok_or(ClientError::Overloaded)
    }

    fn release(&self, bytes: usize) {
        self.used.fetch_sub(bytes, Relaxed);
        self.used_by_all.fetch_sub(bytes, Relaxed);
    }
}

/// Reserved memory, held until a request or a round finishes.
#[derive(Debug)]
pub(super) struct Permit {
    room: Arc<Room>,
    bytes: usize,
}

impl Permit {
    /// Makes the permit cover `bytes`, with some to spare. Returns false if there is no room.
    #[inline]
    pub(super) fn cover(&mut self, bytes: usize) -> bool {
        bytes <= self.bytes || self.grow(bytes - self.bytes + (bytes / 4).min(4 << 10))
    }

    fn grow(&mut self, bytes: usize) -> bool {
        let own = self.room.used.fetch_add(bytes, Relaxed) + bytes;
        let all = self.room.used_by_all.fetch_add(bytes, Relaxed) + bytes;
        let fits = all <= CLIENT_QUEUE_BYTES_MAX
            || (own <= CLIENT_SHARD_RESERVE_BYTES && all <= 2 * CLIENT_QUEUE_BYTES_MAX);
        match fits {
            true => self.bytes += bytes,
            false => self.room.release(bytes),
        }
        fits
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        self.room.release(self.bytes);
    }
}
