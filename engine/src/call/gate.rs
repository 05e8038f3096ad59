//! [`Gate`]: lets a client ensure that its lost proposals without a session are never applied.
//!
//! Such a proposal may still be in the network when its caller gives up. So it names the gate of the
//! shard's leader, and enters the log only while that gate is open. A gate closes for good when its term
//! ends or a client asks for that, and the leader then has a new one.

use std::num::NonZeroU64;

use bytes::Bytes;

use crate::Term;

/// The bits that count the gates of one term.
const CLOSINGS_BITS: u32 = 24;

/// One leader's permission to propose.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Gate(NonZeroU64);

impl Gate {
    /// The gate of a replica that does not lead. No leader has it, because none has term 0.
    pub const CLOSED: Self = Self(NonZeroU64::MIN);

    /// Returns the gate of the leader of `term`, which has closed `closings` gates.
    pub(crate) fn new(term: Term, closings: u32) -> Self {
        let closings = u64::from(closings) % (1 << CLOSINGS_BITS);
        NonZeroU64::new(term.0 << CLOSINGS_BITS | closings).map_or(Self::CLOSED, Self)
    }

    pub(crate) fn encode(self) -> Bytes {
        Bytes::copy_from_slice(&self.0.get().to_le_bytes())
    }

    /// Returns `None` if `bytes` are not a gate.
    #[must_use]
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        NonZeroU64::new(u64::from_le_bytes(bytes.try_into().ok()?)).map(Self)
    }
}
