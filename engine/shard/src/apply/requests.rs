//! The calls that change no replicated state: queries, questions about proposals, and the hook.

use bytes::{Bytes, BytesMut};

use super::{Applier, Journal, MachineState};
use crate::feed::{INSPECTION, is_reserved};
use crate::limits::ROW_COST_BYTES;
use crate::machine::contract::StateMachine;
use crate::machine::digests::Digest;
use crate::machine::durable::MachineError;
use crate::machine::hook::{HookCall, HookTimes, LeaderHook};
use crate::machine::identified::Identified;
use crate::machine::versions::{Schema, schema, scope};
use crate::memory::{self, Fullness};
use crate::services::DueTimers;
use crate::services::mail::{self, is_mail};

impl<S: MachineState, J: Journal> Applier<S, J> {
    /// Returns the state's schema, with a check that takes whole entries.
    pub fn describe(&self) -> Schema {
        let schema = self.client_timers.iter().fold(self.state.schema(), |of, it| it.schema(of));
        let schema = self.sessions.iter().fold(schema, |of, it| it.schema(of));
        // The command of a client's timer is not in the entry that fires it.
        if self.client_timers.is_some() { schema::with_outcomes(schema, false) } else { schema }
    }

    /// Returns true if requests with the reserved prefix are for the feed.
    #[inline]
    pub fn offers_feed(&self) -> bool {
        self.offers_empty_feed || self.has_feed()
    }

    /// Answers a query, or passes it to the machine unless it is reserved for the engine.
    #[inline]
    pub fn query(&self, request: &Bytes, reply: &mut BytesMut) -> Result<(), MachineError> {
        match &self.services {
            _ if !is_reserved(request) => self.state.query(request, reply),
            _ if is_mail(request) => self.answer_mail(request, reply),
            _ if !self.offers_feed() => self.state.query(request, reply),
            _ if request.starts_with(INSPECTION) => self.inspect(request, reply),
            Some(services) => services.answer(request, reply),
            None => Self::unused_services(self.retention.as_deref()).answer(request, reply),
        }
    }

    /// Returns what the replicas compare besides the state.
    pub fn digest(&self) -> Result<Digest, MachineError> {
        let Some(services) = &self.services else { return Ok(Digest::default()) };
        scope::with_rules(self.in_effect.rules, || services.digest(&self.schema))
    }

    /// Returns true if a leader may have work even while the services are unused.
    pub(crate) fn has_hook(&self) -> bool {
        self.has_headers() || self.state.hook().is_some() || schema::is_typed(&self.schema)
    }

    /// Returns the schedule of [`Applier::call_hook`].
    #[inline]
    pub fn hook_times(&self) -> HookTimes {
        let times = self.times();
        let Some(services) = &self.services else { return times };
        // The worker of a machine on disk calls this outside of a scope.
        scope::with_rules(self.in_effect.rules, || services.hook_times(times))
    }

    /// Returns the payloads to propose, and the timers to fire. It does not block.
    pub fn call_hook(
        &mut self,
        (call, timers_max): (HookCall, usize),
        has_expired_data: bool,
    ) -> (Vec<Bytes>, Option<DueTimers>) {
        // The interval may be that of the feed.
        let interval = call.interval && self.times().every.is_some();
        let mut payloads = HookCall { interval, ..call }.pass(Some(self));
        let (services, rules) = (self.services.as_mut(), self.in_effect.rules);
        let due = services.and_then(|it| {
            scope::with_rules(rules, || {
                it.call_hook((call.unix_ms, timers_max), has_expired_data, &mut payloads)
            })
        });
        (payloads, due)
    }
}

/// The proposals of the state and of the sessions.
impl<S: MachineState, J> LeaderHook for Applier<S, J> {
    #[inline]
    fn times(&self) -> HookTimes {
        let next_ms = self.client_timers.as_ref().and_then(|it| it.table.next_ms());
        let times = HookTimes::of(self.state.hook()).or_at(next_ms);
        self.sessions.as_ref().map_or(times, |sessions| sessions.times(times))
    }

    fn call(&self, call: HookCall) -> Vec<Bytes> {
        let mut payloads = call.pass(self.state.hook());
        self.client_timers.iter().for_each(|timers| timers.propose(call, &mut payloads));
        self.sessions.iter().for_each(|sessions| sessions.propose(call, &mut payloads));
        payloads
    }
}

/// Like the methods of [`StateMachine`], for whole entries.
impl<M: StateMachine> Applier<M> {
    pub(crate) fn read(&self, entry: &Bytes, reply: &mut BytesMut) {
        match self.sessions.as_ref().filter(|sessions| !sessions.is_off()) {
            Some(sessions) => sessions.framing.read(&self.state, entry, reply),
            None => self.state.read(entry, reply),
        }
    }

    pub(crate) fn prefetch(&self, entries: &mut dyn Iterator<Item = &Bytes>) {
        match &self.sessions {
            Some(sessions) => sessions.framing.prefetch(&self.state, entries),
            None => self.state.prefetch(entries),
        }
    }

    pub(crate) fn frees_space(&self, entry: &Bytes) -> bool {
        if scope::is_timer() {
            return self.state.frees_space(entry);
        } else if mail::is_mail(entry) {
            // Only a delivery waits for room.
            let command = mail::Entry::command_in(entry);
            return command.is_none_or(|it| self.state.frees_space(&entry.slice_ref(it)));
        }
        let inner = |payload: &Bytes| match &self.client_timers {
            Some(timers) => timers.frees_space(payload, &self.state),
            None => without_id(payload, |it| self.state.frees_space(it)),
        };
        self.sessions.as_ref().map_or_else(|| inner(entry), |it| it.frees_space(entry, &inner))
    }

    pub(crate) fn memory_growth(&self, entry: &Bytes, fullness: Fullness) -> u64 {
        let inner = |payload: &Bytes| match &self.client_timers {
            Some(timers) => timers.memory_growth(payload, &self.state),
            None => self.growth_of_command(payload, fullness),
        };
        self.sessions.as_ref().map_or_else(|| inner(entry), |it| it.memory_growth(entry, &inner))
    }

    /// Returns the growth that `command` causes, together with its request id.
    fn growth_of_command(&self, command: &Bytes, fullness: Fullness) -> u64 {
        let Some(request) = Identified::decode(command) else {
            return self.state.memory_growth(command);
        };
        let own = || self.state.memory_growth(&command.slice_ref(request.command));
        let Some(services) = self.services.as_ref() else { return own() };
        match fullness {
            Fullness::HasRoom => own(),
            _ if services.remembers(request.id) => 0,
            Fullness::Full => own(),
            Fullness::FullAndGrowing => own().saturating_add(ROW_COST_BYTES),
        }
    }

    #[inline]
    pub(crate) fn memory_bytes(&self) -> u64 {
        let replies = self.sessions.as_ref().map_or(0, |it| it.table.kept_bytes());
        let services = self.services.as_ref().map_or(0, |it| it.bytes());
        self.state.memory_bytes().saturating_add(memory::streamed(replies + services))
    }
}

/// Passes the machine's part of `command` to `ask`.
#[inline]
fn without_id<T>(command: &Bytes, ask: impl FnOnce(&Bytes) -> T) -> T {
    match Identified::decode(command) {
        Some(request) => ask(&command.slice_ref(request.command)),
        None => ask(command),
    }
}
