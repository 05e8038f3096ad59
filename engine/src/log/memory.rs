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

use std::collections::{BTreeMap, VecDeque};

use coracle_wal::Lsn;

use crate::limits::{MEMORY_GROUP_BYTES_MAX, MEMORY_TAIL_PARTS};
use crate::prefetch::{Depth, prefetch, prefetch_ends};
use crate::shard_map::ShardMap;
use crate::{LogIndex, ShardId};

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

/// Entries of one shard that were added to memory together and are evicted as a unit where
/// possible.
#[derive(Clone, Copy, Debug)]
struct Group {
    /// Sequence number among the groups of all shards.
    number: u64,
    last: LogIndex,
    bytes: u64,
    /// The group is durable once the log is durable up to this position.
    end: Lsn,
}

/// Accounting for one shard's in-memory entries.
#[derive(Clone, Debug)]
struct Held {
    first: LogIndex,
    /// The index after the last entry.
    next: LogIndex,
    /// The entry count and memory cost of each run (entries that share a buffer), from `first` on.
    runs: VecDeque<(u32, u32)>,
    /// Groups covering all entries, sorted by index and thus by sequence number.
    groups: VecDeque<Group>,
}

/// Accounts for the cost of in-memory entries. The shards own the entries themselves.
#[derive(Clone, Debug)]
pub struct Memory {
    budget: u64,
    held: u64,
    groups_made: u64,
    order: BTreeMap<u64, ShardId>,
    /// Per-shard accounting. Boxed to keep the map's slots small, because the slots of quiescent
    /// shards are empty.
    shards: ShardMap<Box<Held>>,
}

impl Memory {
    /// Creates an empty tracker with a `budget` in bytes.
    #[must_use]
    pub fn new(budget: u64) -> Self {
        Self {
            budget,
            held: 0,
            groups_made: 0,
            order: BTreeMap::new(),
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
        self.shards.get(shard).map(|held| held.first)
    }

    /// Admits newly appended entries starting at `first`, given the cost of each
    /// ([`Entry::cost`](crate::raft::Entry::cost)). `end` is the end of the log after the append.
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
        self.admit_runs(shard, first, costs.into_iter().map(|cost| (1, cost)), end);
    }

    /// Like [`Memory::admit`], but takes the entry count and cost of each run (entries that share a
    /// buffer).
    pub(crate) fn admit_runs(
        &mut self,
        shard: ShardId,
        first: LogIndex,
        runs: impl Iterator<Item = (u32, usize)>,
        end: Lsn,
    ) {
        if self.shards.get(shard).is_some_and(|held| held.next != first) {
            self.truncate_from(shard, first);
            if self.shards.get(shard).is_some_and(|held| held.next != first) {
                self.reset(shard);
            }
        }
        let mut runs = runs.peekable();
        if runs.peek().is_none() {
            return;
        }
        let held = self.shards.slot(shard).get_or_insert_with(|| {
            Box::new(Held {
                first,
                next: first,
                // Most shards have an entry or two in memory.
                runs: VecDeque::with_capacity(1),
                groups: VecDeque::with_capacity(1),
            })
        });
        let mut bytes = 0;
        for (count, cost) in runs {
            let cost = u32::try_from(cost).unwrap_or(u32::MAX);
            bytes += u64::from(cost);
            held.next.0 += u64::from(count);
            held.runs.push_back((count, cost));
        }
        self.held += bytes;
        let last = held.next.prev();
        // Merge entries that one shard adds consecutively into one group. The bookkeeping for many
        // small groups would cost more than their entries.
        if let Some(group) = held.groups.back_mut()
            && group.number == self.groups_made
            && group.bytes + bytes <= MEMORY_GROUP_BYTES_MAX
        {
            (group.last, group.end) = (last, end);
            group.bytes += bytes;
            return;
        }
        self.groups_made += 1;
        let number = self.groups_made;
        held.groups.push_back(Group { number, last, bytes, end });
        self.order.insert(number, shard);
    }

