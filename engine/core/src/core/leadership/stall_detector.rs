//! Detects a stalled log disk and moves leadership away from it.
//!
//! A leader with a stalled disk keeps sending entries, and its followers may even commit them
//! without it. But its heartbeats continue, so no other replica takes over the work that it cannot
//! do. A core is therefore *stalled* if it has pending writes and **none** has become durable for
//! [`STALL_PARTS`] of an election timeout. It then declines leadership and transfers each shard
//! that it leads to an up-to-date follower (`raft/transfer.rs`). The transfer does not need this
//! disk, because the other replicas supply the votes. Failed transfers are retried every election
//! timeout. When the disk responds again, the core may lead again.
//!
//! A slow disk that makes progress is not stalled, however long its queue, because a transfer would
//! not speed it up. Nor is an idle disk: the next write shows whether it works. Time by which
//! the core's own ticks are late does not count.
//!
//! | stalled disk | result |
//! |---|---|
//! | the leader's | leadership moves within two election timeouts of the first stalled write |
//! | a follower's | its acknowledgements stop; the other replicas continue |
//! | those of a majority | no election or commit succeeds; leaders keep trying to transfer |
//! | the only voter's | it remains leader |

use std::time::Duration;

use coracle_base::env::Env;
use coracle_wal::Lsn;

use crate::core::cluster::publisher::Publisher;
use crate::core::config::CoreConfig;
use crate::core::replicas::ReplicaSet;
use crate::intake::events::ClusterEvent;
use crate::limits::STALL_PARTS;
use crate::log::Storage;

/// Tracks whether the log makes progress.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct StallDetector {
    durable: Lsn,
    /// The last time that the durable position advanced or no write was pending.
    moved_at: Duration,
    /// While stalled, the time at which the remaining transfers are retried.
    retry_at: Option<Duration>,
}

/// The result of a progress check.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Change {
    None,
    /// The log has stalled, and leaderships should be transferred.
    Stalled,
    Recovered,
}

impl StallDetector {
    /// Returns true if the log has stalled.
    pub(crate) fn is_stalled(&self) -> bool {
        self.retry_at.is_some()
    }

    /// Does not blame the disk for a `time` in which the core was too busy to use it, or paused.
    pub(crate) fn excuse(&mut self, time: Duration) {
        self.moved_at += time;
    }

    fn record(&mut self, busy: bool, durable: Lsn, now: Duration, timeout: Duration) -> Change {
        if !busy || durable > self.durable {
            (self.durable, self.moved_at) = (durable, now);
            return if self.retry_at.take().is_some() { Change::Recovered } else { Change::None };
        }
        let (parts, of) = STALL_PARTS;
        let due = self.retry_at.unwrap_or(self.moved_at + timeout * parts / of);
        if now < due {
            return Change::None;
        }
        self.retry_at = Some(now + timeout);
        Change::Stalled
    }

    /// Checks the log's progress, and reacts to a stall or a recovery. Called on each tick.
    pub(crate) fn check<E: Env>(
        &mut self,
        now: Duration,
        config: &CoreConfig,
        storage: &Storage<E::Disk>,
        declines_anyway: bool,
        replicas: &mut ReplicaSet<E>,
        publisher: &mut Publisher,
    ) {
        // Ignore writes that a full log has refused, because the disk has not received them.
        let (_, promises) = storage.waiting();
        let (busy, durable) = (promises > 0, storage.wal().durable());
        let core = config.core;
        let was_stalled = self.is_stalled();
        match self.record(busy, durable, now, config.election_timeout) {
            Change::None => {}
            Change::Stalled => {
                if !was_stalled {
                    coracle_wal::log_warn!(%core, "the log's disk does not respond: transferring \
                        leadership of this core's shards");
                    publisher.notify(|| ClusterEvent::LogStalled { core, stalled: true });
                    replicas.iter_mut().for_each(|shard| shard.raft.decline());
                }
                replicas.transfer_leaders();
            }
            Change::Recovered => {
                tracing::info!(%core, "the log's disk responds again");
                publisher.notify(|| ClusterEvent::LogStalled { core, stalled: false });
                if !declines_anyway {
                    replicas.stop_declining();
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TIMEOUT: Duration = Duration::from_millis(400);

    fn record(stall: &mut StallDetector, busy: bool, durable: u64, ms: u64) -> Change {
        stall.record(busy, Lsn(durable), Duration::from_millis(ms), TIMEOUT)
    }

    #[test]
    fn a_log_with_pending_writes_is_stalled_until_one_is_durable() {
        let mut stall = StallDetector::default();
        assert_eq!(record(&mut stall, false, 5, 1000), Change::None);
        assert_eq!(record(&mut stall, true, 5, 1299), Change::None);
        assert_eq!(record(&mut stall, true, 5, 1300), Change::Stalled);
        assert_eq!(record(&mut stall, true, 5, 1699), Change::None, "tried again a timeout later");
        assert_eq!(record(&mut stall, true, 5, 1700), Change::Stalled);
        assert_eq!(record(&mut stall, true, 6, 1701), Change::Recovered);
        assert_eq!(record(&mut stall, true, 6, 2000), Change::None, "the timeout restarts");
        assert_eq!(record(&mut stall, true, 6, 2001), Change::Stalled);
        assert_eq!(record(&mut stall, false, 6, 2002), Change::Recovered);
    }

    #[test]
    fn the_time_that_the_core_has_lost_does_not_count() {
        let mut stall = StallDetector::default();
        stall.excuse(Duration::from_millis(900));
        assert_eq!(record(&mut stall, true, 0, 1199), Change::None);
        assert_eq!(record(&mut stall, true, 0, 1200), Change::Stalled);
    }

    #[test]
    fn neither_a_slow_log_nor_an_idle_one_has_stalled() {
        let mut stall = StallDetector::default();
        for round in 1..50 {
            assert_eq!(record(&mut stall, true, round, round * 299), Change::None);
        }
        for round in 0..50 {
            assert_eq!(record(&mut stall, false, 50, 20_000 + round * 1000), Change::None);
        }
    }
}
