//! Snapshots of small states, which are serialized in one step and split into chunks.
//!
//! The chunks have no framing of their own. The snapshot store is responsible for their order and
//! integrity.

use coracle_wal::AlignedBuf;

use crate::limits::SNAPSHOT_CHUNK_BYTES_MAX;
use crate::machine::contract::{Restore, SnapshotError, SnapshotStream, StateMachine};
use crate::machine::sink::ChunkSink;

/// Bytes written between checks of whether a chunk is full. A chunk exceeds its target by less than
/// this.
const PIECE_BYTES: usize = 64 << 10;

/// A serialized state in memory, as a stream of chunks.
#[derive(Debug)]
pub struct BufferedSnapshot {
    image: Vec<u8>,
    written: usize,
}

impl BufferedSnapshot {
    /// Creates a stream from a serialized state of any size, which [`SnapshotBuffer::default`] can
    /// restore. Use [`SnapshotBuffer::stream`] to apply one size limit to both directions.
    ///
    /// Serializing blocks all shards of the core and needs a copy of the state in memory, so this
    /// suits states of up to a few megabytes.
    #[must_use]
    pub fn new(image: Vec<u8>) -> Self {
        Self { image, written: 0 }
    }
}

impl SnapshotStream for BufferedSnapshot {
    fn fill(&mut self, chunk: &mut ChunkSink<'_>) -> Result<bool, SnapshotError> {
        while self.written < self.image.len() && !chunk.is_full() {
            let rest = &self.image[self.written..];
            self.written +=
                chunk.put_some(&rest[..rest.len().min(PIECE_BYTES).min(chunk.until_full())]);
        }
        Ok(self.written < self.image.len())
    }
}

/// Reassembles the chunks of a restore into one buffer.
///
/// Its optional size limit also applies to the streams that it creates. An oversized state is
/// therefore detected when a snapshot is taken, while the log is still complete, rather than when
/// the snapshot is needed.
#[derive(Debug)]
pub struct SnapshotBuffer {
    bytes_max: usize,
    image: Option<Vec<u8>>,
}

impl Default for SnapshotBuffer {
    /// Creates a buffer without a size limit, which accepts any snapshot from
    /// [`BufferedSnapshot::new`].
    fn default() -> Self {
        Self::new(usize::MAX)
    }
}

impl SnapshotBuffer {
    /// Creates a buffer for snapshots of at most `bytes_max` bytes.
    ///
    /// Take snapshots with [`SnapshotBuffer::stream`]. [`BufferedSnapshot::new`] does not enforce
    /// the limit, and a replica whose snapshot is rejected does not serve.
    #[must_use]
    pub fn new(bytes_max: usize) -> Self {
        Self { bytes_max, image: None }
    }

    /// Creates a stream from a serialized state, for [`StateMachine::snapshot`].
    ///
    /// # Errors
    /// Returns [`SnapshotError::Abandoned`] if the state exceeds this buffer's limit. The shard
    /// continues, and its log grows until a snapshot succeeds.
    pub fn stream(&self, image: Vec<u8>) -> Result<Box<dyn SnapshotStream>, SnapshotError> {
        let (bytes, max) = (image.len(), self.bytes_max);
        if bytes > max {
            return Err(SnapshotError::Abandoned(format!(
                "the state has {bytes} bytes, but its SnapshotBuffer holds at most {max}: pass a \
                 larger bound to SnapshotBuffer::new, or keep the state smaller"
            )));
        }
        Ok(Box::new(BufferedSnapshot::new(image)))
    }

    /// Handles one step of a restore. The last step returns the serialized state.
    ///
    /// # Errors
    /// Returns [`SnapshotError::Damaged`] if the snapshot exceeds the limit or the steps are out of
    /// order.
    pub fn take(&mut self, part: Restore<'_>) -> Result<Option<Vec<u8>>, SnapshotError> {
        let out_of_order =
            || SnapshotError::Damaged("received snapshot chunks before the restore began".into());
        match part {
            Restore::Begin => self.image = Some(Vec::new()),
            Restore::Chunk(chunk) => {
                let image = self.image.as_mut().ok_or_else(out_of_order)?;
                let (bytes, max) = (image.len().saturating_add(chunk.len()), self.bytes_max);
                if bytes > max {
                    self.image = None;
                    return Err(SnapshotError::Damaged(format!(
                        "it has more than {max} bytes, the limit of this state machine's \
                         SnapshotBuffer: pass a larger bound to SnapshotBuffer::new"
                    )));
                }
                image.extend_from_slice(chunk);
            }
            Restore::End => return self.image.take().ok_or_else(out_of_order).map(Some),
        }
        Ok(None)
    }
}

