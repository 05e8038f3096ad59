//! A durable state machine on modelled files, which checks every call and fails some on demand.

use std::panic::resume_unwind;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use coracle_base::{LogIndex, NodeId, ShardId};
use coracle_shard::Apply;
use coracle_shard::machine::digests::Digest;
use coracle_shard::machine::durable::{Commit, DiskUse, DurableMachine, MachineError, StateView};
use coracle_shard::machine::extended::ExtendedMachine;
use coracle_shard::machine::feed_sync::FeedSync;
use coracle_shard::machine::sink::ChunkSink;
use coracle_shard::machine::stored_files::{Cursor, StoredFiles};
use coracle_shard::machine::versions::Schema;
use coracle_shard::machine::{digests, versions};

use super::ledger::{State, WriteId, Wrong};
use super::model::{Call, Harm, INJECTED, Model, Rot, Shared, shared_damage};
use crate::program::Flaw;
use crate::releases::{Feature, Program};

/// The size that each machine reports, and its reserve.
const DISK_BYTES: u64 = 4096;

/// The changes since the last commit of a machine.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Phase {
    Applying,
    /// It was cleared, and had applied entries up to this index.
    Cleared(LogIndex),
    Loading,
}

pub(super) struct Machine {
    model: Shared,
    place: (NodeId, ShardId),
    program: Option<Program>,
    /// The state, including the changes since the last commit.
    state: State,
    /// The index of the last entry in `state`.
    applied: LogIndex,
    phase: Phase,
    user: Arc<()>,
    feed_sync: Option<FeedSync>,
    is_flawed: bool,
}

impl Machine {
    pub(super) fn open(
        shared: &Shared,
        place: (NodeId, ShardId),
        program: Option<Program>,
        user: Arc<()>,
    ) -> Self {
        let mut model = shared.lock();
        let image = model.files(place).current();
        let (state, applied) = (image.state.clone(), image.applied);
        if applied > LogIndex(0) {
            model.note(place, "durable.resumed");
        } else if !state.0.is_empty() {
            model.note(place, "durable.found_incomplete");
        }
        let feed_sync = model.logs.as_ref().filter(|it| it.syncs_logs).map(|_| FeedSync::default());
        let is_flawed = model.flaw.is_some();
        let model = shared.clone();
        Self {
            model,
            place,
            program,
            state,
            applied,
            phase: Phase::Applying,
            user,
            feed_sync,
            is_flawed,
        }
    }

    fn store(&self) -> Result<(), MachineError> {
        self.feed_sync.iter().try_for_each(FeedSync::sync)?;
        self.model.lock().flush(self.place);
        Ok(())
    }

    /// Checks that the engine may pass the entry at `index` now.
    fn check_order(&self, model: &mut Model, index: LogIndex) -> Result<(), Wrong> {
        let must_resume =
            model.founders.contains(&self.place.0) && !model.files(self.place).has_ever_lost_data();
        let message = match self.phase {
            _ if index <= self.applied => {
                format!("entry {index} is applied to a machine at {}", self.applied)
            }
            Phase::Loading => format!("entry {index} is applied before a loaded state's commit"),
            Phase::Cleared(had) if had > LogIndex(0) && must_resume => {
                format!("an intact machine at {had} is cleared, and entry {index} is replayed")
            }
            _ => return Ok(()),
        };
        Err(("order", message))
    }
}

impl DurableMachine for Machine {
    fn records(&mut self) -> Result<Vec<(u64, Vec<u8>)>, MachineError> {
        let mut model = self.model.lock();
        model.call(self.place, Call::Records)?;
        if model.files(self.place).mark.is_some() {
            model.keep(self.place, Err(("damage", "its damaged state is used again".to_owned())));
        }
        let records = model.files(self.place).current().records.clone();
        let mut records: Vec<_> = records.into_iter().collect();
        model.rng.shuffle(&mut records);
        Ok(records)
    }

