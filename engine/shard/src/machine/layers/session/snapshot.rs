//! The sessions [`Section`] of a snapshot.
//!
//! ```text
//! section = "CSE1" | six limits | wall clock | session clock | records | [round] | session ... | crc
//! round   = 0 | next index | entries | session | number | number - first    inside a round only
//! session = id | last use - id | idle time | [0 | indexes] | first | replies | reply ...
//!         | id | last use | idle time | first | replies | owner | reply ...    if id >= 2^62
//! reply   = id - first | 0, or length + 1 followed by the bytes
//! ```
//!
//! Sessions and replies are ordered by id, so equal tables have equal encodings.

use std::sync::Arc;

use bytes::BufMut;
use coracle_base::LogIndex;
use coracle_wal::sometimes;

use crate::limits::{SESSION_CALLS_MAX, SESSION_REPLY_BYTES_MAX, SESSIONS_MAX};
use crate::machine::layers::section::{
    DecodeError, Records, Section, check_limits, take_bytes, take_numbers,
};
use crate::machine::layers::session::replies::Replies;
use crate::machine::layers::session::table::{Session, SessionTable};
use crate::machine::layers::session::{
    KnownIndexes, Owner, RequestId, RoundHeader, SessionId, SessionLimits,
};
use crate::machine::layers::varint;

/// The decoder's state between two records.
#[derive(Debug, Default)]
pub struct Cursor {
    /// The id of the most recently decoded session.
    id: u64,
    /// The session being decoded, and the number of its replies that are still to be read.
    open: Option<(Session, u64)>,
}

impl Section for SessionTable {
    const MAGIC: &'static [u8; 4] = b"CSE1";
    const NAME: &'static str = "sessions section";
    type Cursor = Cursor;

    /// Captures the current sessions by cloning one pointer per session.
    fn encode(&self, header: &mut Vec<u8>) -> Records {
        let sessions = self.share();
        let (wall_ms, clock_ms) = self.clocks();
        self.limits().encode(header);
        let mut round = self.round.0;
        varint::put_all(header, [wall_ms, clock_ms, (round.iter().len() + sessions.len()) as u64]);
        let mut sessions = sessions.into_iter();
        // The session whose replies are being written, and the position at which to continue.
        let mut open: Option<(Arc<Session>, usize)> = None;
        Box::new(move |out| {
            if let Some((next, RoundHeader { entries, session, number, first })) = round.take() {
                varint::put_all(
                    out,
                    [0, next.0, entries.into(), session.0, number, number - first.0],
                );
                return true;
            }
            if let Some((session, from)) = &mut open
                && let Some((request, reply)) = session.replies.nth(*from)
            {
                sometimes!(session_replies_in_snapshot);
                let length = reply.map_or(0, |reply| reply.len() as u64 + 1);
                varint::put_all(out, [request.0 - session.first.0, length]);
                out.put_slice(reply.unwrap_or_default());
                *from += 1;
                return true;
            }
            let Some((id, session)) = sessions.next() else { return false };
            let (used, idle_ms) = (session.used.0 - base_index(id), clock_ms - session.used_ms);
            varint::put_all(out, [id.0, used, idle_ms]);
            if let Some(indexes) = &session.indexes {
                out.push(0);
                indexes.put(out);
            }
            varint::put_all(out, [session.first.0, session.replies.len() as u64]);
            if let Some(owner) = session.owner {
                varint::put(out, owner.0);
            }
            open = Some((session, 0));
            true
        })
    }

    fn decode_header(rest: &mut &[u8]) -> Result<(Self, u64), DecodeError> {
        let limits = check_limits(SessionLimits::take(rest), SessionLimits::flaw)?;
        let [wall_ms, clock_ms, records] = take_numbers(rest)?;
        if records > limits.sessions.min(SESSIONS_MAX) + 1 {
            return Err("too many sessions".into());
        }
        Ok((Self::restored(limits, wall_ms, clock_ms), records))
    }

    fn decode_record(&mut self, cursor: &mut Cursor, rest: &mut &[u8]) -> Result<u64, DecodeError> {
        let nested = if let Some((session, replies)) = &mut cursor.open {
            decode_reply(session, rest)?;
            *replies -= 1;
            0
        } else if rest.first() == Some(&0) && cursor.id == 0 && self.round.0.is_none() {
            let [_, next, fields @ ..] = take_numbers::<6>(rest)?;
            self.round.0 =
                Some((LogIndex(next), RoundHeader::checked(fields).ok_or("its round is invalid")?));
            0
        } else if self.len() as u64 >= self.limits().sessions {
            return Err("too many sessions".into());
        } else {
            decode_session(cursor, self.clocks().1, rest)?
        };
        if let Some((session, _)) = cursor.open.take_if(|(_, replies)| *replies == 0)
            && !self.insert(SessionId(cursor.id), session)
        {
            return Err("two sessions were last used by the same entry".into());
        }
        Ok(nested)
    }
}

