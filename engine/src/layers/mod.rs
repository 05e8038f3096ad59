//! Shared support for state machines that wrap other state machines: combined snapshot streams and
//! LEB128 numbers.
//!
//! A snapshot starts with the outer machine's section (`image` below), in chunks of its own. The
//! inner machine's chunks follow unchanged.
//!
//! ```text
//! image = record ... | crc32 u32 LE          the first record begins with the magic, and is in the first chunk
//! ```
//!
//! A record may span several chunks. The checksum covers all records. The outer machine defines the
//! record format through `Records` and `Parse`.

pub(crate) mod detect;
pub(crate) mod fields;
mod forward;
pub mod long;
mod map;
pub mod register;
pub mod session;
pub(crate) mod stack;
#[cfg(test)]
pub(crate) mod testing;
pub mod timers;
pub(crate) mod varint;

use std::cell::Cell;
use std::rc::Rc;

use bytes::{Buf, BufMut, Bytes, BytesMut};

use crate::layers::varint::Taken;
use crate::state_machine::ChunkSink;
use crate::{Apply, Restore, SnapshotError, SnapshotStream, StateMachine};

pub use crate::layer::Layer;
pub use map::{LayerMap, LayerRun};

const CRC_BYTES: usize = 4;

/// Yields the records of a layer's snapshot section, as of the time this value was created.
pub(crate) trait Records: 'static {
    /// Appends the next record to `out`, which is empty. Returns `false` if no records remain.
    fn next(&mut self, out: &mut Vec<u8>) -> bool;
}

/// Marker for an incomplete record.
pub(crate) struct CutOff;

/// Rebuilds a layer's state from the records of its snapshot section.
pub(crate) trait Parse: Default {
    /// The magic bytes at the start of the first record.
    const MAGIC: &'static [u8; 4];
    /// The name of the section in error messages.
    const NAME: &'static str;
    /// The decoded state. Its default value is the empty state.
    type State: Default + PartialEq;

    /// Reads one record, either completely or not at all.
    ///
    /// # Errors
    ///
    /// Returns [`SnapshotError::Damaged`] if the record is invalid.
    fn record(&mut self, rest: &mut &[u8]) -> Result<Result<(), CutOff>, SnapshotError>;

    /// Returns `true` once all records have been read.
    fn is_whole(&self) -> bool;

    /// Returns the decoded state.
    fn finish(&mut self) -> Self::State;

    /// Creates a corruption error for this section.
    fn damaged(what: &str) -> SnapshotError {
        SnapshotError::Damaged(format!("{}: {what}", Self::NAME))
    }

    /// Consumes a varint.
    ///
    /// # Errors
    ///
    /// Returns [`SnapshotError::Damaged`] if the encoding is invalid.
    fn number(rest: &mut &[u8]) -> Result<Result<u64, CutOff>, SnapshotError> {
        match varint::take(rest) {
            Taken::Number(number) => Ok(Ok(number)),
            Taken::CutOff => Ok(Err(CutOff)),
            Taken::Wrong => Err(Self::damaged("a number is not in its shortest form")),
        }
    }
}

/// Consumes a varint from a record, or returns early if the record is incomplete.
macro_rules! take {
    ($rest:expr) => {
        match <Self as $crate::layers::Parse>::number($rest)? {
            Ok(number) => number,
            Err(cut_off) => return Ok(Err(cut_off)),
        }
    };
}
pub(crate) use take;

/// Writes a layer's snapshot section into chunks.
pub(crate) struct ImageWriter<R> {
    records: R,
    /// Encoded bytes not yet written to a chunk, at most one record.
    pending: Vec<u8>,
    written: usize,
    is_begun: bool,
    has_crc: bool,
    crc: crc32fast::Hasher,
}

impl<R: Records> ImageWriter<R> {
    pub(crate) fn new(records: R) -> Self {
        Self {
            records,
            pending: Vec::new(),
            written: 0,
            is_begun: false,
            has_crc: false,
            crc: crc32fast::Hasher::new(),
        }
    }

