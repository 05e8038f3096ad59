//! The encoding of a command that carries a request id, and of its reply.
//!
//! ```text
//! command = PREFIX | id | fingerprint | lifetime in milliseconds | the machine's command
//! reply   = 0 | index | the machine's reply      applied, by this entry or an earlier one
//!         | 1                                    applied earlier, and the reply was too large to keep
//!         | 2                                    the id belongs to another command
//!         | 3                                    the shard has no room for another id
//! ```

use coracle_base::LogIndex;

use super::reserved::reserved;
use super::wire::{Wire, put_slice, take_slice};
use crate::limits::ID_BYTES_MAX;

const PREFIX: [u8; 13] = reserved(0x40);

pub(crate) const APPLIED: u8 = 0;
pub(crate) const REPLY_GONE: u8 = 1;
pub(crate) const CONFLICT: u8 = 2;
pub(crate) const FULL: u8 = 3;
pub(crate) const POSTPONED: u8 = 4;

/// A command with a request id.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Identified<'a> {
    /// The id that the caller has chosen.
    pub id: &'a [u8],
    /// A hash of the command, which does not depend on its encoding.
    pub fingerprint: u64,
    /// How long the shard remembers the id.
    pub lifetime_ms: u64,
    /// The command for the machine.
    pub command: &'a [u8],
}

impl<'a> Identified<'a> {
    /// Creates a command from its parts.
    #[must_use]
    pub fn new(id: &'a [u8], fingerprint: u64, lifetime_ms: u64, command: &'a [u8]) -> Self {
        Self { id, fingerprint, lifetime_ms, command }
    }

    /// Returns true if `command` starts like one with an id.
    #[inline]
    #[must_use]
    pub fn is_in(command: &[u8]) -> bool {
        command.first() == Some(&PREFIX[0]) && command.starts_with(&PREFIX)
    }

    /// Returns the encoding.
    #[must_use]
    pub fn encode(self) -> Vec<u8> {
        let mut out = Vec::with_capacity(40 + self.id.len() + self.command.len());
        out.extend_from_slice(&PREFIX);
        put_slice(self.id, &mut out);
        self.fingerprint.put(&mut out);
        self.lifetime_ms.put(&mut out);
        out.extend_from_slice(self.command);
        out
    }

    /// Returns `None` for any other command.
    #[inline]
    #[must_use]
    pub fn decode(command: &'a [u8]) -> Option<Self> {
        Self::is_in(command).then(|| Self::decode_fields(&command[PREFIX.len()..]))?
    }

    fn decode_fields(mut rest: &'a [u8]) -> Option<Self> {
        let id = take_slice(&mut rest).filter(|it| it.len() <= ID_BYTES_MAX)?;
        let (fingerprint, lifetime_ms) = (u64::take(&mut rest)?, u64::take(&mut rest)?);
        Some(Self { id, fingerprint, lifetime_ms, command: rest })
    }

    /// Returns the part of `command` that is for the machine.
    #[inline]
    pub fn strip(command: &'a [u8]) -> &'a [u8] {
        Self::decode(command).map_or(command, |it| it.command)
    }
}

/// The reply to a command with an id.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum IdReply<'a> {
    /// The entry at this index has applied the command, with this reply.
    Applied(LogIndex, &'a [u8]),
    /// An earlier entry has applied it, and the reply was too large to keep.
    ReplyGone,
    /// The id belongs to another command.
    Conflict,
    /// The shard has no room for another id.
    Full,
    /// The command has failed because the outbox is full or closed, and the id is still unused.
    Postponed,
}

impl<'a> IdReply<'a> {
    /// Decodes a reply.
    #[must_use]
    pub fn decode(reply: &'a [u8]) -> Option<Self> {
        Some(match reply.split_first()? {
            (&APPLIED, rest) => {
                let (index, rest) = rest.split_first_chunk()?;
                Self::Applied(LogIndex(u64::from_le_bytes(*index)), rest)
            }
            (&REPLY_GONE, []) => Self::ReplyGone,
            (&CONFLICT, []) => Self::Conflict,
            (&FULL, []) => Self::Full,
            (&POSTPONED, []) => Self::Postponed,
            _ => return None,
        })
    }
}
