//! [`Stalls`]: the timers and messages that have taken so long that their leader was probably deposed.
//!
//! Their outcomes are then lost, and each successor would run them again. No client is there to give up. A replica
//! that meets one again in a later term therefore lets it fail without running it, as if it had panicked. Each
//! replica is thus held up by it at most once in [`STALL_KEEP_TIME`]. The cause may have been a pause of the
//! whole process, so the command then gets another chance.

use std::collections::VecDeque;
use std::time::Duration;

use coracle_base::{ShardId, Term};
use coracle_shard::apply::lookahead::Unattended;

use crate::limits::{STALL_KEEP_TIME, STALLS_MAX};

/// One for all replicas of a core. The oldest come first.
#[derive(Default)]
pub(crate) struct Stalls(VecDeque<Stall>);

struct Stall {
    shard: ShardId,
    term: Term,
    command: Unattended,
    expires: Duration,
}

impl Stalls {
    pub(super) fn note(&mut self, shard: ShardId, term: Term, command: Unattended, now: Duration) {
        if self.0.len() >= STALLS_MAX {
            self.0.pop_front();
        }
        self.0.push_back(Stall { shard, term, command, expires: now + STALL_KEEP_TIME });
    }

    /// Returns those of `shard` from the terms before `term`.
    #[inline]
    pub(super) fn before(&mut self, shard: ShardId, term: Term, now: Duration) -> Vec<Unattended> {
        while self.0.pop_front_if(|stall| stall.expires <= now).is_some() {}
        let earlier = self.0.iter().filter(|stall| stall.shard == shard && stall.term < term);
        earlier.map(|stall| stall.command).collect()
    }
}
