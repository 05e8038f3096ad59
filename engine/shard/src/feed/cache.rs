//! [`ReadCache`]: reads feeds on a core, and prepares each reader's next read.
//!
//! A read leaves a *cursor* at the place where it ends. A read from the next index finds it, and
//! needs no table. That reader is likely to go on, so its next records are read while it receives
//! these. A reader with a backlog gets several such reads, which keep the disk working during the
//! long turns of a busy core. Records never change, so nothing here can become stale.

use std::cell::RefCell;
use std::collections::{BTreeMap, VecDeque};
use std::mem;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use bytes::Bytes;
use coracle_base::{LogIndex, opaque_debug};
use futures_util::TryFutureExt;

use super::buffers;
use super::files::{CoreFiles, Started};
use super::format::{Place, STRIDE};
use super::limits::{
    CACHE_SWEEP_INTERVAL, CACHED_TABLES_MAX, CURSORS_MAX, FURTHER_READ_AHEAD_BYTES_MAX,
    READ_AHEAD_BYTES_MAX, READ_BYTES_MAX, READ_OVERLAP_BYTES,
};
use super::retained::{Found, Retained, Verify};

/// The cursors and the tables of one core.
#[derive(Default)]
pub struct ReadCache(RefCell<State>);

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

/// An address that identifies a feed until it is cleared, and a number in that feed.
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

#[derive(Default)]
struct Cursor {
    place: Place,
    /// The reads from there on.
    ahead: VecDeque<Run>,
    /// Whether such reads have missed the place. The reader then gets only one at a time.
    has_missed: bool,
}

impl Cursor {
    fn ahead_bytes(&self) -> usize {
        self.ahead.iter().map(|run| (run.offsets.end - run.offsets.start) as usize).sum()
    }

    /// Skips a mark at the end of a segment, and drops reads that miss the place. A command must follow.
    fn align(&mut self, retained: &Retained) {
        let segment = retained.segments[retained.segment_of(|it| it.last > self.place.last)];
        self.place = std::cmp::max_by_key(segment.start, self.place, |it| it.offset);
        if self.ahead.front().is_some_and(|run| !run.offsets.contains(&self.place.offset)) {
            self.ahead.clear();
            self.has_missed = true;
        }
    }
}

/// Stored bytes of one segment, which may start and end within a record.
struct Run {
    offsets: Range<u64>,
    bytes: Started<Bytes>,
}

/// Starts reads of up to `max_bytes` from one feed.
struct Reader<'a> {
    files: &'a dyn CoreFiles,
    retained: &'a Retained,
    max_bytes: usize,
}

impl Reader<'_> {
    /// Reads from `start` on. The first bytes there are `known`.
    fn start(&self, start: u64, known: &[u8]) -> Run {
        let at = self.retained.segment_of(|it| it.offset > start);
        let (offset, length) = self.retained.span(at, start, self.max_bytes);
        // A small read must not copy all that a large one has read ahead.
        let (mut buffer, known) = (buffers::take(length), &known[..known.len().min(length)]);
        buffer.extend_from_slice(known);
        let file = self.retained.segments[at].file;
        let read = self.files.read(file, offset + known.len() as u64, length - known.len(), buffer);
        Run { offsets: start..start + length as u64, bytes: Box::pin(read.map_ok(buffers::share)) }
    }

    /// Like [`Reader::start`], for a reader that is working through a backlog.
    fn start_ahead(&self, start: u64, known: &[u8]) -> Run {
        let Self { files, retained, max_bytes } = *self;
        let at = retained.segment_of(|it| it.offset > start);
        let segment = retained.segments[at];
        let left = (segment.start.offset + retained.segment_bytes(at) - start) as usize;
        if !is_large(max_bytes.min(left)) {
            return self.start(start, known);
        }
        // The disk would be idle after a short last read of the segment.
        let even = left / left.div_ceil(max_bytes) + STRIDE as usize;
        let (offset, length) = retained.span(at, start, even.min(max_bytes));
        let bytes = files.read_once(segment.file, offset, length);
        Run { offsets: start..start + length as u64, bytes }
    }

    /// Reads what follows `run`. Where its last whole record ends is not known yet, so the two overlap.
    fn start_after(&self, run: &Run) -> Run {
        let end = run.offsets.end;
        let segment = self.retained.segments[self.retained.segment_of(|it| it.offset > end)];
        self.start_ahead(end.saturating_sub(READ_OVERLAP_BYTES).max(segment.start.offset), &[])
    }

    /// Prepares the reads after `found`, which was followed by the bytes `rest`. Other readers have
    /// `taken` bytes of the core's limit.
    fn prepare(&self, cursor: &mut Cursor, (found, rest): (&Found, &[u8]), taken: usize) {
        let Self { retained, max_bytes, .. } = *self;
        // Near the end, a later read gets more.
        let is_behind = |offset| offset + max_bytes as u64 <= retained.end.offset;
        cursor.align(retained);
        let start = cursor.place.offset;
        if cursor.ahead.is_empty() && is_behind(start) && taken + max_bytes <= READ_AHEAD_BYTES_MAX
        {
            let known = if start == found.end.offset { rest } else { &[] };
            cursor.ahead.push_back(self.start_ahead(start, known));
        }
        let record_bytes = (found.after.offset - found.before.offset).max(rest.len() as u64);
        while is_large(max_bytes)
            && !cursor.has_missed
            && record_bytes <= READ_OVERLAP_BYTES
            && taken + cursor.ahead_bytes() + max_bytes <= FURTHER_READ_AHEAD_BYTES_MAX
            && let Some(last) = cursor.ahead.back().filter(|run| is_behind(run.offsets.end))
        {
            cursor.ahead.push_back(self.start_after(last));
        }
    }
}

