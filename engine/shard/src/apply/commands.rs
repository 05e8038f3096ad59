//! The applier's loop: ask the sessions about an entry, call the state, and record the reply.
//!
//! [`Applier::apply_command`] defines what an entry does. [`Applier::apply_commands`] has the same
//! effect wherever a run begins and ends, because replicas split the log differently.

use bytes::BytesMut;
use coracle_base::LogIndex;

use super::{Applier, Journal, MachineState};
use crate::limits::{COMMAND_EFFECT_BYTES_MAX, SESSION_RUN_ENTRIES_MAX};
use crate::machine::contract::Apply;
use crate::machine::durable::MachineError;
use crate::machine::identified::Identified;
use crate::machine::layers::framing::{Delivery, prepend};
use crate::machine::layers::session::{APPLIED_BYTE, CommandGroup, EntryGroup, ReplySlot};
use crate::machine::layers::timers::FIRED_BYTE;
use crate::machine::outcome;
use crate::machine::replies::RunReplies;
use crate::machine::run::ApplyRun;
use crate::machine::versions::scope::{self, Source};
use crate::machine::versions::{Schema, schema};
use crate::services::effects::Fate;
use crate::services::{Services, effects, ids};

impl<S: MachineState, J: Journal> Applier<S, J> {
    /// Returns true if entries may have headers.
    #[inline]
    pub(super) fn has_headers(&self) -> bool {
        self.sessions.is_some() || self.client_timers.is_some()
    }

    /// Applies one entry, and writes its reply into the empty `reply`.
    #[inline]
    pub fn apply_command(
        &mut self,
        entry: Apply<'_>,
        is_answered: bool,
        reply: &mut BytesMut,
    ) -> Result<(), MachineError> {
        if !self.has_headers() {
            self.state.apply(entry, is_answered, reply)?;
            return J::keep(&mut self.services, entry.index, entry.payload);
        }
        let takes_ids = self.takes_ids();
        let (outer, slot) = match &mut self.sessions {
            Some(sessions) => sessions.admit(entry, reply),
            None => (Delivery::Unchanged, None),
        };
        let command = outer.command(entry.payload);
        let inner = match (&mut self.client_timers, command) {
            (Some(timers), Some(payload)) => {
                timers.admit(Apply { payload, ..entry }, &|| self.state.schema(), reply)
            }
            _ => Delivery::Unchanged,
        };
        let (mut header, mut kept) = (&entry.payload[..], &[][..]);
        if let Some(payload) = command.and_then(|it| inner.command(it)) {
            let source = match slot {
                Some(ReplySlot::Dropped(session)) => Source::Producer(session.0),
                _ => scope::source(),
            };
            scope::from_source(source, || {
                let (state, services) = (&mut self.state, &mut self.services);
                Self::deliver(
                    (state, services, &self.schema),
                    takes_ids,
                    Apply { payload, ..entry },
                    reply,
                )
            })?;
            // The command is the end of the entry, unless a timer has stored it.
            if !matches!(inner, Delivery::Command(FIRED_BYTE, _)) {
                header = &header[..header.len() - payload.len()];
            }
            kept = if matches!(slot, None | Some(ReplySlot::Dropped(_))) { kept } else { reply };
        }
        self.disk.note(entry.index, 1, header, kept);
        inner.frame(reply);
        slot.into_iter().for_each(|slot| slot.record(reply));
        outer.frame(reply);
        self.sessions.iter_mut().for_each(|sessions| sessions.table.sweep());
        Ok(())
    }

    /// Returns true if commands may have request ids.
    #[inline]
    fn takes_ids(&self) -> bool {
        effects::has_rows() && self.sessions.is_some()
    }

    /// Gives the state a command that the sessions have admitted, unless its id shows a repetition.
    #[inline]
    fn deliver(
        (state, services, schema): (&mut S, &mut Option<Box<Services>>, &Schema),
        takes_ids: bool,
        entry: Apply<'_>,
        reply: &mut BytesMut,
    ) -> Result<(), MachineError> {
        let Some(request) = takes_ids.then(|| Identified::decode(entry.payload)).flatten() else {
            state.apply(entry, true, reply)?;
            return J::keep(services, entry.index, entry.payload);
        };
        let admission =
            effects::with_rows(|rows, now_ms| ids::admit(rows, now_ms, schema, request, reply));
        let Some(ids::Admission::Admitted(id_row)) = admission else { return Ok(()) };
        let outcome = outcome::split_original(request.command).filter(|_| schema::is_typed(schema));
        let command = outcome.map_or(request.command, |(_, outcome)| outcome);
        let payload = &entry.payload.slice_ref(command);
        let fate = effects::fate_of(|| state.apply_with_id(Apply { payload, ..entry }, reply))?;
        if fate != Fate::Final {
            match fate {
                Fate::Failed => ids::pass_on_failure(entry.index, reply),
                _ => ids::postpone(reply),
            }
            return J::keep(services, entry.index, payload);
        }
        effects::with_rows(|rows, now_ms| {
            ids::record(rows, now_ms, schema, request, id_row, entry.index, reply);
        });
        effects::count_effect(reply.len());
        J::keep(services, entry.index, payload)
    }

    /// Applies the command of a timer, which has no header.
    pub(crate) fn apply_timer(
        &mut self,
        timer: Apply<'_>,
        reply: &mut BytesMut,
    ) -> Result<(), MachineError> {
        self.state.apply(timer, true, reply)?;
        // A journal omits timers, so its replay could not repeat this sweep. Outcomes do without it.
        let has_outcome =
            S::IS_LOOKAHEAD || self.may_have_outcomes() && outcome::is_outcome(timer.payload);
        if !(J::IS_ON_DISK || has_outcome)
            && let Some(sessions) = &mut self.sessions
        {
            sessions.table.sweep();
        }
        J::keep(&mut self.services, timer.index, timer.payload)
    }

