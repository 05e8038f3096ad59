//! A durable state machine on modelled files, which checks every call and fails some on demand.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::panic::resume_unwind;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::{Bytes, BytesMut};
use coracle_engine::digests::{self, Digest};
use coracle_engine::durable::{
    Commit, DiskUse, DurableMachine, FeedSync, MachineError, MachineFiles, StateView,
};
use coracle_engine::snapshot::ChunkSink;
use coracle_engine::versions::{self, Schema};
use coracle_engine::{Apply, LogIndex, NodeId, ShardId};
use fastrand::Rng;

use super::files::Files;
use super::ledger::{Ledger, State, WriteId, Wrong};
use super::log::Logs;
use crate::program::Flaw;
use crate::releases::{Feature, Program};
use crate::settings::{Settings, one_of};

/// The text of every error and panic that the simulator injects.
pub(crate) const INJECTED: &str = "an injected failure of the state machine";

/// The size that each machine reports, and its reserve.
const DISK_BYTES: u64 = 4096;

/// A method that may fail, or be followed by a power cut.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Call {
    Open,
    Records,
    Apply,
    Commit,
    Query,
    Flush,
    View,
    Read,
    Clear,
    Load,
    LogList,
    LogWrite,
    LogSync,
    LogRead,
    LogRemove,
}

/// An error that a node's next call of one kind returns.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Trap {
    pub(crate) call: Call,
    pub(crate) harm: Harm,
}

/// The kind of an injected error.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Harm {
    Error,
    Damage,
    /// One machine runs out of space.
    FullDisk,
    /// All machines of the node fail, as if they shared their files, until all have been dropped.
    FullSharedDisk,
}

/// Returns the error of a full disk.
pub(super) fn disk_full() -> io::Error {
    io::Error::new(io::ErrorKind::StorageFull, INJECTED)
}

/// Everything that the machines of a run share.
pub(crate) struct Model {
    pub(crate) ledgers: Vec<Ledger>,
    pub(crate) files: BTreeMap<(NodeId, ShardId), Files>,
    /// Set if the shards keep their commands for readers.
    pub(crate) logs: Option<Logs>,
    pub(crate) traps: BTreeMap<NodeId, Trap>,
    /// The nodes that suffer from [`Harm::FullSharedDisk`].
    pub(super) full: BTreeSet<NodeId>,
    /// A token of which each machine and view of a running process has a clone.
    pub(super) users: BTreeMap<(NodeId, ShardId), Arc<()>>,
    /// The nodes that have the initial membership from the start. The others replay the log after
    /// each restart until they have applied a membership.
    pub(crate) founders: BTreeSet<NodeId>,
    /// The flaw of the program whose job is running.
    pub(crate) flaw: Option<Flaw>,
    /// The calls of the running job.
    pub(crate) calls: Vec<Call>,
    /// The notable events of the running job, with the applied index of the machine.
    pub(crate) events: Vec<(&'static str, ShardId, LogIndex)>,
    /// The first violation.
    pub(crate) wrong: Option<Wrong>,
    pub(crate) rng: Rng,
    /// The fraction of commits after which a machine flushes on its own.
    own_flushes: f64,
    chunk_words: usize,
}

/// A handle to the [`Model`]. All jobs run on one thread, so the lock is never contended.
#[derive(Clone)]
pub(crate) struct Shared(Arc<Mutex<Model>>);

impl Shared {
    pub(crate) fn new(settings: &Settings, logs: Option<Logs>, mut rng: Rng) -> Self {
        let own_flushes = one_of(&mut rng, &[0.0, 0.0, 0.05, 0.3, 1.0]);
        let may_flush =
            logs.as_ref().is_none_or(|logs| logs.stores_unflushed_commits || logs.syncs_logs);
        Self(Arc::new(Mutex::new(Model {
            ledgers: (0..settings.shards).map(|_| Ledger::new()).collect(),
            files: BTreeMap::new(),
            logs,
            traps: BTreeMap::new(),
            full: BTreeSet::new(),
            users: BTreeMap::new(),
            founders: settings.initial_voters().collect(),
            flaw: None,
            calls: Vec::new(),
            events: Vec::new(),
            wrong: None,
            own_flushes: if may_flush { own_flushes } else { 0.0 },
            chunk_words: one_of(&mut rng, &[1, 2, 5, 100]),
            rng,
        })))
    }

    pub(crate) fn lock(&self) -> MutexGuard<'_, Model> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Model {
    pub(crate) fn files(&mut self, place: (NodeId, ShardId)) -> &mut Files {
        self.files.entry(place).or_default()
    }

    pub(super) fn stores_unflushed_commits(&self) -> bool {
        self.logs.as_ref().is_none_or(|logs| logs.stores_unflushed_commits)
    }

    fn flush(&mut self, place: (NodeId, ShardId)) {
        self.files.entry(place).or_default().flush(&mut self.rng);
    }

