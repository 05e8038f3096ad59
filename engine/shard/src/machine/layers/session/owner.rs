//! Sessions that belong to an owner, such as a user of the server.
//!
//! The proposer chooses an owned session's id at random from a range above all log indexes. A
//! cluster restored from a backup reuses log indexes, but not these ids. Every entry of an owned
//! session names its owner. An entry with a different owner, or none, is treated as if the session
//! did not exist.

use bytes::{Buf, BufMut, Bytes, BytesMut};

use crate::machine::layers::fields::{Malformed, ended, positive};
use crate::machine::layers::session::codec::{OPEN_BYTE, OWNED_BYTE};
use crate::machine::layers::session::{Entry, SessionId};
use crate::machine::layers::varint;

/// Smallest id of an owned session. The largest still fits an `i64`.
const OWNED_ID_MIN: u64 = 1 << 62;

/// Identifies the owner of a session. The service that proposes the entries must authenticate the
/// owner.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Owner(pub(crate) u64);

impl Owner {
    /// Creates an owner from a number that is unique to that owner.
    #[must_use]
    pub fn new(number: u64) -> Self {
        Self(number)
    }
}

impl SessionId {
    /// Returns the id for a new owned session, made from 62 bits of `random`.
    #[must_use]
    pub fn owned(random: u64) -> Self {
        Self(OWNED_ID_MIN | (random % OWNED_ID_MIN))
    }

    pub(crate) fn is_owned(self) -> bool {
        self.0 >= OWNED_ID_MIN
    }
}

impl Entry {
    /// Encodes an entry that opens, uses or closes `session` on behalf of `owner`. If `session` is
    /// not an [owned](SessionId::owned) id, this is the same as [`Entry::encode`].
    ///
    /// Propose the entry that opens an owned session only once.
    #[must_use]
    pub fn encode_as(&self, owner: Owner, session: SessionId) -> Bytes {
        let mut out = BytesMut::new();
        if session.is_owned() {
            out.put_u8(OWNED_BYTE);
            out.put_u64_le(owner.0);
        }
        self.put(&mut out);
        if session.is_owned() && *self == Self::Open {
            varint::put(&mut out, session.0);
        }
        out.freeze()
    }

    /// Like [`Entry::decode`], but also decodes the entries of owned sessions and returns their
    /// owner and session.
    ///
    /// # Errors
    ///
    /// Returns [`Malformed`] for any input that [`Entry::encode_as`] cannot produce.
    pub fn decode_owned(bytes: &Bytes) -> Result<(Self, Option<(Owner, SessionId)>), Malformed> {
        let Some(mut rest) = bytes.strip_prefix(&[OWNED_BYTE]) else {
            return Ok((Self::decode(bytes)?, None));
        };
        let owner = Owner(rest.try_get_u64_le().map_err(|_| Malformed("the owner is truncated"))?);
        let (entry, session) = match rest.strip_prefix(&[OPEN_BYTE]) {
            Some(mut rest) => {
                let session = SessionId(positive(&mut rest)?);
                ended(rest)?;
                (Self::Open, Some(session))
            }
            None => {
                let entry = Self::decode(&bytes.slice_ref(rest))?;
                let session = entry.session();
                (entry, session)
            }
        };
        match session.filter(|session| session.is_owned()) {
            Some(session) => Ok((entry, Some((owner, session)))),
            None => Err(Malformed("an owner needs an owned session")),
        }
    }

    /// Returns the payload for the state machine, if the entry has one.
    pub(super) fn into_command(self) -> Option<Bytes> {
        match self {
            Self::Plain(payload)
            | Self::Request { payload, .. }
            | Self::RequestInTurn { payload, .. } => Some(payload),
            _ => None,
        }
    }

