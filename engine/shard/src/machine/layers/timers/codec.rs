//! Encoding of timer entries and replies.
//!
//! ```text
//! entry    = 0xD0 | kind          version 1 is the high half 0xD
//!   0 plain                       | payload
//!   1 set                         | time, milliseconds since 1970 | payload
//!   2 cancel                      | timer
//!   3 fire                        | timer | wall clock of the leader, milliseconds since 1970
//!   4 configure                   | the three limits in their order
//! reply    = 0xD0 | status
//!   0 applied                     | reply of the machine
//!   1 set                         | timer
//!   2 done
//!   3 fired                       | reply of the machine
//!   4 unknown timer
//!   5 not due
//!   6 full
//!   7 too large
//!   8 malformed
//! ```
//!
//! All numbers are LEB128 in their shortest form. An entry is valid if and only if all its fields
//! are present, no bytes follow them, ids are at least 1 and limits are valid.

use bytes::{BufMut, Bytes, BytesMut};

pub use crate::machine::layers::fields::Malformed;
use crate::machine::layers::fields::{self, ended, head, number, positive};
use crate::machine::layers::timers::TimerId;
use crate::machine::layers::timers::bounds::TimerLimits;
use crate::machine::layers::varint;

/// The format version, stored in the high nibble of the first byte.
pub(super) const VERSION: u8 = 0xd0;

pub(crate) const MALFORMED_BYTE: u8 = VERSION | status::MALFORMED;

mod kind {
    pub const PLAIN: u8 = 0;
    pub const SET: u8 = 1;
    pub const CANCEL: u8 = 2;
    pub const FIRE: u8 = 3;
    pub const CONFIGURE: u8 = 4;
}

mod status {
    pub const APPLIED: u8 = 0;
    pub const SET: u8 = 1;
    pub const DONE: u8 = 2;
    pub const FIRED: u8 = 3;
    pub const UNKNOWN_TIMER: u8 = 4;
    pub const NOT_DUE: u8 = 5;
    pub const FULL: u8 = 6;
    pub const TOO_LARGE: u8 = 7;
    pub const MALFORMED: u8 = 8;
}

/// The first byte of the reply to an entry that was passed to the inner machine. The machine's
/// reply follows it.
pub(crate) const APPLIED_BYTE: u8 = VERSION | status::APPLIED;

/// The first byte of the reply for a timer that fired. The machine's reply follows it.
pub(crate) const FIRED_BYTE: u8 = VERSION | status::FIRED;

/// A log entry in the format of [`Timers`](crate::wrappers::Timers).
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Entry {
    /// A payload that is passed to the inner machine immediately.
    Plain(Bytes),
    /// Sets a timer that passes a payload to the inner machine later.
    Set {
        /// The deadline on the leader's wall clock, in milliseconds since the Unix epoch. A
        /// deadline in the past fires immediately.
        at_ms: u64,
        /// The payload that the inner machine receives when the timer fires.
        payload: Bytes,
    },
    /// Cancels a timer.
    Cancel {
        /// The timer.
        timer: TimerId,
    },
    /// Fires a timer whose deadline the leader's clock has reached.
    Fire {
        /// The timer.
        timer: TimerId,
        /// The leader's wall clock, in milliseconds since the Unix epoch.
        now_ms: u64,
    },
    /// Sets new limits.
    Configure(TimerLimits),
}

impl Entry {
    /// Returns `true` if the first byte marks `bytes` as a timer entry. The rest is not validated.
    #[must_use]
    pub(crate) fn has_prefix(bytes: &[u8]) -> bool {
        fields::has_version(VERSION, bytes)
    }