    fn apply(&mut self, entry: Apply<'_>, reply: &mut BytesMut) -> Result<(), MachineError> {
        let mut model = self.model.lock();
        model.call(self.place, Call::Apply)?;
        if matches!(model.flaw, Some(Flaw::Panics(every)) if entry.index.0.is_multiple_of(every)) {
            drop(model);
            resume_unwind(Box::new(INJECTED)); // skips the panic hook
        }
        if let Some(program) = self.program {
            if Feature::of(entry.payload).is_some_and(|feature| feature.is_stored)
                && let Err(reason) = program.version_of(entry.payload)
            {
                model.note(self.place, "release.unreadable_timer");
                versions::unreadable(entry.index, &reason);
                return Ok(());
            }
            model.keep(self.place, program.check_apply(self.state.migrations(), entry.payload));
        }
        let in_order = self.check_order(&mut model, entry.index);
        let before = self.state.summary();
        self.state.apply(entry.index, entry.payload);
        self.applied = entry.index;
        let after = self.state.summary();
        after.put(reply);
        if self.program.is_some() {
            digests::sample(entry.index, || self.state.digest());
        }
        let id = entry.payload.first_chunk().copied().map_or(0, WriteId::from_be_bytes);
        let ledger = &mut model.ledgers[self.place.1.0 as usize];
        ledger.commands.entry(entry.index).or_insert_with(|| Bytes::copy_from_slice(entry.payload));
        let checked = in_order.and_then(|()| ledger.applied(entry.index, id, (before, after)));
        model.keep(self.place, checked);
        Ok(())
    }

    fn commit(&mut self, commit: &Commit) -> Result<(), MachineError> {
        let mut model = self.model.lock();
        model.call(self.place, Call::Commit)?;
        let checked = if commit.applied < self.applied {
            Err(("order", format!("a machine at {} commits {}", self.applied, commit.applied)))
        } else {
            model.ledgers[self.place.1.0 as usize].reached(commit.applied, self.state.summary())
        };
        model.keep(self.place, checked);
        if let Some(program) = self.program {
            model.keep(self.place, program.check_state(self.state.migrations()));
        }
        self.applied = commit.applied;
        let was_intact = model.files(self.place).is_intact();
        model.files(self.place).write(|image| {
            image.state = self.state.clone();
            image.applied = commit.applied;
            for (number, value) in &commit.records {
                match value {
                    Some(value) => image.records.insert(*number, value.clone()),
                    None => image.records.remove(number),
                };
            }
        });
        match (std::mem::replace(&mut self.phase, Phase::Applying), was_intact) {
            (Phase::Loading, true) => model.note(self.place, "durable.installed"),
            (Phase::Loading, false) => model.note(self.place, "durable.rebuilt_from_peer"),
            (Phase::Cleared(_), false) => model.note(self.place, "durable.rebuilt_from_log"),
            _ => {}
        }
        if model.rng.f64() < model.own_flushes {
            drop(model);
            self.store()?;
        }
        Ok(())
    }

    fn query(&self, _: &Bytes, reply: &mut BytesMut) -> Result<(), MachineError> {
        let mut model = self.model.lock();
        model.call(self.place, Call::Query)?;
        model.files(self.place).current().state.summary().put(reply);
        Ok(())
    }

    fn flush(&mut self) -> Result<(), MachineError> {
        let mut model = self.model.lock();
        if model.files(self.place).has_failed_flush {
            model.keep(self.place, Err(("flush", "a failed flush is retried".to_owned())));
        }
        model
            .call(self.place, Call::Flush)
            .inspect_err(|_| model.files(self.place).fail_flush())?;
        drop(model);
        self.store()?;
        let mut model = self.model.lock();
        model.files(self.place).has_damaged_log = false;
        model.note(self.place, "durable.flushed");
        Ok(())
    }

    fn view(&mut self) -> Result<Box<dyn StateView>, MachineError> {
        let mut model = self.model.lock();
        model.call(self.place, Call::View)?;
        model.note(self.place, "durable.exported");
        let state = model.files(self.place).current().state.clone();
        Ok(Box::new(View {
            model: self.model.clone(),
            place: self.place,
            state,
            _user: self.user.clone(),
        }))
    }

    fn clear(&mut self) -> Result<(), MachineError> {
        let mut model = self.model.lock();
        model.call(self.place, Call::Clear)?;
        let files = model.files(self.place);
        files.has_failed_flush = false;
        files.write(|image| {
            image.records.clear();
            image.applied = LogIndex(0);
            image.state.0.truncate(image.state.0.len() / 2);
        });
        files.write(|image| image.state = State::default());
        self.phase = Phase::Cleared(std::mem::take(&mut self.applied));
        self.state = State::default();
        Ok(())
    }

