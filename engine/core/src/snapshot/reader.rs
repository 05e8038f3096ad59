//! [`Reader`]: reads the chunks of a snapshot and verifies each against the manifest.

use std::io;
use std::rc::Rc;
use std::sync::Arc;

use coracle_base::opaque_debug;
use coracle_wal::{
    AlignedBuf, Disk, OpenMode, RetryState, is_unreadable, patiently, sometimes, system_code,
    transfer,
};
use futures_util::StreamExt;
use futures_util::future::{FutureExt, LocalBoxFuture};
use futures_util::stream::FuturesOrdered;

use crate::limits::SNAPSHOT_READS_IN_FLIGHT_MAX;
use crate::snapshot::error::{Damage, ReadError};
use crate::snapshot::manifest::{INLINE_CHUNKS_OFFSET, padded, position};
use crate::snapshot::name::{FileKind, FileName};
use crate::snapshot::store::{Pin, SnapshotStore};
use crate::snapshot::{Manifest, SnapshotId};

/// A reader for the chunks of one snapshot, which it keeps pinned. Clones share the open file.
///
/// It uses 4 bytes of memory per chunk. The caller owns the buffers.
pub struct Reader<D: Disk> {
    source: Rc<Source<D>>,
    _pin: Rc<Pin>,
}

impl<D: Disk> Clone for Reader<D> {
    fn clone(&self) -> Self {
        Self { source: self.source.clone(), _pin: self._pin.clone() }
    }
}

/// An open file with chunks, and their manifest.
pub(super) struct Source<D: Disk> {
    disk: D,
    file: D::File,
    name: Arc<str>,
    manifest: Rc<Manifest>,
    /// The position of the first chunk.
    start: u64,
    places: Vec<u32>,
    buffer_bytes: usize,
}

impl<D: Disk> Source<D> {
    pub(super) fn new(disk: D, file: D::File, kind: FileKind, manifest: Rc<Manifest>) -> Self {
        let name = FileName::new(manifest.id, kind).text().into();
        let start = if kind == FileKind::Chunks { 0 } else { INLINE_CHUNKS_OFFSET };
        let (places, buffer_bytes) = (manifest.places(), manifest.buffer_bytes());
        Self { disk, file, name, manifest, start, places, buffer_bytes }
    }

    /// Reads a chunk into the start of `buf` and verifies it. `buf` must be large enough for the
    /// padded chunk.
    pub(super) async fn read(
        &self,
        number: u32,
        buf: AlignedBuf,
    ) -> (Result<usize, ReadError>, AlignedBuf) {
        let Some(chunk) = self.manifest.chunks.get(number as usize) else {
            let (id, chunks) = (self.manifest.id, self.manifest.chunks.len());
            return (Err(ReadError::Unknown { id, number, chunks }), buf);
        };
        let len = chunk.bytes as usize;
        let offset = self.start + position(self.places[number as usize]);
        let expected = padded(len);
        assert!(expected <= buf.len(), "a chunk of {len} bytes in a buffer of {}", buf.len());
        let (result, buf) = self.read_patiently(offset, buf, expected).await;
        let damaged =
            |damage| ReadError::Damaged { file: self.name.clone(), chunk: number, offset, damage };
        let checked = match result {
            Err(error) => Err(self.failed(number, offset, &error)),
            Ok(found) if found < expected => {
                sometimes!(snapshot_chunk_short);
                Err(damaged(Damage::Short { found, expected }))
            }
            Ok(_) => match crc32fast::hash(&buf[..len]) {
                found if found == chunk.checksum => Ok(len),
                found => {
                    sometimes!(snapshot_chunk_damaged);
                    Err(damaged(Damage::Checksum { found, expected: chunk.checksum }))
                }
            },
        };
        (checked, buf)
    }

    /// Reads from the file, retrying transient errors.
    async fn read_patiently(
        &self,
        offset: u64,
        mut buf: AlignedBuf,
        len: usize,
    ) -> (io::Result<usize>, AlignedBuf) {
        let mut retry = RetryState::default();
        loop {
            let (result, returned) = transfer::read(&self.file, offset, buf, len).await;
            buf = returned;
            match result {
                Err(error) if retry.again(&self.disk, &error).await => {}
                done => return (done, buf),
            }
        }
    }

    fn failed(&self, chunk: u32, offset: u64, error: &io::Error) -> ReadError {
        sometimes!(snapshot_read_failed);
        if is_unreadable(error) {
            let damage = Damage::Device { code: system_code(error).unwrap_or_default() };
            return ReadError::Damaged { file: self.name.clone(), chunk, offset, damage };
        }
        let (kind, message) = (error.kind(), error.to_string().into());
        ReadError::Io { file: self.name.clone(), chunk, offset, kind, message }
    }
}

