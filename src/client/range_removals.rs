//! [`RangeRemoval`]: tells a `delete_range` whether its client has written into the range since.
//!
//! Such a call takes many steps, and goes on after its caller has dropped it. That caller rightly expects
//! a later write to come after the whole call, so no further step may remove such a write.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};

use coracle_base::ShardId;

use super::Client;

/// Says whether a key of a shard is in a range.
pub(crate) type Covers = Box<dyn Fn(ShardId, &[u8]) -> bool + Send>;

/// The unfinished removals of a client and its clones.
#[derive(Default)]
pub(super) struct RangeRemovals {
    /// Lets writes skip the lock.
    has_any: AtomicBool,
    all: Mutex<BTreeMap<u64, State>>,
}

struct State {
    covers: Covers,
    is_overtaken: bool,
    is_dropped: bool,
}

/// One unfinished removal. Dropping it ends the record of later writes.
pub(crate) struct RangeRemoval {
    client: Client,
    id: u64,
}

impl Client {
    /// Begins to record whether this client writes a key that the removal `covers`.
    pub(crate) fn begin_range_removal(&self, covers: Covers) -> RangeRemoval {
        let mut id = 0;
        if let Some(mut all) = self.range_removals() {
            id = all.last_key_value().map_or(0, |(last, _)| last + 1);
            all.insert(id, State { covers, is_overtaken: false, is_dropped: false });
            self.gathered.range_removals.has_any.store(true, Ordering::Relaxed);
        }
        RangeRemoval { client: self.clone(), id }
    }

    #[inline]
    pub(crate) fn has_range_removals(&self) -> bool {
        self.gathered.range_removals.has_any.load(Ordering::Relaxed)
    }

    /// Records a write, which must not have been sent yet.
    pub(crate) fn overtake_range_removals(&self, shard: ShardId, key: &[u8]) {
        let Some(mut all) = self.range_removals() else { return };
        for state in all.values_mut() {
            state.is_overtaken |= (state.covers)(shard, key);
        }
    }

    /// Returns `None` in a forked child, where a thread of the parent may hold the lock. All calls fail there.
    fn range_removals(&self) -> Option<MutexGuard<'_, BTreeMap<u64, State>>> {
        if self.origin.is_inherited() {
            return None;
        }
        Some(self.gathered.range_removals.all.lock().unwrap_or_else(PoisonError::into_inner))
    }
}

impl RangeRemoval {
    /// Sends the next step, unless the call was dropped and a write has overtaken it.
    pub(crate) fn step<T>(&self, send: impl FnOnce(&Client) -> T) -> Option<T> {
        // The lock keeps a write from getting between the check and the step.
        let all = self.client.range_removals();
        match all.as_ref().and_then(|all| all.get(&self.id)) {
            Some(State { is_dropped: true, is_overtaken: true, .. }) => None,
            _ => Some(send(&self.client)),
        }
    }

    /// Lets the client's thread run the `rest` of a call that was dropped.
    pub(crate) fn finish_alone(&self, rest: impl Future<Output = ()> + Send + 'static) {
        let Some(mut all) = self.client.range_removals() else { return };
        all.entry(self.id).and_modify(|state| state.is_dropped = true);
        drop(all);
        self.client.send(ShardId::CATALOG, super::Job::Rest(super::Rest(Box::pin(rest))));
    }
}

impl Drop for RangeRemoval {
    fn drop(&mut self) {
        let Some(mut all) = self.client.range_removals() else { return };
        all.remove(&self.id);
        self.client.gathered.range_removals.has_any.store(!all.is_empty(), Ordering::Relaxed);
    }
}
