//! A replica's part in an [upgrade](coracle_shard::machine::versions::upgrade): its rehearsal, and a leader's steps
//! and switch. None of this state is stored, because the machine knows its unfinished work.
//!
//! # Rehearsing
//! Every replica whose program is ahead rehearses by itself, once it has replayed its log. One that has
//! lost its data first gets that back.
//!
//! ```text
//! waiting -> reading -> passed <-> stale: steps have ended, or the barrier asks for another trial
//!    ^          |                    |
//!    +------ failed <----------------+   repeated after a pause, once the shard has changed
//! ```
//!
//! # Switching
//! A survey (`core/cluster/surveys.rs`) starts the switch. The leader holds proposals and timers,
//! applies its whole log, and repeats the trial.
//!
//! | the trial | result |
//! |---|---|
//! | passes | the switch is the next entry, and writes go on once it is applied |
//! | asks for a step | writes go on, and a survey tries again after the last step |
//! | fails | writes go on at the old version |
//! | is overtaken by another entry | writes go on, and a later survey tries again |
//!
//! # Steps
//! A leader has one step in flight. Steps are small, so Raft's flow control would not notice a
//! follower that applies them too slowly. Followers therefore report the steps that they apply.

use std::cell::RefMut;
use std::time::Duration;

use bytes::Bytes;
use coracle_base::{LogIndex, NodeId, Permit, Term};
use coracle_raft::{EntryKind, EntryRun, Role, VotingStatus};
use coracle_shard::apply::upgrade::{Cursor, Found, Steps, Task, Trial};
use coracle_shard::machine::outcome::Obstacle;
use coracle_shard::machine::versions::upgrade::Answer;
use coracle_shard::machine::versions::{Marker, schema};

use super::Replica;
use super::hook::Room;
use super::pacer::Pacer;
use crate::intake::metrics::UpgradeState;
use crate::limits::{
    DISK_STEPS_TIME_PARTS, LAST_STEPS_PER_SNAPSHOT, LONG_SERIES_STEPS,
    REHEARSAL_PAUSE_TIMEOUTS_MAX, REHEARSAL_REASON_BYTES_MAX, STEPS_AHEAD, STEPS_PER_SNAPSHOT,
    UPGRADE_TIME_PARTS,
};
use crate::transport::wire::Stage;

/// The state of a replica whose program is ahead, or whose machine has unfinished work.
#[derive(Default)]
pub(super) struct Upgrade {
    /// The version in effect that `rehearsal` and `failure` belong to.
    version: u32,
    rehearsal: Rehearsal,
    /// The last reason and pause, until a trial passes.
    failure: Option<(String, Duration)>,
    /// When this replica last asked for steps towards a switch, and how many such attempts have failed.
    prepared_at: Option<Duration>,
    failed_attempts: u32,
    call: Call,
    lead: Lead,
    /// The steps that were applied, in all and since the last request for a snapshot.
    steps: u32,
    unsaved_steps: u32,
    last_step_at: Duration,
    has_untried_steps: bool,
    /// The end of the log with which this replica has got back its lost data, or the highest index until then.
    refilled_at: LogIndex,
    /// The last alarm that was set.
    alarm: Duration,
    needs: Needs,
}

#[derive(Default)]
enum Rehearsal {
    #[default]
    Waiting,
    /// None is needed, because the shard was unused when its log ended here. The log stops showing
    /// that once it leaves memory, which causes no visit that could start a rehearsal.
    Needless(LogIndex, Term),
    Reading {
        cursor: Cursor,
        began: Duration,
        _permit: Permit,
        /// Is needed after the first piece.
        long_permit: Option<Permit>,
    },
    Passed {
        at: LogIndex,
    },
    /// It has the permit once its trial is due.
    Stale(Option<Permit>),
    Failed {
        at: LogIndex,
        retry_at: Duration,
    },
}

