//! Bounds on each shard's log time, which is the largest clock value in any entry so far.

use std::collections::BTreeMap;

/// Bounds on the log time during an operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Times {
    /// A lower bound on the log time when the operation took effect.
    pub low: u64,
    /// An upper bound on the log time when the operation took effect.
    pub high: u64,
    /// The clock value that the operation itself carried.
    pub clock: u64,
}

impl Times {
    /// Bounds that allow any log time.
    pub const UNKNOWN: Self = Self { low: 0, high: u64::MAX, clock: 0 };
}

/// The outcome of a proposed entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Entry {
    /// The entry was applied.
    Applied,
    /// The entry was not applied and never will be.
    Dropped,
    /// The outcome is unknown.
    Unknown,
}

/// Tracks bounds on one shard's log time.
#[derive(Clone, Debug, Default)]
pub struct LogTime {
    low: u64,
    /// The largest clock value of the finished entries that may have been applied.
    settled: u64,
    /// The number of in-flight entries for each clock value.
    open: BTreeMap<u64, u32>,
}

impl LogTime {
    /// Records that an entry with this clock value was proposed.
    pub fn begin(&mut self, clock: u64) {
        *self.open.entry(clock).or_insert(0) += 1;
    }

    /// Records the final outcome of an entry, which may be unknown.
    pub fn end(&mut self, clock: u64, entry: Entry) {
        if let Some(count) = self.open.get_mut(&clock) {
            *count -= 1;
            if *count == 0 {
                self.open.remove(&clock);
            }
        }
        if entry != Entry::Dropped {
            self.settled = self.settled.max(clock);
        }
        if entry == Entry::Applied {
            self.low = self.low.max(clock);
        }
    }

    /// Returns a lower bound on the log time.
    #[must_use]
    pub fn low(&self) -> u64 {
        self.low
    }

    /// Returns an upper bound on the log time.
    #[must_use]
    pub fn high(&self) -> u64 {
        self.open.last_key_value().map_or(0, |(clock, _)| *clock).max(self.settled)
    }
}
