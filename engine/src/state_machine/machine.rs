//! A wrapper around a replica's state machine that contains its panics.
//!
//! The state machine is application code that runs on the core's thread. A panic in it means that
//! its state can no longer be trusted, but does not affect the log, the other shards or the core.
//! Every call therefore catches panics. After a panic the machine is *stopped*: none of its code
//! runs again, and the core halts the replica at the end of the turn (`Core::halt_if_panicked`).
//!
//! The exception is a call that serves one request through `&self`. It cannot have changed the
//! state, so its panic fails that request only.
//!
//! A panic outside these calls is a bug in Coracle with unknown effects, and is not caught. To exit
//! immediately in that case, as the server does, install a panic hook that checks
//! [`is_panic_contained`].
//!
//! With `panic = "abort"` in the profile, any panic ends the process.

use std::any::Any;
use std::cell::{Cell, OnceCell, RefCell};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::rc::{Rc, Weak};
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use thiserror::Error;

use crate::hook::{HookCall, HookTimes, LeaderHook};
use crate::layer::Layer;
use crate::limits::{PANIC_TEXT_BYTES_MAX, REPLY_SCRATCH_BYTES};
use crate::prefetch::{Depth, prefetch, prefetch_start};
use crate::state_machine::ChunkSink;
use crate::{Apply, ApplyRun, Restore, SnapshotError, SnapshotStream, StateMachine};

thread_local! {
    static CONTAINED: Cell<bool> = const { Cell::new(false) };
    static IN_REQUEST: Cell<bool> = const { Cell::new(false) };
    /// Panics that failed a request on this core.
    static REQUEST_PANICS: Cell<u64> = const { Cell::new(0) };
}

/// Returns true if a panic on this thread would now fail one request only. The core logs such
/// panics at a limited rate, so a panic hook may skip them.
#[must_use]
pub fn is_request_panic() -> bool {
    IN_REQUEST.get()
}

/// Returns true if [`contain_panic`] would now catch a panic on this thread. Intended for panic
/// hooks.
#[must_use]
pub fn is_panic_contained() -> bool {
    CONTAINED.get()
}

/// Runs application code, such as a state machine, and catches its panics. State that a panic
/// interrupted must not be used again.
///
/// # Errors
/// Returns the panic message.
pub fn contain_panic<T>(code: impl FnOnce() -> T) -> Result<T, String> {
    let before = CONTAINED.replace(true);
    let result = catch_unwind(AssertUnwindSafe(code));
    CONTAINED.set(before);
    result.map_err(|panic| {
        let text = text_of(&*panic);
        // The panic payload is an application value, so dropping it may panic again.
        if let Err(again) = catch_unwind(AssertUnwindSafe(|| drop(panic))) {
            std::mem::forget(again);
        }
        text
    })
}

/// Runs a call of [`StateMachine::prefetch`]. It is only a hint, so its panic is logged and
/// otherwise ignored.
pub(super) fn contain_hint(prefetch: impl FnOnce()) {
    let _ = contain_request("prefetch", prefetch);
}

/// Runs `method` of a state machine for one request.
pub(crate) fn contain_request<T>(
    method: &'static str,
    code: impl FnOnce() -> T,
) -> Result<T, Unanswered> {
    let before = IN_REQUEST.replace(true);
    let result = contain_panic(code);
    IN_REQUEST.set(before);
    result.map_err(|text| request_panicked(method, &text))
}

fn text_of(panic: &(dyn Any + Send)) -> String {
    let text = panic.downcast_ref::<&str>().map(|text| (*text).to_owned());
    text.or_else(|| panic.downcast_ref::<String>().cloned())
        .unwrap_or_else(|| "a panic without a message".to_owned())
}

/// The error from a state machine that has panicked, in this call or earlier.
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

struct Inner {
    stopped: OnceCell<Stopped>,
    code: RefCell<Box<dyn StateMachine>>,
    /// The snapshot in progress.
    stream: RefCell<Weak<RefCell<Box<dyn SnapshotStream>>>>,
    layers: Box<[Layer]>,
}

impl Machine {
    pub(crate) fn new(machine: Box<dyn StateMachine>) -> Self {
        Self::with_layers(machine, Vec::new())
    }

    pub(crate) fn with_layers(machine: Box<dyn StateMachine>, layers: Vec<Layer>) -> Self {
        let (code, stream) = (RefCell::new(machine), RefCell::default());
        Self(Rc::new(Inner { stopped: OnceCell::new(), code, stream, layers: layers.into() }))
    }

    /// Returns the state machine's layers, outermost first.
    pub(crate) fn layers(&self) -> &[Layer] {
        &self.0.layers
    }

    /// Prefetches this wrapper and the state machine's own struct into the CPU cache.
    pub(crate) fn prefetch_state(&self, depth: Depth) {
        match depth {
            Depth::Slot => {}
            Depth::OnePointer => prefetch(&*self.0),
            Depth::TwoPointers => {
                if let Ok(code) = self.0.code.try_borrow() {
                    prefetch_start(&**code);
                }
            }
        }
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
        contain_panic(code).map_err(|text| self.stop(&doing(), &text))
    }

    #[inline]
    fn check_running(&self) -> Result<(), Stopped> {
        self.0.stopped.get().map_or(Ok(()), |stopped| Err(stopped.clone()))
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
        self.call(doing, || self.0.code.borrow_mut().apply(entry, reply))
    }

