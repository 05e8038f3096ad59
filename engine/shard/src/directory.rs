//! A node's record of the shards that are created at run time.
//!
//! A replicated catalog, the shard [`ShardId::CATALOG`], decides which of them exist. Each node
//! copies its decisions to a [`Directory`] on its own disk, so that it can start its replicas while
//! the catalog has no quorum.
//!
//! Ids are given out in order and never reused. An id below [`Directory::next`] that is not in the
//! directory therefore belongs to a deleted shard, and no tombstones are needed.
//!
//! # Founding
//! A Raft group must begin only once: a voter that began again after losing its data could help to
//! elect a second leader. So a [`Definition`] names the *process* that may begin each replica. That
//! process does so when it learns of the shard, which happens once. Any other replica is created
//! when a leader contacts its node, and does not vote until the shard has admitted it.
//!
//! A shard that is restored from a backup names a *ticket* instead: a random number with a prefix
//! that no process has. The client that drew it begins each replica, by sending it the state.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use coracle_base::{NodeId, ShardId};

/// The id of the first shard that a cluster creates.
pub const FIRST_CREATED: ShardId = ShardId(ShardId::CATALOG.0 + 1);

/// The number of ids that a restore or a recovery skips, because lost entries may have given them out.
pub const SKIPPED_IDS: u32 = 1_000_000;

/// The lowest id of a shard that is created after a restore or a recovery.
pub const FIRST_AFTER_RESTORE: ShardId = ShardId(FIRST_CREATED.0 + SKIPPED_IDS);

/// An initial voter of a shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Founder {
    /// The node.
    pub node: NodeId,
    /// The process that may begin the replica. `None` if the
    /// node was down.
    pub instance: Option<u128>,
}

impl Founder {
    /// Creates a founder from its parts.
    #[must_use]
    pub fn new(node: NodeId, instance: Option<u128>) -> Self {
        Self { node, instance }
    }

    /// Returns the instance that stands for the ticket with this number.
    #[must_use]
    pub fn ticket(number: u64) -> u128 {
        u128::from(u64::from_be_bytes(*b"RESTORED")) << 64 | u128::from(number)
    }

    /// Returns true if `instance` is a ticket, and not a process.
    #[must_use]
    pub fn is_ticket(instance: u128) -> bool {
        instance == Self::ticket(instance as u64)
    }
}

/// Everything that a node needs to start a replica of a shard. It never changes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Definition {
    /// The name of the kind of state machine. Empty for the catalog.
    pub kind: String,
    /// The parameters of the state machine.
    pub parameters: Bytes,
    /// The number of voters that the balancer maintains, unless it is that of the cluster.
    pub replicas: Option<usize>,
    /// The initial voters. The first one starts an election at once.
    pub founders: Vec<Founder>,
    /// The machine version that the kind had in the cluster when the shard was created, if above 1.
    pub version: Option<u32>,
}

impl Definition {
    /// The [version](Self::version) of a kind's first shard: whichever its founders support.
    pub const ANY_VERSION: u32 = u32::MAX;

    /// Returns the version at which this `process` may start the shard without hearing from all members.
    pub fn first_version(&self, process: u128) -> u32 {
        // A later process may run another program than the founders did.
        let is_founder = || self.founders.iter().any(|it| it.instance == Some(process));
        self.version.filter(|it| *it != Self::ANY_VERSION || is_founder()).unwrap_or(1)
    }

    /// Returns true if the shard began with the state of a backup.
    pub fn is_restored(&self) -> bool {
        self.founders.iter().filter_map(|it| it.instance).any(Founder::is_ticket)
    }

    /// Returns the initial voters in ascending order.
    pub fn voters(&self) -> Vec<NodeId> {
        let mut voters: Vec<NodeId> = self.founders.iter().map(|founder| founder.node).collect();
        voters.sort_unstable();
        voters
    }
}

/// The changes that bring a [`Directory`] up to date.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Update {
    /// The new value of [`Directory::next`].
    pub next: ShardId,
    /// The shards between the old and the new value of `next` that exist.
    pub created: Vec<(ShardId, Arc<Definition>)>,
    /// The shards that the directory has, and that were deleted.
    pub deleted: Vec<ShardId>,
}

