//! Log entries and queries of the key-value state machine, as bytes.
//!
//! ```text
//! payload = flags u8 | clock of the proposer or reader, ms since 1970, u64 LE | opcode u8 | fields
//! flags   = version (1) << 4 | RESP3 (1) | stale read (2) | short reply (4), which is for queries only
//! bytes   = length as LEB128 | that many bytes         number = u64 or i64 LE
//! list    = count as LEB128 | that many bytes fields
//!
//! transaction = head | 20, or 16 for a legacy one | term number | until number | list of steps
//! step        = opcode u8 | fields, as in a payload, or 17 | a reply that is known already
//! ```
//! A payload is valid if and only if the version is known, the opcode is known, all its fields are
//! there and nothing follows them. Opcodes and fields never change their meaning; new ones are
//! added.

use self::code::*;

pub use super::encode::{Encoder, Steps, with_whole_reply};
use crate::resp::Protocol;

pub(super) const VERSION: u8 = 1;
pub(super) const FLAG_RESP3: u8 = 1;
pub(super) const FLAG_STALE: u8 = 2;
/// Asks for only the length of a long reply. This flag never appears in a log, because older
/// versions reject it.
pub(super) const FLAG_SHORT: u8 = 4;

/// Size of the flags and the clock.
pub(super) const HEAD_BYTES: usize = 9;

/// The header of every payload.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Head {
    /// Protocol of the reply.
    pub protocol: Protocol,
    /// Whether a read may be answered from an old state.
    pub stale: bool,
    /// Clock of the proposer or reader, milliseconds since 1970.
    pub now_ms: u64,
}

/// When a key expires.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Expiry {
    /// Never.
    Never,
    /// Keep the current deadline.
    Keep,
    /// This many milliseconds after the log time at which the entry is applied.
    After(i64),
    /// At this time, milliseconds since 1970.
    At(i64),
}

impl Expiry {
    /// Returns the deadline for an entry applied at `log_time_ms`, or `None` for `Never` and
    /// `Keep`.
    #[must_use]
    pub fn deadline_ms(self, log_time_ms: u64) -> Option<u64> {
        match self {
            Self::Never | Self::Keep => None,
            Self::After(ms) => Some(log_time_ms.saturating_add_signed(ms)),
            Self::At(ms) => Some(u64::try_from(ms).unwrap_or(0)),
        }
    }
}

/// The condition under which `SET` takes effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SetIf {
    /// Always.
    Always,
    /// The key is absent (`NX`).
    Absent,
    /// The key exists (`XX`).
    Present,
}

/// The reply format of `SET` and related commands.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SetReply {
    /// `OK`, or null if the condition was not met.
    Status,
    /// The old value.
    Old,
    /// 1 or 0.
    Flag,
}

/// Conditions of `EXPIRE` and related commands, as bits of [`Write::Expire`].
pub mod expire_if {
    /// Only a key without expiry.
    pub const NX: u8 = 1;
    /// Only a key with expiry.
    pub const XX: u8 = 2;
    /// Only to a later time.
    pub const GT: u8 = 4;
    /// Only to an earlier time.
    pub const LT: u8 = 8;
}

/// The form in which a key's expiry is returned.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TtlForm {
    /// Seconds that remain (`TTL`).
    Seconds,
    /// Milliseconds that remain (`PTTL`).
    Millis,
    /// The time in seconds (`EXPIRETIME`).
    AtSeconds,
    /// The time in milliseconds (`PEXPIRETIME`).
    AtMillis,
}

/// A storage property of a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Inspect {
    /// Bytes in memory (`MEMORY USAGE`).
    Memory,
    /// The Redis name of the value's encoding (`OBJECT ENCODING`).
    Encoding,
    /// The reference count that Redis would report (`OBJECT REFCOUNT`).
    References,
    /// Access frequency (`OBJECT FREQ`), which is not tracked.
    Frequency,
    /// Time since the last access (`OBJECT IDLETIME`), which is not tracked.
    IdleTime,
}

/// A list of byte strings in a payload.
#[derive(Clone, Copy, Debug)]
pub struct List<'a> {
    count: usize,
    encoded: &'a [u8],
}

impl<'a> List<'a> {
    /// Returns the number of byte strings.
    #[must_use]
    pub fn len(&self) -> usize {
        self.count
    }

