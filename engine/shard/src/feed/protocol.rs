//! The requests that clients send to a feed, and its replies. `docs/feed-format.md` specifies the encoding.
//!
//! A [`Change`] is a proposal, and a [`Question`] is a query. Both start with a reserved prefix, and
//! reach neither the layers nor the state machine. A command inside a session is never taken for
//! one, whatever its bytes. A [`Read`] is a request of its own, because it may wait.

#![allow(clippy::disallowed_types, reason = "a reader passes a time, and no clock is read")]

use std::collections::BTreeMap;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use bytes::{Buf, BufMut, Bytes};
use coracle_base::LogIndex;

use super::filter::KeyFilter;
use super::format::{Entries, HEADER_BYTES};
use super::limits::{READ_BYTES_MAX, READ_WAIT_MAX};
use super::lineage::{FeedPosition, Lineage};
use super::retention::Retention;
use super::stamps::Stamp;
pub use crate::machine::reserved::is_reserved;
use crate::machine::reserved::{PREFIX, reserved};

/// The start of an [inspection](crate::apply::inspection): the reserved prefix, and a kind of question.
pub(crate) const INSPECTION: &[u8] = &reserved(8);

/// Where a reader starts. In a feed of events, read "event" for "command", and the number of an event
/// for its index. A number converts into [`Start::Index`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Start {
    /// At the oldest command that is kept.
    First,
    /// At the newest command.
    Last,
    /// After the newest command, so that only new ones are read.
    End,
    /// At the first command with this or a higher index.
    Index(LogIndex),
    /// At the first command that was proposed at or after this time, by the leader's clock. The
    /// commands of about one second before it may be included. A time after the newest command
    /// acts like [`Start::End`].
    Time(SystemTime),
    /// At the position that is stored under this name, or at the oldest command if there is none.
    Stored(String),
    /// Where an earlier reader stopped. The read fails if events before it were rolled back.
    Position(FeedPosition),
}

impl From<FeedPosition> for Start {
    fn from(position: FeedPosition) -> Self {
        Self::Position(position)
    }
}

impl From<LogIndex> for Start {
    fn from(index: LogIndex) -> Self {
        Self::Index(index)
    }
}

impl From<u64> for Start {
    fn from(number: u64) -> Self {
        Self::Index(LogIndex(number))
    }
}

/// A proposal that changes a feed. Applying it twice in a row has no further effect.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Change {
    /// The leader's clock in milliseconds since the Unix epoch, and its configured retention.
    Tick(u64, Retention),
    /// Drops the commands before this index.
    Trim(LogIndex),
    /// Sets the shard's own retention, or returns to the configured one.
    SetRetention(Option<Retention>),
    /// Stores or removes a position. The name has at most
    /// [`NAME_BYTES_MAX`](super::limits::NAME_BYTES_MAX) bytes.
    SetPosition(String, Option<LogIndex>),
}

impl Change {
    /// The reply to a change that took effect. A refused one has an empty reply.
    pub const DONE: &[u8] = &[1];

    /// The reply to a position that is beyond the end of the feed, and so would skip future events.
    pub const BEYOND_END: &[u8] = &[3];

    /// Returns true if Coracle 0.4 takes the change for malformed.
    pub(super) fn needs_new_rules(&self) -> bool {
        match self {
            Self::Tick(_, retention) | Self::SetRetention(Some(retention)) => {
                retention.spares_unread
            }
            Self::SetRetention(None) | Self::Trim(_) | Self::SetPosition(..) => false,
        }
    }

