//! [`MemoryRows`]: the rows of a shard in memory, and their snapshots.
//!
//! A snapshot reads the live rows in order, while commands go on. Before a command changes a row
//! that is still to be written, the old one is copied to the snapshot's [`Backlog`].

use std::cell::{Ref, RefCell};
use std::rc::{Rc, Weak};

use bytes::Buf;
use coracle_shard::machine::digests::Digest;
use coracle_shard::machine::sink::ChunkSink;
use coracle_shard::{SnapshotError, SnapshotStream, memory};
use coracle_tables::row_map::{Batch, Cursor, Order, RowMap, Undo, Value};

use super::release::RowDigests;
use super::rows::{Rows, Scan};
use crate::limits::{
    DIGEST_STEP_BYTES, OLD_ROWS_BYTES_MIN, OLD_ROWS_ONE_IN, ROW_KEY_BYTES_MAX, ROW_OVERHEAD_BYTES,
    SNAPSHOT_STEP_ROWS_MAX,
};

/// Starts each chunk of rows in a snapshot. The machine's fields start with another byte.
const MAGIC: &[u8] = b"CTB1";

/// A shard without tables allocates nothing.
#[derive(Default)]
pub(super) struct MemoryRows(Option<Rc<RefCell<LiveRows>>>);

#[derive(Default)]
struct LiveRows {
    map: RowMap,
    /// The last rows of outcomes. They enter the map together, and before any other access to it. A follower
    /// seldom reads its rows, so it collects those of many visits, and loads the map into the CPU's cache once for all.
    staged: Batch,
    undo: Undo,
    observers: Observers,
}

/// The part of a snapshot that is not written yet.
#[derive(Default)]
struct Backlog {
    /// The range of its keys.
    start: Vec<u8>,
    end: Vec<u8>,
    /// The rows in that range that have changed, as they were. New keys count as deleted.
    old: RowMap,
    /// How many new keys it must still skip to have skipped twice as many as commands have added
    /// since it last wrote a row.
    owed_skips: usize,
}

/// All that must learn of a change to the rows.
#[derive(Default)]
struct Observers {
    /// The size of the rows with their nominal overhead. Small rows take less memory than that.
    bytes: usize,
    snapshots: Vec<Weak<RefCell<Backlog>>>,
}

impl Observers {
    #[inline]
    fn note(&mut self, key: &[u8], old: Value<'_>, new: Value<'_>) {
        let cost = |value: Value| value.map_or(0, |it| key.len() + it.len() + ROW_OVERHEAD_BYTES);
        self.bytes = self.bytes + cost(new) - cost(old);
        for backlog in self.snapshots.iter().filter_map(Weak::upgrade) {
            backlog.borrow_mut().keep(key, old);
        }
    }
}

impl LiveRows {
    fn set(&mut self, key: &[u8], value: Value<'_>) {
        self.map.set(key, value.map(Some), |old| {
            self.undo.note(key, old.flatten());
            self.observers.note(key, old.flatten(), value);
        });
    }

    fn apply_staged(&mut self) {
        self.map.apply(&self.staged, |key, old, new| self.observers.note(key, old.flatten(), new));
        self.staged.clear();
    }

    /// Returns the size of the staged rows if all of them were new.
    fn staged_bytes(&self) -> usize {
        self.staged.bytes() + self.staged.len() * ROW_OVERHEAD_BYTES
    }

    /// Returns true if the staged rows may free far more memory than they take.
    fn may_free_much(&self) -> bool {
        self.staged.has_removals() || self.map.has_large_values()
    }
}

impl Backlog {
    fn keep(&mut self, key: &[u8], old: Value<'_>) {
        if *self.start <= *key && *key < *self.end && self.old.get(key).is_none() {
            self.old.insert(key, old);
            self.owed_skips += if old.is_none() { 2 } else { 0 };
        }
    }

