//! [`HostedMachine`]: runs a replica's [`Applier`] on its core, and contains the panics of its state machine.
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
//!
//! For a machine on disk, this holds a stand-in, and a copy of what the core needs between two jobs.

mod findings;
mod load;
mod requests;
mod snapshots;

use std::cell::{Cell, OnceCell, Ref, RefCell};
use std::rc::{Rc, Weak};
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use coracle_base::LogIndex;
use coracle_base::panics::contain_panic;
use coracle_raft::EntryRun;
use coracle_wal::prefetch;
use smallvec::SmallVec;
use thiserror::Error;

use self::findings::Findings;
use self::load::Load;
pub use self::requests::Unanswered;
pub use self::snapshots::MachineStream;
use self::snapshots::OpenSnapshot;
use crate::apply::lookahead::{Recorded, Terms};
use crate::apply::upgrade::{Found, Steps, Task};
use crate::apply::{Applier, EntryFormat};
use crate::feed::{Feed, Retention};
use crate::limits::REPLY_SCRATCH_BYTES;
use crate::machine::contract::{Apply, StateMachine};
use crate::machine::durable::MachineError;
use crate::machine::hook::{HookCall, HookTimes};
use crate::machine::layer::Layer;
use crate::machine::replies::RunReplies;
use crate::machine::run::{ApplyRun, Pace};
use crate::machine::versions::scope::{self, Scope};
use crate::machine::versions::{InEffect, Marker, Rules, Schema};
use crate::memory::Fullness;
use crate::services::{DueTimers, Services};

type MemoryApplier = Applier<Box<dyn StateMachine>>;

/// Puts the machine of a factory inside the wrappers that read its shard's entries.
pub type Wrap = fn(Box<dyn StateMachine>) -> Box<dyn StateMachine>;

/// The error from a state machine that is stopped or suspended, by this call or earlier.
#[derive(Clone, Debug, Error, PartialEq, Eq)]
#[error("{0}")]
pub struct Stopped(Arc<str>);

/// A state machine, shared with the tasks that restore it or write its snapshot.
#[derive(Clone)]
pub struct HostedMachine(Rc<Hosted>);

struct Hosted {
    applier: RefCell<MemoryApplier>,
    layers: SmallVec<Layer, 8>,
    wrap: Wrap,
    faults: OnceCell<Box<Faults>>,
    findings: RefCell<Option<Box<Findings>>>,
    snapshot: RefCell<Weak<OpenSnapshot>>,
    feed: OnceCell<Box<Feed>>,
    load: Load,
    /// Whether the schema is the machine's own. One that has failed to open has not described itself.
    is_described: Cell<bool>,
    /// Whether the shard fails its rehearsal, and an operator has excluded it from the upgrade.
    is_left_behind: Cell<bool>,
    fullness: Cell<Fullness>,
    has_outdated_log: Cell<bool>,
    last_replayed: Cell<LogIndex>,
    large_field_bytes: Cell<Option<std::num::NonZeroU32>>,
}

#[derive(Default)]
struct Faults {
    stopped: OnceCell<Stopped>,
    suspended: RefCell<Option<Stopped>>,
}

impl HostedMachine {
    /// Hosts `machine` without sessions or other layers.
    pub fn new(machine: Box<dyn StateMachine>) -> Self {
        Self::with_format(machine, EntryFormat::default(), &[])
    }

    /// Starts to load the applier into the CPU's cache.
    #[inline]
    pub fn prefetch_applier(&self) {
        prefetch::start_of(&*self.0);
    }

    /// Starts to load the parts that each call needs. That reads the applier, so it follows [`Self::prefetch_applier`].
    #[inline]
    pub fn prefetch_parts(&self) {
        let applier = self.applier();
        prefetch::start_of(&*applier.state);
        if let Some(sessions) = applier.sessions.as_deref() {
            prefetch::start_of(sessions);
        }
        if let Some(lookahead) = applier.lookahead.as_deref() {
            prefetch::start_of(lookahead);
        }
    }

