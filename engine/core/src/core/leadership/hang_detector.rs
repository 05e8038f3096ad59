//! Detects durable state machines that hang, and moves leadership away from them.
//!
//! A leader whose job does not end keeps sending heartbeats, but answers nothing. A replica
//! therefore declines leadership once its job has run for [`HUNG_JOB_TIMEOUTS`] election timeouts,
//! and until that job ends. A leader waits for [`HUNG_LEADER_TIMEOUTS`], and then transfers the
//! shard. Time by which the core's own ticks are late does not count.
//!
//! | job that hangs | result |
//! |---|---|
//! | the leader's | leadership moves, and the waiting requests fail so that clients retry |
//! | the next leader's too, with commands that only a leader runs | they may just be slow, so it waits for [`HUNG_SUCCESSOR_TIMEOUTS`] |
//! | a follower's | it is not chosen as a successor, campaigns last, and redirects its queries |
//! | those of all replicas | the followers decline first, so the leader stays and requests wait |
//! | the only voter's | it remains leader, and requests wait |
//!
//! [`HUNG_JOB_TIMEOUTS`]: crate::limits::HUNG_JOB_TIMEOUTS
//! [`HUNG_LEADER_TIMEOUTS`]: crate::limits::HUNG_LEADER_TIMEOUTS
//! [`HUNG_SUCCESSOR_TIMEOUTS`]: crate::limits::HUNG_SUCCESSOR_TIMEOUTS

use std::collections::BTreeSet;
use std::time::Duration;

use coracle_base::ShardId;
use coracle_base::env::Env;

use crate::core::replicas::ReplicaSet;

/// Times the running jobs. Their replicas cannot, because a quiescent replica gets no ticks.
#[derive(Debug, Default)]
pub(crate) struct HangDetector {
    /// The shards that may have a job running.
    shards: BTreeSet<ShardId>,
}

impl HangDetector {
    /// Records that a shard has started a job.
    pub(crate) fn watch(&mut self, shard: ShardId) {
        self.shards.insert(shard);
    }

    /// Adds `elapsed` to the age of each job, and reacts to those that hang. Called on each tick.
    pub(crate) fn check<E: Env>(&mut self, elapsed: Duration, replicas: &mut ReplicaSet<E>) {
        self.shards.retain(|shard| {
            let Some(slot) = replicas.in_service(*shard) else { return false };
            if replicas[slot].age_job(elapsed) {
                replicas.touch(slot);
                replicas[slot].step_aside();
            }
            replicas[slot].has_job()
        });
    }
}
