//! [`Clock`]: a shard's replicated time, the timers that its machine has set, and its reserved rows.
//!
//! Until the shard has rows, `timers` holds all timers, as in Coracle 0.3. From then on they are rows, and
//! `timers` holds only the next ones, so that a leader can fire them without reading the disk.

use std::collections::BTreeSet;

use bytes::Bytes;

use super::mail::stalls::{self, Wait};
use super::rows::{Home, Rows, Table, Totals, number_in};
use super::{effects, timer_rows};
use crate::limits::{
    CLOCK_SKEW_MAX, FAILED_TIMER_PAUSE_MS, FAILED_TIMER_SPACING_MS, NEXT_TIMERS_AHEAD_MS,
    NEXT_TIMERS_BYTES, NEXT_TIMERS_KEPT, ROW_TIMERS_MAX, TIMER_PAYLOAD_BYTES_MAX, TIMERS_BYTES,
    TIMERS_MAX, TIMERS_PAUSE_MS,
};
use crate::machine::layers::timers::{Timer, TimerId, TimerLimits, TimerTable};
use crate::machine::versions::{Rules, scope};

pub(crate) struct Clock {
    /// Milliseconds since the Unix epoch.
    pub(crate) now_ms: u64,
    /// The id of the newest timer. An undo leaves it, because the machine may have kept that id.
    pub(super) last_id: u64,
    pub(super) timers: TimerTable,
    pub(super) rows: Option<Box<Rows>>,
    /// The new deadline of the last timer that has stepped aside. It is not replicated.
    last_retry_ms: Option<u64>,
    /// The timers that the current call has changed.
    undo: Vec<(TimerId, Change)>,
    /// The timers whose records must be added or removed at the next commit.
    pub(super) changed: BTreeSet<TimerId>,
}

enum Change {
    /// With its deadline.
    Set(u64),
    /// With the timer, unless it was a row.
    Cancelled(Option<Timer>),
}

/// A number of changes to the timers and to the rows, in the current call.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Steps(usize, usize);

impl Clock {
    pub(super) fn new(now_ms: u64, last_id: u64) -> Box<Self> {
        let (timers, undo, changed) = (no_timers(), Vec::new(), BTreeSet::new());
        Box::new(Self { now_ms, last_id, timers, rows: None, last_retry_ms: None, undo, changed })
    }

    /// Copies the clock, without any rows.
    pub(super) fn copy(&self) -> Box<Self> {
        Box::new(Self { timers: self.timers.clone(), ..*Self::new(self.now_ms, self.last_id) })
    }

    /// Adopts a leader's time, unless it is slightly behind.
    pub(super) fn advance(&mut self, leader_ms: u64) {
        let behind_ms = self.now_ms.saturating_sub(leader_ms);
        if behind_ms == 0 || u128::from(behind_ms) > CLOCK_SKEW_MAX.as_millis() {
            self.now_ms = leader_ms;
        }
    }

    /// Gives the shard its reserved rows, and moves the timers there.
    pub(super) fn start_rows(&mut self, home: Home) {
        let mut rows = Rows::new(Totals::default());
        rows.home = home;
        for (id, timer) in std::mem::replace(&mut self.timers, no_timers()).share() {
            self.note_change(id);
            timer_rows::add(&mut rows, [timer.at_ms, id.0], &timer.payload);
        }
        self.rows = Some(rows);
        self.end_call();
    }

    pub(super) fn count(&self) -> u64 {
        self.rows.as_ref().map_or(self.timers.len() as u64, |rows| rows.totals.timers)
    }

    /// Sets a timer, if there is room for it.
    pub(super) fn set(&mut self, delay_ms: u64, command: &[u8]) -> Option<TimerId> {
        let id = TimerId(self.last_id.max(first_id()) + 1);
        let at_ms = self.now_ms.saturating_add(delay_ms);
        match &mut self.rows {
            Some(rows) if rows.totals.timers >= ROW_TIMERS_MAX || rows.is_full() => return None,
            Some(rows) => timer_rows::add(rows, [at_ms, id.0], command),
            None => self.timers.set(id, at_ms, command).ok()?,
        }
        self.last_id = id.0;
        self.undo.push((id, Change::Set(at_ms)));
        Some(id)
    }

    pub(super) fn cancel(&mut self, id: TimerId) -> bool {
        let change = match &mut self.rows {
            Some(rows) => timer_rows::cancel(rows, id.0).then_some(Change::Cancelled(None)),
            None => self.timers.remove(id).map(|timer| Change::Cancelled(Some(timer))),
        };
        change.map(|change| self.undo.push((id, change))).is_some()
    }

    /// Returns the time until which the timers wait for room in the outbox, unless the clock was set back.
    pub(super) fn paused_until_ms(&self) -> Option<u64> {
        let until_ms = self.rows.as_ref()?.totals.timers_paused_until_ms;
        (1..=self.now_ms.saturating_add(TIMERS_PAUSE_MS)).contains(&until_ms).then_some(until_ms)
    }

