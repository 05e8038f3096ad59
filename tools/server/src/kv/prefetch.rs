//! Prefetches a pipeline's keys into the CPU cache before its reads are answered one by one.
//!
//! A lookup incurs several dependent cache misses, but the misses of different keys can overlap.
//! The engine does this for one shard's batch, whereas a pipeline's keys span many shards.
//! Prefetching never affects a reply.

use std::cell::Ref;
use std::rc::Weak;

use coracle::ShardId;

use super::State;
use super::registry::STATES;
use super::table::{self, PREFETCHED_MAX};

/// Prefetches the records of up to [`PREFETCHED_MAX`] keys. Returns how many of those keys belong
/// to shards on this core.
pub(crate) fn prefetch<'k>(keys: impl Iterator<Item = (ShardId, &'k [u8])>) -> usize {
    let mut found = [const { None }; PREFETCHED_MAX];
    STATES.with_borrow(|states| {
        for (place, (shard, key)) in found.iter_mut().zip(keys) {
            *place = states.get(shard.0 as usize).and_then(Weak::upgrade).zip(Some(key));
        }
    });
    let mut borrowed: [Option<(Ref<'_, State>, &[u8])>; _] = [const { None }; PREFETCHED_MAX];
    for (place, (state, key)) in borrowed.iter_mut().zip(found.iter().flatten()) {
        *place = Some((state.borrow(), key));
    }
    let keys = || borrowed.iter().map_while(Option::as_ref);
    table::prefetch(keys().map(|(state, key)| (state.keys.table(), *key)));
    keys().count()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kv::Kv;

    #[test]
    fn only_living_shards_of_this_core_are_touched_and_no_lookup_is_counted() {
        let (empty, filled, gone) = (Kv::new(), Kv::new(), Kv::new());
        filled.state.borrow_mut().keys.put(b"key", b"value", None);
        for (kv, shard) in [(&filled, 5), (&empty, 1), (&gone, 2)] {
            kv.register_as(ShardId(shard));
        }
        drop(gone);
        let mut keys = (0..40).map(|shard| (ShardId(shard), &b"key"[..]));
        assert_eq!(prefetch(&mut keys), 2);
        assert_eq!((keys.len(), filled.lookups()), (40 - PREFETCHED_MAX, (0, 0)));
    }
}