/// The shards that exist, as of some state of the catalog.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Directory {
    next: ShardId,
    shards: BTreeMap<ShardId, Arc<Definition>>,
}

impl Directory {
    /// Returns the first id about which the directory knows nothing. It is 0 until the cluster has a
    /// catalog that accepts shards.
    #[must_use]
    pub fn next(&self) -> ShardId {
        self.next
    }

    /// Returns true if the cluster is known to have a catalog that accepts shards.
    #[must_use]
    pub fn is_open(&self) -> bool {
        self.next >= FIRST_CREATED
    }

    /// Returns the definition of a shard that is known to exist.
    #[must_use]
    pub fn get(&self, shard: ShardId) -> Option<&Arc<Definition>> {
        self.shards.get(&shard)
    }

    /// Returns the highest replication factor that any shard has of its own.
    #[must_use]
    pub fn highest_factor(&self) -> Option<usize> {
        self.shards.values().filter_map(|definition| definition.replicas).max()
    }

    /// Returns true if `shard` is known to be deleted.
    #[must_use]
    pub fn is_deleted(&self, shard: ShardId) -> bool {
        (FIRST_CREATED..self.next).contains(&shard) && !self.shards.contains_key(&shard)
    }

    /// Iterates over the shards in order of id.
    pub fn iter(&self) -> impl ExactSizeIterator<Item = (ShardId, &Arc<Definition>)> {
        self.shards.iter().map(|(shard, definition)| (*shard, definition))
    }

    /// Applies `update`, and returns the shards that were unknown. Repeating an update, or applying
    /// an old one, changes nothing.
    pub fn apply(&mut self, update: &Update) -> Vec<ShardId> {
        self.apply_to(update, |_| true)
    }

    /// Like [`Directory::apply`], for a directory of only the shards that are `wanted`.
    pub fn apply_to(&mut self, update: &Update, wanted: impl Fn(ShardId) -> bool) -> Vec<ShardId> {
        let unknown = self.next.max(FIRST_CREATED)..update.next;
        let mut added = Vec::new();
        for (shard, definition) in &update.created {
            if unknown.contains(shard) && wanted(*shard) {
                self.shards.insert(*shard, definition.clone());
                added.push(*shard);
            }
        }
        update.deleted.iter().for_each(|shard| drop(self.shards.remove(shard)));
        self.next = self.next.max(update.next);
        added
    }

    /// Returns the update that turns an empty directory into this one.
    #[must_use]
    pub fn to_update(&self) -> Update {
        let created = self.iter().map(|(shard, definition)| (shard, definition.clone())).collect();
        Update { next: self.next, created, deleted: Vec::new() }
    }
}

#[cfg(test)]
mod tests {
    use coracle_base::CoreId;

    use super::*;

    fn nth(nth: u32) -> ShardId {
        ShardId(FIRST_CREATED.0 + nth)
    }

    #[test]
    fn an_old_update_does_not_revive_a_deleted_shard() {
        let created = vec![(nth(0), Arc::default()), (nth(2), Arc::default())];
        let first = Update { next: nth(3), created, deleted: Vec::new() };
        let mut directory = Directory::default();
        assert_eq!(directory.apply(&first), [nth(0), nth(2)]);
        directory.apply(&Update { deleted: vec![nth(0)], ..Update::default() });
        assert_eq!(directory.apply(&first), []);
        let deleted = [ShardId(3), ShardId::CATALOG, nth(0), nth(1), nth(2), nth(3)]
            .map(|shard| directory.is_deleted(shard));
        assert_eq!(deleted, [false, false, true, true, false, false]);
    }

    #[test]
    fn consecutive_shards_are_spread_over_the_cores() {
        for (shards, cores) in [(0, 3), (0, 8), (4, 4), (16, 2), (16_384, 8)] {
            assert_eq!(CoreId::hosting(ShardId::CATALOG, shards, cores), CoreId(0));
            let mut counts = vec![0; usize::from(cores)];
            for shard in (0..100 * u32::from(cores)).map(nth) {
                counts[usize::from(CoreId::hosting(shard, shards, cores).0)] += 1;
            }
            assert!(counts.iter().all(|count| (97..=103).contains(count)), "{counts:?}");
        }
    }
}
