//! Encoding of session entries and replies.
//!
//! ```text
//! entry    = 0xE0 | kind          version 1 is the high half 0xE
//!   0 plain                       | payload
//!   1 open
//!   2 request                     | session | request | request - first | payload
//!   3 keep alive                  | session | first
//!   4 close                       | session
//!   5 tick                        | wall clock of the leader, milliseconds
//!   6 configure                   | the six limits in their order
//!   7 request in turn             | as request
//!   8 owned                       | owner u64 LE | entry of kind 2, 3, 4 or 7, or of kind 1 followed by its session
//!   9 command, 10 ordered request, 11 call: see `ordered.rs`
//!   12 header of a round, 13 and 14 its members: see `round.rs`
//!   15 cancellation: see `cancel.rs`; followed by 0, see `indexes.rs`
//! reply    = 0xE0 | status
//!   0 applied                     | reply of the machine
//!   1 applied before              | reply of the machine
//!   2 applied before, reply gone
//!   3 opened                      | session | the six limits
//!   4 done
//!   5 unknown session
//!   6 acknowledged
//!   7 window full
//!   8 replies full
//!   9 malformed
//! ```
//!
//! All numbers are LEB128 in their shortest form. An entry is valid if and only if all its fields
//! are present, no bytes follow them, ids are at least 1 and limits are valid.

use bytes::{Buf, BufMut, Bytes, BytesMut};

pub use crate::machine::layers::fields::Malformed;
use crate::machine::layers::fields::{self, ended, head, number, positive};
use crate::machine::layers::session::bounds::SessionLimits;
use crate::machine::layers::session::{RequestId, SessionId};
use crate::machine::layers::varint;

/// The format version, stored in the high nibble of the first byte.
pub(super) const VERSION: u8 = 0xe0;

mod kind {
    pub const PLAIN: u8 = 0;
    pub const OPEN: u8 = 1;
    pub const REQUEST: u8 = 2;
    pub const KEEP_ALIVE: u8 = 3;
    pub const CLOSE: u8 = 4;
    pub const TICK: u8 = 5;
    pub const CONFIGURE: u8 = 6;
    pub const REQUEST_IN_TURN: u8 = 7;
    pub const OWNED: u8 = 8;
    pub const COMMAND: u8 = 9;
    pub const ORDERED: u8 = 10;
    pub const CALL: u8 = 11;
    pub const ROUND: u8 = 12;
    pub const ROUND_COMMAND: u8 = 13;
    pub const ROUND_CALL: u8 = 14;
    pub const CANCEL: u8 = 15;
}

pub(super) const OPEN_BYTE: u8 = VERSION | kind::OPEN;
pub(super) const OWNED_BYTE: u8 = VERSION | kind::OWNED;
pub(super) const COMMAND_BYTE: u8 = VERSION | kind::COMMAND;
pub(super) const ORDERED_BYTE: u8 = VERSION | kind::ORDERED;
pub(super) const CALL_BYTE: u8 = VERSION | kind::CALL;
pub(super) const ROUND_BYTE: u8 = VERSION | kind::ROUND;
pub(super) const ROUND_COMMAND_BYTE: u8 = VERSION | kind::ROUND_COMMAND;
pub(super) const ROUND_CALL_BYTE: u8 = VERSION | kind::ROUND_CALL;
pub(super) const CANCEL_BYTE: u8 = VERSION | kind::CANCEL;

mod status {
    pub const APPLIED: u8 = 0;
    pub const DUPLICATE: u8 = 1;
    pub const REPLY_GONE: u8 = 2;
    pub const OPENED: u8 = 3;
    pub const DONE: u8 = 4;
    pub const UNKNOWN_SESSION: u8 = 5;
    pub const ACKNOWLEDGED: u8 = 6;
    pub const WINDOW_FULL: u8 = 7;
    pub const REPLIES_FULL: u8 = 8;
    pub const MALFORMED: u8 = 9;
}

/// The first byte of the reply to an entry that was passed to the inner machine. The machine's
/// reply follows it.
pub(crate) const APPLIED_BYTE: u8 = VERSION | status::APPLIED;

pub(crate) const MALFORMED_BYTE: u8 = VERSION | status::MALFORMED;