    /// Writes the next rows. Returns true if some are left.
    fn write(&mut self, live: &RowMap, chunk: &mut ChunkSink<'_>) -> Result<bool, SnapshotError> {
        let first = |old: &RowMap| old.iter().next().map(|(key, _)| key.to_vec());
        let (mut cursor, mut old_key) =
            (live.cursor(&self.start, Some(&self.end)), first(&self.old));
        let (mut row, mut steps) = (live.next(&mut cursor), 0);
        loop {
            let changed = old_key.as_deref().filter(|old| row.is_none_or(|(key, _)| *old <= key));
            let next = changed.map(|key| (key, self.old.get(key).flatten())).or(row);
            let Some((key, value)) = next else { return Ok(false) };
            let bytes = 2 * size_of::<u32>() + key.len() + value.map_or(0, <[u8]>::len);
            let is_full = !chunk.is_empty() && (chunk.is_full() || bytes > chunk.remaining());
            if is_full || steps >= SNAPSHOT_STEP_ROWS_MAX {
                key.clone_into(&mut self.start);
                return Ok(true);
            }
            self.owed_skips = match value {
                Some(value) => put_row(chunk, key, value).map(|()| 0)?,
                None => self.owed_skips.saturating_sub(1),
            };
            if changed.is_none() || changed == row.map(|(key, _)| key) {
                row = live.next(&mut cursor);
            }
            // An old row takes several times as long.
            steps += if changed.is_some() { 8 } else { 1 };
            if let Some(key) = changed {
                self.old.set(key, None, |_| {});
                old_key = first(&self.old);
            }
        }
    }
}

fn put_row(chunk: &mut ChunkSink<'_>, key: &[u8], value: &[u8]) -> Result<(), SnapshotError> {
    if chunk.is_empty() {
        chunk.put(MAGIC)?;
    }
    for part in [key, value] {
        chunk.put(&(part.len() as u32).to_le_bytes())?;
        chunk.put(part)?;
    }
    Ok(())
}

impl MemoryRows {
    #[inline]
    fn live(&self) -> Option<Ref<'_, LiveRows>> {
        let live = self.0.as_deref()?;
        if !live.borrow().staged.is_empty() {
            live.borrow_mut().apply_staged();
        }
        Some(live.borrow())
    }

    /// Returns the size of the rows. In an estimate, those that are staged count as new ones.
    pub(super) fn memory_bytes(&self) -> usize {
        let Some(live) = self.0.as_deref() else { return 0 };
        if !live.borrow().staged.is_empty()
            && (live.borrow().may_free_much() || !memory::may_estimate())
        {
            let mut live = live.borrow_mut();
            live.apply_staged();
            // The replica may be idle from now on.
            live.staged.shrink();
        }
        let live = live.borrow();
        live.observers.bytes.max(live.map.memory_bytes()) + live.staged_bytes()
    }

    /// Returns a snapshot of the rows, followed by the machine's `fields`.
    pub(super) fn snapshot(&self, fields: Box<dyn SnapshotStream>) -> Box<dyn SnapshotStream> {
        let end = self.live().and_then(|live| Some([live.map.last_key()?, &[0]].concat()));
        let Some((live, end)) = self.0.clone().zip(end) else { return fields };
        let backlog = Rc::new(Backlog { end, ..Backlog::default() }.into());
        live.borrow_mut().observers.snapshots.retain(|earlier| earlier.strong_count() > 0);
        live.borrow_mut().observers.snapshots.push(Rc::downgrade(&backlog));
        let old_bytes_max = (self.memory_bytes() / OLD_ROWS_ONE_IN).max(OLD_ROWS_BYTES_MIN);
        Box::new(RowStream {
            live,
            backlog: Some(backlog),
            old_bytes_max,
            is_outrun: false,
            fields,
        })
    }

    /// Adds the rows of `chunk`. Returns false if it is the first chunk of the fields instead.
    pub(super) fn restore<'a>(&mut self, chunk: &'a [u8]) -> Result<bool, SnapshotError> {
        let Some(mut rest) = chunk.strip_prefix(MAGIC) else { return Ok(false) };
        let take = |rest: &mut &'a [u8]| {
            let length = rest.try_get_u32_le().ok()?;
            rest.split_off(..length as usize)
        };
        let damaged = |what| SnapshotError::Damaged(format!("a row of a table {what}"));
        while !rest.is_empty() {
            let row = take(&mut rest).zip(take(&mut rest));
            let (key, value) = row.ok_or_else(|| damaged("is truncated"))?;
            if key.len() > ROW_KEY_BYTES_MAX {
                return Err(damaged("has too long a key"));
            }
            self.set(key, Some(value));
            self.end_command(true);
        }
        Ok(true)
    }

    /// Adds some rows from the key `start` on to `digest`. Returns the key of the next one.
    pub(super) fn add_to(
        &self,
        digest: &mut Digest,
        start: &[u8],
        rows: &RowDigests,
    ) -> Option<Vec<u8>> {
        let live = self.live()?;
        let (mut cursor, mut bytes) = (live.map.cursor(start, None), 0);
        loop {
            let (key, value) = live.map.next(&mut cursor)?;
            if bytes >= DIGEST_STEP_BYTES {
                return Some(key.to_vec());
            }
            let value = value.unwrap_or(&[]);
            *digest = rows.add(*digest, key, value);
            bytes += key.len() + value.len() + ROW_OVERHEAD_BYTES;
        }
    }
}