/// Collects the non-empty chunks of a stream in memory. Intended for tests and tools.
///
/// # Errors
/// Returns the stream's error.
pub fn snapshot_chunks(mut stream: Box<dyn SnapshotStream>) -> Result<Vec<Vec<u8>>, SnapshotError> {
    let mut buf = AlignedBuf::arbitrary(SNAPSHOT_CHUNK_BYTES_MAX);
    let mut chunks = Vec::new();
    loop {
        let mut chunk = ChunkSink::new(&mut buf);
        let more = stream.fill(&mut chunk)?;
        if !chunk.is_empty() {
            chunks.push(chunk.bytes().to_vec());
        }
        if !more {
            return Ok(chunks);
        }
    }
}

/// Restores `machine` from chunks in memory. Intended for tests and tools.
///
/// # Errors
/// Returns the state machine's error.
pub fn restore_chunks<C: AsRef<[u8]>>(
    machine: &mut dyn StateMachine,
    chunks: impl IntoIterator<Item = C>,
) -> Result<(), SnapshotError> {
    machine.restore(Restore::Begin)?;
    for chunk in chunks {
        machine.restore(Restore::Chunk(chunk.as_ref()))?;
    }
    machine.restore(Restore::End)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;
    use crate::limits::SNAPSHOT_CHUNK_TARGET_BYTES;

    fn chunks(image: &[u8]) -> Vec<Vec<u8>> {
        snapshot_chunks(Box::new(BufferedSnapshot::new(image.to_vec()))).unwrap()
    }

    #[test]
    fn a_snapshot_is_split_near_the_target_size_and_reassembled() {
        let image: Vec<u8> = (0..3_000_000_u32).map(|n| (n % 251) as u8).collect();
        let cut = chunks(&image);
        assert_eq!(cut.len(), 3);
        let target = SNAPSHOT_CHUNK_TARGET_BYTES..SNAPSHOT_CHUNK_TARGET_BYTES + PIECE_BYTES;
        assert!(cut[..2].iter().all(|chunk| target.contains(&chunk.len())));
        let mut buffer = SnapshotBuffer::new(image.len());
        buffer.take(Restore::Begin).unwrap();
        for chunk in &cut {
            assert_eq!(buffer.take(Restore::Chunk(chunk)).unwrap(), None);
        }
        assert_eq!(buffer.take(Restore::End).unwrap(), Some(image));
        assert!(chunks(b"").is_empty());
    }

    #[test]
    fn what_a_buffer_would_not_take_back_is_refused_when_the_snapshot_is_taken() {
        let mut buffer = SnapshotBuffer::new(10);
        let refused = buffer.stream(vec![0; 11]).err().unwrap();
        assert!(refused.to_string().contains("has 11 bytes"), "{refused}");
        let cut = snapshot_chunks(buffer.stream(vec![7; 10]).unwrap()).unwrap();
        buffer.take(Restore::Begin).unwrap();
        cut.iter().for_each(|chunk| drop(buffer.take(Restore::Chunk(chunk)).unwrap()));
        assert_eq!(buffer.take(Restore::End).unwrap(), Some(vec![7; 10]));
    }

    #[test]
    fn an_image_that_is_too_large_or_out_of_order_is_refused() {
        let mut buffer = SnapshotBuffer::new(10);
        assert!(buffer.take(Restore::End).is_err());
        assert!(buffer.take(Restore::Chunk(b"x")).is_err());
        buffer.take(Restore::Begin).unwrap();
        buffer.take(Restore::Chunk(&[0; 10])).unwrap();
        let refused = buffer.take(Restore::Chunk(b"x")).unwrap_err();
        assert!(refused.to_string().contains("more than 10 bytes"), "{refused}");
        assert!(buffer.take(Restore::End).is_err(), "half an image is none");
        buffer.take(Restore::Begin).unwrap();
        buffer.take(Restore::Chunk(b"old")).unwrap();
        buffer.take(Restore::Begin).unwrap();
        assert_eq!(buffer.take(Restore::End).unwrap(), Some(Vec::new()));
    }
}
