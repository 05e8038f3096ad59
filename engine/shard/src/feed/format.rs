//! The records of a feed, and the places between them. `docs/feed-format.md` specifies the encoding.
//!
//! ```text
//! segment:  | table of places | record | record | ...
//! record:   | checksum | length | index | command |     or     | checksum | MARK | time |
//! ```
//!
//! A *mark* says that the commands before it were proposed before its time. Entry `k` of the table
//! is the first place at least `k * STRIDE` bytes into the records. A read returns records as they
//! are stored.

use bytes::{Buf, BufMut, Bytes};
use coracle_base::limits::PAYLOAD_BYTES_MAX;
use coracle_base::{HistoryId, LogIndex};
use coracle_wal::prefetch;

use super::limits::SEGMENT_BYTES_MAX;
use super::lineage::FeedPosition;
use crate::limits::SNAPSHOT_INDEX_MAX;

pub(super) const HEADER_BYTES: usize = 16;
const CHECKSUM_BYTES: usize = size_of::<u32>();
/// The length field of a mark.
const MARK: u32 = u32::MAX;

/// The distance between the places in a table.
pub(super) const STRIDE: u64 = 64 << 10;
/// The size of a place in a table.
pub(super) const SLOT_BYTES: usize = 32;
/// The offset of a segment's records in its file.
pub(super) const TABLE_BYTES: u64 = 20 << 10;

// A segment exceeds its size by at most one command and one mark.
const _: () = assert!(
    (SEGMENT_BYTES_MAX + 2 * PAYLOAD_BYTES_MAX as u64) / STRIDE < TABLE_BYTES / SLOT_BYTES as u64
);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Record<'a> {
    Command(LogIndex, &'a [u8]),
    /// Milliseconds since the Unix epoch. They increase from mark to mark.
    Mark(u64),
}

impl<'a> Record<'a> {
    pub(super) fn len(&self) -> usize {
        match self {
            Self::Command(_, payload) => HEADER_BYTES + payload.len(),
            Self::Mark(_) => HEADER_BYTES,
        }
    }

    /// Appends the record without its checksum, which [`Record::sum_all`] adds.
    pub(super) fn put(&self, out: &mut Vec<u8>) {
        let (length, number, payload) = match *self {
            Self::Command(index, payload) => (payload.len() as u32, index.0, payload),
            Self::Mark(time_ms) => (MARK, time_ms, &[][..]),
        };
        out.extend_from_slice(&(u128::from(number) << 64 | u128::from(length) << 32).to_le_bytes());
        out.extend_from_slice(payload);
        prefetch::ahead_of(payload);
        prefetch::ahead_of(&out[out.len() - self.len()..]);
    }

    /// Sets the checksums of `records`.
    pub(super) fn sum_all(mut records: &mut [u8]) {
        while let Some(bytes) = Record::unverified(records).map(|record| record.len())
            && let Some(record) = records.split_off_mut(..bytes)
        {
            let (checksum, checked) = record.split_at_mut(CHECKSUM_BYTES);
            checksum.copy_from_slice(&crc32fast::hash(checked).to_le_bytes());
        }
    }

    /// Returns the record at the start of `bytes`, unless it is incomplete or damaged.
    pub(super) fn verified(bytes: &'a [u8]) -> Option<Self> {
        let record = Self::unverified(bytes)?;
        let (checksum, checked) = bytes[..record.len()].split_at(CHECKSUM_BYTES);
        prefetch::ahead_of(checked);
        (checksum == crc32fast::hash(checked).to_le_bytes()).then_some(record)
    }

    /// Returns the record at the start of `bytes`, unless it is incomplete.
    #[inline]
    pub(super) fn unverified(bytes: &'a [u8]) -> Option<Self> {
        let (header, rest) = bytes.split_first_chunk::<HEADER_BYTES>()?;
        let header = u128::from_le_bytes(*header);
        let (length, number) = ((header >> 32) as u32, (header >> 64) as u64);
        match length {
            MARK => Some(Self::Mark(number)),
            _ => Some(Self::Command(LogIndex(number), rest.get(..length as usize)?)),
        }
    }
}

/// Returns the size of the records at the start of `bytes` that are whole and undamaged.
pub fn intact_bytes(bytes: &[u8]) -> usize {
    let mut rest = bytes;
    while let Some(record) = Record::verified(rest) {
        rest = &rest[record.len()..];
    }
    bytes.len() - rest.len()
}

/// A place between two records. `offset`, `last` and `time_ms` never decrease along a feed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Place {
    /// The size of all earlier records, including those that were dropped.
    pub(super) offset: u64,
    /// The index of the last command before it, or 0.
    pub(super) last: LogIndex,
    /// The time of the last mark before it, or 0.
    pub(super) time_ms: u64,
    /// Whether a command lies between that mark and this place.
    pub(super) is_unmarked: bool,
}

impl Place {
    /// Returns the place after `record`, which starts here.
    pub(super) fn after(self, record: &Record<'_>) -> Self {
        let offset = self.offset + record.len() as u64;
        match *record {
            Record::Command(last, _) => Self { offset, last, is_unmarked: true, ..self },
            Record::Mark(time_ms) => Self { offset, time_ms, is_unmarked: false, ..self },
        }
    }

    pub(super) fn put(&self, out: &mut Vec<u8>) {
        let start = out.len();
        [self.offset, self.last.0, self.time_ms].into_iter().for_each(|it| out.put_u64_le(it));
        out.put_u32_le(self.is_unmarked.into());
        out.put_u32_le(crc32fast::hash(&out[start..]));
    }

