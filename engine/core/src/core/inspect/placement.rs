//! Describes a core and the shards that it leads to the [balancer](crate::balancer).

use std::collections::BTreeMap;

use coracle_base::Term;
use coracle_base::env::Env;
use coracle_raft::limits::PROMOTION_ENTRIES_BEHIND_MAX;
use coracle_raft::{FollowerStatus, Role, VotingStatus};
use coracle_shard::MemoryLimit;

use crate::core::inspect::status::Inspector;
use crate::core::lifecycle::kinds::CreatedShards;
use crate::intake::balancer::CorePlacement;
use crate::intake::created::Capacity;
use crate::placement::Shard;
use crate::replica::Replica;
use crate::transport::wire::{VERSION, VERSION_MIN};

impl<E: Env> Inspector<'_, E> {
    /// Returns true if the core can take more replicas. `declines` says whether it is drained or
    /// stalled.
    fn has_room(&self, declines: bool) -> bool {
        // Leave a tenth of the memory for the writes to the replicas that the node already has.
        let is_nearly_full =
            |limit: &MemoryLimit| limit.bytes() > 0 && limit.used_bytes() >= limit.bytes() / 10 * 9;
        let lacks_memory = self.commands.memory_limit.borrow().as_ref().is_some_and(is_nearly_full);
        !(declines || lacks_memory || self.log.failed || self.log.lacks_space())
    }

    pub(crate) fn capacity(&self, declines: bool, versions: BTreeMap<String, u32>) -> Capacity {
        Capacity {
            instance: self.config.instance,
            has_room: self.has_room(declines),
            has_created: self.replicas.has_created(),
            created_shards: self.commands.created_shards.get(),
            balancer: self.commands.balancer().map(|balancer| balancer.settings_and_role()),
            versions,
            protocol: (VERSION_MIN..=VERSION)
                .rfind(|it| self.commands.cluster.view.borrow().all_support(*it)),
        }
    }

    /// Returns true if a replica has halted or rejects its snapshot before it became a voter, so
    /// that its move would never end.
    fn cannot_join(&self, replica: &Replica) -> bool {
        let is_voter = || {
            replica.raft.voting_status() == Some(VotingStatus::Member)
                && replica.raft.configuration().is_voter(self.config.node)
        };
        (replica.out_of_service().is_some()
            || self.snapshots.installer.refusal(replica.id).is_some())
            && !replica.raft.is_freed()
            && !is_voter()
    }

    /// Returns the core's report.
    pub(crate) fn placement(&self, created: &CreatedShards, declines: bool) -> CorePlacement {
        let leads = |it: &&Replica| it.raft.role() == Role::Leader && it.halted().is_none();
        let led = self.replicas.iter().filter(leads).filter(|_| !self.log.failed);
        // The cause of a failed start, such as a missing kind, would also affect further replicas.
        let has_failed = self.replicas.failed.has_created()
            || self.replicas.iter().any(|it| self.cannot_join(it));
        CorePlacement {
            shards: led.map(|replica| self.describe(replica, created)).collect(),
            has_room: self.has_room(declines) && !has_failed,
            priority: self.config.priority,
            spreads_leaders: self.config.spread_leaders,
        }
    }

    fn describe(&self, replica: &Replica, created: &CreatedShards) -> (Term, Shard) {
        let (raft, leader) = (&replica.raft, self.config.node);
        let configuration = raft.configuration();
        let is_caught_up = |follower: &FollowerStatus| {
            follower.returning.is_none()
                && raft.is_following(follower.id)
                && !follower.snapshot
                && follower.matched.0 > 0
                && raft.commit().0.saturating_sub(follower.matched.0)
                    <= PROMOTION_ENTRIES_BEHIND_MAX
                && configuration.is_member(follower.id)
        };
        let caught_up = raft.followers().filter(is_caught_up).map(|follower| follower.id);
        let shard = Shard {
            id: replica.id,
            leader,
            voters: configuration.incoming().clone(),
            learners: configuration.learners().clone(),
            caught_up: caught_up.chain([leader]).collect(),
            is_changing: configuration.is_joint() || !raft.is_configuration_committed(),
            replicas: created.directory.get(replica.id).and_then(|definition| definition.replicas),
            bytes: self.state_bytes(replica, replica.own_bytes()),
        };
        (raft.term(), shard)
    }

    /// Estimates the size of a replica's state, whose machine may report nothing as its `own_bytes`.
    /// The log is left out, because its size follows the schedule of snapshots.
    pub(super) fn state_bytes(&self, replica: &Replica, own_bytes: u64) -> u64 {
        let snapshot =
            self.snapshots.store.newest(replica.id).filter(|_| replica.durable.is_none());
        own_bytes.max(snapshot.map_or(0, |newest| newest.bytes))
    }
}