fn is_large(bytes: usize) -> bool {
    bytes > READ_BYTES_MAX / 2
}

impl Run {
    /// Searches from `place` on. Returns the records from `from` on, and the bytes after them.
    async fn search(
        self,
        place: Place,
        from: LogIndex,
        max_bytes: usize,
        verify: Verify,
    ) -> Option<(Found, Bytes)> {
        let buffer = self.bytes.await.ok()?.slice((place.offset - self.offsets.start) as usize..);
        let found = Found::search(&buffer, place, |it| it.last >= from, max_bytes, verify).ok()?;
        let rest = buffer.slice((found.end.offset - place.offset) as usize..);
        Some((found, rest))
    }
}

impl ReadCache {
    /// Like [`Retained::read`], which finds the cause if this returns `None`. Also returns the index
    /// after the records.
    pub async fn read(
        &self,
        files: &dyn CoreFiles,
        retained: &Retained,
        from: LogIndex,
        max_bytes: usize,
        verify: Verify,
    ) -> Option<(Bytes, LogIndex)> {
        let reader = Reader { files, retained, max_bytes };
        let (mut cursor, mut found) = (self.0.borrow_mut().take(key(retained, from.0)), None);
        if let Some(cursor) = &mut cursor {
            cursor.align(retained);
            let start = || reader.start(cursor.place.offset, &[]);
            let run = cursor.ahead.pop_front().unwrap_or_else(start);
            found = run.search(cursor.place, from, max_bytes, verify).await;
        }
        if found.is_none() {
            cursor = None;
            let is_reached = |place: &Place| place.last >= from;
            let at = retained.segment_of(is_reached);
            let table = self.table(files, retained, at).await?;
            let (place, distance) = retained.narrow(at, &table, is_reached).ok()?;
            let run = Reader { max_bytes: distance + max_bytes, ..reader }.start(place.offset, &[]);
            found = run.search(place, from, max_bytes, verify).await;
        }
        let (found, rest) = found?;
        let (state, place) = (&mut *self.0.borrow_mut(), found.end);
        let next = key(retained, place.last.next().0);
        if state.cursors.len() < CURSORS_MAX && !state.cursors.contains_key(&next) {
            let previous = cursor.filter(|_| place.last < retained.end.last);
            let mut cursor = Cursor { place, ..Cursor::default() };
            if let Some(previous) = previous {
                cursor.has_missed = previous.has_missed;
                if state.ahead_bytes + previous.ahead_bytes() <= READ_AHEAD_BYTES_MAX {
                    cursor.ahead = previous.ahead;
                }
                reader.prepare(&mut cursor, (&found, &rest), state.ahead_bytes);
            }
            state.ahead_bytes += cursor.ahead_bytes();
            state.cursors.insert(next, Cached::new(retained, cursor));
        }
        Some((found.records, place.last.next()))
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
    pub fn on_tick(&self, now: Duration) {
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

opaque_debug!(ReadCache);