    /// Applies the entries of `run`, and stops as [`Applier::apply_run`] does.
    pub(crate) fn apply_commands(
        &mut self,
        run: &mut ApplyRun<'_>,
        mut replies: Option<&mut RunReplies>,
        scratch: &mut BytesMut,
    ) -> Result<(), MachineError> {
        let (mut goes_on, takes_ids) = (true, self.takes_ids());
        while goes_on && let Some(head) = run.peek_in_time() {
            let first = run.next_index();
            let group = match &mut self.sessions {
                // A machine that gets a whole run does not show where each command ends.
                _ if effects::begin_limited_command() => EntryGroup::Single,
                _ if self.client_timers.is_some() => EntryGroup::Single,
                Some(sessions) => sessions.group(head, run, replies.is_some()),
                None => EntryGroup::Commands(CommandGroup::UNCHANGED),
            };
            match if takes_ids { before_ids(group, run) } else { group } {
                EntryGroup::Calls(mut calls) => {
                    let (members, mut next) = (calls.members, run.next());
                    while let Some((index, entry)) = next {
                        let status = if let Some(bytes) = calls.admit(index, scratch) {
                            let (header, command) = entry.split_at(bytes);
                            if takes_ids && Identified::is_in(command) {
                                let (shard, term, payload) =
                                    (run.shard(), run.term(), &run.share(command));
                                let entry = Apply { shard, index, term, payload };
                                Self::deliver(
                                    (&mut self.state, &mut self.services, &self.schema),
                                    true,
                                    entry,
                                    scratch,
                                )?;
                            } else {
                                self.state.apply_borrowed(run, command, scratch)?;
                                J::keep(&mut self.services, index, command)?;
                            }
                            calls.record(scratch);
                            self.disk.note(index, 1, header, scratch);
                            Some(APPLIED_BYTE)
                        } else {
                            self.disk.note(index, 1, entry, &[]);
                            None
                        };
                        goes_on = pass_on(&mut replies, status, scratch)
                            && !(self.state.is_full() || self.disk.is_full());
                        next = if goes_on { run.next_if(|it| calls.advance(it)) } else { None };
                    }
                    let taken = (run.next_index().0 - first.0) as usize;
                    self.sessions.iter_mut().for_each(|it| it.advance_round(members.min(taken)));
                }
                EntryGroup::Commands(group) => {
                    goes_on = self.apply_group(group, run, replies.as_deref_mut(), scratch)?;
                }
                EntryGroup::Single => {
                    run.next();
                    let (shard, term, payload) = (run.shard(), run.term(), &run.share(head));
                    self.apply_command(
                        Apply { shard, index: first, term, payload },
                        true,
                        scratch,
                    )?;
                    goes_on = pass_on(&mut replies, None, scratch)
                        && effects::bytes() < COMMAND_EFFECT_BYTES_MAX;
                }
            }
            goes_on &= !(self.state.is_full() || self.disk.is_full());
        }
        self.state.serve_outcomes(outcome::Request::Settle)
    }

    /// Hands `group` to the state as one run. Returns true if the loop may go on.
    fn apply_group(
        &mut self,
        group: CommandGroup,
        run: &mut ApplyRun<'_>,
        mut replies: Option<&mut RunReplies>,
        scratch: &mut BytesMut,
    ) -> Result<bool, MachineError> {
        let (first, entries, bytes) = (run.next_index(), run.peek(), group.header_bytes);
        let before = replies.as_deref().map_or(0, RunReplies::len);
        let (taken, result) = run.narrow(group.count, bytes, |run| {
            let apply = || self.state.apply_run(run, replies.as_deref_mut(), scratch);
            scope::from_source(group.source(), apply)
        });
        result?;
        self.sessions.iter_mut().for_each(|it| it.record_commands(group, first, taken));
        if J::IS_ON_DISK {
            // Longer headers have a number, and the others are all the same.
            let alike = if bytes > 1 { 1 } else { taken };
            for (index, entry) in (first.0..).map(LogIndex).zip(entries.take(taken)) {
                J::keep(&mut self.services, index, &entry[bytes..])?;
                if (alike == 1 || index == first) && self.has_headers() {
                    self.disk.note(index, alike, &entry[..bytes], &[]);
                }
            }
        }
        Ok(taken == group.count && replies.is_none_or(|it| it.len() - before == taken))
    }
}

/// Ends a group of commands before one with an id, which the state must not get as it is.
fn before_ids<'a>(group: EntryGroup<'a>, run: &ApplyRun<'_>) -> EntryGroup<'a> {
    let EntryGroup::Commands(mut commands) = group else { return group };
    let entries = run.peek().take(commands.count.min(SESSION_RUN_ENTRIES_MAX));
    commands.count =
        entries.take_while(|it| !Identified::is_in(&it[commands.header_bytes..])).count();
    if commands.count == 0 { EntryGroup::Single } else { EntryGroup::Commands(commands) }
}

/// Moves `reply` to the `replies`, if there are any. Returns false if they refuse it.
#[inline(always)]
pub(super) fn pass_on(
    replies: &mut Option<&mut RunReplies>,
    status: Option<u8>,
    reply: &mut BytesMut,
) -> bool {
    let is_taken = replies.as_mut().is_none_or(|it| it.offer(status, reply));
    if is_taken {
        reply.clear();
    } else if let Some(status) = status {
        prepend(status, reply);
    }
    is_taken
}
