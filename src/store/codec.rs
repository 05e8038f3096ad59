//! The format of the built-in commands, of their replies, and of the chunks of a transfer.
//!
//! Numbers are little-endian. A *field* is a `u32` length followed by that many bytes.
//!
//! | message | bytes |
//! |---|---|
//! | command | version, then operations: a tag, a key field and, for tags 1 and 3, a value field |
//! | group | version, 5, then a field with each command, or with each query |
//! | get | version, 16, a key field |
//! | scan | version, 17, a `u32` limit, a start field, and an end field unless there is no end |
//! | reply | 0 for no, 1 for yes, or 2 with a refusal's code and a `u64` size |
//! | reply to a group of commands | no or yes for each, or one refusal for all |
//! | reply to a group of queries | yes and a field with the reply to each of the first ones, or one refusal |
//! | reply to a get | no, or yes followed by the value |
//! | reply to a scan | whether more keys follow, then key and value fields |
//! | chunk | nothing, or the version followed by key and value fields |

use std::iter;

use bytes::{Buf, BufMut, Bytes, BytesMut};

use super::error::{Error, Refusal};
use super::keys::KeyRange;
use crate::client::Grouping;
use crate::timers::TimerReply;

/// Outside `0xD0..=0xEF`, which the layers use, so a command can be proposed without a session.
pub(super) const VERSION: u8 = 1;

const PUT: u8 = 1;
const DELETE: u8 = 2;
const IF_EQUAL: u8 = 3;
const IF_ABSENT: u8 = 4;
const GROUP: u8 = 5;
const GET: u8 = 16;
const SCAN: u8 = 17;

pub(super) const NO: u8 = 0;
pub(super) const YES: u8 = 1;
const REFUSED: u8 = 2;

/// How a client sends several queries as one.
pub(super) const QUERY_GROUPING: Grouping = Grouping { join, split, frees_space: false };

/// A part of a command. A value of `None` stands for an absent key.
#[derive(Clone, Copy, Debug)]
pub(super) struct Operation<'a> {
    pub is_condition: bool,
    pub key: &'a [u8],
    pub value: Option<&'a [u8]>,
}

impl<'a> Operation<'a> {
    pub fn encoded_bytes(self) -> usize {
        1 + field_bytes(self.key) + self.value.map_or(0, field_bytes)
    }

    pub fn encode(self, command: &mut BytesMut) {
        command.put_u8(match (self.is_condition, self.value) {
            (false, Some(_)) => PUT,
            (false, None) => DELETE,
            (true, Some(_)) => IF_EQUAL,
            (true, None) => IF_ABSENT,
        });
        put_field(command, self.key);
        if let Some(value) = self.value {
            put_field(command, value);
        }
    }

    fn decode(input: &mut &'a [u8]) -> Result<Self, Refusal> {
        let Ok(tag @ PUT..=IF_ABSENT) = input.try_get_u8() else { return Err(Refusal::Malformed) };
        let key = take_field(input)?;
        let value = matches!(tag, PUT | IF_EQUAL).then(|| take_field(input)).transpose()?;
        Refusal::check(key, value)?;
        Ok(Self { is_condition: matches!(tag, IF_EQUAL | IF_ABSENT), key, value })
    }
}

/// Returns the operations of `command`. Stop at the first error.
pub(super) fn operations(
    command: &[u8],
) -> Result<impl Iterator<Item = Result<Operation<'_>, Refusal>>, Refusal> {
    let mut input = command.strip_prefix(&[VERSION]).ok_or(Refusal::Malformed)?;
    Ok(iter::from_fn(move || (!input.is_empty()).then(|| Operation::decode(&mut input))))
}

/// Encodes several commands, or several queries, as a group.
pub(super) fn join(members: &[Bytes]) -> Bytes {
    let bytes: usize = members.iter().map(|member| field_bytes(member)).sum();
    let mut group = BytesMut::with_capacity(2 + bytes);
    group.put_slice(&[VERSION, GROUP]);
    members.iter().for_each(|member| put_field(&mut group, member));
    group.freeze()
}

/// Returns the members of a group, or `None` if `payload` is not one. Stop at the first error.
pub(super) fn members(payload: &[u8]) -> Option<impl Iterator<Item = Result<&[u8], Refusal>>> {
    payload.strip_prefix(&[VERSION, GROUP]).filter(|rest| !rest.is_empty()).map(fields)
}

/// Returns the commands of a group, or else `payload` itself. Stop at the first error.
pub(super) fn commands(payload: &[u8]) -> impl Iterator<Item = Result<&[u8], Refusal>> {
    let group = members(payload);
    group.is_none().then_some(Ok(payload)).into_iter().chain(group.into_iter().flatten())
}

/// Removes the status that the layer of timers adds. No reply of the store starts like one.
pub(super) fn without_timers(reply: &Bytes) -> Bytes {
    match TimerReply::decode(reply) {
        Ok(TimerReply::Applied(own)) => own,
        _ => reply.clone(),
    }
}

/// Returns the replies in the reply to a group of commands. A refusal has none.
pub(super) fn split_written(reply: &Bytes) -> Vec<Bytes> {
    let reply = without_timers(reply);
    let each = reply.iter().map_while(|byte| [&[NO], &[YES]].get(usize::from(*byte)).copied());
    each.map(|reply| Bytes::from_static(reply)).collect()
}

