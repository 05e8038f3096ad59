//! The state that the machines of a run share, and the errors that their calls return.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use coracle_base::{LogIndex, NodeId, ShardId};
use coracle_shard::machine::durable::{MachineError, in_shared_files};
use fastrand::Rng;

use super::files::Files;
use super::ledger::{Ledger, Wrong};
use super::log::Logs;
use crate::program::Flaw;
use crate::settings::{Settings, one_of};

/// The text of every error and panic that the simulator injects.
pub(crate) const INJECTED: &str = "an injected failure of the state machine";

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

impl Call {
    fn is_of_log(self) -> bool {
        matches!(
            self,
            Self::LogList | Self::LogWrite | Self::LogSync | Self::LogRead | Self::LogRemove
        )
    }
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

/// The place of a flipped bit.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Rot {
    Table,
    /// The feed may have no records. The bit therefore moves to a table after this many checks.
    Feed(u8),
}

/// Returns the error of a full disk.
pub(super) fn disk_full() -> io::Error {
    io::Error::new(io::ErrorKind::StorageFull, INJECTED)
}

pub(super) fn shared_damage() -> MachineError {
    in_shared_files(MachineError::damaged(INJECTED))
}

/// Everything that the machines of a run share.
pub(crate) struct Model {
    pub(crate) ledgers: Vec<Ledger>,
    pub(crate) files: BTreeMap<(NodeId, ShardId), Files>,
    /// Set if the shards keep their commands for readers.
    pub(crate) logs: Option<Logs>,
    pub(crate) traps: BTreeMap<NodeId, Trap>,
    /// A replica with damage that only the scrub reads, until that is recorded.
    pub(super) rot: Option<((NodeId, ShardId), Rot)>,
    /// The replicas to which a read has reported damage. After a check, they record it much later.
    pub(super) found_damage: BTreeSet<(NodeId, ShardId)>,
    /// The nodes that suffer from [`Harm::FullSharedDisk`].
    pub(super) full: BTreeSet<NodeId>,
    /// The nodes whose machines must all close before their damaged files are replaced.
    pub(super) repairing: BTreeSet<NodeId>,
    /// A token of which each machine and view of a running process has a clone.
    pub(super) users: BTreeMap<(NodeId, ShardId), Arc<()>>,
    /// The nodes that have the initial membership from the start. The others replay the log after
    /// each restart until they have applied a membership.
    pub(crate) founders: BTreeSet<NodeId>,
    /// The flaw of the program whose job is running.
    pub(crate) flaw: Option<Flaw>,
    /// Whether the machines may block, so that none of their jobs runs on a core.
    pub(crate) may_block: bool,
    /// The calls of the running job.
    pub(crate) calls: Vec<Call>,
    /// The notable events of the running job, with the applied index of the machine.
    pub(crate) events: Vec<(&'static str, ShardId, LogIndex)>,
    /// The first violation.
    pub(crate) wrong: Option<Wrong>,
    pub(crate) rng: Rng,
    /// The fraction of commits after which a machine flushes on its own.
    pub(super) own_flushes: f64,
    pub(super) chunk_words: usize,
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
            rot: None,
            found_damage: BTreeSet::new(),
            full: BTreeSet::new(),
            repairing: BTreeSet::new(),
            users: BTreeMap::new(),
            founders: settings.initial_voters().collect(),
            flaw: None,
            may_block: false,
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

    pub(super) fn flush(&mut self, place: (NodeId, ShardId)) {
        self.files.entry(place).or_default().flush(&mut self.rng);
    }

    pub(super) fn note(&mut self, place: (NodeId, ShardId), event: &'static str) {
        let applied = self.files(place).current().applied;
        self.events.push((event, place.1, applied));
    }

    pub(super) fn keep(&mut self, (node, shard): (NodeId, ShardId), checked: Result<(), Wrong>) {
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
        if call == Call::Read && self.repairing.contains(&place.0) {
            self.found_damage.insert(place);
        }
        // A log has files of its own.
        self.check(place.0)
            .or_else(|it| if call.is_of_log() && it.is_damage() { Ok(()) } else { Err(it) })?;
        let Some(trap) = self.traps.get(&place.0).copied().filter(|trap| trap.call == call) else {
            return Ok(());
        };
        let (event, error) = match trap.harm {
            Harm::Error => ("durable.error", MachineError::failed(INJECTED)),
            Harm::Damage if self.rng.bool() => ("durable.damage", shared_damage()),
            Harm::Damage => ("durable.damage", MachineError::damaged(INJECTED)),
            Harm::FullDisk | Harm::FullSharedDisk => ("durable.disk_full", disk_full().into()),
        };
        self.note(place, event);
        self.found_damage.extend(error.is_damage().then_some(place));
        self.full.extend((trap.harm == Harm::FullSharedDisk).then_some(place.0));
        // The trap for damage stays until the damage is recorded.
        if trap.harm != Harm::Damage {
            self.traps.remove(&place.0);
        }
        Err(error)
    }

    pub(super) fn check(&self, node: NodeId) -> Result<(), MachineError> {
        if self.repairing.contains(&node) {
            return Err(shared_damage());
        }
        if self.full.contains(&node) { Err(disk_full().into()) } else { Ok(()) }
    }

    /// Returns true if a machine or a view of `node` exists.
    pub(super) fn is_in_use(&self, node: NodeId) -> bool {
        self.users.iter().any(|((owner, _), token)| *owner == node && Arc::strong_count(token) > 1)
    }

    /// Returns the token for a machine that is being opened. If the process had opened it before,
    /// it may have lost its unflushed commits.
    pub(super) fn begin_use(&mut self, place: (NodeId, ShardId)) -> Arc<()> {
        if !self.is_in_use(place.0) {
            self.full.remove(&place.0);
        }
        if let Some(is_used) = self.users.get(&place).map(|token| Arc::strong_count(token) > 1) {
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
