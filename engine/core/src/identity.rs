//! Cluster identity: a random UUID, and the state of the nodes' agreement on it.
//!
//! A cluster's *name* (`--cluster-id`) is chosen by people, so two clusters can easily share one.
//! The [`ClusterUuid`] is generated at random when the cluster is bootstrapped, and never changes.
//! Nodes with different identities exchange no votes, entries, snapshots or member tables.
//!
//! # Phases
//! | phase | a blank replica on this node | peers without an identity |
//! |---|---|---|
//! | no identity: a blank node that has found no cluster | waits | learn that this node is blank too |
//! | [`Founding`](Phase::Founding): the UUID exists, and shards may be empty on all nodes | may belong to a new cluster, if all other voters confirm it | blank nodes adopt the identity |
//! | [`Formed`](Phase::Formed): this node's shards hold data | has lost its data, or is joining | blank nodes adopt the identity |
//!
//! The first release had no identities. A node whose data directory was written by that release
//! generates a **provisional** identity. When two provisional identities meet, the smaller wins, so
//! all nodes converge. The identity is **settled** once every member has shown that it has it. A
//! settled identity replaces a provisional one.

use std::fmt;
use std::str::FromStr;

/// The unique id of a cluster, formatted as a standard UUID.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ClusterUuid(u128);

impl ClusterUuid {
    /// Creates a version 4 UUID (RFC 9562) from 128 random bits.
    #[must_use]
    pub fn from_random(bits: u128) -> Self {
        let version = bits & !(0xF << 76) | 0x4 << 76;
        Self(version & !(0x3 << 62) | 0x2 << 62)
    }

    /// Creates a UUID with exactly these bits, as stored or sent.
    #[must_use]
    pub fn from_bits(bits: u128) -> Self {
        Self(bits)
    }

    /// Returns the bits of the UUID.
    #[must_use]
    pub fn to_bits(self) -> u128 {
        self.0
    }
}

impl fmt::Display for ClusterUuid {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let part = |from: u32, bits: u32| (self.0 >> from) & ((1 << bits) - 1);
        let (a, b, c, d, e) = (part(96, 32), part(80, 16), part(64, 16), part(48, 16), part(0, 48));
        write!(f, "{a:08x}-{b:04x}-{c:04x}-{d:04x}-{e:012x}")
    }
}

impl fmt::Debug for ClusterUuid {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl FromStr for ClusterUuid {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let flaw = "not a UUID of the form xxxxxxxx-xxxx-xxxx-xxxx-xxxxxxxxxxxx";
        let parts: Vec<usize> = text.split('-').map(str::len).collect();
        if parts != [8, 4, 4, 4, 12] || !text.chars().all(|c| c == '-' || c.is_ascii_hexdigit()) {
            return Err(flaw);
        }
        u128::from_str_radix(&text.replace('-', ""), 16).map(Self).map_err(|_| flaw)
    }
}

/// The bootstrap phase of a cluster, as seen by one node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Phase {
    /// The cluster is being bootstrapped. This node's replicas may have no stored state simply
    /// because nothing was ever written.
    Founding,
    /// This node's replicas have finished bootstrapping. A replica without stored state has lost
    /// its data, or is joining.
    Formed,
}

/// The identity of a node's cluster. A node that has not found a cluster has none.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClusterIdentity {
    /// The cluster's UUID.
    pub uuid: ClusterUuid,
    /// The bootstrap phase, which decides whether a replica without stored state may belong to a
    /// new cluster.
    pub phase: Phase,
    /// Whether all members have this UUID. Until then it may change.
    pub settled: bool,
}

/// The result of comparing the identities of two nodes with the same cluster name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Comparison {
    /// The nodes belong to the same cluster.
    Same,
    /// At least one node must adopt an identity first. Until then they exchange only member tables.
    Unsettled,
    /// The nodes permanently belong to different clusters.
    Foreign,
}

impl ClusterIdentity {
    /// Creates the identity of a new cluster.
    #[must_use]
    pub fn founded(uuid: ClusterUuid) -> Self {
        Self { uuid, phase: Phase::Founding, settled: true }
    }