/// A log entry in the format of [`Sessions`](crate::wrappers::Sessions).
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Entry {
    /// A payload for the inner machine, outside of any session.
    Plain(Bytes),
    /// Opens a new session.
    Open,
    /// A payload for the inner machine that is applied at most once.
    Request {
        /// The session.
        session: SessionId,
        /// The request id, at least `first`.
        request: RequestId,
        /// The lowest request whose reply the client is still waiting for. At least 1.
        first: RequestId,
        /// The payload for the inner machine.
        payload: Bytes,
    },
    /// Like `Request`, but exempt from the session's limit on cached replies if `request` equals
    /// `first`, so the client's oldest request can always make progress.
    RequestInTurn {
        /// The session.
        session: SessionId,
        /// The request id, at least `first`.
        request: RequestId,
        /// The lowest request whose reply the client is still waiting for. At least 1.
        first: RequestId,
        /// The payload for the inner machine.
        payload: Bytes,
    },
    /// Marks a session as still in use.
    KeepAlive {
        /// The session.
        session: SessionId,
        /// The lowest request whose reply the client is still waiting for.
        first: RequestId,
    },
    /// Closes a session.
    Close {
        /// The session.
        session: SessionId,
    },
    /// A reading of the leader's wall clock.
    Tick {
        /// Milliseconds since an epoch that all nodes share.
        now_ms: u64,
    },
    /// Sets new limits.
    Configure(SessionLimits),
}

impl Entry {
    /// Returns `true` if the first byte marks `bytes` as a session entry. The rest is not
    /// validated.
    #[must_use]
    pub(crate) fn has_prefix(bytes: &[u8]) -> bool {
        fields::has_version(VERSION, bytes)
    }

    /// Encodes the entry as a payload to propose.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        let mut out = BytesMut::new();
        self.put(&mut out);
        out.freeze()
    }

    pub(super) fn put(&self, out: &mut BytesMut) {
        match self {
            Self::Plain(payload) => fields::put(out, VERSION | kind::PLAIN, [], payload),
            Self::Open => out.put_u8(OPEN_BYTE),
            Self::Request { session, request, first, payload } => {
                put_request(out, kind::REQUEST, *session, *request, *first, payload);
            }
            Self::RequestInTurn { session, request, first, payload } => {
                put_request(out, kind::REQUEST_IN_TURN, *session, *request, *first, payload);
            }
            Self::KeepAlive { session, first } => {
                fields::put(out, VERSION | kind::KEEP_ALIVE, [session.0, first.0], &[]);
            }
            Self::Close { session } => fields::put(out, VERSION | kind::CLOSE, [session.0], &[]),
            Self::Tick { now_ms } => fields::put(out, VERSION | kind::TICK, [*now_ms], &[]),
            Self::Configure(limits) => {
                out.put_u8(VERSION | kind::CONFIGURE);
                limits.encode(out);
            }
        }
    }

    /// Decodes an entry. Payloads are slices of `bytes`.
    ///
    /// # Errors
    ///
    /// Returns [`Malformed`] for any input that [`Entry::encode`] cannot produce.
    pub fn decode(bytes: &Bytes) -> Result<Self, Malformed> {
        let mut rest = &bytes[..];
        let kind = head(VERSION, &mut rest, "not a session entry")?;
        let entry = match kind {
            kind::PLAIN => return Ok(Self::Plain(bytes.slice(1..))),
            kind::OPEN => Self::Open,
            kind::REQUEST | kind::REQUEST_IN_TURN => {
                let (session, request, first) = take_request(&mut rest)?;
                let payload = bytes.slice(bytes.len() - rest.len()..);
                return Ok(match kind {
                    kind::REQUEST => Self::Request { session, request, first, payload },
                    _ => Self::RequestInTurn { session, request, first, payload },
                });
            }
            kind::KEEP_ALIVE => Self::KeepAlive {
                session: SessionId(positive(&mut rest)?),
                first: RequestId(positive(&mut rest)?),
            },
            kind::CLOSE => Self::Close { session: SessionId(positive(&mut rest)?) },
            kind::TICK => Self::Tick { now_ms: number(&mut rest)? },
            kind::CONFIGURE => {
                let limits = SessionLimits::take(&mut rest)?;
                if limits.flaw().is_some() {
                    return Err(Malformed("invalid session limits"));
                }
                Self::Configure(limits)
            }
            _ => return Err(Malformed("unknown entry kind")),
        };
        ended(rest)?;
        Ok(entry)
    }
}

/// The result of a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Answer {
    /// The state machine's reply, or `None` if the request was applied earlier and its reply was
    /// too large to cache.
    pub reply: Option<Bytes>,
    /// Whether an earlier copy of the request was applied instead of this one.
    pub is_duplicate: bool,
}

