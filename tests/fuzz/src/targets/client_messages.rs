//! Fuzzes client requests and responses, including batches, with arbitrary bytes split into
//! arbitrary pieces.

use std::fmt::Debug;
use std::time::Duration;

use bytes::{Buf, Bytes, BytesMut};
use coracle_base::{CoreId, LogIndex, NodeId, ShardId, Term};
use coracle_engine::call::batch::seal;
use coracle_engine::limits::REMOTE_REPLY_BYTES_MAX;
use coracle_engine::transport::wire::client::{
    Cause, Description, InvalidMessage, Probe, Request, Response,
};
use coracle_engine::{Batch, CommittedBatch, Replies};

use super::{frames, steps};
use crate::{Memory, Seed, Target};

pub(super) const TARGET: Target = Target {
    name: "client_messages",
    run,
    mend: Some(mend),
    seeds,
    memory: Memory {
        constant: REMOTE_REPLY_BYTES_MAX + (64 << 10),
        factor: 64,
        reason: "a valid header reserves room for its body, up to the largest reply; messages are decoded twice \
                 and encoded again",
    },
};

/// The kind of [`Response::Records`], which has no checksum of its body and is decoded as an answer.
const RECORDS: u8 = 137;
const KIND_OFFSET: usize = 3;
const ID_OFFSET: usize = 8;

fn mend(data: &mut [u8]) {
    frames::mend_with_length_at(4, data);
    if let Some(head) = data.first_chunk_mut::<24>().filter(|it| it[KIND_OFFSET] == RECORDS) {
        head[16..20].fill(0);
        let checksum = crc32fast::hash(&head[..20]);
        head[20..].copy_from_slice(&checksum.to_le_bytes());
    }
}

type Decode<T> = fn(&mut BytesMut) -> Result<Option<(u64, T)>, InvalidMessage>;

/// Decodes all messages of `stream`, fed to the decoder in pieces whose sizes come from `steps`.
fn decode_all<T>(
    decode: Decode<T>,
    mut stream: &[u8],
    mut steps: impl Iterator<Item = usize>,
) -> (Vec<(u64, T)>, Option<InvalidMessage>) {
    let (mut messages, mut received) = (Vec::new(), BytesMut::new());
    loop {
        match decode(&mut received) {
            Err(error) => return (messages, Some(error)),
            Ok(Some(message)) => messages.push(message),
            Ok(None) if stream.is_empty() => return (messages, None),
            Ok(None) => {
                let (now, later) = stream.split_at(steps.next().unwrap_or(1).min(stream.len()));
                received.extend_from_slice(now);
                stream = later;
            }
        }
    }
}

fn check<T: Debug + PartialEq>(data: &[u8], decode: Decode<T>, encode: fn(&T, u64, &mut BytesMut)) {
    let whole = decode_all(decode, data, std::iter::repeat(data.len()));
    assert_eq!(
        decode_all(decode, data, steps(data)),
        whole,
        "splitting the input does not change the result"
    );
    let mut encoded = BytesMut::new();
    for (_, message) in &whole.0 {
        if data.get(encoded.len() + KIND_OFFSET) == Some(&RECORDS) {
            break;
        }
        // A response is decoded with only a part of its id.
        let id = (&data[encoded.len() + ID_OFFSET..]).get_u64_le();
        encode(message, id, &mut encoded);
    }
    assert!(data.starts_with(&encoded), "every message can be written in one way only");
}

fn run(data: &[u8]) {
    check(data, Request::decode, Request::encode);
    check(data, Response::decode, Response::encode);
}

fn requests() -> Vec<(&'static str, Request)> {
    let (shard, payload) = (ShardId(3), || Bytes::from_static(b"hello"));
    let batch = ["one", "", "three"].into_iter().collect::<Batch>().with_replies(Replies::Last);
    let staleness = Some(Duration::from_millis(5));
    vec![
        ("describe", Request::Layers),
        ("is-upgraded", Request::Probe(Probe::IsUpgraded)),
        ("propose", Request::Propose(shard, payload())),
        ("query", Request::Query(shard, payload())),
        ("query-replica", Request::QueryReplica(shard, payload(), staleness)),
        ("batch", Request::Batch(shard, seal(batch).expect("it is small"))),
    ]
}

fn responses() -> Vec<(&'static str, Response)> {
    let (term, index, text) = (Term(7), LogIndex(11), || "why".to_owned());
    let description = Description {
        node: NodeId(3),
        core: CoreId(1),
        cores: 2,
        shards: 16,
        election_timeout: Duration::from_secs(1),
        members: frames::members(),
    };
    let failed =
        Response::Failed { cause: Cause::Elsewhere, leader: Some(NodeId(2)), text: text() };
    let applied = CommittedBatch::new(term, index, 3, ["one", "", "three"].into_iter().collect());
    let command = [&5_u32.to_le_bytes()[..], &index.0.to_le_bytes(), b"hello"].concat();
    let record = [&crc32fast::hash(&command).to_le_bytes()[..], &command].concat();
    vec![
        ("records", Response::Records(record.repeat(2).into())),
        ("description", Response::Description(Box::new(description))),
        ("committed", Response::Committed(term, index, "reply".into())),
        ("answer", Response::Answer("reply".into())),
        ("failed", failed),
        ("batch-committed", Response::BatchCommitted(applied.clone())),
        ("batch-interrupted", Response::BatchInterrupted(applied, Cause::OutcomeUnknown, text())),
        ("batch-dropped", Response::BatchDropped(1, text())),
    ]
}

fn seeds() -> Vec<Seed> {
    let (mut seeds, mut out) = (Vec::new(), BytesMut::new());
    for (name, request) in requests() {
        request.encode(7, &mut out);
        seeds.push(Seed::new(name, out.split()));
    }
    for (name, response) in responses() {
        response.encode(7, &mut out);
        seeds.push(Seed::new(name, out.split()));
    }
    seeds
}
