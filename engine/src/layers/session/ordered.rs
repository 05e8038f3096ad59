//! Session entries that are applied strictly in sequence order.
//!
//! ```text
//! command          = 0xE9 | session | sequence u64 LE | payload
//! ordered request  = 0xEA | session | request | request - first | payload
//! ```
//!
//! The sequence has a fixed width, so all commands of a session have headers of the same length.

use bytes::{BufMut, Bytes, BytesMut};

use crate::layers::fields::{Malformed, positive};
use crate::layers::session::codec::{COMMAND_BYTE, ORDERED_BYTE, put_request, take_request};
use crate::layers::session::{RequestId, SessionId};
use crate::layers::varint;
use crate::payloads::LENGTH_BYTES;
use crate::{Payloads, Replies, SealedBatch};

/// A session entry that is applied only after its predecessor. [`Sessions`](super::Sessions)
/// accepts these in addition to [`Entry`](super::Entry).
///
/// An entry that would leave a gap gets the reply [`WindowFull`](super::SessionReply::WindowFull).
/// Nodes with a peer protocol older than 7 reject these entries, so all nodes must be upgraded
/// before one is proposed. Owned sessions do not accept them.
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
    /// of any other request.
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
}

impl OrderedEntry {
    /// Returns true if `bytes` start like an ordered entry.
    pub(super) fn has_prefix(bytes: &[u8]) -> bool {
        matches!(bytes.first(), Some(&(COMMAND_BYTE | ORDERED_BYTE)))
    }

    /// Returns the session of the entry.
    #[must_use]
    pub fn session(&self) -> SessionId {
        let (Self::Command { session, .. } | Self::Request { session, .. }) = self;
        *session
    }

    /// Returns the payload for the state machine.
    #[must_use]
    pub fn payload(&self) -> &Bytes {
        let (Self::Command { payload, .. } | Self::Request { payload, .. }) = self;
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
                out.put_slice(&command_prefix(*session));
                out.put_u64_le(*sequence);
                out.put_slice(payload);
            }
            Self::Request { session, request, first, payload } => {
                put_request(&mut out, ORDERED_BYTE, *session, *request, *first, payload);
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
        if let Some(mut rest) = bytes.strip_prefix(&[ORDERED_BYTE]) {
            let (session, request, first) = take_request(&mut rest)?;
            return Ok(Self::Request { session, request, first, payload: bytes.slice_ref(rest) });
        }
        let header = CommandHeader::decode(bytes).ok_or(Malformed("not an ordered entry"))?;
        let CommandHeader { session, sequence, bytes: header_bytes } = header;
        Ok(Self::Command { session, sequence, payload: bytes.slice(header_bytes..) })
    }

    /// Encodes `payloads` as commands of `session`, numbered from `sequence`, in a batch that
    /// requests only the last reply. Returns `None` if they exceed the batch limits.
    #[doc(hidden)]
    #[must_use]
    pub fn encode_commands(
        session: SessionId,
        sequence: u64,
        payloads: &Payloads,
    ) -> Option<SealedBatch> {
        let mut header = [&[0; LENGTH_BYTES][..], &command_prefix(session), &[0; 8]].concat();
        let (header_bytes, sequence_at) = (header.len() - LENGTH_BYTES, header.len() - 8);
        let mut packed =
            Vec::with_capacity(payloads.packed_bytes() + payloads.len() * header_bytes);
        for (payload, sequence) in payloads.iter().zip(sequence..) {
            let length = u32::try_from(header_bytes + payload.len()).ok()?;
            header[..LENGTH_BYTES].copy_from_slice(&length.to_le_bytes());
            header[sequence_at..].copy_from_slice(&sequence.to_le_bytes());
            packed.extend_from_slice(&header);
            packed.extend_from_slice(payload);
        }
        SealedBatch::from_packed(payloads.len() as u32, packed.into(), Replies::Last)
    }
}

fn command_prefix(session: SessionId) -> Vec<u8> {
    let mut prefix = vec![COMMAND_BYTE];
    varint::put(&mut prefix, session.0);
    prefix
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

    /// Counts the leading entries of `entries` that are this command and its consecutive
    /// successors.
    pub(super) fn count_consecutive<'a>(self, entries: impl Iterator<Item = &'a [u8]>) -> usize {
        let expected = (self.sequence..u64::MAX).map(|sequence| Self { sequence, ..self });
        entries.zip(expected).take_while(|(entry, it)| Self::decode(entry) == Some(*it)).count()
    }
}