    pub(super) fn take(rest: &mut &[u8]) -> Option<Self> {
        let slot = rest.split_off(..SLOT_BYTES)?;
        let (mut fields, checksum) = slot.split_at(SLOT_BYTES - CHECKSUM_BYTES);
        let place = (checksum == crc32fast::hash(fields).to_le_bytes()).then(|| Self {
            offset: fields.get_u64_le(),
            last: LogIndex(fields.get_u64_le()),
            time_ms: fields.get_u64_le(),
            is_unmarked: fields.get_u32_le() != 0,
        })?;
        // Later records add to both numbers.
        (place.offset.max(place.last.0) <= SNAPSHOT_INDEX_MAX).then_some(place)
    }
}

/// A committed command, as the state machine saw it.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Entry {
    /// The index in the shard's log. Indexes increase but have gaps, because Raft and the sessions
    /// have entries of their own.
    pub index: LogIndex,
    /// The command. It shares the memory of its [`Entries`], so copy it if you keep it for long.
    pub payload: Bytes,
}

/// Consecutive commands of one shard. Iterate over it to get each [`Entry`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entries {
    records: Bytes,
    len: usize,
    next: LogIndex,
    history: HistoryId,
}

impl Entries {
    /// Returns no commands, to be followed by a read from `next`.
    #[must_use]
    pub fn none(next: LogIndex) -> Self {
        Self { records: Bytes::new(), len: 0, next, history: HistoryId::default() }
    }

    /// Checks that `records` are whole and in order, from `from` on. Their checksums have been
    /// verified.
    pub(super) fn decode(records: Bytes, from: LogIndex) -> Option<Self> {
        let (mut rest, mut len, mut next) = (&records[..], 0, from);
        while !rest.is_empty() {
            let record = Record::unverified(rest)?;
            if let Record::Command(index, _) = record {
                next = LogIndex(index.0.checked_add(1).filter(|_| index >= next)?);
                len += 1;
            }
            prefetch::later_header(rest, record.len());
            rest = &rest[record.len()..];
        }
        Some(Self { records, len, ..Self::none(next) })
    }

    /// Returns the size of the records.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.records.len()
    }

    /// Removes and returns the first commands: one, or as many as fit into `max_bytes`.
    #[must_use]
    pub fn split_to(&mut self, max_bytes: usize) -> Self {
        if self.bytes() <= max_bytes {
            return std::mem::replace(self, Self::none(self.next));
        }
        let (mut bytes, mut len, mut next) = (0, 0, self.next);
        while let Some(record) = Record::unverified(&self.records[bytes..])
            && (len == 0 || bytes + record.len() <= max_bytes)
        {
            if let Record::Command(index, _) = record {
                (len, next) = (len + 1, index.next());
            }
            prefetch::later_header(&self.records[bytes..], record.len());
            bytes += record.len();
        }
        self.len -= len;
        Self { records: self.records.split_to(bytes), len, next, history: self.history }
    }

    /// Returns the number of commands.
    #[must_use]
    pub fn len(&self) -> usize {
        self.len
    }

    /// Returns true if there are no commands.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Returns the index from which to continue reading.
    #[must_use]
    pub fn next_index(&self) -> LogIndex {
        self.next
    }

    /// Returns the position from which to continue reading. Save it instead of the index, to be told
    /// of a rollback.
    #[must_use]
    pub fn position(&self) -> FeedPosition {
        FeedPosition::new(self.history, self.next.0)
    }

    /// Sets the history in which the commands were read.
    #[must_use]
    pub fn in_history(self, history: HistoryId) -> Self {
        Self { history, ..self }
    }

    /// Iterates over the commands in order.
    #[must_use]
    pub fn iter(&self) -> IntoIter {
        self.clone().into_iter()
    }

    /// Like [`iter`](Self::iter), but borrows each command, which is faster than sharing it.
    #[inline]
    pub fn slices(&self) -> impl Iterator<Item = (LogIndex, &[u8])> {
        let mut rest = &self.records[..];
        std::iter::from_fn(move || {
            loop {
                let record = Record::unverified(rest)?;
                prefetch::ahead_of(rest.split_off(..record.len())?);
                if let Record::Command(index, payload) = record {
                    return Some((index, payload));
                }
            }
        })
    }
}

impl IntoIterator for Entries {
    type Item = Entry;
    type IntoIter = IntoIter;

    fn into_iter(self) -> IntoIter {
        IntoIter(self)
    }
}

impl IntoIterator for &Entries {
    type Item = Entry;
    type IntoIter = IntoIter;

    fn into_iter(self) -> IntoIter {
        self.iter()
    }
}

/// An iterator over [`Entries`].
#[derive(Clone, Debug)]
pub struct IntoIter(Entries);

impl IntoIter {
    /// Returns the commands that the iterator has not returned yet.
    #[inline]
    #[must_use]
    pub fn rest(&self) -> &Entries {
        &self.0
    }
}

impl Iterator for IntoIter {
    type Item = Entry;

    #[inline]
    fn next(&mut self) -> Option<Entry> {
        let Entries { records, len, .. } = &mut self.0;
        loop {
            let record = Record::unverified(records)?;
            let bytes = record.len();
            if let Record::Command(index, _) = record {
                prefetch::ahead_of(&records[..bytes]);
                records.advance(HEADER_BYTES);
                *len -= 1;
                return Some(Entry { index, payload: records.split_to(bytes - HEADER_BYTES) });
            }
            records.advance(bytes);
        }
    }

    fn size_hint(&self) -> (usize, Option<usize>) {
        (self.0.len, Some(self.0.len))
    }
}

impl ExactSizeIterator for IntoIter {}
