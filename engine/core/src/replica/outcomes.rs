//! A leader's part in logging [outcomes](coracle_shard::machine::outcome).
//!
//! ```text
//! appended -> held by Raft -> run by the lookahead -> released, with its outcome -> committed -> applied
//!                         \-> withdrawn, because of an obstacle
//! ```
//!
//! Commands get their indexes as in any other shard, so the requests that wait for them, and the markers
//! between them, need nothing new. A machine in memory runs them in the same visit, and one on disk in its
//! next job.
//!
//! | obstacle | the request | then |
//! |---|---|---|
//! | no room | fails with `OutOfMemory` or `NoSpace` | |
//! | a full feed | fails with `LogFull` | |
//! | no time | fails with `Overloaded` | |
//! | no retention | the same | the entry that has it gets its turn |
//! | no name | the same | a courier fetches the name |
//! | the outcome exceeds an entry | the same | for a while, each request gets spare entries for its parts |
//!
//! A timer, a step or a switch that is withdrawn is appended again by the code that has appended it.

use std::time::Duration;

use coracle_base::{LogIndex, Term};
use coracle_raft::{EntryKind, EntryRun, Role, fitting};
use coracle_shard::apply::lookahead::{DiskRoom, Futile, Pause, Recorded, Room, Terms};
use coracle_shard::machine::outcome::{Obstacle, Shortage};
use coracle_shard::machine::run::Pace;
use coracle_shard::machine::versions::{Marker, Rules, schema};
use coracle_shard::memory::Growth;
use coracle_wal::sometimes;

use super::Replica;
use super::proposals::TIME_UNKNOWN;
use super::waiting::Waiting;
use crate::error::ProposeError;
use crate::intake::status::CoreCounters;
use crate::limits::{
    HELD_BYTES_AT_ONCE, HUNG_SUCCESSOR_TIMEOUTS, OUTCOME_BYTES_PER_VISIT, QUICK_APPLY_MAX,
    SPARE_PARTS_AFTER_USE, SPARE_PARTS_AFTER_WITHDRAWAL, STALLING_COMMAND_TIMEOUTS,
    UNAPPLIED_OUTCOME_BYTES_MAX,
};

/// The state of a leader that logs outcomes. It ends with its term.
#[derive(Clone, Copy, Default)]
pub(super) struct Leading {
    term: Term,
    /// The entry that the lookahead can run without waiting, if there is a lookahead.
    next: Option<LogIndex>,
    /// The room that the disks have had for the last proposals.
    disk: DiskRoom,
    /// Whether it has logged any.
    has_outcomes: bool,
    /// Whether a command has asked for the shard's name.
    wants_name: bool,
    /// The number of spare entries that each request gets, and until when.
    spare_parts: u32,
    spare_until: Duration,
}

/// The result of running held entries in memory.
#[derive(Default)]
pub(crate) struct Ran {
    /// The memory that their outcomes add.
    pub(crate) growth: Growth,
    /// Why entries are left.
    pub(crate) pause: Option<Pause>,
    pub(crate) lacked_memory: bool,
}

/// Appending.
impl Replica {
    /// Returns true if the commands that this replica appends as a leader get outcomes.
    #[inline]
    pub(crate) fn logs_outcomes(&self) -> bool {
        schema::logs_outcomes(&self.machine.schema())
            && (self.allows_rules() || self.machine.rules() >= Rules::V05)
    }

    fn leading(&self) -> Leading {
        let leading = self.markers.leading().filter(|leading| leading.term == self.raft.term());
        leading.unwrap_or(Leading { term: self.raft.term(), ..Leading::default() })
    }

    /// Returns true if this replica leads, and has logged outcomes while the replicas may differ. Those may fit
    /// no other state, so it keeps the lead until the others are known to have its own.
    #[inline]
    pub(crate) fn has_only_sound_state(&self) -> bool {
        self.raft.role() == Role::Leader
            && self.machine.applier().in_effect.may_differ()
            && self.leading().has_outcomes
    }

    /// Returns true if the machine may ask for the shard's name, which must then be in the log.
    pub(super) fn may_use_name(&self) -> bool {
        let schema = self.machine.schema();
        let may_ask = schema::is_typed(&schema) && schema::uses_time(&schema);
        // A command that gets an outcome can wait for the name when it asks. A trial of `migrate` cannot.
        may_ask && (!self.logs_outcomes() || self.machine.is_ahead() || self.leading().wants_name)
    }

    /// Holds the entries that this leader appends next, if they need outcomes. Returns false if it cannot
    /// append those now.
    pub(super) fn hold_for_outcomes(&mut self) -> bool {
        if !self.logs_outcomes() {
            return true;
        }
        let may_append = self.raft.role() == Role::Leader && self.append_rules();
        if may_append {
            self.raft.hold();
        }
        may_append
    }

