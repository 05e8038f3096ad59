//! [`Framing`]: what the entries and replies of sessions and of clients' timers have in common.

use bytes::{BufMut, Bytes, BytesMut};

use crate::machine::contract::StateMachine;
use crate::machine::layers::{Layer, fields};

/// The high nibble of the first byte of an entry or reply is `VERSION`. If the low nibble is zero,
/// the entry is *plain*: the remaining bytes are a payload or a reply of the machine. `MALFORMED` is
/// the reply to an entry that cannot be decoded.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Framing<const VERSION: u8, const MALFORMED: u8> {
    pub(crate) layer: Layer,
}

impl<const VERSION: u8, const MALFORMED: u8> Framing<VERSION, MALFORMED> {
    /// Returns `true` if `payload` goes to the machine unchanged.
    pub(crate) fn bypasses(self, payload: &[u8]) -> bool {
        !self.layer.is_strict() && !fields::has_version(VERSION, payload)
    }

    /// Returns the length of the header if `entry` only concerns the machine.
    pub(crate) fn header_bytes(self, entry: &[u8]) -> Option<usize> {
        if entry.first() == Some(&VERSION) { Some(1) } else { self.bypasses(entry).then_some(0) }
    }

    /// Forwards a read to the machine. Entries that are not for it are never read-only.
    pub(crate) fn read(self, machine: &impl StateMachine, payload: &Bytes, reply: &mut BytesMut) {
        match self.header_bytes(payload) {
            None => reply.put_u8(MALFORMED),
            Some(0) => machine.read(payload, reply),
            Some(bytes) => {
                reply.put_u8(VERSION);
                machine.read(&payload.slice(bytes..), reply);
            }
        }
    }

    /// Prefetches the payloads that go to the machine unchanged.
    pub(crate) fn prefetch(
        self,
        machine: &impl StateMachine,
        payloads: &mut dyn Iterator<Item = &Bytes>,
    ) {
        if !self.layer.is_strict() {
            machine.prefetch(&mut payloads.filter(|payload| self.bypasses(payload)));
        }
    }

    /// Turns the proposals of the machine's hook into entries.
    pub(super) fn frame_proposals(self, payloads: &mut [Bytes]) {
        for payload in payloads.iter_mut().filter(|payload| !self.bypasses(payload)) {
            *payload = [&[VERSION], &payload[..]].concat().into();
        }
    }
}

/// The part of an entry that the machine gets.
pub(crate) enum Delivery {
    /// Nothing. The reply is already written.
    Answered,
    /// The whole entry.
    Unchanged,
    /// This command. The status byte precedes the machine's reply.
    Command(u8, Bytes),
}

impl Delivery {
    #[inline]
    pub(crate) fn command<'a>(&'a self, entry: &'a Bytes) -> Option<&'a Bytes> {
        match self {
            Self::Answered => None,
            Self::Unchanged => Some(entry),
            Self::Command(_, command) => Some(command),
        }
    }

    /// Turns the machine's reply into that of the entry.
    #[inline]
    pub(crate) fn frame(self, reply: &mut BytesMut) {
        if let Self::Command(status, _) = self {
            prepend(status, reply);
        }
    }
}

/// The machine expects an empty buffer, and moving its reply is cheaper than splitting one off.
#[inline]
pub(crate) fn prepend(status: u8, reply: &mut BytesMut) {
    let length = reply.len();
    reply.extend_from_slice(&[status]);
    reply.copy_within(..length, 1);
    reply[0] = status;
}
