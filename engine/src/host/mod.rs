//! A wrapper around a replica's state machine that contains its panics.
//!
//! The state machine is application code that runs on the core's thread. A panic in it means that
//! its state can no longer be trusted, but does not affect the log, the other shards or the core.
//! Every call therefore catches panics. After a panic the machine is *stopped*: none of its code
//! runs again, and the core halts the replica at the end of the turn (`Core::check_machine`).
//!
//! The exception is a call that serves one request through `&self`. It cannot have changed the
//! state, so its panic fails that request only.
//!
//! A machine that meets data that it cannot read is *suspended*. It is then treated like a stopped
//! one, except that a restore may replace its state, and that its replica keeps running.

mod findings;
mod services;

use std::cell::{Cell, OnceCell, Ref, RefCell};
use std::rc::{Rc, Weak};
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use thiserror::Error;

use self::findings::{Digests, Findings, Skips};
use self::services::{Chunks, InMemory};
use crate::feed::{Retention, is_reserved};
use crate::limits::{REPLY_SCRATCH_BYTES, SESSION_RUN_ENTRIES_MAX};
use crate::machine::digests::Digest;
use crate::machine::gauges::Gauges;
use crate::machine::hook::{HookCall, HookTimes, LeaderHook};
use crate::machine::layer::Layer;
use crate::machine::panics::{contain_panic, contain_request};
use crate::machine::replies::RunReplies;
use crate::machine::sink::ChunkSink;
use crate::machine::versions::scope::{self, Finding, Scope};
use crate::machine::versions::{
    InEffect, Marker, Refusal, Schema, apply_marker, recheck, version_of,
};
use crate::services::{DueTimers, Services};
use crate::{
    Apply, ApplyRun, LogIndex, Payloads, Restore, SnapshotError, SnapshotStream, StateMachine, Term,
};

/// The error from a state machine that is stopped or suspended, by this call or earlier.
#[derive(Clone, Debug, Error, PartialEq, Eq)]
#[error("{0}")]
pub(crate) struct Stopped(Arc<str>);

/// Why a state machine did not answer a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Unanswered {
    /// The state machine had already stopped.
    Stopped(Stopped),
    /// The state machine panicked on this request, and keeps serving.
    Panicked(String),
}

/// A state machine, shared with the tasks that restore it or write its snapshot.
#[derive(Clone)]
pub(crate) struct Machine(Rc<Inner>);

/// Runs a query and sends its answer.
type HeldQuery = Box<dyn FnOnce(&Machine, &mut BytesMut)>;

struct Inner {
    stopped: OnceCell<Stopped>,
    code: RefCell<Box<dyn StateMachine>>,
    /// The snapshot in progress.
    stream: RefCell<Weak<RefCell<Box<dyn SnapshotStream>>>>,
    /// The queries that wait for the snapshot in progress.
    held: RefCell<Vec<HeldQuery>>,
    layers: Box<[Layer]>,
    schema: RefCell<Schema>,
    in_effect: Cell<InEffect>,
    /// Whether the next chunk to restore is the first one, not counting that of the version.
    is_first_chunk: Cell<bool>,
    suspended: RefCell<Option<Stopped>>,
    findings: RefCell<Option<Box<Findings>>>,
    services: OnceCell<Box<InMemory>>,
    offers_feed: Cell<bool>,
    /// The configured retention of a feed in memory, unless it is the default.
    retention: OnceCell<Box<Retention>>,
    /// False if the machine has reported no gauges for its current state.
    may_have_gauges: Cell<bool>,
}

impl Machine {
    pub(crate) fn new(machine: Box<dyn StateMachine>) -> Self {
        Self::with_layers(machine, Vec::new())
    }

    pub(crate) fn with_layers(machine: Box<dyn StateMachine>, layers: Vec<Layer>) -> Self {
        let machine = Self(Rc::new(Inner {
            stopped: OnceCell::new(),
            code: RefCell::new(machine),
            stream: RefCell::default(),
            held: RefCell::default(),
            layers: layers.into(),
            schema: RefCell::default(),
            in_effect: Cell::default(),
            is_first_chunk: Cell::default(),
            suspended: RefCell::default(),
            findings: RefCell::default(),
            services: OnceCell::new(),
            offers_feed: Cell::default(),
            retention: OnceCell::new(),
            may_have_gauges: Cell::new(true),
        }));
        let schema =
            machine.call(|| "described its schema".to_owned(), || machine.0.code.borrow().schema());
        *machine.0.schema.borrow_mut() = schema.unwrap_or_default();
        machine
    }

