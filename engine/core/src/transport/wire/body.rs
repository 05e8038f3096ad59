//! Encoding and decoding of Raft frame bodies.
//!
//! An append's body consists of a fixed part, a table with one row per entry, and then the
//! concatenated payloads. Because the table comes first, all lengths are checked before any payload
//! is touched, and payloads can be slices of the receive buffer.

use std::num::NonZeroU64;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use coracle_base::limits::PAYLOAD_BYTES_MAX;
use coracle_base::{LogIndex, Term};
use coracle_raft::{
    Append, AppendOutcome, AppendReply, BootstrapProbe, BootstrapProbeMessage, BootstrapProbeReply,
    BootstrapProbeReplyMessage, CommitMark, Entry, EntryKind, Heartbeat, HeartbeatReply, Message,
    PreVote, PreVoteReply, Quiesce, Quiesced, ReadIndex, ReadIndexReply, Readmission,
    SnapshotOffer, TimeoutNow, Vote, VoteReply, VotingStatus,
};
use coracle_shard::machine::versions::Marker;

use crate::limits::TERM_MAX;
use crate::transport::wire::header::FrameKind;

/// Length of the fixed part of an append's body.
const APPEND_FIXED_BYTES: usize = 40;
/// Length of one table row in an append's body.
const ENTRY_LINE_BYTES: usize = 16;

const ACCEPTED: u8 = 0;
const REJECTED: u8 = 1;

const MEMBER: u8 = 0;
const RETURNING: u8 = 1;

/// A description of why a body is invalid.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Problem(pub(crate) &'static str);

impl Problem {
    pub(crate) const SHORT: Self = Self("the body ends too early");
    pub(crate) const TERM: Self = Self("the term is out of range");
}

pub(crate) fn kind_of(message: &Message) -> FrameKind {
    match message {
        Message::PreVote(_) => FrameKind::PreVote,
        Message::PreVoteReply(_) => FrameKind::PreVoteReply,
        Message::Vote(_) => FrameKind::Vote,
        Message::VoteReply(_) => FrameKind::VoteReply,
        Message::Append(_) => FrameKind::Append,
        Message::AppendReply(_) => FrameKind::AppendReply,
        Message::Heartbeat(_) => FrameKind::Heartbeat,
        Message::HeartbeatReply(_) => FrameKind::HeartbeatReply,
        Message::SnapshotOffer(_) => FrameKind::SnapshotOffer,
        Message::TimeoutNow(_) => FrameKind::TimeoutNow,
        BootstrapProbeMessage(_) => FrameKind::BootstrapProbe,
        BootstrapProbeReplyMessage(_) => FrameKind::BootstrapProbeReply,
        Message::Quiesce(_) => FrameKind::Quiesce,
        Message::Quiesced(_) => FrameKind::Quiesced,
        Message::ReadIndex(_) => FrameKind::ReadIndex,
        Message::ReadIndexReply(_) => FrameKind::ReadIndexReply,
    }
}

