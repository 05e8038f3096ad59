//! The writes of a shard that are not on disk yet.
//!
//! These buffers take the place of the tree's memtable. Because only one job at a time uses a
//! shard, they are cheaper to fill than a skiplist that all shards share.

use std::cmp::Ordering;
use std::iter;
use std::ops::{Deref, Range};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use lsm_tree::Slice;

use super::keys::Order;
use super::limits::WRITE_OVERHEAD_BYTES;
use super::values::Owner;
use super::write_buffer::WriteBuffer;
pub(super) use super::write_buffer::{Item, Writes};
use crate::row_map::Value;

/// The keys of a shard that are in memory.
#[derive(Default)]
pub(super) struct Buffers(Mutex<Generations>);

#[derive(Default)]
pub(super) struct Generations {
    /// Every write must remove its key from the cache.
    pub cached: Owner,
    pub active: Option<WriteBuffer>,
    /// Older writes, which are being flushed.
    sealed: Option<WriteBuffer>,
    /// The same writes after the flush, if they were read. They keep the rows that change often in
    /// memory, until the next sealed generation needs their room.
    pub flushed: Option<Arc<Writes>>,
}

impl Generations {
    /// Returns the newest write of `key`, if there is one.
    #[inline]
    pub fn get(&mut self, key: &[u8]) -> Option<Value<'_>> {
        let newest = self.active.as_mut().and_then(|buffer| buffer.sorted().get(key));
        newest.or_else(|| {
            self.sealed.as_mut().map(WriteBuffer::sorted).or(self.flushed.as_ref())?.get(key)
        })
    }

    /// Starts a new active buffer. Scans see the previous one until it is [released](Buffers::release).
    pub fn seal(&mut self) {
        self.sealed = self.active.take();
    }
}

impl Buffers {
    /// Lays both buffers over the items that `stored` returns for `range`. It is called after the
    /// buffers are taken, so that a flush in between loses nothing.
    pub fn over<E, I: Iterator<Item = Result<Item, E>>, F: FnOnce() -> I>(
        &self,
        range: &Range<Slice>,
        order: Order,
        stored: F,
    ) -> impl Iterator<Item = Result<Item, E>> + use<E, I, F> {
        let [active, sealed] = {
            let Generations { active, sealed, .. } = &mut *self.lock();
            [active, sealed].map(|buffer| Some(Arc::clone(buffer.as_mut()?.sorted())))
        };
        overlay(active, range, order, overlay(sealed, range, order, stored()))
    }

    pub fn sealed(&self) -> WriteBuffer {
        self.lock().sealed.clone().unwrap_or_default()
    }

    /// Records that the tree has the sealed writes. Returns the memory that they still take.
    pub fn release(&self) -> usize {
        // Any other memory is freed after the lock.
        let (_writes, mut locked) = (self.sealed(), self.lock());
        locked.flushed = locked.sealed.take().and_then(WriteBuffer::into_sorted);
        locked.flushed.as_ref().map_or(0, |writes| writes.memory_bytes())
    }

    pub fn lock(&self) -> MutexGuard<'_, Generations> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Returns the `older` items of `range` as they are after `writes`.
pub(super) fn overlay<E, W: Deref<Target = Writes>, I: Iterator<Item = Result<Item, E>>>(
    writes: Option<W>,
    range: &Range<Slice>,
    order: Order,
    mut older: I,
) -> impl Iterator<Item = Result<Item, E>> + use<E, W, I> {
    let mut rest = writes.map(|writes| (writes.cursor(&range.start, Some(&range.end)), writes));
    // A result of `older` that had to wait for a write.
    let mut held = None;
    iter::from_fn(move || {
        let old = held.take().unwrap_or_else(|| older.next());
        let Some((cursor, writes)) = &mut rest else { return old };
        let mut after = *cursor;
        let Some((key, value)) = writes.step(&mut after, order) else { return old };
        let place = match &old {
            Some(Ok((old, _))) => order.compare(key, old),
            Some(Err(_)) => Ordering::Greater,
            None => Ordering::Less,
        };
        match place {
            Ordering::Greater => return old,
            Ordering::Less => held = Some(old),
            Ordering::Equal => {}
        }
        *cursor = after;
        Some(Ok((Slice::new(key), value.map(Slice::new))))
    })
}

/// Returns the size that a write counts for.
pub(super) fn cost(key: &[u8], value: Option<&[u8]>) -> usize {
    key.len() + value.map_or(0, <[u8]>::len) + WRITE_OVERHEAD_BYTES
}
