//! [`Lookahead`]: runs the commands of a typed machine on the leader, and records their outcomes.
//!
//! It has its own copy of the fields, and [pending](super::pending) rows above the committed ones. A command
//! takes effect there only if all of these succeed, and is undone otherwise:
//!
//! | step | a failure is |
//! |---|---|
//! | it is not a timer or a message that has been too slow for a leader | like a panic |
//! | the machine returns | a panic, for the caller |
//! | it has read and written only what its program and its version can | an undecodable request, and a problem in health |
//! | it returns `Ok` | its own error |
//! | its fields can be stored, and have the size of a row | like a panic |
//! | the shard has room for what it adds | `OutOfMemory` or `NoSpace` |

use std::any::type_name;
use std::hint::black_box;

use bytes::BytesMut;
use coracle_base::LogIndex;
use coracle_base::panics::contain_expected_panic;
use coracle_codec::format;
use coracle_codec::format::{Failure, Form};
use coracle_engine::limits::REMOTE_REPLY_BYTES_MAX;
use coracle_shard::machine::outcome::{Obstacle, Record, Recorder, Shortage, Verdict, Work};
use coracle_shard::machine::versions;
use coracle_shard::machine::versions::scope::{self, Source};
use coracle_shard::services::effects::{self, Savepoint};
use coracle_shard::services::mail::{self, Wire};

use super::failures::{Failures, shortened};
use super::hosted::is_hosted;
use super::machine::Machine;
use super::pending::PendingRows;
use super::release::{OpenTables, Part};
use super::rows::Rows;
use super::runner::decode_fields;
use super::{Context, Returned};
use crate::limits::FIELDS_BYTES_MAX;

pub(super) struct Lookahead<M> {
    fields: M,
    /// Their encoding after the last command, or why they have none that an outcome could hold.
    saved: Result<Vec<u8>, String>,
    /// Whether an outcome has had the fields. Those of replicas that have run the commands may differ.
    has_logged_fields: bool,
    /// The fields as an older program has stored them, if only those show what it can read.
    old_fields: Option<Vec<u8>>,
    rows: PendingRows,
    reply: BytesMut,
}

/// Why a command is undone.
enum Undone {
    /// The machine has returned an error, which is in the reply.
    Refused,
    Panicked(String),
    TooSlow,
    Unreadable(String),
    Unstorable(String),
    NoRoom(Shortage),
}

/// The parts of a replica that a command uses besides the lookahead.
pub(super) struct Committed<'a> {
    pub(super) rows: &'a dyn Rows,
    pub(super) tables: &'a mut OpenTables,
    pub(super) failures: &'a mut Failures,
}

impl<M: Machine> Lookahead<M> {
    /// Starts with a copy of the committed `fields`.
    pub(super) fn new(fields: &M, old_fields: Option<Vec<u8>>) -> Self {
        // A kind that was replayed may have fields above the limit, which a command must be able to shrink.
        let bytes = format::encode_state(fields).map_err(|reason| cannot_be_saved::<M>(&reason));
        let copy = bytes.and_then(|bytes| Ok((decode_fields(&bytes)?, bytes)));
        let (fields, saved) = match copy {
            Ok((fields, bytes)) => (fields, Ok(bytes)),
            Err(reason) => (M::default(), Err(reason)),
        };
        let (rows, reply) = Default::default();
        Self { fields, saved, has_logged_fields: false, old_fields, rows, reply }
    }

    pub(super) fn advance(&mut self, applied: LogIndex, recorded: LogIndex) {
        self.rows.advance(applied, recorded);
    }

    /// Does the `work` of the entry at `index`, and records its outcome.
    #[inline]
    pub(super) fn run(
        &mut self,
        mut committed: Committed<'_>,
        index: LogIndex,
        work: Work<'_>,
        recorder: &Recorder,
    ) {
        match work {
            Work::Command(command) => self.run_command(&mut committed, index, command, recorder),
            Work::Step(step) => self.run_upgrade(&mut committed, index, step, None, recorder),
            Work::Switch(target, step) => {
                self.run_upgrade(&mut committed, index, step, Some(target), recorder);
            }
        }
    }

    fn run_command(
        &mut self,
        committed: &mut Committed<'_>,
        index: LogIndex,
        command: &[u8],
        recorder: &Recorder,
    ) {
        let savepoint = Savepoint::here();
        let had_failed_rehearsal = M::VERSION > 1 && committed.tables.has_failed_rehearsal();
        self.reply.clear();
        let called = contain_expected_panic(|| self.call(committed, index, command, recorder));
        // A row that seems absent may be what the command has refused, or panicked on.
        let result = match (scope::take_unreadable(), called) {
            (Some(reason), _) => Err(Undone::Unreadable(reason)),
            (None, Err(text)) => Err(Undone::Panicked(text)),
            (None, Ok(result)) => result,
        };
        let verdict = match result {
            Ok(()) => Verdict::Applied,
            Err(cause) => {
                self.undo(committed, savepoint, recorder);
                if !had_failed_rehearsal {
                    // A row that was never stored must not hold up the next version.
                    committed.tables.forget_failed_rehearsal();
                }
                self.report(committed, index, cause, recorder)
            }
        };
        self.rows.keep();
        recorder.add(Record::End(verdict, &self.reply), 0);
    }

