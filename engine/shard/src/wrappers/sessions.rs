//! [`Sessions`]: an applier with nothing but sessions, in the shape of a state machine.

use std::fmt;
use std::panic::AssertUnwindSafe;

use bytes::{Bytes, BytesMut};
use coracle_base::delegate;

use super::forward::with_empty;
use super::observe::Observed;
use crate::apply::{Applier, EntryFormat};
use crate::machine::contract::{Apply, Restore, SnapshotError, SnapshotStream, StateMachine};
use crate::machine::digests::Digest;
use crate::machine::gauges::Gauges;
use crate::machine::hook::{HookCall, HookTimes, LeaderHook};
use crate::machine::layers::session::SessionLimits;
use crate::machine::replies::RunReplies;
use crate::machine::run::ApplyRun;
use crate::machine::versions::{Schema, scope, upgrade};

/// Adds [client sessions](crate::machine::layers::session) to a state machine. The shards of a `Kind` have
/// sessions without it.
///
/// It applies [`Entry`](crate::machine::layers::session::Entry) payloads and replies with a
/// [`SessionReply`](crate::machine::layers::session::SessionReply). Queries pass unchanged.
pub struct Sessions<M> {
    /// Only its services could fail or be unsafe to unwind, and it has none.
    applier: AssertUnwindSafe<Applier<M>>,
    _observed: Option<Observed>,
}

impl<M: StateMachine> Sessions<M> {
    /// Wraps `machine`, which must be empty. Every entry of the shard, from the first one on, must
    /// be an `Entry`. Other payloads are rejected as malformed.
    pub fn new(machine: M) -> Self {
        Self::wrap(machine, None)
    }

    /// Wraps a state machine that has already been used without sessions. Payloads and snapshots
    /// that are not in the session format are passed to the machine unchanged, and its replies to
    /// them are returned unchanged.
    ///
    /// The machine's own payloads must not begin with a byte from `0xE0` to `0xEF`, and its
    /// snapshots must not begin with `CSE1`. All nodes must have this layer before the first
    /// session entry is proposed.
    pub fn over_old_log(machine: M) -> Self {
        Self::since(1, machine)
    }

    /// Like [`Sessions::over_old_log`], but all payloads pass until `version` is in effect.
    pub fn since(version: u32, machine: M) -> Self {
        Self::wrap(machine, Some(version))
    }

    fn wrap(machine: M, since: Option<u32>) -> Self {
        let format = EntryFormat::sessions(since);
        let applier = AssertUnwindSafe(Applier::new(machine, (), format));
        Self { applier, _observed: format.sessions.map(Observed::new) }
    }

    /// Returns the inner state machine.
    pub fn machine(&self) -> &M {
        &self.applier.state
    }

    /// Returns the shard's current session limits.
    pub fn limits(&self) -> SessionLimits {
        self.applier.sessions.as_ref().map(|it| it.table.limits()).unwrap_or_default()
    }

    /// Returns the number of sessions.
    pub fn count(&self) -> usize {
        self.applier.sessions.as_ref().map_or(0, |it| it.table.len())
    }
}

impl<M: StateMachine> StateMachine for Sessions<M> {
    fn apply(&mut self, entry: Apply<'_>, reply: &mut BytesMut) {
        with_empty(reply, |reply| match scope::is_timer() {
            true => drop(self.applier.apply_timer(entry, reply)),
            false => drop(self.applier.apply_command(entry, true, reply)),
        });
    }

    fn apply_run(&mut self, run: &mut ApplyRun<'_>, scratch: &mut BytesMut) {
        let _ = self.applier.apply_commands(run, None, scratch);
    }

    fn apply_answered(&mut self, run: &mut ApplyRun, to: &mut RunReplies, scratch: &mut BytesMut) {
        let _ = self.applier.apply_commands(run, Some(to), scratch);
    }

    fn schema(&self) -> Schema {
        crate::machine::versions::schema::with_outcomes(self.applier.describe(), false)
    }

    fn restore(&mut self, part: Restore<'_>) -> Result<(), SnapshotError> {
        self.applier.restore_sessions(part, M::restore)
    }

    fn hook(&self) -> Option<&dyn LeaderHook> {
        Some(self)
    }

    delegate! {
        to self.applier.state;
        fn migrate(&mut self, version: u32);
        fn serve_upgrade(&mut self, request: upgrade::Request<'_>) -> upgrade::Answer;
        fn digest(&self) -> Option<Digest>;
        fn gauges(&self, gauges: &mut Gauges);
        fn is_self_contained(&self) -> bool;
        fn query(&self, request: &Bytes, reply: &mut BytesMut);
    }

    delegate! {
        to self.applier;
        fn read(&self, payload: &Bytes, reply: &mut BytesMut);
        fn prefetch(&self, payloads: &mut dyn Iterator<Item = &Bytes>);
        fn frees_space(&self, payload: &Bytes) -> bool;
        fn memory_bytes(&self) -> u64;
        fn snapshot(&mut self) -> Result<Box<dyn SnapshotStream>, SnapshotError>;
    }

    fn memory_growth(&self, payload: &Bytes) -> u64 {
        self.applier.memory_growth(payload, crate::memory::Fullness::HasRoom)
    }
}

impl<M: StateMachine> LeaderHook for Sessions<M> {
    fn times(&self) -> HookTimes {
        self.applier.times()
    }

    fn call(&self, call: HookCall) -> Vec<Bytes> {
        self.applier.call(call)
    }
}

impl<M: fmt::Debug> fmt::Debug for Sessions<M> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Sessions").field("machine", &self.applier.state).finish_non_exhaustive()
    }
}
