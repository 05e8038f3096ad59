//! Fuzzes peer frames with arbitrary bytes, split into arbitrary pieces.

use bytes::{Bytes, BytesMut};
use coracle_base::{CoreId, LogIndex, NodeId, ShardId, Term};
use coracle_engine::identity::{ClusterIdentity, ClusterUuid};
use coracle_engine::limits::FRAME_BYTES_MAX;
use coracle_engine::transport::members::MemberRecord;
use coracle_engine::transport::wire::{
    Frame, FrameDecoder, HEADER_BYTES, Hello, HelloReply, MemberList, NodeHeartbeat,
    NodeHeartbeatFrame, OutBuf, RefuseReason, VERSION, VERSION_MIN, WireError,
};
use coracle_raft::{
    Append, AppendOutcome, AppendReply, BootstrapProbe, BootstrapProbeMessage, BootstrapProbeReply,
    BootstrapProbeReplyMessage, CommitMark, Entry, EntryKind, Heartbeat, HeartbeatReply, Message,
    PreVote, PreVoteReply, Quiesce, Quiesced, ReadIndex, ReadIndexReply, SnapshotOffer, TimeoutNow,
    Vote, VoteReply, VotingStatus,
};

use super::{steps, u32_at};
use crate::{Memory, Seed, Target};

pub(super) const TARGET: Target = Target {
    name: "frames",
    run,
    mend: Some(mend),
    seeds,
    memory: Memory {
        constant: 64 << 10,
        factor: 64,
        reason: "the bytes are copied four times, frames are decoded twice, and an entry of 16 bytes becomes \
                 64",
    },
};

/// Decodes all frames of `stream`, fed to the decoder in pieces whose sizes come from `steps`.
/// Stops at a frame that [`encode`] does not write.
pub(super) fn decode(
    stream: &[u8],
    mut steps: impl Iterator<Item = usize>,
) -> (Vec<Frame>, Option<WireError>) {
    let (mut decoder, mut received) = (FrameDecoder::new(), BytesMut::new());
    let (mut frames, mut rest) = (Vec::new(), stream);
    loop {
        match decoder.decode(&mut received) {
            Err(error) => return (frames, Some(error)),
            Ok(Some(
                Frame::Bundle(_)
                | Frame::LeaderQuery(_)
                | Frame::LeaderReport(_)
                | Frame::LeaderAnnouncement(_)
                | Frame::MachineNotes(_)
                | Frame::ClockQuery(_)
                | Frame::ClockReply(_),
            )) => return (frames, None),
            Ok(Some(frame)) => frames.push(frame),
            Ok(None) => {
                let missing = decoder.missing(&received);
                assert!((1..=FRAME_BYTES_MAX).contains(&missing), "{missing} bytes are missing");
                if rest.is_empty() {
                    return (frames, None);
                }
                let (now, later) = rest.split_at(steps.next().unwrap_or(1).min(rest.len()));
                received.extend_from_slice(now);
                rest = later;
            }
        }
    }
}

/// Encodes `frames`.
///
/// # Panics
/// If a frame can't be encoded.
pub(super) fn encode(frames: &[Frame]) -> Vec<u8> {
    encode_like(&[], frames)
}

