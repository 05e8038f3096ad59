//! Direct access to the key-value states of this core's shards, for work that needs no query.

use std::cell::RefCell;
use std::rc::{Rc, Weak};

use coracle::ShardId;

use super::{Kv, State};

thread_local! {
    /// The key-value state of each shard on this core, indexed by shard.
    pub(super) static STATES: RefCell<Vec<Weak<RefCell<State>>>> = RefCell::default();
}

impl Kv {
    /// Registers this state as that of `shard` on the current thread.
    pub(crate) fn register_as(&self, shard: ShardId) {
        STATES.with_borrow_mut(|states| {
            let at = shard.0 as usize;
            states.resize(states.len().max(at + 1), Weak::new());
            states[at] = Rc::downgrade(&self.state);
        });
    }
}

/// Returns the number of keys in this core's replica of `shard`.
pub(crate) fn key_count(shard: ShardId) -> u64 {
    let state = STATES.with_borrow(|states| states.get(shard.0 as usize)?.upgrade());
    state.map_or(0, |state| state.borrow().keys.len() as u64)
}
