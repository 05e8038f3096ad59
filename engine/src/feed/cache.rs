//! [`ReadCache`]: reads histories on a core, and prepares each reader's next read.
//!
//! A read leaves a *cursor* at the place where it ends. A read from the next index finds it, and
//! needs no table. That reader is likely to go on, so its next records are read while it receives
//! these. Records never change, so nothing here can become stale.

use std::cell::RefCell;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;
use std::{fmt, mem};

use bytes::Bytes;
use futures_util::TryFutureExt;

use super::buffers;
use super::files::{CoreFiles, Started};
use super::format::{Place, STRIDE};
use super::limits::{
    CACHE_SWEEP_INTERVAL, CACHED_TABLES_MAX, CURSORS_MAX, READ_AHEAD_BYTES_MAX, READ_BYTES_MAX,
};
use super::retained::{Found, Retained};
use crate::LogIndex;

/// The cursors and the tables of one core.
#[derive(Default)]
pub(crate) struct ReadCache(RefCell<State>);

#[derive(Default)]
struct State {
    /// By the index that the next read asks for.
    cursors: BTreeMap<Key, Cached<Cursor>>,
    ahead_bytes: usize,
    /// By file, with the most recently used one last.
    tables: VecDeque<(Key, Cached<Bytes>)>,
    swept_at: Duration,
    seen_buffers: usize,
}

/// An address that identifies a history until it is cleared, and a number in that history.
type Key = (usize, u64);

fn key(retained: &Retained, number: u64) -> Key {
    (Arc::as_ptr(&retained.dropped_below).addr(), number)
}

struct Cached<T> {
    value: T,
    is_recent: bool,
    /// Keeps the address in the key from being reused.
    _history: Arc<AtomicU64>,
}

impl<T> Cached<T> {
    fn new(retained: &Retained, value: T) -> Self {
        Self { value, is_recent: true, _history: retained.dropped_below.clone() }
    }
}

struct Cursor {
    place: Place,
    /// The size and the result of the read from there.
    ahead: Option<(usize, Run)>,
}

impl Cursor {
    fn ahead_bytes(&self) -> usize {
        self.ahead.as_ref().map_or(0, |(bytes, _)| *bytes)
    }
}

/// Stored bytes from a place on, which may end within a record.
struct Run(Place, Started<Bytes>);

impl Run {
    /// Reads up to `bytes` from `place` on, of which the first are `known`. A command must follow.
    fn start(
        files: &dyn CoreFiles,
        retained: &Retained,
        (place, known): (Place, &[u8]),
        bytes: usize,
    ) -> Self {
        let at = retained.segment_of(|it| it.last > place.last);
        let segment = retained.segments[at];
        // The previous segment may end with a mark.
        let (place, known) = match place.offset < segment.start.offset {
            true => (segment.start, &[][..]),
            false => (place, known),
        };
        let (offset, length) = retained.span(at, place.offset, bytes.max(known.len()));
        let mut buffer = buffers::take(length);
        buffer.extend_from_slice(known);
        let read =
            files.read(segment.file, offset + known.len() as u64, length - known.len(), buffer);
        Self(place, Box::pin(read.map_ok(buffers::share)))
    }

    /// Like [`Run::start`], for a reader that is working through a backlog.
    fn start_ahead(
        files: &dyn CoreFiles,
        retained: &Retained,
        (place, known): (Place, &[u8]),
        bytes: usize,
    ) -> Self {
        let at = retained.segment_of(|it| it.last > place.last);
        let segment = retained.segments[at];
        let start = std::cmp::max_by_key(place, segment.start, |it| it.offset);
        let left = (segment.start.offset + retained.segment_bytes(at) - start.offset) as usize;
        if bytes.min(left) <= READ_BYTES_MAX / 2 {
            return Self::start(files, retained, (place, known), bytes);
        }
        // The disk would be idle after a short last read of the segment.
        let even = left / left.div_ceil(bytes) + STRIDE as usize;
        let (offset, length) = retained.span(at, start.offset, even.min(bytes));
        Self(start, files.read_once(segment.file, offset, length))
    }