    /// Returns the state machine's layers, outermost first.
    pub(crate) fn layers(&self) -> &[Layer] {
        &self.0.layers
    }

    /// Returns the reason why the state machine stopped, if it did.
    pub(crate) fn stopped(&self) -> Option<&str> {
        self.0.stopped.get().map(|Stopped(reason)| &**reason)
    }

    /// Runs state machine `code` unless the machine has stopped. `doing` describes the operation in
    /// case it panics.
    fn call<T>(
        &self,
        doing: impl FnOnce() -> String,
        code: impl FnOnce() -> T,
    ) -> Result<T, Stopped> {
        self.check_running()?;
        self.enter(code)?.map_err(|text| self.stop(&doing(), &text))
    }

    /// Runs state machine `code`, and takes its findings. The inner error is a panic's message.
    #[inline]
    fn enter<T>(&self, code: impl FnOnce() -> T) -> Result<Result<T, String>, Stopped> {
        let result = Scope::new(self.0.in_effect.get()).run(|| contain_panic(code));
        if scope::has_findings() {
            self.note(scope::take_findings())?;
        }
        Ok(result)
    }

    /// Fails if the machine is stopped or suspended.
    #[inline]
    pub(crate) fn check_running(&self) -> Result<(), Stopped> {
        self.0.stopped.get().cloned().or_else(|| self.suspended()).map_or(Ok(()), Err)
    }

    #[cold]
    fn stop(&self, doing: &str, text: &str) -> Stopped {
        let reason = format!(
            "its state machine panicked while it {doing}: {text}; its log and snapshots are \
             unchanged: start this node with a program that fixes the panic"
        );
        self.stop_because(&reason)
    }

    /// Stops the machine. If it has already stopped, the first reason stays.
    pub(crate) fn stop_because(&self, reason: &str) -> Stopped {
        self.0.stopped.get_or_init(|| Stopped(reason.into())).clone()
    }

    pub(crate) fn apply(&self, entry: Apply<'_>, reply: &mut BytesMut) -> Result<(), Stopped> {
        let doing = || format!("applied entry {} of term {}", entry.index, entry.term);
        if let Some(changed) = self.change_feed(entry.payload, reply) {
            return changed;
        }
        self.recheck(entry.term, || [(entry.index, entry.payload.clone())])?;
        self.with_effects(|| self.call(doing, || self.0.code.borrow_mut().apply(entry, reply)))
    }

    pub(crate) fn apply_unanswered(
        &self,
        entry: Apply<'_>,
        scratch: &mut BytesMut,
    ) -> Result<(), Stopped> {
        let doing = || format!("applied entry {} of term {}", entry.index, entry.term);
        if let Some(changed) = self.change_feed(entry.payload, scratch) {
            return changed;
        }
        self.recheck(entry.term, || [(entry.index, entry.payload.clone())])?;
        let apply = || self.0.code.borrow_mut().apply_unanswered(entry, scratch);
        self.with_effects(|| self.call(doing, apply))
    }

    /// Offers the machine the next `count` entries of `run`.
    pub(crate) fn apply_run(
        &self,
        run: &mut ApplyRun<'_>,
        count: u64,
        scratch: &mut BytesMut,
    ) -> Result<(), Stopped> {
        let outcome =
            self.offer_run(run, count, &mut |machine, run| machine.apply_run(run, scratch));
        scratch.clear();
        outcome
    }

    /// Like [`Machine::apply_run`], for entries whose replies are needed.
    pub(crate) fn apply_answered(
        &self,
        run: &mut ApplyRun<'_>,
        count: u64,
        replies: &mut RunReplies,
        scratch: &mut BytesMut,
    ) -> Result<(), Stopped> {
        self.offer_run(run, count, &mut |machine, run| {
            machine.apply_answered(run, replies, scratch)
        })
    }

