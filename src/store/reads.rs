//! [`Reads`]: what compactions need to know about the reads of a tree.

use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Instant;

use super::limits::IDLE_TIME;

pub(super) struct Reads {
    cost: AtomicU64,
    /// The whole seconds after `opened` until which the last read is recent.
    recent_until: AtomicU64,
    opened: Instant,
}

impl Reads {
    pub fn new() -> Self {
        Self { cost: AtomicU64::new(0), recent_until: AtomicU64::new(0), opened: Instant::now() }
    }

    /// Counts a read that has this `cost` for each of the `runs` in level 0.
    pub fn note(&self, cost: u64, runs: usize) {
        let until = (self.opened.elapsed() + IDLE_TIME).as_secs();
        if self.recent_until.load(Relaxed) < until {
            self.recent_until.store(until, Relaxed);
        }
        if runs > 1 {
            self.cost.fetch_add(cost * (runs as u64 - 1), Relaxed);
        }
    }

    pub fn note_merge(&self) {
        self.cost.store(0, Relaxed);
    }

    pub fn are_recent(&self) -> bool {
        self.opened.elapsed().as_secs() < self.recent_until.load(Relaxed)
    }

    /// Returns the bytes that could have been merged in the time that reads have lost to the runs of
    /// level 0, since its last merge.
    pub fn cost(&self) -> u64 {
        self.cost.load(Relaxed)
    }
}
