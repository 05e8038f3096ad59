//! [`Switchboard`]: the signals between a node's couriers, its backups and its copy of the catalog.

use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicU64};

use crate::limits::MAIL_PAUSE_MAX;

/// The state that all cores of a node share. Nothing depends on it for safety: a backup checks
/// afterwards that no message has moved.
#[derive(Debug, Default)]
pub struct Switchboard {
    /// The number of [`Pause`]s.
    pauses: AtomicU64,
    /// The Unix time at which the newest pause expires, so that a stalled backup cannot hold up the
    /// messages permanently.
    paused_until_ms: AtomicU64,
    /// The number of couriers that are delivering or settling.
    moving: AtomicU64,
    /// Whether any courier has tried to deliver or settle since the node started.
    has_moved: AtomicBool,
    /// Changes whenever the node learns of deleted shards.
    deletions: AtomicU64,
}

/// Keeps the node's couriers from delivering and settling, until it is dropped or expires.
#[derive(Debug)]
pub(in crate::node) struct Pause(Arc<Switchboard>);

/// Counts a courier that is delivering or settling.
pub(super) struct Moving<'a>(&'a Switchboard);

impl Switchboard {
    /// Pauses the couriers for at most [`MAIL_PAUSE_MAX`]. Moves that have begun go on.
    pub(in crate::node) fn pause(self: &Arc<Self>, unix_ms: u64) -> Pause {
        let until_ms = unix_ms + MAIL_PAUSE_MAX.as_millis() as u64;
        self.paused_until_ms.fetch_max(until_ms, SeqCst);
        self.pauses.fetch_add(1, SeqCst);
        Pause(self.clone())
    }

    /// Counts a courier as moving until the guard is dropped. Returns `None` during a pause.
    pub(super) fn begin_move(&self, unix_ms: u64) -> Option<Moving<'_>> {
        // The count rises before the check, so either the courier sees a new pause, or the backup
        // sees the courier.
        self.moving.fetch_add(1, SeqCst);
        let moving = Moving(self);
        self.has_moved.store(true, SeqCst);
        let is_paused = self.pauses.load(SeqCst) > 0 && unix_ms < self.paused_until_ms.load(SeqCst);
        if is_paused {
            // This undoes the count.
            drop(moving);
            return None;
        }
        Some(moving)
    }

    /// Returns true while a courier is delivering or settling.
    pub(in crate::node) fn is_moving(&self) -> bool {
        self.moving.load(SeqCst) > 0
    }

    /// Returns true if any courier has tried to deliver or settle since the node started.
    pub(in crate::node) fn has_moved(&self) -> bool {
        self.has_moved.load(SeqCst)
    }

    /// Makes the couriers look for deleted senders and targets.
    pub fn note_deletions(&self) {
        self.deletions.fetch_add(1, SeqCst);
    }

    /// Returns a number that changes with each [`note_deletions`](Self::note_deletions).
    pub(super) fn deletions(&self) -> u64 {
        self.deletions.load(SeqCst)
    }
}

impl Drop for Pause {
    fn drop(&mut self) {
        self.0.pauses.fetch_sub(1, SeqCst);
    }
}

impl Drop for Moving<'_> {
    fn drop(&mut self) {
        self.0.moving.fetch_sub(1, SeqCst);
    }
}