/// The progress of a task. Only a durable machine has the states in the middle.
#[derive(Default)]
enum Call {
    #[default]
    None,
    Queued {
        task: Task,
        has_yielded: bool,
    },
    Running,
    Done(Found),
}

/// The state that ends with a leader's term.
#[derive(Default)]
struct Lead {
    term: Option<Term>,
    switch: Option<Switch>,
    /// The last step or switch that it has appended.
    appended: LogIndex,
    /// Whether that step is the first one towards the program's version.
    is_first_step: bool,
    next_step: Option<Bytes>,
    /// When it may ask again for a step that frees room.
    frees_at: Duration,
    /// When it may append a step again, after one has failed.
    retries_at: Duration,
    steps: u32,
    /// The indexes of two recent steps that are [`STEPS_AHEAD`] apart.
    milestones: [LogIndex; 2],
    /// A follower that has not reached the older one, and when it counts as gone.
    laggard: Option<(NodeId, Duration)>,
}

/// A switch for which writes wait.
struct Switch {
    target: u32,
    /// `None` for an unused shard.
    permit: Option<Permit>,
    is_appended: bool,
}

/// The work that is left to the core after [`Replica::advance_upgrade`].
#[derive(Debug, Default)]
pub(crate) struct Needs {
    pub(crate) visit: bool,
    pub(crate) snapshot: bool,
    /// The leader is to learn that steps were applied.
    pub(crate) report: bool,
    /// The barrier is to learn that a step has ended the way back.
    pub(crate) release: bool,
}

#[inline]
pub(super) fn is_step(run: &EntryRun) -> bool {
    run.kind() == EntryKind::Noop
        && run.as_entry().and_then(|it| Marker::decode(&it.payload)) == Some(Marker::Step)
}

/// The calls of surveys, the barrier and metrics.
impl Replica {
    /// Returns true if the shard has had neither a command nor a switch.
    pub(crate) fn is_unused(&self) -> bool {
        let log = self.raft.log();
        // Of the entries that are only on disk, the first of each term is known to be empty.
        let starts_term = |index: LogIndex| {
            index.0 == 1
                || index > log.base_index() && log.term_at(index.prev()) != log.term_at(index)
        };
        let was_unused = |it: &Upgrade| {
            matches!(it.rehearsal, Rehearsal::Needless(index, term)
                if (index, term) == (log.last_index(), log.last_term()))
        };
        self.machine.version_in_effect() == 1
            && (self.upgrade.as_deref().is_some_and(was_unused)
                || (1..log.first_in_memory().0).map(LogIndex).all(starts_term)
                    && !self.has_command_in_memory())
    }

    /// Returns true if elections can explain the whole log, each of which adds at most one entry. A snapshot
    /// hides which entries were commands.
    pub(crate) fn seems_unused(&self) -> bool {
        self.raft.log().first_in_memory().0 <= self.raft.term().0 + 1
            && !self.has_command_in_memory()
    }

    /// Returns true if a typed shard has had no command, although a snapshot may hide that from its log.
    /// Only the commands that Coracle 0.2 has logged follow no marker.
    pub(crate) fn seems_blank(&self) -> bool {
        self.machine.version_in_effect() == 1
            && !self.machine.was_checked()
            && self.raft.log().first_in_memory() <= self.applied.next()
            && !self.has_command_in_memory()
    }

    pub(crate) fn has_command_in_memory(&self) -> bool {
        let log = self.raft.log();
        log.runs(log.first_in_memory(), log.last_index()).any(|it| it.kind() == EntryKind::Normal)
    }