/// Writes a message except for the payloads of an append, which follow it.
pub(crate) fn encode_fixed(message: &Message, out: &mut BytesMut) {
    match message {
        Message::PreVote(m) => {
            encode_question(m.term, m.last_index, m.last_term, out);
            encode_mark(m.committed, out);
        }
        Message::Vote(m) => {
            encode_question(m.term, m.last_index, m.last_term, out);
            out.put_u8(u8::from(m.transfer));
            encode_mark(m.committed, out);
            encode_candidacy(m.candidacy, out);
            out.put_u8(u8::from(m.early));
        }
        Message::PreVoteReply(m) => {
            encode_answer(m.term, m.granted, out);
            encode_mark(m.committed, out);
        }
        Message::VoteReply(m) => {
            encode_answer(m.term, m.granted, out);
            encode_mark(m.committed, out);
            encode_candidacy(m.candidacy, out);
        }
        Message::Append(m) => encode_append(m, out),
        Message::AppendReply(m) => encode_append_reply(m, out),
        Message::Heartbeat(m) => {
            out.put_u64_le(m.term.0);
            out.put_u64_le(m.commit.0);
            out.put_u64_le(m.round);
        }
        Message::HeartbeatReply(m) => {
            out.put_u64_le(m.term.0);
            out.put_u64_le(m.round);
            encode_voting_status(m.voting_status(), out);
            out.put_u32_le(m.quiet_ms);
            out.put_i8(m.priority);
        }
        Message::SnapshotOffer(m) => {
            out.put_u64_le(m.term.0);
            out.put_u64_le(m.index.0);
            out.put_u64_le(m.snapshot_term.0);
        }
        Message::TimeoutNow(m) => out.put_u64_le(m.term.0),
        BootstrapProbeMessage(m) => out.put_u64_le(m.incarnation),
        BootstrapProbeReplyMessage(m) => {
            encode_answer(m.term, m.empty, out);
            out.put_u64_le(m.incarnation);
        }
        Message::Quiesce(m) => {
            out.put_u64_le(m.term.0);
            out.put_u64_le(m.last.0);
        }
        Message::Quiesced(m) => {
            encode_answer(m.term, m.asleep, out);
            out.put_u64_le(m.last.0);
        }
        Message::ReadIndex(m) => {
            out.put_u64_le(m.term.0);
            out.put_u64_le(m.id);
            encode_voting_status(m.voting_status(), out);
        }
        Message::ReadIndexReply(m) => {
            out.put_u64_le(m.term.0);
            out.put_u64_le(m.id);
            encode_mark(m.committed, out);
        }
    }
}

/// Returns the length of an append's body.
pub(crate) fn append_bytes(m: &Append) -> usize {
    let payloads: usize = m.entries.iter().map(|entry| entry.payload.len()).sum();
    APPEND_FIXED_BYTES + m.entries.len() * ENTRY_LINE_BYTES + payloads
}

fn encode_question(term: Term, last_index: LogIndex, last_term: Term, out: &mut BytesMut) {
    out.put_u64_le(term.0);
    out.put_u64_le(last_index.0);
    out.put_u64_le(last_term.0);
}

fn encode_mark(mark: CommitMark, out: &mut BytesMut) {
    out.put_u64_le(mark.index.0);
    out.put_u64_le(mark.term.0);
}

fn encode_candidacy(candidacy: Option<NonZeroU64>, out: &mut BytesMut) {
    out.put_u64_le(candidacy.map_or(0, NonZeroU64::get));
}

fn decode_candidacy(body: &mut Bytes) -> Result<Option<NonZeroU64>, Problem> {
    get_u64(body).map(NonZeroU64::new)
}

fn encode_answer(term: Term, granted: bool, out: &mut BytesMut) {
    out.put_u64_le(term.0);
    out.put_u8(u8::from(granted));
}

fn encode_append(m: &Append, out: &mut BytesMut) {
    out.put_u64_le(m.term.0);
    out.put_u64_le(m.prev_index.0);
    out.put_u64_le(m.prev_term.0);
    out.put_u64_le(m.commit.0);
    out.put_u32_le(m.entries.len() as u32); // fits, because the frame length is checked against a much lower limit
    out.put_u32_le(0);
    for entry in &m.entries {
        out.put_u64_le(entry.term.0);
        out.put_u32_le(entry.payload.len() as u32);
        out.put_u32_le(entry_kind_number(entry.kind).into());
    }
}

pub(super) fn entry_kind_number(kind: EntryKind) -> u8 {
    match kind {
        EntryKind::Normal => 0,
        EntryKind::Noop => 1,
        EntryKind::Readmission => 2,
        EntryKind::Reconfiguration => 3,
    }
}

pub(super) fn entry_kind(number: u32) -> Result<EntryKind, Problem> {
    match number {
        0 => Ok(EntryKind::Normal),
        1 => Ok(EntryKind::Noop),
        2 => Ok(EntryKind::Readmission),
        3 => Ok(EntryKind::Reconfiguration),
        _ => Err(Problem("unknown kind of entry")),
    }
}

