//! Fuzzes bundles: frames that hold several Raft messages, with the entries of appends encoded as
//! runs.

use bytes::{Bytes, BytesMut};
use coracle_base::{LogIndex, ShardId, Term};
use coracle_engine::transport::wire::{Frame, FrameDecoder, OutBuf};
use coracle_raft::{Append, Entry, EntryKind, EntryRun, Message};

use super::frames;
use crate::{Memory, Seed, Target};

pub(super) const TARGET: Target = Target {
    name: "bundles",
    run,
    mend: Some(frames::mend),
    seeds,
    memory: Memory {
        constant: 64 << 10,
        factor: 256,
        reason: "an empty entry of 4 bytes is unpacked into 56, encoded again as 17, and decoded twice more",
    },
};

type Messages = Vec<(ShardId, Message)>;

/// Returns the messages of all bundles before the first invalid frame.
fn decode(stream: &[u8]) -> Messages {
    let (mut decoder, mut received) = (FrameDecoder::new(), BytesMut::from(stream));
    let mut messages = Messages::new();
    while let Ok(Some(frame)) = decoder.decode(&mut received) {
        if let Frame::Bundle(bundle) = frame {
            messages.extend(bundle.into_messages());
        }
    }
    messages
}

/// Encodes `messages` after the frames in `out`, with one run per entry. Returns `None` if a
/// message does not fit in a frame.
fn encode(mut out: OutBuf, messages: Messages) -> Option<Vec<u8>> {
    for (shard, mut message) in messages {
        let runs: Vec<EntryRun> = match &mut message {
            Message::Append(append) => append.entries.drain(..).map(EntryRun::from).collect(),
            _ => Vec::new(),
        };
        out.push_with_runs(shard, &message, &runs).ok()?;
    }
    let mut pieces = Vec::new();
    out.take(&mut pieces);
    Some(pieces.concat())
}

fn run(data: &[u8]) {
    let messages = decode(data);
    if let Some(encoded) = encode(OutBuf::new(), messages.clone()) {
        assert_eq!(decode(&encoded), messages, "runs mean the same as their entries");
    }
}

fn seeds() -> Vec<Seed> {
    let (term, prev_index) = (Term(7), LogIndex(10));
    let append =
        Append { term, prev_index, prev_term: Term(6), commit: LogIndex(9), entries: Vec::new() };
    let noop = Entry { term, index: LogIndex(11), kind: EntryKind::Noop, payload: Bytes::new() };
    let run = EntryRun::new(term, LogIndex(12), ["one", "", "three"].into_iter().collect());
    let mut out = OutBuf::new();
    out.push_numbered(ShardId(3), &Message::Append(append), &[noop.into(), run], Some(40))
        .expect("it is small");
    out.push_ack(7..9);
    let others = frames::examples().into_iter().filter_map(|(_, frame)| match frame {
        Frame::Raft { shard, message } => Some((shard, message)),
        _ => None,
    });
    let seeds =
        [("runs", encode(out, Vec::new())), ("all", encode(OutBuf::new(), others.collect()))];
    seeds.into_iter().map(|(name, bytes)| Seed::new(name, bytes.expect("they are small"))).collect()
}
