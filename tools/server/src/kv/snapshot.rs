//! Shard snapshots: streaming them as chunks while keys change, and restoring them.
//!
//! # Format
//! ```text
//! image  = begin | item ... | end          cut into chunks between records; records are not cut
//! begin  = "CKV2" | log time, ms since 1970, u64 LE | keys u64 LE
//! item   = kind u8 | [position u64 LE] | [deadline u64 LE] | key length u32 LE | value length u32 LE
//!        | key | value
//! tail   = 16 | length u32 LE | bytes      what follows of the value of the item before
//! end    = 32 | crc32 u32 LE of all bytes of the image before it
//! kind   = 1 | 2 if there is a deadline | 4 if there is a position
//! ```
//! Keys have positions starting at 0. An item without an explicit position takes the lowest one not
//! yet assigned. All items are in position order unless keys changed faster than the snapshot was
//! written, in which case the changed keys are written early. A value has tails only if its item
//! does not fit in one chunk.
//!
//! A snapshot is valid if and only if it consists of exactly these parts in this order, no key or
//! position occurs twice, every position below `keys` occurs, no value is larger than any version
//! allows, and the checksum matches. Equal states (keys, values, deadlines, positions, log time)
//! produce byte-identical snapshots as long as no item is written early. A snapshot with early
//! items restores to the same state.
//!
//! A value that several keys share is written once per key. Restoring shares equal long values
//! again.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;

use bytes::{Buf, Bytes};
use coracle::snapshot::{ChunkSink, Restore, SnapshotError, SnapshotStream};

use super::State;
use super::keyspace::Keyspace;
use super::longest::SHORT_BYTES_MAX;
use super::record::Record;
use super::shadow::{Bounds, Next, Shadow};
use crate::limits::LONG_VALUE_BYTES_MAX;

const MAGIC: &[u8; 4] = b"CKV2";
const ITEM: u8 = 1;
const WITH_DEADLINE: u8 = 2;
const WITH_POSITION: u8 = 4;
const TAIL: u8 = 16;
const END: u8 = 32;

const END_BYTES: usize = 1 + 4;
/// Maximum size of an item's header: kind, position, deadline, key length and value length.
const ITEM_HEAD_BYTES_MAX: usize = 1 + 8 + 8 + 4 + 4;
const TAIL_HEAD_BYTES: usize = 1 + 4;

/// Snapshot parameters. Tests use unusual values.
#[derive(Clone, Copy, Debug)]
pub(super) struct Manner {
    pub(super) bounds: Bounds,
    /// Maximum number of positions examined per chunk.
    pub(super) items_per_chunk_max: usize,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    Begin,
    Items,
    End,
    Done,
}

/// An item that was taken from the state but is not fully written yet.
#[derive(Debug)]
struct Held {
    position: Option<u64>,
    record: Record,
    /// Number of value bytes written, or `None` if the key has not been written yet.
    written: Option<usize>,
}

/// A snapshot in progress.
#[derive(Debug)]
pub(super) struct Stream {
    state: Rc<RefCell<State>>,
    serial: u64,
    log_time_ms: u64,
    keys: u64,
    items_per_chunk_max: usize,
    phase: Phase,
    held: Option<Held>,
    crc: crc32fast::Hasher,
}

impl Stream {
    /// Begins a snapshot of the current state.
    pub(super) fn begin(shared: &Rc<RefCell<State>>, manner: Manner) -> Self {
        let mut state = shared.borrow_mut();
        state.snapshots_begun += 1;
        let (serial, keys) = (state.snapshots_begun, state.keys.len());
        let shadow = Shadow::new(serial, keys, state.keys.memory_bytes(), manner.bounds);
        state.keys.open_shadow(shadow);
        Self {
            state: shared.clone(),
            serial,
            log_time_ms: state.log_time_ms,
            keys: keys as u64,
            items_per_chunk_max: manner.items_per_chunk_max,
            phase: Phase::Begin,
            held: None,
            crc: crc32fast::Hasher::new(),
        }
    }