    #[inline]
    fn offer_run(
        &self,
        run: &mut ApplyRun<'_>,
        count: u64,
        apply: &mut dyn FnMut(&mut dyn StateMachine, &mut ApplyRun<'_>),
    ) -> Result<(), Stopped> {
        self.check_running()?;
        let (first, mut count) = (run.next_index(), usize::try_from(count).unwrap_or(usize::MAX));
        if self.has_feed() {
            // A change to the feed is applied alone.
            let next = run.peek().take(count.min(SESSION_RUN_ENTRIES_MAX));
            count = next.take_while(|entry| !is_reserved(entry)).count();
            if count == 0 {
                return Ok(());
            }
        }
        self.recheck(run.term(), || {
            count = count.min(SESSION_RUN_ENTRIES_MAX);
            (first.0..).map(LogIndex).zip(run.peek().take(count).map(|it| run.share(it)))
        })?;
        let apply = |run: &mut ApplyRun<'_>| apply(&mut **self.0.code.borrow_mut(), run);
        self.with_effects(|| {
            let outcome = self.enter(|| run.narrow(count, 0, apply));
            outcome?.map(drop).map_err(|text| {
                let index = run.next_index().prev().max(first);
                self.stop(&format!("applied entry {index} of term {}", run.term()), &text)
            })
        })
    }

    /// Runs `method` of the machine for one request. A panic does not stop the machine.
    fn serve<T>(
        &self,
        method: &'static str,
        code: impl FnOnce(&dyn StateMachine) -> T,
    ) -> Result<T, Unanswered> {
        self.check_running().map_err(Unanswered::Stopped)?;
        let scope = Scope { takes_findings: false, ..Scope::new(self.0.in_effect.get()) };
        let result = scope.run(|| contain_request(method, || code(&**self.0.code.borrow())));
        result.map_err(Unanswered::Panicked)
    }

    pub(crate) fn query(&self, request: &Bytes, reply: &mut BytesMut) -> Result<(), Unanswered> {
        if is_reserved(request) && self.offers_feed() {
            return self.serve("query", |_| self.answer_question(request, reply));
        }
        self.serve("query", |machine| machine.query(request, reply))
    }

    pub(crate) fn read(&self, payload: &Bytes, reply: &mut BytesMut) -> Result<(), Unanswered> {
        self.serve("read", |machine| machine.read(payload, reply))
    }

    pub(crate) fn frees_space(&self, payload: &Bytes) -> bool {
        self.serve("frees_space", |machine| machine.frees_space(payload)).unwrap_or(false)
    }

    pub(crate) fn memory_bytes(&self) -> Result<u64, Stopped> {
        let doing = || "reported its size".to_owned();
        let own = self.call(doing, || self.0.code.borrow().memory_bytes())?;
        Ok(own.saturating_add(self.services().map_or(0, |services| services.bytes())))
    }

    pub(crate) fn gauges(&self) -> Gauges {
        let mut gauges = Gauges::default();
        if self.0.may_have_gauges.get() {
            let _ = self.serve("gauges", |machine| machine.gauges(&mut gauges));
            self.0.may_have_gauges.set(gauges.iter().len() > 0);
        }
        gauges
    }

    /// Returns the memory growth that `payload` causes, or the payload's length if the state
    /// machine panics.
    pub(crate) fn memory_growth(&self, payload: &Bytes) -> u64 {
        if is_reserved(payload) && self.offers_feed() {
            return 0;
        }
        let growth = self.serve("memory_growth", |machine| machine.memory_growth(payload));
        growth.unwrap_or(payload.len().max(1) as u64)
    }

    pub(crate) fn prefetch(&self, payloads: &mut dyn Iterator<Item = &Bytes>) {
        // Prefetching is only a hint, so a failure is ignored.
        let _ = self.serve("prefetch", |machine| machine.prefetch(payloads));
    }

    /// Runs one step of a restore. Its successful end also ends a suspension.
    pub(crate) fn restore(&self, part: Restore<'_>) -> Result<Result<(), SnapshotError>, Stopped> {
        self.answer_held();
        self.0.stopped.get().cloned().map_or(Ok(()), Err)?;
        let is_first = self.0.is_first_chunk.replace(matches!(part, Restore::Begin));
        if let Restore::Begin = part {
            self.0.in_effect.set(InEffect::INITIAL);
        } else if let (true, Restore::Chunk(chunk)) = (is_first, part)
            && self.0.in_effect.get() == InEffect::INITIAL
            && let Some(found) = InEffect::from_chunk(chunk)
        {
            self.0.in_effect.set(found);
            self.0.is_first_chunk.set(true);
            let refusal = self.schema().lacks(found.version).map(SnapshotError::Damaged);
            return Ok(refusal.map_or(Ok(()), Err));
        }
        match self.restore_services(part, is_first) {
            Ok(false) => {}
            taken => return Ok(taken.map(drop)),
        }
        let result = match self.enter(|| self.0.code.borrow_mut().restore(part)) {
            Ok(result) => result.map_err(|text| self.stop("restored a snapshot", &text))?,
            Err(suspended) => Err(SnapshotError::Damaged(suspended.to_string())),
        };
        if matches!(part, Restore::End) && result.is_ok() {
            self.0.suspended.take();
        }
        Ok(result)
    }

    /// Starts a snapshot, which may use the formats of `protocol`.
    pub(crate) fn snapshot(
        &self,
        protocol: u8,
    ) -> Result<Result<MachineStream, SnapshotError>, Stopped> {
        let (doing, in_effect) = (|| "began a snapshot".to_owned(), self.0.in_effect.get());
        let scope = Scope { protocol, ..Scope::new(in_effect) };
        let stream = self.call(doing, || scope.run(|| self.0.code.borrow_mut().snapshot()))?;
        Ok(stream.map(|stream| {
            let stream = Rc::new(RefCell::new(stream));
            self.0.stream.replace(Rc::downgrade(&stream));
            let (header, services) = (in_effect.to_chunk(), self.snapshot_services());
            MachineStream { machine: self.clone(), stream, scope, header, services }
        }))
    }

    pub(crate) fn is_self_contained(&self) -> bool {
        let ask =
            || contain_request("is_self_contained", || self.0.code.borrow().is_self_contained());
        self.stopped().is_none() && ask().unwrap_or(false)
    }

    /// Drops the state machine, and continues with `new`, which must have the same layers.
    pub(crate) fn replace(&self, new: Box<dyn StateMachine>) {
        self.answer_held();
        let old = self.0.code.replace(new);
        self.0.in_effect.set(InEffect::INITIAL);
        self.0.suspended.take();
        self.0.findings.take();
        let _ = self.clear_services(); // a failure stops the machine
        self.interrupt_readers();
        let _ = self.call(|| "was dropped".to_owned(), || drop(old));
    }

    pub(crate) fn is_writing_snapshot(&self) -> bool {
        self.0.stream.borrow().strong_count() > 0
    }

    /// Returns whether applying entries must pause until the snapshot in progress catches up.
    #[inline]
    pub(crate) fn is_snapshot_behind(&self) -> bool {
        let Some(stream) = self.0.stream.borrow().upgrade() else { return false };
        self.call(|| "wrote a snapshot".to_owned(), || stream.borrow().is_behind()).unwrap_or(false)
    }

    /// Returns whether queries should wait for the snapshot in progress.
    #[inline]
    pub(crate) fn holds_queries(&self) -> bool {
        let Some(stream) = self.0.stream.borrow().upgrade() else { return false };
        self.serve("holds_queries", |_| stream.borrow().holds_queries()).unwrap_or(false)
    }

    /// Runs `query` once the snapshot allows it or has ended, and before the state is replaced.
    pub(crate) fn hold(&self, query: impl FnOnce(&Self, &mut BytesMut) + 'static) {
        self.0.held.borrow_mut().push(Box::new(query));
    }

    pub(crate) fn held_count(&self) -> usize {
        self.0.held.borrow().len()
    }

    fn answer_held(&self) {
        let mut scratch = BytesMut::new();
        for query in self.0.held.take() {
            query(self, &mut scratch);
            scratch.clear();
        }
    }

    pub(crate) fn has_hook(&self) -> bool {
        self.hook(|_| ()).is_some()
    }

    /// Returns the schedule of the hook and of the services.
    pub(crate) fn hook_times(&self) -> HookTimes {
        let own = self.hook(|hook| hook.times()).unwrap_or(HookTimes::NEVER);
        self.services().map_or(own, |services| services.hook_times(own))
    }

    /// Returns the payloads to propose, and the timers to fire.
    pub(crate) fn call_hook(&self, call: HookCall) -> (Vec<Bytes>, Option<DueTimers>) {
        if self.services().is_none() {
            return (self.hook(|hook| hook.call(call)).unwrap_or_default(), None);
        }
        let mut payloads = self.hook(|hook| Services::call_machine(hook, call)).unwrap_or_default();
        let timers = self.call_services(call.unix_ms, &mut payloads);
        (payloads, timers)
    }

    fn hook<T>(&self, ask: impl FnOnce(&dyn LeaderHook) -> T) -> Option<T> {
        let doing = || "ran its leader hook".to_owned();
        self.call(doing, || self.0.code.borrow().hook().map(ask)).ok().flatten()
    }
}

/// Versions, checks and digests.
impl Machine {
    #[inline]
    pub(crate) fn schema(&self) -> Ref<'_, Schema> {
        self.0.schema.borrow()
    }

