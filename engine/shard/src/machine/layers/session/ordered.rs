//! Session entries that are applied strictly in sequence order.
//!
//! ```text
//! command          = 0xE9 | session | sequence u64 LE | payload
//! ordered request  = 0xEA | session | request | request - first | payload
//! call             = 0xEB | session | request u64 LE | request - first u16 LE | payload
//! ```
//!
//! Commands and calls have numbers of fixed width, so their headers have one length per session.

use bytes::{BufMut, Bytes, BytesMut};
use coracle_base::Payloads;
use coracle_base::collections::buffer::Buffer;
use coracle_base::collections::payloads::{self, packed_bytes};
use coracle_base::limits::{BATCH_BYTES_MAX, PAYLOAD_BYTES_MAX};

use crate::limits::BATCH_COMMANDS_MAX;
use crate::machine::layers::fields::{Malformed, positive};
use crate::machine::layers::session::codec::{
    CALL_BYTE, COMMAND_BYTE, ORDERED_BYTE, put_request, take_request,
};
use crate::machine::layers::session::{RequestId, RoundHeader, SessionId};
use crate::machine::layers::varint;

/// A session entry that is applied only after its predecessor. [`Sessions`](crate::wrappers::Sessions)
/// accepts these in addition to [`Entry`](super::Entry).
///
/// An entry that would leave a gap gets the reply [`WindowFull`](super::SessionReply::WindowFull).
/// Owned sessions do not accept them.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum OrderedEntry {
    /// A producer's command. Its reply is not cached, so a duplicate gets
    /// [`ReplyGone`](super::SessionReply::ReplyGone).
    Command {
        /// The session.
        session: SessionId,
        /// The command's sequence number in its session, starting at 1.
        sequence: u64,
        /// The payload for the state machine.
        payload: Bytes,
    },
    /// A request whose predecessor must be applied or acknowledged. Its reply is cached like that
    /// of any other request. A `Client` does not propose it.
    Request {
        /// The session.
        session: SessionId,
        /// The request id, at least `first`.
        request: RequestId,
        /// The lowest request whose reply the client is still waiting for. At least 1.
        first: RequestId,
        /// The payload for the state machine.
        payload: Bytes,
    },
    /// Like `Request`, with a window of [`SESSION_CALLS_MAX`](crate::limits::SESSION_CALLS_MAX).
    Call {
        /// The session.
        session: SessionId,
        /// The request id, at least `first`.
        request: RequestId,
        /// The lowest request whose reply the client is still waiting for. At least 1.
        first: RequestId,
        /// The payload for the state machine.
        payload: Bytes,
    },
}

impl OrderedEntry {
    /// Returns the session of the entry.
    #[must_use]
    pub fn session(&self) -> SessionId {
        let (Self::Command { session, .. }
        | Self::Request { session, .. }
        | Self::Call { session, .. }) = self;
        *session
    }

    /// Returns the payload for the state machine.
    #[must_use]
    pub fn payload(&self) -> &Bytes {
        let (Self::Command { payload, .. }
        | Self::Request { payload, .. }
        | Self::Call { payload, .. }) = self;
        payload
    }

    /// Returns the bytes to propose.
    ///
    /// # Panics
    ///
    /// Panics if a request's id is below its `first`, or if `first` is 0.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        let mut out = BytesMut::new();
        match self {
            Self::Command { session, sequence, payload } => {
                out.put_slice(&prefix(COMMAND_BYTE, *session));
                out.put_u64_le(*sequence);
                out.put_slice(payload);
            }
            Self::Request { session, request, first, payload } => {
                put_request(&mut out, ORDERED_BYTE, *session, *request, *first, payload);
            }
            Self::Call { session, request, first, payload } => {
                out.put_slice(&prefix(CALL_BYTE, *session));
                out.put_slice(&call_numbers(request.0, *first));
                out.put_slice(payload);
            }
        }
        out.freeze()
    }

    /// Decodes an entry. Its payload is a slice of `bytes`.
    ///
    /// # Errors
    ///
    /// Returns [`Malformed`] if `bytes` is not a valid ordered entry.
    pub fn decode(bytes: &Bytes) -> Result<Self, Malformed> {
        let header = Header::decode(bytes).ok_or(Malformed("not an ordered entry"))?;
        Ok(Self::from_parts(header, bytes))
    }

    pub(super) fn from_parts(header: Header, entry: &Bytes) -> Self {
        let payload = entry.slice(header.bytes()..);
        match header {
            Header::Command(CommandHeader { session, sequence, .. }) => {
                Self::Command { session, sequence, payload }
            }
            Header::Request(RequestHeader { session, request, first, is_call: true, .. }) => {
                Self::Call { session, request, first, payload }
            }
            Header::Request(RequestHeader { session, request, first, .. }) => {
                Self::Request { session, request, first, payload }
            }
        }
    }

    /// Returns the payload for the state machine. Unlike [`decode`](Self::decode), it also reads the
    /// entries that a client sends together, which share one header.
    #[inline(always)]
    #[must_use]
    pub fn payload_of(entry: &[u8]) -> Option<&[u8]> {
        match RoundHeader::split(entry) {
            Some((_, member)) => member.get(1..),
            None => entry.get(Header::decode(entry)?.bytes()..),
        }
    }
}

/// Encodes `payloads` as commands of `session`, numbered from `sequence`. Returns `None` if they
/// exceed the batch limits.
#[must_use]
pub fn encode_commands(session: SessionId, sequence: u64, payloads: &Payloads) -> Option<Payloads> {
    let prefix = prefix(COMMAND_BYTE, session);
    with_headers(&prefix, |at| (sequence + at).to_le_bytes(), payloads)
}