    /// Returns the number of spare entries that must precede each request.
    #[inline]
    pub(super) fn spare_parts(&self) -> usize {
        match self.markers.leading() {
            Some(leading) if leading.spare_parts > 0 && self.now() < self.leading().spare_until => {
                leading.spare_parts as usize
            }
            _ => 0,
        }
    }

    /// Appends the spare entries for the next request or marker.
    pub(super) fn append_spare_parts(&mut self) {
        let count = self.spare_parts();
        if count > 0 && !self.raft.holds_clients() {
            self.drop_replaced(self.raft.last_index().next());
            self.raft.append_noops(&Marker::Part(0).encode(), count, &mut self.ready);
        }
    }

    /// Records the room that the disks have for the queued and held commands. Their outcomes must fit it.
    #[inline]
    pub(crate) fn note_disk_room(&mut self, disk: DiskRoom) {
        if disk != DiskRoom::Enough {
            // A request is withdrawn as a whole, but a delete must not share the fate of the call before it.
            self.split_rounds();
        }
        let leading = self.leading();
        let has_commands = self.has_incoming() || self.raft.first_held().is_some();
        if has_commands && leading.disk != disk {
            self.markers.set_leading(Leading { disk, ..leading });
        }
    }
}

/// Running.
impl Replica {
    /// Returns true if this leader holds entries that need not wait for earlier ones to be applied.
    #[inline]
    pub(crate) fn may_run_held(&self) -> bool {
        let Some(first) = self.raft.first_held() else { return false };
        let follows = self.leading().next == Some(first) || self.applied.next() == first;
        follows && self.has_state() && self.room_for_outcomes() > 0
    }

    /// Returns the size of the outcomes that may still be in flight. That also bounds the lookahead.
    fn room_for_outcomes(&self) -> usize {
        let log = self.raft.log();
        let unapplied = log.cost_between(self.applied.next(), log.last_released());
        let max = UNAPPLIED_OUTCOME_BYTES_MAX.min(self.limits.uncommitted_bytes_max / 2);
        max.saturating_sub(unapplied)
    }

    /// Returns the next held entries, and the terms on which to run them.
    pub(super) fn held_entries(&self, room: Room) -> Option<(Vec<EntryRun>, Terms)> {
        let (first, log) = (self.raft.first_held()?, self.raft.log());
        let mut held = fitting(log.runs(first, log.last_index()), HELD_BYTES_AT_ONCE).0.into_vec();
        // Spare entries are of no use without the one that they precede.
        while let Some(last) = held.last().filter(|last| is_spare_part(last))
            && let Some(next) = log.run_at(last.last().next(), log.last_index())
        {
            held.push(next);
        }
        let timeouts = if self.durable.is_some() {
            HUNG_SUCCESSOR_TIMEOUTS
        } else {
            STALLING_COMMAND_TIMEOUTS
        };
        let terms = Terms {
            shard: self.id,
            unix_ms: if self.has_time() { Some(self.unix_ms()) } else { None },
            entry_bytes_max: self.limits.payload_bytes_max,
            bytes_max: self.room_for_outcomes(),
            time_max: self.raft.config().election_timeout * timeouts,
            too_slow: self.scratch.stalls.borrow_mut().before(
                self.id,
                self.raft.term(),
                self.now(),
            ),
            room: Room {
                disk: self.leading().disk,
                last_free_timer: self.last_free_timer(),
                ..room
            },
        };
        Some((held, terms))
    }

    /// Runs held entries with a machine in memory, for at most about `share` from the time `began`.
    pub(crate) fn run_held(
        &mut self,
        room: Room,
        counters: &mut CoreCounters,
        now: impl Fn() -> Duration,
        (began, share): (Duration, Duration),
    ) -> Ran {
        // The end of a snapshot's encoding, of a digest or of an overrun's pause causes another visit.
        if self.waits_for_snapshot() || !self.has_turn(began) {
            return Ran::default();
        }
        let Some((held, mut terms)) = self.held_entries(room) else { return Ran::default() };
        terms.bytes_max = terms.bytes_max.min(OUTCOME_BYTES_PER_VISIT);
        // A pause divides a run, and every replica pays for each part. On a busy core, the share suits one command.
        let share = if self.runs_quickly { share.max(QUICK_APPLY_MAX / 2) } else { share };
        let pace = Pace::since(&now, began, share, self.runs_quickly);
        // After a failure, the visit suspends or halts the replica.
        let Ok(recorded) = self.machine.run_ahead(self.applied, &held, &terms, pace) else {
            return Ran::default();
        };
        self.note_stall(self.raft.term(), &recorded);
        let no_memory = Obstacle::NoRoom(Shortage::Memory);
        let ran = Ran {
            growth: recorded.growth,
            pause: recorded.pause.clone(),
            lacked_memory: matches!(recorded.refused, Some((_, Shortage::Memory)))
                || matches!(&recorded.pause, Some(Pause::Obstructed(_, it)) if *it == no_memory),
        };
        self.release(recorded, counters);
        ran
    }

