//! [`Runner`]: decodes the requests of a typed machine, calls it, and encodes its results.
//!
//! An entry has either an [outcome](super::outcomes), or a command that every replica runs here. Commands are in
//! the logs of replayed kinds, and in those of Coracle 0.4 and earlier.

use std::any::type_name;
use std::cell::{Cell, OnceCell};
use std::hint::black_box;
use std::ops::DerefMut;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use coracle_base::{LogIndex, ShardId, Term};
use coracle_codec::format;
use coracle_codec::format::Form;
use coracle_shard::machine::digests::Digest;
use coracle_shard::machine::versions::scope::Source;
use coracle_shard::machine::versions::upgrade::{Answer, Request};
use coracle_shard::machine::versions::{Rules, Schema, schema, scope};
use coracle_shard::machine::{digests, versions};
use coracle_shard::services::mail::Wire;
use coracle_shard::services::{effects, mail};
use coracle_shard::{Apply, ApplyRun, Gauges};

use super::failures::{Failures, shortened};
use super::hosted::is_hosted;
use super::outcomes::Outcomes;
use super::release::{Descriptions, OpenTables, Requests};
use super::replay::Choices;
use super::rows::Rows;
use super::tables::{Access, Tables};
use super::{Context, Returned};
use crate::inspection;
use crate::limits::SMALL_FIELDS_BYTES_MAX;
use crate::typed::machine::Machine;
use coracle_shard::machine::outcome::{Verdict, is_outcome};

const NEEDS_UPGRADE: &str = "its encoding needs Coracle 0.3 on all nodes";
const NEEDS_TEXT: &str = "its encoding needs Coracle 0.4 on all nodes";

/// A typed machine. `F` holds its fields.
pub(crate) struct Runner<M, F> {
    pub(crate) fields: F,
    /// Number of undecodable commands since the node started.
    skipped: u32,
    pub(super) failures: Failures,
    /// Set once the engine has asked for the schema, or a warning was logged.
    is_known: Cell<bool>,
    /// Whether the engine was last told that the fields are large.
    has_large_fields: bool,
    pub(crate) tables: OpenTables,
    /// `None` until the first outcome since the state was opened or received.
    pub(super) outcomes: Option<Box<Outcomes<M>>>,
}

/// Like [`Apply`], with a borrowed payload.
#[derive(Clone, Copy)]
pub(crate) struct BorrowedEntry<'a> {
    shard: ShardId,
    term: Term,
    index: LogIndex,
    payload: &'a [u8],
}

impl<'a> BorrowedEntry<'a> {
    #[inline]
    pub(crate) fn of(Apply { shard, term, index, payload }: Apply<'a>) -> Self {
        Self { shard, term, index, payload }
    }

    /// Returns the entry that `run` has returned last.
    #[inline]
    pub(crate) fn last_of(run: &ApplyRun<'_>, payload: &'a [u8]) -> Self {
        Self {
            shard: run.shard(),
            term: run.term(),
            index: LogIndex(run.next_index().0 - 1),
            payload,
        }
    }
}

