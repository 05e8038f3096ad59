//! Schedules and calls state machine hooks on the shards led here. See [`coracle_shard::machine::hook`] for the
//! guarantees.
//!
//! # Scheduling
//! After each turn, a touched shard reports when its hook is next due, and the core indexes it by
//! both the monotonic clock and the wall clock. Each tick takes the hooks that are due. A forward
//! jump of the wall clock is therefore noticed, a backward jump only delays calls, and shards with
//! nothing due cost nothing, quiescent or not.
//!
//! A shard is scheduled only if its replica is leader and has applied the first entry of its term,
//! and none of the hook's proposals is pending. All of these conditions change only in turns that
//! touch the shard.
//!
//! Timers do not wait for ticks once they fire. They go in groups: the next one is appended when the last
//! one has committed, and so is replicated while that is applied. The entries of clients come in between.
//!
//! # Results
//! A hook's payloads are proposed and awaited like client proposals. If one fails, the hook pauses
//! for a while within that term.

use std::collections::{BTreeSet, VecDeque};
use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;
use coracle_base::{LogIndex, Term};
use coracle_shard::machine::hook::{HookCall, HookTimes};
use coracle_shard::machine::outcome::Obstacle;
use coracle_shard::machine::versions::{Marker, scope};
use coracle_shard::services::DueTimers;
use coracle_wal::sometimes;
use futures_channel::oneshot;

use crate::error::ProposeError;
use crate::intake::command::Committed;
use crate::limits::{FIRED_TIMERS, FIRING_TIME, HOOK_PROPOSALS_MAX, HOOK_RETRY_PAUSE};
use crate::replica::Replica;

/// The due times of a core's hooks, with their shard indices.
#[derive(Debug, Default)]
pub(crate) struct Hooks {
    by_time: BTreeSet<(Duration, usize)>,
    by_clock: BTreeSet<(u64, usize)>,
}

impl Hooks {
    pub(crate) fn is_empty(&self) -> bool {
        self.by_time.is_empty() && self.by_clock.is_empty()
    }

    /// Returns the distinct indices of up to `most` shards whose hooks are due.
    pub(crate) fn due(&self, now: Duration, unix_ms: u64, most: usize) -> Vec<usize> {
        let by_time = self.by_time.iter().take_while(|(at, _)| *at <= now).map(|(_, at)| *at);
        let by_clock = self.by_clock.iter().take_while(|(at, _)| *at <= unix_ms);
        let by_clock = by_clock.map(|(_, at)| *at);
        let mut due: Vec<usize> = by_time.take(most).chain(by_clock.take(most)).collect();
        due.sort_unstable();
        due.dedup();
        due.truncate(most);
        due
    }

    /// Records that `replica` has moved from index `old` to index `new`.
    pub(crate) fn renumber(&mut self, replica: &Replica, old: usize, new: usize) {
        let due = replica.hook.as_ref().map_or(Due::default(), |state| state.noted);
        self.replace(old, due, Due::default());
        self.replace(new, Due::default(), due);
    }

    /// Reschedules the hook of the shard at index `at` from `before` to `now`.
    pub(crate) fn replace(&mut self, at: usize, before: Due, now: Due) {
        if before == now {
            return;
        }
        if let Some(time) = before.time {
            self.by_time.remove(&(time, at));
        }
        if let Some(clock) = before.clock {
            self.by_clock.remove(&(clock, at));
        }
        self.by_time.extend(now.time.map(|time| (time, at)));
        self.by_clock.extend(now.clock.map(|clock| (clock, at)));
    }
}

/// A hook's due time on the monotonic clock and on the wall clock.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Due {
    time: Option<Duration>,
    clock: Option<u64>,
}

impl Due {
    pub(crate) fn is_past(self, unix_ms: u64) -> bool {
        self.clock.is_some_and(|it| it <= unix_ms)
    }
}

/// The room that the disks and the memory of a shard's nodes have for new entries.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Room {
    Enough,
    /// Proposals are accepted only if they free space.
    Short,
    None,
}