    #[inline]
    pub(crate) fn supported_version(&self) -> u32 {
        self.schema().version()
    }

    #[inline]
    pub(crate) fn version_in_effect(&self) -> u32 {
        self.0.in_effect.get().version
    }

    /// Copies the state of the durable machine that this one stands in for.
    pub(crate) fn mirror(&self, schema: &Schema, in_effect: InEffect) {
        self.0.schema.borrow_mut().clone_from(schema);
        self.0.in_effect.set(in_effect);
    }

    /// Decides whether `command` may enter the log. It may use the formats of `protocol`.
    pub(crate) fn check(&self, command: &Bytes, protocol: u8) -> Result<(), Refusal> {
        if is_reserved(command) && self.offers_feed() {
            return Ok(());
        }
        let scope = Scope { in_effect: self.0.in_effect.get(), protocol, takes_findings: false };
        let in_effect = self.version_in_effect();
        match scope.run(|| version_of(&self.schema(), command)).map_err(Refusal::Unreadable)? {
            needed if needed > in_effect => Err(Refusal::NeedsVersion { needed, in_effect }),
            _ => Ok(()),
        }
    }

    /// Returns true if all `commands` pass the [check](Self::check).
    pub(crate) fn accepts_all(&self, commands: &Payloads, protocol: u8) -> bool {
        let scope = Scope { in_effect: self.0.in_effect.get(), protocol, takes_findings: false };
        let accepts = || self.schema().accepts_all(commands, self.version_in_effect());
        scope.run(|| contain_request("check", accepts)).unwrap_or(false)
    }