    /// Writes items until the chunk is full or the per-chunk work limit is reached. Returns `true`
    /// if no items remain.
    fn fill_items(&mut self, chunk: &mut ChunkSink<'_>) -> Result<bool, SnapshotError> {
        let state = self.state.clone();
        let mut state = state.borrow_mut();
        let shadow = state.keys.shadow().filter(|(shadow, _)| shadow.serial() == self.serial);
        let Some((shadow, records)) = shadow else {
            return Err(SnapshotError::Abandoned(
                "another snapshot was started, or the state was replaced".to_owned(),
            ));
        };
        for _ in 0..self.items_per_chunk_max {
            if let Some(held) = self.held.take() {
                self.held = write_held(chunk, held)?;
                if self.held.is_some() {
                    return Ok(false);
                }
            }
            if chunk.is_full() {
                return Ok(false);
            }
            if shadow.is_large()
                && let Some((position, record)) = shadow.take_ahead()
            {
                let position = Some(position as u64);
                self.held = Some(Held { position, record, written: None });
                continue;
            }
            match shadow.next(records) {
                Next::Nothing => {}
                Next::End => return Ok(true),
                Next::Taken(record) => {
                    self.held = Some(Held { position: None, record, written: None });
                }
                Next::InPlace(record) if fits(chunk, None, record) => {
                    write_item(chunk, None, record, record.value().len())?;
                    shadow.pass();
                }
                Next::InPlace(..) if !chunk.is_empty() => return Ok(false),
                Next::InPlace(record) => {
                    // The record is larger than a whole chunk, so hold it and write it in pieces.
                    self.held =
                        Some(Held { position: None, record: record.clone(), written: None });
                    shadow.pass();
                }
            }
        }
        Ok(false)
    }
}

impl SnapshotStream for Stream {
    fn fill(&mut self, chunk: &mut ChunkSink<'_>) -> Result<bool, SnapshotError> {
        if self.phase == Phase::Begin {
            let [time, keys] = [self.log_time_ms, self.keys].map(u64::to_le_bytes);
            put(chunk, &[MAGIC, &time, &keys])?;
            self.phase = Phase::Items;
        }
        if self.phase == Phase::Items && self.fill_items(chunk)? {
            self.phase = Phase::End;
        }
        let ends = self.phase == Phase::End && chunk.remaining() >= END_BYTES;
        if ends {
            put(chunk, &[&[END]])?;
        }
        self.crc.update(chunk.bytes());
        if ends {
            put(chunk, &[&self.crc.clone().finalize().to_le_bytes()])?;
            self.phase = Phase::Done;
        }
        Ok(self.phase != Phase::Done)
    }

    fn is_behind(&self) -> bool {
        self.state.borrow().keys.is_snapshot_behind(self.serial)
    }
}

impl Drop for Stream {
    fn drop(&mut self) {
        let mut state = self.state.borrow_mut();
        if state.keys.shadow().is_some_and(|(shadow, _)| shadow.serial() == self.serial) {
            state.keys.close_shadow();
        }
    }
}

fn put(chunk: &mut ChunkSink<'_>, parts: &[&[u8]]) -> Result<(), SnapshotError> {
    for part in parts {
        chunk.put(part)?;
    }
    Ok(())
}

fn head_bytes(position: Option<u64>, record: &Record) -> usize {
    let expires = record.deadline_ms().is_some();
    let optional = 8 * (usize::from(position.is_some()) + usize::from(expires));
    1 + optional + 4 + 4
}

fn fits(chunk: &ChunkSink<'_>, position: Option<u64>, record: &Record) -> bool {
    head_bytes(position, record) + record.bytes() <= chunk.remaining()
}

/// Writes an item with the first `bytes` of its value.
fn write_item(
    chunk: &mut ChunkSink<'_>,
    position: Option<u64>,
    record: &Record,
    bytes: usize,
) -> Result<(), SnapshotError> {
    let mut head = [0; ITEM_HEAD_BYTES_MAX];
    let mut length = 1;
    head[0] = ITEM;
    for (number, flag) in [(position, WITH_POSITION), (record.deadline_ms(), WITH_DEADLINE)] {
        if let Some(number) = number {
            head[0] |= flag;
            head[length..length + 8].copy_from_slice(&number.to_le_bytes());
            length += 8;
        }
    }
    for field in [record.key().len(), bytes] {
        // Key and value lengths fit in a `u32`, because both come from size-limited payloads.
        head[length..length + 4].copy_from_slice(&(field as u32).to_le_bytes());
        length += 4;
    }
    put(chunk, &[&head[..length], record.key(), &record.value()[..bytes]])
}