    /// Returns how far this replica is from a switch, or `None` if it serves at its program's version.
    pub(crate) fn stage(&self) -> Option<Stage> {
        if self.out_of_service().is_some() || self.refuses || self.machine.check_running().is_err()
        {
            return Some(Stage::Unusable);
        } else if !self.machine.is_ahead() {
            return (!self.has_replayed()).then_some(Stage::Rehearsing);
        }
        Some(match self.upgrade.as_ref().map(|it| &it.rehearsal) {
            _ if self.rehearsal_failure().is_some() => Stage::Failed,
            _ if self.is_unused() => Stage::Unused,
            // The barrier must not open before `migrate` has been tried with the name.
            _ if self.awaits_label() => Stage::Rehearsing,
            Some(Rehearsal::Passed { .. }) => Stage::Passed,
            Some(Rehearsal::Stale(_)) => Stage::Stale,
            _ => Stage::Rehearsing,
        })
    }

    /// Returns true for a leader whose program needs the shard's name, until it has applied that.
    fn awaits_label(&self) -> bool {
        self.may_use_name()
            && self.raft.role() == Role::Leader
            && self.mail_usage().named != Some(self.id)
    }

    pub(crate) fn upgrade_state(&self) -> UpgradeState {
        match self.machine.is_ahead().then(|| self.stage()).flatten() {
            Some(Stage::Failed) => UpgradeState::Failed,
            _ if self.machine.steps() != Steps::None => UpgradeState::Working,
            None => UpgradeState::None,
            Some(Stage::Unused | Stage::Passed | Stage::Stale) => UpgradeState::Passed,
            Some(_) => UpgradeState::Rehearsing,
        }
    }

    pub(crate) fn rehearsal_failure(&self) -> Option<&str> {
        self.upgrade.as_ref()?.failure.as_ref().map(|(reason, _)| &**reason)
    }

    /// Asks for another trial, if the shard has changed since it passed. A follower repeats it too,
    /// because its build may differ from the leader's.
    pub(crate) fn repeat_trial(&mut self) {
        if let Some(upgrade) = &mut self.upgrade
            && matches!(upgrade.rehearsal, Rehearsal::Passed { at } if at != self.applied)
        {
            upgrade.rehearsal = Rehearsal::Stale(None);
            self.pacer().set_alarm(self.id, Duration::ZERO);
        }
    }

    /// Returns true if a step or a switch is in flight or due.
    pub(crate) fn has_steps(&self) -> bool {
        self.machine.steps() != Steps::None
            || self.upgrade.as_ref().is_some_and(|it| it.lead.appended > self.applied)
    }

    /// Returns true if it has yet to apply steps, or to find out whether they need another trial. Any
    /// entry that is only on disk may be a step.
    pub(crate) fn has_untried_steps(&self) -> bool {
        let (log, next) = (self.raft.log(), self.applied.next());
        self.upgrade.as_ref().is_some_and(|it| it.has_untried_steps)
            || next < log.first_in_memory()
            || log.runs(next, log.last_index()).any(|it| is_step(&it))
    }

    #[inline]
    pub(crate) fn is_switching(&self) -> bool {
        self.upgrade.as_ref().is_some_and(|it| it.lead.switch.is_some())
    }

    /// Holds the writes of this leader for a switch. Only an unused shard needs no `permit`.
    pub(crate) fn begin_switch(&mut self, target: u32, permit: Option<Permit>) {
        let switch = Some(Switch { target, permit, is_appended: false });
        self.upgrade.get_or_insert_default().lead =
            Lead { term: self.hook_term(), switch, ..Lead::default() };
    }

    /// Handles the report of a follower that has applied a step. Returns true if that ends a wait.
    pub(crate) fn on_step_report(&mut self, from: NodeId, applied: LogIndex) -> bool {
        let until = self.now() + self.raft.config().election_timeout;
        let Some(Upgrade { lead, .. }) = self.upgrade.as_deref_mut() else { return false };
        if applied < lead.milestones[0] {
            lead.laggard = Some((from, until));
            return false;
        }
        lead.laggard.take_if(|(node, _)| *node == from).is_some()
    }
}

/// The work of a visit.
impl Replica {
    #[inline]
    pub(crate) fn is_upgrading(&self) -> bool {
        self.upgrade.is_some()
            || self.machine.is_ahead()
            || self.machine.steps() != Steps::None
            || self.lacks_description()
            || self.machine.has_outdated_log()
    }