    fn note_stall(&self, term: Term, recorded: &Recorded) {
        if let Some(command) = recorded.too_slow {
            self.scratch.stalls.borrow_mut().note(self.id, term, command, self.now());
        }
    }

    /// Passes the entries that have got their outcomes to Raft, and withdraws one that cannot get any.
    pub(super) fn release(&mut self, recorded: Recorded, counters: &mut CoreCounters) {
        let Recorded { runs, pause, goes_on, refused, has_outcomes, has_parts, .. } = recorded;
        let mut leading = self.leading();
        leading.has_outcomes |= has_outcomes;
        self.raft.release(runs, &mut self.ready);
        leading.next = if goes_on { Some(self.raft.log().last_released().next()) } else { None };
        if has_parts {
            sometimes!(outcome_in_parts);
            leading.spare_until = self.now() + SPARE_PARTS_AFTER_USE;
        }
        if let Some((count, shortage)) = refused {
            counters.refused += count;
            self.note_refusal(&error_of(shortage));
        }
        match pause {
            Some(Pause::Obstructed(index, obstacle)) => {
                sometimes!(entry_withdrawn);
                let error = self.remove_obstacle(&obstacle, &mut leading);
                self.withdraw(index, &obstacle, error, counters);
            }
            Some(Pause::Futile(futile)) => self.withdraw_futile(futile, counters),
            _ => {}
        }
        self.markers.set_leading(leading);
    }

    /// Takes back the requests that the `futile` entries belong to.
    #[cold]
    fn withdraw_futile(&mut self, futile: Futile, counters: &mut CoreCounters) {
        let (first, log) = (self.raft.log().last_released().next(), self.raft.log());
        let is_time = |run: &EntryRun| {
            run.kind() == EntryKind::Noop
                && run.as_entry().is_some_and(|entry| {
                    matches!(Marker::decode(&entry.payload), Some(Marker::Rows(_)))
                })
        };
        let held = Vec::from_iter(log.runs(first, log.last_index()));
        // Later requests go too, because an entry in front of them could only be made empty. The time must stay
        // if any entry does, because the commands behind that may rely on it.
        let takes_all = held.iter().all(|run| run.kind() == EntryKind::Normal || is_time(run));
        let taken = held.iter().take_while(|run| takes_all || run.kind() == EntryKind::Normal);
        let Some(end) = taken.last().map(EntryRun::last) else {
            return self.raft.release(held.into_iter().take(1).collect(), &mut self.ready);
        };
        let first_unknown = futile.first_gap.unwrap_or(futile.last.next());
        let mut next = first;
        while next <= end {
            let error = match next < first_unknown {
                true => ProposeError::NoSpace,
                false => {
                    ProposeError::Overloaded("the request has followed one that found no space")
                }
            };
            let last = self.fail_from(next, &error);
            counters.refused += last.map_or(0, |last| last.next().0 - next.0);
            next = last.unwrap_or(next).next();
        }
        // The next request id gets a new marker.
        self.markers.last_time().1 = None;
        self.note_refusal(&ProposeError::NoSpace);
        self.raft.withdraw(end);
    }

    /// Does what the next attempt needs in order to get past `obstacle`. Returns the error for this one.
    fn remove_obstacle(&self, obstacle: &Obstacle, leading: &mut Leading) -> ProposeError {
        match *obstacle {
            Obstacle::NoRoom(shortage) => error_of(shortage),
            Obstacle::FullFeed => ProposeError::LogFull,
            Obstacle::NoRetention => {
                ProposeError::Overloaded("the feed has yet to learn its retention")
            }
            Obstacle::NoTime => ProposeError::Overloaded(TIME_UNKNOWN),
            Obstacle::NoName => {
                leading.wants_name = true;
                ProposeError::Overloaded("the shard has yet to learn its name from the catalog")
            }
            Obstacle::NeedsParts(count) => {
                // The command is run again, and its next outcome may be a little larger.
                leading.spare_parts = self.spare_parts().max(count + 1) as u32;
                leading.spare_until = self.now() + SPARE_PARTS_AFTER_WITHDRAWAL;
                ProposeError::Overloaded("the effects of the command need several entries")
            }
            Obstacle::Failed(ref reason) => ProposeError::rejected(self.id, reason),
        }
    }