/// The scheduling state of a shard's hook.
#[derive(Debug, Default)]
pub(crate) struct HookState {
    /// The due time that is recorded in [`Hooks`].
    noted: Due,
    /// The term that `called` and `paused` belong to.
    term: Term,
    /// The time of the last periodic call, which starts the current interval.
    called: Option<Duration>,
    /// The end of the pause after a failed proposal.
    paused: Option<Duration>,
    /// The last term in which a rejected proposal was logged.
    warned: Term,
    /// `None` until a timer is due in `term`.
    timers: Option<Box<TimerState>>,
    under_way: Vec<oneshot::Receiver<Result<Committed, ProposeError>>>,
}

#[derive(Debug, Default)]
struct TimerState {
    /// The timers that have no entry yet.
    due: Option<DueTimers>,
    /// While the shard is short of room, the id of the newest timer when that was noticed.
    accepted: Option<u64>,
    /// When a timer last waited for the outbox while the shard refused new data.
    blocked_ms: Option<u64>,
    /// The entries that fire the timers of each group, until it is applied. They follow its other markers.
    groups: VecDeque<Range<u64>>,
    /// When the first of those groups became the first.
    began: Duration,
    /// The size of the next group.
    group: usize,
}

impl TimerState {
    /// Returns true if no group reaches beyond `index`.
    fn ends_by(&self, index: LogIndex) -> bool {
        self.groups.back().is_none_or(|last| last.end <= index.next().0)
    }

    /// Returns the number of timers that the entries after `applied` are going to fire.
    fn pending(&self, applied: LogIndex) -> usize {
        let after =
            |group: &Range<u64>| group.end.saturating_sub(group.start.max(applied.next().0));
        self.groups.iter().map(after).sum::<u64>() as usize
    }

    fn group_size(&self) -> usize {
        self.group.clamp(*FIRED_TIMERS.start(), *FIRED_TIMERS.end())
    }
}

impl HookState {
    /// Resets the state if this replica leads a new `term`.
    fn lead(&mut self, term: Term) {
        if self.term != term {
            (self.term, self.called, self.paused) = (term, None, None);
            self.timers = None;
        }
    }

    /// Returns true if nothing is left of the last call. [`Hooks`] alone then decides when the next one comes.
    #[inline]
    pub(super) fn is_between_calls(&self) -> bool {
        let is_done = |timers: &TimerState| timers.due.is_none() && timers.groups.is_empty();
        self.under_way.is_empty() && self.timers.as_deref().is_none_or(is_done)
    }

    /// Returns true if all entries of the last call are applied or lost.
    fn is_settled(&self, term: Term, applied: LogIndex) -> bool {
        self.under_way.is_empty()
            && (self.term != term || self.timers.as_ref().is_none_or(|it| it.ends_by(applied)))
    }

    /// Returns the due time, assuming that no proposal is pending.
    fn due(&self, times: HookTimes, now: Duration) -> Due {
        let HookTimes { every, at_unix_ms } = times;
        let next = every.map(|every| self.called.map_or(Duration::ZERO, |at| at + every));
        match self.paused.filter(|paused| *paused > now) {
            // Check again when the pause ends.
            Some(paused) if times != HookTimes::NEVER => Due { time: Some(paused), clock: None },
            Some(_) => Due::default(),
            None => Due { time: next, clock: at_unix_ms },
        }
    }

    /// Collects finished proposals, and pauses the hook if any failed.
    fn settle(&mut self, now: Duration) {
        let mut failed = false;
        self.under_way.retain_mut(|answer| match answer.try_recv() {
            Ok(None) => true,
            Ok(Some(Ok(_))) => false,
            failure => {
                if let Ok(Some(Err(error))) = failure
                    && error.rejection().is_some()
                    && std::mem::replace(&mut self.warned, self.term) != self.term
                {
                    coracle_wal::log_warn!("a proposal of the leader hook is refused: {error}");
                }
                failed = true;
                false
            }
        });
        if failed {
            sometimes!(hook_refused);
            self.paused = Some(now + HOOK_RETRY_PAUSE);
        }
    }
}