    /// Does at most one task, and appends at most one step or switch.
    #[cold]
    pub(crate) fn advance_upgrade(&mut self, room: Room) -> Needs {
        if !self.has_state() || self.applied == LogIndex(0) {
            self.upgrade = None;
            return Needs::default();
        }
        let mut upgrade = self.upgrade.take().unwrap_or_default();
        let now = self.now();
        // Without the description, the next release could accept commands that this one cannot read.
        if room != Room::None && self.lacks_description() && self.mark_checked().is_ok() {
            upgrade.needs.visit |= !self.lacks_description();
        }
        self.drop_outdated(&mut upgrade);
        self.take_result(&mut upgrade, room);
        self.append_step(&mut upgrade, room, now);
        if matches!(upgrade.call, Call::None)
            && let Some(task) = self.next_task(&mut upgrade, room, now)
        {
            if self.durable.is_some() {
                upgrade.call = Call::Queued { task, has_yielded: false };
            } else if let Ok(found) = self.machine.run_task(task) {
                self.pacer().charge(now, self.now(), UPGRADE_TIME_PARTS);
                (upgrade.call, upgrade.needs.visit) = (Call::Done(found), true);
                self.take_result(&mut upgrade, room);
            }
        }
        let has_steps = self.machine.steps() != Steps::None;
        // The steps may have failed, and this replica's build may be the only one that fails them again.
        // A follower then still has a step that no leader will append.
        let is_left = self.machine.steps() == Steps::Due && upgrade.lead.term.is_none();
        if (!has_steps || is_left)
            && std::mem::take(&mut upgrade.has_untried_steps)
            && matches!(upgrade.rehearsal, Rehearsal::Passed { .. })
        {
            (upgrade.rehearsal, upgrade.needs.visit) = (Rehearsal::Stale(None), true);
        }
        let unsaved_max = if has_steps { STEPS_PER_SNAPSHOT } else { LAST_STEPS_PER_SNAPSHOT };
        if upgrade.unsaved_steps >= unsaved_max {
            (upgrade.unsaved_steps, upgrade.needs.snapshot) = (0, true);
        }
        upgrade.needs.snapshot |= self.machine.take_outdated_log();
        let needs = std::mem::take(&mut upgrade.needs);
        let is_waiting = upgrade.lead.switch.is_some() || matches!(upgrade.call, Call::Running);
        self.upgrade = (has_steps || is_waiting || self.machine.is_ahead()).then_some(upgrade);
        needs
    }

    /// Forgets what belongs to another version or term, or to an entry that is applied.
    fn drop_outdated(&self, upgrade: &mut Upgrade) {
        let version = self.machine.version_in_effect();
        if std::mem::replace(&mut upgrade.version, version) != version {
            (upgrade.rehearsal, upgrade.failure, upgrade.call) = Default::default();
            (upgrade.prepared_at, upgrade.failed_attempts) = (None, 0);
        }
        let (Upgrade { lead, needs, .. }, term) = (upgrade, self.hook_term());
        if lead.term != term {
            *lead = Lead { term, ..Lead::default() };
        } else if lead.appended <= self.applied {
            needs.visit |= lead.switch.take_if(|switch| switch.is_appended).is_some();
            needs.release |= std::mem::take(&mut lead.is_first_step);
        }
    }

