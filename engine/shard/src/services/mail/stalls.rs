//! Decides how a timer waits whose command has found no room in the outbox.
//!
//! | the link, or the outbox as a whole | the timer | later timers |
//! |---|---|---|
//! | moves | keeps its place | wait, so that a flood of timers keeps its order and the pace of its target |
//! | has made no room for a whole pause | gets a later deadline | go on |
//!
//! The attempts of the timers that have stepped aside are [spaced](TIMER_RETRY_SPACING_MS), so that any
//! number of them costs little. None is put off for longer than the stall has lasted.

use super::outbox;
use crate::limits::{STALLS_MAX, TIMER_RETRY_SPACING_MS, TIMERS_PAUSE_MS};
use crate::machine::wire::wire;
use crate::services::rows::{Rows, Table};

wire! {
    /// A link, or the whole outbox, in which timers have found no room.
    struct Stall {
        /// The name of the link's target.
        target: Option<String>,
        /// The last such timer, and the number of messages that had left by then.
        timer: u64,
        progress: u64,
        /// The time since which one timer has waited, or no message has left.
        since_ms: u64,
        /// The deadline of the last timer that has stepped aside.
        retry_ms: u64,
    }
}

impl Stall {
    /// Returns true if this stall goes on: the same timer still waits, or no message has left.
    fn continues(&self, timer: u64, progress: u64, now_ms: u64) -> bool {
        let is_clock_set_back = now_ms < self.since_ms;
        !is_clock_set_back && (self.timer == timer || self.progress == progress)
    }
}

/// How a timer waits for room.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Wait {
    /// The timer keeps its deadline, and all timers pause.
    InPlace,
    /// The timer gets this deadline.
    Until(u64),
}

/// Decides about the `timer` that has found no room for a message to `target`, or for any message.
pub(crate) fn plan_wait(rows: &mut Rows, target: Option<String>, timer: u64, now_ms: u64) -> Wait {
    let progress = match &target {
        Some(name) => outbox::link(rows, name).map_or(0, |link| link.stage.settled),
        None => rows.totals.sent.saturating_sub(rows.totals.messages),
    };
    let key = Table::Stalls.key(&[]);
    let mut stalls: Vec<Stall> = rows.read(&key).unwrap_or_default();
    let place = stalls.iter().position(|stall| stall.target == target);
    let old = place.map(|place| stalls.remove(place));
    let mut stall = match old {
        Some(old) if old.continues(timer, progress, now_ms) => Stall { timer, progress, ..old },
        _ => Stall { target, timer, progress, since_ms: now_ms, retry_ms: 0 },
    };
    let stalled_ms = now_ms - stall.since_ms;
    let wait = if stalled_ms < TIMERS_PAUSE_MS {
        Wait::InPlace
    } else {
        let next_free_ms = stall.retry_ms.saturating_add(TIMER_RETRY_SPACING_MS);
        let delay_ms = next_free_ms.saturating_sub(now_ms).clamp(TIMERS_PAUSE_MS, stalled_ms);
        stall.retry_ms = now_ms.saturating_add(delay_ms);
        Wait::Until(stall.retry_ms)
    };
    // A full list drops the stall that timers have not met for the longest time.
    stalls.insert(0, stall);
    stalls.truncate(STALLS_MAX);
    rows.write(key, &stalls);
    wait
}
