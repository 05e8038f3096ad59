//! A state machine that hashes its commands in order, and reports each one to the ledger.

use std::cell::RefCell;
use std::rc::Rc;

use bytes::{Bytes, BytesMut};
use coracle_base::{LogIndex, ShardId, Term};
use coracle_shard::machine::digests;
use coracle_shard::machine::versions::Schema;
use coracle_shard::{
    Apply, ApplyRun, Restore, SnapshotBuffer, SnapshotError, SnapshotStream, StateMachine,
};
use fastrand::Rng;

use super::ledger::{Ledger, State};
use crate::releases::Program;
use crate::settings::one_of;
use crate::world::World;

/// How many of the entries offered to `apply_run` the state machine consumes in one call.
#[derive(Clone, Copy)]
enum Share {
    All,
    Some,
    None,
}

pub(super) struct Digest {
    state: State,
    /// The state at each migration.
    migrations: Vec<State>,
    /// Set if the run has several releases.
    program: Option<Program>,
    image: SnapshotBuffer,
    world: World,
    ledger: Rc<RefCell<Ledger>>,
    share: Share,
    rng: Rng,
}

impl Digest {
    pub(super) fn new(
        world: &World,
        ledger: &Rc<RefCell<Ledger>>,
        program: Option<Program>,
        mut rng: Rng,
    ) -> Self {
        Self {
            state: State::default(),
            migrations: Vec::new(),
            program,
            image: SnapshotBuffer::default(),
            world: world.clone(),
            ledger: ledger.clone(),
            share: one_of(&mut rng, &[Share::All, Share::All, Share::Some, Share::None]),
            rng,
        }
    }

    fn encode(&self) -> Vec<u8> {
        self.migrations.iter().chain([&self.state]).flat_map(|state| state.encode()).collect()
    }

    fn check_version(&self) {
        if let Some(program) = self.program {
            self.ledger.borrow_mut().keep(program.check_state(self.migrations.len()));
        }
    }

    fn take(&mut self, shard: ShardId, place: (Term, LogIndex), command: &[u8]) {
        if let Some(program) = self.program {
            self.ledger.borrow_mut().keep(program.check_apply(self.migrations.len(), command));
            digests::sample(place.1, || digests::Digest::of(self.state.after(command).encode()));
        }
        self.ledger.borrow_mut().apply(shard, place, self.state, command);
        self.state = self.state.after(command);
    }
}

impl StateMachine for Digest {
    fn apply(&mut self, entry: Apply<'_>, reply: &mut BytesMut) {
        self.take(entry.shard, (entry.term, entry.index), entry.payload);
        reply.extend_from_slice(&self.state.reply(entry.payload));
    }

    fn apply_run(&mut self, run: &mut ApplyRun<'_>, _: &mut BytesMut) {
        let (count, counter) = match self.share {
            Share::All => (usize::MAX, "batch.run_taken_whole"),
            Share::Some => (self.rng.usize(..8), "batch.run_taken_partly"),
            Share::None => (0, "batch.run_declined"),
        };
        self.world.count(counter);
        let (shard, term) = (run.shard(), run.term());
        run.take(count).for_each(|(index, command)| self.take(shard, (term, index), command));
    }

    fn query(&self, _: &Bytes, reply: &mut BytesMut) {
        self.check_version();
        reply.extend_from_slice(&self.state.encode());
    }

    fn schema(&self) -> Schema {
        self.program.map(Program::schema).unwrap_or_default()
    }

    fn migrate(&mut self, _: u32) {
        self.migrations.push(self.state);
        self.check_version();
    }

    fn digest(&self) -> Option<digests::Digest> {
        Some(digests::Digest::of(self.encode()))
    }

    fn snapshot(&mut self) -> Result<Box<dyn SnapshotStream>, SnapshotError> {
        self.image.stream(self.encode())
    }

    fn restore(&mut self, part: Restore<'_>) -> Result<(), SnapshotError> {
        if let Some(image) = self.image.take(part)? {
            let damaged = || SnapshotError::Damaged(format!("a state of {} bytes", image.len()));
            let states: Option<_> = image.chunks(size_of::<State>()).map(State::decode).collect();
            self.migrations = states.ok_or_else(damaged)?;
            self.state = self.migrations.pop().ok_or_else(damaged)?;
            self.check_version();
        }
        Ok(())
    }
}