impl Replica {
    /// Calls the hook if it is due, and proposes its payloads. Returns true if it was called.
    pub(crate) fn call_hook(&mut self, now: Duration, unix_ms: u64) -> bool {
        let Some(term) = self.hook_term().filter(|_| self.may_call_hook()) else {
            sometimes!(hook_held);
            return false;
        };
        if let Some(durable) = self.durable.as_mut().filter(|durable| durable.is_running()) {
            durable.missed_hook = true;
            return false;
        }
        let Some(mut state) = self.hook.take_if(|it| it.under_way.is_empty()) else { return false };
        state.lead(term);
        let Due { time, clock } = state.due(self.hook_times(), now);
        let interval = time.is_some_and(|time| time <= now);
        if !interval && clock.is_none_or(|clock| clock > unix_ms) {
            self.hook = Some(state);
            return false;
        }
        let group = state.timers.as_ref().map_or(*FIRED_TIMERS.start(), |it| it.group_size());
        let call = (HookCall { shard: self.id, term, unix_ms, interval }, 2 * group);
        let (payloads, timers) = match &self.durable {
            Some(durable) => durable.worker.call_hook(call),
            None => self.machine().call_hook(call),
        };
        if interval {
            state.called = Some(now);
        }
        sometimes!(hook_retried, state.paused.take().is_some());
        if let Some(mut due) = timers {
            let timers = state.timers.get_or_insert_default();
            if due.is_postponed {
                // A pause wastes the rest of a group.
                timers.group = *FIRED_TIMERS.start();
            }
            let pending = timers.pending(self.applied);
            due.commands.drain(..pending.min(due.commands.len()));
            let is_wanted = timers.ends_by(self.applied) || !due.commands.is_empty();
            timers.due = is_wanted.then_some(due);
        }
        self.propose_for_hook(state, payloads);
        true
    }

    fn timer_state(&self) -> Option<&TimerState> {
        self.hook.as_ref()?.timers.as_deref()
    }

    /// Returns true if a group of timers is on its way.
    pub(crate) fn is_firing(&self) -> bool {
        self.timer_state().is_some_and(|it| !it.groups.is_empty())
    }

    pub(super) fn blocked_ms(&self) -> Option<u64> {
        self.timer_state()?.blocked_ms
    }

    /// Returns true if it is time for the next group.
    #[inline]
    pub(crate) fn has_due_timers(&self) -> bool {
        self.timer_state().is_some_and(|it| it.due.is_some() && it.ends_by(self.raft.commit()))
            && self.spare_bytes().is_some()
    }

    /// Fires a group of the timers that the last call of the hook found due.
    ///
    /// While room is short, the timers that were set before still fire, because they often remove
    /// data. A later one waits unless it frees space, or one that sets itself again would grow the
    /// state without a limit. If one of them finds the outbox full, the messages there become urgent, but
    /// only while the shard `refuses_data`, so that clients cannot refill it.
    pub(crate) fn fire_timers(&mut self, room: Room, refuses_data: bool, now: Duration) {
        let Some(mut state) = self.hook.take() else { return };
        let may_fire = self.may_call_hook() && self.hook_term() == Some(state.term);
        if let Some(timers) = &mut state.timers
            && let Some(mut due) = timers.due.take().filter(|_| may_fire)
        {
            let is_short = room != Room::Enough || self.is_feed_full();
            timers.accepted = is_short.then(|| timers.accepted.unwrap_or(due.last_id));
            let cleanup = self.worker().and_then(|it| it.host().cleanup_timer);
            // An outcome shows whether its timer adds data.
            let logs_outcomes = self.logs_outcomes();
            let fits = |(id, command): &&(u64, Bytes)| {
                timers.accepted.is_none_or(|accepted| *id <= accepted || logs_outcomes)
                    || !self.waits_for_snapshot()
                        && (cleanup == Some(&command[..])
                            || scope::as_timer(|| self.machine.frees_space(command)))
            };
            // The reserve is enough for one timer and the markers before it. Clients get half of the rest.
            let fitting = 1 + self.spare_bytes().unwrap_or(0) / 2 / Marker::TIMED_COST_BYTES;
            // Spare entries serve only the timer behind them.
            let fitting = if self.spare_parts() > 0 { 1 } else { fitting };
            let wanted = due.commands.len().min(timers.group_size()).min(fitting);
            let mut count = 0;
            if room != Room::None {
                count = due.commands[..wanted].iter().take_while(fits).count();
                if timers.groups.is_empty() {
                    timers.began = now;
                }
                timers.groups.extend(self.append_group(count, due.sweeps));
                if refuses_data && due.is_postponed && count > 0 {
                    timers.blocked_ms = Some(self.scratch.own_unix_ms());
                }
            }
            if count < wanted || due.sweeps && room == Room::None {
                state.paused = Some(now + HOOK_RETRY_PAUSE);
            } else if count < due.commands.len() {
                due.commands.drain(..count);
                timers.due = Some(DueTimers { sweeps: false, ..due });
            }
        }
        self.hook = Some(state);
    }

