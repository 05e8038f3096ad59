//! The state machine of one replica, and what comes of it when its code panics.
//!
//! That code belongs to the embedder and runs on the core's thread, between the core's own. A panic in it says that this
//! state can't be trusted any more; it says nothing against the log, the other shards or the core. So each call of it is
//! a border at which panics end: the machine is *stopped* from then on, none of its code runs any more, and the core
//! halts the replica at the end of the turn ([`Core::halt_stopped`]).
//!
//! A panic outside of such a call is a bug of Coracle, and nobody knows what it leaves behind: it is not caught. A
//! program that wants to end at once then, as the server does, has a panic hook that asks [`is_panic_contained`].
//!
//! None of this works where panics abort (`panic = "abort"` in the profile): there the process ends.

use std::any::Any;
use std::cell::{Cell, OnceCell, RefCell};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::rc::Rc;

use bytes::{Bytes, BytesMut};
use thiserror::Error;

use crate::hook::{HookCall, HookTimes, LeaderHook};
use crate::limits::REPLY_SCRATCH_BYTES;
use crate::state_machine::ChunkSink;
use crate::{Apply, Restore, SnapshotError, SnapshotStream, StateMachine};

thread_local! {
    static CONTAINED: Cell<bool> = const { Cell::new(false) };
}

/// Whether a panic on this thread would now be caught by [`contain_panic`]. For panic hooks.
#[must_use]
pub fn is_panic_contained() -> bool {
    CONTAINED.get()
}

/// Runs code that is not ours, such as that of a state machine. What a panic of it has left half done must not be used
/// again.
///
/// # Errors
/// The text of the panic.
pub fn contain_panic<T>(code: impl FnOnce() -> T) -> Result<T, String> {
    let before = CONTAINED.replace(true);
    let result = catch_unwind(AssertUnwindSafe(code));
    CONTAINED.set(before);
    result.map_err(|panic| {
        let text = text_of(&*panic);
        std::mem::forget(panic); // it is not ours either, and might panic when it is dropped
        text
    })
}

fn text_of(panic: &(dyn Any + Send)) -> String {
    let text = panic.downcast_ref::<&str>().map(|text| (*text).to_owned());
    text.or_else(|| panic.downcast_ref::<String>().cloned())
        .unwrap_or_else(|| "a panic without a text".to_owned())
}

/// The code of a state machine has panicked, now or before.
#[derive(Clone, Debug, Error, PartialEq, Eq)]
#[error("{0}")]
pub(crate) struct Stopped(Rc<str>);

/// A state machine, shared with the tasks that restore it or write its snapshot.
#[derive(Clone)]
pub(crate) struct Machine(Rc<Inner>);

struct Inner {
    stopped: OnceCell<Stopped>,
    code: RefCell<Box<dyn StateMachine>>,
}

impl Machine {
    pub(crate) fn new(machine: Box<dyn StateMachine>) -> Self {
        Self(Rc::new(Inner { stopped: OnceCell::new(), code: RefCell::new(machine) }))
    }

    /// Why it is stopped, if it is.
    pub(crate) fn stopped(&self) -> Option<&str> {
        self.0.stopped.get().map(|Stopped(reason)| &**reason)
    }

    /// Runs `code`, which belongs to the machine, unless it is stopped. `doing` says what for, should it panic.
    fn call<T>(
        &self,
        doing: impl FnOnce() -> String,
        code: impl FnOnce() -> T,
    ) -> Result<T, Stopped> {
        if let Some(stopped) = self.0.stopped.get() {
            return Err(stopped.clone());
        }
        contain_panic(code).map_err(|text| {
            let reason = format!(
                "its state machine panicked while it {}: {text}; its log and its snapshots are as they were: start \
                 this node with a program whose state machine does not",
                doing()
            );
            self.0.stopped.get_or_init(|| Stopped(reason.into())).clone()
        })
    }

    pub(crate) fn apply(&self, entry: Apply<'_>, reply: &mut BytesMut) -> Result<(), Stopped> {
        let doing = || format!("applied entry {} of term {}", entry.index, entry.term);
        self.call(doing, || self.0.code.borrow_mut().apply(entry, reply))
    }

    pub(crate) fn query(&self, request: &Bytes, reply: &mut BytesMut) -> Result<(), Stopped> {
        let doing = || "answered a query".to_owned();
        self.call(doing, || self.0.code.borrow().query(request, reply))
    }

    pub(crate) fn read(&self, payload: &Bytes, reply: &mut BytesMut) -> Result<(), Stopped> {
        let doing = || "answered a read".to_owned();
        self.call(doing, || self.0.code.borrow().read(payload, reply))
    }