impl Rows for MemoryRows {
    fn get(&self, key: &[u8], value: &mut Vec<u8>) -> bool {
        let Some(live) = self.live() else { return false };
        live.map.get(key).flatten().inspect(|found| value.extend_from_slice(found)).is_some()
    }

    fn scan(&self, start: &[u8], end: &[u8], order: Order) -> Box<dyn Scan + '_> {
        let rest = self.live().map(|live| (live.map.cursor(start, Some(end)), live));
        Box::new(MemoryScan { rest, order })
    }

    fn set(&mut self, key: &[u8], value: Value<'_>) {
        let mut live = self.0.get_or_insert_default().borrow_mut();
        if !live.staged.is_empty() {
            live.apply_staged();
        }
        live.set(key, value);
    }

    fn set_committed(&mut self, key: &[u8], value: Value<'_>) {
        if !Batch::takes(key, value) {
            return self.set(key, value);
        }
        let mut live = self.0.get_or_insert_default().borrow_mut();
        live.staged.push(key, value);
        if live.staged.is_full() {
            live.apply_staged();
        }
    }

    fn end_command(&mut self, has_succeeded: bool) {
        let Some(mut live) = self.0.as_deref().map(RefCell::borrow_mut) else { return };
        if !has_succeeded {
            std::mem::take(&mut live.undo).unwind(|key, old| live.set(key, old));
        }
        live.undo.clear();
    }
}

struct MemoryScan<'a> {
    rest: Option<(Cursor, Ref<'a, LiveRows>)>,
    order: Order,
}

impl Scan for MemoryScan<'_> {
    fn next(&mut self) -> Option<(&[u8], &[u8])> {
        let (cursor, live) = self.rest.as_mut()?;
        let (key, value) = live.map.step(cursor, self.order)?;
        Some((key, value?))
    }
}

struct RowStream {
    live: Rc<RefCell<LiveRows>>,
    /// `None` once all rows are written.
    backlog: Option<Rc<RefCell<Backlog>>>,
    old_bytes_max: usize,
    /// Whether commands add keys ahead of the stream so fast that it might never get past them.
    is_outrun: bool,
    fields: Box<dyn SnapshotStream>,
}

impl RowStream {
    fn old_bytes(&self) -> usize {
        self.backlog.as_ref().map_or(0, |backlog| backlog.borrow().old.memory_bytes())
    }
}

impl SnapshotStream for RowStream {
    fn fill(&mut self, chunk: &mut ChunkSink<'_>) -> Result<bool, SnapshotError> {
        // Commands wait while the fields are encoded, so that comes first. It writes nothing.
        let backlog = self.backlog.as_ref().filter(|_| !self.fields.is_behind());
        let Some(backlog) = backlog else { return self.fields.fill(chunk) };
        let has_more = backlog.borrow_mut().write(&self.live.borrow().map, chunk)?;
        self.is_outrun = has_more && backlog.borrow().owed_skips > 0;
        if !has_more {
            self.backlog = None;
        }
        Ok(true)
    }

    fn is_behind(&self) -> bool {
        self.is_outrun || self.old_bytes() > self.old_bytes_max || self.fields.is_behind()
    }