    /// Returns the time at which the next timer can fire.
    pub(super) fn next_ms(&self) -> Option<u64> {
        Some(self.timers.next_ms()?.max(self.paused_until_ms().unwrap_or(0)))
    }

    /// Removes the earliest timer if it is due, and returns it.
    pub(super) fn fire(&mut self) -> Option<(TimerId, Timer)> {
        let id = self.timers.due(self.now_ms).next()?;
        if self.paused_until_ms() > Some(self.now_ms) {
            return None;
        }
        let timer = self.timers.remove(id)?;
        match &mut self.rows {
            Some(rows) => {
                rows.totals.timers_paused_until_ms = 0;
                timer_rows::remove_first(rows, [timer.at_ms, id.0]);
            }
            None => self.note_change(id),
        }
        Some((id, timer))
    }

    /// Puts back the timer that has just fired and found no room in the outbox. Either all timers pause, so
    /// that they keep their order, or this one [steps aside](stalls).
    pub(super) fn postpone(&mut self, id: TimerId, Timer { at_ms, payload }: &Timer) {
        // Only a shard with rows has an outbox.
        let Some(rows) = &mut self.rows else { return };
        let full_link = rows.full_link.take();
        let wait = match scope::rules() {
            Rules::V04 => Wait::InPlace,
            Rules::V05 => stalls::plan_wait(rows, full_link, id.0, self.now_ms),
        };
        match wait {
            Wait::InPlace => {
                rows.totals.timers_paused_until_ms = self.now_ms.saturating_add(TIMERS_PAUSE_MS);
                timer_rows::put_back(rows, [*at_ms, id.0], payload);
                self.undo.push((id, Change::Set(*at_ms)));
            }
            Wait::Until(retry_ms) => {
                timer_rows::put_back_later(rows, [retry_ms, id.0], payload);
                self.undo.push((id, Change::Set(retry_ms)));
                self.last_retry_ms = Some(retry_ms);
            }
        }
    }

    /// Puts back the timer that has just fired and failed. Later timers go on, and it stays until a release
    /// can run it.
    pub(super) fn retry_later(&mut self, id: TimerId, timer: &Timer) {
        // A leader starts the rows before it fires a timer.
        let Some(rows) = &mut self.rows else { return };
        // The attempts are spaced, so that many such timers cost little.
        let key = Table::LastRetry.key(&[]);
        let next_free_ms = rows.read(&key).unwrap_or(0_u64).saturating_add(FAILED_TIMER_SPACING_MS);
        let (shortest, longest) = FAILED_TIMER_PAUSE_MS.into_inner();
        let pause_ms = next_free_ms.saturating_sub(self.now_ms).clamp(shortest, longest);
        let retry_ms = self.now_ms.saturating_add(pause_ms);
        rows.write(key, &retry_ms);
        timer_rows::put_back_later(rows, [retry_ms, id.0], &timer.payload);
        self.undo.push((id, Change::Set(retry_ms)));
    }

    /// Returns true if a timer has stepped aside, and may not have had its next attempt before `unix_ms`.
    pub(super) fn has_timer_aside(&self, unix_ms: u64) -> bool {
        self.last_retry_ms.is_some_and(|at_ms| unix_ms <= at_ms.saturating_add(TIMERS_PAUSE_MS))
    }

    /// Passes the timers from this deadline and id on to `visit`, in order, until that returns false.
    pub(crate) fn visit_timers(
        &self,
        start: (u64, TimerId),
        mut visit: impl FnMut(TimerId, u64, &[u8]) -> bool,
    ) {
        match &self.rows {
            Some(rows) if rows.totals.timers == 0 => {}
            Some(rows) => rows.scan(
                &Table::TimersByDeadline.at(rows.no_timer_before.max([start.0, start.1.0])),
                |key, it| visit(TimerId(number_in(key, 1)), number_in(key, 0), it),
            ),
            None => self.timers.visit(start, visit),
        }
    }

    #[inline]
    pub(super) fn steps(&self) -> Steps {
        Steps(self.undo.len(), self.rows.as_ref().map_or(0, |rows| rows.steps()))
    }

    pub(super) fn undo_to(&mut self, Steps(timers, rows): Steps) {
        let undone = self.undo.drain(timers..).rev();
        if let Some(own) = &mut self.rows {
            return own.undo_to(rows);
        }
        for (id, change) in undone {
            match change {
                Change::Cancelled(Some(timer)) => self.timers.insert(id, timer),
                _ => drop(self.timers.remove(id)),
            }
        }
    }