/// Returns the replies in the reply to a group of queries. A refusal has none.
pub(super) fn split(reply: &Bytes) -> Vec<Bytes> {
    let replies = fields(reply.strip_prefix(&[YES]).unwrap_or_default());
    replies.map_while(Result::ok).map(|one| reply.slice_ref(one)).collect()
}

#[derive(Debug)]
pub(super) enum Query<'a> {
    Get(&'a [u8]),
    Scan(KeyRange, u32),
}

impl<'a> Query<'a> {
    pub fn encode(&self) -> Bytes {
        let mut request = BytesMut::new();
        match self {
            Self::Get(key) => {
                request.reserve(2 + field_bytes(key));
                request.put_slice(&[VERSION, GET]);
                put_field(&mut request, key);
            }
            Self::Scan(range, limit) => {
                request.put_slice(&[VERSION, SCAN]);
                request.put_u32_le(*limit);
                put_field(&mut request, &range.start);
                if let Some(end) = &range.end {
                    put_field(&mut request, end);
                }
            }
        }
        request.freeze()
    }

    pub fn decode(request: &'a [u8]) -> Result<Self, Refusal> {
        let (header, mut input) = request.split_first_chunk().ok_or(Refusal::Malformed)?;
        let query = match *header {
            [VERSION, GET] => Self::Get(take_field(&mut input)?),
            [VERSION, SCAN] => {
                let limit = input.try_get_u32_le().map_err(|_| Refusal::Malformed)?;
                let mut range = KeyRange::all().at_or_after(take_field(&mut input)?);
                if !input.is_empty() {
                    range = range.before(take_field(&mut input)?);
                }
                Self::Scan(range, limit)
            }
            _ => return Err(Refusal::Malformed),
        };
        if input.is_empty() { Ok(query) } else { Err(Refusal::Malformed) }
    }
}

pub(super) fn encode_refusal(refusal: Refusal, reply: &mut BytesMut) {
    let (code, bytes) = match refusal {
        Refusal::Malformed => (0, 0),
        Refusal::KeyTooLong(bytes) => (1, bytes),
        Refusal::ValueTooLong(bytes) => (2, bytes),
        Refusal::BatchTooLarge(bytes) => (3, bytes),
        Refusal::TransactionTooLarge => (4, 0),
    };
    reply.put_slice(&[REFUSED, code]);
    reply.put_u64_le(bytes as u64);
}

/// Returns whether the reply says yes, and the rest of it.
pub(super) fn decode_reply(mut reply: Bytes) -> Result<(bool, Bytes), Error> {
    match reply.try_get_u8() {
        Ok(status @ (NO | YES)) => Ok((status == YES, reply)),
        Ok(REFUSED) => Err(Error::Refused(match (reply.try_get_u8(), reply.try_get_u64_le()) {
            (Ok(0), Ok(_)) => Refusal::Malformed,
            (Ok(1), Ok(bytes)) => Refusal::KeyTooLong(bytes as usize),
            (Ok(2), Ok(bytes)) => Refusal::ValueTooLong(bytes as usize),
            (Ok(3), Ok(bytes)) => Refusal::BatchTooLarge(bytes as usize),
            (Ok(4), Ok(_)) => Refusal::TransactionTooLarge,
            _ => return Err(Error::UnknownReply),
        })),
        _ => Err(Error::UnknownReply),
    }
}

/// A key and its value.
type Pair<'a> = (&'a [u8], &'a [u8]);

pub(super) fn encode_pair(output: &mut BytesMut, key: &[u8], value: &[u8]) {
    put_field(output, key);
    put_field(output, value);
}

pub(super) fn decode_pairs(mut input: &[u8]) -> Result<Vec<Pair<'_>>, Refusal> {
    let mut pairs: Vec<Pair<'_>> = Vec::new();
    while !input.is_empty() {
        let (key, value) = (take_field(&mut input)?, take_field(&mut input)?);
        Refusal::check(key, Some(value))?;
        if pairs.last().is_some_and(|(previous, _)| *previous >= key) {
            return Err(Refusal::Malformed);
        }
        pairs.push((key, value));
    }
    Ok(pairs)
}

pub(super) fn encode_chunk_pair(output: &mut BytesMut, is_first: bool, key: &[u8], value: &[u8]) {
    if is_first {
        output.put_u8(VERSION);
    }
    encode_pair(output, key, value);
}

pub(super) fn decode_chunk(chunk: &[u8]) -> Result<Vec<Pair<'_>>, Refusal> {
    match chunk {
        [] => Ok(Vec::new()),
        [VERSION, pairs @ ..] => decode_pairs(pairs),
        _ => Err(Refusal::Malformed),
    }
}

fn field_bytes(field: &[u8]) -> usize {
    size_of::<u32>() + field.len()
}

/// The callers have checked the length against the limits.
pub(super) fn put_field(output: &mut BytesMut, field: &[u8]) {
    output.put_u32_le(field.len() as u32);
    output.put_slice(field);
}

fn fields(mut input: &[u8]) -> impl Iterator<Item = Result<&[u8], Refusal>> {
    iter::from_fn(move || (!input.is_empty()).then(|| take_field(&mut input)))
}

fn take_field<'a>(input: &mut &'a [u8]) -> Result<&'a [u8], Refusal> {
    let length = input.try_get_u32_le().map_err(|_| Refusal::Malformed)?;
    input.split_off(..length as usize).ok_or(Refusal::Malformed)
}
