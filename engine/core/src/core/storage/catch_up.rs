//! Tracks the progress of followers that catch up from a snapshot. The leader retains its log for
//! them only while they advance.

use std::collections::BTreeMap;
use std::time::Duration;

use coracle_base::{LogIndex, ShardId};

use crate::limits::CATCH_UP_STALL_MAX;
use crate::snapshot::SnapshotId;

/// The progress of a shard's followers: the first entry that each needs, and the furthest chunk
/// served.
type Position = (Vec<LogIndex>, Option<(SnapshotId, u32)>);

/// For each shard with followers that catch up, their position and when it last changed.
#[derive(Debug, Default)]
pub(crate) struct CatchUps(BTreeMap<ShardId, (Position, Duration)>);

impl CatchUps {
    pub(crate) fn forget(&mut self, shard: ShardId) {
        self.0.remove(&shard);
    }

    /// Records the position of a shard's followers. Returns whether it has changed recently.
    pub(crate) fn is_advancing(
        &mut self,
        shard: ShardId,
        position: Position,
        now: Duration,
    ) -> bool {
        if position.0.is_empty() {
            self.0.remove(&shard);
            return false;
        }
        let (known, since) = self.0.entry(shard).or_default();
        if *known != position {
            (*known, *since) = (position, now);
        }
        now < *since + CATCH_UP_STALL_MAX
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_follower_that_stands_still_stops_counting_until_it_moves() {
        let mut catch_ups = CatchUps::default();
        let mut advances = |needed: &[u64], stalls: u32| {
            let position = (needed.iter().copied().map(LogIndex).collect(), None);
            catch_ups.is_advancing(ShardId(0), position, CATCH_UP_STALL_MAX * stalls)
        };
        assert!(advances(&[5], 1) && advances(&[5], 1));
        assert!(!advances(&[5], 2));
        assert!(advances(&[6], 3));
        assert!(!advances(&[], 3));
        assert!(advances(&[6], 9), "another follower");
    }
}
