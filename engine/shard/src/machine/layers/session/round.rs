//! Consecutive [ordered entries](OrderedEntry) that share one header.
//!
//! ```text
//! first entry   = 0xEC | entries u32 LE | session | number | number - first | member
//! later entries = member
//! member        = 0xED | payload      a producer's command
//!               | 0xEE | payload      a call
//! ```
//!
//! Each member has exactly the effect of the command or call with the next number. It counts only at
//! the log index right after its predecessor, and is malformed anywhere else.
//!
//! | what can separate the members | why that is safe |
//! |---|---|
//! | a new leader keeps only a prefix | its no-op takes the next index, which ends the round |
//! | a snapshot falls between two | it stores the [`OpenRound`] |
//! | the leader refuses or defers some | it first gives each a header of its own; see [`separate`] |

use bytes::Bytes;
use coracle_base::{LogIndex, Payloads};

use crate::machine::layers::session::ordered::{CommandHeader, Header, RequestHeader};
use crate::machine::layers::session::{OrderedEntry, RequestId, RoundHeader};

/// The most that [`separate`] adds to an entry.
pub const SEPARATE_BYTES_MAX: usize = 20;

/// The members of a round that are still to come, and the index of the next one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct OpenRound(pub(super) Option<(LogIndex, RoundHeader)>);

impl OpenRound {
    /// Returns the header that applies to the entry at `index` if it belongs to a round, and moves
    /// past that entry.
    #[inline]
    pub(super) fn take(&mut self, index: LogIndex, entry: &[u8]) -> Option<Header> {
        self.enter(index, entry).map(|(header, _)| header).inspect(|_| self.advance(1))
    }

    /// Like [`Self::peek`], but an entry that starts a round also opens it.
    #[inline]
    pub(super) fn enter(&mut self, index: LogIndex, entry: &[u8]) -> Option<(Header, usize)> {
        let (header, member) = RoundHeader::split(entry)?;
        self.0 = header.map(|header| (index, header)).or(self.0);
        self.peek(index, member, entry.len() - member.len())
    }

    /// If `member` continues the round at `index`, returns its header and the number of members that
    /// are left. `offset` is its position in its entry.
    #[inline]
    fn peek(&self, index: LogIndex, member: &[u8], offset: usize) -> Option<(Header, usize)> {
        let (_, RoundHeader { entries, session, number, first }) =
            self.0.filter(|(next, _)| *next == index)?;
        let (request, bytes) = (RequestId(number), offset + 1);
        let header = match *member.first()? {
            RoundHeader::COMMAND => {
                Header::Command(CommandHeader { session, sequence: number, bytes })
            }
            RoundHeader::CALL => {
                Header::Request(RequestHeader { session, request, first, is_call: true, bytes })
            }
            _ => return None,
        };
        Some((header, entries as usize))
    }

    /// Moves past `count` members.
    pub(super) fn advance(&mut self, count: usize) {
        self.0.take_if(|(next, rest)| {
            next.0 = next.0.wrapping_add(count as u64);
            rest.number += count as u64;
            rest.entries -= count as u32;
            rest.entries == 0
        });
    }
}

/// Gives each call of a round a header of its own.
pub fn separate(entries: &Payloads) -> impl Iterator<Item = Bytes> {
    let mut round = OpenRound::default();
    entries.iter_shared().zip(0..).map(move |(entry, at)| match round.take(LogIndex(at), &entry) {
        Some(header) => OrderedEntry::from_parts(header, &entry).encode(),
        None => entry,
    })
}

/// Returns the position of an entry that looks like a member, in a batch that is not a round.
pub fn find_stray(batch: &Payloads) -> Option<usize> {
    match RoundHeader::split(batch.iter().next()?) {
        Some((Some(header), _)) if header.entries as usize == batch.len() => None,
        _ => batch.iter().position(|entry| matches!(RoundHeader::split(entry), Some((None, _)))),
    }
}
