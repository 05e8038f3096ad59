//! [`ChunkSink`]: writes one snapshot chunk directly into the aligned buffer that goes to disk.

use std::time::Duration;

use coracle_wal::AlignedBuf;
use thiserror::Error;

use crate::limits::{SNAPSHOT_CHUNK_BYTES_MAX, SNAPSHOT_CHUNK_TARGET_BYTES};

/// One chunk of a snapshot.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Chunk {
    /// The length in bytes, from 1 to `SNAPSHOT_CHUNK_BYTES_MAX`.
    pub bytes: u32,
    /// CRC-32 of the chunk's bytes.
    pub checksum: u32,
}

/// The error for bytes that do not fit in the chunk. None of them were written. Put them into the
/// next chunk.
#[derive(Clone, Copy, Debug, Error, PartialEq, Eq)]
#[error(
    "{bytes} bytes do not fit in this snapshot chunk, which has room for {remaining}; write them \
     to the next chunk"
)]
#[non_exhaustive]
pub struct ChunkFull {
    /// The number of bytes that were offered.
    pub bytes: usize,
    /// The number of bytes that would have fit.
    pub remaining: usize,
}

/// A snapshot chunk that is being filled.
///
/// A chunk should end once [`ChunkSink::is_full`] returns true, at the target size
/// [`SNAPSHOT_CHUNK_TARGET_BYTES`]. The extra room up to [`SNAPSHOT_CHUNK_BYTES_MAX`] lets the last
/// item be written without splitting it. Empty chunks are not stored.
#[derive(Debug)]
pub struct ChunkSink<'a> {
    buf: &'a mut AlignedBuf,
    len: usize,
    target: usize,
    pause: Option<Duration>,
}

impl<'a> ChunkSink<'a> {
    /// Creates an empty chunk in `buf`. Its capacity is the length of `buf`, up to
    /// [`SNAPSHOT_CHUNK_BYTES_MAX`].
    pub fn new(buf: &'a mut AlignedBuf) -> Self {
        Self::with_target(buf, SNAPSHOT_CHUNK_TARGET_BYTES)
    }

    /// Like [`ChunkSink::new`], with a custom target size in bytes. Tests use small targets to get
    /// many chunks.
    pub fn with_target(buf: &'a mut AlignedBuf, target: usize) -> Self {
        Self { buf, len: 0, target, pause: None }
    }

    /// Appends all of `bytes` to the chunk, or none.
    ///
    /// # Errors
    /// Returns [`ChunkFull`] if the bytes do not fit.
    pub fn put(&mut self, bytes: &[u8]) -> Result<(), ChunkFull> {
        let remaining = self.remaining();
        if bytes.len() > remaining {
            return Err(ChunkFull { bytes: bytes.len(), remaining });
        }
        self.buf[self.len..self.len + bytes.len()].copy_from_slice(bytes);
        self.len += bytes.len();
        Ok(())
    }

    /// Appends as much of `bytes` as fits, and returns the number of bytes written. Use this for
    /// data that can be split anywhere.
    pub fn put_some(&mut self, bytes: &[u8]) -> usize {
        let taken = bytes.len().min(self.remaining());
        self.buf[self.len..self.len + taken].copy_from_slice(&bytes[..taken]);
        self.len += taken;
        taken
    }

    /// Returns the number of bytes written.
    #[must_use]
    pub fn len(&self) -> usize {
        self.len
    }

    /// Returns true if nothing has been written.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Returns true if the target size is reached. The chunk should end here, although
    /// [`ChunkSink::remaining`] more bytes would fit.
    #[must_use]
    pub fn is_full(&self) -> bool {
        self.len >= self.target || self.remaining() == 0
    }

    /// Returns the bytes left until the target size. Data that can be split anywhere should end
    /// there.
    #[must_use]
    pub fn until_full(&self) -> usize {
        self.target.saturating_sub(self.len).min(self.remaining())
    }

    /// Returns the remaining capacity in bytes.
    #[must_use]
    pub fn remaining(&self) -> usize {
        self.buf.len().min(SNAPSHOT_CHUNK_BYTES_MAX) - self.len
    }

    /// Asks the core to wait before the next chunk, because the stream waits for another thread.
    pub fn request_pause(&mut self, pause: Duration) {
        self.pause = Some(pause);
    }

    /// Returns the pause that the stream has requested.
    #[must_use]
    pub fn pause(&self) -> Option<Duration> {
        self.pause
    }

    /// Returns the bytes written so far.
    #[must_use]
    pub fn bytes(&self) -> &[u8] {
        &self.buf[..self.len]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn takes_bytes_up_to_its_buffer_and_is_full_at_its_target() {
        let mut buf = AlignedBuf::zeroed(4096);
        let mut sink = ChunkSink::with_target(&mut buf, 100);
        assert!(sink.is_empty() && !sink.is_full());
        assert_eq!(sink.put(&[1; 99]), Ok(()));
        assert!(!sink.is_full());
        assert_eq!(sink.put(&[2; 1]), Ok(()));
        assert!(sink.is_full());
        assert_eq!((sink.len(), sink.remaining()), (100, 3996));
        assert_eq!(sink.put(&[3; 3997]), Err(ChunkFull { bytes: 3997, remaining: 3996 }));
        assert_eq!((sink.len(), sink.remaining()), (100, 3996));
        assert_eq!(sink.put(&[3; 3996]), Ok(()));
        assert_eq!(sink.remaining(), 0);
        assert_eq!(sink.put(&[]), Ok(()));
        assert_eq!(sink.bytes(), [&[1; 99][..], &[2; 1], &[3; 3996]].concat());
    }

    #[test]
    fn takes_parts_of_what_may_be_split() {
        let mut buf = AlignedBuf::zeroed(4096);
        let mut sink = ChunkSink::new(&mut buf);
        assert_eq!(sink.put_some(&[7; 4000]), 4000);
        assert_eq!(sink.put_some(&[8; 4000]), 96);
        assert_eq!(sink.put_some(&[9; 4000]), 0);
        assert!(sink.is_full(), "a chunk without room is full, whatever its target");
    }

    #[test]
    fn holds_no_more_than_a_chunk_may() {
        let mut buf = AlignedBuf::zeroed(SNAPSHOT_CHUNK_BYTES_MAX + 4096);
        let sink = ChunkSink::new(&mut buf);
        assert_eq!(sink.remaining(), SNAPSHOT_CHUNK_BYTES_MAX);
    }
}
