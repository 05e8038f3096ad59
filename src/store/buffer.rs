//! The writes of a shard that are not on disk yet.
//!
//! These buffers take the place of the tree's memtable. Because only one job at a time uses a
//! shard, each is a plain map that keeps only the newest value of a key. That is cheaper to fill
//! than a skiplist that all shards share.

use std::collections::BTreeMap;
use std::iter;
use std::ops::{Bound, Deref, Range};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use lsm_tree::Slice;

use super::gaps::Gaps;
use super::limits::WRITE_OVERHEAD_BYTES;

/// Keys of a shard with their new values. `None` deletes a key.
pub(super) type Writes = BTreeMap<Slice, Option<Slice>>;

/// A key with its newest value, or with `None` if it was deleted.
pub(super) type Item = (Slice, Option<Slice>);

/// The two write buffers of a shard, and its gaps, which every write must keep up to date.
#[derive(Default)]
pub(super) struct Buffers {
    layers: Mutex<Layers>,
    gaps: Mutex<Gaps>,
}

#[derive(Clone, Default)]
struct Layers {
    active: Option<Arc<Writes>>,
    /// Older writes, which are being flushed.
    sealed: Option<Arc<Writes>>,
}

impl Buffers {
    /// Adds `writes` to the active buffer. Returns true if they are its first ones.
    pub fn add(&self, writes: Writes) -> bool {
        let mut gaps = self.gaps();
        writes.iter().filter(|(_, value)| value.is_some()).for_each(|(key, _)| gaps.fill(key));
        let mut layers = self.lock();
        match &mut layers.active {
            // No copy is made, because a shard's scans have ended when it writes.
            Some(active) => Arc::make_mut(active).extend(writes),
            none => return none.replace(Arc::new(writes)).is_none(),
        }
        false
    }

    /// Returns the newest write of `key`, if there is one.
    pub fn get(&self, key: &Slice) -> Option<Option<Slice>> {
        let Layers { active, sealed } = &*self.lock();
        active.iter().chain(sealed).find_map(|writes| writes.get(key).cloned())
    }

    /// Lays both buffers over the items that `stored` returns for `range`. It is called after the
    /// buffers are taken, so that a flush in between loses nothing.
    pub fn over<E, I: Iterator<Item = Result<Item, E>>, F: FnOnce() -> I>(
        &self,
        range: &Range<Slice>,
        stored: F,
    ) -> impl Iterator<Item = Result<Item, E>> + use<E, I, F> {
        let Layers { active, sealed } = self.lock().clone();
        overlay(active, range, overlay(sealed, range, stored()))
    }

    /// Starts a new active buffer, and returns the previous one. Reads still see it until
    /// [`release`](Self::release) is called.
    pub fn seal(&self) -> Arc<Writes> {
        let layers = &mut *self.lock();
        Arc::clone(layers.sealed.insert(layers.active.take().unwrap_or_default()))
    }

    /// Forgets the sealed buffer, once the tree has its writes.
    pub fn release(&self) {
        self.lock().sealed = None;
    }

    pub fn gaps(&self) -> MutexGuard<'_, Gaps> {
        self.gaps.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn lock(&self) -> MutexGuard<'_, Layers> {
        self.layers.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Returns the `older` items of `range` as they are after `writes`.
pub(super) fn overlay<E, W: Deref<Target = Writes>, I: Iterator<Item = Result<Item, E>>>(
    writes: Option<W>,
    range: &Range<Slice>,
    older: I,
) -> impl Iterator<Item = Result<Item, E>> + use<E, W, I> {
    let (mut from, end) = (Bound::Included(range.start.clone()), range.end.clone());
    let next_write = move || {
        let rest = (from.as_ref(), Bound::Excluded(&end));
        let (key, value) = writes.as_ref()?.range::<Slice, _>(rest).next()?;
        from = Bound::Excluded(key.clone());
        Some((key.clone(), value.clone()))
    };
    let (mut writes, mut older) = (iter::from_fn(next_write).peekable(), older.peekable());
    iter::from_fn(move || {
        let write = writes.next_if(|(key, _)| match older.peek() {
            Some(Ok((old, _))) => key[..] <= old[..],
            Some(Err(_)) => false,
            None => true,
        });
        let Some((key, value)) = write else { return older.next() };
        older.next_if(|item| matches!(item, Ok((old, _)) if *old == key));
        Some(Ok((key, value)))
    })
}

/// Returns the memory that a buffered write takes.
pub(super) fn cost(key: &[u8], value: Option<&[u8]>) -> usize {
    key.len() + value.map_or(0, <[u8]>::len) + WRITE_OVERHEAD_BYTES
}