    pub(crate) fn frees_space(&self, payload: &Bytes) -> bool {
        let doing = || "was asked whether a proposal gives space back".to_owned();
        self.call(doing, || self.0.code.borrow().frees_space(payload)).unwrap_or(false)
    }

    pub(crate) fn memory_bytes(&self) -> Result<u64, Stopped> {
        let doing = || "reported its size".to_owned();
        self.call(doing, || self.0.code.borrow().memory_bytes())
    }

    /// A stopped machine gives the largest growth, so that the proposal that stopped it stays out of the log.
    pub(crate) fn memory_growth(&self, payload: &Bytes) -> u64 {
        let doing = || "estimated the growth of a proposal".to_owned();
        self.call(doing, || self.0.code.borrow().memory_growth(payload)).unwrap_or(u64::MAX)
    }

    pub(crate) fn prefetch(&self, payloads: &mut dyn Iterator<Item = &Bytes>) {
        let doing = || "looked at what comes next".to_owned();
        // Whoever asks next is told if it is stopped.
        let _ = self.call(doing, || self.0.code.borrow().prefetch(payloads));
    }

    pub(crate) fn restore(&self, part: Restore<'_>) -> Result<Result<(), SnapshotError>, Stopped> {
        let doing = || "restored a snapshot".to_owned();
        self.call(doing, || self.0.code.borrow_mut().restore(part))
    }

    pub(crate) fn snapshot(&self) -> Result<Result<MachineStream, SnapshotError>, Stopped> {
        let doing = || "began a snapshot".to_owned();
        let stream = self.call(doing, || self.0.code.borrow_mut().snapshot())?;
        Ok(stream.map(|stream| MachineStream { machine: self.clone(), stream }))
    }

    pub(crate) fn has_hook(&self) -> bool {
        self.hook(|_| ()).is_some()
    }

    /// When the hook wants to be called, if there is one.
    pub(crate) fn hook_times(&self) -> HookTimes {
        self.hook(|hook| hook.times()).unwrap_or(HookTimes::NEVER)
    }

    pub(crate) fn call_hook(&self, call: HookCall) -> Vec<Bytes> {
        self.hook(|hook| hook.call(call)).unwrap_or_default()
    }

    fn hook<T>(&self, ask: impl FnOnce(&dyn LeaderHook) -> T) -> Option<T> {
        let doing = || "was asked for what its hook wants".to_owned();
        self.call(doing, || self.0.code.borrow().hook().map(ask)).ok().flatten()
    }
}

/// Takes a reply out of the buffer that state machines write into, and leaves that empty, with room for the next.
pub(crate) fn take_reply(scratch: &mut BytesMut) -> Bytes {
    let reply = scratch.split().freeze();
    if scratch.capacity() < REPLY_SCRATCH_BYTES / 4 {
        scratch.reserve(REPLY_SCRATCH_BYTES);
    }
    reply
}

/// A snapshot on its way out of a state machine.
pub(crate) struct MachineStream {
    machine: Machine,
    stream: Box<dyn SnapshotStream>,
}

impl MachineStream {
    /// The next chunk. Once the machine has panicked, wherever, what the stream would show is not to be trusted either.
    pub(crate) fn fill(
        &mut self,
        chunk: &mut ChunkSink<'_>,
    ) -> Result<Result<bool, SnapshotError>, Stopped> {
        let doing = || "wrote a snapshot".to_owned();
        self.machine.call(doing, || self.stream.fill(chunk))
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;
    use crate::{LogIndex, ShardId, Term};

    /// Panics when it is told to, and counts how often it is called.
    #[derive(Default)]
    struct Fragile(Rc<Cell<u32>>);

    impl StateMachine for Fragile {
        fn apply(&mut self, entry: Apply<'_>, _: &mut BytesMut) {
            self.0.set(self.0.get() + 1);
            assert!(is_panic_contained());
            assert!(entry.payload.is_empty(), "can't digest {:?}", entry.payload);
        }

        fn query(&self, _: &Bytes, reply: &mut BytesMut) {
            self.0.set(self.0.get() + 1);
            reply.extend_from_slice(b"fine");
        }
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

        assert_eq!(machine.query(&nothing, &mut reply), Err(stopped.clone()));
        assert_eq!(machine.apply(entry(&nothing), &mut reply), Err(stopped.clone()));
        assert_eq!(machine.restore(Restore::Begin).unwrap_err(), stopped);
        assert!(machine.snapshot().is_err() && !machine.has_hook());
        assert_eq!(calls.get(), 2, "none of its code runs any more");
        assert!(reply.is_empty());
    }
}