    /// Starts to load the session that the next entry is likely to use. It follows [`Self::prefetch_parts`].
    #[inline]
    pub fn prefetch_session(&self) {
        if let Some(sessions) = &self.applier().sessions {
            sessions.table.prefetch();
        }
    }

    /// Hosts `machine`, which has the `inner` layers of its own.
    pub fn with_format(
        machine: Box<dyn StateMachine>,
        format: EntryFormat,
        inner: &[Layer],
    ) -> Self {
        Self::wrapped(machine, std::convert::identity, format, inner)
    }

    /// Hosts `machine`, and any that replaces it, inside `wrap`. The result has the `inner` layers.
    pub fn wrapped(
        machine: Box<dyn StateMachine>,
        wrap: Wrap,
        format: EntryFormat,
        inner: &[Layer],
    ) -> Self {
        let host = Self(Rc::new(Hosted {
            applier: RefCell::new(Applier::new(wrap(machine), (), format)),
            wrap,
            layers: format
                .sessions
                .iter()
                .chain(&format.client_timers)
                .chain(inner)
                .copied()
                .collect(),
            faults: OnceCell::new(),
            findings: RefCell::default(),
            snapshot: RefCell::default(),
            feed: OnceCell::new(),
            is_left_behind: Cell::new(false),
            fullness: Cell::new(Fullness::HasRoom),
            has_outdated_log: Cell::new(false),
            last_replayed: Cell::default(),
            large_field_bytes: Cell::default(),
            load: Load::default(),
            is_described: Cell::new(false),
        }));
        // A failure stops the machine.
        let result = host.call("described its schema", |it| it.schema = it.describe());
        host.0.is_described.set(result.is_ok());
        host
    }

    /// Makes this the stand-in for a durable machine, whose schema is unknown until it is
    /// [mirrored](Self::mirror).
    pub fn into_stand_in(self) -> Self {
        self.0.is_described.set(false);
        self
    }

    /// Returns true if the machine is out of service, and has never told its version.
    pub fn has_failed_to_open(&self) -> bool {
        !self.0.is_described.get() && self.check_running().is_err()
    }

    /// Borrows the applier, which holds the machine.
    #[inline]
    pub fn applier(&self) -> Ref<'_, MemoryApplier> {
        self.0.applier.borrow()
    }

    /// Returns the measure of the work that the machine has done.
    #[inline]
    pub fn load(&self) -> &Load {
        &self.0.load
    }

    /// Returns the state machine's layers, outermost first.
    pub fn layers(&self) -> &[Layer] {
        &self.0.layers
    }

    /// Returns the wrappers that a second instance of the machine needs.
    pub fn wrap(&self) -> Wrap {
        self.0.wrap
    }

    /// Borrows the machine's schema.
    #[inline]
    pub fn schema(&self) -> Ref<'_, Schema> {
        Ref::map(self.applier(), |applier| &applier.schema)
    }

    /// Returns the newest version that the machine supports.
    #[inline]
    pub fn supported_version(&self) -> u32 {
        self.schema().version()
    }

    /// Returns the version under which entries are applied.
    #[inline]
    pub fn version_in_effect(&self) -> u32 {
        self.applier().in_effect.version
    }

    /// Returns the rules that hold after the last applied entry.
    #[inline]
    pub fn rules(&self) -> Rules {
        self.applier().in_effect.rules
    }

    /// Returns true if it has applied the marker that precedes a leader's checked commands.
    pub fn was_checked(&self) -> bool {
        self.applier().in_effect.checked_term > coracle_base::Term(0)
    }

    /// Returns true if the program has a version that is not in effect.
    #[inline]
    pub fn is_ahead(&self) -> bool {
        let applier = self.applier();
        applier.schema.version() > applier.in_effect.version
    }

    /// Returns whether the machine has steps of an upgrade left.
    #[inline]
    pub fn steps(&self) -> Steps {
        self.applier().steps
    }

    /// Borrows the services, if the shard has any.
    #[inline]
    pub fn services(&self) -> Option<Ref<'_, Services>> {
        Ref::filter_map(self.applier(), |applier| applier.services.as_deref()).ok()
    }

    /// Copies the state of the durable machine that this one stands in for.
    pub fn mirror(&self, schema: &Schema, in_effect: InEffect, steps: Steps) {
        let mut applier = self.0.applier.borrow_mut();
        (applier.schema, applier.in_effect, applier.steps) = (schema.clone(), in_effect, steps);
        self.0.is_described.set(true);
    }

    /// Lets clients read and change the shard's feed, even before it has an event.
    pub fn offer_feed(&self, retention: Option<Retention>) {
        let mut applier = self.0.applier.borrow_mut();
        (applier.offers_empty_feed, applier.retention) = (true, retention.map(Box::new));
    }

    /// Returns true if clients can read and change the shard's feed.
    #[inline]
    pub fn offers_feed(&self) -> bool {
        self.applier().offers_feed()
    }

    /// Returns the readers' side of the feed.
    pub fn feed(&self) -> &Feed {
        self.0.feed.get_or_init(Box::default)
    }

    /// Shows the readers the feed of `services` as of its last commit, or that there is none.
    pub fn publish(&self, services: Option<&mut Services>) {
        if let Some(feed) = services.and_then(Services::feed_mut) {
            self.feed().publish(Some(feed.retained().clone()), feed.take_appended());
        } else if let Some(readers) = self.0.feed.get() {
            readers.publish(None, None);
        }
    }

    /// Returns true if a reader has ever waited for this replica's feed.
    pub fn is_followed(&self) -> bool {
        self.0.feed.get().is_some_and(|feed| feed.is_followed())
    }

    /// Makes the waiting readers ask again.
    pub fn interrupt_readers(&self) {
        self.0.feed.get().inspect(|feed| feed.interrupt());
    }
}