    /// Returns the payload to propose.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        let mut out = PREFIX.to_vec();
        match self {
            Self::Tick(now_ms, retention) => {
                put_tagged(&mut out, 1, *now_ms);
                retention.put(&mut out);
            }
            Self::Trim(before) => put_tagged(&mut out, 2, before.0),
            Self::SetRetention(retention) => {
                out.put_u8(3 + u8::from(retention.is_none()));
                retention.iter().for_each(|retention| retention.put(&mut out));
            }
            Self::SetPosition(name, index) => {
                match index {
                    Some(index) => put_tagged(&mut out, 5, index.0),
                    None => out.put_u8(6),
                }
                put_name(&mut out, name);
            }
        }
        out.into()
    }

    pub(super) fn decode(payload: &[u8]) -> Option<(Self, Option<Stamp>)> {
        let rest = &mut payload.strip_prefix(PREFIX)?;
        let change = match rest.try_get_u8().ok()? {
            1 => Self::Tick(take_number(rest)?, Retention::take(rest)?),
            2 => Self::Trim(take_index(rest)?),
            3 => Self::SetRetention(Some(Retention::take(rest)?)),
            4 => Self::SetRetention(None),
            5 => take_position(rest).map(|(name, index)| Self::SetPosition(name, Some(index)))?,
            6 => Self::SetPosition(take_name(rest)?, None),
            _ => return None,
        };
        let stamp = if rest.is_empty() { None } else { Some(Stamp::take(rest)?) };
        rest.is_empty().then_some((change, stamp))
    }
}

/// A query of a feed. One that is not understood has an empty reply.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Question {
    /// Asks for the [`Info`].
    Info,
    /// Asks where a reader starts. The reply is a [`Located`].
    Locate(Start),
    /// Asks for the count that a stamp needs. The reply is empty if the feed takes no stamps yet.
    Changes,
    /// Like `Info`, with a retention that Coracle 0.4 cannot read. A node of that release replies nothing.
    ExactInfo,
}

impl Question {
    /// The reply of a replica that cannot read its files at present.
    pub const UNREADABLE: &[u8] = &[0];

    /// Returns the payload of the query.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        let mut out = PREFIX.to_vec();
        match self {
            Self::Info => out.put_u8(0),
            Self::Changes => out.put_u8(7),
            Self::ExactInfo => out.put_u8(9),
            Self::Locate(Start::First) => out.put_u8(1),
            Self::Locate(Start::Last) => out.put_u8(2),
            Self::Locate(Start::End) => out.put_u8(3),
            Self::Locate(Start::Index(index)) => put_tagged(&mut out, 4, index.0),
            Self::Locate(Start::Position(position)) => put_tagged(&mut out, 4, position.next),
            Self::Locate(Start::Time(time)) => put_tagged(&mut out, 5, unix_ms(*time)),
            Self::Locate(Start::Stored(name)) => {
                out.put_u8(6);
                put_name(&mut out, name);
            }
        }
        out.into()
    }

    pub(super) fn decode(payload: &[u8]) -> Option<Self> {
        let rest = &mut payload.strip_prefix(PREFIX)?;
        let start = match rest.try_get_u8().ok()? {
            0 => None,
            1 => Some(Start::First),
            2 => Some(Start::Last),
            3 => Some(Start::End),
            4 => Some(Start::Index(take_index(rest)?)),
            5 => Some(Start::Time(
                UNIX_EPOCH.checked_add(Duration::from_millis(take_number(rest)?))?,
            )),
            6 => Some(Start::Stored(take_name(rest)?)),
            7 => return rest.is_empty().then_some(Self::Changes),
            9 => return rest.is_empty().then_some(Self::ExactInfo),
            _ => return None,
        };
        rest.is_empty().then(|| start.map_or(Self::Info, Self::Locate))
    }
}

/// Returns the milliseconds since the Unix epoch, or 0 for an earlier time.
pub(super) fn unix_ms(time: SystemTime) -> u64 {
    let since = time.duration_since(UNIX_EPOCH).unwrap_or_default();
    since.as_millis().try_into().unwrap_or(u64::MAX)
}