    /// Appends the markers of a group, and returns the indexes of those that fire its `count` timers.
    fn append_group(&mut self, count: usize, sweeps: bool) -> Option<Range<u64>> {
        let (before, unix_ms) = (self.raft.last_index(), self.unix_ms());
        self.append_rules();
        if !self.hold_for_outcomes() {
            return None;
        }
        self.append_expiry();
        // The timers may come from a log that has no reserved rows yet.
        self.append_time();
        if sweeps {
            self.append_marker(Marker::Sweep(unix_ms)).ok()?;
        }
        if count > 0 {
            self.append_spare_parts();
            self.append_noops(&Marker::Fire(unix_ms).with_step(&[]), count).ok()?;
        }
        let end = self.raft.last_index().next().0;
        (end > before.next().0).then_some(end - count as u64..end)
    }

    /// While room is short, returns the id of the newest timer that may still add data.
    pub(super) fn last_free_timer(&self) -> Option<u64> {
        self.timer_state()?.accepted
    }

    /// Records that timers have been taken out of the log, because of `obstacle`.
    pub(super) fn note_withdrawn_timers(&mut self, obstacle: &Obstacle) {
        let (now, end) = (self.now(), self.raft.last_index().next().0);
        let Some(state) = &mut self.hook else { return };
        if !matches!(obstacle, Obstacle::NeedsParts(_)) {
            state.paused = Some(now + HOOK_RETRY_PAUSE);
        }
        let Some(timers) = &mut state.timers else { return };
        timers.due = None;
        for group in &mut timers.groups {
            *group = group.start.min(end)..group.end.min(end);
        }
    }

    fn hook_times(&self) -> HookTimes {
        self.durable
            .as_ref()
            .map_or_else(|| self.machine().hook_times(), |it| it.worker.hook_times())
    }

    /// Updates the hook's due time, and returns the old and new values. Returns `None` without a
    /// hook.
    pub(crate) fn note_hook_due(&mut self, now: Duration) -> Option<(Due, Due)> {
        let mut state = self.hook.take()?;
        state.settle(now);
        let due = match self.hook_term().filter(|_| self.out_of_service().is_none()) {
            Some(term) if state.is_settled(term, self.applied) => {
                state.lead(term);
                state.due(self.hook_times(), now)
            }
            _ => Due::default(),
        };
        let before = std::mem::replace(&mut state.noted, due);
        self.hook = Some(state);
        Some((before, due))
    }

    /// Returns true, once, if a group of timers has been applied.
    pub(crate) fn take_fired_group(&mut self, now: Duration) -> bool {
        let Some(timers) = self.hook.as_mut().and_then(|it| it.timers.as_mut()) else {
            return false;
        };
        let applied = timers.groups.partition_point(|it| it.end <= self.applied.next().0);
        if applied > 0 {
            timers.groups.drain(..applied);
            let time = now.saturating_sub(std::mem::replace(&mut timers.began, now));
            let group = timers.group_size();
            timers.group = if time < FIRING_TIME { group * 2 } else { group * 3 / 4 };
        }
        applied > 0
    }