    /// Writes until the chunk is full or the section is complete. Returns `true` if more data
    /// remains.
    pub(crate) fn fill(&mut self, chunk: &mut ChunkSink<'_>) -> Result<bool, SnapshotError> {
        if !self.is_begun {
            self.next_record();
            chunk.put(&self.pending)?;
            self.pending.clear();
            self.is_begun = true;
        }
        loop {
            let rest = &self.pending[self.written..];
            self.written += chunk.put_some(&rest[..rest.len().min(chunk.until_full())]);
            if self.written < self.pending.len() {
                return Ok(true);
            }
            self.pending.clear();
            self.written = 0;
            if self.has_crc {
                return Ok(false);
            }
            self.next_record();
        }
    }

    fn next_record(&mut self) {
        if self.records.next(&mut self.pending) {
            self.crc.update(&self.pending);
        } else {
            self.pending.put_u32_le(self.crc.clone().finalize());
            self.has_crc = true;
        }
    }
}

/// Reads a layer's snapshot section from chunks.
#[derive(Debug, Default)]
pub(crate) struct ImageReader<P> {
    parse: P,
    /// The start of a record that continues in the next chunk.
    pending: Vec<u8>,
    crc: crc32fast::Hasher,
}

impl<P: Parse> ImageReader<P> {
    /// Consumes the next chunk. Returns the state after the last chunk of the section.
    pub(crate) fn chunk(&mut self, chunk: &[u8]) -> Result<Option<P::State>, SnapshotError> {
        let mut pending = std::mem::take(&mut self.pending);
        let all = match pending.is_empty() {
            true => chunk,
            false => {
                pending.extend_from_slice(chunk);
                &pending
            }
        };
        let mut rest = all;
        loop {
            if self.parse.is_whole() {
                return self.end(rest);
            }
            let mut behind = rest;
            match self.parse.record(&mut behind)? {
                Ok(()) => {
                    self.crc.update(&rest[..rest.len() - behind.len()]);
                    rest = behind;
                }
                Err(CutOff) => {
                    self.pending = rest.to_vec();
                    return Ok(None);
                }
            }
        }
    }

    fn end(&mut self, mut rest: &[u8]) -> Result<Option<P::State>, SnapshotError> {
        if rest.len() < CRC_BYTES {
            self.pending = rest.to_vec();
            return Ok(None);
        }
        if rest.get_u32_le() != self.crc.clone().finalize() {
            return Err(P::damaged("checksum mismatch"));
        }
        match rest.is_empty() {
            true => Ok(Some(self.parse.finish())),
            false => Err(P::damaged("unexpected trailing bytes")),
        }
    }
}

/// Applies a payload to an inner machine and appends its reply to `reply`. Returns the offset of
/// the appended reply.
pub(crate) fn pass(
    inner: &mut impl StateMachine,
    entry: Apply<'_>,
    payload: &Bytes,
    reply: &mut BytesMut,
) -> usize {
    let start = reply.len();
    // The machine expects an empty buffer. Give it the spare capacity to avoid a copy.
    let mut own = reply.split_off(start);
    inner.apply(Apply { payload, ..entry }, &mut own);
    reply.unsplit(own);
    start
}

/// Snapshot and restore logic for a state machine that wraps another.
#[derive(Debug)]
pub(crate) struct Layers<P> {
    /// Whether a snapshot without a section for the outer machine is passed to the inner machine.
    takes_bare: bool,
    restoring: Restoring<P>,
    /// Number of restores so far. A snapshot stream created at an earlier count fails.
    restorations: Rc<Cell<u64>>,
}

/// The progress of a restore.
#[derive(Debug)]
enum Restoring<P> {
    No,
    /// No chunk has arrived yet.
    Begun,
    Outer(Box<ImageReader<P>>),
    Inner,
}