    /// Suspends the machine if one of the committed `commands` of `term` fails its check.
    #[inline]
    fn recheck<I>(&self, term: Term, commands: impl FnOnce() -> I) -> Result<(), Stopped>
    where
        I: IntoIterator<Item = (LogIndex, Bytes)>,
    {
        if self.0.in_effect.get().checked_term != term || !self.schema().is_rechecked_before_apply()
        {
            return Ok(());
        }
        let check = |(index, command)| recheck(&self.schema(), index, &command);
        self.call(|| "checked a command".to_owned(), || commands().into_iter().for_each(check))
    }

    /// Applies a no-op, which may have a [`Marker`].
    pub(crate) fn apply_noop(&self, entry: Apply<'_>) -> Result<(), Stopped> {
        if let Some(
            marker @ (Marker::Time(_)
            | Marker::Fire(_)
            | Marker::Feed
            | Marker::History(..)
            | Marker::Name(..)),
        ) = Marker::decode(entry.payload)
        {
            return self.apply_to_services(marker, entry);
        }
        let doing = || format!("migrated its state at entry {}", entry.index);
        let apply = || {
            let migrate = |version| {
                self.0.code.borrow_mut().migrate(version);
                Ok::<_, std::convert::Infallible>(())
            };
            let Ok(in_effect) = apply_marker(&self.schema(), entry, migrate);
            self.0.in_effect.set(in_effect);
        };
        self.with_effects(|| self.call(doing, apply))
    }

    /// Returns the reason why the machine is suspended, if it is.
    #[inline]
    pub(crate) fn suspended(&self) -> Option<Stopped> {
        self.0.suspended.borrow().clone()
    }

