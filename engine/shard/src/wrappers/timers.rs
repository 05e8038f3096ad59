//! [`Timers`]: reads the entries of a shard in memory whose clients could set timers.

use bytes::{Bytes, BytesMut};
use coracle_base::delegate;

use crate::machine::contract::{Apply, Restore, SnapshotError, SnapshotStream, StateMachine};
use crate::machine::digests::Digest;
use crate::machine::gauges::Gauges;
use crate::machine::hook::{HookCall, HookTimes, LeaderHook};
use crate::machine::layers::Layer;
use crate::machine::layers::timers::{ClientTimers, TimerLimits};
use crate::machine::run::ApplyRun;
use crate::machine::versions::{Schema, scope, upgrade};
use crate::wrappers::forward::{forward_run, with_empty};
use crate::wrappers::observe::Observed;

/// Adds [timers](crate::machine::layers::timers) to a state machine. A core does so for the shards
/// whose record names them, so a program needs this only for data that it wrote with a wrapper of its own
/// around the timers. New timers use [`effects::after`](crate::services::effects::after).
///
/// It applies [`Entry`](crate::machine::layers::timers::Entry) payloads and replies with a
/// [`TimerReply`](crate::machine::layers::timers::TimerReply). Queries pass unchanged.
#[derive(Debug)]
pub struct Timers<M> {
    machine: M,
    timers: ClientTimers,
    _observed: Observed,
}

impl<M: StateMachine> Timers<M> {
    /// Wraps `machine`, which must be empty. Every entry of the shard, from the first one on, must
    /// be an `Entry`. Other payloads are rejected as malformed.
    pub fn new(machine: M) -> Self {
        Self::wrap(machine, Layer::Timers)
    }

    /// Wraps a state machine that has already been used without timers. Payloads and snapshots that
    /// are not in the timer format are passed to the machine unchanged, and its replies to them are
    /// returned unchanged.
    ///
    /// The machine's own payloads must not begin with a byte from `0xD0` to `0xDF`, and its
    /// snapshots must not begin with `CTI1`. All nodes must have this layer before the first timer
    /// is set.
    pub fn over_old_log(machine: M) -> Self {
        Self::wrap(machine, Layer::TimersOverOldLog)
    }

    fn wrap(machine: M, layer: Layer) -> Self {
        Self { machine, timers: ClientTimers::new(layer), _observed: Observed::new(layer) }
    }

    /// Returns the inner state machine.
    pub fn machine(&self) -> &M {
        &self.machine
    }

    /// Returns the shard's current timer limits.
    pub fn limits(&self) -> TimerLimits {
        self.timers.table.limits()
    }

    /// Returns the number of pending timers.
    pub fn count(&self) -> usize {
        self.timers.table.len()
    }
}

impl<M: StateMachine> StateMachine for Timers<M> {
    fn apply(&mut self, entry: Apply<'_>, reply: &mut BytesMut) {
        if scope::is_timer() {
            return self.machine.apply(entry, reply);
        }
        with_empty(reply, |reply| {
            let route = self.timers.admit(entry, &|| self.machine.schema(), reply);
            if let Some(payload) = route.command(entry.payload) {
                self.machine.apply(Apply { payload, ..entry }, reply);
            }
            route.frame(reply);
        });
    }

    fn apply_run(&mut self, run: &mut ApplyRun<'_>, scratch: &mut BytesMut) {
        let framing = self.timers.framing;
        forward_run(self, |this| &mut this.machine, |it| framing.header_bytes(it), run, scratch);
    }

    fn read(&self, payload: &Bytes, reply: &mut BytesMut) {
        self.timers.framing.read(&self.machine, payload, reply);
    }

    fn prefetch(&self, payloads: &mut dyn Iterator<Item = &Bytes>) {
        self.timers.framing.prefetch(&self.machine, payloads);
    }

    fn frees_space(&self, payload: &Bytes) -> bool {
        self.timers.frees_space(payload, &self.machine)
    }

    fn memory_bytes(&self) -> u64 {
        self.machine.memory_bytes().saturating_add(self.timers.table.bytes())
    }

    fn memory_growth(&self, payload: &Bytes) -> u64 {
        self.timers.memory_growth(payload, &self.machine)
    }

    fn schema(&self) -> Schema {
        crate::machine::versions::schema::with_outcomes(
            self.timers.schema(self.machine.schema()),
            false,
        )
    }

    fn snapshot(&mut self) -> Result<Box<dyn SnapshotStream>, SnapshotError> {
        Ok(self.timers.snapshots.snapshot(&self.timers.table, self.machine.snapshot()?))
    }

    fn restore(&mut self, part: Restore<'_>) -> Result<(), SnapshotError> {
        self.timers.snapshots.restore(part, &mut self.timers.table, |it| self.machine.restore(it))
    }

    fn hook(&self) -> Option<&dyn LeaderHook> {
        Some(self)
    }

    delegate! {
        to self.machine;
        fn migrate(&mut self, version: u32);
        fn serve_upgrade(&mut self, request: upgrade::Request<'_>) -> upgrade::Answer;
        fn digest(&self) -> Option<Digest>;
        fn gauges(&self, gauges: &mut Gauges);
        fn is_self_contained(&self) -> bool;
        fn query(&self, request: &Bytes, reply: &mut BytesMut);
    }
}

impl<M: StateMachine> LeaderHook for Timers<M> {
    fn times(&self) -> HookTimes {
        HookTimes::of(self.machine.hook()).or_at(self.timers.table.next_ms())
    }

    fn call(&self, call: HookCall) -> Vec<Bytes> {
        let mut payloads = call.pass(self.machine.hook());
        self.timers.propose(call, &mut payloads);
        payloads
    }
}
