//! The body of a bundle: the appends, heartbeats and replies of many shards in one frame.
//!
//! ```text
//! bundle  = message ...
//! message = type u8 | shard u32 | body            a body is that of the frame of the same type, except:
//! append  = term | previous index | previous term | commit | runs u32 | line ... | buffer ...
//! line    = term u64 | entry kind u8 | entries u32 | bytes u32
//! numbers = 12 | 0 u32 | first u64                the later appends with entries in this bundle are numbered
//! ack     = 13 | count u32 | first u64            stands for the replies to these appends; see `acks.rs`
//! ```
//!
//! The buffer of a single-entry run is its payload. The buffer of a longer run holds its
//! [packed](coracle_base::collections::payloads) payloads. The receiver checks the lengths and appends the buffer to
//! its log unchanged.

use std::ops::Range;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use coracle_base::collections::payloads::{self, from_packed};
use coracle_base::limits::PAYLOAD_BYTES_MAX;
use coracle_base::{LogIndex, ShardId, Term};
use coracle_raft::limits::{RUN_COST_BYTES_MAX, SUMMED_RUN_BYTES_MIN};
use coracle_raft::{Append, EntryKind, EntryRun, Envelope, Message, Runs};

use crate::limits::TERM_MAX;
use crate::transport::version::VERSION_MIN;
use crate::transport::wire::body::{self, Problem, begun_term, get_u8, get_u32, get_u64};
use crate::transport::wire::header::FrameKind;

pub(super) const NUMBERS: u8 = 12;
pub(super) const ACK: u8 = 13;
pub(super) const RANGE_BYTES: usize = 13;

const MESSAGE_HEAD_BYTES: usize = 5;
const APPEND_HEAD_BYTES: usize = MESSAGE_HEAD_BYTES + 36;
const LINE_BYTES: usize = 17;

/// Raft messages of any number of shards that arrived in one frame.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Bundle(pub(crate) Vec<Item>);

/// A part of a bundle.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Item {
    /// A message, and its number if it is a numbered append.
    Message(ShardId, Envelope, Option<u64>),
    /// The numbers of acknowledged appends.
    Ack(Range<u64>),
}

impl Bundle {
    /// Returns the messages in order, with the entries of appends unpacked. Shared acknowledgements are
    /// left out, because only their connection can expand them.
    pub fn into_messages(self) -> impl Iterator<Item = (ShardId, Message)> {
        self.into_numbered().map(|(shard, message, _)| (shard, message))
    }

    /// Like [`into_messages`](Self::into_messages), with the numbers of appends.
    pub fn into_numbered(self) -> impl Iterator<Item = (ShardId, Message, Option<u64>)> {
        self.0.into_iter().filter_map(|item| {
            let Item::Message(shard, Envelope { mut message, runs }, number) = item else {
                return None;
            };
            message.attach(&runs);
            Some((shard, message, number))
        })
    }

    /// Returns the numbers of the appends that the bundle acknowledges.
    pub fn acknowledged(&self) -> impl Iterator<Item = Range<u64>> {
        self.0
            .iter()
            .filter_map(|item| if let Item::Ack(it) = item { Some(it.clone()) } else { None })
    }

    pub(super) fn decode(frame: &Bytes) -> Result<Self, Problem> {
        let (mut items, rest) =
            (Vec::with_capacity((frame.len() / 256).clamp(1, 32)), &mut &frame[..]);
        let mut numbers = 0..0;
        loop {
            match (get_u8(rest)?, get_u32(rest)?) {
                (NUMBERS, 0) => numbers = get_u64(rest)?..u64::MAX,
                (ACK, count) => {
                    let first = get_u64(rest)?;
                    items.push(Item::Ack(first..first.saturating_add(count.into())));
                }
                (kind, shard) => {
                    let mut runs = Runs::new();
                    let message = decode_message(kind, frame, rest, &mut runs)?;
                    if message.term().0 > TERM_MAX {
                        return Err(Problem::TERM);
                    }
                    let number = if runs.is_empty() { None } else { numbers.next() };
                    items.push(Item::Message(ShardId(shard), Envelope { message, runs }, number));
                }
            }
            if rest.is_empty() {
                return Ok(Self(items));
            }
        }
    }

    /// Returns the checksum of the `frame` that this bundle was decoded from. A sender ends a bundle with
    /// its large runs, which keep their own checksums for the log.
    pub(super) fn checksum(&mut self, frame: &[u8]) -> u32 {
        let runs = match self.0.last_mut() {
            Some(Item::Message(_, last, _)) if frame.len() > SUMMED_RUN_BYTES_MIN => {
                &mut last.runs[..]
            }
            _ => &mut [],
        };
        if runs.last().is_none_or(|run| run.buffer().as_ptr_range().end != frame.as_ptr_range().end)
        {
            return crc32fast::hash(frame);
        }
        let mut hasher = crc32fast::Hasher::new();
        hasher.update(
            &frame[..frame.len() - runs.iter().map(|run| run.buffer().len()).sum::<usize>()],
        );
        for run in runs {
            run.sum();
            run.add_to(&mut hasher);
        }
        hasher.finalize()
    }
}