/// The reply to [`Question::Locate`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Located {
    /// The value for [`Read::from`].
    pub from: LogIndex,
    /// The lowest index from which the feed can be read.
    pub first: LogIndex,
    /// The index after the newest command.
    pub end: LogIndex,
}

impl Located {
    pub(super) fn put(&self, out: &mut impl BufMut) {
        [self.from, self.first, self.end].into_iter().for_each(|index| out.put_u64_le(index.0));
    }

    /// Decodes a reply.
    #[must_use]
    pub fn decode(mut reply: &[u8]) -> Option<Self> {
        let rest = &mut reply;
        Some(Self { from: take_index(rest)?, first: take_index(rest)?, end: take_index(rest)? })
    }

    /// Decodes a reply, and the shard's histories at its end.
    #[must_use]
    pub fn with_lineage(reply: &[u8]) -> Option<(Self, Lineage)> {
        Self::decode(reply).zip(Lineage::decode(reply.get(3 * size_of::<u64>()..)?))
    }
}

/// The state of a shard's log.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Info {
    /// The lowest index from which the log can be read. The oldest command is at or after it.
    pub first: LogIndex,
    /// The index after the newest command. It equals `first` if no command is kept.
    pub end: LogIndex,
    /// The size of the log, as it counts towards [`Retention::max_bytes`].
    pub bytes: u64,
    /// The retention in effect.
    pub retention: Retention,
    /// The stored positions by name.
    pub positions: BTreeMap<String, LogIndex>,
}

impl Info {
    pub(super) fn put(&self, out: &mut impl BufMut) {
        [self.first.0, self.end.0, self.bytes].into_iter().for_each(|it| out.put_u64_le(it));
        self.retention.put(out);
        put_positions(out, &self.positions);
    }
}

/// Decodes the reply to [`Question::Info`].
#[must_use]
pub fn decode_info(mut reply: &[u8]) -> Option<Info> {
    let rest = &mut reply;
    let (first, end, bytes) = (take_index(rest)?, take_index(rest)?, take_number(rest)?);
    let retention = Retention::take(rest)?;
    Some(Info { first, end, bytes, retention, positions: decode_positions(rest)? })
}

/// A request for the commands from an index on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Read {
    /// The lowest index to return, or [`Read::FIRST`].
    pub from: LogIndex,
    /// The size that the reply exceeds only if it has a single command.
    pub max_bytes: usize,
    /// How long to wait if there is no such command yet.
    pub wait: Duration,
    /// Whether a follower that knows its leader redirects the request there.
    pub prefers_leader: bool,
    /// For a sequel, the number of this connection's consecutive reads from `from` that it follows.
    /// The node may have forgotten those or confuse them, so check where the commands start.
    pub skipped_reads: u8,
}

impl Read {
    /// The largest `skipped_reads`.
    pub const SEQUELS_MAX: u8 = 5;

    const ENCODED_BYTES: usize = 17;

    /// Stands for the oldest command that is kept.
    pub const FIRST: LogIndex = LogIndex(0);

    /// Creates a request for any replica. The size and the wait are cut down to their limits.
    #[must_use]
    pub fn new(from: LogIndex, max_bytes: usize, wait: Duration) -> Self {
        let (max_bytes, wait) = (max_bytes.min(READ_BYTES_MAX), wait.min(READ_WAIT_MAX));
        Self { from, max_bytes, wait, prefers_leader: false, skipped_reads: 0 }
    }