fn encode_append_reply(m: &AppendReply, out: &mut BytesMut) {
    out.put_u64_le(m.term.0);
    match m.outcome {
        AppendOutcome::Accepted { matched } => {
            out.put_u8(ACCEPTED);
            out.put_u64_le(matched.0);
        }
        AppendOutcome::Rejected { prev_index, hint_index, hint_term } => {
            out.put_u8(REJECTED);
            out.put_u64_le(prev_index.0);
            out.put_u64_le(hint_index.0);
            out.put_u64_le(hint_term.0);
        }
    }
    encode_voting_status(m.voting_status(), out);
}

fn encode_voting_status(status: VotingStatus, out: &mut BytesMut) {
    let (kind, incarnation) = match status {
        VotingStatus::Member => (MEMBER, 0),
        VotingStatus::Returning(incarnation) => (RETURNING, incarnation),
    };
    out.put_u8(kind);
    out.put_u64_le(incarnation);
}

/// Decodes the body of a Raft frame. Returns `None` if `kind` is not a Raft message.
pub(crate) fn decode(kind: FrameKind, mut body: Bytes) -> Result<Option<Message>, Problem> {
    let b = &mut body;
    let message = match kind {
        FrameKind::Hello
        | FrameKind::HelloReply
        | FrameKind::Introduction
        | FrameKind::SnapshotHello
        | FrameKind::SnapshotHelloReply
        | FrameKind::Members
        | FrameKind::LeaderQuery
        | FrameKind::LeaderReport
        | FrameKind::LeaderAnnouncement
        | FrameKind::MachineNotes
        | FrameKind::ClockQuery
        | FrameKind::ClockReply
        | FrameKind::Bundle
        | FrameKind::NodeHeartbeat => return Ok(None),
        FrameKind::PreVote => {
            let (term, last_index, last_term) = decode_question(b)?;
            Message::PreVote(PreVote { term, last_index, last_term, committed: decode_mark(b)? })
        }
        FrameKind::Vote => {
            let (term, last_index, last_term) = decode_question(b)?;
            let transfer = decode_bool(b)?;
            let committed = decode_mark(b)?;
            let candidacy = decode_candidacy(b)?;
            let early = decode_bool(b)?;
            let vote = Vote { term, last_index, last_term, transfer, committed, candidacy, early };
            Message::Vote(vote)
        }
        FrameKind::PreVoteReply => {
            let (term, granted) = decode_answer(b)?;
            Message::PreVoteReply(PreVoteReply { term, granted, committed: decode_mark(b)? })
        }
        FrameKind::VoteReply => {
            let (term, granted) = decode_answer(b)?;
            let (committed, candidacy) = (decode_mark(b)?, decode_candidacy(b)?);
            Message::VoteReply(VoteReply { term, granted, committed, candidacy })
        }
        FrameKind::Append => Message::Append(decode_append(b)?),
        FrameKind::AppendReply => Message::AppendReply(decode_append_reply(b)?),
        FrameKind::Heartbeat => Message::Heartbeat(decode_heartbeat(b)?),
        FrameKind::HeartbeatReply => Message::HeartbeatReply(decode_heartbeat_reply(b)?),
        FrameKind::SnapshotOffer => {
            let (term, index, snapshot_term) = decode_question(b)?;
            Message::SnapshotOffer(SnapshotOffer { term, index, snapshot_term })
        }
        FrameKind::TimeoutNow => Message::TimeoutNow(TimeoutNow { term: begun_term(b)? }),
        FrameKind::BootstrapProbe => {
            BootstrapProbeMessage(BootstrapProbe { incarnation: get_u64(b)? })
        }
        FrameKind::BootstrapProbeReply => {
            let (term, empty) = decode_answer(b)?;
            BootstrapProbeReplyMessage(BootstrapProbeReply {
                term,
                empty,
                incarnation: get_u64(b)?,
            })
        }
        FrameKind::Quiesce => {
            Message::Quiesce(Quiesce { term: begun_term(b)?, last: LogIndex(get_u64(b)?) })
        }
        FrameKind::Quiesced => {
            let (term, asleep) = decode_answer(b)?;
            Message::Quiesced(Quiesced { term, last: LogIndex(get_u64(b)?), asleep })
        }
        FrameKind::ReadIndex => {
            let (term, id) = (begun_term(b)?, get_u64(b)?);
            Message::ReadIndex(ReadIndex::new(term, id, decode_voting_status(b)?))
        }
        FrameKind::ReadIndexReply => Message::ReadIndexReply(decode_read_reply(b)?),
    };
    finish(&body)?;
    if message.term().0 > TERM_MAX {
        return Err(Problem::TERM);
    }
    Ok(Some(message))
}

