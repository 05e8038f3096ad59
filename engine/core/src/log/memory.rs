//! Tracks which entries are in memory, under one budget for all shards of a core.
//!
//! Each shard keeps a contiguous suffix of its log in memory; older entries exist only on disk.
//! Entries are admitted in *groups*, in log order, and evicted in the same order: oldest group
//! first, regardless of its shard. An idle shard therefore cannot withhold memory from busy ones
//! for long. A follower that catches up reads from the log and evicts nothing.
//!
//! An entry is evicted only if it is durable, because otherwise it could not be read back, and only
//! if its shard is not using it. Memory use is therefore bounded by the budget, plus the entries
//! that are not durable or are in use, plus one group.
//!
//! The budget exists for lagging followers. While no follower lags, entries are evicted long before
//! the budget is reached, so that new entries reuse memory that is still in the CPU caches. They
//! are evicted in the same order, because entries of all shards share allocations: a few stragglers
//! would pin far more memory than they are charged for.
//!
//! An entry's bytes are released when it is evicted, truncated or compacted, whichever comes first.
//! The entries of a run share one buffer, so a run is charged in full until its last entry is
//! removed.

mod order;

use coracle_base::collections::shard_map::{ShardMap, Slot};
use coracle_base::{LogIndex, ShardId};
use coracle_wal::{Lsn, sometimes};

use self::order::{Key, NONE, Order};
use crate::limits::{MEMORY_GROUP_BYTES_MAX, MEMORY_TAIL_PARTS};

/// An instruction to evict a shard's entries up to an index.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Eviction {
    /// The shard.
    pub shard: ShardId,
    /// The last index to evict. All lower entries are evicted with it, or were evicted earlier.
    pub up_to: LogIndex,
    /// Bytes freed.
    pub bytes: u64,
}

/// Entries of one shard that share a buffer.
#[derive(Clone, Copy, Debug)]
struct Run {
    shard: ShardId,
    slot: Slot,
    last: LogIndex,
    cost: u32,
    /// The run is durable once the log is durable up to this position.
    end: Lsn,
    /// The neighbouring runs of the same shard.
    older: Key,
    newer: Key,
    /// Whether it is in the group of the older run. A group is evicted as a unit where possible.
    continues_group: bool,
}

/// One shard's entries in memory, which may be none.
#[derive(Clone, Copy, Debug)]
struct Held {
    first: LogIndex,
    oldest: Key,
    newest: Key,
}

impl Default for Held {
    fn default() -> Self {
        Self { first: LogIndex(0), oldest: NONE, newest: NONE }
    }
}

/// Accounts for the cost of in-memory entries. The shards own the entries themselves.
#[derive(Clone, Debug)]
pub struct Memory {
    budget: u64,
    held: u64,
    /// The runs of all shards, in log order.
    order: Order<Run>,
    /// The shard and the size of the newest group.
    open_group: (ShardId, u64),
    shards: ShardMap<Held>,
}

impl Memory {
    /// Creates an empty tracker with a `budget` in bytes.
    #[must_use]
    pub fn new(budget: u64) -> Self {
        Self {
            budget,
            held: 0,
            order: Order::new(),
            open_group: (ShardId(0), 0),
            shards: ShardMap::default(),
        }
    }

