//! [`Rows`]: the ordered bytes under a machine's tables, and their form in memory.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::rc::Rc;

use bytes::{Buf, Bytes};

use super::format;
use crate::digests::Digest;
use crate::limits::ROW_OVERHEAD_BYTES;
use crate::snapshot::{ChunkSink, SnapshotError, SnapshotStream};

/// Keys with their values, in the order of the scan.
pub(crate) type Scan<'a> = Box<dyn Iterator<Item = (Bytes, Bytes)> + 'a>;

/// The rows of one shard. If they cannot be read, they seem absent, and the replica stops before
/// any result is used.
pub(crate) trait Rows {
    fn get(&self, key: &[u8]) -> Option<Bytes>;

    /// Returns the rows at or after `start`, and before `end`.
    fn scan(&self, start: &[u8], end: &[u8]) -> Scan<'_>;

    /// Like [`scan`](Self::scan), in descending order.
    fn scan_rev(&self, start: &[u8], end: &[u8]) -> Scan<'_>;

    /// Sets or removes a row. The caller has checked the limits.
    fn set(&mut self, key: &[u8], value: Option<&[u8]>);

    /// Ends a command that may have set rows, and undoes that unless the command `has_succeeded`.
    fn end_command(&mut self, has_succeeded: bool);
}

/// Adds a row to the digest of a state. Equal values may have different encodings.
pub(crate) fn add_row(digest: Digest, key: &[u8], value: &[u8]) -> Digest {
    digest.and(key).and(u64::from(format::digest_stored(value)).to_le_bytes())
}

/// Starts each chunk of rows in a snapshot. The machine's fields start with another byte.
const MAGIC: &[u8] = b"CTB1";

type Map = BTreeMap<Bytes, Bytes>;

#[derive(Default)]
pub(super) struct MemoryRows {
    /// Entries wait while a snapshot shares the map, so it is normally not copied.
    map: Option<Rc<Map>>,
    undo: Vec<(Bytes, Option<Bytes>)>,
    pub(super) bytes: usize,
}

impl MemoryRows {
    fn replace(&mut self, key: Bytes, value: Option<Bytes>) -> Option<Bytes> {
        let (map, own_bytes) = (Rc::make_mut(self.map.get_or_insert_default()), key.len());
        let cost = |value: &Bytes| own_bytes + value.len() + ROW_OVERHEAD_BYTES;
        self.bytes += value.as_ref().map_or(0, cost);
        let old = match value {
            Some(value) => map.insert(key, value),
            None => map.remove(&key),
        };
        self.bytes -= old.as_ref().map_or(0, cost);
        old
    }

    /// Returns a snapshot of the rows, followed by the machine's `fields`.
    pub(super) fn snapshot(&self, fields: Box<dyn SnapshotStream>) -> Box<dyn SnapshotStream> {
        match self.map.clone().filter(|map| !map.is_empty()) {
            Some(map) => Box::new(Stream { rest: Some((map, Bytes::new())), fields }),
            None => fields,
        }
    }

    /// Adds the rows of `chunk`. Returns false if it is the first chunk of the fields instead.
    pub(super) fn restore(&mut self, chunk: &[u8]) -> Result<bool, SnapshotError> {
        let Some(mut rest) = chunk.strip_prefix(MAGIC) else { return Ok(false) };
        let take = |rest: &mut &[u8]| {
            let length = rest.try_get_u32_le().ok()?;
            rest.split_off(..length as usize).map(Bytes::copy_from_slice)
        };
        while !rest.is_empty() {
            let truncated = || SnapshotError::Damaged("a row of a table is truncated".to_owned());
            let (key, value) = take(&mut rest).zip(take(&mut rest)).ok_or_else(truncated)?;
            self.replace(key, Some(value));
        }
        Ok(true)
    }

    fn range(
        &self,
        start: &[u8],
        end: &[u8],
    ) -> impl DoubleEndedIterator<Item = (Bytes, Bytes)> + use<'_> {
        let bounds = (Bound::Included(start), Bound::Excluded(end.max(start)));
        let rows = self.map.as_ref().map(|map| map.range::<[u8], _>(bounds)).unwrap_or_default();
        rows.map(|(key, value)| (key.clone(), value.clone()))
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (&Bytes, &Bytes)> {
        self.map.iter().flat_map(|map| map.iter())
    }
}

impl Rows for MemoryRows {
    fn get(&self, key: &[u8]) -> Option<Bytes> {
        self.map.as_ref()?.get(key).cloned()
    }

    fn scan(&self, start: &[u8], end: &[u8]) -> Scan<'_> {
        Box::new(self.range(start, end))
    }

    fn scan_rev(&self, start: &[u8], end: &[u8]) -> Scan<'_> {
        Box::new(self.range(start, end).rev())
    }

    fn set(&mut self, key: &[u8], value: Option<&[u8]>) {
        let key = Bytes::copy_from_slice(key);
        let old = self.replace(key.clone(), value.map(Bytes::copy_from_slice));
        self.undo.push((key, old));
    }

    fn end_command(&mut self, has_succeeded: bool) {
        let undo = std::mem::take(&mut self.undo);
        if !has_succeeded {
            undo.into_iter().rev().for_each(|(key, old)| drop(self.replace(key, old)));
        }
    }
}

struct Stream {
    /// The rows and the next key, until all are written.
    rest: Option<(Rc<Map>, Bytes)>,
    fields: Box<dyn SnapshotStream>,
}

impl SnapshotStream for Stream {
    fn fill(&mut self, chunk: &mut ChunkSink<'_>) -> Result<bool, SnapshotError> {
        let Some((map, from)) = self.rest.take() else { return self.fields.fill(chunk) };
        chunk.put(MAGIC)?;
        for (at, (key, value)) in map.range(from..).enumerate() {
            let bytes = 2 * size_of::<u32>() + key.len() + value.len();
            if at > 0 && (chunk.is_full() || bytes > chunk.remaining()) {
                self.rest = Some((map.clone(), key.clone()));
                break;
            }
            for part in [key, value] {
                chunk.put(&(part.len() as u32).to_le_bytes())?;
                chunk.put(part)?;
            }
        }
        Ok(true)
    }

    fn is_behind(&self) -> bool {
        self.rest.is_some() || self.fields.is_behind()
    }

    fn holds_queries(&self) -> bool {
        self.fields.holds_queries()
    }
}