pub(super) fn decode_heartbeat(body: &mut impl Buf) -> Result<Heartbeat, Problem> {
    let (term, commit) = (begun_term(body)?, LogIndex(get_u64(body)?));
    Ok(Heartbeat { term, commit, round: get_u64(body)? })
}

pub(super) fn decode_heartbeat_reply(body: &mut impl Buf) -> Result<HeartbeatReply, Problem> {
    let (term, round) = (Term(get_u64(body)?), get_u64(body)?);
    let (status, quiet_ms) = (decode_voting_status(body)?, get_u32(body)?);
    let priority = body.try_get_i8().map_err(|_| Problem::SHORT)?;
    Ok(HeartbeatReply { quiet_ms, priority, ..HeartbeatReply::new(term, round, status) })
}

fn decode_question(body: &mut Bytes) -> Result<(Term, LogIndex, Term), Problem> {
    Ok((begun_term(body)?, LogIndex(get_u64(body)?), Term(get_u64(body)?)))
}

fn decode_mark(body: &mut impl Buf) -> Result<CommitMark, Problem> {
    Ok(CommitMark { index: LogIndex(get_u64(body)?), term: Term(get_u64(body)?) })
}

fn decode_answer(body: &mut Bytes) -> Result<(Term, bool), Problem> {
    Ok((Term(get_u64(body)?), decode_bool(body)?))
}

pub(crate) fn decode_bool(body: &mut Bytes) -> Result<bool, Problem> {
    match body.try_get_u8() {
        Ok(0) => Ok(false),
        Ok(1) => Ok(true),
        Ok(_) => Err(Problem("a boolean is neither 0 nor 1")),
        Err(_) => Err(Problem::SHORT),
    }
}

fn decode_append(body: &mut Bytes) -> Result<Append, Problem> {
    let term = begun_term(body)?;
    let prev_index = LogIndex(get_u64(body)?);
    let prev_term = Term(get_u64(body)?);
    let commit = LogIndex(get_u64(body)?);
    let count = get_u32(body)?;
    if get_u32(body)? != 0 {
        return Err(Problem("reserved bytes are not zero"));
    }
    let table_bytes = count as usize * ENTRY_LINE_BYTES;
    if body.len() < table_bytes {
        return Err(Problem("the entry table is longer than the frame"));
    }
    if prev_index.0.checked_add(u64::from(count)).is_none() {
        return Err(Problem("log indexes overflow"));
    }
    let mut table = body.split_to(table_bytes);
    let mut entries = Vec::with_capacity(count as usize);
    let mut index = prev_index;
    while table.has_remaining() {
        index = index.next();
        entries.push(decode_entry(index, &mut table, body)?);
    }
    Ok(Append { term, prev_index, prev_term, commit, entries })
}