impl<P: Parse> Layers<P> {
    /// Creates the snapshot logic of a layer.
    ///
    /// With `takes_bare`, a snapshot without a section for the outer machine is passed to the inner
    /// machine. The section is also omitted from new snapshots while the outer state is empty, so
    /// that nodes without the layer can read them.
    pub(crate) fn new(takes_bare: bool) -> Self {
        let restorations = Rc::default();
        stack::register(P::MAGIC, takes_bare, &restorations);
        Self { takes_bare, restoring: Restoring::No, restorations }
    }

    /// See [`Layers::new`].
    pub(crate) fn takes_bare(&self) -> bool {
        self.takes_bare
    }

    /// Takes a snapshot of the outer machine, encoded by `records`, followed by the inner machine.
    pub(crate) fn snapshot<R: Records>(
        &self,
        outer: &P::State,
        records: impl FnOnce(&P::State) -> R,
        inner: &mut impl StateMachine,
    ) -> Result<Box<dyn SnapshotStream>, SnapshotError> {
        let inner = inner.snapshot()?;
        if self.takes_bare && *outer == P::State::default() {
            return Ok(inner);
        }
        let outer = Some(ImageWriter::new(records(outer)));
        let restorations = self.restorations.clone();
        let begun_at = restorations.get();
        Ok(Box::new(Stream { outer, inner, restorations, begun_at }))
    }

    /// Performs one step of a restore. `outer` is empty from the start of the restore until its
    /// section has been read.
    pub(crate) fn restore(
        &mut self,
        part: Restore<'_>,
        outer: &mut P::State,
        inner: &mut impl StateMachine,
    ) -> Result<(), SnapshotError> {
        let early = || {
            SnapshotError::Damaged("received snapshot chunks before the restore began".to_owned())
        };
        match part {
            Restore::Begin => {
                self.restorations.set(self.restorations.get() + 1);
                self.restoring = Restoring::Begun;
                *outer = P::State::default();
                inner.restore(part)
            }
            Restore::Chunk(chunk) => {
                if matches!(self.restoring, Restoring::Begun) {
                    self.restoring = match self.takes_bare && !chunk.starts_with(P::MAGIC) {
                        true => Restoring::Inner,
                        false => Restoring::Outer(Box::default()),
                    };
                }
                match &mut self.restoring {
                    Restoring::No | Restoring::Begun => Err(early()),
                    Restoring::Inner => inner.restore(part),
                    Restoring::Outer(reader) => {
                        if let Some(state) = reader.chunk(chunk)? {
                            self.restoring = Restoring::Inner;
                            *outer = state;
                        }
                        Ok(())
                    }
                }
            }
            Restore::End => match std::mem::replace(&mut self.restoring, Restoring::No) {
                Restoring::Inner => inner.restore(part),
                // An empty snapshot, taken before the outer machine was added.
                Restoring::Begun if self.takes_bare => inner.restore(part),
                Restoring::No => Err(early()),
                Restoring::Begun | Restoring::Outer(_) => {
                    Err(P::damaged("the snapshot ends before this section is complete"))
                }
            },
        }
    }
}

/// A snapshot stream of the outer machine followed by the inner machine.
struct Stream<R> {
    outer: Option<ImageWriter<R>>,
    inner: Box<dyn SnapshotStream>,
    restorations: Rc<Cell<u64>>,
    begun_at: u64,
}

impl<R: Records> SnapshotStream for Stream<R> {
    fn fill(&mut self, chunk: &mut ChunkSink<'_>) -> Result<bool, SnapshotError> {
        if self.restorations.get() != self.begun_at {
            return Err(SnapshotError::Abandoned("another state was restored".to_owned()));
        }
        match &mut self.outer {
            Some(outer) => {
                if !outer.fill(chunk)? {
                    self.outer = None;
                }
                Ok(true)
            }
            None => self.inner.fill(chunk),
        }
    }

    fn is_behind(&self) -> bool {
        self.inner.is_behind()
    }
}
