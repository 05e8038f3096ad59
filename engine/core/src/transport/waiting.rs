//! [`WaitingShards`]: the shards whose entries did not fit in a connection's buffer.

use std::collections::BTreeSet;
use std::ops::Bound::{Excluded, Unbounded};

use coracle_base::ShardId;

/// The shards that wait for room on one connection. They take turns in the order of their ids, so a
/// shard that fills the buffer again comes after all others.
#[derive(Debug, Default)]
pub(super) struct WaitingShards {
    shards: BTreeSet<ShardId>,
    /// The shard that had the last turn.
    last: Option<ShardId>,
    /// Whether the event loop has an event about this connection's room in its queue.
    is_announced: bool,
}

impl WaitingShards {
    pub(super) fn insert(&mut self, shard: ShardId) {
        self.shards.insert(shard);
    }

    /// Called when the buffer has been emptied. Returns true if the event loop needs an event.
    #[inline]
    pub(super) fn announce(&mut self) -> bool {
        !self.shards.is_empty() && !std::mem::replace(&mut self.is_announced, true)
    }

    /// Called when the event loop handles that event.
    pub(super) fn acknowledge(&mut self) {
        self.is_announced = false;
    }

    /// Removes and returns the shard whose turn it is.
    pub(super) fn pop(&mut self) -> Option<ShardId> {
        let later =
            self.last.and_then(|last| self.shards.range((Excluded(last), Unbounded)).next());
        let shard = *later.or(self.shards.first())?;
        self.shards.remove(&shard);
        self.last = Some(shard);
        Some(shard)
    }
}
