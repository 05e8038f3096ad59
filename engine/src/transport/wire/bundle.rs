//! The body of a bundle: the appends, heartbeats and replies of many shards in one frame.
//!
//! ```text
//! bundle  = message ...
//! message = type u8 | shard u32 | body            a body is that of the frame of the same type, except:
//! append  = term | previous index | previous term | commit | runs u32 | line ... | buffer ...
//! line    = term u64 | entry kind u8 | entries u32 | bytes u32
//! ```
//!
//! The buffer of a single-entry run is its payload. The buffer of a longer run holds its
//! [packed](crate::payloads) payloads. The receiver checks the lengths and appends the buffer to
//! its log unchanged.

use bytes::{Buf, BufMut, Bytes, BytesMut};

use crate::limits::{PAYLOAD_BYTES_MAX, RUN_COST_BYTES_MAX, TERM_MAX};
use crate::payloads::Payloads;
use crate::raft::{Append, EntryKind, EntryRun, Envelope, Message, Runs};
use crate::transport::wire::body::{self, Problem, begun_term, get_u8, get_u32, get_u64};
use crate::transport::wire::header::Kind;
use crate::{LogIndex, ShardId, Term};

/// The first protocol version with bundles: frames that carry the messages of many shards.
pub(crate) const BUNDLES_SINCE: u8 = 7;

const MESSAGE_HEAD_BYTES: usize = 5;
const APPEND_HEAD_BYTES: usize = MESSAGE_HEAD_BYTES + 36;
const LINE_BYTES: usize = 17;

/// Raft messages of any number of shards that arrived in one frame.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Bundle(pub(crate) Vec<(ShardId, Envelope)>);

impl Bundle {
    /// Returns the messages in order, with the entries of appends unpacked.
    pub fn into_messages(self) -> impl Iterator<Item = (ShardId, Message)> {
        self.0.into_iter().map(|(shard, Envelope { mut message, runs })| {
            message.attach(&runs);
            (shard, message)
        })
    }

    pub(super) fn decode(frame: &Bytes) -> Result<Self, Problem> {
        let (mut messages, rest) = (Vec::new(), &mut &frame[..]);
        loop {
            let (kind, shard) = (get_u8(rest)?, ShardId(get_u32(rest)?));
            let mut runs = Runs::new();
            let message = match Kind::from_number(kind, BUNDLES_SINCE) {
                Some(Kind::Append) => Message::Append(decode_append(frame, rest, &mut runs)?),
                Some(Kind::AppendReply) => Message::AppendReply(body::decode_append_reply(rest)?),
                Some(Kind::Heartbeat) => Message::Heartbeat(body::decode_heartbeat(rest)?),
                Some(Kind::HeartbeatReply) => {
                    Message::HeartbeatReply(body::decode_heartbeat_reply(rest)?)
                }
                _ => return Err(Problem("this type of message is not sent in bundles")),
            };
            if message.term().0 > TERM_MAX {
                return Err(Problem::TERM);
            }
            messages.push((shard, Envelope { message, runs }));
            if rest.is_empty() {
                return Ok(Self(messages));
            }
        }
    }
}

/// Returns true for the frequent messages, which are sent in bundles.
pub(super) fn carries(message: &Message) -> bool {
    use Message::{Append, AppendReply, Heartbeat, HeartbeatReply};
    matches!(message, Append(_) | AppendReply(_) | Heartbeat(_) | HeartbeatReply(_))
}

/// Returns the encoded size of an append of `runs` in a bundle.
pub(super) fn append_bytes(runs: &[EntryRun]) -> usize {
    APPEND_HEAD_BYTES + runs.iter().map(|run| LINE_BYTES + run.buffer().len()).sum::<usize>()
}

/// Writes a message except for the payload buffers of its entries, which the caller adds
/// afterwards.
pub(super) fn encode_head(
    shard: ShardId,
    message: &Message,
    runs: &[EntryRun],
    out: &mut BytesMut,
) {
    let mut head = [0; APPEND_HEAD_BYTES];
    let mut fields = &mut head[..];
    fields.put_u8(body::kind_of(message) as u8);
    fields.put_u32_le(shard.0);
    let Message::Append(append) = message else {
        out.extend_from_slice(&head[..MESSAGE_HEAD_BYTES]);
        return body::encode_fixed(BUNDLES_SINCE, message, out);
    };
    debug_assert!(append.entries.is_empty(), "the entries are in the runs");
    for number in [append.term.0, append.prev_index.0, append.prev_term.0, append.commit.0] {
        fields.put_u64_le(number);
    }
    fields.put_u32_le(runs.len() as u32); // fits, because the frame length is checked against a much lower limit
    out.extend_from_slice(&head);
    for run in runs {
        let mut line = [0; LINE_BYTES];
        let mut fields = &mut line[..];
        fields.put_u64_le(run.term().0);
        fields.put_u8(body::entry_kind_number(run.kind()));
        fields.put_u32_le(run.len());
        fields.put_u32_le(run.buffer().len() as u32);
        out.extend_from_slice(&line);
    }
}