    /// Returns a node's identity after it receives `theirs` from a member of its cluster.
    #[must_use]
    pub fn adopt(own: Option<Self>, theirs: Self) -> Self {
        match own {
            None => theirs,
            Some(own) if own.uuid == theirs.uuid => {
                Self { settled: own.settled || theirs.settled, ..own }
            }
            Some(own) if own.settled => own,
            Some(own) if theirs.settled || theirs.uuid < own.uuid => {
                Self { phase: own.phase, ..theirs }
            }
            Some(own) => own,
        }
    }
}

/// Compares the identities of two nodes with the same cluster name. `None` stands for a node
/// without an identity.
#[must_use]
pub fn compare(own: Option<ClusterIdentity>, theirs: Option<ClusterIdentity>) -> Comparison {
    match (own, theirs) {
        (Some(own), Some(theirs)) if own.uuid == theirs.uuid => Comparison::Same,
        (Some(own), Some(theirs)) if own.settled && theirs.settled => Comparison::Foreign,
        _ => Comparison::Unsettled,
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    fn identity(number: u128, settled: bool) -> ClusterIdentity {
        ClusterIdentity { uuid: ClusterUuid::from_bits(number), phase: Phase::Formed, settled }
    }

    #[test]
    fn a_uuid_reads_as_it_prints() {
        let uuid = ClusterUuid::from_random(0x0011_2233_4455_6677_8899_aabb_ccdd_eeff);
        assert_eq!(uuid.to_string(), "00112233-4455-4677-8899-aabbccddeeff");
        assert_eq!(uuid.to_string().parse(), Ok(uuid));
        let all = ClusterUuid::from_random(u128::MAX);
        assert_eq!(all.to_string(), "ffffffff-ffff-4fff-bfff-ffffffffffff");
        for bad in [
            "",
            "0011",
            "00112233-4455-4677-8899-aabbccddeef",
            "+0112233-4455-4677-8899-aabbccddeeff",
        ] {
            assert!(bad.parse::<ClusterUuid>().is_err(), "{bad}");
        }
    }

    /// All nodes converge on one identity, however often and in whatever order they meet.
    #[test]
    fn provisional_identities_converge_and_settled_ones_stay() {
        let all = [identity(3, false), identity(1, false), identity(2, false)];
        for order in [[0, 1, 2], [0, 2, 1], [1, 0, 2], [1, 2, 0], [2, 0, 1], [2, 1, 0]] {
            let end =
                order.iter().fold(None, |own, at| Some(ClusterIdentity::adopt(own, all[*at])));
            assert_eq!(end, Some(identity(1, false)));
        }
        let settled = identity(9, true);
        assert_eq!(ClusterIdentity::adopt(Some(identity(1, false)), settled), settled);
        assert_eq!(ClusterIdentity::adopt(Some(settled), identity(1, false)), settled);
        assert_eq!(ClusterIdentity::adopt(Some(settled), identity(1, true)), settled);
        assert_eq!(ClusterIdentity::adopt(Some(identity(9, false)), settled), settled);
    }

    #[test]
    fn a_node_with_data_never_becomes_a_founder_by_hearsay() {
        let founding = ClusterIdentity::founded(ClusterUuid::from_bits(1));
        let own = identity(5, false);
        assert_eq!(ClusterIdentity::adopt(Some(own), founding).phase, Phase::Formed);
        assert_eq!(ClusterIdentity::adopt(None, founding), founding);
    }

    #[test]
    fn only_two_settled_identities_are_foreign_to_each_other() {
        let (ours, same) = (identity(1, true), identity(1, false));
        assert_eq!(compare(Some(ours), Some(same)), Comparison::Same);
        assert_eq!(compare(Some(ours), Some(identity(2, true))), Comparison::Foreign);
        for theirs in [None, Some(identity(2, false))] {
            assert_eq!(compare(Some(ours), theirs), Comparison::Unsettled);
            assert_eq!(compare(theirs, Some(ours)), Comparison::Unsettled);
        }
        assert_eq!(compare(None, None), Comparison::Unsettled);
    }
}