    /// Makes the changes of the current call final.
    pub(super) fn end_call(&mut self) {
        let changed = std::mem::take(&mut self.undo);
        let Some(rows) = &mut self.rows else {
            return changed.into_iter().for_each(|(id, _)| self.note_change(id));
        };
        rows.end_call();
        for (id, change) in changed {
            // A timer after the last one here may also follow others that are only rows.
            if let Change::Set(at_ms) = change
                && Some((at_ms, id)) < self.timers.last()
                && let Some(payload) = rows.get(&Table::TimersByDeadline.at([at_ms, id.0]))
            {
                self.timers.insert(id, Timer { at_ms, payload: Bytes::copy_from_slice(&payload) });
            } else {
                self.timers.remove(id);
            }
            while let Some((at_ms, last)) = self.timers.last().filter(|_| self.timers.len() > 1)
                && !is_worth_keeping(&self.timers, at_ms, self.now_ms)
            {
                self.timers.remove(last);
            }
        }
        if self.timers.len() == 0 && rows.totals.timers > 0 {
            self.read_next_timers();
        }
    }

    /// Ends a batch. While timers are overdue, the leader must know more of them than it is firing.
    pub(super) fn read_ahead(&mut self) {
        if self.timers.last().is_some_and(|(at_ms, _)| at_ms <= self.now_ms)
            && self.timers.bytes() < NEXT_TIMERS_BYTES * 3 / 4
            && (self.timers.len() as u64) < self.count()
        {
            self.read_next_timers();
        }
    }

    #[cold]
    fn read_next_timers(&mut self) {
        let mut next = std::mem::replace(&mut self.timers, no_timers());
        let start = next.last().map_or((0, TimerId(0)), |(at_ms, id)| (at_ms, TimerId(id.0 + 1)));
        let count = self.count();
        self.visit_timers(start, |id, at_ms, command| {
            let is_kept = next.len() == 0 || is_worth_keeping(&next, at_ms, self.now_ms);
            if is_kept {
                next.insert(id, Timer { at_ms, payload: Bytes::copy_from_slice(command) });
            }
            is_kept && (next.len() as u64) < count
        });
        // Cancelled timers leave tombstones, which later scans need not pass again.
        if let Some((rows, (at_ms, id))) = self.rows.as_mut().zip(next.first()) {
            rows.no_timer_before = [at_ms, id.0];
        }
        self.timers = next;
    }

    /// A timer that is added and removed between two commits never gets a record.
    fn note_change(&mut self, id: TimerId) {
        if !self.changed.remove(&id) {
            self.changed.insert(id);
        }
    }
}

/// Returns a number that exceeds the ids of all timers in earlier histories of the shard, and in a deleted
/// shard with its name. A caller may have kept one of those, and must not cancel another timer with it.
fn first_id() -> u64 {
    match scope::rules() {
        Rules::V04 => 0,
        // A timer's record has the number `RECORDS_FROM + id`, which leaves 60 bits.
        Rules::V05 => effects::history().0 >> 4,
    }
}

fn no_timers() -> TimerTable {
    TimerTable::restored(TimerLimits {
        timers: TIMERS_MAX,
        payload_bytes: TIMER_PAYLOAD_BYTES_MAX,
        bytes: TIMERS_BYTES,
    })
}

/// Decides whether a timer for `at_ms` belongs among the `next` ones. Only a shard whose timers are
/// about to fire keeps many.
fn is_worth_keeping(next: &TimerTable, at_ms: u64, now_ms: u64) -> bool {
    let is_soon = at_ms <= now_ms.saturating_add(NEXT_TIMERS_AHEAD_MS);
    next.bytes() < if is_soon { NEXT_TIMERS_BYTES } else { NEXT_TIMERS_KEPT }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_scan_for_the_next_timers_starts_after_the_cancelled_ones() {
        let mut clock = Clock::new(0, 0);
        clock.start_rows(Home::Memory);
        for delay_ms in 1000..1010 {
            clock.cancel(TimerId(clock.last_id));
            clock.set(delay_ms, b"remind");
            clock.end_call();
            let floor = clock.rows.as_ref().map(|rows| rows.no_timer_before);
            assert_eq!(floor, Some([delay_ms, clock.last_id]));
            assert_eq!(clock.timers.next_ms(), Some(delay_ms));
        }
    }

    #[test]
    fn a_postponed_timer_holds_up_the_later_ones_for_a_pause() {
        let start_ms = 1_000_000;
        // The pause also ends if the clock is set back.
        for resumed_ms in [start_ms + TIMERS_PAUSE_MS, 10] {
            let mut clock = Clock::new(0, 0);
            clock.start_rows(Home::Memory);
            let ids = [1, 2].map(|delay_ms| clock.set(delay_ms, b"send"));
            clock.end_call();
            clock.advance(start_ms);
            let (id, timer) = clock.fire().expect("a timer is due");
            clock.end_call();
            clock.postpone(id, &timer);
            clock.end_call();
            assert_eq!(clock.next_ms(), Some(start_ms + TIMERS_PAUSE_MS));
            assert!(clock.fire().is_none());
            clock.advance(resumed_ms);
            assert_eq!([(); 2].map(|()| Some(clock.fire()?.0)), ids);
            assert_eq!((clock.count(), clock.paused_until_ms()), (0, None));
        }
    }
}