    /// Suspends the machine. If it is already suspended, the first reason stays.
    pub(crate) fn suspend(&self, reason: &str) -> Stopped {
        self.0.suspended.borrow_mut().get_or_insert_with(|| Stopped(reason.into())).clone()
    }

    /// Records what the machine has reported. Fails if that suspends it.
    pub(crate) fn note(&self, findings: Vec<Finding>) -> Result<(), Stopped> {
        let mut kept = self.0.findings.borrow_mut();
        for finding in findings {
            match finding {
                Finding::Sample(index, hash) => {
                    kept.get_or_insert_default().add_sample(index, hash.into())
                }
                Finding::Skipped(index, reason) => {
                    kept.get_or_insert_default().add_skip(index, reason)
                }
                Finding::Unreadable(cause) => {
                    return Err(self.suspend(&format!(
                        "{cause}; no data is lost: start this node with a program that can read it"
                    )));
                }
            }
        }
        Ok(())
    }

    pub(crate) fn digest(&self) -> Option<Digest> {
        let own = self.serve("digest", |machine| machine.digest()).ok()??;
        Some(
            self.services()
                .iter()
                .map(|services| services.digest(&self.schema()))
                .chain([own])
                .sum(),
        )
    }

    /// Records the digest of the whole state at `index`.
    pub(crate) fn note_state(&self, index: LogIndex, digest: Option<Digest>) {
        self.0.findings.borrow_mut().get_or_insert_default().digests.1 = Some((index, digest));
    }

    #[inline]
    pub(crate) fn has_findings(&self) -> bool {
        self.0.findings.borrow().is_some()
    }

    pub(crate) fn take_digests(&self) -> Digests {
        let mut kept = self.0.findings.borrow_mut();
        let digests = kept.as_mut().map(|it| std::mem::take(&mut it.digests));
        kept.take_if(|it| it.skips.is_none());
        digests.unwrap_or_default()
    }

    pub(crate) fn skips(&self) -> Option<Skips> {
        self.0.findings.borrow().as_ref()?.skips.clone()
    }
}

/// Takes the reply out of the shared reply buffer, leaving the buffer empty and with capacity for
/// the next reply.
#[inline]
pub(crate) fn take_reply(scratch: &mut BytesMut) -> Bytes {
    if scratch.is_empty() {
        return Bytes::new();
    }
    let reply = scratch.split().freeze();
    if scratch.capacity() < REPLY_SCRATCH_BYTES / 4 {
        scratch.reserve(REPLY_SCRATCH_BYTES);
    }
    reply
}

/// A state machine's snapshot stream, with panics contained.
pub(crate) struct MachineStream {
    machine: Machine,
    stream: Rc<RefCell<Box<dyn SnapshotStream>>>,
    /// The scope at the snapshot's index. The version may switch while the stream is filled.
    scope: Scope,
    /// The engine's own chunk, until it is written.
    header: Option<Vec<u8>>,
    /// The chunks of the services that are still to be written.
    services: Option<Chunks>,
}

impl MachineStream {
    /// Returns whether applying entries must pause until this snapshot catches up.
    pub(crate) fn is_behind(&self) -> bool {
        self.machine.is_snapshot_behind()
    }

    /// Fills the next chunk. Fails after any panic of the state machine, because the stream's data
    /// can no longer be trusted.
    pub(crate) fn fill(
        &mut self,
        chunk: &mut ChunkSink<'_>,
    ) -> Result<Result<bool, SnapshotError>, Stopped> {
        if let Some(header) = self.header.take() {
            return Ok(chunk.put(&header).map(|()| true).map_err(SnapshotError::from));
        }
        if let Some(services) = self.services.take() {
            return Ok(services.fill(chunk).map(|rest| {
                self.services = rest;
                true
            }));
        }
        let doing = || "wrote a snapshot".to_owned();
        let filled =
            self.machine.call(doing, || self.scope.run(|| self.stream.borrow_mut().fill(chunk)));
        if !self.machine.holds_queries() {
            self.machine.answer_held();
        }
        filled
    }
}

