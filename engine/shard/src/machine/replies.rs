//! [`RunReplies`]: collects the replies to consecutive entries.

use coracle_base::Payloads;
use coracle_base::collections::payloads::{self, LENGTH_BYTES};

use crate::machine::layer::may_be_dropped;
use crate::machine::versions::scope;

/// Size at which the replies of a round continue in a new buffer. A caller that keeps one reply keeps
/// its whole buffer in memory.
pub(crate) const PACKED_BYTES_MAX: usize = 16 << 10;

/// Replies in the packed form of [`Payloads`].
#[derive(Debug, Default)]
pub struct RunReplies {
    packed: Vec<u8>,
    count: usize,
}

impl RunReplies {
    /// Adds the reply to an entry, after the `status` of a layer, unless it needs the replica's
    /// attention. The run must then end, with the whole reply in its scratch buffer.
    #[inline]
    pub(crate) fn offer(&mut self, status: Option<u8>, reply: &[u8]) -> bool {
        let is_ordinary =
            self.has_room_for(reply) && !may_be_dropped(reply) && !scope::has_unreadable();
        if is_ordinary {
            self.push(status, reply);
        }
        is_ordinary
    }

    /// Returns true if `reply` still fits.
    #[inline]
    pub fn has_room_for(&self, reply: &[u8]) -> bool {
        self.packed.len() + LENGTH_BYTES + reply.len() < PACKED_BYTES_MAX
    }

    /// Appends `reply`, after the byte `status` if there is one.
    #[inline]
    pub fn push(&mut self, status: Option<u8>, reply: &[u8]) {
        let length = reply.len() as u32 + u32::from(status.is_some());
        self.packed.extend_from_slice(&length.to_le_bytes());
        if let Some(status) = status {
            self.packed.push(status);
        }
        if !reply.is_empty() {
            self.packed.extend_from_slice(reply);
        }
        self.count += 1;
    }

    /// Makes room for `count` small replies.
    pub fn reserve(&mut self, count: usize) {
        self.packed.reserve(PACKED_BYTES_MAX.min(64 + 16 * count));
    }

    /// Returns the number of replies.
    pub fn len(&self) -> usize {
        self.count
    }

    /// Returns true if there is no reply.
    pub fn is_empty(&self) -> bool {
        self.count == 0
    }

    /// Removes the replies, and returns them if there are any.
    pub fn take(&mut self) -> Option<Payloads> {
        let Self { packed, count } = std::mem::take(self);
        (count > 0).then(|| payloads::from_valid(count as u32, packed.into()))
    }
}
