//! [`RoundHeader`]: the header that the entries of a round share. `round.rs` describes the format.

use crate::limits::BATCH_COMMANDS_MAX;
use crate::machine::layers::fields::{number, positive};
use crate::machine::layers::session::codec::{ROUND_BYTE, ROUND_CALL_BYTE, ROUND_COMMAND_BYTE};
use crate::machine::layers::session::{RequestId, SessionId};
use crate::machine::layers::varint;

/// The header that the entries of a round share.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RoundHeader {
    /// The number of entries.
    pub entries: u32,
    /// The session.
    pub session: SessionId,
    /// The sequence number or request id of the first entry.
    pub number: u64,
    /// The lowest call whose reply the client is still waiting for. For commands, it is `number`.
    pub first: RequestId,
}

impl RoundHeader {
    /// The byte before each command of a producer.
    pub const COMMAND: u8 = ROUND_COMMAND_BYTE;
    /// The byte before each call.
    pub const CALL: u8 = ROUND_CALL_BYTE;

    /// Creates a header from its fields.
    #[must_use]
    pub fn new(entries: u32, session: SessionId, number: u64, first: RequestId) -> Self {
        Self { entries, session, number, first }
    }

    /// Returns the bytes that precede the first member.
    #[must_use]
    pub fn encode(self) -> Vec<u8> {
        let mut out = Vec::with_capacity(32);
        out.push(ROUND_BYTE);
        out.extend(self.entries.to_le_bytes());
        varint::put_all(&mut out, [self.session.0, self.number, self.number - self.first.0]);
        out
    }

    /// Splits an entry of a round into its header, if it is the first, and its member.
    #[inline]
    #[must_use]
    pub fn split(entry: &[u8]) -> Option<(Option<Self>, &[u8])> {
        match entry {
            [Self::COMMAND | Self::CALL, ..] => Some((None, entry)),
            [ROUND_BYTE, rest @ ..] => Self::decode(rest).map(|(it, member)| (Some(it), member)),
            _ => None,
        }
    }

    fn decode(fields: &[u8]) -> Option<(Self, &[u8])> {
        let (entries, mut rest) = fields.split_first_chunk()?;
        let (session, start) = (positive(&mut rest).ok()?, number(&mut rest).ok()?);
        let distance = number(&mut rest).ok()?;
        let header =
            Self::checked([u32::from_le_bytes(*entries).into(), session, start, distance])?;
        matches!(rest, [Self::COMMAND | Self::CALL, ..]).then_some((header, rest))
    }

    /// Creates a header from its fields, if each member could be written with a header of its own.
    pub(super) fn checked([entries, session, number, distance]: [u64; 4]) -> Option<Self> {
        let first = RequestId(number.checked_sub(distance)?);
        let is_valid = (1..=BATCH_COMMANDS_MAX as u64).contains(&entries)
            && session.min(first.0) > 0
            && number.checked_add(entries)? - 1 - first.0 <= u16::MAX.into();
        is_valid.then_some(Self {
            entries: entries as u32,
            session: SessionId(session),
            number,
            first,
        })
    }
}
