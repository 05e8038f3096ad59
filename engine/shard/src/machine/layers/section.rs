//! [`Section`]: the encoding of a layer's own state in a snapshot.
//!
//! ```text
//! section = magic | header | record ... | crc32 u32 LE
//! ```
//!
//! All numbers are LEB128 in their shortest form, and the checksum covers all preceding bytes. The
//! magic and the header are in the first chunk, but a record may span several chunks. The section
//! ends at a chunk boundary.

use std::fmt::Debug;

use bytes::{Buf, BufMut, Bytes};

use crate::machine::contract::{SnapshotError, SnapshotStream};
use crate::machine::layers::fields::Malformed;
use crate::machine::layers::varint::{self, Taken};
use crate::machine::sink::ChunkSink;

const CRC_BYTES: usize = 4;

/// Appends the next record of a section to an empty buffer, or returns `false` if none remain.
pub type Records = Box<dyn FnMut(&mut Vec<u8>) -> bool>;

/// The replicated state of a layer. Its default value is the empty state.
pub trait Section: Default + PartialEq {
    /// The first bytes of the section.
    const MAGIC: &'static [u8; 4];
    /// The name of the section in error messages.
    const NAME: &'static str;
    /// The decoder's state between two records.
    type Cursor: Debug + Default;

    /// Appends the header to `header` and returns the records. Later changes to `self` do not
    /// affect them.
    fn encode(&self, header: &mut Vec<u8>) -> Records;

    /// Consumes the header. Returns the state without its records, and the number of records.
    fn decode_header(rest: &mut &[u8]) -> Result<(Self, u64), DecodeError>;

    /// Consumes one record, and returns the number of nested records that follow it. A truncated
    /// record must leave `self` and `cursor` unchanged, because it is decoded again later.
    fn decode_record(
        &mut self,
        cursor: &mut Self::Cursor,
        rest: &mut &[u8],
    ) -> Result<u64, DecodeError>;
}

/// The reason why a header or a record was not decoded.
pub enum DecodeError {
    /// The header or record continues in the next chunk.
    Truncated,
    /// The header or record is invalid. Contains the reason.
    Invalid(String),
}

impl From<&str> for DecodeError {
    fn from(reason: &str) -> Self {
        Self::Invalid(reason.to_owned())
    }
}

/// Consumes `N` varints.
pub(crate) fn take_numbers<const N: usize>(rest: &mut &[u8]) -> Result<[u64; N], DecodeError> {
    let mut numbers = [0; N];
    for number in &mut numbers {
        *number = match varint::take(rest) {
            Taken::Number(number) => number,
            Taken::Truncated => return Err(DecodeError::Truncated),
            Taken::Invalid => return Err("a number is not in its shortest form".into()),
        };
    }
    Ok(numbers)
}

/// Consumes and copies `length` bytes. The caller must have checked `length` against a limit.
pub(crate) fn take_bytes(rest: &mut &[u8], length: u64) -> Result<Bytes, DecodeError> {
    rest.split_off(..length as usize).map(Bytes::copy_from_slice).ok_or(DecodeError::Truncated)
}

/// Checks the limits that were decoded from a header.
pub(crate) fn check_limits<L>(
    limits: Result<L, Malformed>,
    flaw: fn(&L) -> Option<String>,
) -> Result<L, DecodeError> {
    let limits = limits.map_err(|_| "the limits are truncated")?;
    flaw(&limits).map(DecodeError::Invalid).map_or(Ok(limits), Err)
}

/// Returns the error for a corrupt section.
pub(super) fn damaged<S: Section>(reason: &str) -> SnapshotError {
    SnapshotError::Damaged(format!("{}: {reason}", S::NAME))
}

/// Writes a section into chunks.
pub(super) struct SectionWriter {
    /// The magic and the header, until they are written.
    header: Option<Vec<u8>>,
    records: Records,
    /// The record being written, and the number of its bytes that are already in chunks.
    pending: Vec<u8>,
    written: usize,
    /// The running checksum, or `None` once its final value has been put into `pending`.
    crc: Option<crc32fast::Hasher>,
}

impl SectionWriter {
    pub(super) fn new<S: Section>(state: &S) -> Self {
        let mut header = S::MAGIC.to_vec();
        let records = state.encode(&mut header);
        let mut crc = crc32fast::Hasher::new();
        crc.update(&header);
        Self { header: Some(header), records, pending: Vec::new(), written: 0, crc: Some(crc) }
    }
}

impl SnapshotStream for SectionWriter {
    fn fill(&mut self, chunk: &mut ChunkSink<'_>) -> Result<bool, SnapshotError> {
        if let Some(header) = self.header.take() {
            chunk.put(&header)?;
        }
        loop {
            let rest = &self.pending[self.written..];
            self.written += chunk.put_some(&rest[..rest.len().min(chunk.until_full())]);
            if self.written < self.pending.len() {
                return Ok(true);
            }
            self.pending.clear();
            self.written = 0;
            let Some(crc) = &mut self.crc else { return Ok(false) };
            if (self.records)(&mut self.pending) {
                crc.update(&self.pending);
            } else {
                self.pending.put_u32_le(crc.clone().finalize());
                self.crc = None;
            }
        }
    }
}

/// Reads a section from chunks.
#[derive(Debug, Default)]
pub(super) struct SectionReader<S: Section> {
    state: S,
    cursor: S::Cursor,
    /// The number of records still to read, or `None` before the header.
    remaining: Option<u64>,
    /// The start of a record that continues in the next chunk.
    pending: Vec<u8>,
    crc: crc32fast::Hasher,
}

impl<S: Section> SectionReader<S> {
    /// Consumes the next chunk. Returns the state after the last chunk of the section.
    pub(super) fn chunk(&mut self, chunk: &[u8]) -> Result<Option<S>, SnapshotError> {
        let mut pending = std::mem::take(&mut self.pending);
        let mut rest = chunk;
        if !pending.is_empty() {
            pending.extend_from_slice(chunk);
            rest = &pending;
        }
        match self.decode(&mut rest) {
            Ok(()) => Ok(Some(std::mem::take(&mut self.state))),
            Err(DecodeError::Invalid(reason)) => Err(damaged::<S>(&reason)),
            Err(DecodeError::Truncated) => {
                self.pending = rest.to_vec();
                Ok(None)
            }
        }
    }

    /// Decodes the remainder of the section, advancing `rest` past each complete record.
    fn decode(&mut self, rest: &mut &[u8]) -> Result<(), DecodeError> {
        while self.remaining != Some(0) {
            let mut after = *rest;
            self.remaining = Some(match self.remaining {
                None => self.decode_header(&mut after)?,
                Some(count) => {
                    count - 1 + self.state.decode_record(&mut self.cursor, &mut after)?
                }
            });
            self.crc.update(&rest[..rest.len() - after.len()]);
            *rest = after;
        }
        if rest.len() < CRC_BYTES {
            return Err(DecodeError::Truncated);
        }
        if rest.get_u32_le() != self.crc.clone().finalize() {
            return Err("checksum mismatch".into());
        }
        if rest.is_empty() { Ok(()) } else { Err("unexpected trailing bytes".into()) }
    }

    /// Consumes the magic and the header, and returns the number of records.
    fn decode_header(&mut self, rest: &mut &[u8]) -> Result<u64, DecodeError> {
        if rest.split_off(..4).unwrap_or_default() != S::MAGIC {
            let magic = S::MAGIC.escape_ascii();
            return Err(DecodeError::Invalid(format!("it does not start with {magic}")));
        }
        let (state, count) = S::decode_header(rest)?;
        self.state = state;
        Ok(count)
    }
}