impl<M: Machine, F: DerefMut<Target = M> + 'static> Runner<M, F> {
    pub(crate) fn new(descriptions: Descriptions, choices: Choices) -> Self
    where
        F: Default,
    {
        let (fields, skipped, failures, is_known, outcomes) = Default::default();
        let tables = OpenTables::new(descriptions, choices);
        Self { fields, skipped, failures, is_known, has_large_fields: false, tables, outcomes }
    }

    /// Forgets everything about the shard but its fields, because its state is being replaced.
    pub(crate) fn clear(&mut self) {
        self.tables.clear();
        self.outcomes = None;
    }

    /// Tells the engine if the fields, whose encoding has this size, are too large for a kind that logs outcomes.
    #[inline]
    pub(crate) fn note_field_bytes(&mut self, bytes: usize) {
        let is_large = bytes > SMALL_FIELDS_BYTES_MAX && !self.tables.choices.is_replayed;
        let was_large = std::mem::replace(&mut self.has_large_fields, is_large);
        if is_large || was_large {
            scope::note_large_fields(is_large.then_some(bytes));
        }
    }

    /// Applies an entry whose reply is not needed. [`Runner::settle`] must follow.
    #[inline]
    pub(super) fn apply_unanswered(&mut self, rows: &mut dyn Rows, entry: BorrowedEntry<'_>) {
        if is_outcome(entry.payload) {
            self.apply_outcome(rows, entry.index, entry.payload, |_| {});
        } else {
            self.run(rows, entry);
        }
    }

    /// Prepares the state for a command that every replica runs.
    #[inline]
    fn begin_replay(&mut self, index: LogIndex) {
        self.settle();
        if !self.tables.choices.is_replayed {
            scope::note_replay(index);
        }
    }

    /// Applies the entry's command. Returns `None` if it cannot be decoded.
    #[inline]
    fn run(
        &mut self,
        rows: &mut dyn Rows,
        entry: BorrowedEntry<'_>,
    ) -> Option<Result<M::Reply, M::Error>> {
        self.begin_replay(entry.index);
        if scope::has_unreadable() {
            return None;
        } else if is_hosted::<M>() {
            self.decline_replay(entry);
            return None;
        }
        let command = if scope::is_checked(entry.term) || scope::is_timer() {
            let decoded = format::decode_request(entry.payload);
            decoded.map_err(|reason| versions::unreadable(entry.index, &Self::explain(&reason)))
        } else {
            self.decode_unchecked(entry)
        };
        let command = command.ok()?;
        // An indirect call is never inlined, so profiles name the method even without debug information.
        let apply = black_box(M::apply as fn(&mut M, &mut Context<M>, _) -> _);
        let state = &mut *self.fields;
        let result = Context::run(rows, &self.tables, entry.index, |cx| apply(state, cx, command));
        digests::sample_with_outcome(entry.index, || {
            let digest = format::digest_in(&result, Form::in_effect()).unwrap_or(0);
            (outcome(result.is_ok()), (digest ^ effects::sent()).into())
        });
        if result.is_err() {
            self.report_refusal(entry, &result);
        }
        Some(result)
    }

    /// A hosted machine never promises to do the same twice.
    #[cold]
    fn decline_replay(&mut self, entry: BorrowedEntry<'_>) {
        // Its own leader logs a description first, checks each command, and logs outcomes as soon as it may.
        let is_own = !self.tables.descriptions.is_empty()
            && scope::is_checked(entry.term)
            && scope::rules() < Rules::V05;
        if !is_own {
            let advice = "it is a command of a machine on bytes: keep that class for this kind";
            return versions::unreadable(entry.index, advice);
        }
        let reason = "a machine in Python takes commands only once all nodes run Coracle 0.5";
        self.failures.note_failure(entry.shard, entry.index, None, reason);
    }

    /// Reports the error of a command to the applier, and to the operator if no caller receives it.
    #[cold]
    fn report_refusal(&mut self, entry: BorrowedEntry<'_>, result: &Result<M::Reply, M::Error>) {
        let BorrowedEntry { shard, index, .. } = entry;
        effects::note_refusal(index, Verdict::Refused, &|| {
            let mut reply = BytesMut::new();
            format::put_result(result, Form::in_effect(), &mut reply);
            reply.freeze()
        });
        if let Err(error) = result {
            self.failures.note_refusal(shard, index, error);
        }
    }

    /// Offers the machine a message that has returned. The reply is its reason for a refusal.
    #[cold]
    fn take_back(&mut self, rows: &mut dyn Rows, entry: BorrowedEntry<'_>, reply: &mut BytesMut) {
        let Some(message) = mail::Returned::decode(entry.payload).map(Returned) else { return };
        self.begin_replay(entry.index);
        let state = &mut *self.fields;
        let result =
            Context::run(rows, &self.tables, entry.index, |cx| state.returned(cx, message));
        digests::sample_with_outcome(entry.index, || {
            (outcome(result.is_ok()), u64::from(result.is_ok()).into())
        });
        if let Err(reason) = result {
            effects::note_refusal(entry.index, Verdict::Refused, &Bytes::new);
            reply.extend_from_slice(shortened(&reason).as_bytes());
        }
    }

    pub(crate) fn gauges(&self, gauges: &mut Gauges) {
        self.failures.add_to(gauges);
        self.fields.gauges(gauges);
    }

    #[cold]
    fn decode_unchecked(&mut self, entry: BorrowedEntry<'_>) -> Result<M::Command, ()> {
        if !self.is_known.replace(true) {
            coracle_wal::log_warn!(shard = %entry.shard, "commands are not checked: forward `schema`, \
                `migrate` and `digest` in the wrapper of `{}`", type_name::<M>());
        }
        // Coracle 0.2 logs any command, and skips those that it cannot decode.
        format::decode_unchecked(entry.payload).map_err(|reason| self.skip(entry, &reason))
    }

    #[cold]
    fn skip(&mut self, entry: BorrowedEntry<'_>, reason: &str) {
        let (BorrowedEntry { shard, index, .. }, reason) = (entry, Self::explain(reason));
        self.skipped = self.skipped.saturating_add(1);
        if self.skipped.is_power_of_two() {
            coracle_wal::log_warn!(
                %shard, %index, skipped = self.skipped, ?reason,
                "skipped an unreadable command that entered the log without a check"
            );
        }
        scope::skipped(index, reason);
    }

    fn explain(reason: &str) -> String {
        format!("it is not a valid `{}`: {reason}", type_name::<M::Command>())
    }

    fn fingerprint_of(bytes: &[u8]) -> Option<u64> {
        let command: M::Command = format::decode_request(bytes).ok()?;
        Some(format::fingerprint(&command))
    }

    /// Returns the version that a proposed command needs.
    fn check(requests: &Requests, bytes: &[u8]) -> Result<u32, String> {
        let command = format::decode_request(bytes)?;
        if !scope::allows_text()
            && (format::needs_text(bytes) || format::needs_growing::<M::Command>(bytes))
        {
            return Err(NEEDS_TEXT.to_owned());
        }
        if !scope::is_upgraded() && format::decode_unchecked::<M::Command>(bytes).is_err() {
            return Err(NEEDS_UPGRADE.to_owned());
        }
        let next = versions::in_effect().saturating_add(1);
        let is_new = M::VERSION > 1 && M::VERSION >= next && requests.is_too_new(bytes);
        Ok(M::version_of(&command).max(if is_new { next } else { 1 }))
    }

    /// Applies an entry, and writes its reply. [`Runner::settle`] must follow.
    #[inline]
    pub(crate) fn answer(
        &mut self,
        rows: &mut dyn Rows,
        entry: BorrowedEntry<'_>,
        reply: &mut BytesMut,
    ) {
        if scope::source() == Source::Returned {
            return self.take_back(rows, entry, reply);
        } else if is_outcome(entry.payload) {
            let answer = |bytes: &[u8]| reply.extend_from_slice(bytes);
            return self.apply_outcome(rows, entry.index, entry.payload, answer);
        }
        match self.run(rows, entry) {
            Some(result) if !scope::is_upgraded() => format::put_plain_result(&result, reply),
            Some(result) => format::put_result(&result, Form::in_effect(), reply),
            // Sessions keep replies as replicated state, so the reply must not contain the reason,
            // whose text depends on the version of the program.
            None => format::put_undecodable("", reply),
        }
    }

    pub(crate) fn query(&self, rows: &dyn Rows, request: &[u8], reply: &mut BytesMut) {
        if request == format::SHAPES_QUERY {
            return self.tables.descriptions.put_shapes(reply);
        } else if let Some(request) = inspection::Request::decode(request) {
            let fields = || format::foreign::encode_text(&*self.fields);
            return self.tables.inspect(rows, &fields, request, reply);
        }
        let failure = OnceCell::new();
        let tables = Tables { access: Access::Query(rows, &failure), open: &self.tables };
        let answer = black_box(M::query as fn(&M, &Tables, _) -> _);
        let result =
            format::decode_request(request).map(|query| answer(&self.fields, &tables, query));
        match failure.into_inner().map_or(result, Err) {
            Ok(result) => format::put_result(&result, Form::Compact, reply),
            Err(reason) => format::put_undecodable(&reason, reply),
        }
    }

    pub(crate) fn schema(&self) -> Schema {
        self.is_known.set(true);
        let (descriptions, in_effect) = (self.tables.descriptions.clone(), versions::in_effect());
        let check_growth = format::check_growth::<M::Command>;
        let digest = format::digest_stored_as::<M::Command>;
        let fingerprint_of = Self::fingerprint_of;
        let is_replayed = self.tables.choices.is_replayed;
        let requests = Arc::new(Requests {
            descriptions,
            in_effect,
            is_replayed,
            check_growth,
            digest,
            fingerprint_of,
        });
        let schema = schema::typed(Schema::new(M::VERSION), requests.clone());
        let schema = schema::rechecked_by_apply(schema.check(move |it| Self::check(&requests, it)));
        schema::with_outcomes(schema.with_time(), !is_replayed)
    }

    /// Suspends the replica if the program has changed its types without a new version, although the shard logs
    /// outcomes. Each replica would then store other data than the others can read.
    pub(super) fn check_types(&self) {
        if !self.tables.choices.is_replayed
            && scope::rules() >= Rules::V05
            && let Err(reason) = self.tables.descriptions.check_types()
        {
            scope::unreadable_state(&reason);
        }
    }

    pub(crate) fn migrate(&mut self, rows: &mut dyn Rows, version: u32) {
        let index = scope::switched_at();
        self.begin_replay(index);
        let fields = &mut *self.fields;
        let switched = self
            .tables
            .migrate(rows, version, &mut |rows, it| Context::migrate(fields, rows, it, index));
        switched.unwrap_or_else(|reason| versions::unreadable(index, &reason));
    }

    pub(crate) fn serve_upgrade(&mut self, rows: &mut dyn Rows, request: Request<'_>) -> Answer {
        self.settle();
        match request {
            Request::Read { from_start } => self.tables.rehearse(rows, from_start),
            Request::Try { target, index } if M::VERSION > 1 => {
                self.tables.try_switch::<M>((&self.fields, rows), target, index)
            }
            Request::NextStep => {
                // The engine asks for this whenever a state is opened or received, or gets a description.
                self.check_types();
                self.tables.next_step(rows).map_or(Answer::Done, Answer::Step)
            }
            Request::FreeingStep => {
                self.tables.freeing_step(rows).map_or(Answer::Done, Answer::Step)
            }
            Request::MeasureFields => {
                // The next snapshot reports fields that cannot be encoded.
                if let Ok(bytes) = format::encode_state::<M>(&self.fields) {
                    self.note_field_bytes(bytes.len());
                }
                Answer::Done
            }
            Request::Apply { index, step } if is_outcome(step) => {
                let had_failed_fill = self.tables.has_failed_fill(rows);
                self.apply_outcome(rows, index, step, |_| {});
                self.settle();
                let followed = self.tables.follow_outcome(rows, had_failed_fill);
                followed.unwrap_or_else(|reason| versions::unreadable(index, &reason));
                Answer::Done
            }
            Request::Apply { index, step } => {
                let applied = self.tables.apply_step(rows, step);
                applied.unwrap_or_else(|reason| versions::unreadable(index, &reason));
                Answer::Done
            }
            _ => Answer::Done,
        }
    }
}

/// Hashes what a command must do alike in all releases, whatever the types of its reply and its error.
fn outcome(has_succeeded: bool) -> Digest {
    Digest::of([u8::from(has_succeeded)]).and(effects::sent().to_le_bytes())
}

/// Decodes the stored fields of a machine. The error names the cause and the remedy.
pub(crate) fn decode_fields<M: Machine>(bytes: &[u8]) -> Result<M, String> {
    format::try_decode_state(bytes)?.map_err(|reason| {
        format!(
            "it cannot be decoded as `{}`: {reason}; run the program that wrote it, or make the \
             type accept it: keep its old fields, and give new ones a default",
            type_name::<M>()
        )
    })
}