    pub(super) fn note(&mut self, place: (NodeId, ShardId), event: &'static str) {
        let applied = self.files(place).current().applied;
        self.events.push((event, place.1, applied));
    }

    fn keep(&mut self, (node, shard): (NodeId, ShardId), checked: Result<(), Wrong>) {
        if let Err((invariant, message)) = checked {
            self.wrong.get_or_insert((invariant, format!("node {node}, shard {shard}: {message}")));
        }
    }

    /// Records a call, and fails it if it is trapped.
    pub(super) fn call(
        &mut self,
        place: (NodeId, ShardId),
        call: Call,
    ) -> Result<(), MachineError> {
        self.calls.push(call);
        self.check(place.0)?;
        let Some(trap) = self.traps.get(&place.0).copied().filter(|trap| trap.call == call) else {
            return Ok(());
        };
        let (event, error) = match trap.harm {
            Harm::Error => ("durable.error", MachineError::failed(INJECTED)),
            Harm::Damage => ("durable.damage", MachineError::damaged(INJECTED)),
            Harm::FullDisk | Harm::FullSharedDisk => ("durable.disk_full", disk_full().into()),
        };
        self.note(place, event);
        self.full.extend((trap.harm == Harm::FullSharedDisk).then_some(place.0));
        // The trap for damage stays until the damage is recorded.
        if trap.harm != Harm::Damage {
            self.traps.remove(&place.0);
        }
        Err(error)
    }

    fn check(&self, node: NodeId) -> Result<(), MachineError> {
        if self.full.contains(&node) { Err(disk_full().into()) } else { Ok(()) }
    }

    /// Returns the token for a machine that is being opened. If the process had opened it before,
    /// it may have lost its unflushed commits.
    fn begin_use(&mut self, place: (NodeId, ShardId)) -> Arc<()> {
        let is_used = |token| Arc::strong_count(token) > 1;
        if !self.users.iter().any(|((node, _), token)| *node == place.0 && is_used(token)) {
            self.full.remove(&place.0);
        }
        if let Some(is_used) = self.users.get(&place).map(is_used) {
            self.note(place, "durable.reopened");
            if is_used {
                let message = "its files are opened while a machine or a view uses them";
                self.keep(place, Err(("reopen", message.to_owned())));
            }
            if !self.stores_unflushed_commits() || self.rng.bool() {
                self.files(place).return_to_flush();
            }
        }
        self.users.entry(place).or_default().clone()
    }
}

/// The files of one node.
pub(crate) struct NodeFiles {
    pub(crate) model: Shared,
    pub(crate) node: NodeId,
    /// Set if the run has several releases.
    pub(crate) program: Option<Program>,
}

impl MachineFiles for NodeFiles {
    fn open(&self, shard: ShardId) -> Result<Box<dyn DurableMachine>, MachineError> {
        let (mut model, place) = (self.model.lock(), (self.node, shard));
        let user = model.begin_use(place);
        model.call(place, Call::Open)?;
        if model.files(place).is_marked {
            model.note(place, "durable.set_aside");
            model.files(place).remove();
        }
        let image = model.files(place).current();
        let (state, applied) = (image.state.clone(), image.applied);
        if applied > LogIndex(0) {
            model.note(place, "durable.resumed");
        } else if !state.0.is_empty() {
            model.note(place, "durable.found_incomplete");
        }
        let feed_sync = model.logs.as_ref().filter(|it| it.syncs_logs).map(|_| FeedSync::default());
        let is_flawed = model.flaw.is_some();
        let (model, program) = (self.model.clone(), self.program);
        Ok(Box::new(Machine {
            model,
            place,
            program,
            state,
            applied,
            phase: Phase::Applying,
            user,
            feed_sync,
            is_flawed,
        }))
    }

    fn mark_damaged(&self, shard: ShardId) {
        let mut model = self.model.lock();
        if model.traps.remove(&self.node).is_none_or(|trap| trap.harm != Harm::Damage) {
            let message = "its files are reported as damaged, but nothing damaged them".to_owned();
            model.keep((self.node, shard), Err(("damage", message)));
        }
        model.files((self.node, shard)).is_marked = true;
    }
}

/// The changes since the last commit of a machine.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Phase {
    Applying,
    /// It was cleared, and had applied entries up to this index.
    Cleared(LogIndex),
    Loading,
}

struct Machine {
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

    fn check(&self) -> Result<(), MachineError> {
        self.model.lock().check(self.place.0)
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

    fn runs_on_core(&self) -> bool {
        // Only the jobs on threads have flaws, and record damage at once.
        let is_damaged =
            self.model.lock().traps.get(&self.place.0).is_some_and(|it| it.harm == Harm::Damage);
        !self.is_flawed && !is_damaged
    }

    fn durable_index(&self) -> LogIndex {
        let mut model = self.model.lock();
        if model.own_flushes > 0.0 { model.files(self.place).durable_index() } else { LogIndex(0) }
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