    /// Returns the next eviction while memory exceeds the budget: the oldest evictable entries of a
    /// durable group. They are accounted as evicted on return.
    ///
    /// `evictable` returns the index up to which a shard's entries may be evicted. Later entries
    /// stay, and newer entries of other shards are evicted instead.
    pub fn next_eviction(
        &mut self,
        durable: Lsn,
        evictable: impl Fn(ShardId) -> LogIndex,
    ) -> Option<Eviction> {
        if self.held <= self.budget {
            return None;
        }
        let mut found = None;
        for (&number, &shard) in &self.order {
            let Some(held) = self.shards.get(shard) else { continue };
            // Only a shard's oldest group can be evicted, so skip its later groups.
            let Some(group) = held.groups.front().filter(|group| group.number == number) else {
                continue;
            };
            if group.end > durable {
                sometimes!(eviction_waits);
                break; // later groups are not durable either
            }
            let up_to = group.last.min(evictable(shard));
            if up_to >= held.first {
                found = Some((shard, up_to));
                break;
            }
            sometimes!(eviction_skips);
        }
        let (shard, up_to) = found?;
        let before = self.held;
        self.compact_to(shard, up_to);
        Some(Eviction { shard, up_to, bytes: before - self.held })
    }

    /// Evicts the oldest group of entries if `done` reports that its shard no longer needs any of
    /// them, and they are not among the newest entries. The group is accounted as evicted on
    /// return.
    pub(crate) fn next_unneeded(
        &mut self,
        durable: Lsn,
        done: impl FnOnce(ShardId) -> LogIndex,
    ) -> Option<Eviction> {
        let (_, &shard) = self.order.first_key_value()?;
        let Group { last, bytes, end, .. } = *self.shards.get(shard)?.groups.front()?;
        if self.held - bytes < self.budget / MEMORY_TAIL_PARTS
            || end > durable
            || last > done(shard)
        {
            return None;
        }
        self.compact_to(shard, last);
        Some(Eviction { shard, up_to: last, bytes })
    }

    pub(crate) fn prefetch(&self, shard: ShardId, depth: Depth) {
        match (depth, self.shards.get(shard)) {
            (Depth::OnePointer, Some(held)) => prefetch(&**held),
            (Depth::TwoPointers, Some(held)) => {
                prefetch_ends(&held.runs);
                prefetch_ends(&held.groups);
            }
            _ => {}
        }
    }

    /// Removes a shard's entries from `index` on, after its log was truncated.
    pub fn truncate_from(&mut self, shard: ShardId, index: LogIndex) {
        let Some(held) = self.shards.get_mut(shard) else { return };
        while held.next > index
            && let Some((count, mut cost)) = held.runs.pop_back()
        {
            let gone = u64::from(count).min(held.next.0 - index.0);
            if gone < u64::from(count) {
                held.runs.push_back((count - gone as u32, std::mem::take(&mut cost)));
            }
            held.next.0 -= gone;
            self.held -= u64::from(cost);
            let last = held.next.prev();
            let before = held.groups.len().checked_sub(2).and_then(|at| held.groups.get(at));
            let is_empty = last <= before.map_or(held.first.prev(), |group| group.last);
            if let Some(group) = held.groups.back_mut() {
                group.bytes -= u64::from(cost);
                group.last = last;
                if is_empty {
                    self.order.remove(&group.number);
                    held.groups.pop_back();
                }
            }
        }
        self.forget_if_empty(shard);
    }

    /// Removes a shard's entries up to and including `index`, after compaction or eviction.
    pub fn compact_to(&mut self, shard: ShardId, index: LogIndex) {
        let Some(held) = self.shards.get_mut(shard) else { return };
        while held.first <= index
            && let Some((count, cost)) = held.runs.pop_front()
            && let Some(group) = held.groups.front_mut()
        {
            let last = LogIndex(held.first.0 + u64::from(count - 1));
            held.first = last.min(index).next();
            if last > index {
                held.runs.push_front(((last.0 - index.0) as u32, cost));
                break;
            }
            self.held -= u64::from(cost);
            group.bytes -= u64::from(cost);
            if group.last == last {
                self.order.remove(&group.number);
                held.groups.pop_front();
            }
        }
        self.forget_if_empty(shard);
    }

    /// Removes all entries of a shard.
    pub fn reset(&mut self, shard: ShardId) {
        self.compact_to(shard, LogIndex(u64::MAX));
    }

    fn forget_if_empty(&mut self, shard: ShardId) {
        if self.shards.get(shard).is_some_and(|held| held.runs.is_empty()) {
            self.shards.remove(shard);
        }
    }
}

#[cfg(test)]
mod tests;