    fn next_task(&mut self, upgrade: &mut Upgrade, room: Room, now: Duration) -> Option<Task> {
        let soon = now + self.raft.config().heartbeat_interval;
        let lacks_time = schema::uses_time(&self.machine.schema()) && !self.has_time();
        let is_held =
            self.machine.holds_queries() || self.machine.is_snapshot_behind() || lacks_time;
        if is_held || room == Room::None {
            // Clients must not wait for that. A later survey tries again.
            let ends = |it: &mut Switch| it.permit.is_some() && !it.is_appended;
            upgrade.needs.visit |= upgrade.lead.switch.take_if(ends).is_some();
        }
        if !self.has_replayed() {
            return None;
        } else if is_held {
            self.set_alarm(upgrade, soon, now);
            return None;
        }
        if let Some(Switch { target, .. }) = upgrade.lead.switch {
            let lacks_base = !self.has_time() && self.needs_history();
            if room == Room::None || self.raft.holds_clients() || lacks_base {
                self.set_alarm(upgrade, soon, now);
                return None;
            }
            // `migrate` may store numbers, which must already count from the shard's base.
            let last = self.raft.last_index();
            self.append_rules();
            upgrade.needs.visit |= self.raft.last_index() > last;
            let is_applied = self.applied == self.raft.last_index();
            return is_applied.then(|| Task::Rehearse(Cursor::Trial, self.trial(target)));
        }
        let task = match self.wants_next_step(upgrade, room, now) {
            true => Task::NextStep,
            false if room == Room::Short && self.may_free(&upgrade.lead, now) => Task::FreeingStep,
            false => {
                let cursor = self.next_cursor(upgrade, now)?;
                Task::Rehearse(cursor, self.trial(self.machine.supported_version()))
            }
        };
        self.pacer().admit(self.id, now).then_some(task)
    }

    fn trial(&self, target: u32) -> Trial {
        let unix_ms = schema::uses_time(&self.machine.schema()).then(|| self.unix_ms());
        Trial { target, after: self.applied, unix_ms }
    }

    /// Returns the place at which the rehearsal goes on, unless it waits or has ended.
    fn next_cursor(&self, upgrade: &mut Upgrade, now: Duration) -> Option<Cursor> {
        // A rehearsal of the first entries would pass, and vouch for rows that it has never read.
        let is_returning = matches!(self.raft.voting_status(), Some(VotingStatus::Returning(_)));
        let is_voter = self.raft.configuration().is_voter(self.raft.config().id);
        upgrade.refilled_at = match is_returning && is_voter {
            true => LogIndex(u64::MAX),
            false => upgrade.refilled_at.min(self.raft.last_index()),
        };
        let is_partial = self.applied < upgrade.refilled_at;
        match upgrade.rehearsal {
            _ if !self.machine.is_ahead() || is_partial => None,
            Rehearsal::Reading { ref cursor, ref mut long_permit, .. } => {
                if *cursor != Cursor::START && long_permit.is_none() {
                    *long_permit = self.pacer().long_rehearsals.try_take();
                    if long_permit.is_none() {
                        self.set_alarm(
                            upgrade,
                            now + self.raft.config().heartbeat_interval / 4,
                            now,
                        );
                        return None;
                    }
                }
                Some(cursor.clone())
            }
            Rehearsal::Stale(ref mut permit) => {
                *permit = permit.take().or_else(|| self.pacer().admit_rehearsal(self.id));
                permit.is_some().then_some(Cursor::Trial)
            }
            Rehearsal::Passed { .. } => None,
            Rehearsal::Waiting | Rehearsal::Needless(..) if self.is_unused() => {
                let log = self.raft.log();
                upgrade.rehearsal = Rehearsal::Needless(log.last_index(), log.last_term());
                None
            }
            Rehearsal::Failed { at, .. } if at == self.applied => None,
            Rehearsal::Failed { retry_at, .. } if now < retry_at => {
                self.set_alarm(upgrade, retry_at, now);
                None
            }
            Rehearsal::Waiting | Rehearsal::Needless(..) | Rehearsal::Failed { .. } => {
                let _permit = self.pacer().admit_rehearsal(self.id)?;
                let (cursor, long_permit) = (Cursor::START, None);
                upgrade.rehearsal = Rehearsal::Reading { cursor, began: now, _permit, long_permit };
                Some(Cursor::START)
            }
        }
    }

