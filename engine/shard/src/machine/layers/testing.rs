//! Shared helpers for the tests of layers.
#![allow(clippy::unwrap_used)]

use std::assert_matches;
use std::fmt::Debug;
use std::ops::RangeInclusive;

use bytes::{Bytes, BytesMut};
use coracle_base::{LogIndex, ShardId, Term};
use coracle_wal::AlignedBuf;
use proptest::prelude::*;

use crate::machine::buffered::snapshot_chunks;
use crate::machine::contract::{Apply, SnapshotError, SnapshotStream, StateMachine};
use crate::machine::layers::fields::Malformed;
use crate::machine::layers::section::{Section, SectionReader, SectionWriter};
use crate::machine::sink::ChunkSink;

/// A state machine that does nothing and has no snapshots.
pub struct Nothing;

impl StateMachine for Nothing {
    fn apply(&mut self, _: Apply<'_>, _: &mut BytesMut) {}
    fn query(&self, _: &Bytes, _: &mut BytesMut) {}
}

/// Applies an entry of term 1 and returns the reply.
pub(super) fn apply(machine: &mut impl StateMachine, index: u64, payload: &Bytes) -> Bytes {
    let mut reply = BytesMut::new();
    let entry = Apply { shard: ShardId(0), index: LogIndex(index), term: Term(1), payload };
    machine.apply(entry, &mut reply);
    reply.freeze()
}

/// Returns the chunks of a snapshot of `machine`.
pub(super) fn snapshot(machine: &mut impl StateMachine) -> Vec<Vec<u8>> {
    snapshot_chunks(machine.snapshot().unwrap()).unwrap()
}

/// Generates random bytes, and a copy of them whose first byte is in `first`.
pub(super) fn bytes_starting_with(first: RangeInclusive<u8>) -> impl Strategy<Value = [Bytes; 2]> {
    (prop::collection::vec(any::<u8>(), 0..40), first).prop_map(|(bytes, first)| {
        let mut copy = bytes.clone();
        copy.iter_mut().take(1).for_each(|byte| *byte = first);
        [bytes.into(), copy.into()]
    })
}

/// Asserts that `bytes` are either rejected, or the encoding of the value that they decode to.
pub(super) fn assert_canonical<T>(
    bytes: &Bytes,
    decode: fn(&Bytes) -> Result<T, Malformed>,
    encode: fn(&T, &mut BytesMut),
) {
    if let Ok(value) = decode(bytes) {
        let mut out = BytesMut::new();
        encode(&value, &mut out);
        assert_eq!(out, bytes);
    }
}

/// Writes a section into chunks of about `target` bytes, calling `between` between chunks.
pub(super) fn chunks_with(
    mut writer: SectionWriter,
    target: usize,
    mut between: impl FnMut(),
) -> Vec<Vec<u8>> {
    let mut buf = AlignedBuf::zeroed(4096);
    let mut chunks = Vec::new();
    loop {
        let mut chunk = ChunkSink::with_target(&mut buf, target);
        let more = writer.fill(&mut chunk).unwrap();
        chunks.push(chunk.bytes().to_vec());
        if !more {
            return chunks;
        }
        between();
    }
}

/// Encodes a section that fits in one chunk.
pub(super) fn encode(state: &impl Section) -> Vec<u8> {
    chunks_with(SectionWriter::new(state), 4096, || panic!("it needs a second chunk")).concat()
}

/// Decodes a state from `chunks`. Returns `None` if the section is incomplete.
fn decode<S: Section>(chunks: &[Vec<u8>]) -> Result<Option<S>, SnapshotError> {
    let mut reader = SectionReader::default();
    let mut state = None;
    for chunk in chunks {
        assert!(state.is_none(), "the section has already ended");
        state = reader.chunk(chunk)?;
    }
    Ok(state)
}

/// Asserts that `state` round-trips with several chunk sizes, and returns the decoded copies.
pub(crate) fn round_trip<S: Section + Debug>(state: &S) -> [S; 5] {
    [1, 2, 7, 50, 4096].map(|target| {
        let chunks = chunks_with(SectionWriter::new(state), target, || {});
        assert_eq!(chunks.concat(), encode(state));
        let copy: S = decode(&chunks).unwrap().unwrap();
        assert_eq!(copy, *state);
        copy
    })
}

/// Asserts that corrupting any byte of a section, truncating it or appending to it is detected.
pub(crate) fn assert_damage_is_detected<S: Section + Debug>(state: &S) {
    let section = encode(state);
    for at in 0..section.len() {
        let mut corrupt = section.clone();
        corrupt[at] ^= 0x11;
        for damaged in [section[..at].to_vec(), corrupt] {
            let found = decode::<S>(&[damaged]);
            assert_matches!(found, Ok(None) | Err(SnapshotError::Damaged(_)));
        }
    }
    assert!(decode::<S>(&[[&section[..], b"x"].concat()]).is_err());
}