impl<D: Disk> SnapshotStore<D> {
    /// Opens a snapshot for reading and pins it.
    ///
    /// # Errors
    ///
    /// Returns [`ReadError::Missing`] if the snapshot does not exist, [`ReadError::Damaged`] if its
    /// chunk file is missing, or [`ReadError::Io`].
    pub async fn reader(&self, id: SnapshotId) -> Result<Reader<D>, ReadError> {
        let missing = || ReadError::Missing { id };
        let pin = self.pin(id).ok_or_else(missing)?;
        let manifest = self.manifest(id).ok_or_else(missing)?;
        let has_file =
            self.0.state.borrow().files.contains_key(&FileName::new(id, FileKind::Chunks));
        let kind = if has_file { FileKind::Chunks } else { FileKind::Manifest };
        let name = FileName::new(id, kind).text();
        let disk = self.0.disk.clone();
        let open = async || disk.open(&name, OpenMode::Existing).await;
        let file = patiently(&disk, open).await.map_err(|error| {
            let (file, chunk, offset) = (Arc::from(name.as_str()), 0, 0);
            if error.kind() == io::ErrorKind::NotFound {
                return ReadError::Damaged { file, chunk, offset, damage: Damage::Gone };
            }
            let (kind, message) = (error.kind(), error.to_string().into());
            ReadError::Io { file, chunk, offset, kind, message }
        })?;
        Ok(Reader { source: Rc::new(Source::new(disk, file, kind, manifest)), _pin: Rc::new(pin) })
    }
}

impl<D: Disk> Reader<D> {
    /// Returns the snapshot's manifest.
    #[must_use]
    pub fn manifest(&self) -> &Rc<Manifest> {
        &self.source.manifest
    }

    /// Reads one chunk into a new buffer. The manifest gives the chunk's length within the buffer.
    ///
    /// # Errors
    ///
    /// Returns any [`ReadError`] except [`ReadError::Missing`].
    pub async fn chunk(&self, number: u32) -> Result<AlignedBuf, ReadError> {
        let len = self.source.manifest.chunks.get(number as usize).map_or(1, |chunk| chunk.bytes);
        let (result, buf) = self.source.read(number, AlignedBuf::arbitrary(len as usize)).await;
        result.map(|_| buf)
    }

    /// Reads one chunk into the start of `buf` and returns its length. The bytes after it are
    /// padding. On error, the content of `buf` is unspecified.
    ///
    /// # Errors
    ///
    /// Returns any [`ReadError`] except [`ReadError::Missing`].
    ///
    /// # Panics
    ///
    /// Panics if `buf` is shorter than the padded chunk. [`Manifest::buffer_bytes`] is enough for
    /// any chunk.
    pub async fn read(
        &self,
        number: u32,
        buf: AlignedBuf,
    ) -> (Result<usize, ReadError>, AlignedBuf) {
        self.source.read(number, buf).await
    }

    /// Reads all chunks starting at number `from`, with read-ahead.
    #[must_use]
    pub fn sequential(&self, from: u32) -> Sequential<D> {
        Sequential { ahead: Ahead::new(self.source.clone(), from), _pin: self._pin.clone() }
    }
}

opaque_debug!(Reader<D: Disk>, id in source.manifest);

/// A chunk that was read.
#[derive(Debug)]
pub struct Piece {
    /// The chunk number.
    pub number: u32,
    /// The chunk, followed by padding.
    pub buf: AlignedBuf,
    /// The chunk's length in bytes.
    pub len: usize,
}

impl Piece {
    /// Returns the chunk's bytes, without padding.
    #[must_use]
    pub fn bytes(&self) -> &[u8] {
        &self.buf[..self.len]
    }
}

/// A sequential reader that keeps [`SNAPSHOT_READS_IN_FLIGHT_MAX`] reads in flight.
///
/// It uses that many buffers of [`Manifest::buffer_bytes`], plus the one that the caller holds.
pub struct Sequential<D: Disk> {
    ahead: Ahead<D>,
    _pin: Rc<Pin>,
}

impl<D: Disk> Sequential<D> {
    /// Returns the next chunk, or `None` after the last chunk or after an error.
    ///
    /// # Errors
    ///
    /// Returns [`ReadError::Damaged`] or [`ReadError::Io`].
    pub async fn next(&mut self) -> Option<Result<Piece, ReadError>> {
        let (number, result, buf) = self.ahead.next().await?;
        if result.is_err() {
            self.ahead.end();
        }
        Some(result.map(|len| Piece { number, buf, len }))
    }
}

opaque_debug!(Sequential<D: Disk>, next in ahead);

type Read = (u32, Result<usize, ReadError>, AlignedBuf);

/// In-order chunk reads with read-ahead.
pub(super) struct Ahead<D: Disk> {
    source: Rc<Source<D>>,
    in_flight: FuturesOrdered<LocalBoxFuture<'static, Read>>,
    /// The next chunk to request.
    next: u32,
    end: u32,
}

impl<D: Disk> Ahead<D> {
    pub(super) fn new(source: Rc<Source<D>>, from: u32) -> Self {
        let end = source.manifest.chunks.len() as u32;
        Self { source, in_flight: FuturesOrdered::new(), next: from, end }
    }

    pub(super) async fn next(&mut self) -> Option<Read> {
        while self.next < self.end && self.in_flight.len() < SNAPSHOT_READS_IN_FLIGHT_MAX {
            let (source, number) = (self.source.clone(), self.next);
            self.next += 1;
            let buf = AlignedBuf::arbitrary(source.buffer_bytes);
            let read = async move {
                let (result, buf) = source.read(number, buf).await;
                (number, result, buf)
            };
            self.in_flight.push_back(read.boxed_local());
        }
        self.in_flight.next().await
    }

    fn end(&mut self) {
        self.next = self.end;
        self.in_flight.clear();
    }
}