    /// Takes the steps in the table above. All code of the application runs in here.
    #[inline]
    fn call(
        &mut self,
        Committed { rows, tables, failures }: &mut Committed<'_>,
        index: LogIndex,
        command: &[u8],
        recorder: &Recorder,
    ) -> Result<(), Undone> {
        if recorder.is_too_slow {
            return Err(Undone::TooSlow);
        }
        self.saved.as_ref().map_err(|reason| Undone::Unstorable(reason.clone()))?;
        let (fields, rows) = (&mut self.fields, &mut self.rows.above(*rows, recorder));
        let source = scope::source();
        if source == Source::Returned {
            let Some(message) = mail::Returned::decode(command).map(Returned) else {
                return Ok(());
            };
            let result = Context::run(rows, tables, index, |cx| fields.returned(cx, message));
            if let Err(reason) = result {
                self.reply.extend_from_slice(shortened(&reason).as_bytes());
                return Err(Undone::Refused);
            }
        } else {
            let command: M::Command = format::decode_request(command).map_err(|reason| {
                Undone::Unreadable(format!(
                    "it is not a valid `{}`: {reason}",
                    type_name::<M::Command>()
                ))
            })?;
            // An indirect call is never inlined, so profiles name the method even without debug information.
            let apply = black_box(M::apply as fn(&mut M, &mut Context<M>, _) -> _);
            let result = Context::run(rows, tables, index, |cx| apply(fields, cx, command));
            // Only a client gets the reply of a success, and a timer's error has no receiver.
            if source == Source::Client || result.is_err() && source != Source::Timer {
                format::put_result(&result, Form::Compact, &mut self.reply);
            }
            if self.reply.len() > REMOTE_REPLY_BYTES_MAX {
                self.reply.clear();
                format::put_unencodable(&mut self.reply);
            }
            if let Err(error) = &result {
                failures.note_refusal(recorder.shard, index, error);
                return Err(Undone::Refused);
            }
        }
        if scope::has_unreadable() {
            // The caller takes the reason.
            return Err(Undone::Refused);
        }
        let changed = self.record_fields(tables, recorder)?;
        recorder.check_room().map_err(Undone::NoRoom)?;
        if let Some(bytes) = changed {
            (self.saved, self.has_logged_fields) = (Ok(bytes), true);
        }
        Ok(())
    }

    /// Adds the fields to the outcome if they have changed, and then returns their encoding.
    #[inline]
    fn record_fields(
        &self,
        tables: &OpenTables,
        recorder: &Recorder,
    ) -> Result<Option<Vec<u8>>, Undone> {
        if size_of::<M>() == 0 {
            return Ok(None);
        }
        let saved = self.saved.as_deref().unwrap_or_default();
        let before = if self.has_logged_fields || recorder.lacks_disk() { saved } else { &[] };
        let Some(bytes) = encode_fields(&self.fields, before).map_err(Undone::Unstorable)? else {
            return Ok(None);
        };
        let growth = bytes.len() as i64 - saved.len() as i64;
        if M::VERSION > 1 && M::VERSION > versions::in_effect() {
            let (mut fitted, sample) = (bytes.clone(), || self.old_fields.clone());
            let fit =
                tables.descriptions.fit(Part::Fields, &mut fitted, format::fit_state::<M>, &sample);
            fit.map_err(Undone::Unreadable)?;
            recorder.add(Record::Fields(&fitted), growth);
        } else {
            recorder.add(Record::Fields(&bytes), growth);
        }
        Ok(Some(bytes))
    }

    #[cold]
    fn undo(&mut self, committed: &mut Committed<'_>, savepoint: Savepoint, recorder: &Recorder) {
        committed.tables.end_command(&mut self.rows.above(committed.rows, recorder), false);
        self.rows.undo();
        effects::erase_since(savepoint);
        recorder.undo();
        let Ok(saved) = &self.saved else { return };
        // An equal encoding would not show that they are intact, because it leaves out skipped fields.
        let restore = || decode_fields(saved).map(|fields| self.fields = fields);
        if let Err(reason) = contain_expected_panic(restore).flatten() {
            self.saved = Err(format!("its fields cannot be restored: {reason}"));
        }
    }

