//! [`Frozen`]: the state of a durable machine after one entry, in the chunks that a transfer sends.

use coracle_base::LogIndex;
use coracle_wal::AlignedBuf;

use super::records::Progress;
use crate::limits::SNAPSHOT_CHUNK_BYTES_MAX;
use crate::machine::durable::{MachineError, StateView};
use crate::machine::sink::{Chunk, ChunkSink};
use crate::machine::versions::{InEffect, with_version};

/// The start of the header. The number of the sessions' chunks follows, as a little-endian `u32`.
const MAGIC: &[u8; 4] = b"CDU1";
/// The start of a header that has an [`InEffect`] before that number.
const MAGIC_MARKED: &[u8; 4] = b"CDU2";

/// Decodes the header. The number is that of the sessions' chunks.
pub fn decode_header(header: &[u8]) -> Option<(InEffect, u32)> {
    let (in_effect, count) = match header.strip_prefix(MAGIC_MARKED) {
        Some(rest) => InEffect::decode(rest)?,
        None => (InEffect::INITIAL, header.strip_prefix(MAGIC)?),
    };
    Some((in_effect, u32::from_le_bytes(count.try_into().ok()?)))
}

/// The state of a shard after one entry.
pub struct Frozen {
    /// The last entry that the state includes.
    pub progress: Progress,
    /// The header and the chunks of the sessions.
    pub leading: Vec<Vec<u8>>,
    pub(crate) view: Box<dyn StateView>,
}

impl Frozen {
    pub(crate) fn new(
        progress: Progress,
        sessions: Vec<Vec<u8>>,
        view: Box<dyn StateView>,
    ) -> Self {
        let count = (sessions.len() as u32).to_le_bytes();
        let header = match progress.in_effect.encode() {
            None => [*MAGIC, count].concat(),
            Some(in_effect) => [MAGIC_MARKED, &in_effect[..], &count].concat(),
        };
        Self { progress, leading: std::iter::once(header).chain(sessions).collect(), view }
    }

    /// Returns the index of the last entry that the state includes.
    pub fn index(&self) -> LogIndex {
        self.progress.index
    }

    /// Reads the machine's chunk at `from`. Also returns the position of the next one.
    pub fn read(&self, from: &[u8]) -> Result<(AlignedBuf, Chunk, Option<Vec<u8>>), MachineError> {
        let mut buf = AlignedBuf::arbitrary(SNAPSHOT_CHUNK_BYTES_MAX);
        let mut sink = ChunkSink::new(&mut buf);
        let version = self.progress.in_effect.version;
        let next = with_version(version, || self.view.read(from, &mut sink))?;
        if next.as_deref() == Some(from) {
            return Err(MachineError::failed("its view returned the position that it was given"));
        }
        let chunk = describe(sink.bytes());
        Ok((buf, chunk, next))
    }
}

/// Returns the size and the checksum of a chunk.
pub fn describe(bytes: &[u8]) -> Chunk {
    Chunk { bytes: bytes.len() as u32, checksum: crc32fast::hash(bytes) }
}