    /// Encodes the entry as a payload to propose.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        let mut bytes = BytesMut::new();
        let out = &mut bytes;
        match self {
            Self::Plain(payload) => fields::put(out, VERSION | kind::PLAIN, [], payload),
            Self::Set { at_ms, payload } => {
                fields::put(out, VERSION | kind::SET, [*at_ms], payload)
            }
            Self::Cancel { timer } => fields::put(out, VERSION | kind::CANCEL, [timer.0], &[]),
            Self::Fire { timer, now_ms } => {
                fields::put(out, VERSION | kind::FIRE, [timer.0, *now_ms], &[]);
            }
            Self::Configure(limits) => {
                out.put_u8(VERSION | kind::CONFIGURE);
                limits.encode(out);
            }
        }
        bytes.freeze()
    }

    /// Decodes an entry. Payloads are slices of `bytes`.
    ///
    /// # Errors
    ///
    /// Returns [`Malformed`] for any input that [`Entry::encode`] cannot produce.
    pub fn decode(bytes: &Bytes) -> Result<Self, Malformed> {
        let mut rest = &bytes[..];
        let kind = head(VERSION, &mut rest, "not a timer entry")?;
        let entry = match kind {
            kind::PLAIN => return Ok(Self::Plain(bytes.slice(1..))),
            kind::SET => {
                let at_ms = number(&mut rest)?;
                let payload = bytes.slice(bytes.len() - rest.len()..);
                return Ok(Self::Set { at_ms, payload });
            }
            kind::CANCEL => Self::Cancel { timer: TimerId(positive(&mut rest)?) },
            kind::FIRE => {
                Self::Fire { timer: TimerId(positive(&mut rest)?), now_ms: number(&mut rest)? }
            }
            kind::CONFIGURE => {
                let limits = TimerLimits::take(&mut rest)?;
                if limits.flaw().is_some() {
                    return Err(Malformed("invalid timer limits"));
                }
                Self::Configure(limits)
            }
            _ => return Err(Malformed("unknown entry kind")),
        };
        ended(rest)?;
        Ok(entry)
    }
}

/// The reply to a timer entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TimerReply {
    /// The payload was applied. Contains the inner machine's reply.
    Applied(Bytes),
    /// The timer was set.
    Set(TimerId),
    /// A timer was cancelled, or new limits were set.
    Done,
    /// A timer fired. Contains the inner machine's reply, which only the proposer of the fire entry
    /// receives.
    Fired(Bytes),
    /// The timer does not exist: it has fired, was cancelled or was never set.
    UnknownTimer,
    /// The timer's deadline has not been reached.
    NotDue,
    /// The limit on the number or total size of timers is reached. The timer was not set.
    Full,
    /// The payload exceeds the limit for one timer. The timer was not set.
    TooLarge,
    /// The entry is not a valid timer entry and was not applied.
    Malformed,
}

impl TimerReply {
    /// Appends the encoded reply to `out`.
    pub fn encode(&self, out: &mut BytesMut) {
        let status = match self {
            Self::Applied(_) => status::APPLIED,
            Self::Set(_) => status::SET,
            Self::Done => status::DONE,
            Self::Fired(_) => status::FIRED,
            Self::UnknownTimer => status::UNKNOWN_TIMER,
            Self::NotDue => status::NOT_DUE,
            Self::Full => status::FULL,
            Self::TooLarge => status::TOO_LARGE,
            Self::Malformed => status::MALFORMED,
        };
        out.put_u8(VERSION | status);
        match self {
            Self::Applied(reply) | Self::Fired(reply) => out.put_slice(reply),
            Self::Set(timer) => varint::put(out, timer.0),
            _ => {}
        }
    }