    /// Returns `true` if the list is empty.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.count == 0
    }

    /// Iterates over the byte strings in order.
    pub fn iter(&self) -> impl Iterator<Item = &'a [u8]> + use<'a> {
        let mut fields = Fields(self.encoded);
        (0..self.count).map_while(move |_| fields.bytes())
    }

    /// Iterates over the list as key-value pairs.
    pub fn pairs(&self) -> impl Iterator<Item = (&'a [u8], &'a [u8])> + use<'a> {
        let mut fields = Fields(self.encoded);
        (0..self.count / 2).map_while(move |_| Some((fields.bytes()?, fields.bytes()?)))
    }
}

/// Preconditions of a transaction. If they do not hold when it is applied, it has no effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Fence {
    /// Required term of the entry, or 0 for any. Ensures that no other node has led the shard since
    /// the keys were watched.
    pub term: u64,
    /// Exclusive upper bound on the log time, in milliseconds since 1970. Ensures that no watched
    /// key has expired.
    pub until_ms: u64,
}

impl Fence {
    /// Preconditions that always hold.
    pub const OPEN: Self = Self { term: 0, until_ms: u64::MAX };
}

/// A step of a transaction.
#[derive(Clone, Copy, Debug)]
pub enum Step<'a> {
    /// A write.
    Write(Write<'a>),
    /// A read.
    Read(Read<'a>),
    /// A precomputed reply.
    Reply(&'a [u8]),
}

impl<'a> Step<'a> {
    /// Decodes one byte string of [`Write::Exec`] or [`Read::Each`]. Returns `None` if it is
    /// invalid.
    #[must_use]
    pub fn decode(step: &'a [u8]) -> Option<Self> {
        let mut fields = Fields(step);
        let step = match fields.u8()? {
            REPLY => return Some(Self::Reply(fields.0)),
            FLUSH | EXEC | EXECATOMIC => return None,
            code if code < GET => Self::Write(decode_write(code, &mut fields)?),
            code if code <= TYPE || code == REFUSE => Self::Read(decode_read(code, &mut fields)?),
            _ => return None,
        };
        fields.0.is_empty().then_some(step)
    }
}

/// A write operation.
///
/// `Exec` is a transaction that runs all of its steps in order or none; [`Step::decode`] decodes
/// each step. `Append` and `SetRange` limit values to 1 MiB. Their `UpTo` variants carry an
/// explicit limit, for servers that allow longer values.
#[derive(Clone, Copy, Debug)]
#[allow(missing_docs)] // the names are those of the commands' arguments
pub enum Write<'a> {
    Set { key: &'a [u8], value: &'a [u8], expiry: Expiry, when: SetIf, reply: SetReply },
    GetDel { key: &'a [u8] },
    GetEx { key: &'a [u8], expiry: Expiry },
    MSet { pairs: List<'a>, only_if_all_absent: bool },
    Append { key: &'a [u8], value: &'a [u8] },
    SetRange { key: &'a [u8], offset: u64, value: &'a [u8] },
    AppendUpTo { key: &'a [u8], value: &'a [u8], bytes_max: u64 },
    SetRangeUpTo { key: &'a [u8], offset: u64, value: &'a [u8], bytes_max: u64 },
    IncrBy { key: &'a [u8], delta: i64 },
    IncrByFloat { key: &'a [u8], delta: &'a [u8] },
    Del { keys: List<'a> },
    Expire { key: &'a [u8], expiry: Expiry, conditions: u8 },
    Persist { key: &'a [u8] },
    Rename { from: &'a [u8], to: &'a [u8], only_if_absent: bool },
    Copy { from: &'a [u8], to: &'a [u8], replace: bool },
    Flush,
    Exec { fence: Fence, steps: List<'a> },
}

impl Write<'_> {
    /// Returns whether the write can only remove keys if it is proposed at `now_ms`.
    #[must_use]
    pub fn frees_space(&self, now_ms: u64) -> bool {
        match self {
            Self::Del { .. } | Self::GetDel { .. } | Self::Flush => true,
            Self::Expire { expiry, .. } | Self::GetEx { expiry, .. } => {
                expiry.deadline_ms(now_ms).is_some_and(|deadline| deadline <= now_ms)
            }
            Self::Exec { steps, .. } => {
                let mut frees = false;
                let fits = |step| match Step::decode(step) {
                    Some(Step::Write(write)) => {
                        frees = true;
                        write.frees_space(now_ms)
                    }
                    step => step.is_some(),
                };
                steps.iter().all(fits) && frees
            }
            _ => false,
        }
    }

    /// Calls `visit` with each key that the write may change. Visits no keys for [`Write::Flush`].
    pub fn for_each_key(&self, visit: &mut dyn FnMut(&[u8])) {
        match self {
            Self::Set { key, .. }
            | Self::GetDel { key }
            | Self::GetEx { key, .. }
            | Self::Append { key, .. }
            | Self::SetRange { key, .. }
            | Self::AppendUpTo { key, .. }
            | Self::SetRangeUpTo { key, .. }
            | Self::IncrBy { key, .. }
            | Self::IncrByFloat { key, .. }
            | Self::Expire { key, .. }
            | Self::Persist { key }
            | Self::Copy { to: key, .. } => visit(key),
            Self::Rename { from, to, .. } => {
                visit(from);
                visit(to);
            }
            Self::MSet { pairs, .. } => pairs.pairs().for_each(|(key, _)| visit(key)),
            Self::Del { keys } => keys.iter().for_each(visit),
            Self::Flush => {}
            Self::Exec { steps, .. } => {
                for step in steps.iter() {
                    if let Some(Step::Write(write)) = Step::decode(step) {
                        write.for_each_key(visit);
                    }
                }
            }
        }
    }
}

/// A read operation.
///
/// The server itself issues the variants from `Keys` to `Expiring`, across the shards of a core.
/// The later variants are only for queries, because nodes with peer protocol 5 reject them in a
/// log:
/// - `Each`: several reads that are evaluated atomically, decoded by [`Step::decode`];
/// - `FirstDeadline`: the earliest deadline among the given keys;
/// - `Inspect`: a storage property of a key;
/// - `Refuse`: the given error if the key exists, otherwise null. It may also be a step of a
///   transaction.
#[derive(Clone, Copy, Debug)]
#[allow(missing_docs)]
pub enum Read<'a> {
    Get { key: &'a [u8] },
    MGet { keys: List<'a> },
    StrLen { key: &'a [u8] },
    GetRange { key: &'a [u8], start: i64, end: i64 },
    Exists { keys: List<'a> },
    Ttl { key: &'a [u8], form: TtlForm },
    Type { key: &'a [u8] },
    Keys { pattern: &'a [u8] },
    Scan { below: u64, count: u64, pattern: &'a [u8] },
    RandomKey { random: u64 },
    Size,
    CountInSlot { slot: u16 },
    KeysInSlot { slot: u16, count: u64 },
    Expiring,
    Each { steps: List<'a> },
    FirstDeadline { keys: List<'a> },
    Inspect { key: &'a [u8], what: Inspect },
    Refuse { key: &'a [u8], error: &'a [u8] },
}

/// The operation in a payload.
#[derive(Clone, Copy, Debug)]
pub enum Op<'a> {
    /// Advances the log time to the payload's clock.
    Tick,
    /// A write.
    Write(Write<'a>),
    /// A read. It may also appear in the log, when a connection needs it ordered after its own
    /// writes.
    Read(Read<'a>),
}

/// A decoded payload.
#[derive(Clone, Copy, Debug)]
pub struct Payload<'a> {
    /// Protocol and clock.
    pub head: Head,
    /// Whether a reply longer than
    /// [`REPLY_SHORT_BYTES_MAX`](crate::limits::REPLY_SHORT_BYTES_MAX) is replaced by its
    /// length instead of being built.
    pub short: bool,
    /// The operation.
    pub op: Op<'a>,
}

macro_rules! opcodes {
    ($($name:ident = $code:literal),* $(,)?) => { $(pub(in crate::kv) const $name: u8 = $code;)* };
}

/// Opcodes. They never change their meaning.
pub(super) mod code {
    opcodes! {
        TICK = 1, SET = 2, GETDEL = 3, GETEX = 4, MSET = 5, APPEND = 6, SETRANGE = 7, INCRBY = 8,
        INCRBYFLOAT = 9, DEL = 10, EXPIRE = 11, PERSIST = 12, RENAME = 13, COPY = 14, FLUSH = 15,
        EXEC = 16, REPLY = 17, APPENDUPTO = 18, SETRANGEUPTO = 19, EXECATOMIC = 20,
        GET = 64, MGET = 65, STRLEN = 66, GETRANGE = 67, EXISTS = 68, TTL = 69, TYPE = 70, KEYS = 71,
        SCAN = 72, RANDOMKEY = 73, SIZE = 74, COUNTINSLOT = 75, KEYSINSLOT = 76, EXPIRING = 77,
        EACH = 78, FIRSTDEADLINE = 79, INSPECT = 80, REFUSE = 81,
    }
}

pub(super) struct Fields<'a>(pub(super) &'a [u8]);

impl<'a> Fields<'a> {
    fn u8(&mut self) -> Option<u8> {
        let (first, rest) = self.0.split_first()?;
        self.0 = rest;
        Some(*first)
    }

    fn flag(&mut self) -> Option<bool> {
        match self.u8()? {
            0 => Some(false),
            1 => Some(true),
            _ => None,
        }
    }

    fn u16(&mut self) -> Option<u16> {
        let (first, rest) = self.0.split_first_chunk()?;
        self.0 = rest;
        Some(u16::from_le_bytes(*first))
    }

    fn u64(&mut self) -> Option<u64> {
        let (first, rest) = self.0.split_first_chunk()?;
        self.0 = rest;
        Some(u64::from_le_bytes(*first))
    }

    fn i64(&mut self) -> Option<i64> {
        self.u64().map(u64::cast_signed)
    }

    fn length(&mut self) -> Option<usize> {
        let mut value = 0_u64;
        for shift in [0, 7, 14, 21, 28] {
            let byte = self.u8()?;
            value |= u64::from(byte & 0x7f) << shift;
            if byte & 0x80 == 0 {
                return usize::try_from(value).ok();
            }
        }
        None
    }

    pub(super) fn bytes(&mut self) -> Option<&'a [u8]> {
        let length = self.length()?;
        let (first, rest) = self.0.split_at_checked(length)?;
        self.0 = rest;
        Some(first)
    }

    fn list(&mut self) -> Option<List<'a>> {
        let count = self.length()?;
        let encoded = self.0;
        for _ in 0..count {
            self.bytes()?;
        }
        Some(List { count, encoded })
    }

    fn expiry(&mut self) -> Option<Expiry> {
        Some(match self.u8()? {
            0 => Expiry::Never,
            1 => Expiry::Keep,
            2 => Expiry::After(self.i64()?),
            3 => Expiry::At(self.i64()?),
            _ => return None,
        })
    }
}

impl<'a> Payload<'a> {
    /// Decodes a payload. Returns `None` if it is invalid.
    #[must_use]
    pub fn decode(payload: &'a [u8]) -> Option<Self> {
        let mut fields = Fields(payload);
        let flags = fields.u8()?;
        if flags >> 4 != VERSION || flags & 0x0f & !(FLAG_RESP3 | FLAG_STALE | FLAG_SHORT) != 0 {
            return None;
        }
        let protocol = if flags & FLAG_RESP3 == 0 { Protocol::Resp2 } else { Protocol::Resp3 };
        let head = Head { protocol, stale: flags & FLAG_STALE != 0, now_ms: fields.u64()? };
        let short = flags & FLAG_SHORT != 0;
        let op = match fields.u8()? {
            TICK => Op::Tick,
            code if code < GET => Op::Write(decode_write(code, &mut fields)?),
            code => Op::Read(decode_read(code, &mut fields)?),
        };
        // The short-reply flag is valid only for reads, because a write cannot be repeated to get
        // its full reply.
        let sound = fields.0.is_empty() && (!short || matches!(op, Op::Read(_)));
        sound.then_some(Self { head, short, op })
    }
}

/// Returns whether a valid payload is a transaction from [`Encoder::exec_atomic`].
#[must_use]
pub fn is_atomic_exec(payload: &[u8]) -> bool {
    payload.get(HEAD_BYTES) == Some(&EXECATOMIC)
}

/// Returns whether an entry is addressed to the key-value machine itself, and not to a layer around
/// it.
pub(crate) fn is_plain(payload: &[u8]) -> bool {
    payload.first().is_some_and(|flags| flags >> 4 == VERSION)
}

fn decode_write<'a>(code: u8, fields: &mut Fields<'a>) -> Option<Write<'a>> {
    Some(match code {
        SET => {
            let (when, reply) = (fields.u8()?, fields.u8()?);
            Write::Set {
                when: match when {
                    0 => SetIf::Always,
                    1 => SetIf::Absent,
                    2 => SetIf::Present,
                    _ => return None,
                },
                reply: match reply {
                    0 => SetReply::Status,
                    1 => SetReply::Old,
                    2 => SetReply::Flag,
                    _ => return None,
                },
                expiry: fields.expiry()?,
                key: fields.bytes()?,
                value: fields.bytes()?,
            }
        }
        GETDEL => Write::GetDel { key: fields.bytes()? },
        GETEX => Write::GetEx { expiry: fields.expiry()?, key: fields.bytes()? },
        MSET => Write::MSet { only_if_all_absent: fields.flag()?, pairs: fields.list()? },
        APPEND => Write::Append { key: fields.bytes()?, value: fields.bytes()? },
        SETRANGE => {
            Write::SetRange { offset: fields.u64()?, key: fields.bytes()?, value: fields.bytes()? }
        }
        APPENDUPTO => {
            let bytes_max = fields.u64()?;
            Write::AppendUpTo { key: fields.bytes()?, value: fields.bytes()?, bytes_max }
        }
        SETRANGEUPTO => {
            let (bytes_max, offset) = (fields.u64()?, fields.u64()?);
            let (key, value) = (fields.bytes()?, fields.bytes()?);
            Write::SetRangeUpTo { key, offset, value, bytes_max }
        }
        INCRBY => Write::IncrBy { delta: fields.i64()?, key: fields.bytes()? },
        INCRBYFLOAT => Write::IncrByFloat { key: fields.bytes()?, delta: fields.bytes()? },
        DEL => Write::Del { keys: fields.list()? },
        EXPIRE => Write::Expire {
            conditions: fields.u8()?,
            expiry: fields.expiry()?,
            key: fields.bytes()?,
        },
        PERSIST => Write::Persist { key: fields.bytes()? },
        RENAME => Write::Rename {
            only_if_absent: fields.flag()?,
            from: fields.bytes()?,
            to: fields.bytes()?,
        },
        COPY => Write::Copy { replace: fields.flag()?, from: fields.bytes()?, to: fields.bytes()? },
        FLUSH => Write::Flush,
        EXEC | EXECATOMIC => {
            let fence = Fence { term: fields.u64()?, until_ms: fields.u64()? };
            Write::Exec { fence, steps: steps(fields, |_| true)? }
        }
        _ => return None,
    })
}

/// Decodes a list of steps, each of which must be valid and satisfy `fits`.
fn steps<'a>(fields: &mut Fields<'a>, fits: impl Fn(&Step<'a>) -> bool) -> Option<List<'a>> {
    let steps = fields.list()?;
    steps.iter().all(|step| Step::decode(step).is_some_and(|step| fits(&step))).then_some(steps)
}

fn decode_read<'a>(code: u8, fields: &mut Fields<'a>) -> Option<Read<'a>> {
    Some(match code {
        GET => Read::Get { key: fields.bytes()? },
        MGET => Read::MGet { keys: fields.list()? },
        STRLEN => Read::StrLen { key: fields.bytes()? },
        GETRANGE => {
            Read::GetRange { start: fields.i64()?, end: fields.i64()?, key: fields.bytes()? }
        }
        EXISTS => Read::Exists { keys: fields.list()? },
        TTL => Read::Ttl {
            form: match fields.u8()? {
                0 => TtlForm::Seconds,
                1 => TtlForm::Millis,
                2 => TtlForm::AtSeconds,
                3 => TtlForm::AtMillis,
                _ => return None,
            },
            key: fields.bytes()?,
        },
        TYPE => Read::Type { key: fields.bytes()? },
        KEYS => Read::Keys { pattern: fields.bytes()? },
        SCAN => Read::Scan { below: fields.u64()?, count: fields.u64()?, pattern: fields.bytes()? },
        RANDOMKEY => Read::RandomKey { random: fields.u64()? },
        SIZE => Read::Size,
        COUNTINSLOT => Read::CountInSlot { slot: fields.u16()? },
        KEYSINSLOT => Read::KeysInSlot { slot: fields.u16()?, count: fields.u64()? },
        EXPIRING => Read::Expiring,
        EACH => Read::Each { steps: steps(fields, |step| !matches!(step, Step::Write(_)))? },
        FIRSTDEADLINE => Read::FirstDeadline { keys: fields.list()? },
        INSPECT => Read::Inspect {
            what: match fields.u8()? {
                0 => Inspect::Memory,
                1 => Inspect::Encoding,
                2 => Inspect::References,
                3 => Inspect::Frequency,
                4 => Inspect::IdleTime,
                _ => return None,
            },
            key: fields.bytes()?,
        },
        REFUSE => Read::Refuse { key: fields.bytes()?, error: fields.bytes()? },
        _ => return None,
    })
}