/// Decodes an append from `rest`, which must be a slice of `frame`.
fn decode_append(frame: &Bytes, rest: &mut &[u8], runs: &mut Runs) -> Result<Append, Problem> {
    let term = begun_term(rest)?;
    let (prev_index, prev_term) = (LogIndex(get_u64(rest)?), Term(get_u64(rest)?));
    let commit = LogIndex(get_u64(rest)?);
    let table_bytes = get_u32(rest)? as usize * LINE_BYTES;
    let table = rest.split_off(..table_bytes).ok_or(Problem::SHORT)?;
    let mut last = prev_index;
    for mut line in table.chunks_exact(LINE_BYTES) {
        let (term, kind) = (Term(line.get_u64_le()), body::entry_kind(line.get_u8().into())?);
        let (count, bytes) = (line.get_u32_le(), line.get_u32_le() as usize);
        let buffer = frame.slice_ref(rest.split_off(..bytes).ok_or(Problem::SHORT)?);
        if last.0.checked_add(count.into()).is_none_or(|last| last == u64::MAX) {
            return Err(Problem("log indexes overflow"));
        }
        let run = match count {
            0 => return Err(Problem("a run without entries")),
            1 => body::checked_entry(term, last.next(), kind, buffer)?.into(),
            _ => Payloads::from_packed(count, buffer, PAYLOAD_BYTES_MAX)
                .filter(|it| kind == EntryKind::Normal && it.cost() <= RUN_COST_BYTES_MAX)
                .map(|payloads| EntryRun::new(term, last.next(), payloads))
                .ok_or(Problem("a run is too long, or its lengths do not add up"))?,
        };
        last = run.last();
        runs.push(run);
    }
    Ok(Append { term, prev_index, prev_term, commit, entries: Vec::new() })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;
    use crate::limits::{BUNDLE_BYTES_MAX, GATHER_BYTES_MIN};
    use crate::raft::{AppendOutcome, AppendReply, Heartbeat, TimeoutNow, VotingStatus};
    use crate::transport::wire::{AnyFrame, Frame, FrameDecoder, OutBuf};

    const TERM: Term = Term(7);

    fn append(payloads: Payloads) -> Envelope {
        let (prev_index, prev_term, commit) = (LogIndex(10), Term(6), LogIndex(9));
        let append = Append { term: TERM, prev_index, prev_term, commit, entries: Vec::new() };
        let runs = std::iter::once(EntryRun::new(TERM, LogIndex(11), payloads)).collect();
        Envelope { message: Message::Append(append), runs }
    }

    fn frequent() -> Vec<Envelope> {
        let outcome = AppendOutcome::Accepted { matched: LogIndex(12) };
        let reply = AppendReply::new(TERM, outcome, VotingStatus::Member);
        let heartbeat = Heartbeat { term: TERM, commit: LogIndex(12), round: 4 };
        let run = append(["ab", ""].into_iter().collect());
        vec![run, Message::AppendReply(reply).into(), Message::Heartbeat(heartbeat).into()]
    }

    fn encode(version: u8, envelopes: &[Envelope]) -> Vec<u8> {
        let (mut out, mut pieces) = (OutBuf::speaking(version), Vec::new());
        for (Envelope { message, runs }, shard) in envelopes.iter().zip(1..) {
            out.push_with_runs(ShardId(shard), message, runs).unwrap();
        }
        let counted = out.bytes();
        out.take(&mut pieces);
        assert_eq!(pieces.concat().len(), counted);
        pieces.concat()
    }

    #[test]
    fn a_bundle_matches_the_golden_file() {
        let line = |line: &[u8]| {
            line.iter().map(|byte| format!("{byte:02x}")).collect::<Vec<_>>().join(" ") + "\n"
        };
        let text: String = encode(BUNDLES_SINCE, &frequent()).chunks(16).map(line).collect();
        assert_eq!(text, include_str!("../../../testdata/wire/v7-bundle.txt"));
    }

    #[test]
    fn messages_arrive_in_order_and_older_peers_get_no_bundles() {
        let mut envelopes = frequent();
        envelopes.push(Message::TimeoutNow(TimeoutNow { term: TERM }).into());
        envelopes.push(append(Bytes::from(vec![1; GATHER_BYTES_MIN]).into()));
        envelopes.extend(frequent().into_iter().cycle().take(BUNDLE_BYTES_MAX / 30));
        let unpack = |(mut envelope, shard): (Envelope, u32)| {
            envelope.message.attach(&envelope.runs);
            (ShardId(shard), envelope.message)
        };
        let expected: Vec<_> = envelopes.iter().cloned().zip(1..).map(unpack).collect();
        for (version, bundles_expected) in [(BUNDLES_SINCE - 1, 0), (BUNDLES_SINCE, 4)] {
            let mut received = BytesMut::from(&encode(version, &envelopes)[..]);
            let (mut decoder, mut messages, mut bundles) = (FrameDecoder::new(), Vec::new(), 0);
            while let Some(frame) = decoder.decode_any(&mut received).unwrap() {
                match frame {
                    AnyFrame::Basic(Frame::Raft { shard, message }) => {
                        messages.push((shard, message))
                    }
                    AnyFrame::Bundle(bundle) => {
                        messages.extend(bundle.into_messages());
                        bundles += 1;
                    }
                    other => panic!("{other:?}"),
                }
            }
            assert_eq!((bundles, &messages), (bundles_expected, &expected));
        }
    }
}