/// Stopping and suspending.
impl HostedMachine {
    /// Returns the reason why the state machine stopped, if it did.
    pub fn stopped(&self) -> Option<&str> {
        self.0.faults.get()?.stopped.get().map(|Stopped(reason)| &**reason)
    }

    /// Returns the reason why the machine is suspended, if it is.
    #[inline]
    pub fn suspended(&self) -> Option<Stopped> {
        self.0.faults.get()?.suspended.borrow().clone()
    }

    /// Suspends the machine. If it is already suspended, the first reason stays.
    pub fn suspend(&self, reason: &str) -> Stopped {
        self.faults().suspended.borrow_mut().get_or_insert_with(|| Stopped(reason.into())).clone()
    }

    /// Fails if the machine is stopped or suspended.
    #[inline]
    pub fn check_running(&self) -> Result<(), Stopped> {
        let Some(faults) = self.0.faults.get() else { return Ok(()) };
        faults.stopped.get().cloned().or_else(|| self.suspended()).map_or(Ok(()), Err)
    }

    fn faults(&self) -> &Faults {
        self.0.faults.get_or_init(Box::default)
    }

    fn end_suspension(&self) {
        self.0.faults.get().and_then(|faults| faults.suspended.take());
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
    pub fn stop_because(&self, reason: &str) -> Stopped {
        self.faults().stopped.get_or_init(|| Stopped(reason.into())).clone()
    }

    /// Runs `code` unless the machine has stopped. `doing` describes it in case it panics.
    #[inline]
    fn call<T>(
        &self,
        doing: &str,
        code: impl FnOnce(&mut MemoryApplier) -> T,
    ) -> Result<T, Stopped> {
        self.check_running()?;
        self.enter(code)?.map_err(|text| self.stop(doing, &text))
    }

    /// Runs `code`, and takes the machine's findings. The inner error is a panic's message.
    #[inline]
    fn enter<T>(
        &self,
        code: impl FnOnce(&mut MemoryApplier) -> T,
    ) -> Result<Result<T, String>, Stopped> {
        let applier = &mut *self.0.applier.borrow_mut();
        let result = Scope::new(applier.in_effect).run(|| contain_panic(|| code(applier)));
        if scope::has_findings() {
            self.note(scope::take_findings())?;
        }
        Ok(result)
    }

    /// Like [`HostedMachine::enter`], for `code` that changes the state.
    #[inline]
    fn change(
        &self,
        code: impl FnOnce(&mut MemoryApplier) -> Result<(), MachineError>,
    ) -> Result<Result<(), String>, Stopped> {
        self.check_running()?;
        let result = self.enter(|applier| {
            if let Err(error) = code(applier).and_then(|()| self.commit(applier)) {
                self.stop_because(&format!("its feed failed: {error}"));
            }
        });
        self.check_running()?;
        result
    }

    /// Ends a change, and shows its result to the readers.
    #[inline]
    fn commit(&self, applier: &mut MemoryApplier) -> Result<(), MachineError> {
        applier.may_have_gauges = true;
        if applier.has_changed_services {
            applier.services_mut().commit_in_memory()?;
            applier.has_changed_services = false;
            self.publish(applier.services.as_deref_mut());
        }
        Ok(())
    }
}

/// Applying entries. The methods are like those of the [`Applier`].
impl HostedMachine {
    /// Applies one command, and appends its result to `reply`. A failure stops the machine.
    pub fn apply(
        &self,
        entry: Apply<'_>,
        is_answered: bool,
        reply: &mut BytesMut,
    ) -> Result<(), Stopped> {
        self.change(|applier| applier.apply(entry, is_answered, reply))?.map_err(|text| {
            self.stop(&format!("applied entry {} of term {}", entry.index, entry.term), &text)
        })
    }

