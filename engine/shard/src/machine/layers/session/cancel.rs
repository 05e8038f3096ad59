//! [`Cancellation`]: settles a call whose outcome is unknown, without applying it.
//!
//! ```text
//! cancellation = 0xEF | session | request | request - first | token u64 LE
//! ```
//!
//! The session treats it as the call with that number, whose reply is the token. Whichever of the two
//! comes first takes the number, and the other gets its reply. A leader without room for the call
//! still accepts this entry.

use bytes::{Bytes, BytesMut};

use super::codec::{CANCEL_BYTE, put_request, take_request};
use super::{KnownIndexes, RequestId, SessionId};

/// Returns true for the entries with which a client learns the outcome of earlier ones. They do not
/// reach the state machine.
pub fn settles_outcome(entry: &[u8]) -> bool {
    Cancellation::decode(entry).is_some() || KnownIndexes::decode_request(entry).is_some()
}

/// Takes the place of a call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Cancellation {
    /// The session.
    pub session: SessionId,
    /// The call.
    pub request: RequestId,
    /// The lowest call whose reply the client is still waiting for.
    pub first: RequestId,
    /// Random bytes, by which the client tells this entry's reply from that of the state machine.
    pub token: [u8; 8],
}

impl Cancellation {
    /// Returns the bytes to propose.
    #[must_use]
    pub fn encode(
        session: SessionId,
        request: RequestId,
        first: RequestId,
        token: [u8; 8],
    ) -> Bytes {
        let mut out = BytesMut::new();
        put_request(&mut out, CANCEL_BYTE, session, request, first, &token);
        out.freeze()
    }

    /// Returns `None` for any other entry.
    #[must_use]
    pub fn decode(entry: &[u8]) -> Option<Self> {
        let mut rest = entry.strip_prefix(&[CANCEL_BYTE])?;
        let (session, request, first) = take_request(&mut rest).ok()?;
        Some(Self { session, request, first, token: rest.try_into().ok()? })
    }
}