#[inline]
fn decode_message(
    kind: u8,
    frame: &Bytes,
    rest: &mut &[u8],
    runs: &mut Runs,
) -> Result<Message, Problem> {
    Ok(match FrameKind::from_number(kind, VERSION_MIN) {
        Some(FrameKind::Append) => Message::Append(decode_append(frame, rest, runs)?),
        Some(FrameKind::AppendReply) => Message::AppendReply(body::decode_append_reply(rest)?),
        Some(FrameKind::Heartbeat) => Message::Heartbeat(body::decode_heartbeat(rest)?),
        Some(FrameKind::HeartbeatReply) => {
            Message::HeartbeatReply(body::decode_heartbeat_reply(rest)?)
        }
        Some(FrameKind::ReadIndexReply) => Message::ReadIndexReply(body::decode_read_reply(rest)?),
        _ => return Err(Problem("this type of message is not sent in bundles")),
    })
}

/// Returns true for the frequent messages, which are sent in bundles.
#[inline]
pub(super) fn carries(message: &Message) -> bool {
    use Message::{Append, AppendReply, Heartbeat, HeartbeatReply, ReadIndexReply};
    matches!(
        message,
        Append(_) | AppendReply(_) | Heartbeat(_) | HeartbeatReply(_) | ReadIndexReply(_)
    )
}

/// Encodes an item of type [`NUMBERS`] or [`ACK`].
pub(super) fn encode_range(kind: u8, numbers: &Range<u64>) -> [u8; RANGE_BYTES] {
    let mut item = [kind; RANGE_BYTES];
    item[1..5].copy_from_slice(&((numbers.end - numbers.start) as u32).to_le_bytes());
    item[5..].copy_from_slice(&numbers.start.to_le_bytes());
    item
}

/// Returns the encoded size of an append of `runs` in a bundle.
#[inline]
pub(super) fn append_bytes(runs: &[EntryRun]) -> usize {
    APPEND_HEAD_BYTES + runs.iter().map(|run| LINE_BYTES + run.buffer().len()).sum::<usize>()
}