    pub(crate) fn apply_unanswered(
        &self,
        entry: Apply<'_>,
        scratch: &mut BytesMut,
    ) -> Result<(), Stopped> {
        let doing = || format!("applied entry {} of term {}", entry.index, entry.term);
        self.call(doing, || self.0.code.borrow_mut().apply_unanswered(entry, scratch))
    }

    /// Offers the machine the next `count` entries of `run`.
    pub(crate) fn apply_run(
        &self,
        run: &mut ApplyRun<'_>,
        count: u64,
        scratch: &mut BytesMut,
    ) -> Result<(), Stopped> {
        self.check_running()?;
        let (first, count) = (run.next_index(), usize::try_from(count).unwrap_or(usize::MAX));
        let apply = |run: &mut ApplyRun<'_>| self.0.code.borrow_mut().apply_run(run, scratch);
        let outcome = contain_panic(|| run.narrow(count, 0, apply));
        scratch.clear();
        outcome.map(drop).map_err(|text| {
            let index = run.next_index().prev().max(first);
            self.stop(&format!("applied entry {index} of term {}", run.term()), &text)
        })
    }

    /// Runs `method` of the machine for one request. A panic does not stop the machine.
    fn serve<T>(
        &self,
        method: &'static str,
        code: impl FnOnce(&dyn StateMachine) -> T,
    ) -> Result<T, Unanswered> {
        self.check_running().map_err(Unanswered::Stopped)?;
        contain_request(method, || code(&**self.0.code.borrow()))
    }

    pub(crate) fn query(&self, request: &Bytes, reply: &mut BytesMut) -> Result<(), Unanswered> {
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
        self.call(doing, || self.0.code.borrow().memory_bytes())
    }

    /// Returns the memory growth that `payload` causes, or the payload's length if the state
    /// machine panics.
    pub(crate) fn memory_growth(&self, payload: &Bytes) -> u64 {
        let growth = self.serve("memory_growth", |machine| machine.memory_growth(payload));
        growth.unwrap_or(payload.len().max(1) as u64)
    }

    pub(crate) fn prefetch(&self, payloads: &mut dyn Iterator<Item = &Bytes>) {
        // Prefetching is only a hint, so a failure is ignored.
        let _ = self.serve("prefetch", |machine| machine.prefetch(payloads));
    }

    pub(crate) fn restore(&self, part: Restore<'_>) -> Result<Result<(), SnapshotError>, Stopped> {
        let doing = || "restored a snapshot".to_owned();
        self.call(doing, || self.0.code.borrow_mut().restore(part))
    }

    pub(crate) fn snapshot(&self) -> Result<Result<MachineStream, SnapshotError>, Stopped> {
        let doing = || "began a snapshot".to_owned();
        let stream = self.call(doing, || self.0.code.borrow_mut().snapshot())?;
        Ok(stream.map(|stream| {
            let stream = Rc::new(RefCell::new(stream));
            self.0.stream.replace(Rc::downgrade(&stream));
            MachineStream { machine: self.clone(), stream }
        }))
    }

    pub(crate) fn is_self_contained(&self) -> bool {
        self.serve("is_self_contained", |machine| machine.is_self_contained()).unwrap_or(false)
    }

    /// Drops the state machine, and continues with `new`, which must have the same layers.
    pub(crate) fn replace(&self, new: Box<dyn StateMachine>) {
        let old = self.0.code.replace(new);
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

    pub(crate) fn has_hook(&self) -> bool {
        self.hook(|_| ()).is_some()
    }

    /// Returns the hook's schedule, which is empty without a hook.
    pub(crate) fn hook_times(&self) -> HookTimes {
        self.hook(|hook| hook.times()).unwrap_or(HookTimes::NEVER)
    }

    pub(crate) fn call_hook(&self, call: HookCall) -> Vec<Bytes> {
        self.hook(|hook| hook.call(call)).unwrap_or_default()
    }

    fn hook<T>(&self, ask: impl FnOnce(&dyn LeaderHook) -> T) -> Option<T> {
        let doing = || "ran its leader hook".to_owned();
        self.call(doing, || self.0.code.borrow().hook().map(ask)).ok().flatten()
    }
}

/// Describes a panic for the client. Logs only the 1st, 2nd, 4th, 8th ... such panic on this core.
#[cold]
fn request_panicked(method: &str, text: &str) -> Unanswered {
    let end = (0..=PANIC_TEXT_BYTES_MAX).rev().find(|end| text.is_char_boundary(*end));
    let why = format!("the state machine failed in `{method}`: {}", &text[..end.unwrap_or(0)]);
    let count = REQUEST_PANICS.get() + 1;
    REQUEST_PANICS.set(count);
    if count.is_power_of_two() {
        tracing::warn!(
            count,
            "{why}; the replica keeps serving, and this is logged whenever the count doubles"
        );
    }
    Unanswered::Panicked(why)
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
        let doing = || "wrote a snapshot".to_owned();
        self.machine.call(doing, || self.stream.borrow_mut().fill(chunk))
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;
    use crate::{LogIndex, ShardId, Term};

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
        assert!(machine.snapshot().is_err() && !machine.has_hook());
        assert_eq!(calls.get(), 2, "none of its code runs any more");
        assert!(reply.is_empty());
    }
}
