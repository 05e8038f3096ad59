//! The applier's part in an [upgrade](crate::machine::versions::upgrade): it applies steps and switches, and
//! rehearses a switch in bounded pieces.
//!
//! A rehearsal reads the machine's data, the timers and the events, and then tries the migrations.
//! It changes no replicated state. A panic or unreadable data only fails it. An error of the
//! machine's files has the same effect as in any other call.

use std::ops::Range;

use bytes::Bytes;
use coracle_base::LogIndex;
use coracle_base::panics::contain_request;

use super::{Applier, Journal, MachineState};
use crate::limits::{REHEARSAL_PIECE_BYTES, REHEARSAL_READS_PER_JOB, TIMER_COST_BYTES};
use crate::machine::contract::Apply;
use crate::machine::durable::MachineError;
use crate::machine::layers::timers::TimerId;
use crate::machine::outcome;
use crate::machine::versions::scope::{self, Scope};
use crate::machine::versions::upgrade::{Answer, Request};
use crate::machine::versions::{InEffect, schema, unreadable};

/// Whether the machine has unfinished work.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Steps {
    /// It has no step left.
    None,
    /// It has applied a step, and has not been asked since.
    Unknown,
    /// It has a step left.
    Due,
}

/// A bounded piece of work that changes no replicated state.
#[derive(Clone, Debug)]
pub enum Task {
    /// Continues the rehearsal of a switch at the cursor.
    Rehearse(Cursor, Trial),
    /// Asks the machine for its next step.
    NextStep,
    /// Like `NextStep`, while memory or the disk is full. The step must not add data.
    FreeingStep,
}

/// The place at which a rehearsal continues.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Cursor {
    /// At the machine's data.
    Data {
        /// Whether to begin again, instead of continuing after the previous piece.
        from_start: bool,
    },
    /// At the machine's timers.
    Timers(TimersLeft),
    /// At the timers that clients have set.
    ClientTimers(TimersLeft),
    /// At the stored events with these indexes.
    Events(Range<LogIndex>),
    /// At the trial of the switch itself, which comes last.
    Trial,
}

/// The timers from a deadline and an id on. Those after the `newest` need no check.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TimersLeft {
    start: (u64, TimerId),
    newest: TimerId,
    /// At most this many are left, so new timers cannot prolong the rehearsal for ever.
    count: u64,
}

impl TimersLeft {
    fn all((count, newest): (u64, TimerId)) -> Self {
        Self { start: (0, TimerId(0)), newest, count }
    }
}

impl Cursor {
    /// The place at which a rehearsal begins.
    pub const START: Self = Self::Data { from_start: true };
}

/// The switch that a trial stands for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Trial {
    /// The version to switch to.
    pub target: u32,
    /// The last applied entry. The migrations see the next index.
    pub after: LogIndex,
    /// The wall clock, if the machine uses the time.
    pub unix_ms: Option<u64>,
}

/// The result of a [`Task`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Found {
    /// The rehearsal continues at this place.
    More(Cursor),
    /// The rehearsal has failed for this reason.
    Failed(String),
    /// The trial has passed. The switch must carry this step, which may be empty.
    Passed(Trial, Bytes),
    /// The trial has passed, but this step and its successors must precede the switch.
    Unprepared(Trial, Bytes),
    /// The machine's next step, if it has one.
    NextStep(Option<Bytes>),
    /// The machine's answer to [`Task::FreeingStep`].
    FreeingStep(Answer),
}

type VisitTimer<'a> = &'a mut dyn FnMut(TimerId, u64, &[u8]) -> bool;

/// Changing the state.
impl<S: MachineState, J: Journal> Applier<S, J> {
    pub(super) fn apply_step(&mut self, index: LogIndex, step: &[u8]) -> Result<(), MachineError> {
        self.state.serve_upgrade(Request::Apply { index, step }).map(drop)
    }