    fn holds_queries(&self) -> bool {
        self.fields.holds_queries()
    }
}

#[cfg(test)]
mod tests {
    use coracle_shard::BufferedSnapshot;
    use coracle_wal::AlignedBuf;

    use super::*;

    /// Returns rows with the keys from 0 to 99, and their size.
    fn hundred_rows() -> (MemoryRows, usize) {
        let mut rows = MemoryRows::default();
        (0..100).for_each(|key| rows.set(&[key], Some(&[0; 100])));
        rows.end_command(true);
        let bytes = rows.memory_bytes();
        (rows, bytes)
    }

    #[test]
    fn staged_rows_count_as_new_only_in_an_estimate() {
        let (mut rows, exact) = hundred_rows();
        rows.set_committed(&[0], Some(&[1; 100]));
        assert_eq!(memory::roughly(|| rows.memory_bytes()), (exact + exact / 100, true));
        assert_eq!(rows.memory_bytes(), exact);
        assert_eq!(memory::roughly(|| rows.memory_bytes()), (exact, false));
    }

    #[test]
    fn even_an_estimate_shows_that_a_row_is_removed_or_a_large_one_replaced() {
        let (mut rows, before) = hundred_rows();
        rows.set_committed(&[0], None);
        assert!(memory::roughly(|| rows.memory_bytes()).0 < before);

        rows.set_committed(&[1], Some(&[0; 1 << 20]));
        rows.end_command(true);
        rows.set_committed(&[1], Some(b"small"));
        assert!(memory::roughly(|| rows.memory_bytes()).0 < before);
    }

    #[test]
    fn a_snapshot_gets_past_a_table_that_grows_faster_than_it_is_read() {
        let (mut rows, mut ids) = (MemoryRows::default(), (0_u32..).map(u32::to_be_bytes));
        rows.set(b"the last table", Some(b""));
        let mut stream = rows.snapshot(Box::new(BufferedSnapshot::new(Vec::new())));
        assert!((0..10).any(|_| {
            let count = if stream.is_behind() { 0 } else { SNAPSHOT_STEP_ROWS_MAX / 4 };
            ids.by_ref().take(count).for_each(|id| rows.set(&id, Some(b"")));
            matches!(stream.fill(&mut ChunkSink::new(&mut AlignedBuf::zeroed(4096))), Ok(false))
        }));
    }

    /// Changes to a later table made commands wait until all new keys were skipped.
    #[test]
    fn commands_do_not_wait_while_a_snapshot_skips_keys_faster_than_they_add_them() {
        let (mut rows, mut ids) = (MemoryRows::default(), (0_u32..).map(u32::to_be_bytes));
        rows.set(&[0], Some(b""));
        (0..3).for_each(|key| rows.set(&[u8::MAX, key], Some(&[0; 1 << 20])));
        let mut stream = rows.snapshot(Box::new(BufferedSnapshot::new(Vec::new())));
        ids.by_ref().take(SNAPSHOT_STEP_ROWS_MAX).for_each(|id| rows.set(&id, Some(b"")));
        for key in 0..3 {
            assert!(stream.fill(&mut ChunkSink::new(&mut AlignedBuf::zeroed(4096))).is_ok());
            assert!(!stream.is_behind());
            ids.by_ref().take(10).for_each(|id| rows.set(&id, Some(b"")));
            rows.set(&[u8::MAX, key], None);
        }
    }

    #[test]
    fn commands_wait_for_a_snapshot_only_while_it_holds_too_many_old_rows() {
        let (mut rows, value) = (MemoryRows::default(), vec![0; OLD_ROWS_BYTES_MIN / 8]);
        (0..12).for_each(|key| rows.set(&[key], Some(&value)));
        let mut stream = rows.snapshot(Box::new(BufferedSnapshot::new(Vec::new())));
        for key in 0..8 {
            assert!(!stream.is_behind());
            rows.set(&[key], None);
        }
        assert!(stream.is_behind());
        assert!(stream.fill(&mut ChunkSink::new(&mut AlignedBuf::zeroed(2 << 20))).is_ok());
        assert!(!stream.is_behind());
    }
}