    fn load(&mut self, chunk: &[u8]) -> Result<(), MachineError> {
        let mut model = self.model.lock();
        model.call(self.place, Call::Load)?;
        if model.flaw == Some(Flaw::Refuses) {
            return Err(MachineError::failed(INJECTED));
        }
        if self.phase == Phase::Applying {
            let message = "a chunk is loaded into a machine that was not cleared".to_owned();
            model.keep(self.place, Err(("order", message)));
        }
        self.phase = Phase::Loading;
        self.state.0.extend(chunk.as_chunks().0.iter().copied().map(u64::from_be_bytes));
        model.files(self.place).write(|image| image.state = self.state.clone());
        if model.rng.f64() < model.own_flushes {
            drop(model);
            self.store()?;
        }
        Ok(())
    }

    fn schema(&self) -> Schema {
        self.program.map(Program::schema).unwrap_or_default()
    }

    fn migrate(&mut self, _: u32) -> Result<(), MachineError> {
        self.model.lock().call(self.place, Call::Apply)?;
        self.state.migrate();
        Ok(())
    }

    fn disk_use(&self) -> DiskUse {
        DiskUse::new(DISK_BYTES, DISK_BYTES)
    }

    fn stores_unflushed_commits(&self) -> bool {
        self.feed_sync.is_some() || self.model.lock().stores_unflushed_commits()
    }

    fn feed_sync(&self) -> Option<FeedSync> {
        self.feed_sync.clone()
    }

    fn durable_index(&self) -> LogIndex {
        let mut model = self.model.lock();
        if model.own_flushes > 0.0 { model.files(self.place).durable_index() } else { LogIndex(0) }
    }
}

impl ExtendedMachine for Machine {
    fn runs_on_core(&self) -> bool {
        // Only the jobs on threads have flaws, and record damage at once.
        let is_damaged =
            self.model.lock().traps.get(&self.place.0).is_some_and(|it| it.harm == Harm::Damage);
        !self.is_flawed && !is_damaged && !self.model.lock().may_block
    }

    /// Some of the machines that flush on their own take several calls for it.
    fn start_flush(&mut self, _: LogIndex) -> bool {
        let mut model = self.model.lock();
        if model.own_flushes == 0.0 || self.place.1.0.is_multiple_of(2) {
            return false;
        }
        model.note(self.place, "durable.flushed_in_background");
        let has_ended = model.rng.bool();
        drop(model);
        !has_ended || self.store().is_ok()
    }

    /// The other shards are like those of an application with files of its own.
    fn stored_files(&self) -> Option<Arc<dyn StoredFiles>> {
        let tables =
            Tables { model: self.model.clone(), place: self.place, _user: self.user.clone() };
        self.place.1.0.is_multiple_of(2).then(|| Arc::new(tables) as _)
    }

    fn check(&self) -> Result<(), MachineError> {
        self.model.lock().check(self.place.0)
    }
}

/// The files of a machine, as a check reads them.
struct Tables {
    model: Shared,
    place: (NodeId, ShardId),
    _user: Arc<()>,
}

impl StoredFiles for Tables {
    fn check(&self, _: &mut Cursor) -> Result<bool, MachineError> {
        let mut model = self.model.lock();
        model.call(self.place, Call::Read)?;
        let Some((_, rot)) = model.rot.as_mut().filter(|it| it.0 == self.place) else {
            return Ok(false);
        };
        if let Rot::Feed(checks) = *rot {
            *rot = checks.checked_sub(1).map_or(Rot::Table, Rot::Feed);
            return Ok(false);
        }
        model.note(self.place, "scrub.table_rot");
        Err(shared_damage())
    }
}

/// A copy of a state. A position is the number of a word.
struct View {
    model: Shared,
    place: (NodeId, ShardId),
    state: State,
    _user: Arc<()>,
}

impl StateView for View {
    fn read(
        &self,
        from: &[u8],
        chunk: &mut ChunkSink<'_>,
    ) -> Result<Option<Vec<u8>>, MachineError> {
        let mut model = self.model.lock();
        model.call(self.place, Call::Read)?;
        let first = from.first().copied().map_or(0, usize::from);
        for word in self.state.0.iter().skip(first).take(model.chunk_words) {
            chunk.put(&word.to_be_bytes()).map_err(MachineError::failed)?;
        }
        let next = first + model.chunk_words;
        Ok((next < self.state.0.len()).then(|| vec![next as u8]))
    }

    fn digest(&self) -> Result<Option<Digest>, MachineError> {
        self.model.lock().call(self.place, Call::Read)?;
        Ok(Some(self.state.digest()))
    }
}
