//! [`Repairs`]: makes the replicas of a kind that logs outcomes equal.
//!
//! Outcomes keep equal replicas equal, but would hide a difference that commands have left. The leader therefore
//! compares the replicas after a [changeover](super::changeover), and whenever a difference is on record.
//!
//! | it finds | then |
//! |---|---|
//! | no difference | the record is cleared, and a marker tells all replicas that they are done |
//! | a member that cannot be compared | it tries again, after longer and longer pauses |
//! | that another state is more common than its own | it has the lowest priority, so another replica takes over |
//! | a member with another state | it holds that back, and cuts the log, so that it needs a snapshot |
//!
//! It repairs one member at a time, and then compares again. The member keeps its vote, and a crash leaves either
//! its old state or the new one. A shard that needs it for its quorum waits for another member.
//!
//! Between a changeover and that marker, a leader that has logged outcomes keeps the lead, and its state counts
//! even against a majority: the others have mixed its changes into states that they may not fit.

use std::collections::BTreeMap;
use std::time::Duration;

use coracle_base::env::Env;
use coracle_base::{LogIndex, NodeId, ShardId};
use coracle_raft::Role;
use coracle_shard::machine::versions::Marker;

use super::Core;
use crate::core::cluster::comparisons::Conclusion;
use crate::limits::{
    REPAIR_COMPARISON_TIMEOUT, REPAIR_PAUSE_MAX, REPAIR_PAUSE_MIN, REPAIR_PAUSE_TIMES_COMPARISON,
    REPAIR_REBUILDS_PER_MEMBER, REPAIR_SHARDS_PER_TICK,
};

#[derive(Default)]
pub(super) struct Repairs {
    /// The shards whose replicas may differ. Followers list them too, in case they have to take over.
    doubted: BTreeMap<ShardId, Attempts>,
    /// The shard at which the next tick goes on.
    next: ShardId,
    /// The shard whose comparison is running, and the time at which that began.
    running: Option<(ShardId, Duration)>,
}

/// The work that this replica has done for a doubted shard.
#[derive(Clone, Copy, Default)]
struct Attempts {
    rebuilds: u32,
    /// Whether the last comparison has found no difference. The shard then only waits for its marker.
    are_equal: bool,
    /// A member that differs, and that the quorum has needed. Comparing again is of no use while that lasts.
    needed: Option<NodeId>,
    /// The last pause between two comparisons, and its end.
    pause: Duration,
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

    /// Starts the pause after the comparison that was running. Writes have waited for it, and must get most of
    /// the time.
    fn end_comparison(&mut self, now: Duration) {
        if let Some((shard, began)) = self.running.take()
            && let Some(attempts) = self.doubted.get_mut(&shard)
        {
            let fair = now.saturating_sub(began) * REPAIR_PAUSE_TIMES_COMPARISON;
            attempts.next_due = now + fair.min(REPAIR_COMPARISON_TIMEOUT).max(attempts.pause);
        }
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
        if self.comparisons.is_idle() {
            self.repairs.end_comparison(now);
        }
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
    fn pursue(&mut self, slot: usize, attempts: Attempts, now: Duration) {
        let replica = &self.replicas[slot];
        let (shard, raft) = (replica.id, &replica.raft);
        if attempts.are_equal && !replica.awaits_comparison() {
            return self.repairs.note_verified(shard);
        }
        // A visit changes the priority.
        if self.comparisons.is_outvoted(replica) && !raft.has_bad_files() {
            return self.replicas.touch(slot);
        }
        let followers = raft.followers().count() as u32;
        // A type that is encoded in a random order makes equal replicas seem to differ for ever.
        let may_help =
            followers > 0 && attempts.rebuilds < (followers + 1) * REPAIR_REBUILDS_PER_MEMBER;
        let is_settled = raft.role() == Role::Leader
            && raft.transferring_to().is_none()
            && replica.has_state()
            && !replica.has_commands_in_log();
        // A follower whose snapshot covers the comparison would never take part in it. One that has reconnected
        // to an idle leader counts as replicating only after the next entry.
        let is_complete = raft.followers().all(|follower| {
            let takes_entries = follower.replicating || follower.matched == raft.last_index();
            takes_entries && self.peers.reaches(follower.id)
        });
        let is_due =
            now >= attempts.next_due && attempts.needed.is_none_or(|node| raft.can_spare(node));
        if !(is_settled && is_complete && is_due)
            || self.admission().admit_own_entry(shard).is_err()
        {
            return;
        }
        let pause = (2 * attempts.pause).clamp(REPAIR_PAUSE_MIN, REPAIR_PAUSE_MAX);
        let attempts =
            Attempts { are_equal: false, needed: None, pause, next_due: now + pause, ..attempts };
        self.repairs.doubted.insert(shard, attempts);
        self.replicas.touch(slot);
        self.replicas[slot].end_commands();
        if !may_help {
            return self.mark_compared(slot, self.replicas[slot].raft.last_index());
        }
        self.repairs.running = Some((shard, now));
        // After a failure, the next attempt follows the pause.
        let _ = self
            .comparisons
            .verify_unasked(&mut self.replicas[slot], now + REPAIR_COMPARISON_TIMEOUT);
    }

    /// Ends the wait for a comparison in all replicas of the shard at `slot`, if it is led here. If that fails,
    /// the next search for changeovers doubts the shard again.
    fn mark_compared(&mut self, slot: usize, index: LogIndex) {
        let replica = &self.replicas[slot];
        let is_due =
            replica.awaits_comparison() && replica.logs_outcomes() && replica.is_led_here();
        let shard = replica.id;
        if is_due && self.admission().admit_own_entry(shard).is_ok() {
            self.replicas.touch(slot);
            let _ = self.replicas[slot].append_marker(Marker::Compared(index));
        }
    }

    fn conclude(&mut self, shard: ShardId, conclusion: Conclusion) {
        match (conclusion, self.replicas.in_service(shard)) {
            (Conclusion::Equal(index), Some(slot)) => {
                // The visit restores the priority of a leader that an earlier comparison has outvoted.
                self.replicas.touch(slot);
                if let Some(attempts) = self.repairs.doubted.get_mut(&shard) {
                    (attempts.are_equal, attempts.needed) = (true, None);
                }
                self.mark_compared(slot, index);
            }
            (Conclusion::Rebuild(node), Some(slot)) => {
                self.replicas.touch(slot);
                if self.replicas[slot].replace_state_of(node) {
                    let attempts = self.repairs.doubted.entry(shard).or_default();
                    attempts.rebuilds += 1;
                    // All members take part again, so a long wait for one of them counts no more.
                    attempts.pause = REPAIR_PAUSE_MIN
                        .saturating_mul(2_u32.saturating_pow(attempts.rebuilds - 1))
                        .min(REPAIR_PAUSE_MAX);
                    attempts.next_due = self.env.now() + attempts.pause;
                    coracle_wal::log_warn!(%shard, "the replica on node {node} differs, and gets this leader's state");
                } else {
                    self.repairs.doubted.entry(shard).and_modify(|it| it.needed = Some(node));
                }
            }
            (_, None) => {}
        }
    }
}
