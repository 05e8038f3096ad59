//! Which shards a core answers for when all keys are asked for, although leaders move.
//!
//! A client that scans the cluster asks one node after the other, each for the shards that it leads. A shard that moves
//! meanwhile from a node that was not asked yet to one that was would be left out. So a core also covers the shards whose
//! leadership has changed lately, as far as it has a copy of them: whoever led such a shard when the scan began still
//! answers for it, and some keys come twice. A scan that takes longer than that is told so.

use std::cell::{Cell, RefCell};
use std::time::Duration;

use coracle_engine::core::ClusterView;
use coracle_engine::{ShardId, Term};

use super::limits::{LEADER_WAIT_MAX, SCAN_MOVED_MAX};

/// What is known of one shard.
#[derive(Clone, Copy, Debug, Default)]
struct Known {
    /// The last term that had a leader.
    term: Term,
    /// When another one was first seen.
    changed: Option<Duration>,
    /// When the first of the latest changes was seen, and its number. Since then all nodes with a copy cover the shard.
    covered: Option<(Duration, u64)>,
    /// Since when it has no leader, as far as somebody has asked.
    missed: Option<Duration>,
}

impl Known {
    fn changed_lately(&self, now: Duration) -> bool {
        self.changed.is_some_and(|changed| now.saturating_sub(changed) < SCAN_MOVED_MAX)
    }
}

/// The leaderships of all shards, as a core has seen them change.
#[derive(Debug, Default)]
pub(super) struct Leaderships {
    shards: RefCell<Vec<Known>>,
    /// Changes of shards that had none for a while. Each has a number, from 1.
    changes: Cell<u64>,
}

impl Leaderships {
    /// Takes note of who leads now. A core that has just started does not know who led before: it takes any term but the
    /// first for a change.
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

    /// The number of the last change.
    pub(super) fn changes(&self) -> u64 {
        self.changes.get()
    }

    /// The shards that all nodes with a copy cover, by the number of the change that began it, if `wanted` takes its time and
    /// its number. Later changes do not matter to a scan: it reads the same copy before and after them.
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

    /// Whether a request may wait for `shard` to have a leader: for a short time after it was first missed. So a planned
    /// change of leaders is a pause, and a shard that has lost its majority holds nobody up for long.
    pub(super) fn may_wait_for(&self, shard: ShardId, now: Duration) -> bool {
        let mut known = self.shards.borrow_mut();
        let (at, count) = (shard.0 as usize, known.len());
        known.resize(count.max(at + 1), Known::default());
        let known = &mut known[at];
        now.saturating_sub(*known.missed.get_or_insert(now)) < LEADER_WAIT_MAX
    }

    /// Whether somebody else may have led `shard` a short time ago.
    pub(super) fn changed_lately(&self, shard: ShardId, now: Duration) -> bool {
        let shards = self.shards.borrow();
        shards.get(shard.0 as usize).is_some_and(|known| known.changed_lately(now))
    }
}