/// Encodes `frames` in the protocol version of the first frame in `data`.
///
/// # Panics
/// If a frame can't be encoded.
pub(super) fn encode_like(data: &[u8], frames: &[Frame]) -> Vec<u8> {
    let version = data.get(2).copied().filter(|found| (VERSION_MIN..=VERSION).contains(found));
    let mut out = OutBuf::speaking(version.unwrap_or(VERSION));
    // A node heartbeat also reports the sender's free memory, which `Frame` omits. Decode `data`
    // again to get that value.
    let (mut decoder, mut received) = (FrameDecoder::new(), BytesMut::from(data));
    for frame in frames {
        let _ = decoder.decode(&mut received);
        out.set_fingerprint(decoder.fingerprint().clone());
        let pushed = match frame {
            Frame::Hello(hello) => out.push_hello(hello),
            Frame::HelloReply(reply) => out.push_hello_reply(reply),
            Frame::Introduction(hello) => out.push_introduction(hello),
            Frame::SnapshotHello(hello) => out.push_snapshot_hello(hello),
            Frame::SnapshotHelloReply(reply) => out.push_snapshot_hello_reply(reply),
            Frame::Raft { shard, message } => out.push_message(*shard, message),
            Frame::Members(list) => out.push_members(list.identity, list.records.iter()),
            NodeHeartbeatFrame(heartbeat) => {
                let (room, reserves) = (decoder.memory_room(), decoder.reserves());
                out.push_heartbeat_with_reserves(heartbeat, room, reserves)
            }
            other => panic!("`decode` does not return this frame: {other:?}"),
        };
        pushed.expect("a decoded frame can be encoded");
    }
    let mut pieces = Vec::new();
    out.take(&mut pieces);
    pieces.concat()
}

fn run(data: &[u8]) {
    let (frames, error) = decode(data, std::iter::repeat(data.len().max(1)));
    assert_eq!(
        decode(data, steps(data)),
        (frames.clone(), error),
        "splitting the input does not change the result"
    );
    let encoded = encode_like(data, &frames);
    assert!(data.starts_with(&encoded), "every frame can be written in one way only");
}

/// Repairs the checksums of consecutive frames.
pub(super) fn mend(data: &mut [u8]) {
    mend_with_length_at(12, data);
}

/// Repairs the checksums of consecutive frames whose headers have the body length at `offset`.
pub(super) fn mend_with_length_at(offset: usize, mut data: &mut [u8]) {
    while data.len() >= HEADER_BYTES {
        let length = u32_at(data, offset).map_or(0, |length| length as usize);
        let end = HEADER_BYTES.saturating_add(length).min(data.len());
        let (frame, rest) = data.split_at_mut(end);
        let body = crc32fast::hash(&frame[HEADER_BYTES..]);
        frame[16..20].copy_from_slice(&body.to_le_bytes());
        let head = crc32fast::hash(&frame[..20]);
        frame[20..24].copy_from_slice(&head.to_le_bytes());
        data = rest;
    }
}

/// Returns an example handshake message.
pub(super) fn hello() -> Hello {
    Hello {
        cluster_id: "coracle".to_owned(),
        node: NodeId(3),
        core: CoreId(1),
        cores: 2,
        shards: 16,
        instance: 0x0011_2233_4455_6677_8899_aabb_ccdd_eeff,
        identity: Some(ClusterIdentity::founded(ClusterUuid::from_random(7))),
        starts: Default::default(),
        protocol: VERSION,
    }
}

/// Returns an example member table.
pub(super) fn members() -> MemberList {
    let record = |id, host| MemberRecord::new(NodeId(id), (host, 7001), (host, 8001));
    let records = vec![
        MemberRecord { version: 3, incarnation: Some(77), ..record(1, "10.0.0.1") },
        MemberRecord { version: 1, removed: true, ..record(2, "two.example") },
        MemberRecord { admin: Some("[::1]:9001".to_owned()), ..record(3, "[::1]") },
    ];
    MemberList { identity: Some(ClusterIdentity::founded(ClusterUuid::from_random(7))), records }
}