    /// Returns the records from `from` on, and the bytes after them.
    async fn search(self, from: LogIndex, max_bytes: usize) -> Option<(Found, Bytes)> {
        let (place, buffer) = (self.0, self.1.await.ok()?);
        let found = Found::search(&buffer, place, |it| it.last >= from, max_bytes).ok()?;
        let rest = buffer.slice((found.end.offset - place.offset) as usize..);
        Some((found, rest))
    }
}

impl ReadCache {
    /// Like [`Retained::read`], which finds the cause if this returns `None`. Also returns the index
    /// after the records.
    pub(crate) async fn read(
        &self,
        files: &dyn CoreFiles,
        retained: &Retained,
        from: LogIndex,
        max_bytes: usize,
    ) -> Option<(Bytes, LogIndex)> {
        let (cursor, mut found) = (self.0.borrow_mut().take(key(retained, from.0)), None);
        if let Some(Cursor { place, ahead }) = cursor {
            let start = || Run::start(files, retained, (place, &[]), max_bytes);
            found = ahead.map_or_else(start, |(_, run)| run).search(from, max_bytes).await;
        }
        let is_sequential = found.is_some();
        if !is_sequential {
            let is_reached = |place: &Place| place.last >= from;
            let at = retained.segment_of(is_reached);
            let table = self.table(files, retained, at).await?;
            let (place, distance) = retained.narrow(at, &table, is_reached).ok()?;
            let run = Run::start(files, retained, (place, &[]), distance + max_bytes);
            found = run.search(from, max_bytes).await;
        }
        let (Found { records, end: place, .. }, rest) = found?;
        let (state, next) = (&mut *self.0.borrow_mut(), key(retained, place.last.next().0));
        if state.cursors.len() < CURSORS_MAX && !state.cursors.contains_key(&next) {
            // Near the end, a later read gets more.
            let is_behind = place.last < retained.end.last
                && place.offset + max_bytes.max(rest.len()) as u64 <= retained.end.offset;
            let has_room = state.ahead_bytes + max_bytes <= READ_AHEAD_BYTES_MAX;
            // A small read must not copy all that a large one has read ahead.
            let known = &rest[..rest.len().min(max_bytes)];
            let ahead = (is_sequential && is_behind && has_room)
                .then(|| (max_bytes, Run::start_ahead(files, retained, (place, known), max_bytes)));
            let cursor = Cursor { place, ahead };
            state.ahead_bytes += cursor.ahead_bytes();
            state.cursors.insert(next, Cached::new(retained, cursor));
        }
        Some((records, place.last.next()))
    }

    async fn table(&self, files: &dyn CoreFiles, retained: &Retained, at: usize) -> Option<Bytes> {
        let (file, length) = (retained.segments[at].file, retained.table_bytes(at));
        let key = key(retained, file);
        let cached = self.0.borrow_mut().take_table(key).filter(|table| table.len() >= length);
        let table = match cached {
            Some(table) => table,
            None => files.read(file, 0, length, Vec::new()).await.ok()?.into(),
        };
        let tables = &mut self.0.borrow_mut().tables;
        if tables.len() == CACHED_TABLES_MAX {
            tables.pop_front();
        }
        tables.push_back((key, Cached::new(retained, table.clone())));
        Some(table)
    }

    /// Frees the memory that readers have stopped using.
    pub(crate) fn on_tick(&self, now: Duration) {
        let state = &mut *self.0.borrow_mut();
        if now >= state.swept_at + CACHE_SWEEP_INTERVAL {
            state.swept_at = now;
            state.tables.retain_mut(|(_, table)| mem::take(&mut table.is_recent));
            state.cursors.retain(|_, cursor| mem::take(&mut cursor.is_recent));
            state.ahead_bytes = state.cursors.values().map(|it| it.value.ahead_bytes()).sum();
            buffers::release_unused(&mut state.seen_buffers);
        }
    }
}

impl State {
    fn take(&mut self, key: Key) -> Option<Cursor> {
        let cursor = self.cursors.remove(&key)?.value;
        self.ahead_bytes -= cursor.ahead_bytes();
        Some(cursor)
    }

    fn take_table(&mut self, key: Key) -> Option<Bytes> {
        let at = self.tables.iter().rposition(|(found, _)| *found == key)?;
        self.tables.remove(at).map(|(_, table)| table.value)
    }
}

impl fmt::Debug for ReadCache {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ReadCache").finish_non_exhaustive()
    }
}
