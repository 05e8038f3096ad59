//! [`Timers`]: a wrapper that adds timers to a state machine.

use bytes::{Bytes, BytesMut};

use crate::limits::TIMERS_FIRED_PER_CALL;
use crate::machine::digests::Digest;
use crate::machine::gauges::Gauges;
use crate::machine::hook::{HookCall, HookTimes, LeaderHook};
use crate::machine::layers::Layer;
use crate::machine::layers::forward::{Framing, apply_inner, forward_run};
use crate::machine::layers::snapshots::Snapshots;
use crate::machine::layers::stack::why_dropped;
use crate::machine::layers::timers::codec::{APPLIED_BYTE, Entry, FIRED_BYTE, TimerReply, VERSION};
use crate::machine::layers::timers::table::{Refused, Table, Unfired};
use crate::machine::layers::timers::{TimerId, TimerLimits};
use crate::machine::versions::{Schema, recheck, scope};
use crate::{Apply, ApplyRun, Restore, SnapshotError, SnapshotStream, StateMachine};

/// Adds timers to a state machine. See the [module](super) documentation.
///
/// It applies [`Entry`] payloads and replies with a [`TimerReply`]. Queries are passed to the inner
/// machine unchanged.
#[derive(Debug)]
pub struct Timers<M> {
    machine: M,
    table: Table,
    framing: Framing<VERSION>,
    snapshots: Snapshots<Table>,
}

impl<M: StateMachine> Timers<M> {
    /// Wraps `machine`, which must be empty. Every entry of the shard, from the first one on, must
    /// be an [`Entry`]. Other payloads are rejected as malformed.
    pub fn new(machine: M) -> Self {
        Self::wrap(machine, false)
    }

    /// Wraps a state machine that has already been used without timers. Payloads and snapshots that
    /// are not in the timer format are passed to the machine unchanged, and its replies to them are
    /// returned unchanged.
    ///
    /// The machine's own payloads must not begin with a byte from `0xD0` to `0xDF`, and its
    /// snapshots must not begin with `CTI1`. All nodes must have this layer before the first timer
    /// is set.
    pub fn over_old_log(machine: M) -> Self {
        Self::wrap(machine, true)
    }

    fn wrap(machine: M, passes_through: bool) -> Self {
        let (framing, snapshots) = (Framing { passes_through }, Snapshots::new(passes_through));
        Self { machine, table: Table::default(), framing, snapshots }
    }

    /// Returns the inner state machine.
    pub fn machine(&self) -> &M {
        &self.machine
    }

    pub(crate) fn machine_mut(&mut self) -> &mut M {
        &mut self.machine
    }

    /// Returns the shard's current timer limits.
    pub fn limits(&self) -> TimerLimits {
        self.table.limits()
    }

    /// Returns the number of pending timers.
    pub fn count(&self) -> usize {
        self.table.len()
    }

    fn apply_entry(&mut self, entry: Apply<'_>, decoded: Entry, reply: &mut BytesMut) {
        let answer = match decoded {
            Entry::Plain(payload) => {
                apply_inner(&mut self.machine, entry, &payload, APPLIED_BYTE, reply);
                return;
            }
            Entry::Set { at_ms, payload } => {
                let timer = TimerId(entry.index.0);
                let set = self.table.set(timer, at_ms, &payload);
                sometimes!(timer_refused, set.is_err());
                match set {
                    Ok(()) => TimerReply::Set(timer),
                    Err(Refused::Full) => TimerReply::Full,
                    Err(Refused::TooLarge) => TimerReply::TooLarge,
                }
            }
            Entry::Cancel { timer } => match self.table.cancel(timer) {
                true => TimerReply::Done,
                false => TimerReply::UnknownTimer,
            },
            Entry::Fire { timer, now_ms } => match self.table.fire(timer, now_ms) {
                Ok(payload) => {
                    // The program may have changed since the timer was set.
                    if scope::is_checked(entry.term) {
                        recheck(&self.machine.schema(), entry.index, &payload);
                        if scope::has_unreadable() {
                            return;
                        }
                    }
                    apply_inner(&mut self.machine, entry, &payload, FIRED_BYTE, reply);
                    return;
                }
                Err(Unfired::Unknown) => {
                    sometimes!(timer_gone);
                    TimerReply::UnknownTimer
                }
                Err(Unfired::NotDue) => {
                    sometimes!(timer_not_due);
                    TimerReply::NotDue
                }
            },
            Entry::Configure(limits) => {
                self.table.configure(limits);
                TimerReply::Done
            }
        };
        answer.encode(reply);
    }
}