    /// Returns the existing session that the entry refers to.
    pub(crate) fn session(&self) -> Option<SessionId> {
        match self {
            Self::Request { session, .. }
            | Self::RequestInTurn { session, .. }
            | Self::KeepAlive { session, .. }
            | Self::Close { session } => Some(*session),
            Self::Plain(_) | Self::Open | Self::Tick { .. } | Self::Configure(_) => None,
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;
    use crate::machine::buffered::{restore_chunks, snapshot_chunks};
    use crate::machine::contract::{Apply, StateMachine};
    use crate::machine::layers::session::{RequestId, SessionReply};
    use crate::machine::layers::testing;
    use crate::wrappers::Sessions;

    const ALICE: Owner = Owner(1);
    const BOB: Owner = Owner(2);

    struct Echo;

    impl StateMachine for Echo {
        fn apply(&mut self, entry: Apply<'_>, reply: &mut BytesMut) {
            reply.put_slice(entry.payload);
        }

        fn query(&self, _: &Bytes, _: &mut BytesMut) {}

        fn snapshot(
            &mut self,
        ) -> Result<
            Box<dyn crate::machine::contract::SnapshotStream>,
            crate::machine::contract::SnapshotError,
        > {
            crate::machine::buffered::SnapshotBuffer::new(16).stream(Vec::new())
        }

        fn restore(
            &mut self,
            _: crate::machine::contract::Restore<'_>,
        ) -> Result<(), crate::machine::contract::SnapshotError> {
            Ok(())
        }
    }

    fn request(session: SessionId, payload: &'static str) -> Entry {
        Entry::Request {
            session,
            request: RequestId(1),
            first: RequestId(1),
            payload: payload.into(),
        }
    }

    #[test]
    fn the_format_is_stable_and_has_one_encoding() {
        let session = SessionId::owned(5);
        let id = [0x85, 0x80, 0x80, 0x80, 0x80, 0x80, 0x80, 0x80, 0x40];
        for (entry, kind) in [(Entry::Open, 0xe1), (Entry::Close { session }, 0xe4)] {
            let bytes = entry.encode_as(BOB, session);
            assert_eq!(bytes, [&[0xe8, 2, 0, 0, 0, 0, 0, 0, 0, kind][..], &id].concat());
            assert_eq!(Entry::decode_owned(&bytes), Ok((entry, Some((BOB, session)))));
            assert!((0..bytes.len()).all(|cut| Entry::decode_owned(&bytes.slice(..cut)).is_err()));
        }
        assert_eq!(
            request(SessionId(5), "x").encode_as(BOB, SessionId(5)),
            request(SessionId(5), "x").encode()
        );
        for entry in [request(SessionId(5), "x"), Entry::Tick { now_ms: 1 }] {
            assert!(Entry::decode_owned(&entry.encode_as(BOB, session)).is_err());
        }
    }

    #[test]
    fn only_the_owner_finds_the_session_also_after_a_snapshot() {
        let mut index = 0;
        let mut apply = |machine: &mut Sessions<Echo>, payload: Bytes| {
            index += 1;
            SessionReply::decode(&testing::apply(machine, index, &payload)).unwrap()
        };
        let (mut before, session) = (Sessions::new(Echo), SessionId::owned(u64::MAX));
        apply(&mut before, Entry::Open.encode());
        apply(&mut before, Entry::Open.encode_as(ALICE, session));
        apply(&mut before, request(session, "secret").encode_as(ALICE, session));
        let mut after = Sessions::new(Echo);
        restore_chunks(&mut after, snapshot_chunks(before.snapshot().unwrap()).unwrap()).unwrap();
        for machine in [&mut before, &mut after] {
            let keep_alive = Entry::KeepAlive { session, first: RequestId(9) };
            for entry in [request(session, "x"), keep_alive, Entry::Close { session }] {
                assert_eq!(
                    apply(machine, entry.encode_as(BOB, session)),
                    SessionReply::UnknownSession
                );
                assert_eq!(apply(machine, entry.encode()), SessionReply::UnknownSession);
            }
            assert_eq!(
                apply(machine, Entry::Open.encode_as(BOB, session)),
                SessionReply::Malformed
            );
            let again = apply(machine, request(session, "x").encode_as(ALICE, session));
            assert_eq!(again, SessionReply::Duplicate("secret".into()));
        }
    }
}