    fn take_result(&mut self, upgrade: &mut Upgrade, room: Room) {
        let found = match std::mem::take(&mut upgrade.call) {
            Call::Done(found) => found,
            unfinished => return upgrade.call = unfinished,
        };
        match found {
            Found::NextStep(step) => upgrade.lead.next_step = upgrade.lead.term.and(step),
            Found::FreeingStep(Answer::Step(step)) if upgrade.lead.term.is_some() => {
                upgrade.needs.visit |= self.push_step(&mut upgrade.lead, &step);
            }
            Found::FreeingStep(_) => {
                upgrade.lead.frees_at = self.now() + self.raft.config().heartbeat_interval;
            }
            Found::More(next) => {
                if let Rehearsal::Reading { cursor, .. } = &mut upgrade.rehearsal {
                    *cursor = next;
                }
            }
            Found::Failed(reason) => self.fail_rehearsal(upgrade, reason),
            Found::Passed(trial, step) => {
                if let Some(switch) = self.pass_trial(upgrade, trial) {
                    self.append_switch(&mut upgrade.lead, switch, trial, &step);
                }
            }
            Found::Unprepared(trial, step) => {
                if self.pass_trial(upgrade, trial).is_some() && self.may_step(room) {
                    upgrade.prepared_at = Some(self.now());
                    upgrade.lead.is_first_step = self.push_step(&mut upgrade.lead, &step);
                }
            }
        }
    }

    fn fail_rehearsal(&self, upgrade: &mut Upgrade, mut reason: String) {
        reason.truncate(reason.floor_char_boundary(REHEARSAL_REASON_BYTES_MAX));
        let (now, timeout) = (self.now(), self.raft.config().election_timeout);
        if upgrade.failure.is_none()
            && let Some(count) = count_for_log(&mut self.pacer().failed)
        {
            coracle_wal::log_warn!(
                shard = %self.id,
                count,
                "the rehearsal of machine version {} failed: {reason}; the shard keeps serving, \
                 and this is logged whenever the count doubles",
                self.machine.supported_version()
            );
        }
        let pause = upgrade.failure.as_ref().map_or(timeout, |(_, pause)| *pause * 2);
        let pause = pause.min(timeout * REHEARSAL_PAUSE_TIMEOUTS_MAX);
        // A large shard would otherwise be read nearly all the time.
        let took = match upgrade.rehearsal {
            Rehearsal::Reading { began, .. } => now.saturating_sub(began),
            _ => Duration::ZERO,
        };
        let (mut at, mut retry_at) = (self.applied, now + pause + 2 * took);
        if let Some(began) = upgrade.prepared_at.take() {
            // Steps write much, and a lack of room can end without a change to the shard.
            upgrade.failed_attempts += 1;
            let factor = 2_u32.saturating_pow(upgrade.failed_attempts);
            let pause = now.saturating_sub(began) * factor.min(REHEARSAL_PAUSE_TIMEOUTS_MAX);
            (at, retry_at) = (LogIndex(0), retry_at + pause);
        }
        upgrade.rehearsal = Rehearsal::Failed { at, retry_at };
        upgrade.failure = Some((reason, pause));
        upgrade.needs.visit |= upgrade.lead.switch.take().is_some();
    }

    /// Records a trial that has passed. Takes the switch that waits for it, if the log still ends there.
    fn pass_trial(&self, upgrade: &mut Upgrade, trial: Trial) -> Option<Switch> {
        (upgrade.rehearsal, upgrade.failure) = (Rehearsal::Passed { at: trial.after }, None);
        let is_current = trial.after == self.raft.last_index() && !self.raft.holds_clients();
        // An unused shard tries again at once, or its first command would get the old version.
        let ends =
            |it: &mut Switch| it.target == trial.target && (is_current || it.permit.is_some());
        let switch = upgrade.lead.switch.take_if(ends);
        upgrade.needs.visit |= switch.is_some();
        switch.filter(|_| is_current)
    }