/// Returns the log index from which the encoding counts a session's last use.
fn base_index(id: SessionId) -> u64 {
    if id.is_owned() { 0 } else { id.0 }
}

/// Decodes a session into `cursor`, and returns the number of its replies.
fn decode_session(
    cursor: &mut Cursor,
    clock_ms: u64,
    rest: &mut &[u8],
) -> Result<u64, DecodeError> {
    let [id, used, idle_ms] = take_numbers(rest)?;
    let mut indexes = None;
    if let Some(after_marker) = rest.strip_prefix(&[0]) {
        *rest = after_marker;
        indexes = Some(KnownIndexes::take(rest)?);
    }
    let [first, replies] = take_numbers(rest)?;
    let is_owned = SessionId(id).is_owned();
    let owner = if is_owned { Some(Owner(take_numbers::<1>(rest)?[0])) } else { None };
    let used = base_index(SessionId(id)).checked_add(used);
    let used = LogIndex(used.ok_or("a session's last-use index overflows")?);
    let used_ms = clock_ms.checked_sub(idle_ms).ok_or("a session's idle time exceeds the clock")?;
    if id <= cursor.id || first == 0 || replies > SESSION_CALLS_MAX {
        return Err(
            "a session is out of order, starts at request 0, or has too many replies".into()
        );
    }
    let first = RequestId(first);
    let session = Session { owner, used, used_ms, first, replies: Replies::default(), indexes };
    *cursor = Cursor { id, open: Some((session, replies)) };
    Ok(replies)
}

/// Decodes a cached reply into `session`.
fn decode_reply(session: &mut Session, rest: &mut &[u8]) -> Result<(), DecodeError> {
    let [offset, length] = take_numbers(rest)?;
    let request = RequestId(session.first.0.checked_add(offset).ok_or("a request id overflows")?);
    if session.replies.last() >= Some(request) {
        return Err("replies are out of order".into());
    }
    let reply = match length.checked_sub(1) {
        None => None,
        Some(length) if length <= SESSION_REPLY_BYTES_MAX => Some(take_bytes(rest, length)?),
        Some(_) => return Err("a reply is too large".into()),
    };
    session.replies.insert(request, reply.as_deref());
    Ok(())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;
    use crate::machine::layers::section::SectionWriter;
    use crate::machine::layers::session::ordered::CommandHeader;
    use crate::machine::layers::session::table::Admission;
    use crate::machine::layers::testing::{
        assert_damage_is_detected, chunks_with, encode, round_trip,
    };

    fn table() -> SessionTable {
        let mut table = SessionTable::default();
        table.tick(5000);
        for index in [3, 4, 9] {
            table.open(LogIndex(index));
        }
        for (at, session, request) in [(10, 4, 1), (11, 9, 3), (12, 9, u64::MAX), (13, 9, 1)] {
            let id = SessionId(session);
            let first = RequestId(if request == u64::MAX { request } else { 1 });
            match table.admit(LogIndex(at), id, (RequestId(request), false), first) {
                Admission::Apply => table.applied(id, RequestId(request), &[7; 100]),
                other => assert_eq!(other, Admission::Acknowledged),
            }
            table.tick(5000 + at);
        }
        table.applied(SessionId(3), RequestId(2), &[0; 20_000]);
        let session = table.open(LogIndex(14));
        table.use_ordered(LogIndex(15), session).unwrap().indexes();
        table.applied_commands(LogIndex(20), CommandHeader { session, sequence: 1, bytes: 0 }, 2);
        table.assert_whole();
        table
    }

    #[test]
    fn tables_round_trip_in_chunks_of_any_size() {
        for table in [table(), SessionTable::default()] {
            round_trip(&table).iter().for_each(SessionTable::assert_whole);
        }
    }

    #[test]
    fn later_changes_do_not_affect_a_writer() {
        let mut table = table();
        let whole = encode(&table);
        let writer = SectionWriter::new(&table);
        let mut index = 100;
        let written = chunks_with(writer, 20, || {
            index += 1;
            let id = table.open(LogIndex(index));
            table.applied(id, RequestId(1), b"new");
            table.close(SessionId(4));
            index += 1;
            table.keep_alive(LogIndex(index), SessionId(9), RequestId(2));
            table.tick(index * 1000);
        });
        assert_eq!(written.concat(), whole);
    }

    #[test]
    fn damage_is_detected() {
        assert_damage_is_detected(&table());
    }
}