/// Consumes the session id, the request id and the first request id from the front of `rest`.
pub(super) fn take_request(
    rest: &mut &[u8],
) -> Result<(SessionId, RequestId, RequestId), Malformed> {
    let session = SessionId(positive(rest)?);
    let request = positive(rest)?;
    let first = request.checked_sub(number(rest)?).filter(|first| *first > 0);
    let first = first.ok_or(Malformed("the first request is below 1"))?;
    Ok((session, RequestId(request), RequestId(first)))
}

pub(super) fn put_request(
    out: &mut BytesMut,
    kind: u8,
    session: SessionId,
    request: RequestId,
    first: RequestId,
    payload: &[u8],
) {
    assert!(0 < first.0 && first <= request, "request {request} is below the first, {first}");
    fields::put(out, VERSION | kind, [session.0, request.0, request.0 - first.0], payload);
}

/// The reply to a session entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SessionReply {
    /// This entry applied the request. Contains the state machine's reply.
    Applied(Bytes),
    /// An earlier entry applied the request. Contains the state machine's original reply.
    Duplicate(Bytes),
    /// An earlier entry applied the request, and its reply was too large to cache.
    ReplyGone,
    /// A session was opened.
    Opened {
        /// The session.
        session: SessionId,
        /// The limits currently in effect.
        limits: SessionLimits,
    },
    /// A keep-alive, close, tick or configure entry was processed.
    Done,
    /// The session does not exist. This entry was not applied.
    UnknownSession,
    /// The client has already acknowledged the request. This entry was not applied.
    Acknowledged,
    /// The request id is too far ahead of the lowest unacknowledged id, or an [ordered
    /// entry](super::OrderedEntry) arrived before its predecessor. The request was not applied.
    WindowFull,
    /// The session has reached its limit of cached reply bytes. The request was not applied.
    RepliesFull,
    /// The entry is not a valid session entry and was not applied.
    Malformed,
}

impl SessionReply {
    /// Appends the encoded reply to `out`.
    pub fn encode(&self, out: &mut BytesMut) {
        let status = match self {
            Self::Applied(_) => status::APPLIED,
            Self::Duplicate(_) => status::DUPLICATE,
            Self::ReplyGone => status::REPLY_GONE,
            Self::Opened { .. } => status::OPENED,
            Self::Done => status::DONE,
            Self::UnknownSession => status::UNKNOWN_SESSION,
            Self::Acknowledged => status::ACKNOWLEDGED,
            Self::WindowFull => status::WINDOW_FULL,
            Self::RepliesFull => status::REPLIES_FULL,
            Self::Malformed => status::MALFORMED,
        };
        out.put_u8(VERSION | status);
        match self {
            Self::Applied(reply) | Self::Duplicate(reply) => out.put_slice(reply),
            Self::Opened { session, limits } => {
                varint::put(out, session.0);
                limits.encode(out);
            }
            _ => {}
        }
    }

    /// Decodes a reply. The state machine's reply is a slice of `bytes`.
    ///
    /// # Errors
    ///
    /// Returns [`Malformed`] if `bytes` is not a valid reply.
    pub fn decode(bytes: &Bytes) -> Result<Self, Malformed> {
        let mut rest = &bytes[..];
        let reply = match head(VERSION, &mut rest, "not a session reply")? {
            status::APPLIED => return Ok(Self::Applied(bytes.slice(1..))),
            status::DUPLICATE => return Ok(Self::Duplicate(bytes.slice(1..))),
            status::REPLY_GONE => Self::ReplyGone,
            status::OPENED => Self::Opened {
                session: SessionId(positive(&mut rest)?),
                limits: SessionLimits::take(&mut rest)?,
            },
            status::DONE => Self::Done,
            status::UNKNOWN_SESSION => Self::UnknownSession,
            status::ACKNOWLEDGED => Self::Acknowledged,
            status::WINDOW_FULL => Self::WindowFull,
            status::REPLIES_FULL => Self::RepliesFull,
            status::MALFORMED => Self::Malformed,
            _ => return Err(Malformed("unknown status")),
        };
        ended(rest)?;
        Ok(reply)
    }
}

/// Returns true if an encoded reply says that its request is applied, by this or an earlier entry.
#[inline]
#[must_use]
pub fn is_applied(reply: &[u8]) -> bool {
    reply.first().is_some_and(|byte| (APPLIED_BYTE..=VERSION | status::REPLY_GONE).contains(byte))
}

/// Returns the state machine's part of an encoded [`SessionReply::Applied`].
#[inline]
#[must_use]
pub fn strip_applied(reply: &[u8]) -> Option<&[u8]> {
    reply.strip_prefix(&[APPLIED_BYTE])
}

