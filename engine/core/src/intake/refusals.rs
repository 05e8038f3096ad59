//! [`Refusals`]: the shards of a core that keep refusing writes, and why.
//!
//! Health does not depend on a list of the states that refuse writes. It learns of the refusals themselves:
//!
//! | a write is refused | through | reported |
//! |---|---|---|
//! | before it enters the log | `Incoming::refuse` | after [`REFUSALS_REPORTED_AFTER`], since a burst is ordinary |
//! | while it is applied | [`report_limit`](coracle_shard::machine::versions::scope::report_limit) | at once |

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::time::Duration;

use coracle_base::ShardId;

use crate::error::{MEMORY_IS_FULL, ProposeError};
use crate::limits::{REFUSALS_GAP_MAX, REFUSALS_REPORTED_AFTER, REFUSALS_REPORTED_FOR};

type Reason = Cow<'static, str>;

#[derive(Debug, Default)]
pub(crate) struct Refusals {
    streaks: BTreeMap<ShardId, Streak>,
    /// When the streaks that have ended are next removed.
    next_sweep: Duration,
}

/// Refusals that follow each other closely.
#[derive(Debug)]
struct Streak {
    reason: Reason,
    /// A refusal from this time on makes the streak a problem.
    counts_from: Duration,
    last: Duration,
}

impl Streak {
    fn is_problem(&self) -> bool {
        self.last >= self.counts_from
    }

    fn has_ended(&self, now: Duration) -> bool {
        let gap_max = if self.is_problem() { REFUSALS_REPORTED_FOR } else { REFUSALS_GAP_MAX };
        now > self.last + gap_max
    }
}

impl Refusals {
    /// Records that a proposal was kept out of the log.
    pub(crate) fn note_error(&mut self, shard: ShardId, error: &ProposeError, now: Duration) {
        match *error {
            // Health finds these states even while no client writes.
            ProposeError::LogFull
            | ProposeError::NoSpace
            | ProposeError::StorageFailed(_)
            | ProposeError::NotLeader { .. }
            | ProposeError::Stopped { .. }
            | ProposeError::Deleted { .. }
            | ProposeError::ShuttingDown => {}
            // These concern one request.
            ProposeError::TooLarge { .. }
            | ProposeError::Rejected { .. }
            | ProposeError::UnknownShard(_)
            | ProposeError::OutcomeUnknown { .. } => {}
            ProposeError::OutOfMemory => {
                self.note(shard, MEMORY_IS_FULL.into(), now + REFUSALS_REPORTED_AFTER, now);
            }
            ProposeError::Overloaded(reason) => {
                self.note(shard, reason.into(), now + REFUSALS_REPORTED_AFTER, now);
            }
        }
    }

    /// Records that a command has met a limit of its shard.
    pub(crate) fn note_limit(&mut self, shard: ShardId, reason: Reason, now: Duration) {
        self.note(shard, reason, now, now);
    }

    fn note(&mut self, shard: ShardId, reason: Reason, mut counts_from: Duration, now: Duration) {
        if now >= self.next_sweep {
            self.streaks.retain(|_, streak| !streak.has_ended(now));
            self.next_sweep = now + REFUSALS_REPORTED_FOR;
        }
        if let Some(streak) = self.streaks.get(&shard).filter(|streak| !streak.has_ended(now)) {
            counts_from = counts_from.min(streak.counts_from);
        }
        self.streaks.insert(shard, Streak { reason, counts_from, last: now });
    }

    /// Returns the latest reason, if the refusals of `shard` are a problem.
    pub(crate) fn problem(&self, shard: ShardId, now: Duration) -> Option<&str> {
        let streak = self.streaks.get(&shard)?;
        if streak.is_problem() && !streak.has_ended(now) { Some(&streak.reason) } else { None }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SHARD: ShardId = ShardId(1);
    const BUSY: ProposeError = ProposeError::Overloaded("busy");

    #[test]
    fn an_overload_is_a_problem_only_while_it_lasts() {
        let mut refusals = Refusals::default();
        let mut now = Duration::ZERO;
        for _ in 0..10 {
            now += 2 * REFUSALS_GAP_MAX;
            refusals.note_error(SHARD, &BUSY, now);
            assert_eq!(refusals.problem(SHARD, now), None, "separate bursts");
        }
        let reported_at = now + REFUSALS_REPORTED_AFTER;
        while now < reported_at {
            assert_eq!(refusals.problem(SHARD, now), None);
            now += REFUSALS_GAP_MAX;
            refusals.note_error(SHARD, &BUSY, now);
        }
        assert_eq!(refusals.problem(SHARD, now + REFUSALS_REPORTED_FOR), Some("busy"));
        assert_eq!(refusals.problem(SHARD, now + 2 * REFUSALS_REPORTED_FOR), None);
    }

    #[test]
    fn a_limit_is_a_problem_at_once_and_is_forgotten_later() {
        let mut refusals = Refusals::default();
        refusals.note_limit(SHARD, "full".into(), Duration::ZERO);
        assert_eq!(refusals.problem(SHARD, Duration::ZERO), Some("full"));
        refusals.note_limit(ShardId(2), "full".into(), 2 * REFUSALS_REPORTED_FOR);
        assert_eq!(refusals.streaks.len(), 1);
    }
}
