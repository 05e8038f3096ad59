//! [`Reads`]: what compactions need to know about the reads of a tree.

use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Instant;

use super::limits::IDLE_TIME;

pub(super) struct Reads {
    cost: AtomicU64,
    last: Recent,
}

/// Tells whether something has happened within about [`IDLE_TIME`].
pub(super) struct Recent {
    /// In whole seconds after `created`.
    until: AtomicU64,
    created: Instant,
}

impl Recent {
    pub fn new() -> Self {
        Self { until: AtomicU64::new(0), created: Instant::now() }
    }

    pub fn note(&self) {
        let until = (self.created.elapsed() + IDLE_TIME).as_secs();
        if self.until.load(Relaxed) < until {
            self.until.store(until, Relaxed);
        }
    }

    pub fn has_happened(&self) -> bool {
        let until = self.until.load(Relaxed);
        until > 0 && self.created.elapsed().as_secs() < until
    }
}

impl Reads {
    pub fn new() -> Self {
        Self { cost: AtomicU64::new(0), last: Recent::new() }
    }

    /// Counts a read that has this `cost` for each of the `runs` in level 0.
    pub fn note(&self, cost: u64, runs: usize) {
        self.last.note();
        if runs > 1 {
            self.cost.fetch_add(cost * (runs as u64 - 1), Relaxed);
        }
    }

    pub fn note_merge(&self) {
        self.cost.store(0, Relaxed);
    }

    pub fn are_recent(&self) -> bool {
        self.last.has_happened()
    }

    /// Returns the bytes that could have been merged in the time that reads have lost to the runs of
    /// level 0, since its last merge.
    pub fn cost(&self) -> u64 {
        self.cost.load(Relaxed)
    }
}
