//! The schedule of active expiry, which removes expired keys even if they are never accessed.
//!
//! The leader's core tracks when each shard's next key is due. It queries the shard on becoming
//! leader, after a command that may set a deadline, and after each `Tick`. When a key is due, the
//! core proposes a `Tick`, so all replicas remove the same keys. A shard without expiring keys
//! costs one table lookup per period.

use std::cell::RefCell;
use std::collections::HashMap;

use coracle::{ShardId, Term};

use super::limits::EXPIRY_REFRESH_MS;

/// The next expiry time of each shard that this core leads.
#[derive(Debug, Default)]
pub(super) struct ExpiryPlan {
    known: RefCell<HashMap<ShardId, Known>>,
}

#[derive(Clone, Copy, Debug)]
struct Known {
    term: Term,
    next_ms: Option<u64>,
    asked_ms: u64,
}

impl ExpiryPlan {
    /// Schedules a query for the shard's next deadline, because a command may have set one. Call
    /// this once the command is applied. If the command's connection has closed by then, the
    /// periodic refresh finds the deadline.
    pub(super) fn note_write(&self, shard: ShardId) {
        self.known.borrow_mut().remove(&shard);
    }

    /// Records that the shard is about to be queried. Call this before the query, so that an
    /// invalidation by a concurrent write is not lost.
    pub(super) fn begin_query(&self, shard: ShardId, term: Term, asked_ms: u64) {
        self.known.borrow_mut().insert(shard, Known { term, next_ms: None, asked_ms });
    }

    /// Records the shard's next deadline, unless a concurrent write has invalidated the query.
    pub(super) fn end_query(&self, shard: ShardId, next_ms: Option<u64>) {
        if let Some(known) = self.known.borrow_mut().get_mut(&shard) {
            known.next_ms = next_ms;
        }
    }

    /// Returns whether the shard must be queried for expired keys.
    pub(super) fn is_due(&self, shard: ShardId, term: Term, now_ms: u64) -> bool {
        match self.known.borrow().get(&shard) {
            Some(known) if known.term == term => {
                known.next_ms.is_some_and(|next| next <= now_ms)
                    || now_ms.abs_diff(known.asked_ms) >= EXPIRY_REFRESH_MS
            }
            _ => true,
        }
    }
}
