//! The writes of a shard that are not on disk yet.
//!
//! These buffers take the place of the tree's memtable. Because only one job at a time uses a
//! shard, they are cheaper to fill than a skiplist that all shards share.

use std::cmp::Ordering;
use std::iter;
use std::ops::{Bound, Deref, Range};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use lsm_tree::Slice;

use super::gaps::Gaps;
use super::keys::Order;
use super::limits::{UNREAD_WRITE_OVERHEAD_BYTES, WRITE_OVERHEAD_BYTES};
use super::values::Owner;
use super::write_buffer::WriteBuffer;
pub(super) use super::write_buffer::{Item, Writes};

/// The two write buffers of a shard, and what it remembers from its reads. Every write must keep that
/// up to date.
#[derive(Default)]
pub(super) struct Buffers {
    cached: Mutex<Owner>,
    layers: Mutex<Layers>,
    gaps: Mutex<Gaps>,
}

#[derive(Clone, Default)]
struct Layers {
    active: Option<Arc<WriteBuffer>>,
    /// Older writes, which are being flushed.
    sealed: Option<Arc<WriteBuffer>>,
}

impl Buffers {
    /// Returns the memory to count for adding `writes`. Writes count less until the active buffer is
    /// read, and the next ones then make up for that.
    pub fn charge(&self, writes: &Writes) -> usize {
        const SAVED_BYTES: usize = WRITE_OVERHEAD_BYTES - UNREAD_WRITE_OVERHEAD_BYTES;
        let bytes: usize = writes.iter().map(|(key, value)| cost(key, value.as_deref())).sum();
        match self.lock().active.as_ref().and_then(|buffer| buffer.take_early_writes()) {
            None => bytes - writes.len() * SAVED_BYTES,
            Some(early) => bytes + early * SAVED_BYTES,
        }
    }

    /// Adds `writes` to the active buffer. Returns true if they are its first ones.
    pub fn add(&self, writes: &Writes) -> bool {
        let mut gaps = self.gaps();
        writes.iter().filter(|(_, value)| value.is_some()).for_each(|(key, _)| gaps.fill(key));
        let active = &mut self.lock().active;
        let is_first = active.is_none();
        active.get_or_insert_default().add(writes);
        is_first
    }

    /// Returns the newest write of `key`, if there is one.
    pub fn get(&self, key: &Slice) -> Option<Option<Slice>> {
        let Layers { active, sealed } = &*self.lock();
        active.iter().chain(sealed).find_map(|buffer| buffer.sorted().get(key).cloned())
    }

    /// Lays both buffers over the items that `stored` returns for `range`. It is called after the
    /// buffers are taken, so that a flush in between loses nothing.
    pub fn over<E, I: Iterator<Item = Result<Item, E>>, F: FnOnce() -> I>(
        &self,
        range: &Range<Slice>,
        order: Order,
        stored: F,
    ) -> impl Iterator<Item = Result<Item, E>> + use<E, I, F> {
        let Layers { active, sealed } = self.lock().clone();
        let [active, sealed] = [active, sealed].map(|buffer| Some(buffer?.sorted()));
        overlay(active, range, order, overlay(sealed, range, order, stored()))
    }

    /// Starts a new active buffer, and returns the previous one. Reads still see it until
    /// [`release`](Self::release) is called.
    pub fn seal(&self) -> Arc<WriteBuffer> {
        let layers = &mut *self.lock();
        Arc::clone(layers.sealed.insert(layers.active.take().unwrap_or_default()))
    }

    /// Forgets the sealed buffer, once the tree has its writes.
    pub fn release(&self) {
        self.lock().sealed = None;
    }

    pub fn cached(&self) -> MutexGuard<'_, Owner> {
        self.cached.lock().unwrap_or_else(PoisonError::into_inner)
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
    order: Order,
    mut older: I,
) -> impl Iterator<Item = Result<Item, E>> + use<E, W, I> {
    let (mut start, mut end) = (Bound::Included(range.start.clone()), range.end.clone());
    let next_write = move || {
        let rest = (start.as_ref(), Bound::Excluded(&end));
        let (key, value) = order.next(&mut writes.as_ref()?.range::<Slice, _>(rest))?;
        match order {
            Order::Ascending => start = Bound::Excluded(key.clone()),
            Order::Descending => end = key.clone(),
        }
        Some((key.clone(), value.clone()))
    };
    // `held` is a result of `older` that had to wait for a write.
    let (mut writes, mut held) = (iter::from_fn(next_write).peekable(), None);
    iter::from_fn(move || {
        let old = held.take().unwrap_or_else(|| older.next());
        let place = match (writes.peek(), &old) {
            (Some((key, _)), Some(Ok((old, _)))) => order.compare(key, old),
            (Some(_), None) => Ordering::Less,
            _ => Ordering::Greater,
        };
        match place {
            Ordering::Greater => return old,
            Ordering::Less => held = Some(old),
            Ordering::Equal => {}
        }
        writes.next().map(Ok)
    })
}

/// Returns the memory that a buffered write takes.
pub(super) fn cost(key: &[u8], value: Option<&[u8]>) -> usize {
    key.len() + value.map_or(0, <[u8]>::len) + WRITE_OVERHEAD_BYTES
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn writes_count_in_full_once_their_buffer_is_read_and_written_again() {
        let buffers = Buffers::default();
        let write = |key: u8| {
            let writes = Writes::from([([key].into(), None)]);
            let bytes = buffers.charge(&writes);
            buffers.add(&writes);
            bytes
        };
        let (unread, full) = (write(1) + write(2), cost(&[0], None));
        assert!(unread < 2 * full);
        assert_eq!(buffers.get(&[1].into()), Some(None));
        assert_eq!((unread + write(3), write(4)), (3 * full, full));
    }
}