/// Returns a named example of every frame type.
pub(super) fn examples() -> Vec<(&'static str, Frame)> {
    let (term, last_term) = (Term(7), Term(6));
    let last_index = LogIndex(0x0102_0304);
    let entry = |index, kind, payload: &'static [u8]| Entry {
        term,
        index: LogIndex(index),
        kind,
        payload: Bytes::from_static(payload),
    };
    let append = Append {
        term,
        prev_index: LogIndex(10),
        prev_term: last_term,
        commit: LogIndex(9),
        entries: vec![
            entry(11, EntryKind::Noop, b""),
            entry(12, EntryKind::Normal, b"hello"),
            entry(13, EntryKind::Normal, &[7; 100]),
            entry(14, EntryKind::Readmission, &[3; 16]),
        ],
    };
    let accepted = AppendOutcome::Accepted { matched: LogIndex(12) };
    let rejected = AppendOutcome::Rejected {
        prev_index: LogIndex(10),
        hint_index: LogIndex(8),
        hint_term: Term(5),
    };
    let refused =
        HelloReply::Refused { reason: RefuseReason::Cluster, text: "other cluster".to_owned() };
    let raft = |message| Frame::Raft { shard: ShardId(0x0A0B), message };
    let answer =
        |outcome| raft(Message::AppendReply(AppendReply::new(term, outcome, VotingStatus::Member)));
    let beat = Heartbeat { term, commit: LogIndex(12), round: 4 };
    let status = VotingStatus::Returning(77);
    let offer = SnapshotOffer { term, index: last_index, snapshot_term: last_term };
    let probe_reply = BootstrapProbeReply { term, empty: true, incarnation: 77 };
    let read_reply =
        ReadIndexReply { term, id: 5, committed: CommitMark { index: last_index, term } };
    let (committed, candidacy) = (CommitMark::default(), None);
    let pre_vote_reply = PreVoteReply { term, granted: true, committed };
    let vote =
        Vote { term, last_index, last_term, transfer: true, committed, candidacy, early: false };
    let vote_reply = VoteReply { term, granted: false, committed, candidacy };
    vec![
        ("hello", Frame::Hello(hello())),
        ("hello-accepted", Frame::HelloReply(HelloReply::Accepted(hello()))),
        ("hello-refused", Frame::HelloReply(refused)),
        ("introduction", Frame::Introduction(hello())),
        ("snapshot-hello", Frame::SnapshotHello(hello())),
        ("snapshot-hello-accepted", Frame::SnapshotHelloReply(HelloReply::Accepted(hello()))),
        ("members", Frame::Members(members())),
        (
            "node-heartbeat",
            NodeHeartbeatFrame(NodeHeartbeat { count: 3, hash: 77, lacks_space: true }),
        ),
        ("pre-vote", raft(Message::PreVote(PreVote { term, last_index, last_term, committed }))),
        ("pre-vote-reply", raft(Message::PreVoteReply(pre_vote_reply))),
        ("vote", raft(Message::Vote(vote))),
        ("vote-reply", raft(Message::VoteReply(vote_reply))),
        ("append", raft(Message::Append(append))),
        ("append-accepted", answer(accepted)),
        ("append-rejected", answer(rejected)),
        ("heartbeat", raft(Message::Heartbeat(beat))),
        ("heartbeat-reply", raft(Message::HeartbeatReply(HeartbeatReply::new(term, 4, status)))),
        ("timeout-now", raft(Message::TimeoutNow(TimeoutNow { term }))),
        ("snapshot-offer", raft(Message::SnapshotOffer(offer))),
        ("bootstrap-probe", raft(BootstrapProbeMessage(BootstrapProbe { incarnation: 77 }))),
        ("bootstrap-probe-reply", raft(BootstrapProbeReplyMessage(probe_reply))),
        ("quiesce", raft(Message::Quiesce(Quiesce { term, last: last_index }))),
        ("quiesced", raft(Message::Quiesced(Quiesced { term, last: last_index, asleep: true }))),
        ("read-index", raft(Message::ReadIndex(ReadIndex::new(term, 5, status)))),
        ("read-index-reply", raft(Message::ReadIndexReply(read_reply))),
    ]
}

fn seeds() -> Vec<Seed> {
    let examples = examples();
    let all: Vec<Frame> = examples.iter().map(|(_, frame)| frame.clone()).collect();
    let mut seeds = vec![Seed::new("all", encode(&all))];
    seeds.extend(examples.into_iter().map(|(name, frame)| Seed::new(name, encode(&[frame]))));
    seeds
}