/// Writes a held item, splitting it only if it does not fit in an empty chunk. Returns the
/// unwritten remainder.
fn write_held(chunk: &mut ChunkSink<'_>, mut held: Held) -> Result<Option<Held>, SnapshotError> {
    let Held { position, record, .. } = &held;
    let Some(written) = held.written else {
        if fits(chunk, *position, record) {
            write_item(chunk, *position, record, record.value().len())?;
            return Ok(None);
        }
        if chunk.is_empty() {
            let head = head_bytes(*position, record) + record.key().len();
            let room = chunk.remaining().saturating_sub(head);
            write_item(chunk, *position, record, room)?;
            held.written = Some(room);
        }
        return Ok(Some(held));
    };
    let rest = &record.value()[written..];
    let room = rest.len().min(chunk.remaining().saturating_sub(TAIL_HEAD_BYTES));
    if room == 0 {
        return Ok(Some(held));
    }
    put(chunk, &[&[TAIL], &(room as u32).to_le_bytes(), &rest[..room]])?;
    let ended = room == rest.len();
    held.written = Some(written + room);
    Ok((!ended).then_some(held))
}

fn damaged(what: impl std::fmt::Display) -> SnapshotError {
    SnapshotError::Damaged(what.to_string())
}

/// A key read from a snapshot.
#[derive(Debug)]
pub struct Item {
    position: Option<u64>,
    /// The key.
    pub key: Bytes,
    /// The value.
    pub value: Vec<u8>,
    /// The deadline, in milliseconds since 1970.
    pub deadline_ms: Option<u64>,
}

/// A state that is being restored.
#[derive(Debug, Default)]
pub(crate) struct Loading {
    /// Log time and number of keys, once they are known.
    begun: Option<(u64, u64)>,
    keys: Keyspace,
    /// Items that arrived out of order, by position. No position is below the number of keys
    /// already inserted.
    ahead: BTreeMap<u64, Record>,
    /// The long values restored so far, by length and checksum, so that equal values can be shared.
    values: BTreeMap<(usize, u32), Arc<Vec<u8>>>,
    /// The item whose value may continue in the next record.
    open: Option<Item>,
    /// In pass-through mode, the number of items so far and the items not yet taken.
    passed: Option<(usize, Vec<Item>)>,
    crc: crc32fast::Hasher,
    ended: bool,
}

impl Loading {
    /// Creates a loader that passes items through instead of keeping them. See
    /// [`Loading::take_passed`].
    pub(crate) fn passing_on() -> Self {
        Self { passed: Some((0, Vec::new())), ..Self::default() }
    }

    /// Returns the items read since the last call, excluding expired ones.
    pub(crate) fn take_passed(&mut self) -> Vec<Item> {
        let log_time_ms = self.begun.map_or(0, |(time, _)| time);
        let items = self.passed.iter_mut().flat_map(|(_, items)| items.drain(..));
        items
            .filter(|item| item.deadline_ms.is_none_or(|deadline| deadline > log_time_ms))
            .collect()
    }

    /// Processes the next chunk.
    pub(crate) fn chunk(&mut self, chunk: &[u8]) -> Result<(), SnapshotError> {
        let cut = |_| damaged("a record is truncated");
        let mut rest = chunk;
        if self.begun.is_none() {
            let magic = rest.split_off(..4).unwrap_or_default();
            if magic != MAGIC {
                return Err(damaged("it does not start with CKV2"));
            }
            self.begun =
                Some((rest.try_get_u64_le().map_err(cut)?, rest.try_get_u64_le().map_err(cut)?));
        }
        while let Ok(kind) = rest.try_get_u8() {
            if self.ended {
                return Err(damaged("data follows the end record"));
            }
            match kind {
                TAIL => {
                    let length = rest.try_get_u32_le().map_err(cut)?;
                    let open = self
                        .open
                        .as_mut()
                        .ok_or_else(|| damaged("a tail record continues no value"))?;
                    let bytes = take(&mut rest, length)?;
                    if open.value.len() + bytes.len() > LONG_VALUE_BYTES_MAX {
                        return Err(damaged("a value is too large"));
                    }
                    open.value.extend_from_slice(bytes);
                }
                END => {
                    self.close()?;
                    self.crc.update(&chunk[..chunk.len() - rest.len()]);
                    if rest.try_get_u32_le().map_err(cut)? != self.crc.clone().finalize() {
                        return Err(damaged("its checksum is wrong"));
                    }
                    self.ended = true;
                }
                _ if kind & !(WITH_DEADLINE | WITH_POSITION) == ITEM => {
                    self.close()?;
                    let mut number = |flag: u8| {
                        (kind & flag != 0).then(|| rest.try_get_u64_le().map_err(cut)).transpose()
                    };
                    let (position, deadline_ms) = (number(WITH_POSITION)?, number(WITH_DEADLINE)?);
                    let key_bytes = rest.try_get_u32_le().map_err(cut)?;
                    let value_bytes = rest.try_get_u32_le().map_err(cut)?;
                    let key = Bytes::copy_from_slice(take(&mut rest, key_bytes)?);
                    let value = take(&mut rest, value_bytes)?.to_vec();
                    self.open = Some(Item { position, key, value, deadline_ms });
                }
                _ => return Err(damaged(format_args!("unknown record kind {kind}"))),
            }
        }
        if !self.ended {
            self.crc.update(chunk);
        }
        Ok(())
    }