    /// Applies entries from `run`, and adds their results to `replies`. A failure stops the
    /// machine.
    pub fn apply_run(
        &self,
        run: &mut ApplyRun<'_>,
        count: u64,
        replies: Option<&mut RunReplies>,
        scratch: &mut BytesMut,
    ) -> Result<(), Stopped> {
        let (first, count) = (run.next_index(), usize::try_from(count).unwrap_or(usize::MAX));
        self.change(|applier| applier.apply_run(run, count, replies, scratch))?.map_err(|text| {
            let index = run.next_index().prev().max(first);
            self.stop(&format!("applied entry {index} of term {}", run.term()), &text)
        })
    }

    /// Applies an entry that has no command but may hold a [`Marker`]. A failure stops the machine.
    pub fn apply_noop(&self, entry @ Apply { index, .. }: Apply<'_>) -> Result<(), Stopped> {
        let doing = || match Marker::decode(entry.payload) {
            Some(Marker::Fire(_)) => format!("applied the timer that entry {index} fired"),
            _ => format!("migrated its state at entry {index}"),
        };
        self.change(|applier| applier.apply_marker(entry, &mut BytesMut::new()))?
            .map_err(|it| self.stop(&doing(), &it))
    }

    /// Runs held entries ahead of the commit. A failure stops the machine.
    pub fn run_ahead(
        &self,
        applied: LogIndex,
        held: &[EntryRun],
        terms: &Terms,
        pace: Pace<'_>,
    ) -> Result<Recorded, Stopped> {
        self.call("ran commands", |applier| applier.run_ahead(applied, held, terms, pace))?
            .map_err(|error| self.stop_because(&format!("its services failed: {error}")))
    }

    /// Frees the part of the lookahead that is `applied`, or all of it without an index.
    #[inline]
    pub fn trim_lookahead(&self, applied: Option<LogIndex>) {
        if self.applier().lookahead.is_some() {
            // Only a panic can make this fail in memory, and that stops the machine.
            let _ = self.call("was dropped", |applier| match applied {
                Some(applied) => applier.advance_lookahead(applied),
                None => applier.end_lookahead(),
            });
        }
    }

    /// Does `task`. A failure of the feed stops the machine.
    pub fn run_task(&self, task: Task) -> Result<Found, Stopped> {
        self.call("prepared an upgrade", |applier| applier.run_task(task))?
            .map_err(|error| self.stop_because(&format!("its feed failed: {error}")))
    }