    /// Decodes a reply. The inner machine's reply is a slice of `bytes`.
    ///
    /// # Errors
    ///
    /// Returns [`Malformed`] if `bytes` is not a valid reply.
    pub fn decode(bytes: &Bytes) -> Result<Self, Malformed> {
        let mut rest = &bytes[..];
        let reply = match head(VERSION, &mut rest, "not a timer reply")? {
            status::APPLIED => return Ok(Self::Applied(bytes.slice(1..))),
            status::FIRED => return Ok(Self::Fired(bytes.slice(1..))),
            status::SET => Self::Set(TimerId(positive(&mut rest)?)),
            status::DONE => Self::Done,
            status::UNKNOWN_TIMER => Self::UnknownTimer,
            status::NOT_DUE => Self::NotDue,
            status::FULL => Self::Full,
            status::TOO_LARGE => Self::TooLarge,
            status::MALFORMED => Self::Malformed,
            _ => return Err(Malformed("unknown status")),
        };
        ended(rest)?;
        Ok(reply)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::machine::layers::testing::{assert_canonical, bytes_starting_with};

    #[test]
    fn entries_are_these_bytes() {
        let timer = TimerId(300);
        let limits = TimerLimits { timers: 1, payload_bytes: 2, bytes: 3 };
        let payload = Bytes::from_static(b"ab");
        let entries: [(Entry, &[u8]); 6] = [
            (Entry::Plain(payload.clone()), b"\xd0ab"),
            (Entry::Set { at_ms: 129, payload }, b"\xd1\x81\x01ab"),
            (Entry::Set { at_ms: 0, payload: Bytes::new() }, b"\xd1\x00"),
            (Entry::Cancel { timer }, b"\xd2\xac\x02"),
            (Entry::Fire { timer, now_ms: 129 }, b"\xd3\xac\x02\x81\x01"),
            (Entry::Configure(limits), b"\xd4\x01\x02\x03"),
        ];
        for (entry, bytes) in entries {
            assert_eq!(entry.encode(), bytes, "{entry:?}");
            assert_eq!(Entry::decode(&Bytes::from_static(bytes)), Ok(entry));
        }
    }

    #[test]
    fn replies_are_these_bytes() {
        let replies: [(TimerReply, &[u8]); 9] = [
            (TimerReply::Applied(Bytes::from_static(b"ab")), b"\xd0ab"),
            (TimerReply::Set(TimerId(300)), b"\xd1\xac\x02"),
            (TimerReply::Done, b"\xd2"),
            (TimerReply::Fired(Bytes::from_static(b"ab")), b"\xd3ab"),
            (TimerReply::UnknownTimer, b"\xd4"),
            (TimerReply::NotDue, b"\xd5"),
            (TimerReply::Full, b"\xd6"),
            (TimerReply::TooLarge, b"\xd7"),
            (TimerReply::Malformed, b"\xd8"),
        ];
        for (reply, bytes) in replies {
            let mut out = BytesMut::new();
            reply.encode(&mut out);
            assert_eq!(out, bytes, "{reply:?}");
            assert_eq!(TimerReply::decode(&out.freeze()), Ok(reply));
        }
    }

    #[test]
    fn malformed_entries_are_rejected() {
        let wrong: [&[u8]; 12] = [
            b"",
            b"\x00",
            b"\xe0ab",        // a session entry
            b"\xd5",          // a future kind
            b"\xd1",          // truncated
            b"\xd1\xff",      // truncated
            b"\xd1\x81\x00",  // not the shortest form
            b"\xd2\x00",      // timer 0
            b"\xd2\x01\x01",  // trailing bytes
            b"\xd3\x01",      // truncated
            b"\xd3\x01\x01x", // trailing bytes
            b"\xd4\xff\xff\xff\x7f\x02\x03",
        ];
        for bytes in wrong {
            assert!(Entry::decode(&Bytes::from_static(bytes)).is_err(), "{bytes:x?}");
        }
    }

    proptest! {
        #[test]
        fn any_bytes_round_trip_or_are_rejected(bytes in bytes_starting_with(0xd0..=0xd8)) {
            for bytes in bytes {
                assert_canonical(&bytes, Entry::decode, |entry, out| out.put(entry.encode()));
                assert_canonical(&bytes, TimerReply::decode, TimerReply::encode);
            }
        }
    }
}