    /// Returns the body of the request.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        let mut out = self.from.0.to_le_bytes().to_vec();
        out.put_u32_le(self.max_bytes as u32);
        out.put_u32_le(self.wait.as_millis() as u32);
        out.put_u8(u8::from(self.prefers_leader) | self.skipped_reads << 1);
        out.into()
    }

    /// Decodes a request that may be followed by a filter. A sequel has none.
    pub fn decode_filtered(body: &[u8]) -> Option<(Self, Option<Box<KeyFilter>>)> {
        let (read, filter) = body.split_at_checked(Self::ENCODED_BYTES)?;
        let read = Self::decode(read)?;
        match filter {
            [] => Some((read, None)),
            _ if read.skipped_reads > 0 => None,
            _ => Some((read, Some(Box::new(KeyFilter::decode(filter)?)))),
        }
    }

    pub(crate) fn decode(mut body: &[u8]) -> Option<Self> {
        let (from, max_bytes) = (take_index(&mut body)?, body.try_get_u32_le().ok()?);
        let wait = Duration::from_millis(body.try_get_u32_le().ok()?.into());
        let read = Self::new(from, max_bytes as usize, wait);
        let &[flags] = body else { return None };
        let read = Self { prefers_leader: flags & 1 != 0, skipped_reads: flags >> 1, ..read };
        (read.skipped_reads <= Self::SEQUELS_MAX).then_some(read)
    }
}

/// The reply to a [`Read`]. It is encoded as records, or as a tag and an index, which are shorter
/// than any record.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Reply {
    /// The commands, which may be none.
    Entries(Entries),
    /// A requested command was dropped. The log can be read from this index.
    Gone(LogIndex),
}

impl Reply {
    const NONE: u8 = 0;
    const GONE: u8 = 1;

    /// Encodes a reply without records, after which the reader continues at `next`.
    pub fn none(next: LogIndex) -> Bytes {
        Self::short(Self::NONE, next)
    }

    pub(super) fn gone(first: LogIndex) -> Bytes {
        Self::short(Self::GONE, first)
    }

    fn short(tag: u8, index: LogIndex) -> Bytes {
        let mut out = Vec::new();
        put_tagged(&mut out, tag, index.0);
        out.into()
    }

    /// Returns true if the encoded `reply` holds records.
    pub fn has_records(reply: &[u8]) -> bool {
        reply.len() >= HEADER_BYTES
    }

    /// Decodes the reply to a read from `from`.
    #[must_use]
    pub fn decode(reply: Bytes, from: LogIndex) -> Option<Self> {
        if Self::has_records(&reply) {
            return Entries::decode(reply, from).map(Self::Entries);
        }
        let (tag, index) = reply.split_first()?;
        let index = LogIndex(u64::from_le_bytes(index.try_into().ok()?));
        match *tag {
            Self::NONE => Some(Self::Entries(Entries::none(index))),
            Self::GONE => Some(Self::Gone(index)),
            _ => None,
        }
    }
}

fn put_tagged(out: &mut impl BufMut, tag: u8, number: u64) {
    out.put_u8(tag);
    out.put_u64_le(number);
}

pub(super) fn take_number(rest: &mut &[u8]) -> Option<u64> {
    rest.try_get_u64_le().ok()
}

fn take_index(rest: &mut &[u8]) -> Option<LogIndex> {
    take_number(rest).map(LogIndex)
}

/// A name that is too long leaves bytes over, so its message is refused.
fn put_name(out: &mut impl BufMut, name: &str) {
    out.put_u8(name.len() as u8);
    out.put_slice(name.as_bytes());
}

fn take_name(rest: &mut &[u8]) -> Option<String> {
    let len = usize::from(rest.try_get_u8().ok()?);
    str::from_utf8(rest.split_off(..len)?).ok().map(str::to_owned)
}

fn take_position(rest: &mut &[u8]) -> Option<(String, LogIndex)> {
    let index = take_index(rest)?;
    Some((take_name(rest)?, index))
}

pub(super) fn put_positions(out: &mut impl BufMut, positions: &BTreeMap<String, LogIndex>) {
    for (name, index) in positions {
        out.put_u64_le(index.0);
        put_name(out, name);
    }
}

pub(super) fn decode_positions(mut rest: &[u8]) -> Option<BTreeMap<String, LogIndex>> {
    std::iter::from_fn(|| (!rest.is_empty()).then(|| take_position(&mut rest))).collect()
}
