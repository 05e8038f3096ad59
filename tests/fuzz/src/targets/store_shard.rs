//! A shard of the store in memory, with its timers and the feed of its watches.

use bytes::Bytes;
use coracle_base::{LogIndex, ShardId, Term};
use coracle_engine::fuzzing::ShardApplier;
use coracle_shard::Apply;
use coracle_shard::feed::{Entries, Question, Read, Reply, decode_info};
use coracle_shard::limits::SNAPSHOT_CHUNK_BYTES_MAX;
use coracle_shard::machine::durable::{Commit, MachineError};
use coracle_shard::machine::sink::ChunkSink;
use coracle_wal::AlignedBuf;

use super::script::{self, step};
use crate::Memory;

// The kinds of steps.
pub(super) const COMMAND: u8 = 0;
pub(super) const NOOP: u8 = 1;
pub(super) const QUERY: u8 = 2;
pub(super) const READ: u8 = 3;

// From `docs/feed-format.md`.
pub(super) const SLOT_BYTES: usize = 32;
pub(super) const TABLE_BYTES: u64 = 20 << 10;

pub(super) const MEMORY: Memory = Memory {
    constant: 8 << 20,
    factor: 1000,
    reason: "buffers for chunks; a key is also held as a deadline, an event and a copy",
};

pub(super) struct Shard {
    pub(super) applier: ShardApplier,
}

impl Shard {
    pub(super) fn load<'a>(
        chunks: impl IntoIterator<Item = &'a [u8]>,
    ) -> Result<Self, MachineError> {
        let mut applier = ShardApplier::load(coracle::internals::store::in_memory(), chunks)?;
        applier.machine().commit(&Commit::new(LogIndex(0), Vec::new()))?;
        Ok(Self { applier })
    }

    /// Returns the shard that results from `script`.
    pub(super) fn after(script: &[u8]) -> Self {
        let mut shard = Self::load([]).expect("an empty state is valid");
        shard.run(script).expect("no request stops a replica");
        shard
    }

    pub(super) fn run(&mut self, script: &[u8]) -> Result<(), MachineError> {
        for ((kind, payload), index) in script::steps(script).zip((1..).map(LogIndex)) {
            let entry = Apply { shard: ShardId(0), index, term: Term(1), payload: &payload };
            match kind % 4 {
                kind @ (COMMAND | NOOP) => drop(self.applier.apply(entry, kind == NOOP)?),
                QUERY => drop(self.applier.query(&payload)?),
                _ => drop(self.read(&payload)?),
            }
        }
        Ok(())
    }

    pub(super) fn read(&self, request: &[u8]) -> Result<Option<Entries>, MachineError> {
        let info = decode_info(&self.applier.query(&Question::Info.encode())?);
        let info = info.expect("a feed describes itself");
        let records = self.applier.read(request, info.first..info.end)?;
        Ok(match records.and_then(|records| Reply::decode(records, Read::FIRST)) {
            Some(Reply::Entries(entries)) => Some(entries),
            _ => None,
        })
    }

    pub(super) fn chunks(&mut self) -> Result<Vec<Vec<u8>>, MachineError> {
        let view = self.applier.view()?;
        let mut buffer = AlignedBuf::arbitrary(SNAPSHOT_CHUNK_BYTES_MAX);
        let (mut chunks, mut next) = (Vec::new(), Some(Vec::new()));
        while let Some(position) = next {
            let mut chunk = ChunkSink::new(&mut buffer);
            next = view.read(&position, &mut chunk)?;
            chunks.push(chunk.bytes().to_vec());
        }
        Ok(chunks)
    }
}

/// Corrects the checksums of the first `count` places in `bytes`, which take one slot each.
pub(super) fn mend_places(bytes: &mut [u8], count: usize) {
    for place in bytes.as_chunks_mut::<SLOT_BYTES>().0.iter_mut().take(count) {
        let (fields, checksum) = place.split_at_mut(SLOT_BYTES - size_of::<u32>());
        checksum.copy_from_slice(&crc32fast::hash(fields).to_le_bytes());
    }
}

/// Prefixes `bytes` with their length, as in `docs/store-format.md`.
pub(super) fn field(bytes: &[u8]) -> Vec<u8> {
    [&(bytes.len() as u32).to_le_bytes(), bytes].concat()
}

/// Returns the step for an extended command.
pub(super) fn extended(parts: &[&[u8]]) -> Vec<u8> {
    step(COMMAND, [&b"\x01\x06KV"[..], &parts.concat()].concat())
}

/// Returns the step that sets the time, and fires a timer if one is due.
pub(super) fn fire(now_ms: u64) -> Vec<u8> {
    step(NOOP, [&[5], &now_ms.to_le_bytes()[..]].concat())
}

pub(super) fn read_from(index: u64) -> Bytes {
    Read::new(LogIndex(index), 1000, std::time::Duration::ZERO).encode()
}

/// Returns a script that watches all keys and writes two, of which one expires.
pub(super) fn watched_writes() -> Vec<u8> {
    [
        fire(1000),
        extended(&[&[3], &field(b"")]),
        extended(&[&[1, 1], &field(b"a"), &field(b"one")]),
        extended(&[&[1, 7], &field(b"b"), &field(b"two"), &500_u64.to_le_bytes()]),
    ]
    .concat()
}
