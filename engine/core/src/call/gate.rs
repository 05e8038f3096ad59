//! [`Gate`]: lets a client ensure that its lost proposals without a session are never applied.
//!
//! Such a proposal may still be in the network when its caller gives up. So it carries a [`Pass`], and
//! enters the log only while that is valid. A pass ends permanently with the term of the leader that has
//! the gate, or when its holder revokes it. The holder then draws another number.

use std::collections::BTreeSet;
use std::num::NonZeroU64;

use bytes::Bytes;
use coracle_base::Term;

use crate::limits::REVOKED_PASSES_MAX;

/// The bits that count the gates of one term.
const CHANGES_BITS: u32 = 24;

/// Identifies a time during which one replica leads.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Gate(NonZeroU64);

/// One client's permission to propose.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Pass {
    /// The gate that the leader has named.
    pub gate: Gate,
    /// A random number that the client has drawn.
    pub holder: u64,
}

impl Gate {
    /// The gate of a replica that does not lead. No leader has it, because none has term 0.
    pub const CLOSED: Self = Self(NonZeroU64::MIN);

    pub(crate) fn encode(self) -> Bytes {
        Bytes::copy_from_slice(&self.0.get().to_le_bytes())
    }

    /// Returns `None` if `bytes` are not a gate.
    #[must_use]
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        NonZeroU64::new(u64::from_le_bytes(bytes.try_into().ok()?)).map(Self)
    }
}

/// A replica's record of the passes that were revoked.
#[derive(Debug, Default)]
pub(crate) struct Revocations {
    /// How often the replica has changed its gate, which ends all passes.
    changes: u64,
    /// The holders that were revoked since then.
    holders: BTreeSet<u64>,
}

impl Revocations {
    /// The record of a replica at which nothing was revoked.
    pub(crate) const NONE: &'static Self = &Self { changes: 0, holders: BTreeSet::new() };

    /// Returns the gate of the replica while it leads `term`.
    pub(crate) fn gate(&self, term: Term) -> Gate {
        let changes = self.changes % (1 << CHANGES_BITS);
        NonZeroU64::new(term.0 << CHANGES_BITS | changes).map_or(Gate::CLOSED, Gate)
    }

    pub(crate) fn admits(&self, term: Term, pass: Pass) -> bool {
        pass.gate == self.gate(term) && !self.holders.contains(&pass.holder)
    }

    pub(crate) fn revoke(&mut self, holder: u64) {
        self.holders.insert(holder);
        // The other clients are refused once, and then ask for the new gate.
        if self.holders.len() > REVOKED_PASSES_MAX {
            self.holders.clear();
            self.changes += 1;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pass_stays_revoked_when_its_holder_is_forgotten() {
        let (mut revocations, term) = (Revocations::default(), Term(1));
        let pass = Pass { gate: revocations.gate(term), holder: 0 };
        assert!(revocations.admits(term, pass));
        for holder in 0..3 * REVOKED_PASSES_MAX as u64 {
            revocations.revoke(holder);
            assert!(!revocations.admits(term, pass));
            assert!(revocations.holders.len() <= REVOKED_PASSES_MAX);
        }
    }
}