impl Drop for MachineStream {
    fn drop(&mut self) {
        // The stream goes first, or a query would complete a snapshot that has failed.
        drop(self.stream.replace(Box::new(crate::BufferedSnapshot::new(Vec::new()))));
        self.machine.answer_held();
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;
    use crate::ShardId;
    use crate::limits::PANIC_TEXT_BYTES_MAX;
    use crate::machine::panics::{is_panic_contained, is_request_panic};

    /// A state machine that panics on request, and counts its calls.
    #[derive(Default)]
    struct Fragile(Rc<Cell<u32>>);

    impl StateMachine for Fragile {
        fn apply(&mut self, entry: Apply<'_>, _: &mut BytesMut) {
            self.0.set(self.0.get() + 1);
            assert!(is_panic_contained());
            assert!(entry.payload.is_empty(), "can't digest {:?}", entry.payload);
        }

        fn query(&self, request: &Bytes, reply: &mut BytesMut) {
            self.0.set(self.0.get() + 1);
            assert!(request.is_empty(), "{} {}", is_request_panic(), "ü".repeat(1000));
            reply.extend_from_slice(b"fine");
        }

        fn frees_space(&self, _: &Bytes) -> bool {
            std::panic::panic_any(7)
        }

        fn prefetch(&self, _: &mut dyn Iterator<Item = &Bytes>) {
            panic!("no prefetching")
        }
    }

    #[test]
    fn a_panic_while_serving_a_request_fails_that_request_only() {
        let machine = Machine::new(Box::<Fragile>::default());
        let (mut reply, stone) = (BytesMut::new(), Bytes::from("stone"));
        for result in [machine.query(&stone, &mut reply), machine.read(&stone, &mut reply)] {
            let Err(Unanswered::Panicked(why)) = result else { panic!("{result:?}") };
            assert!(why.contains("true üü") && why.len() < PANIC_TEXT_BYTES_MAX + 50, "{why}");
        }
        assert!(!machine.frees_space(&stone));
        machine.prefetch(&mut std::iter::once(&stone));
        assert!(!is_request_panic() && machine.stopped().is_none());
        assert_eq!(machine.query(&Bytes::new(), &mut reply), Ok(()));
    }

    #[test]
    fn checks_may_use_the_text_form_after_an_upgrade_and_entries_after_its_marker() {
        let machine = Machine::new(Box::<Fragile>::default());
        let check = |_: &[u8]| scope::allows_text().then_some(1).ok_or(String::new());
        machine.mirror(&Schema::new(1).check(check), InEffect::INITIAL);
        assert_eq!([8, 9].map(|it| machine.check(&Bytes::new(), it).is_ok()), [false, true]);
        let allowed = [Marker::Checked, Marker::Text, Marker::Checked].map(|marker| {
            let (shard, index, term) = (ShardId(0), LogIndex(1), Term(1));
            machine.apply_noop(Apply { shard, index, term, payload: &marker.encode() }).unwrap();
            machine.call(String::new, scope::allows_text).unwrap()
        });
        assert_eq!(allowed, [false, true, true]);
    }

    #[test]
    fn a_panic_stops_the_machine_and_says_where_it_was() {
        let calls = Rc::new(Cell::new(0));
        let machine = Machine::new(Box::new(Fragile(calls.clone())));
        let (mut reply, nothing, stone) = (BytesMut::new(), Bytes::new(), Bytes::from("stone"));
        let entry =
            |payload| Apply { shard: ShardId(0), index: LogIndex(17), term: Term(3), payload };
        machine.apply(entry(&nothing), &mut reply).unwrap();
        assert_eq!(machine.stopped(), None);
        let stopped = machine.apply(entry(&stone), &mut reply).unwrap_err();
        assert!(!is_panic_contained());
        let text = stopped.to_string();
        assert!(text.contains("applied entry 17 of term 3: can't digest b\"stone\""), "{text}");
        assert_eq!(machine.stopped(), Some(&*text));

        assert_eq!(machine.query(&nothing, &mut reply), Err(Unanswered::Stopped(stopped.clone())));
        assert_eq!(machine.apply(entry(&nothing), &mut reply), Err(stopped.clone()));
        assert_eq!(machine.restore(Restore::Begin).unwrap_err(), stopped);
        assert!(machine.snapshot(0).is_err() && !machine.has_hook());
        assert_eq!(calls.get(), 2, "none of its code runs any more");
        assert!(reply.is_empty());
    }
}