    /// Tells the feed the wall clock, before entries are applied.
    pub fn note_clock(&self, unix_ms: u64) {
        self.0.applier.borrow_mut().feed_mut().into_iter().for_each(|it| it.note_clock(unix_ms));
    }

    /// Drops the state machine, and continues with `new`, which must be from the same factory.
    pub fn replace(&self, new: Box<dyn StateMachine>) {
        self.answer_held();
        self.end_suspension();
        self.0.findings.take();
        self.0.last_replayed.take();
        self.0.large_field_bytes.take();
        let new = self.wrap()(new);
        let old = std::mem::replace(&mut self.0.applier.borrow_mut().state, new);
        self.0.applier.borrow_mut().reset();
        // A failure stops the machine.
        let _ = self.change(Applier::clear_services);
        let _ = self.call("described its schema", Applier::review);
        let _ = self.call("was dropped", |_| drop(old));
        self.interrupt_readers();
    }

    /// Returns the memory that the state uses.
    pub fn memory_bytes(&self) -> Result<u64, Stopped> {
        self.call("reported its size", |applier| applier.memory_bytes())
    }

    /// Returns true if the shard has a leader hook and has not stopped.
    pub fn has_hook(&self) -> bool {
        self.call("ran its leader hook", |applier| applier.has_hook()).unwrap_or(false)
    }

    /// Returns the times at which the leader hook wants to be called.
    pub fn hook_times(&self) -> HookTimes {
        self.call("ran its leader hook", |applier| applier.hook_times()).unwrap_or(HookTimes::NEVER)
    }

