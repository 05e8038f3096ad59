//! The format of the built-in commands, of their replies, and of the chunks of a transfer.
//!
//! `docs/store-format.md` specifies it.

use std::iter;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use coracle_shard::machine::layers::timers::TimerReply;
use coracle_tables::row_map::Order;
use lsm_tree::Slice;

use super::error::{Error, Refusal};
use super::features::Shared;
use super::keys;
use super::keys::{KeyRange, Space};
use super::limits::KEY_BYTES_MAX;
use crate::client::Grouping;

/// Outside `0xD0..=0xEF`, which the layers use, so a command can be proposed without a session.
pub(super) const VERSION: u8 = 1;

const PUT: u8 = 1;
const DELETE: u8 = 2;
const IF_EQUAL: u8 = 3;
const IF_ABSENT: u8 = 4;
const GROUP: u8 = 5;
const PUT_EXPIRING: u8 = 7;
const IF_REVISION: u8 = 8;
const GET: u8 = 16;
const SCAN: u8 = 17;
const GET_ITEM: u8 = 19;
const BOUNDARIES: u8 = 20;
const PAGE: u8 = 21;
const PAGE_REV: u8 = 22;

/// Starts the commands that Coracle 0.2 lacks. A [`Control`] or an ordinary command follows. It is
/// long enough not to be confused with the commands of an application's logic.
pub(super) const EXTENDED: &[u8] = b"\x01\x06KV";

const DELETE_RANGE: u8 = 2;
const WATCH: u8 = 3;
const STOP_WATCHES: u8 = 4;
const PLACE: u8 = 5;

/// The command of the timer that expires keys. Clients cannot send it.
pub(super) const EXPIRE: &[u8] = b"\x01\x06KV\x06";

/// Starts a chunk whose keys begin with their [`Space`].
const CHUNK_WITH_SPACES: u8 = 2;

pub(super) const NO: u8 = 0;
pub(super) const YES: u8 = 1;
const REFUSED: u8 = 2;
/// Yes, followed by a `u64` revision.
pub(super) const YES_AT: u8 = 3;
/// A page has met only expired keys. The last of them follows.
pub(super) const SKIPPED: u8 = 4;

/// How a client sends several queries as one.
pub(super) const QUERY_GROUPING: Grouping = Grouping { join, split, frees_space: false };

/// A part of a command.
#[derive(Clone, Copy, Debug)]
pub(super) struct Operation<'a> {
    pub key: &'a [u8],
    pub action: Action<'a>,
}

