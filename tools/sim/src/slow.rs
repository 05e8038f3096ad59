//! [`Slow`]: a state machine whose calls take time.
//!
//! Some of its commands and queries take longer than a turn, after which its replica has to pause for
//! the others. Its restores and digests take several steps, between which anything can happen.

use std::cell::Cell;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use coracle_shard::machine::outcome::Request;
use coracle_shard::machine::versions::scope::LongCall;
use coracle_shard::{Apply, ApplyRun, Restore, SnapshotError, StateMachine};

use super::forward::forward;
use super::world::World;

const SLOW_CALL: Duration = Duration::from_millis(8);
const CALLS_PER_SLOW_CALL: u32 = 32;
const STEPS: u32 = 4;

pub(super) struct Slow {
    inner: Box<dyn StateMachine>,
    world: World,
    calls: Cell<u32>,
    steps: u32,
}

impl Slow {
    pub(super) fn new(inner: Box<dyn StateMachine>, world: World) -> Self {
        Self { inner, world, calls: Cell::new(0), steps: 0 }
    }

    fn take_time(&self) {
        self.calls.update(|calls| calls + 1);
        if self.calls.get().is_multiple_of(CALLS_PER_SLOW_CALL) {
            self.world.spend(SLOW_CALL);
        }
    }
}

impl StateMachine for Slow {
    fn apply(&mut self, entry: Apply<'_>, reply: &mut BytesMut) {
        self.take_time();
        self.inner.apply(entry, reply);
    }

    fn apply_run(&mut self, run: &mut ApplyRun<'_>, scratch: &mut BytesMut) {
        self.take_time();
        self.inner.apply_run(run, scratch);
    }

    fn serve_outcomes(&mut self, request: Request<'_>) {
        if let Request::Run(..) = request {
            self.take_time();
        }
        self.inner.serve_outcomes(request);
    }

    fn query(&self, request: &Bytes, reply: &mut BytesMut) {
        self.take_time();
        self.inner.query(request, reply);
    }

    fn restore(&mut self, part: Restore<'_>) -> Result<(), SnapshotError> {
        self.take_time();
        self.inner.restore(part)
    }

    fn prepare(&mut self, _: LongCall) -> bool {
        self.steps += 1;
        !self.steps.is_multiple_of(STEPS)
    }

    forward!(inner: read, frees_space, memory_bytes, memory_growth, snapshot, hook);
    forward!(inner: schema, migrate, serve_upgrade, digest);
}