    /// Takes back the entry at `index` with its spare entries, and all later ones that depend on it.
    #[cold]
    fn withdraw(
        &mut self,
        index: LogIndex,
        obstacle: &Obstacle,
        error: ProposeError,
        counters: &mut CoreCounters,
    ) {
        let marker = self.marker_at(index);
        let last = match marker {
            // The other timers of the group would fire this one again.
            Some(Marker::Fire(_)) => {
                let fires =
                    |next: &u64| matches!(self.marker_at(LogIndex(*next)), Some(Marker::Fire(_)));
                LogIndex((index.0..).take_while(fires).last().unwrap_or(index.0))
            }
            Some(_) => index,
            None => {
                self.note_refusal(&error);
                let last =
                    self.fail_from(index, &error).unwrap_or_else(|| self.last_abandoned(index));
                counters.refused += last.next().0 - index.0;
                last
            }
        };
        self.raft.withdraw(last);
        match marker {
            Some(Marker::Fire(_)) => self.note_withdrawn_timers(obstacle),
            Some(_) => self.note_withdrawn_step(obstacle),
            None => {}
        }
    }

    /// Returns the last of the commands from `index` on for which no caller waits. They may be one batch, which must
    /// have no gap.
    fn last_abandoned(&self, index: LogIndex) -> LogIndex {
        let next_request = self.waiting.iter().map(Waiting::first).find(|first| *first > index);
        let last = next_request.map_or(self.raft.last_index(), LogIndex::prev);
        let commands =
            self.raft.log().runs(index, last).take_while(|run| run.kind() == EntryKind::Normal);
        commands.last().map_or(index, |run| run.last())
    }

    fn marker_at(&self, index: LogIndex) -> Option<Marker> {
        let entry = self.raft.entry(index).filter(|entry| entry.kind == EntryKind::Noop)?;
        Marker::decode(&entry.payload)
    }

    fn note_refusal(&self, error: &ProposeError) {
        if let Some(calls) = self.scratch.calls.get() {
            calls.refusals.borrow_mut().note_error(self.id, error, calls.turn_began.get());
        }
    }

    /// Frees the part of the lookahead that is applied.
    #[inline]
    pub(crate) fn trim_lookahead(&self) {
        self.machine.trim_lookahead(Some(self.applied));
    }

    /// Drops the lookahead of an earlier term, and steps down if the held entries can never be released.
    #[inline]
    pub(crate) fn tend_lookahead(&mut self) {
        if self.suspended().is_some() && self.raft.first_held().is_some() {
            self.raft.resign(&mut self.ready);
        }
        if let Some(Leading { next: Some(_), term, .. }) = self.markers.leading()
            && (term != self.raft.term() || self.raft.role() != Role::Leader)
        {
            self.end_lookahead();
        }
    }

    /// Ends the requests whose entries are held while a job hangs. One of them may be the cause, so their clients
    /// must count this attempt as lost, and not as harmless.
    pub(super) fn give_up_held_requests(&mut self) {
        let Some(first) = self.raft.first_held() else { return };
        let released = self.waiting.partition_point(|request| request.position.index < first);
        for request in self.waiting.drain(released..) {
            request.fail(ProposeError::OutcomeUnknown { shard: self.id });
        }
    }

    /// Drops the lookahead, unless a job has it.
    pub(super) fn end_lookahead(&mut self) {
        if self.markers.leading().is_none_or(|leading| leading.next.is_none()) || self.has_job() {
            return;
        }
        match self.worker() {
            Some(worker) => worker.end_lookahead(),
            None => self.machine.trim_lookahead(None),
        }
        self.markers.set_leading(Leading { next: None, ..self.leading() });
    }

    /// Handles the result of a job that has run the entries that this replica has held in `term`.
    pub(super) fn end_held_job(
        &mut self,
        term: Term,
        recorded: Recorded,
        counters: &mut CoreCounters,
    ) {
        self.note_stall(term, &recorded);
        if term == self.raft.term() && self.raft.first_held().is_some() {
            return self.release(recorded, counters);
        }
        // The entries have gone with the leadership.
        sometimes!(outcomes_dropped);
        if let Some(worker) = self.worker() {
            worker.end_lookahead();
        }
    }
}

fn is_spare_part(run: &EntryRun) -> bool {
    run.kind() == EntryKind::Noop && Marker::decode(run.buffer()) == Some(Marker::Part(0))
}

fn error_of(shortage: Shortage) -> ProposeError {
    match shortage {
        Shortage::Memory => ProposeError::OutOfMemory,
        Shortage::Disk => ProposeError::NoSpace,
    }
}
