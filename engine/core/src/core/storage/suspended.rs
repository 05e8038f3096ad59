//! Limits the disk space of suspended replicas, whose logs no snapshot frees.

use coracle_base::env::Env;

use crate::core::config::CoreConfig;
use crate::core::replicas::ReplicaSet;
use crate::limits::{SUSPENDED_DISK_PARTS, SUSPENDED_LOG_FACTOR};
use crate::log::Index;
use crate::replica::Replica;

/// Returns the size of the entries that a replica has stored and not applied.
pub(super) fn unapplied_bytes(replica: &Replica, index: &Index) -> u64 {
    let runs = index.shard(replica.id).into_iter().flat_map(|it| it.runs.iter().rev());
    runs.take_while(|run| run.last > replica.applied()).map(|run| run.live_bytes()).sum()
}

/// Once the suspended replicas have their part of the core's `budget`, marks those with more than an
/// equal share as full. See `raft/full_followers.rs` for what follows.
pub(super) fn limit_logs<E: Env>(
    replicas: &mut ReplicaSet<E>,
    index: &Index,
    budget: u64,
    config: &CoreConfig,
) {
    let suspended =
        replicas.iter().enumerate().filter(|(_, replica)| replica.suspended().is_some());
    let sizes = Vec::from_iter(suspended.map(|(slot, it)| (slot, unapplied_bytes(it, index))));
    let limit = (budget / SUSPENDED_DISK_PARTS)
        .min(SUSPENDED_LOG_FACTOR * config.limits.uncommitted_bytes_max as u64);
    let is_used_up = sizes.iter().map(|(_, bytes)| bytes).sum::<u64>() > limit;
    for &(slot, bytes) in &sizes {
        let is_full = is_used_up && bytes > limit / sizes.len() as u64;
        if is_full == replicas[slot].raft.is_full() {
            continue;
        }
        replicas.touch(slot);
        let Replica { id, raft, ready, .. } = &mut replicas[slot];
        raft.set_full(is_full, ready);
        if is_full {
            coracle_wal::log_warn!(shard = %id, "this suspended replica has used up its share of the \
                disk, and gets no more entries while the others can do without it");
        }
    }
}
