//! [`Repairs`]: makes the replicas of a kind that logs outcomes equal.
//!
//! Outcomes keep equal replicas equal, but would hide a difference that commands have left. The leader therefore
//! compares the replicas after a [changeover](super::changeover), and whenever a difference is on record.
//!
//! | it finds | then |
//! |---|---|
//! | no difference | the record is cleared, and all replicas are done |
//! | a member that cannot be compared | it tries again later |
//! | that another state is more common than its own, and has logged no outcome | it has the lowest priority, so another replica takes over |
//! | a member with another state | it holds that back, and cuts the log, so that it needs a snapshot |
//!
//! It repairs one member at a time, and then compares again. The member keeps its vote, and a crash leaves either
//! its old state or the new one. A shard that needs it for its quorum is not repaired.

use std::collections::BTreeMap;
use std::time::Duration;

use coracle_base::ShardId;
use coracle_base::env::Env;
use coracle_raft::Role;

use super::Core;
use crate::core::cluster::comparisons::Conclusion;
use crate::limits::{
    REPAIR_COMPARISON_TIMEOUT, REPAIR_COMPARISONS_PER_MEMBER, REPAIR_PAUSE_MIN,
    REPAIR_SHARDS_PER_TICK,
};

#[derive(Default)]
pub(super) struct Repairs {
    /// The shards whose replicas may differ. Followers list them too, in case they have to take over.
    doubted: BTreeMap<ShardId, Attempts>,
    /// The shard at which the next tick goes on.
    next: ShardId,
}

/// The comparisons that this replica has begun.
#[derive(Clone, Copy, Default)]
struct Attempts {
    count: u32,
    next_due: Duration,
}

impl Repairs {
    pub(super) fn doubt(&mut self, shard: ShardId) {
        self.doubted.entry(shard).or_default();
    }

    /// Records that a leader has found all replicas of `shard` equal.
    pub(super) fn note_verified(&mut self, shard: ShardId) {
        self.doubted.remove(&shard);
    }
}

impl<E: Env> Core<E> {
    /// Doubts each shard that logs outcomes and is known to differ.
    pub(super) fn find_differences(&mut self) {
        for shard in self.comparisons.differing() {
            if self
                .replicas
                .in_service(shard)
                .is_some_and(|slot| self.replicas[slot].logs_outcomes())
            {
                self.repairs.doubt(shard);
            }
        }
    }

    /// Acts on the comparisons that have ended, and begins the next. Each reads a whole state, so they take turns.
    pub(super) fn advance_repairs(&mut self, now: Duration) {
        for (shard, conclusion) in self.comparisons.take_conclusions() {
            self.conclude(shard, conclusion);
        }
        for _ in 0..REPAIR_SHARDS_PER_TICK {
            if !self.comparisons.is_idle() {
                return;
            }
            let Some((&shard, &attempts)) = self.repairs.doubted.range(self.repairs.next..).next()
            else {
                self.repairs.next = ShardId(0);
                return;
            };
            self.repairs.next = ShardId(shard.0.wrapping_add(1));
            match self.replicas.running(shard) {
                Some(slot) => self.pursue(slot, attempts, now),
                None => drop(self.repairs.doubted.remove(&shard)),
            }
        }
    }

    /// Begins a comparison of the doubted shard at `slot`, if it is led here and all members can take part.
    fn pursue(&mut self, slot: usize, Attempts { count, next_due }: Attempts, now: Duration) {
        let replica = &self.replicas[slot];
        let (shard, raft) = (replica.id, &replica.raft);
        // A visit changes the priority.
        if self.comparisons.is_outvoted(replica) && !raft.has_bad_files() {
            return self.replicas.touch(slot);
        }
        let followers = raft.followers().count() as u32;
        // A type that is encoded in a random order makes equal replicas seem to differ for ever.
        let may_help = followers > 0 && count < (followers + 1) * REPAIR_COMPARISONS_PER_MEMBER;
        let is_settled = raft.role() == Role::Leader
            && raft.transferring_to().is_none()
            && replica.has_state()
            && !replica.has_commands_in_log();
        // A follower whose snapshot covers the comparison would never take part in it.
        let is_complete = raft
            .followers()
            .all(|follower| follower.replicating && self.peers.reaches(follower.id));
        if !(may_help && is_settled && is_complete && now >= next_due)
            || self.admission().admit_own_entry(shard).is_err()
        {
            return;
        }
        self.replicas.touch(slot);
        if self
            .comparisons
            .verify_unasked(&mut self.replicas[slot], now + REPAIR_COMPARISON_TIMEOUT)
            .is_ok()
        {
            let pause = REPAIR_PAUSE_MIN
                .saturating_mul(2_u32.saturating_pow(count))
                .min(REPAIR_COMPARISON_TIMEOUT);
            self.repairs
                .doubted
                .insert(shard, Attempts { count: count + 1, next_due: now + pause });
        }
    }

    fn conclude(&mut self, shard: ShardId, conclusion: Conclusion) {
        match (conclusion, self.replicas.in_service(shard)) {
            (Conclusion::Equal, _) => self.repairs.note_verified(shard),
            (Conclusion::Rebuild(node), Some(slot)) => {
                self.replicas.touch(slot);
                if self.replicas[slot].replace_state_of(node) {
                    coracle_wal::log_warn!(%shard, "the replica on node {node} differs, and gets this leader's state");
                }
            }
            (Conclusion::Rebuild(_), None) => {}
        }
    }
}