impl<M: StateMachine> StateMachine for Timers<M> {
    fn apply(&mut self, entry: Apply<'_>, reply: &mut BytesMut) {
        if self.framing.bypasses(entry.payload) || scope::is_timer() {
            return self.machine.apply(entry, reply);
        }
        match Entry::decode(entry.payload) {
            Ok(decoded) => self.apply_entry(entry, decoded, reply),
            Err(_) => {
                sometimes!(timer_entry_malformed);
                TimerReply::Malformed.encode(reply);
            }
        }
    }

    fn apply_run(&mut self, run: &mut ApplyRun<'_>, scratch: &mut BytesMut) {
        let framing = self.framing;
        forward_run(self, |this| &mut this.machine, |it| framing.header_bytes(it), run, scratch);
    }

    fn query(&self, request: &Bytes, reply: &mut BytesMut) {
        self.machine.query(request, reply);
    }

    fn read(&self, payload: &Bytes, reply: &mut BytesMut) {
        if !self.framing.read(&self.machine, payload, reply) {
            TimerReply::Malformed.encode(reply);
        }
    }

    fn prefetch(&self, payloads: &mut dyn Iterator<Item = &Bytes>) {
        self.framing.prefetch(&self.machine, payloads);
    }

    fn frees_space(&self, payload: &Bytes) -> bool {
        if self.framing.bypasses(payload) || scope::is_timer() {
            return self.machine.frees_space(payload);
        }
        match Entry::decode(payload) {
            Ok(Entry::Plain(payload)) => self.machine.frees_space(&payload),
            // Removing a timer frees its payload.
            Ok(Entry::Cancel { .. } | Entry::Fire { .. }) => true,
            Ok(Entry::Set { .. } | Entry::Configure(_)) | Err(_) => false,
        }
    }

    fn memory_bytes(&self) -> u64 {
        self.machine.memory_bytes().saturating_add(self.table.bytes())
    }

    /// Counts fire entries as zero, so that accepted timers fire even above the memory limit.
    fn memory_growth(&self, payload: &Bytes) -> u64 {
        if self.framing.bypasses(payload) {
            return self.machine.memory_growth(payload);
        }
        match Entry::decode(payload) {
            Ok(Entry::Plain(payload)) => self.machine.memory_growth(&payload),
            Ok(Entry::Set { .. }) => payload.len() as u64 + crate::limits::TIMER_COST_BYTES,
            _ => 0,
        }
    }

    fn schema(&self) -> Schema {
        let (framing, mut inner) = (self.framing, self.machine.schema());
        if !inner.has_check() {
            // A producer gets only the last reply of a batch, and would miss a dropped entry.
            inner = inner.check(|_| Ok(1)).without_recheck();
        }
        inner.inside(move |entry| {
            if framing.bypasses(entry) {
                return Ok(Some(entry.clone()));
            }
            match Entry::decode(entry) {
                Ok(Entry::Plain(payload) | Entry::Set { payload, .. }) => Ok(Some(payload)),
                Ok(_) => Ok(None),
                Err(_) if framing.passes_through => Err(why_dropped(Layer::TimersOverOldLog)),
                Err(_) => Err(why_dropped(Layer::Timers)),
            }
        })
    }

    fn migrate(&mut self, version: u32) {
        self.machine.migrate(version);
    }

    fn digest(&self) -> Option<Digest> {
        self.machine.digest()
    }

    fn gauges(&self, gauges: &mut Gauges) {
        self.machine.gauges(gauges);
    }

    fn is_self_contained(&self) -> bool {
        self.machine.is_self_contained()
    }

    fn snapshot(&mut self) -> Result<Box<dyn SnapshotStream>, SnapshotError> {
        self.snapshots.snapshot(&self.table, &mut self.machine)
    }

    fn restore(&mut self, part: Restore<'_>) -> Result<(), SnapshotError> {
        self.snapshots.restore(part, &mut self.table, &mut self.machine)
    }

    fn hook(&self) -> Option<&dyn LeaderHook> {
        Some(self)
    }
}

/// Proposes fire entries for the timers that are due on the leader's wall clock.
impl<M: StateMachine> LeaderHook for Timers<M> {
    fn times(&self) -> HookTimes {
        HookTimes::of(self.machine.hook()).or_at(self.table.next_ms())
    }

    fn call(&self, call: HookCall) -> Vec<Bytes> {
        let mut payloads = self.framing.call_hook(&self.machine, call);
        let now_ms = call.unix_ms;
        let fire = |timer| Entry::Fire { timer, now_ms }.encode();
        payloads.extend(self.table.due(now_ms).take(TIMERS_FIRED_PER_CALL).map(fire));
        payloads
    }
}