/// Encodes `payloads` as calls of `session`, numbered from `request`. They must be within the
/// window that starts at `first`. Returns `None` if they exceed the batch limits.
#[must_use]
pub fn encode_calls(
    session: SessionId,
    request: RequestId,
    first: RequestId,
    payloads: &Payloads,
) -> Option<Payloads> {
    with_headers(&prefix(CALL_BYTE, session), |at| call_numbers(request.0 + at, first), payloads)
}

fn prefix(kind: u8, session: SessionId) -> Vec<u8> {
    let mut prefix = vec![kind];
    varint::put(&mut prefix, session.0);
    prefix
}

#[inline]
fn call_numbers(request: u64, first: RequestId) -> [u8; 10] {
    let distance = u16::try_from(request - first.0).expect("a call is within its window");
    let mut numbers = [0; 10];
    numbers[..8].copy_from_slice(&request.to_le_bytes());
    numbers[8..].copy_from_slice(&distance.to_le_bytes());
    numbers
}

/// Puts `prefix`, and the `numbers` for its position, in front of each payload.
fn with_headers<const N: usize>(
    prefix: &[u8],
    numbers: impl Fn(u64) -> [u8; N],
    payloads: &Payloads,
) -> Option<Payloads> {
    let bytes = packed_bytes(payloads) + payloads.len() * (prefix.len() + N);
    if bytes > BATCH_BYTES_MAX || !(1..=BATCH_COMMANDS_MAX).contains(&payloads.len()) {
        return None;
    }
    let mut packed = Buffer::with_capacity(bytes.next_power_of_two());
    for (payload, at) in payloads.iter().zip(0..) {
        let length =
            Some(prefix.len() + N + payload.len()).filter(|it| *it <= PAYLOAD_BYTES_MAX)?;
        packed.extend(&(length as u32).to_le_bytes());
        prefix.iter().for_each(|byte| packed.extend(&[*byte])); // too short for `memcpy`
        packed.extend(&numbers(at));
        packed.extend(payload);
    }
    Some(payloads::from_valid(payloads.len() as u32, packed.freeze()))
}

/// The fields that precede the payload of an ordered entry.
#[derive(Clone, Copy)]
pub(super) enum Header {
    Command(CommandHeader),
    Request(RequestHeader),
}

impl Header {
    #[inline]
    pub(super) fn decode(entry: &[u8]) -> Option<Self> {
        RequestHeader::decode(entry)
            .map(Self::Request)
            .or_else(|| CommandHeader::decode(entry).map(Self::Command))
    }

    /// Returns the encoded length.
    #[inline]
    fn bytes(self) -> usize {
        let (Self::Command(CommandHeader { bytes, .. })
        | Self::Request(RequestHeader { bytes, .. })) = self;
        bytes
    }
}

/// The fields that precede the payload of an ordered request or a call.
#[derive(Clone, Copy)]
pub(super) struct RequestHeader {
    pub(super) session: SessionId,
    pub(super) request: RequestId,
    pub(super) first: RequestId,
    pub(super) is_call: bool,
    /// The encoded length.
    pub(super) bytes: usize,
}

impl RequestHeader {
    #[inline(always)]
    pub(super) fn decode(entry: &[u8]) -> Option<Self> {
        let (&kind, mut rest) = entry.split_first()?;
        let (session, request, first) = match kind {
            ORDERED_BYTE => take_request(&mut rest).ok()?,
            CALL_BYTE => {
                let session = SessionId(positive(&mut rest).ok()?);
                let (&[request @ .., low, high], payload) = rest.split_first_chunk::<10>()?;
                let request = u64::from_le_bytes(request);
                let first = request.checked_sub(u16::from_le_bytes([low, high]).into());
                rest = payload;
                (session, RequestId(request), RequestId(first.filter(|first| *first > 0)?))
            }
            _ => return None,
        };
        let (is_call, bytes) = (kind == CALL_BYTE, entry.len() - rest.len());
        Some(Self { session, request, first, is_call, bytes })
    }
}

/// The fields that precede a command's payload.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct CommandHeader {
    pub(super) session: SessionId,
    /// The sequence number. It is below `u64::MAX`, so adding 1 cannot overflow.
    pub(super) sequence: u64,
    /// The encoded length.
    pub(super) bytes: usize,
}

impl CommandHeader {
    #[inline]
    pub(super) fn decode(entry: &[u8]) -> Option<Self> {
        let mut rest = entry.strip_prefix(&[COMMAND_BYTE])?;
        let session = SessionId(positive(&mut rest).ok()?);
        let (sequence, payload) = rest.split_first_chunk()?;
        let (sequence, bytes) = (u64::from_le_bytes(*sequence), entry.len() - payload.len());
        (1..u64::MAX).contains(&sequence).then_some(Self { session, sequence, bytes })
    }

    /// Counts this command, with which `entries` must begin, and its consecutive successors.
    pub(super) fn count_consecutive<'a>(self, entries: impl Iterator<Item = &'a [u8]>) -> usize {
        let mut entries = entries.peekable();
        let Some(&head) = entries.peek() else { return 0 };
        // Comparing bytes is faster than decoding. Up to 8 of them are compared as one word.
        let (prefix, word) = (&head[..self.bytes - 8], |bytes: &[u8]| {
            bytes.first_chunk().copied().map(u64::from_le_bytes)
        });
        let Some(unused_bits) = 64_usize.checked_sub(8 * prefix.len()) else { return 1 };
        let start = |entry| word(entry).map(|it| it << unused_bits);
        let follows = |&(entry, sequence): &(&'a [u8], u64)| {
            start(entry) == start(head)
                && entry.get(prefix.len()..).and_then(word) == Some(sequence)
        };
        entries.zip(self.sequence..u64::MAX).take_while(follows).count()
    }
}