    /// Tells the caller, the applier and the operator why a command was undone.
    #[cold]
    fn report(
        &mut self,
        Committed { tables, failures, .. }: &mut Committed<'_>,
        index: LogIndex,
        cause: Undone,
        recorder: &Recorder,
    ) -> Verdict {
        let machine = tables.descriptions.machine();
        let (failure, reason) = match cause {
            Undone::Refused => {
                effects::note_refusal(index, Verdict::Refused, &Default::default);
                return Verdict::Refused;
            }
            Undone::Panicked(text) => {
                // A host names its own exceptions.
                let verb = if is_hosted::<M>() { "failed" } else { "panicked" };
                let reason = format!("`{machine}` has {verb}: {}", shortened(&text));
                (Some(Failure::Fault), reason)
            }
            Undone::TooSlow => {
                let reason = format!(
                    "`{machine}` has taken so long for it that its leader was deposed: split the command, or \
                     raise `election_timeout_ms`"
                );
                (Some(Failure::Fault), reason)
            }
            Undone::Unreadable(reason) => (None, reason),
            Undone::Unstorable(reason) => (Some(Failure::Fault), reason),
            Undone::NoRoom(Shortage::Memory) => {
                (Some(Failure::NoMemory), "a node has reached its memory limit".to_owned())
            }
            Undone::NoRoom(Shortage::Disk) => {
                (Some(Failure::NoSpace), "the disks are full".to_owned())
            }
        };
        // An entry with an obstacle is run again.
        if !recorder.is_obstructed() {
            failures.note_failure(recorder.shard, index, failure, &reason);
        }
        self.reply.clear();
        match (scope::source(), failure) {
            (Source::Timer, _) => {}
            (Source::Returned, _) => self.reply.extend_from_slice(shortened(&reason).as_bytes()),
            (_, Some(failure)) => format::put_failure(failure, &reason, &mut self.reply),
            (_, None) => format::put_undecodable(&reason, &mut self.reply),
        }
        effects::note_refusal(index, Verdict::Failed, &Default::default);
        Verdict::Failed
    }

    /// Runs a step, and then the switch to `target` if there is one. This lookahead must not be used again.
    #[cold]
    fn run_upgrade(
        &mut self,
        Committed { rows, tables, .. }: &mut Committed<'_>,
        index: LogIndex,
        step: &[u8],
        target: Option<u32>,
        recorder: &Recorder,
    ) {
        let before = tables.copy_replicated_part();
        let run = || {
            let rows = &mut self.rows.above(*rows, recorder);
            if !step.is_empty() {
                tables.apply_step(rows, step)?;
            }
            let Some(target) = target else { return Ok(()) };
            self.saved.as_ref().map_err(String::clone)?;
            for version in versions::in_effect() + 1..=target {
                let fields = &mut self.fields;
                tables.migrate(rows, version, &mut |rows, it| {
                    Context::migrate(fields, rows, it, index)
                })?;
            }
            match versions::with_version(target, || self.record_fields(tables, recorder)) {
                Err(Undone::Unreadable(reason) | Undone::Unstorable(reason)) => Err(reason),
                _ => Ok(()),
            }
        };
        let result = contain_expected_panic(run).map_err(|text| format!("it panicked: {text}"));
        if let Some(reason) = scope::take_unreadable().or(result.flatten().err()) {
            recorder.obstruct(Obstacle::Failed(reason));
        }
        recorder.add(Record::Descriptions(&tables.descriptions.encode().unwrap_or_default()), 0);
        recorder.add(Record::End(Verdict::Applied, &[]), 0);
        tables.restore_replicated_part(before);
    }
}

/// Returns the encoding of `fields`, unless it is still `before`. The error names the cause and the remedy.
#[inline]
fn encode_fields<M: Machine>(fields: &M, before: &[u8]) -> Result<Option<Vec<u8>>, String> {
    let machine = type_name::<M>();
    let changed = match is_hosted::<M>() {
        // Its host has read them back already.
        true => format::encode_request(fields).map(|bytes| (bytes != before).then_some(bytes)),
        false => format::encode_changed_state(fields, before),
    };
    match changed {
        Ok(Some(bytes)) if bytes.len() > FIELDS_BYTES_MAX => Err(format!(
            "the fields of `{machine}` have {} bytes, but the limit is {FIELDS_BYTES_MAX}: keep large data in \
             a table, or call `Kind::replayed`",
            bytes.len()
        )),
        Ok(changed) => Ok(changed),
        Err(reason) => Err(cannot_be_saved::<M>(&reason)),
    }
}

fn cannot_be_saved<M>(reason: &str) -> String {
    format!("the fields of `{}` cannot be saved: {reason}", type_name::<M>())
}