/// A value of `None` stands for an absent key.
#[derive(Clone, Copy, Debug)]
pub(super) enum Action<'a> {
    Set(Option<&'a [u8]>),
    Expect(Option<&'a [u8]>),
    /// Sets a value for this many milliseconds.
    SetFor(&'a [u8], u64),
    ExpectRevision(u64),
}

impl<'a> Operation<'a> {
    /// Returns the tag, and the value and the number that follow the key.
    fn parts(self) -> (u8, Option<&'a [u8]>, Option<u64>) {
        match self.action {
            Action::Set(value) => (value.map_or(DELETE, |_| PUT), value, None),
            Action::Expect(value) => (value.map_or(IF_ABSENT, |_| IF_EQUAL), value, None),
            Action::SetFor(value, ttl_ms) => (PUT_EXPIRING, Some(value), Some(ttl_ms)),
            Action::ExpectRevision(revision) => (IF_REVISION, None, Some(revision)),
        }
    }

    pub fn check(self) -> Result<Self, Refusal> {
        Refusal::check(self.key, self.parts().1).map(|()| self)
    }

    pub fn encoded_bytes(self) -> usize {
        let (_, value, number) = self.parts();
        1 + field_bytes(self.key) + value.map_or(0, field_bytes) + number.map_or(0, |_| 8)
    }

    pub fn encode(self, command: &mut BytesMut) {
        let (tag, value, number) = self.parts();
        command.put_u8(tag);
        put_field(command, self.key);
        if let Some(value) = value {
            put_field(command, value);
        }
        if let Some(number) = number {
            command.put_u64_le(number);
        }
    }

    fn decode(input: &mut &'a [u8], is_extended: bool) -> Result<Self, Refusal> {
        let tag = *input.split_off_first().ok_or(Refusal::Malformed)?;
        let key = take_field(input)?;
        let action = match tag {
            PUT => Action::Set(Some(take_field(input)?)),
            DELETE => Action::Set(None),
            IF_EQUAL => Action::Expect(Some(take_field(input)?)),
            IF_ABSENT => Action::Expect(None),
            PUT_EXPIRING if is_extended => Action::SetFor(take_field(input)?, take_number(input)?),
            IF_REVISION if is_extended => Action::ExpectRevision(take_number(input)?),
            _ => return Err(Refusal::Malformed),
        };
        Self { key, action }.check()
    }
}

/// Returns the operations of `command`. Stop at the first error.
pub(super) fn operations(
    command: &[u8],
) -> Result<impl Iterator<Item = Result<Operation<'_>, Refusal>>, Refusal> {
    let extended = command.strip_prefix(EXTENDED);
    let mut input =
        extended.unwrap_or(command).strip_prefix(&[VERSION]).ok_or(Refusal::Malformed)?;
    Ok(iter::from_fn(move || {
        (!input.is_empty()).then(|| Operation::decode(&mut input, extended.is_some()))
    }))
}

/// Hashes a valid command for its request id. The order of its keys, which may be that of a hash map, does
/// not count.
pub(super) fn fingerprint(command: &[u8]) -> u64 {
    let mut all = Vec::from_iter(operations(command).into_iter().flatten().map_while(Result::ok));
    all.sort_by_key(|it| it.key);
    let mut sorted = BytesMut::with_capacity(command.len());
    all.into_iter().for_each(|it| it.encode(&mut sorted));
    xxhash_rust::xxh3::xxh3_64(&sorted)
}

/// Returns true if `payload` has an [extended](EXTENDED) command.
pub(super) fn has_extended(payload: &[u8]) -> bool {
    commands(payload).map_while(Result::ok).any(|command| command.starts_with(EXTENDED))
}

/// Returns true if `payload` puts a key that expires.
pub(super) fn has_deadline(payload: &[u8]) -> bool {
    let batches = commands(payload).map_while(|it| it.and_then(operations).ok());
    batches
        .flat_map(|it| it.map_while(Result::ok))
        .any(|it| matches!(it.action, Action::SetFor(..)))
}

/// A command that is never part of a group.
#[derive(Debug)]
pub(super) enum Control<'a> {
    DeleteRange(KeyRange),
    /// With an empty range, it only checks that the shard can be watched.
    Watch(KeyRange),
    StopWatches,
    /// Gives the shard its range. The first shard also gets a field for each of the store's boundaries.
    Place(KeyRange, &'a [u8]),
}

impl<'a> Control<'a> {
    pub fn encode(&self) -> Bytes {
        let mut command = BytesMut::from(EXTENDED);
        let (tag, range) = match self {
            Self::DeleteRange(range) => (DELETE_RANGE, Some(range)),
            Self::Watch(range) => (WATCH, Some(range)),
            Self::StopWatches => (STOP_WATCHES, None),
            Self::Place(range, _) => (PLACE, Some(range)),
        };
        command.put_u8(tag);
        if let Self::Place(_, boundaries) = self {
            put_field(&mut command, boundaries);
        }
        if let Some(range) = range {
            put_range(&mut command, range);
        }
        command.freeze()
    }

    pub fn decode(command: &'a [u8]) -> Option<Self> {
        let (tag, mut rest) = command.strip_prefix(EXTENDED)?.split_first()?;
        match *tag {
            DELETE_RANGE => decode_range(rest).ok().map(Self::DeleteRange),
            WATCH => decode_range(rest).ok().map(Self::Watch),
            STOP_WATCHES => rest.is_empty().then_some(Self::StopWatches),
            PLACE => {
                let boundaries = take_field(&mut rest).ok()?;
                Some(Self::Place(decode_range(rest).ok()?, boundaries))
            }
            _ => None,
        }
    }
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
    let (mut rest, mut replies) = (&reply[..], Vec::with_capacity(reply.len()));
    replies.extend(iter::from_fn(|| match *rest.first()? {
        NO => rest.split_off_first().map(|_| Bytes::from_static(&[NO])),
        YES => rest.split_off_first().map(|_| Bytes::from_static(&[YES])),
        YES_AT => rest.split_off(..1 + size_of::<u64>()).map(|one| reply.slice_ref(one)),
        _ => None,
    }));
    replies
}

/// Returns the replies in the reply to a group of queries. A refusal has none.
pub(super) fn split(reply: &Bytes) -> Vec<Bytes> {
    let replies = fields(reply.strip_prefix(&[YES]).unwrap_or_default());
    replies.map_while(Result::ok).map(|one| reply.slice_ref(one)).collect()
}

#[derive(Debug)]
pub(super) enum Query<'a> {
    Get(&'a [u8]),
    GetItem(&'a [u8]),
    Scan(KeyRange, u32),
    /// A scan whose reply may be [`SKIPPED`].
    Page(KeyRange, u32, Order),
    Boundaries,
}

impl<'a> Query<'a> {
    pub fn encode(&self) -> Bytes {
        let with_key = |tag, key| {
            let mut request = Vec::with_capacity(2 + field_bytes(key));
            request.put_slice(&[VERSION, tag]);
            put_field(&mut request, key);
            request.into()
        };
        let with_range = |tag, range, limit| {
            let mut request = Vec::with_capacity(2 + size_of::<u32>() + range_bytes(range));
            request.put_slice(&[VERSION, tag]);
            request.put_u32_le(limit);
            put_range(&mut request, range);
            request.into()
        };
        match self {
            Self::Get(key) => with_key(GET, key),
            Self::GetItem(key) => with_key(GET_ITEM, key),
            Self::Scan(range, limit) => with_range(SCAN, range, *limit),
            Self::Page(range, limit, Order::Ascending) => with_range(PAGE, range, *limit),
            Self::Page(range, limit, Order::Descending) => with_range(PAGE_REV, range, *limit),
            Self::Boundaries => Bytes::from_static(&[VERSION, BOUNDARIES]),
        }
    }

    pub fn decode(request: &'a [u8]) -> Result<Self, Refusal> {
        let (header, mut input) = request.split_first_chunk().ok_or(Refusal::Malformed)?;
        let query = match *header {
            [VERSION, GET] => Self::Get(take_field(&mut input)?),
            [VERSION, GET_ITEM] => Self::GetItem(take_field(&mut input)?),
            [VERSION, tag @ (SCAN | PAGE | PAGE_REV)] => {
                let limit = input.try_get_u32_le().map_err(|_| Refusal::Malformed)?;
                let range = decode_range(input)?;
                return Ok(match tag {
                    SCAN => Self::Scan(range, limit),
                    PAGE => Self::Page(range, limit, Order::Ascending),
                    _ => Self::Page(range, limit, Order::Descending),
                });
            }
            [VERSION, BOUNDARIES] => Self::Boundaries,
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
        Refusal::Misplaced => (5, 0),
        Refusal::AlreadyPlaced => (6, 0),
        Refusal::NoFeed => (7, 0),
        Refusal::TooManyTimers => (8, 0),
        Refusal::InvalidPosition => (9, 0),
        Refusal::ConditionFailed => (10, 0),
    };
    reply.put_slice(&[REFUSED, code]);
    reply.put_u64_le(bytes as u64);
}

/// Returns whether the reply says yes, and the rest of it.
pub(super) fn decode_reply(mut reply: Bytes) -> Result<(bool, Bytes), Error> {
    match reply.try_get_u8() {
        Ok(status @ (NO | YES | YES_AT)) => Ok((status != NO, reply)),
        Ok(REFUSED) => Err(Error::Refused(match (reply.try_get_u8(), reply.try_get_u64_le()) {
            (Ok(0), Ok(_)) => Refusal::Malformed,
            (Ok(1), Ok(bytes)) => Refusal::KeyTooLong(bytes as usize),
            (Ok(2), Ok(bytes)) => Refusal::ValueTooLong(bytes as usize),
            (Ok(3), Ok(bytes)) => Refusal::BatchTooLarge(bytes as usize),
            (Ok(4), Ok(_)) => Refusal::TransactionTooLarge,
            (Ok(5), Ok(_)) => Refusal::Misplaced,
            (Ok(6), Ok(_)) => Refusal::AlreadyPlaced,
            (Ok(7), Ok(_)) => Refusal::NoFeed,
            (Ok(8), Ok(_)) => Refusal::TooManyTimers,
            (Ok(9), Ok(_)) => Refusal::InvalidPosition,
            (Ok(10), Ok(_)) => Refusal::ConditionFailed,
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

/// Decodes ascending pairs. A key may start with its space and a deadline.
pub(super) fn decode_pairs(mut input: &[u8]) -> Result<Vec<Pair<'_>>, Refusal> {
    let mut pairs: Vec<Pair<'_>> = Vec::new();
    while !input.is_empty() {
        let (key, value) = (take_field(&mut input)?, take_field(&mut input)?);
        if key.len() > KEY_BYTES_MAX + 1 + size_of::<u64>() {
            return Err(Refusal::KeyTooLong(key.len()));
        }
        if pairs.last().is_some_and(|(previous, _)| *previous >= key) {
            return Err(Refusal::Malformed);
        }
        pairs.push((key, value));
    }
    Ok(pairs)
}

/// Encodes a key in a shard, and its stored value. A shard that has only data keeps
/// the format that Coracle 0.2 reads.
pub(super) fn encode_chunk_pair(
    output: &mut BytesMut,
    is_first: bool,
    has_spaces: bool,
    (key, value): Pair<'_>,
) {
    if is_first {
        output.put_u8(if has_spaces { CHUNK_WITH_SPACES } else { VERSION });
    }
    encode_pair(output, if has_spaces { key } else { Space::strip(key) }, value);
}

/// Returns the writes that add `chunk` to a shard.
pub(super) fn decode_chunk<W: FromIterator<(Slice, Option<Slice>)>>(
    chunk: &[u8],
) -> Result<W, Refusal> {
    let (space, pairs): (&[u8], _) = match chunk {
        [] => (&[], chunk),
        [VERSION, pairs @ ..] => (&[Space::Data as u8], pairs),
        [CHUNK_WITH_SPACES, pairs @ ..] => (&[], pairs),
        _ => return Err(Refusal::Malformed),
    };
    // One allocation holds all values.
    let (contents, copy) = (keys::contents(), Shared::from(Slice::new(pairs)));
    let write = |(key, value): Pair<'_>| {
        let (key, start) = (keys::join(space, key), value.as_ptr().addr() - pairs.as_ptr().addr());
        let value = copy.slice(start..start + value.len()).into();
        contents.contains(&key).then_some((key, Some(value))).ok_or(Refusal::Malformed)
    };
    decode_pairs(pairs)?.into_iter().map(write).collect()
}

fn range_bytes(range: &KeyRange) -> usize {
    field_bytes(&range.start) + range.end.as_deref().map_or(0, field_bytes)
}

/// Nothing may follow the range.
fn put_range(output: &mut impl BufMut, range: &KeyRange) {
    put_field(output, &range.start);
    if let Some(end) = &range.end {
        put_field(output, end);
    }
}

pub(super) fn put_range_field(output: &mut impl BufMut, range: &KeyRange) {
    output.put_u32_le(range_bytes(range) as u32);
    put_range(output, range);
}

pub(super) fn decode_range(mut input: &[u8]) -> Result<KeyRange, Refusal> {
    let mut range = KeyRange::all().at_or_after(take_field(&mut input)?);
    if !input.is_empty() {
        range = range.before(take_field(&mut input)?);
    }
    if input.is_empty() { Ok(range) } else { Err(Refusal::Malformed) }
}

pub(super) fn take_number(input: &mut &[u8]) -> Result<u64, Refusal> {
    input.try_get_u64_le().map_err(|_| Refusal::Malformed)
}

fn field_bytes(field: &[u8]) -> usize {
    size_of::<u32>() + field.len()
}

/// The callers have checked the length against the limits.
pub(super) fn put_field(output: &mut impl BufMut, field: &[u8]) {
    output.put_u32_le(field.len() as u32);
    output.put_slice(field);
}

pub(super) fn fields(mut input: &[u8]) -> impl Iterator<Item = Result<&[u8], Refusal>> {
    iter::from_fn(move || (!input.is_empty()).then(|| take_field(&mut input)))
}

pub(super) fn take_field<'a>(input: &mut &'a [u8]) -> Result<&'a [u8], Refusal> {
    let length = input.try_get_u32_le().map_err(|_| Refusal::Malformed)?;
    input.split_off(..length as usize).ok_or(Refusal::Malformed)
}