    /// Applies `step` unless it is empty, and migrates the state to each version up to `target`. A step that is
    /// an outcome includes the migrations.
    pub(super) fn switch(
        &mut self,
        Apply { index, .. }: Apply<'_>,
        target: u32,
        step: &[u8],
    ) -> Result<(), MachineError> {
        if let Some(reason) = schema::lacks(&self.schema, target) {
            unreadable(index, &reason);
            self.in_effect.version = target;
        } else if outcome::is_outcome(step) {
            self.set_in_effect(InEffect { version: target, ..self.in_effect });
            self.with_effects(|this| this.apply_step(index, step))?;
        } else if !step.is_empty() {
            self.apply_step(index, step)?;
        }
        scope::SWITCHED_AT.set(index);
        self.with_effects(|this| {
            while this.in_effect.version < target && !scope::has_unreadable() {
                let next = InEffect { version: this.in_effect.version + 1, ..this.in_effect };
                Scope::update(next);
                this.state.migrate(next.version)?;
                this.in_effect = next;
            }
            Ok(())
        })?;
        self.review();
        Ok(())
    }

    /// Asks the machine again for its schema and its unfinished work, which depend on its state.
    pub fn review(&mut self) {
        if !scope::has_unreadable() {
            (self.schema, self.steps) = (self.describe(), Steps::Unknown);
            // After an error, a task asks again and reports it.
            let _ = self.next_step();
        }
    }
}

/// Running tasks.
impl<S: MachineState, J: Journal> Applier<S, J> {
    /// Does `task`. A panic in a rehearsal counts as a failure of that rehearsal.
    pub fn run_task(&mut self, task: Task) -> Result<Found, MachineError> {
        let (cursor, trial) = match task {
            Task::Rehearse(cursor, trial) => (cursor, trial),
            Task::NextStep => return self.next_step().map(Found::NextStep),
            Task::FreeingStep => {
                return self.state.serve_upgrade(Request::FreeingStep).map(Found::FreeingStep);
            }
        };
        let rehearse = || contain_request("rehearsal", || self.rehearse(cursor, trial));
        scope::without_findings(rehearse).flatten().unwrap_or_else(|it| Ok(Found::Failed(it)))
    }

    pub(crate) fn measure_fields(&mut self) -> Result<(), MachineError> {
        self.state.serve_upgrade(Request::MeasureFields).map(drop)
    }

    fn next_step(&mut self) -> Result<Option<Bytes>, MachineError> {
        let step = match self.state.serve_upgrade(Request::NextStep)? {
            Answer::Step(step) => Some(step),
            _ => None,
        };
        self.steps = if step.is_some() { Steps::Due } else { Steps::None };
        Ok(step)
    }

    /// Does at most one piece of each phase, so that a small shard needs only one task.
    fn rehearse(&mut self, mut cursor: Cursor, trial: Trial) -> Result<Found, MachineError> {
        loop {
            let services = self.services.as_deref();
            let (found, next) = match cursor {
                Cursor::Data { from_start } => {
                    let all =
                        TimersLeft::all(services.map_or((0, TimerId(0)), |it| it.timer_counts()));
                    (self.read_data(from_start)?, Cursor::Timers(all))
                }
                Cursor::Timers(left) => {
                    let clock = services.and_then(|it| it.clock());
                    let visit =
                        |it: VisitTimer| clock.map_or((), |of| of.visit_timers(left.start, it));
                    let found = self.check_timers(visit, left, Cursor::Timers);
                    services.map_or(Ok(()), |it| it.check())?;
                    let count = self.client_timers.as_ref().map_or(0, |it| it.table.len() as u64);
                    (found, Cursor::ClientTimers(TimersLeft::all((count, TimerId(u64::MAX)))))
                }
                Cursor::ClientTimers(left) => {
                    let timers = self.client_timers.as_ref();
                    let visit =
                        |it: VisitTimer| timers.map_or((), |of| of.table.visit(left.start, it));
                    let end = services.and_then(|it| it.events()).map(|feed| feed.end());
                    let found = self.check_timers(visit, left, Cursor::ClientTimers);
                    (found, Cursor::Events(LogIndex(0)..end.unwrap_or_default()))
                }
                Cursor::Events(range) => (self.check_events(range)?, Cursor::Trial),
                Cursor::Trial => return self.try_switch(trial),
            };
            match found {
                Some(found) => return Ok(found),
                None => cursor = next,
            }
        }
    }

