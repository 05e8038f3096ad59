//! [`Clock`]: a shard's replicated time, and the timers that its machine has set.

use std::collections::BTreeSet;

use bytes::Bytes;

use crate::limits::{CLOCK_SKEW_MAX, TIMER_PAYLOAD_BYTES_MAX, TIMERS_BYTES, TIMERS_MAX};
use crate::machine::layers::timers::{Timer, TimerId, TimerLimits, TimerTable};

pub(crate) struct Clock {
    /// Milliseconds since the Unix epoch.
    pub(super) now_ms: u64,
    /// The id of the newest timer. An undo leaves it, because the machine may have kept that id.
    pub(super) last_id: u64,
    pub(super) timers: TimerTable,
    /// The timers that the current call has changed, and their previous values.
    undo: Vec<(TimerId, Option<Timer>)>,
    /// The timers that were added or removed since the last commit.
    pub(super) changed: BTreeSet<TimerId>,
}

impl Clock {
    pub(super) fn new(now_ms: u64, last_id: u64) -> Box<Self> {
        let timers = TimerTable::restored(TimerLimits {
            timers: TIMERS_MAX,
            payload_bytes: TIMER_PAYLOAD_BYTES_MAX,
            bytes: TIMERS_BYTES,
        });
        Box::new(Self { now_ms, last_id, timers, undo: Vec::new(), changed: BTreeSet::new() })
    }

    /// Adopts a leader's time, unless it is slightly behind.
    pub(super) fn advance(&mut self, leader_ms: u64) {
        let behind_ms = self.now_ms.saturating_sub(leader_ms);
        if behind_ms == 0 || u128::from(behind_ms) > CLOCK_SKEW_MAX.as_millis() {
            self.now_ms = leader_ms;
        }
    }

    /// Sets a timer, if there is room for it.
    pub(super) fn set(&mut self, delay_ms: u64, command: &[u8]) -> Option<TimerId> {
        let id = TimerId(self.last_id + 1);
        self.timers.set(id, self.now_ms.saturating_add(delay_ms), command).ok()?;
        self.last_id = id.0;
        self.undo.push((id, None));
        Some(id)
    }

    pub(super) fn cancel(&mut self, id: TimerId) -> bool {
        self.timers.remove(id).map(|timer| self.undo.push((id, Some(timer)))).is_some()
    }

    /// Removes the earliest timer if it is due, and returns its command.
    pub(super) fn fire(&mut self) -> Option<Bytes> {
        let id = self.timers.due(self.now_ms).next()?;
        self.note_change(id);
        self.timers.remove(id).map(|timer| timer.payload)
    }

    /// Returns the number of changes in the current call.
    pub(super) fn steps(&self) -> usize {
        self.undo.len()
    }

    pub(super) fn undo_to(&mut self, steps: usize) {
        for (id, before) in self.undo.drain(steps..).rev() {
            match before {
                Some(timer) => self.timers.insert(id, timer),
                None => drop(self.timers.remove(id)),
            }
        }
    }

    /// Makes the changes of the current call final.
    pub(super) fn end_call(&mut self) {
        std::mem::take(&mut self.undo).into_iter().for_each(|(id, _)| self.note_change(id));
    }

    /// A timer that is added and removed between two commits never gets a record.
    fn note_change(&mut self, id: TimerId) {
        if !self.changed.remove(&id) {
            self.changed.insert(id);
        }
    }
}