    /// Proposes the hook's payloads, and tracks their outcomes.
    fn propose_for_hook(&mut self, mut state: Box<HookState>, payloads: Vec<Bytes>) {
        let (count, max) = (payloads.len(), self.limits.payload_bytes_max);
        let fit = payloads.into_iter().take(HOOK_PROPOSALS_MAX).filter(|bytes| bytes.len() <= max);
        let fit: Vec<Bytes> = fit.collect();
        if fit.len() < count {
            sometimes!(hook_went_too_far);
            let left_out = count - fit.len();
            coracle_wal::log_warn!(
                shard = %self.id,
                "the hook of the state machine returned {count} payloads, and {left_out} of them \
                 were left out: the limit is {HOOK_PROPOSALS_MAX} payloads of at most {max} bytes \
                 each"
            );
        }
        for payload in fit {
            let (answer, outcome) = oneshot::channel();
            state.under_way.push(outcome);
            self.propose(payload, None, answer.into());
        }
        self.hook = Some(state);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn what_is_due_comes_once_and_the_rest_waits() {
        let mut hooks = Hooks::default();
        assert!(hooks.is_empty());
        let due = |time, clock| Due { time, clock };
        hooks.replace(3, Due::default(), due(Some(SECOND), Some(500)));
        hooks.replace(1, Due::default(), due(None, Some(400)));
        hooks.replace(2, Due::default(), due(Some(2 * SECOND), None));
        assert_eq!(hooks.due(Duration::ZERO, 399, 9), [0_usize; 0]);
        assert_eq!(hooks.due(Duration::ZERO, 500, 9), [1, 3]);
        assert_eq!(hooks.due(2 * SECOND, 500, 9), [1, 2, 3]);
        assert_eq!(hooks.due(2 * SECOND, 500, 1).len(), 1);
        hooks.replace(3, due(Some(SECOND), Some(500)), Due::default());
        hooks.replace(1, due(None, Some(400)), due(None, Some(400)));
        assert_eq!(hooks.due(SECOND, u64::MAX, 9), [1]);
        hooks.replace(1, due(None, Some(400)), Due::default());
        hooks.replace(2, due(Some(2 * SECOND), None), Due::default());
        assert!(hooks.is_empty());
    }

    #[test]
    fn an_interval_begins_with_a_call_and_a_term() {
        let mut state = HookState::default();
        state.lead(Term(3));
        let times = HookTimes::every(SECOND).or_at(Some(7));
        let now = 5 * SECOND;
        assert_eq!(state.due(times, now), Due { time: Some(Duration::ZERO), clock: Some(7) });
        state.called = Some(now);
        state.lead(Term(3));
        assert_eq!(state.due(times, now), Due { time: Some(6 * SECOND), clock: Some(7) });
        state.lead(Term(4));
        assert_eq!(state.due(times, now).time, Some(Duration::ZERO), "once per leader");
    }

    #[test]
    fn what_is_refused_pauses_the_hook() {
        let mut state = HookState::default();
        let (now, times) = (5 * SECOND, HookTimes::NEVER.or_at(Some(7)));
        let (answer, outcome) = oneshot::channel();
        let (lost, other) = oneshot::channel();
        state.under_way = vec![outcome, other];
        state.settle(now);
        assert_eq!(state.under_way.len(), 2);
        assert!(answer.send(Err(ProposeError::NoSpace)).is_ok());
        state.settle(now);
        let paused = Due { time: Some(now + HOOK_RETRY_PAUSE), clock: None };
        assert_eq!(state.due(times, now), paused);
        assert_eq!(state.due(HookTimes::NEVER, now), Due::default());
        assert_eq!(state.due(times, now + HOOK_RETRY_PAUSE), Due { time: None, clock: Some(7) });
        drop(lost);
        state.settle(now + SECOND);
        assert!(state.under_way.is_empty());
        assert_eq!(state.due(times, now + SECOND).time, Some(now + SECOND + HOOK_RETRY_PAUSE));
        state.lead(Term(9));
        assert_eq!(state.due(times, now), Due { time: None, clock: Some(7) });
    }
}