/// Decodes one table row and takes its payload from the front of `payloads`.
fn decode_entry(
    index: LogIndex,
    table: &mut Bytes,
    payloads: &mut Bytes,
) -> Result<Entry, Problem> {
    let term = Term(get_u64(table)?);
    let length = get_u32(table)? as usize;
    let kind = entry_kind(get_u32(table)?)?;
    if length > payloads.len() {
        return Err(PAYLOAD_TOO_LONG);
    }
    checked_entry(term, index, kind, payloads.split_to(length))
}

const PAYLOAD_TOO_LONG: Problem = Problem("a payload is longer than allowed, or than the frame");

/// Returns an entry if its payload is valid for its kind.
#[inline]
pub(super) fn checked_entry(
    term: Term,
    index: LogIndex,
    kind: EntryKind,
    payload: Bytes,
) -> Result<Entry, Problem> {
    let length = payload.len();
    if length > PAYLOAD_BYTES_MAX {
        return Err(PAYLOAD_TOO_LONG);
    }
    if kind == EntryKind::Noop && length > 0 && Marker::decode(&payload).is_none() {
        return Err(Problem("a no-op with a payload that is not a marker"));
    }
    if kind == EntryKind::Readmission && length != Readmission::BYTES {
        return Err(Problem("a readmission has the wrong length"));
    }
    let entry = Entry { term, index, kind, payload };
    if kind == EntryKind::Reconfiguration && entry.configuration().is_none() {
        return Err(Problem("invalid configuration"));
    }
    Ok(entry)
}

pub(super) fn decode_append_reply(body: &mut impl Buf) -> Result<AppendReply, Problem> {
    let term = Term(get_u64(body)?);
    let outcome = match body.try_get_u8() {
        Ok(ACCEPTED) => AppendOutcome::Accepted { matched: LogIndex(get_u64(body)?) },
        Ok(REJECTED) => AppendOutcome::Rejected {
            prev_index: LogIndex(get_u64(body)?),
            hint_index: LogIndex(get_u64(body)?),
            hint_term: Term(get_u64(body)?),
        },
        Ok(_) => return Err(Problem("neither accepted nor rejected")),
        Err(_) => return Err(Problem::SHORT),
    };
    Ok(AppendReply::new(term, outcome, decode_voting_status(body)?))
}

pub(super) fn decode_read_reply(body: &mut impl Buf) -> Result<ReadIndexReply, Problem> {
    let (term, id) = (begun_term(body)?, get_u64(body)?);
    Ok(ReadIndexReply { term, id, committed: decode_mark(body)? })
}

fn decode_voting_status(body: &mut impl Buf) -> Result<VotingStatus, Problem> {
    match (get_u8(body)?, get_u64(body)?) {
        (MEMBER, 0) => Ok(VotingStatus::Member),
        (RETURNING, incarnation) => Ok(VotingStatus::Returning(incarnation)),
        _ => Err(Problem("invalid voting status")),
    }
}

/// Decodes the term of a leader or candidate, which cannot be 0.
pub(super) fn begun_term(body: &mut impl Buf) -> Result<Term, Problem> {
    match get_u64(body)? {
        0 => Err(Problem("term 0 has no leader and no candidate")),
        term => Ok(Term(term)),
    }
}

pub(crate) fn get_u64(body: &mut impl Buf) -> Result<u64, Problem> {
    body.try_get_u64_le().map_err(|_| Problem::SHORT)
}

pub(crate) fn get_u32(body: &mut impl Buf) -> Result<u32, Problem> {
    body.try_get_u32_le().map_err(|_| Problem::SHORT)
}

pub(super) fn get_u8(body: &mut impl Buf) -> Result<u8, Problem> {
    body.try_get_u8().map_err(|_| Problem::SHORT)
}

pub(crate) fn get_u16(body: &mut Bytes) -> Result<u16, Problem> {
    body.try_get_u16_le().map_err(|_| Problem::SHORT)
}

pub(crate) fn finish(body: &Bytes) -> Result<(), Problem> {
    if body.is_empty() { Ok(()) } else { Err(Problem("unexpected trailing bytes")) }
}
