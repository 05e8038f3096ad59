//! The writes of a shard that are not on disk yet.
//!
//! These buffers take the place of the tree's memtable. Because only one job at a time uses a
//! shard, they are cheaper to fill than a skiplist that all shards share.
//!
//! An active buffer that has tables, or has been read, is a map that jobs change in place. Those
//! writes must not reach the disk without their commit, so an undo log tracks them:
//!
//! | event | the uncommitted writes |
//! |---|---|
//! | their entry is refused | are undone, back to the start of that entry |
//! | the job commits | become part of the active generation, and the log is cleared |
//! | the generation ends | are undone in the sealed buffer, and repeated in a new active one |
//! | the machine is cleared or dropped | are undone |

use std::cmp::Ordering;
use std::ops::{Deref, Range};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Instant;
use std::{iter, mem, thread};

use coracle_tables::row_map::{Order, Undo, UndoMark, Value};
use lsm_tree::Slice;

use super::flushed::Flushed;
use super::limits::{SCAN_POLL_INTERVAL, SCAN_WAIT_MAX, WRITE_OVERHEAD_BYTES};
use super::values::Owner;
pub(super) use super::write_buffer::{Item, Writes};
use super::write_buffer::{Size, WriteBuffer};

/// The keys of a shard that are in memory.
#[derive(Default)]
pub(super) struct Buffers(Mutex<Generations>);

#[derive(Default)]
pub(super) struct Generations {
    /// Every write must remove its key from the cache.
    pub cached: Owner,
    active: Option<WriteBuffer>,
    /// The rows of `active` that the running job has replaced.
    uncommitted: Undo,
    /// Older writes, which are being flushed.
    sealed: Option<WriteBuffer>,
    /// The same writes after the flush, if they were read. They keep the rows that change often in
    /// memory, until the next sealed generation needs their room.
    pub flushed: Option<Flushed>,
}

impl Generations {
    /// Returns the newest write of `key`, if there is one.
    #[inline]
    pub fn get(&mut self, key: &[u8]) -> Option<Value<'_>> {
        let newest = self.active.as_mut().and_then(|buffer| buffer.sorted().get(key));
        newest.or_else(|| match &mut self.sealed {
            Some(sealed) => sealed.sorted().get(key),
            None => self.flushed.as_ref()?.get(key),
        })
    }

    /// Like [`get`](Self::get), but only if the tree does not have that write.
    pub fn unflushed(&mut self, key: &[u8]) -> Option<Value<'_>> {
        [&mut self.active, &mut self.sealed]
            .into_iter()
            .find_map(|it| it.as_mut()?.sorted().get(key))
    }

    /// Returns the size of the writes that the tree does not have yet.
    pub fn unflushed_bytes(&self) -> usize {
        self.active.iter().chain(&self.sealed).map(WriteBuffer::bytes).sum()
    }

    /// Turns the active buffer into a map, as its first read would.
    #[inline]
    pub fn start_map(&mut self) {
        self.active.get_or_insert_default().sorted();
    }

    /// Returns the active buffer and its undo log, if it can be changed in place.
    #[inline]
    pub fn in_place(&mut self) -> Option<(&mut Writes, &mut Undo)> {
        Some((self.active.as_mut()?.map_mut()?, &mut self.uncommitted))
    }

    /// Returns the memory that the next commit adds, apart from the writes that it passes.
    pub fn uncommitted_bytes(&self) -> usize {
        self.active.as_ref().map_or(0, WriteBuffer::uncounted_bytes)
    }

    /// Commits the writes that were made in place, and then `writes`. Returns whether they are the
    /// first of their generation, and how much it has grown.
    pub fn commit(&mut self, writes: &Writes, size: Size) -> (bool, usize) {
        self.uncommitted = Undo::default();
        let active = self.active.get_or_insert_default();
        (active.is_new(), active.add(writes, size))
    }

    /// Undoes all uncommitted writes.
    pub fn abort(&mut self) {
        // No flush would remove a buffer without commits.
        self.active.take_if(|active| active.is_new());
        if let Some((writes, undo)) = self.in_place() {
            undo.unwind(UndoMark::default(), |key, old| writes.set(key, old, |_| {}));
        }
        self.uncommitted = Undo::default();
    }

    fn has_uncommitted(&self) -> bool {
        self.uncommitted.end() != UndoMark::default()
    }

    fn seal(&mut self) {
        let mut next = None;
        // The undo log fits the new buffer too: a row that it removes there shows its sealed value.
        if self.has_uncommitted()
            && let Some((writes, undo)) = self.in_place()
        {
            let mut repeated = Writes::default();
            for (key, old) in undo.since(UndoMark::default()) {
                writes.set(key, old, |new| {
                    if repeated.get(key).is_none() {
                        repeated.insert(key, new.flatten());
                    }
                });
            }
            next = Some(WriteBuffer::from(repeated));
        }
        self.sealed = mem::replace(&mut self.active, next);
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

    /// Starts a new active buffer. Scans see the previous one until it is [released](Self::release).
    pub fn seal(&self) {
        let (start, mut locked) = (Instant::now(), self.lock());
        // Undoing writes under a scan takes a copy of the whole buffer.
        while locked.has_uncommitted()
            && locked.active.as_ref().is_some_and(WriteBuffer::is_scanned)
            && start.elapsed() < SCAN_WAIT_MAX
        {
            drop(locked);
            thread::sleep(SCAN_POLL_INTERVAL);
            locked = self.lock();
        }
        locked.seal();
    }

    pub fn sealed(&self) -> WriteBuffer {
        self.lock().sealed.clone().unwrap_or_default()
    }

    /// Records that the tree has the sealed writes. Returns the memory that they still take.
    pub fn release(&self) -> usize {
        let flushed = self.sealed().into_sorted().map(Flushed::new);
        let mut locked = self.lock();
        let sealed = locked.sealed.take();
        locked.flushed = flushed;
        let bytes = locked.flushed.as_ref().map_or(0, Flushed::memory_bytes);
        // Any other memory is freed after the lock.
        drop((locked, sealed));
        bytes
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