    /// Returns `None` once this phase has passed, as the next two methods do.
    fn read_data(&mut self, from_start: bool) -> Result<Option<Found>, MachineError> {
        for nth in 0..if J::IS_ON_DISK { REHEARSAL_READS_PER_JOB } else { 1 } {
            match self.state.serve_upgrade(Request::Read { from_start: from_start && nth == 0 })? {
                Answer::More => {}
                Answer::Failed(reason) => return Ok(Some(Found::Failed(reason))),
                _ => return Ok(None),
            }
        }
        Ok(Some(Found::More(Cursor::Data { from_start: false })))
    }

    fn check_timers(
        &self,
        visit: impl FnOnce(VisitTimer<'_>),
        mut left: TimersLeft,
        cursor: fn(TimersLeft) -> Cursor,
    ) -> Option<Found> {
        // Other machines may have commands for their timers that the check keeps from clients.
        (schema::is_typed(&self.schema) && left.count > 0).then_some(())?;
        let (schema, mut bytes, mut found) = (self.state.schema(), 0, None);
        visit(&mut |id, at_ms, command| {
            if bytes >= REHEARSAL_PIECE_BYTES {
                found = Some(Found::More(cursor(TimersLeft { start: (at_ms, id), ..left })));
            } else if id <= left.newest {
                let command = Bytes::copy_from_slice(command);
                let read = scope::as_timer(|| schema.version_of(&command))
                    .map_err(|it| format!("the command of timer {id} cannot be read: {it}"));
                let checked = read.and_then(|_| {
                    let checked = schema.check_timer(&command);
                    checked.map_err(|it| format!("in the command of timer {id}, {it}"))
                });
                (found, left.count) = (checked.err().map(Found::Failed), left.count - 1);
            }
            bytes += command.len() + TIMER_COST_BYTES as usize;
            found.is_none() && left.count > 0
        });
        found
    }

    fn check_events(&self, range: Range<LogIndex>) -> Result<Option<Found>, MachineError> {
        let feed = self.services.as_ref().and_then(|services| services.events());
        let Some((feed, check)) = feed.zip(self.schema.event_check()) else { return Ok(None) };
        let Some(events) = feed.read_from(range.start, REHEARSAL_PIECE_BYTES)? else {
            return Ok(None);
        };
        for (index, event) in events.slices() {
            if let Err(reason) = check(event) {
                return Ok(Some(Found::Failed(format!("event {index} cannot be read: {reason}"))));
            }
        }
        let rest = events.next_index()..range.end;
        Ok((!rest.is_empty()).then_some(Found::More(Cursor::Events(rest))))
    }

    fn try_switch(&mut self, trial: Trial) -> Result<Found, MachineError> {
        let (target, index) = (trial.target, trial.after.next());
        let mut unused = None;
        let services = match &mut self.services {
            Some(services) => services,
            None => unused.insert(Self::unused_services(None)),
        };
        scope::SWITCHED_AT.set(index);
        let scope = Scope::new(InEffect { allows_text: true, ..self.in_effect });
        let ask = || scope.run(|| self.state.serve_upgrade(Request::Try { target, index }));
        let answer = services.without_effects(trial.unix_ms, || contain_request("migrate", ask));
        services.check()?;
        Ok(match answer.unwrap_or_else(|panic| Ok(Answer::Failed(panic)))? {
            Answer::Failed(reason) => Found::Failed(reason),
            Answer::Step(step) => Found::Unprepared(trial, step),
            Answer::Switch(step) => Found::Passed(trial, step),
            Answer::Done | Answer::More => Found::Passed(trial, Bytes::new()),
        })
    }
}
