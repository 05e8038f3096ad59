//! The writes of a shard that are not on disk yet.
//!
//! These buffers take the place of the tree's memtable. Because only one job at a time uses a
//! shard, they are cheaper to fill than a skiplist that all shards share.
//!
//! A job's writes enter the active buffer with its commit, so a generation never has a part of a job.

use std::cmp::Ordering;
use std::iter;
use std::ops::{Deref, Range};
use std::sync::{Mutex, MutexGuard, PoisonError};

use coracle_tables::row_buffer::RowBuffer;
use coracle_tables::row_map::{Order, RowMap, Value};
use lsm_tree::Slice;
use smallvec::SmallVec;

use super::keys::DataLayout;
use super::limits::WRITE_OVERHEAD_BYTES;
use super::values::Owner;
use super::write_buffer::WriteBuffer;
pub(super) use super::write_buffer::{Item, Writes};

/// The keys of a shard that are in memory.
#[derive(Default)]
pub(super) struct Buffers(Mutex<Generations>);

#[derive(Default)]
pub(super) struct Generations {
    /// It affects only the speed, from the next generation on.
    pub layout: DataLayout,
    /// The cache has no key that is in `active`.
    pub cached: Owner,
    active: Option<WriteBuffer>,
    /// Older writes, which are being flushed.
    sealed: Option<WriteBuffer>,
    /// The same writes after the flush, if they may be read. They keep the rows that change often in
    /// memory, until the next sealed generation needs their room.
    pub flushed: Option<RowBuffer>,
}

/// The effect of a commit on the active generation.
pub(super) struct Growth {
    pub is_first: bool,
    pub bytes: usize,
}

impl Generations {
    /// Returns the newest write of `key`, if there is one.
    #[inline]
    pub fn get(&mut self, key: &[u8]) -> Option<Value<'_>> {
        let newest = self.active.as_mut().and_then(|active| active.rows.get(key));
        newest.or_else(|| match &mut self.sealed {
            Some(sealed) => sealed.rows.get(key),
            None => self.flushed.as_mut()?.get(key),
        })
    }

    /// Like [`get`](Self::get), but only if the tree does not have that write.
    pub fn unflushed(&mut self, key: &[u8]) -> Option<Value<'_>> {
        [&mut self.active, &mut self.sealed].into_iter().find_map(|it| it.as_mut()?.rows.get(key))
    }

    /// Returns the size of the writes that the tree does not have yet.
    pub fn unflushed_bytes(&self) -> usize {
        self.active.iter().chain(&self.sealed).map(WriteBuffer::bytes).sum()
    }

    /// Adds `writes` to the active generation, and passes the keys that the cache may have to `evict`.
    pub fn commit(&mut self, writes: &Writes, evict: impl Fn(&Owner, &[u8])) -> Growth {
        let is_first = self.active.is_none();
        let active = self.active.get_or_insert_with(|| WriteBuffer::new(self.layout.table_of()));
        Growth { is_first, bytes: active.add(writes, &mut |key| evict(&self.cached, key)) }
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
            let maps = |buffer: &mut WriteBuffer| buffer.rows.ordered(&range.start[..]..&range.end);
            [active, sealed].map(|buffer| buffer.as_mut().map(maps).unwrap_or_default())
        };
        overlay(active, range, order, overlay(sealed, range, order, stored()))
    }

    /// Starts a new active buffer. Scans see the previous one until it is [released](Self::release).
    pub fn seal(&self) {
        let mut locked = self.lock();
        locked.sealed = locked.active.take();
    }

    pub fn sealed(&self) -> Option<WriteBuffer> {
        self.lock().sealed.clone()
    }

    /// Records that the tree has the sealed writes. Returns the memory that they still take.
    pub fn release(&self) -> usize {
        let layout = self.lock().layout;
        let flushed = self.sealed().map(|WriteBuffer { mut rows, .. }| {
            // A store that is being loaded has a better use for the memory. A typed machine is likely to read
            // what it has written, and so is its follower after an election.
            if layout == DataLayout::OneTable {
                rows.forget_unread();
            }
            rows.into_cache()
        });
        let bytes = flushed.as_ref().map_or(0, RowBuffer::memory_bytes);
        let mut locked = self.lock();
        let sealed = locked.sealed.take();
        locked.flushed = flushed.filter(|_| bytes > 0);
        // Any other memory is freed after the lock.
        drop((locked, sealed));
        bytes
    }

    pub fn lock(&self) -> MutexGuard<'_, Generations> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Returns the `older` items of `range` as they are after the writes in `maps`. Those are in the order of their keys.
pub(super) fn overlay<E, M, W, I>(
    maps: M,
    range: &Range<Slice>,
    order: Order,
    mut older: I,
) -> impl Iterator<Item = Result<Item, E>> + use<E, M, W, I>
where
    M: IntoIterator<Item = W>,
    W: Deref<Target = RowMap>,
    I: Iterator<Item = Result<Item, E>>,
{
    let with_cursor = |map: W| (map.cursor(&range.start, Some(&range.end)), map);
    // The scan is in the last one.
    let mut rest = SmallVec::<_, 1>::from_iter(maps.into_iter().map(with_cursor));
    if order == Order::Ascending {
        rest.reverse();
    }
    // A result of `older` that had to wait for a write.
    let mut held = None;
    iter::from_fn(move || {
        let old = held.take().unwrap_or_else(|| older.next());
        while let Some((cursor, map)) = rest.last_mut() {
            let mut after = *cursor;
            let Some((key, value)) = map.step(&mut after, order) else {
                rest.pop();
                continue;
            };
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
            return Some(Ok((Slice::new(key), value.map(Slice::new))));
        }
        old
    })
}

/// Returns the size that a write counts for.
pub(super) fn cost(key: &[u8], value: Option<&[u8]>) -> usize {
    key.len() + value.map_or(0, <[u8]>::len) + WRITE_OVERHEAD_BYTES
}
