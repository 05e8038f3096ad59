//! *Sealed* snapshots, in which each chunk fills whole pages and ends with its own CRC-32, as in
//! many real formats. The files of two shards then often have the same length and checksum, so a
//! node can detect a mix-up only by their labels.

use bytes::BytesMut;
use coracle_shard::machine::sink::ChunkSink;
use coracle_shard::{Apply, ApplyRun, Restore, SnapshotError, SnapshotStream, StateMachine};

use super::forward::forward;

const PAGE_BYTES: usize = 16 << 10;

/// A state machine whose snapshots are sealed.
pub struct Sealed(pub Box<dyn StateMachine>);

impl StateMachine for Sealed {
    fn apply(&mut self, entry: Apply<'_>, reply: &mut BytesMut) {
        self.0.apply(entry, reply);
    }

    fn apply_run(&mut self, run: &mut ApplyRun<'_>, scratch: &mut BytesMut) {
        self.0.apply_run(run, scratch);
    }

    forward!(0: query, read, frees_space, memory_bytes, memory_growth, hook, is_self_contained);
    forward!(0: schema, migrate, serve_upgrade, serve_outcomes, prepare, digest);

    fn snapshot(&mut self) -> Result<Box<dyn SnapshotStream>, SnapshotError> {
        Ok(Box::new(Sealing(self.0.snapshot()?)))
    }

    fn restore(&mut self, part: Restore<'_>) -> Result<(), SnapshotError> {
        match part {
            Restore::Chunk(chunk) => self.0.restore(Restore::Chunk(unseal(chunk)?)),
            part => self.0.restore(part),
        }
    }
}

/// Writes each chunk as its content, zero padding to fill the page, the content's length, and a
/// checksum of all three.
struct Sealing(Box<dyn SnapshotStream>);

impl SnapshotStream for Sealing {
    fn fill(&mut self, chunk: &mut ChunkSink<'_>) -> Result<bool, SnapshotError> {
        let more = self.0.fill(chunk)?;
        let bytes = chunk.len();
        if bytes > 0 {
            let zeros = (bytes + 8).next_multiple_of(PAGE_BYTES) - 8 - bytes;
            chunk.put(&vec![0; zeros])?;
            chunk.put(&(bytes as u32).to_le_bytes())?;
            let checksum = crc32fast::hash(chunk.bytes());
            chunk.put(&checksum.to_le_bytes())?;
        }
        Ok(more)
    }

    fn is_behind(&self) -> bool {
        self.0.is_behind()
    }
}

fn unseal(chunk: &[u8]) -> Result<&[u8], SnapshotError> {
    let damaged = || SnapshotError::Damaged("a chunk changed after it was sealed".to_owned());
    let (rest, checksum) = chunk.split_last_chunk().ok_or_else(damaged)?;
    if crc32fast::hash(rest) != u32::from_le_bytes(*checksum) {
        return Err(damaged());
    }
    let (content, bytes) = rest.split_last_chunk().ok_or_else(damaged)?;
    content.get(..u32::from_le_bytes(*bytes) as usize).ok_or_else(damaged)
}