    /// Returns the bytes in memory.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.held
    }

    /// Returns the budget in bytes.
    #[must_use]
    pub fn budget(&self) -> u64 {
        self.budget
    }

    /// Returns the index of a shard's first in-memory entry, if any.
    #[must_use]
    pub fn first(&self, shard: ShardId) -> Option<LogIndex> {
        self.shards.get(shard).filter(|held| held.oldest != NONE).map(|held| held.first)
    }

    /// Admits newly appended entries starting at `first`, given the cost of each
    /// ([`Entry::cost`](coracle_raft::Entry::cost)). `end` is the end of the log after the append.
    ///
    /// The entries replace any in-memory entries at or above `first`. If they would leave a gap,
    /// all the shard's earlier entries are dropped.
    pub fn admit(
        &mut self,
        shard: ShardId,
        first: LogIndex,
        costs: impl IntoIterator<Item = usize>,
        end: Lsn,
    ) {
        let runs: Vec<_> = costs.into_iter().map(|cost| (1, cost)).collect();
        self.admit_runs((shard, &mut Slot::default()), first, runs.iter().copied(), end);
    }

    /// Like [`Memory::admit`], but takes the entry count and cost of each run (entries that share a
    /// buffer).
    #[inline]
    pub(crate) fn admit_runs(
        &mut self,
        (shard, slot): (ShardId, &mut Slot),
        first: LogIndex,
        runs: impl Iterator<Item = (u32, usize)> + Clone,
        end: Lsn,
    ) {
        let mut held = self.shards.resolve(shard, slot);
        if let Some(newest) = self.order.get(held.newest).filter(|it| it.last.next() != first) {
            self.truncate_from(shard, if newest.last < first { LogIndex(0) } else { first });
            held = self.shards.resolve(shard, slot);
        }
        let bytes: u64 = runs.clone().map(|(_, cost)| cost as u64).sum();
        let (open_shard, open_bytes) = self.open_group;
        let mut continues_group =
            open_shard == shard && open_bytes + bytes <= MEMORY_GROUP_BYTES_MAX;
        self.open_group = (shard, if continues_group { open_bytes + bytes } else { bytes });
        let mut next = first;
        for (count, cost) in runs {
            next.0 += u64::from(count);
            let (cost, older) = (u32::try_from(cost).unwrap_or(u32::MAX), held.newest);
            continues_group &= older == self.order.back;
            let run = Run {
                shard,
                slot: *slot,
                last: next.prev(),
                cost,
                end,
                older,
                newer: NONE,
                continues_group,
            };
            held.newest = self.order.push_back(run);
            match older {
                NONE => (held.first, held.oldest) = (first, held.newest),
                _ => self.order[older].newer = held.newest,
            }
            self.held += u64::from(cost);
            continues_group = true;
        }
    }

    /// Returns the next eviction while memory exceeds the budget: the oldest evictable entries of a
    /// durable group. They are accounted as evicted on return.
    ///
    /// `evictable` returns the index up to which a shard's entries may be evicted. Later entries
    /// stay, and newer entries of other shards are evicted instead.
    #[inline]
    pub fn next_eviction(
        &mut self,
        durable: Lsn,
        evictable: impl Fn(ShardId) -> LogIndex,
    ) -> Option<Eviction> {
        if self.held <= self.budget {
            return None;
        }
        let mut key = self.order.front;
        // Later runs are not durable either.
        while let Some(mut run) = self.order.get(key).filter(|run| run.end <= durable) {
            // Only a shard's oldest run can be evicted.
            if run.older == NONE {
                let (shard, limit) = (run.shard, evictable(run.shard));
                while let Some(newer) = self.order.get(run.newer)
                    && newer.continues_group
                    && newer.end <= durable
                    && run.last < limit
                {
                    run = newer;
                }
                let up_to = run.last.min(limit);
                if self.first(shard) <= Some(up_to) {
                    return Some(Eviction {
                        shard,
                        up_to,
                        bytes: self.remove_to((shard, run.slot), up_to),
                    });
                }
                sometimes!(eviction_skips);
            }
            key = self.order.after(key);
        }
        sometimes!(eviction_waits, key != NONE);
        None
    }

    /// Evicts the oldest run if `done` reports that its shard no longer needs any of its entries, and
    /// they are not among the newest ones. The run is accounted as evicted on return.
    #[inline]
    pub(crate) fn next_unneeded(
        &mut self,
        durable: Lsn,
        done: impl FnOnce(ShardId) -> LogIndex,
    ) -> Option<Eviction> {
        let Run { shard, slot, last, cost, end, .. } = *self.order.get(self.order.front)?;
        if self.held - u64::from(cost) < self.budget / MEMORY_TAIL_PARTS
            || end > durable
            || last > done(shard)
        {
            return None;
        }
        Some(Eviction { shard, up_to: last, bytes: self.remove_to((shard, slot), last) })
    }

    /// Removes a shard's entries from `index` on, after its log was truncated.
    pub fn truncate_from(&mut self, shard: ShardId, index: LogIndex) {
        let Some(held) = self.shards.get_mut(shard) else { return };
        while let Some(&Run { cost, older, .. }) =
            self.order.get(held.newest).filter(|it| it.last >= index)
        {
            if self.order.get(older).map_or(held.first, |older| older.last.next()) < index {
                self.order[held.newest].last = index.prev();
                return;
            }
            self.held -= u64::from(cost);
            self.order.remove(std::mem::replace(&mut held.newest, older));
            match older {
                NONE => held.oldest = NONE,
                _ => self.order[older].newer = NONE,
            }
        }
    }

    /// Removes a shard's entries up to and including `index`, after compaction or eviction.
    pub fn compact_to(&mut self, shard: ShardId, index: LogIndex) {
        self.remove_to((shard, Slot::default()), index);
        if self.first(shard).is_none() {
            self.shards.remove(shard);
        }
    }

    /// Like [`Memory::compact_to`], but keeps the shard's place in the map. Returns the bytes freed.
    #[inline]
    fn remove_to(&mut self, (shard, mut slot): (ShardId, Slot), index: LogIndex) -> u64 {
        let held = self.shards.resolve(shard, &mut slot);
        let before = self.held;
        while held.first <= index
            && let Some(&Run { last, cost, newer, .. }) = self.order.get(held.oldest)
        {
            held.first = last.min(index).next();
            if last > index {
                break;
            }
            self.held -= u64::from(cost);
            self.order.remove(std::mem::replace(&mut held.oldest, newer));
            match newer {
                NONE => held.newest = NONE,
                _ => self.order[newer].older = NONE,
            }
        }
        before - self.held
    }

    /// Removes all entries of a shard.
    pub fn reset(&mut self, shard: ShardId) {
        self.compact_to(shard, LogIndex(u64::MAX));
    }
}

#[cfg(test)]
mod tests;