    fn append_switch(&mut self, lead: &mut Lead, switch: Switch, trial: Trial, step: &[u8]) {
        let Trial { target: version, after: tried, unix_ms } = trial;
        if !self.hold_for_outcomes() || self.raft.last_index() != tried {
            return;
        }
        // Spare entries change nothing that the trial has seen.
        self.append_spare_parts();
        let marker = Marker::SwitchAfter { version, tried: self.raft.last_index(), unix_ms };
        let Ok(index) = self.append_with_step(marker, step) else { return };
        if switch.permit.is_some()
            && let Some(count) = count_for_log(&mut self.pacer().switched)
        {
            tracing::info!(
                shard = %self.id,
                count,
                "machine version {version} takes effect at entry {index}; this is logged whenever \
                 the count doubles"
            );
        }
        (lead.appended, lead.switch) = (index, Some(Switch { is_appended: true, ..switch }));
    }

    /// Steps before a switch add rows, and those after it mostly remove some.
    fn may_step(&self, room: Room) -> bool {
        let fits = room == Room::Enough || room == Room::Short && !self.machine.is_ahead();
        fits && !self.raft.holds_clients()
    }

    /// Returns true if steps towards a switch wait for room, which they may have taken themselves.
    fn may_free(&self, lead: &Lead, now: Duration) -> bool {
        let is_due = self.machine.is_ahead() && self.machine.steps() == Steps::Due;
        let is_next = lead.term.is_some() && lead.appended <= self.applied && now >= lead.frees_at;
        is_due && is_next && self.may_step(Room::Enough)
    }

    fn wants_next_step(&self, upgrade: &mut Upgrade, room: Room, now: Duration) -> bool {
        let (lead, pause) = (&upgrade.lead, self.raft.config().heartbeat_interval);
        let at = match (self.machine.steps(), lead.term) {
            (Steps::None, _) | (Steps::Due, None) => return false,
            // A follower asks only to learn whether the steps have ended.
            (Steps::Unknown, None) => upgrade.last_step_at + pause,
            _ if lead.appended > self.applied || lead.next_step.is_some() => return false,
            (Steps::Due, _) if !self.may_step(room) => now + pause,
            _ => lead.retries_at,
        };
        if now < at {
            self.set_alarm(upgrade, at, now);
        }
        now >= at
    }

    /// Appends the step that the machine has named, unless it has to wait.
    fn append_step(&mut self, upgrade: &mut Upgrade, room: Room, now: Duration) {
        let Some(step) = upgrade.lead.next_step.take().filter(|_| self.may_step(room)) else {
            return;
        };
        if let Some((_, until)) = upgrade.lead.laggard.filter(|(_, until)| now < *until) {
            self.set_alarm(upgrade, until, now);
        } else if self.pacer().admit(self.id, now) {
            upgrade.needs.visit |= self.push_step(&mut upgrade.lead, &step);
            return;
        }
        upgrade.lead.next_step = Some(step);
    }

    /// Returns true if `step` was appended.
    fn push_step(&mut self, lead: &mut Lead, step: &[u8]) -> bool {
        // The step may store values in the text form.
        if self.mark_checked().is_err() || !self.hold_for_outcomes() {
            return false;
        }
        self.append_spare_parts();
        let Ok(index) = self.append_with_step(Marker::Step, step) else { return false };
        (lead.appended, lead.steps) = (index, lead.steps.wrapping_add(1));
        if lead.steps % STEPS_AHEAD == 1 {
            lead.milestones = [lead.milestones[1], index];
        }
        true
    }