    /// Completes the item whose value was being read, and assigns its position.
    fn close(&mut self) -> Result<(), SnapshotError> {
        let Some(item) = self.open.take() else { return Ok(()) };
        if let Some((count, items)) = &mut self.passed {
            *count += 1;
            items.push(item);
            return Ok(());
        }
        let keys = self.begun.map_or(0, |(_, keys)| keys);
        let (position, record) = (item.position, self.record(item));
        match position {
            None => self.insert(record)?,
            Some(position) if position < self.keys.len() as u64 || position >= keys => {
                return Err(damaged(format_args!(
                    "an out-of-order item has the invalid position {position}"
                )));
            }
            Some(position) => {
                if self.ahead.insert(position, record).is_some() {
                    return Err(damaged(format_args!("two items have position {position}")));
                }
            }
        }
        while let Some((position, _)) = self.ahead.first_key_value()
            && *position == self.keys.len() as u64
            && let Some((_, record)) = self.ahead.pop_first()
        {
            self.insert(record)?;
        }
        Ok(())
    }

    /// Turns an item into a record. Equal long values are shared, so that copies take no more
    /// memory than they did before the snapshot.
    fn record(&mut self, item: Item) -> Record {
        let Item { key, mut value, deadline_ms, .. } = item;
        let hash = self.keys.table().hash(&key);
        if value.len() <= SHORT_BYTES_MAX {
            return Record::new(hash, &key, &value, deadline_ms);
        }
        let known = self.values.entry((value.len(), crc32fast::hash(&value))).or_default();
        if **known != value {
            value.shrink_to_fit();
            *known = Arc::new(value);
        }
        Record::sharing(hash, &key, known.clone(), deadline_ms)
    }

    fn insert(&mut self, record: Record) -> Result<(), SnapshotError> {
        let before = self.keys.len();
        self.keys.put_record(record);
        if self.keys.len() == before {
            return Err(damaged("duplicate key"));
        }
        Ok(())
    }

    /// Returns the keys and the log time if the snapshot was complete.
    pub(super) fn end(self) -> Result<(Keyspace, u64), SnapshotError> {
        self.check_end().map(|log_time_ms| (self.keys, log_time_ms))
    }

    /// Returns the log time if the snapshot was complete.
    pub(crate) fn check_end(&self) -> Result<u64, SnapshotError> {
        let found = self.passed.as_ref().map_or(self.keys.len(), |(count, _)| *count);
        match self.begun {
            Some((log_time_ms, keys)) if self.ended => {
                if found as u64 != keys || !self.ahead.is_empty() {
                    return Err(damaged(format_args!("found {found} of its {keys} keys")));
                }
                Ok(log_time_ms)
            }
            _ => Err(damaged("the end record is missing")),
        }
    }
}

fn take<'a>(rest: &mut &'a [u8], length: u32) -> Result<&'a [u8], SnapshotError> {
    let length = length as usize;
    if length > LONG_VALUE_BYTES_MAX {
        return Err(damaged(format_args!("a key or value of {length} bytes")));
    }
    rest.split_off(..length).ok_or_else(|| damaged("a record is truncated"))
}

/// Performs one restore step. The last step returns the keys and the log time.
pub(super) fn restore(
    loading: &mut Option<Box<Loading>>,
    part: Restore<'_>,
) -> Result<Option<(Keyspace, u64)>, SnapshotError> {
    let out_of_order = || damaged("the restore was not started before its chunks arrived");
    match part {
        Restore::Begin => *loading = Some(Box::default()),
        Restore::Chunk(chunk) => {
            let mut current = loading.take().ok_or_else(out_of_order)?;
            current.chunk(chunk)?;
            *loading = Some(current);
        }
        Restore::End => return loading.take().ok_or_else(out_of_order)?.end().map(Some),
    }
    Ok(None)
}