    /// Calls the leader hook. Returns the payloads to propose, and the timers to fire.
    pub fn call_hook(&self, call: (HookCall, usize)) -> (Vec<Bytes>, Option<DueTimers>) {
        self.call("ran its leader hook", |applier| applier.call_hook(call, false))
            .unwrap_or_default()
    }
}

/// Takes the reply out of the shared reply buffer, leaving the buffer empty and with capacity for
/// the next reply.
#[inline]
pub fn take_reply(scratch: &mut BytesMut) -> Bytes {
    if scratch.is_empty() {
        return Bytes::new();
    }
    let reply = scratch.split().freeze();
    if scratch.capacity() < REPLY_SCRATCH_BYTES / 4 {
        scratch.reserve(REPLY_SCRATCH_BYTES);
    }
    reply
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use std::cell::Cell;

    use coracle_base::limits::PANIC_TEXT_BYTES_MAX;
    use coracle_base::panics::{is_panic_contained, is_request_panic};
    use coracle_base::{Payloads, ShardId, Term};

    use super::*;
    use crate::machine::contract::Restore;
    use crate::services::effects;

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
    fn a_suspended_machine_has_told_its_version_unless_it_never_opened() {
        let new = || HostedMachine::new(Box::<Fragile>::default());
        let machines = [new(), new().into_stand_in(), new().into_stand_in()];
        machines[1].mirror(&Schema::new(1), InEffect::INITIAL, Steps::None);
        assert!(!machines.iter().any(HostedMachine::has_failed_to_open));
        machines.iter().for_each(|machine| drop(machine.suspend("it cannot read a command")));
        assert_eq!(machines.map(|machine| machine.has_failed_to_open()), [false, false, true]);
    }

    #[test]
    fn a_panic_while_serving_a_request_fails_that_request_only() {
        let machine = HostedMachine::new(Box::<Fragile>::default());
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
    fn checks_may_use_the_text_form_at_once_and_entries_after_its_marker() {
        let machine = HostedMachine::new(Box::<Fragile>::default());
        let check = |_: &[u8]| scope::allows_text().then_some(1).ok_or(String::new());
        machine.mirror(&Schema::new(1).check(check), InEffect::INITIAL, Steps::None);
        assert!(machine.check(&Bytes::new()).is_ok());
        let allowed = [Marker::Checked, Marker::Text, Marker::Checked].map(|marker| {
            let (shard, index, term) = (ShardId(0), LogIndex(1), Term(1));
            machine.apply_noop(Apply { shard, index, term, payload: &marker.encode() }).unwrap();
            machine.call("", |_| scope::allows_text()).unwrap()
        });
        assert_eq!(allowed, [false, true, true]);
    }

    #[test]
    fn a_snapshot_replaces_the_calls_from_before_the_rules() {
        for has_session in [false, true] {
            let format = EntryFormat::sessions(None);
            let machine = HostedMachine::with_format(Box::<Fragile>::default(), format, &[]);
            let (open, rules) =
                (crate::machine::layers::session::Entry::Open.encode(), Marker::Rules.encode());
            let at = |index, payload| Apply {
                shard: ShardId(0),
                index: LogIndex(index),
                term: Term(1),
                payload,
            };
            if has_session {
                machine.apply(at(1, &open), true, &mut BytesMut::new()).unwrap();
            }
            machine.apply_noop(at(2, &rules)).unwrap();
            assert_eq!((machine.rules(), machine.take_outdated_log()), (Rules::V05, has_session));
            machine.apply_noop(at(3, &rules)).unwrap();
            assert!(!machine.has_outdated_log());
        }
    }

    /// Emits events of a mebibyte until one is refused, and records how many each command got in.
    struct Emitter(Rc<RefCell<Vec<usize>>>);

    impl StateMachine for Emitter {
        fn apply(&mut self, _: Apply<'_>, _: &mut BytesMut) {
            let count = (0..65).take_while(|_| effects::emit(vec![0; 1 << 20]).is_ok()).count();
            self.0.borrow_mut().push(count);
        }

        fn query(&self, _: &Bytes, _: &mut BytesMut) {}
    }

    #[test]
    fn each_command_has_a_limit_for_its_events_once_no_earlier_release_applies_it() {
        let (counts, shard, term) = (Rc::default(), ShardId(0), Term(1));
        let machine = HostedMachine::new(Box::new(Emitter(Rc::clone(&counts))));
        let apply = |first, count| {
            let payloads = Payloads::from_iter(vec![b"x"; count]);
            let run = &mut ApplyRun::new(shard, term, LogIndex(first), &payloads);
            while run.peek().next().is_some() {
                machine.apply_run(run, u64::MAX, None, &mut BytesMut::new()).unwrap();
            }
        };
        apply(1, 1);
        let payload = &Marker::Name(coracle_base::new_history(1, 1), shard).encode();
        machine.apply_noop(Apply { shard, index: LogIndex(2), term, payload }).unwrap();
        apply(3, 2);
        assert_eq!(counts.take(), [65, 63, 63]);
    }

    #[test]
    fn a_panic_stops_the_machine_and_says_where_it_was() {
        let calls = Rc::new(Cell::new(0));
        let machine = HostedMachine::new(Box::new(Fragile(calls.clone())));
        let (mut reply, nothing, stone) = (BytesMut::new(), Bytes::new(), Bytes::from("stone"));
        let entry =
            |payload| Apply { shard: ShardId(0), index: LogIndex(17), term: Term(3), payload };
        machine.apply(entry(&nothing), true, &mut reply).unwrap();
        assert_eq!(machine.stopped(), None);
        let stopped = machine.apply(entry(&stone), true, &mut reply).unwrap_err();
        assert!(!is_panic_contained());
        let text = stopped.to_string();
        assert!(text.contains("applied entry 17 of term 3: can't digest b\"stone\""), "{text}");
        assert_eq!(machine.stopped(), Some(&*text));

        assert_eq!(machine.query(&nothing, &mut reply), Err(Unanswered::Stopped(stopped.clone())));
        assert_eq!(machine.apply(entry(&nothing), true, &mut reply), Err(stopped.clone()));
        assert_eq!(machine.restore(Restore::Begin).unwrap_err(), stopped);
        assert!(machine.snapshot().is_err() && !machine.has_hook());
        assert_eq!(calls.get(), 2, "none of its code runs any more");
        assert!(reply.is_empty());
    }
}
