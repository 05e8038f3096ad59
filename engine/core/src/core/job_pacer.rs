//! [`JobPacer`]: the jobs of durable state machines that wait for a tick.
//!
//! - A job costs a hand-over, a commit and a write of its feed, however few entries it has. While a
//!   core has many jobs, a follower that no client waits for therefore collects more entries first.
//!   It waits for at most an election timeout, so that it is up to date when it is needed.
//! - A machine that flushes in the background is asked once per tick whether it has finished.

use std::collections::BTreeSet;
use std::time::Duration;

use coracle_base::ShardId;
use coracle_base::env::Env;
use coracle_wal::often;

use crate::core::replicas::ReplicaSet;
use crate::limits::CROWDED_JOBS_MIN;
use crate::replica::Replica;

/// Times the waits. The replicas cannot, because a quiescent one gets no ticks.
#[derive(Debug, Default)]
pub(crate) struct JobPacer {
    running: usize,
    /// The shards whose next job may be waiting.
    waiting: BTreeSet<ShardId>,
}

impl JobPacer {
    /// Returns true if a replica that is being visited may start a job now.
    pub(crate) fn admit(&mut self, replica: &mut Replica) -> bool {
        let is_postponed = replica.postpone_job(self.running >= CROWDED_JOBS_MIN);
        often!(job_postponed, is_postponed);
        if is_postponed || replica.is_flushing() {
            self.waiting.insert(replica.id);
        }
        !is_postponed
    }

    pub(crate) fn note_start(&mut self) {
        self.running += 1;
    }

    pub(crate) fn note_end(&mut self) {
        self.running -= 1;
    }

    /// Schedules a visit to each replica whose wait is over.
    pub(crate) fn on_tick<E: Env>(&mut self, elapsed: Duration, replicas: &mut ReplicaSet<E>) {
        self.waiting.retain(|shard| {
            let Some(slot) = replicas.running(*shard) else { return false };
            let still_waits = replicas[slot].age_next_job(elapsed);
            if !still_waits {
                replicas.touch(slot);
            }
            still_waits
        });
    }
}