    /// Records that the last step or switch has been taken out of the log, because of `obstacle`.
    pub(super) fn note_withdrawn_step(&mut self, obstacle: &Obstacle) {
        let Some(mut upgrade) = self.upgrade.take() else { return };
        let lead = &mut upgrade.lead;
        (lead.appended, lead.is_first_step) = (lead.appended.min(self.raft.last_index()), false);
        lead.milestones = lead.milestones.map(|index| index.min(lead.appended));
        match (obstacle, &mut lead.switch) {
            (Obstacle::Failed(reason), Some(_)) => {
                self.fail_rehearsal(&mut upgrade, reason.clone())
            }
            (Obstacle::Failed(reason), None) => {
                coracle_wal::log_error!(shard = %self.id, "a change to a table has failed: {reason}");
                lead.retries_at = self.now() + self.raft.config().election_timeout;
            }
            // The trial is repeated at once.
            (_, Some(switch)) => switch.is_appended = false,
            (_, None) => {}
        }
        self.upgrade = Some(upgrade);
    }

    /// Asks for a visit at the time `at`, unless an earlier one is still to come.
    fn set_alarm(&self, upgrade: &mut Upgrade, at: Duration, now: Duration) {
        if upgrade.alarm <= now || at < upgrade.alarm {
            upgrade.alarm = at;
            self.pacer().set_alarm(self.id, at);
        }
    }

    pub(super) fn now(&self) -> Duration {
        self.scratch.clock.get().map_or(Duration::ZERO, |read| read())
    }

    fn pacer(&self) -> RefMut<'_, Pacer> {
        self.scratch.pacer.borrow_mut()
    }

    /// Records a step whose application `began` at that time, and has just ended.
    pub(super) fn note_step(&mut self, began: Duration) {
        let now = self.now();
        let upgrade = self.upgrade.get_or_insert_default();
        upgrade.steps = upgrade.steps.saturating_add(1);
        (upgrade.unsaved_steps, upgrade.has_untried_steps) = (upgrade.unsaved_steps + 1, true);
        (upgrade.last_step_at, upgrade.needs.report) = (now, true);
        let causes_compactions = self.durable.is_some() && upgrade.steps >= LONG_SERIES_STEPS;
        let parts = if causes_compactions { DISK_STEPS_TIME_PARTS } else { UPGRADE_TIME_PARTS };
        self.pacer().note_step();
        self.pacer().charge(began, now, parts);
    }
}

/// The jobs of a durable machine. A task or a step has a job of its own, so that its time is known.
impl Replica {
    pub(super) fn has_queued_task(&self) -> bool {
        self.upgrade.as_ref().is_some_and(|it| matches!(it.call, Call::Queued { .. }))
    }

    /// Returns the task of the next job, and removes the `runs` that must wait for it.
    #[inline]
    pub(super) fn take_task(&mut self, runs: &mut Vec<EntryRun>) -> Option<Task> {
        let upgrade = self.upgrade.as_deref_mut()?;
        let task = match &mut upgrade.call {
            Call::None if upgrade.lead.term.is_some() && runs.first().is_some_and(is_step) => {
                Task::NextStep
            }
            // Tasks take turns with entries.
            Call::Queued { has_yielded: has_yielded @ false, .. } if !runs.is_empty() => {
                *has_yielded = true;
                return None;
            }
            Call::Queued { task, .. } => {
                runs.clear();
                task.clone()
            }
            _ => return None,
        };
        upgrade.call = Call::Running;
        Some(task)
    }

    /// Takes the result of a job that `began` at that time, and had a step, a task or both.
    pub(super) fn end_upgrade_job(
        &mut self,
        began: Duration,
        had_step: bool,
        found: Option<Found>,
    ) {
        match had_step {
            true => self.note_step(began),
            false => self.pacer().charge(began, self.now(), UPGRADE_TIME_PARTS),
        }
        if let Some((upgrade, found)) = self.upgrade.as_mut().zip(found)
            && matches!(upgrade.call, Call::Running)
        {
            upgrade.call = Call::Done(found);
        }
    }
}

/// Counts an event. Returns the count for the 1st, 2nd, 4th, 8th ... one.
fn count_for_log(count: &mut u64) -> Option<u64> {
    *count += 1;
    count.is_power_of_two().then_some(*count)
}
