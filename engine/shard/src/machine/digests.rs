//! Detecting replicas that differ, which a state machine that is not deterministic causes.
//!
//! The module `coracle::digests` shows the public part, and says what is compared.

use coracle_base::{LogIndex, NodeId, ShardId};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::limits::SAMPLE_ONE_IN;
use crate::machine::versions::Rules;
use crate::machine::versions::scope::{self, Finding};

/// A hash that is the same on all platforms and in all releases. It is not cryptographic.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[must_use]
pub struct Digest(pub(crate) u64);

impl Digest {
    /// Returns the digest of `bytes`.
    pub fn of(bytes: impl AsRef<[u8]>) -> Self {
        Self::default().and(bytes)
    }

    /// Returns the digest of the data so far, followed by the field `bytes`.
    pub fn and(self, bytes: impl AsRef<[u8]>) -> Self {
        Self(xxh3_64_with_seed(bytes.as_ref(), self.0))
    }
}

impl From<u64> for Digest {
    fn from(hash: u64) -> Self {
        Self(hash)
    }
}

impl From<Digest> for u64 {
    fn from(digest: Digest) -> Self {
        digest.0
    }
}

/// Combines digests regardless of their order, as for the entries of a hash map.
impl std::iter::Sum for Digest {
    fn sum<I: Iterator<Item = Self>>(all: I) -> Self {
        Self(all.fold(0, |sum, digest| sum.wrapping_add(digest.0)))
    }
}

/// Compares the result of the entry at `index` between the replicas. Call it once while applying
/// that entry. It calls `digest` for one entry in 32, which are the same on all replicas.
///
/// ```
/// # use coracle_shard::machine::digests::{self, Digest};
/// # fn apply(entry: coracle_shard::Apply<'_>, reply: &mut bytes::BytesMut) {
/// digests::sample(entry.index, || Digest::of(reply));
/// # }
/// ```
#[inline]
pub fn sample(index: LogIndex, digest: impl FnOnce() -> Digest) {
    sample_with_outcome(index, || (Digest::of("applied"), digest()));
}

/// Like [`sample`]. `digests` returns that of the outcome, which must be the same in all releases of the
/// program, and that of the result.
#[inline]
pub fn sample_with_outcome(index: LogIndex, digests: impl FnOnce() -> (Digest, Digest)) {
    // Multiples of the golden ratio have small gaps, but no period that a workload could share.
    if index.0.wrapping_mul(0x9E37_79B9_7F4A_7C15) < u64::MAX / SAMPLE_ONE_IN {
        let (outcome, result) = digests();
        let sample = match scope::rules() {
            Rules::V04 => Sample::Result(result),
            Rules::V05 => Sample::Outcome { outcome: outcome.0 as u32, result: result.0 as u32 },
        };
        scope::report(Finding::Sample(index, sample));
    }
}

/// Samples a command that its session has not admitted, in case another replica has applied it.
pub(crate) fn sample_unadmitted(index: LogIndex) {
    if scope::rules() >= Rules::V05 {
        sample_with_outcome(index, || (Digest::of("not admitted"), Digest::default()));
    }
}

/// The parts of one entry that replicas compare. A `result` counts only between programs of one version.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Sample {
    /// Only the digest of the result, under the rules of 0.4.
    Result(Digest),
    /// The low halves of two digests, under the rules of 0.5.
    Outcome {
        /// The digest of the part that all versions compare.
        outcome: u32,
        /// The digest of the result.
        result: u32,
    },
}

/// The result of comparing the whole states of a shard's replicas.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Verification {
    /// The shard.
    pub shard: ShardId,
    /// The log index at which the states were compared.
    pub index: LogIndex,
    /// The nodes that have the most common state. Empty if no state is more common than all others.
    pub equal: Vec<NodeId>,
    /// The nodes that have another state.
    pub odd: Vec<NodeId>,
    /// The members that were not compared: they are down, suspended, damaged or too slow, or their
    /// program has another version than the leader's.
    pub missing: Vec<NodeId>,
}

impl Verification {
    /// Returns true if all members were compared, and have the same state.
    #[must_use]
    pub fn is_consistent(&self) -> bool {
        self.odd.is_empty() && self.missing.is_empty()
    }
}

/// Creates a result from the lists of equal, odd and missing nodes.
#[must_use]
pub fn verification(
    shard: ShardId,
    index: LogIndex,
    [equal, odd, missing]: [Vec<NodeId>; 3],
) -> Verification {
    Verification { shard, index, equal, odd, missing }
}

/// Returns the nodes whose digest is not the single most common one.
pub fn odd_nodes(digests: impl Iterator<Item = (NodeId, Digest)> + Clone) -> Vec<NodeId> {
    // Nearly always all agree.
    let mut rest = digests.clone().map(|(_, digest)| digest);
    let first = rest.next();
    if rest.all(|digest| Some(digest) == first) {
        return Vec::new();
    }
    let count = |digest| digests.clone().filter(|(_, other)| *other == digest).count();
    let is_odd = |own| digests.clone().any(|(_, other)| other != own && count(other) >= count(own));
    let mut odd: Vec<_> = digests.clone().filter(|(_, it)| is_odd(*it)).map(|it| it.0).collect();
    odd.sort_unstable();
    odd
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_minority_is_odd_and_a_tie_blames_all() {
        let odd = |digests: &[u64]| -> Vec<u64> {
            let all = (1..).map(NodeId).zip(digests.iter().copied().map(Digest));
            odd_nodes(all).into_iter().map(|node| node.0).collect()
        };
        assert_eq!(odd(&[7, 7, 7]), [0_u64; 0]);
        assert_eq!(odd(&[7, 8, 7]), [2]);
        assert_eq!(odd(&[7, 8]), [1, 2]);
        assert_eq!(odd(&[7, 7, 8, 8, 9]), [1, 2, 3, 4, 5]);
    }

    #[test]
    fn every_step_of_a_periodic_workload_is_sampled() {
        let mut steps = [0; 64];
        for index in 1..=64 * 320 {
            sample(LogIndex(index), || {
                steps[index as usize % 64] += 1;
                Digest::default()
            });
        }
        assert!(steps.iter().all(|count| (5..20).contains(count)), "{steps:?}");
    }
}