/// Decodes a reply that [is applied](is_applied).
#[inline]
#[must_use]
pub fn into_answer(mut reply: Bytes) -> Answer {
    let status = reply.try_get_u8().map_or(status::REPLY_GONE, |byte| byte & !VERSION);
    let is_duplicate = status != status::APPLIED;
    Answer { reply: (status != status::REPLY_GONE).then_some(reply), is_duplicate }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::machine::layers::testing::{assert_canonical, bytes_starting_with};

    const LIMITS: SessionLimits = SessionLimits {
        sessions: 1,
        window: 2,
        reply_bytes: 3,
        session_bytes: 4,
        shard_bytes: 5,
        idle_timeout_ms: 6,
    };

    fn entries() -> Vec<(Entry, &'static [u8])> {
        let (session, first) = (SessionId(300), RequestId(7));
        let (request, payload) = (RequestId(9), Bytes::from_static(b"x"));
        vec![
            (Entry::Plain(Bytes::from_static(b"ab")), b"\xe0ab"),
            (Entry::Plain(Bytes::new()), b"\xe0"),
            (Entry::Open, b"\xe1"),
            (
                Entry::Request { session, request, first, payload: payload.clone() },
                b"\xe2\xac\x02\x09\x02x",
            ),
            (Entry::RequestInTurn { session, request, first, payload }, b"\xe7\xac\x02\x09\x02x"),
            (Entry::KeepAlive { session, first }, b"\xe3\xac\x02\x07"),
            (Entry::Close { session }, b"\xe4\xac\x02"),
            (Entry::Tick { now_ms: 129 }, b"\xe5\x81\x01"),
            (Entry::Configure(LIMITS), b"\xe6\x01\x02\x03\x04\x05\x06"),
        ]
    }

    fn replies() -> Vec<(SessionReply, &'static [u8])> {
        vec![
            (SessionReply::Applied(Bytes::from_static(b"ab")), b"\xe0ab"),
            (SessionReply::Duplicate(Bytes::from_static(b"ab")), b"\xe1ab"),
            (SessionReply::ReplyGone, b"\xe2"),
            (
                SessionReply::Opened { session: SessionId(300), limits: LIMITS },
                b"\xe3\xac\x02\x01\x02\x03\x04\x05\x06",
            ),
            (SessionReply::Done, b"\xe4"),
            (SessionReply::UnknownSession, b"\xe5"),
            (SessionReply::Acknowledged, b"\xe6"),
            (SessionReply::WindowFull, b"\xe7"),
            (SessionReply::RepliesFull, b"\xe8"),
            (SessionReply::Malformed, b"\xe9"),
        ]
    }

    #[test]
    fn entries_are_these_bytes() {
        for (entry, bytes) in entries() {
            assert_eq!(entry.encode(), bytes, "{entry:?}");
            assert_eq!(Entry::decode(&Bytes::from_static(bytes)), Ok(entry));
        }
    }

    #[test]
    fn replies_are_these_bytes() {
        for (reply, bytes) in replies() {
            let mut out = BytesMut::new();
            reply.encode(&mut out);
            assert_eq!(out, bytes, "{reply:?}");
            assert_eq!(SessionReply::decode(&out.freeze()), Ok(reply));
        }
    }

    #[test]
    fn malformed_entries_are_rejected() {
        let wrong: [&[u8]; 16] = [
            b"",
            b"\x00",
            b"\xd0ab",             // another version
            b"\xf0",               // a later version
            b"\xe8",               // a future kind
            b"\xe1x",              // trailing bytes
            b"\xe2",               // truncated
            b"\xe2\x01\x01",       // truncated
            b"\xe2\x00\x01\x00",   // session 0
            b"\xe2\x01\x00\x00",   // request 0
            b"\xe2\x01\x05\x05",   // first is 0
            b"\xe2\x01\x05\x06",   // first is below 0
            b"\xe2\x81\x00\x01\0", // not the shortest form
            b"\xe4\x01\x01",       // trailing bytes
            b"\xe5\xff",           // truncated
            b"\xe6\x00\x02\x03\x04\x05\x06",
        ];
        for bytes in wrong {
            assert!(Entry::decode(&Bytes::from_static(bytes)).is_err(), "{bytes:x?}");
        }
    }

    proptest! {
        #[test]
        fn any_bytes_round_trip_or_are_rejected(bytes in bytes_starting_with(0xe0..=0xe9)) {
            for bytes in bytes {
                assert_canonical(&bytes, Entry::decode, |entry, out| out.put(entry.encode()));
                assert_canonical(&bytes, SessionReply::decode, SessionReply::encode);
            }
        }
    }
}
