//! [`Clock`]: relates a replica's wall clock to the times in its feed. It is not replicated.
//!
//! The times of marks never go back. After a leader whose clock was ahead, nothing would expire
//! until the other clocks had caught up. A leader therefore counts on from the recorded time,
//! slightly slower than its own clock, until the two meet.

use super::limits::{CATCH_UP_PARTS, COUNTED_STEP_MAX};

/// All times are milliseconds since the Unix epoch. `ticked_ms` is the time of the last applied tick.
#[derive(Debug, Default)]
pub(super) struct Clock {
    /// The wall clock when the latest job started.
    pub(super) job_ms: Option<u64>,
    /// A time by which the newest command had been proposed. It is more exact than a mark.
    newest_ms: Option<u64>,
    counted: Option<Counted>,
    /// Whether all retained commands have times ahead of this clock. Until then, counting on would
    /// drop the others early.
    pub(super) may_count: bool,
}

/// The last tick that this replica has proposed by counting on from the recorded time.
#[derive(Clone, Copy, Debug)]
struct Counted {
    tick_ms: u64,
    wall_ms: u64,
}

impl Clock {
    /// Records the wall clock at the start of a job.
    pub(super) fn note_job(&mut self, now_ms: u64, ticked_ms: u64) {
        self.job_ms = Some(now_ms);
        if self.newest_ms.is_none() {
            self.note_command(ticked_ms);
        }
    }

    /// Records that the current job has applied a command.
    pub(super) fn note_command(&mut self, ticked_ms: u64) {
        self.newest_ms = self.job_ms.map(|now_ms| now_ms.max(self.wall_ms(ticked_ms)));
    }

    /// Records that a tick has marked the newest command. A clock that is behind the leader's has
    /// dated that command too early.
    pub(super) fn note_mark(&mut self, ticked_ms: u64) {
        if self.is_behind(ticked_ms) {
            self.note_command(ticked_ms);
        }
    }

    /// Returns true if all commands are known to have been proposed before `time_ms`.
    pub(super) fn is_after_commands(&self, time_ms: u64) -> bool {
        self.newest_ms.is_some_and(|newest_ms| newest_ms < time_ms)
    }

    /// Returns true if the last tick came from a clock that is ahead of this one.
    pub(super) fn is_behind(&self, ticked_ms: u64) -> bool {
        self.job_ms.is_some_and(|now_ms| now_ms < self.wall_ms(ticked_ms))
    }

    /// Returns true if the last tick came from [`Clock::count_on`].
    pub(super) fn is_counting(&self, ticked_ms: u64) -> bool {
        self.applied(ticked_ms).is_some()
    }

    /// Returns the wall clock at which the last tick was proposed, as far as this replica knows.
    pub(super) fn wall_ms(&self, ticked_ms: u64) -> u64 {
        self.applied(ticked_ms).map_or(ticked_ms, |counted| counted.wall_ms)
    }

    /// Returns the time for a tick while the newest mark, `marked_ms`, is ahead of `now_ms`.
    pub(super) fn count_on(&mut self, now_ms: u64, ticked_ms: u64, marked_ms: u64) -> u64 {
        let passed_ms = self.applied(ticked_ms).map_or(0, |it| now_ms.saturating_sub(it.wall_ms));
        // Each tick has a new time, so that no leader takes another's tick for its own.
        let step_ms = passed_ms.clamp(1, COUNTED_STEP_MAX.as_millis() as u64);
        let tick_ms = ticked_ms.max(marked_ms).saturating_add(step_ms - step_ms / CATCH_UP_PARTS);
        self.counted = Some(Counted { tick_ms, wall_ms: now_ms });
        tick_ms
    }

    fn applied(&self, ticked_ms: u64) -> Option<Counted> {
        self.counted.filter(|counted| counted.tick_ms == ticked_ms)
    }
}