/// Writes a message except for the payload buffers of its entries, which the caller adds
/// afterwards.
#[inline]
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
    if let Message::Heartbeat(m) = message {
        [m.term.0, m.commit.0, m.round].into_iter().for_each(|number| fields.put_u64_le(number));
        return out.extend_from_slice(&head[..MESSAGE_HEAD_BYTES + 24]);
    }
    let Message::Append(append) = message else {
        out.extend_from_slice(&head[..MESSAGE_HEAD_BYTES]);
        return body::encode_fixed(message, out);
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
    for line in table.as_chunks::<LINE_BYTES>().0 {
        let mut line = line.as_slice();
        let (term, kind) = (Term(line.get_u64_le()), body::entry_kind(line.get_u8().into())?);
        let (count, bytes) = (line.get_u32_le(), line.get_u32_le() as usize);
        let buffer = frame.slice_ref(rest.split_off(..bytes).ok_or(Problem::SHORT)?);
        if last.0.checked_add(count.into()).is_none_or(|last| last == u64::MAX) {
            return Err(Problem("log indexes overflow"));
        }
        let run = match count {
            0 => return Err(Problem("a run without entries")),
            1 => body::checked_entry(term, last.next(), kind, buffer)?.into(),
            _ => from_packed(count, buffer, PAYLOAD_BYTES_MAX)
                .filter(|it| kind == EntryKind::Normal && payloads::cost(it) <= RUN_COST_BYTES_MAX)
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

    use coracle_base::Payloads;
    use coracle_raft::{AppendOutcome, AppendReply, Heartbeat, TimeoutNow, VotingStatus};

    use super::*;
    use crate::limits::{BUNDLE_BYTES_MAX, GATHER_BYTES_MIN};
    use crate::transport::wire::{Frame, FrameDecoder, OutBuf, WireError};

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

    fn encode(envelopes: &[Envelope]) -> Vec<u8> {
        let (mut out, mut pieces) = (OutBuf::speaking(VERSION_MIN), Vec::new());
        for (Envelope { message, runs }, shard) in envelopes.iter().zip(1..) {
            out.push_with_runs(ShardId(shard), message, runs).unwrap();
        }
        let counted = out.bytes();
        out.take(&mut pieces);
        assert_eq!(pieces.concat().len(), counted);
        pieces.concat()
    }

    fn hex(bytes: &[u8]) -> String {
        let line = |line: &[u8]| {
            line.iter().map(|byte| format!("{byte:02x}")).collect::<Vec<_>>().join(" ") + "\n"
        };
        bytes.chunks(16).map(line).collect()
    }

    fn items(stream: &[u8]) -> Result<Vec<Item>, WireError> {
        let (mut received, mut decoder, mut items) =
            (BytesMut::from(stream), FrameDecoder::new(), Vec::new());
        while let Some(Frame::Bundle(bundle)) = decoder.decode(&mut received)? {
            items.extend(bundle.0);
        }
        Ok(items)
    }

    fn encode_items(items: &[Item]) -> Vec<u8> {
        let (mut out, mut pieces) = (OutBuf::speaking(VERSION_MIN), Vec::new());
        for item in items {
            match item {
                Item::Message(shard, it, number) => {
                    out.push_numbered(*shard, &it.message, &it.runs, *number).unwrap()
                }
                Item::Ack(numbers) => out.push_ack(numbers.clone()),
            }
        }
        let counted = out.bytes();
        out.take(&mut pieces);
        assert_eq!(pieces.concat().len(), counted);
        pieces.concat()
    }

    fn numbered(bytes: usize, number: Option<u64>) -> Item {
        Item::Message(ShardId(1), append(Bytes::from(vec![1; bytes]).into()), number)
    }

    #[test]
    fn a_bundle_matches_the_golden_file() {
        let text = hex(&encode(&frequent()));
        assert_eq!(text, include_str!("../../../testdata/wire/v9-bundle.txt"));
    }

    #[test]
    fn numbers_and_acknowledgements_match_the_golden_file() {
        let appends = [numbered(2, Some(0x500)), numbered(2, Some(0x501))];
        let text = hex(&encode_items(
            &[&appends[..], &[Item::Ack(0x70..0x72), Item::Ack(0x72..0x73)]].concat(),
        ));
        assert_eq!(text, include_str!("../../../testdata/wire/v9-acks.txt"));
    }

    #[test]
    fn each_append_keeps_its_number_and_each_range_its_place() {
        let heartbeat = Item::Message(ShardId(2), frequent().remove(2), None);
        let mut sent =
            vec![numbered(1, None), numbered(1, Some(5)), heartbeat, numbered(1, Some(6))];
        sent.extend([Item::Ack(1..4), Item::Ack(5..6), numbered(1, Some(9)), numbered(1, None)]);
        sent.extend([Item::Ack(6..7), numbered(GATHER_BYTES_MIN, Some(10)), Item::Ack(7..8)]);
        sent.extend(
            (11..2000)
                .flat_map(|number| [numbered(100, Some(number)), Item::Ack(number..number + 1)]),
        );
        assert_eq!(items(&encode_items(&sent)).unwrap(), sent);
    }

    #[test]
    fn a_large_run_is_summed_once_and_its_damage_is_detected() {
        let mut run =
            EntryRun::new(TERM, LogIndex(11), Bytes::from(vec![1; SUMMED_RUN_BYTES_MIN]).into());
        run.sum();
        let sum = Some(crc32fast::hash(run.buffer()));
        let envelope = Envelope { runs: Runs::inline([run]), ..append(Bytes::new().into()) };
        let mut stream =
            encode_items(&[numbered(1, Some(1)), Item::Message(ShardId(1), envelope, Some(2))]);
        let Some(Item::Message(_, received, _)) = items(&stream).unwrap().pop() else {
            panic!("no append")
        };
        assert_eq!(received.runs[0].checksum(), sum);
        *stream.last_mut().unwrap() ^= 1;
        assert!(matches!(items(&stream), Err(WireError::BodyChecksum { .. })));
    }

    #[test]
    fn messages_arrive_in_order() {
        let mut envelopes = frequent();
        envelopes.push(Message::TimeoutNow(TimeoutNow { term: TERM }).into());
        envelopes.push(append(Bytes::from(vec![1; GATHER_BYTES_MIN]).into()));
        envelopes.extend(frequent().into_iter().cycle().take(BUNDLE_BYTES_MAX / 30));
        let unpack = |(mut envelope, shard): (Envelope, u32)| {
            envelope.message.attach(&envelope.runs);
            (ShardId(shard), envelope.message)
        };
        let expected: Vec<_> = envelopes.iter().cloned().zip(1..).map(unpack).collect();
        let mut received = BytesMut::from(&encode(&envelopes)[..]);
        let (mut decoder, mut messages, mut bundles) = (FrameDecoder::new(), Vec::new(), 0);
        while let Some(frame) = decoder.decode(&mut received).unwrap() {
            match frame {
                Frame::Raft { shard, message } => messages.push((shard, message)),
                Frame::Bundle(bundle) => {
                    messages.extend(bundle.into_messages());
                    bundles += 1;
                }
                other => panic!("{other:?}"),
            }
        }
        assert_eq!((bundles, &messages), (4, &expected));
    }
}
