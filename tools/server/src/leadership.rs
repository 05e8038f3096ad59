//! Tracks leader changes to decide which shards a core covers in commands over all keys.
//!
//! A client scans the cluster by asking each node in turn for the shards that it leads. If a
//! shard's leadership moved from an unvisited node to a visited one, the scan would miss that
//! shard. A core therefore also covers each of its replicas whose leader changed recently. The node
//! that led the shard when the scan began still reports it, at the cost of some duplicate keys. A
//! scan that outlasts this period gets an error.

use std::cell::{Cell, RefCell};
use std::time::Duration;

use coracle::service::ClusterView;
use coracle::{ShardId, Term};

use super::limits::{LEADER_WAIT_MAX, SCAN_MOVED_MAX};

/// Leadership state of one shard.
#[derive(Clone, Copy, Debug, Default)]
struct Known {
    /// The last term that had a leader.
    term: Term,
    /// When the latest leader change was first observed.
    changed: Option<Duration>,
    /// Time and sequence number of the first of the recent leader changes. Since then, every
    /// replica has included the shard in its scans.
    covered: Option<(Duration, u64)>,
    /// When a request first found the shard without a leader.
    missed: Option<Duration>,
}

impl Known {
    fn changed_lately(&self, now: Duration) -> bool {
        self.changed.is_some_and(|changed| now.saturating_sub(changed) < SCAN_MOVED_MAX)
    }
}

/// The leader changes of all shards, as observed by one core.
#[derive(Debug, Default)]
pub(super) struct Leaderships {
    shards: RefCell<Vec<Known>>,
    /// Count of leader changes in shards that had no recent change. Changes are numbered from 1.
    changes: Cell<u64>,
}

impl Leaderships {
    /// Records the current leaders. A core that has just started does not know the previous
    /// leaders, so it treats any term but the first as a change.
    pub(super) fn note(&self, view: &ClusterView, now: Duration) {
        let mut known = self.shards.borrow_mut();
        known.resize(view.leaders.len(), Known::default());
        for (known, (term, leader)) in known.iter_mut().zip(&view.leaders) {
            if leader.is_some() {
                known.missed = None;
            }
            if leader.is_some() && *term != known.term {
                let is_first = known.term == Term(0) && *term == Term(1);
                if !is_first {
                    if !known.changed_lately(now) {
                        self.changes.set(self.changes.get() + 1);
                        known.covered = Some((now, self.changes.get()));
                    }
                    known.changed = Some(now);
                }
                known.term = *term;
            }
        }
    }

    /// Returns the sequence number of the latest leader change.
    pub(super) fn changes(&self) -> u64 {
        self.changes.get()
    }

    /// Returns the shards that every replica scans because of a leader change, sorted by the
    /// sequence number of the first such change. `wanted` filters by that change's time and number.
    /// Later changes do not matter to a scan, which reads the same replica before and after them.
    pub(super) fn covered(&self, wanted: impl Fn(Duration, u64) -> bool) -> Vec<(u64, ShardId)> {
        let shards = self.shards.borrow();
        let changes = shards.iter().zip(0..).filter_map(|(known, shard)| {
            let (_, number) = known.covered.filter(|(time, number)| wanted(*time, *number))?;
            Some((number, ShardId(shard)))
        });
        let mut changes: Vec<_> = changes.collect();
        changes.sort_unstable();
        changes
    }

    /// Returns whether a request may wait for `shard` to get a leader, which is allowed for a short
    /// time after the leader was first found missing. A planned leader change thus causes only a
    /// pause, and a shard without a quorum does not block requests for long.
    pub(super) fn may_wait_for(&self, shard: ShardId, now: Duration) -> bool {
        let mut known = self.shards.borrow_mut();
        let (at, count) = (shard.0 as usize, known.len());
        known.resize(count.max(at + 1), Known::default());
        let known = &mut known[at];
        now.saturating_sub(*known.missed.get_or_insert(now)) < LEADER_WAIT_MAX
    }

    /// Returns whether another node may have led `shard` recently.
    pub(super) fn changed_lately(&self, shard: ShardId, now: Duration) -> bool {
        let shards = self.shards.borrow();
        shards.get(shard.0 as usize).is_some_and(|known| known.changed_lately(now))
    }
}
