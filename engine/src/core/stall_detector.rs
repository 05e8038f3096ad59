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
//! not speed it up. Nor is an idle disk: the next write shows whether it works.
//!
//! | stalled disk | result |
//! |---|---|
//! | the leader's | leadership moves within two election timeouts of the first stalled write |
//! | a follower's | its acknowledgements stop; the other replicas continue |
//! | those of a majority | no election or commit succeeds; leaders keep trying to transfer |
//! | the only voter's | it remains leader |

use std::time::Duration;

use coracle_wal::Lsn;

use crate::client::events::ClusterEvent;
use crate::core::Core;
use crate::env::Env;
use crate::limits::STALL_PARTS;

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
enum Found {
    Nothing,
    /// The log has stalled, and leaderships should be transferred.
    Stalled,
    Recovered,
}

impl StallDetector {
    /// Returns true if the log has stalled.
    pub(crate) fn is_stalled(&self) -> bool {
        self.retry_at.is_some()
    }

    fn look(&mut self, busy: bool, durable: Lsn, now: Duration, timeout: Duration) -> Found {
        if !busy || durable > self.durable {
            (self.durable, self.moved_at) = (durable, now);
            return if self.retry_at.take().is_some() { Found::Recovered } else { Found::Nothing };
        }
        let (parts, of) = STALL_PARTS;
        let due = self.retry_at.unwrap_or(self.moved_at + timeout * parts / of);
        if now < due {
            return Found::Nothing;
        }
        self.retry_at = Some(now + timeout);
        Found::Stalled
    }
}

impl<E: Env> Core<E> {
    /// Checks the log's progress, and reacts to a stall or a recovery. Called on each tick.
    pub(crate) fn watch_log(&mut self, now: Duration) {
        // Ignore groups that a full log has refused, because the disk has not received them.
        let (_, promises) = self.storage.waiting();
        let (busy, durable) = (promises > 0, self.storage.wal().durable());
        let before = self.stall.is_stalled();
        match self.stall.look(busy, durable, now, self.config.election_timeout) {
            Found::Nothing => {}
            Found::Stalled => {
                if !before {
                    let core = self.config.core;
                    tracing::warn!(%core, "the log's disk does not respond: transferring leadership of this core's shards");
                    self.subscribers.tell(|| ClusterEvent::LogStalled { core, stalled: true });
                    self.shards.iter_mut().for_each(|shard| shard.raft.decline());
                }
                self.hand_over_all();
            }
            Found::Recovered => {
                tracing::info!(core = %self.config.core, "the log's disk responds again");
                let core = self.config.core;
                self.subscribers.tell(|| ClusterEvent::LogStalled { core, stalled: false });
                if !self.drained {
                    for at in 0..self.shards.len() {
                        self.touch(at);
                        let shard = &mut self.shards[at];
                        shard.raft.stand_again(&mut shard.ready);
                    }
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TIMEOUT: Duration = Duration::from_millis(400);

    fn look(stall: &mut StallDetector, busy: bool, durable: u64, ms: u64) -> Found {
        stall.look(busy, Lsn(durable), Duration::from_millis(ms), TIMEOUT)
    }

    #[test]
    fn a_log_that_owes_and_does_not_move_has_stalled_until_it_moves() {
        let mut stall = StallDetector::default();
        assert_eq!(look(&mut stall, false, 5, 1000), Found::Nothing);
        assert_eq!(look(&mut stall, true, 5, 1299), Found::Nothing);
        assert_eq!(look(&mut stall, true, 5, 1300), Found::Stalled);
        assert_eq!(look(&mut stall, true, 5, 1699), Found::Nothing, "tried again a timeout later");
        assert_eq!(look(&mut stall, true, 5, 1700), Found::Stalled);
        assert_eq!(look(&mut stall, true, 6, 1701), Found::Recovered);
        assert_eq!(look(&mut stall, true, 6, 2000), Found::Nothing, "the timeout restarts");
        assert_eq!(look(&mut stall, true, 6, 2001), Found::Stalled);
        assert_eq!(look(&mut stall, false, 6, 2002), Found::Recovered);
    }

    #[test]
    fn neither_a_slow_log_nor_an_idle_one_has_stalled() {
        let mut stall = StallDetector::default();
        for round in 1..50 {
            assert_eq!(look(&mut stall, true, round, round * 299), Found::Nothing);
        }
        for round in 0..50 {
            assert_eq!(look(&mut stall, false, 50, 20_000 + round * 1000), Found::Nothing);
        }
    }
}
