//! Creates a core's state machines at startup, and checks that their layers match the stored data.
//!
//! | a shard that | is compared with |
//! |---|---|
//! | has recorded layers | the record, before the log is opened |
//! | has none (new, or from an earlier version) | its snapshot or first entries, then the members that respond |

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use coracle_wal::Disk;
use coracle_wal::limits::READS_IN_FLIGHT_MAX;
use futures_util::future::join_all;
use thiserror::Error;

use crate::client::remote::ask_for_layers;
use crate::core::config::{CoreConfig, OpenError};
use crate::core::durable_start::DurableWorkers;
use crate::durable::{DurableShards, Worker};
use crate::env::Env;
use crate::layers::detect::{self, Mismatch};
use crate::layers::{Layer, LayerMap, stack};
use crate::limits::{LAYER_SAMPLE_BYTES, LAYER_SAMPLE_CHUNKS, LAYER_SAMPLE_ENTRIES};
use crate::log::{Storage, run_of};
use crate::raft::{Entry, EntryKind};
use crate::snapshot::SnapshotStore;
use crate::state_machine::machine::{Machine, contain_panic};
use crate::transport::manager::ConnectionManager;
use crate::{CoreId, ShardId, StateMachine};

/// A fallible factory for the state machine of a shard.
pub type TryMachine<'a> = dyn Fn(ShardId) -> Result<Box<dyn StateMachine>, String> + 'a;

/// The state machines of a core's fixed shards.
#[derive(Clone, Copy)]
#[non_exhaustive]
pub enum FixedMachines<'a> {
    /// They are in memory, and this factory makes them.
    InMemory(&'a TryMachine<'a>),
    /// They keep their state on disk.
    Durable(&'a DurableShards),
}

impl FixedMachines<'_> {
    /// Creates the workers of a core's durable state machines, which are not open yet.
    pub(super) fn workers(self, config: &CoreConfig) -> DurableWorkers {
        let Self::Durable(shards) = self else { return DurableWorkers::new() };
        let host = Rc::new(shards.clone());
        let worker = |shard| (shard, Worker::new(&host, shard, config.wal.log_id));
        config.hosted_shards().map(worker).collect()
    }
}

impl std::fmt::Debug for FixedMachines<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("FixedMachines").finish_non_exhaustive()
    }
}

/// Returns the state machine of a shard, with its layers.
pub(super) type MakeMachine<'a> = dyn Fn(ShardId) -> Result<Machine, CheckedOpenError> + 'a;

/// Why [`Core::open_checked`](super::Core::open_checked) failed. The stored entries and snapshots
/// are unchanged.
#[derive(Debug, Error)]
#[non_exhaustive]
pub enum CheckedOpenError {
    /// An error that [`Core::open`](super::Core::open) can also return.
    #[error(transparent)]
    Open(#[from] OpenError),
    /// The factory returned an error or panicked.
    #[error("the state machine of shard {shard} could not be made: {reason}")]
    Factory {
        /// The shard.
        shard: ShardId,
        /// The text of the error or panic.
        reason: String,
    },
    /// The layers of a state machine do not match those that wrote the shard's data.
    #[error(
        "the state machine of shard {shard} has {}, but {evidence}: use the same layers, in the \
         same order. To add sessions or timers to a shard that has data, use \
         `Sessions::over_old_log` or `Timers::over_old_log` (in Python, \
         `sessions=\"over_old_log\"`). Layers cannot be removed, and a shard cannot \
         change between memory and disk or gain a log for readers: copy the data to a new \
         cluster instead",
        stack::describe(.layers)
    )]
    Layers {
        /// The shard.
        shard: ShardId,
        /// The layers of its state machine, outermost first.
        layers: Vec<Layer>,
        /// Describes the layer record, stored data or cluster member that contradicts `layers`.
        evidence: String,
    },
}

/// The layers of the shards of a core.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct CoreLayers {
    /// The layers of the core's state machines.
    pub current: LayerMap,
    /// The layers to store on disk. A shard whose state machine rejected its snapshot keeps its
    /// previously stored layers, if it has any.
    pub record: LayerMap,
    /// Whether the record has changed. If so, it must be made durable before the core runs.
    pub is_changed: bool,
}

/// The state machines of a core that is starting, and their layers.
pub(super) struct Machines<'a> {
    factory: &'a MakeMachine<'a>,
    /// The machines that no replica has taken yet.
    made: RefCell<BTreeMap<ShardId, Machine>>,
    pub(super) current: LayerMap,
    /// The layers of the shards that have no record to compare them with.
    unrecorded: BTreeMap<ShardId, Vec<Layer>>,
}

impl<'a> Machines<'a> {
    /// Creates the state machines, and compares their layers with the `recorded` ones.
    pub(super) fn new(
        config: &CoreConfig,
        factory: &'a MakeMachine<'a>,
        recorded: &LayerMap,
    ) -> Result<Self, CheckedOpenError> {
        let (mut made, mut current) = (BTreeMap::new(), LayerMap::default());
        let mut unrecorded = BTreeMap::new();
        for shard in config.hosted_shards() {
            let machine = factory(shard)?;
            let layers = machine.layers();
            match recorded.get(shard) {
                Some(old) if !stack::can_replace(old, layers) => {
                    let evidence = format!("its data was written with {}", stack::describe(old));
                    return Err(mismatch(shard, layers, evidence));
                }
                Some(_) => {}
                None => drop(unrecorded.insert(shard, layers.to_vec())),
            }
            current.push(shard.0..=shard.0, layers);
            made.insert(shard, machine);
        }
        Ok(Self { factory, made: RefCell::new(made), current, unrecorded })
    }

    /// Returns a shard's state machine. A repeated call, which is needed after an unreadable
    /// snapshot, creates a new one.
    pub(super) fn take(&self, shard: ShardId) -> Result<Machine, CheckedOpenError> {
        self.made.borrow_mut().remove(&shard).map_or_else(|| (self.factory)(shard), Ok)
    }

    /// Returns the layers to record. `refused` has the shards that rejected their snapshots.
    pub(super) fn into_layers(
        self,
        config: &CoreConfig,
        recorded: &LayerMap,
        refused: &BTreeSet<ShardId>,
    ) -> CoreLayers {
        let current = self.current;
        let (mut record, mut is_changed) = (LayerMap::default(), false);
        for shard in config.hosted_shards() {
            let source = if refused.contains(&shard) { recorded } else { &current };
            if let Some(layers) = source.get(shard) {
                record.push(shard.0..=shard.0, layers);
                is_changed |= recorded.get(shard) != Some(layers);
            }
        }
        CoreLayers { current, record, is_changed }
    }

    /// Looks for evidence that shards without a record were written with other layers.
    pub(super) async fn check_data<E: Env>(
        &self,
        env: &E,
        storage: &Storage<E::Disk>,
        store: &SnapshotStore<E::Disk>,
        refused: &BTreeSet<ShardId>,
    ) -> Result<(), CheckedOpenError> {
        let mut without_snapshot = Vec::new();
        for (&shard, layers) in &self.unrecorded {
            let Some(found) = layers_in_snapshot(store, shard).await else {
                without_snapshot.push(shard);
                continue;
            };
            if let Some(layer) = detect::in_snapshot(layers, &found) {
                return Err(mismatch(shard, layers, uses("snapshot", layer)));
            }
            // A custom wrapper may write its own chunks first, so a layer counts as missing only if
            // the state machine has also rejected the snapshot.
            let missing = layers.iter().find(|layer| layer.is_strict() && !found.contains(layer));
            if let Some(layer) = missing.filter(|_| refused.contains(&shard)) {
                let evidence = format!("its snapshot was written without {layer}");
                return Err(mismatch(shard, layers, evidence));
            }
        }
        for (shard, entries) in first_entries(env, storage, without_snapshot).await {
            let layers = &self.unrecorded[&shard];
            let payloads = entries.iter().map(|entry| (entry.index, entry.payload.clone()));
            let evidence = match detect::in_log(layers, payloads.collect()) {
                Some(Mismatch::Uses(layer)) => uses("log", layer),
                Some(Mismatch::Lacks(layer, index)) => format!(
                    "its log was written without {layer} (entry {index}; if a wrapper of yours \
                     translates the payloads, write `layers.toml` as the guide describes)"
                ),
                None => continue,
            };
            return Err(mismatch(shard, layers, evidence));
        }
        Ok(())
    }

    /// Compares the layers of shards that have no recorded layers with those of the members that
    /// respond. Only core 0 does this. It asks core 0 of each peer, because the first cores of two
    /// nodes always have shards in common.
    pub(super) async fn check_members<E: Env>(
        &self,
        env: &E,
        config: &CoreConfig,
        manager: &ConnectionManager,
    ) -> Result<(), CheckedOpenError> {
        let unrecorded = &self.unrecorded;
        if config.core != CoreId(0) || unrecorded.is_empty() {
            return Ok(());
        }
        let others = config.members.iter().filter(|member| member.id != config.node);
        let others = others.filter_map(|member| manager.address(member.id, CoreId(0)));
        let addresses: Vec<String> = others.chain(config.join.clone()).collect();
        let answers = join_all(addresses.iter().map(|address| ask_for_layers(env, address))).await;
        for (address, map) in addresses.iter().zip(answers) {
            let Some(map) = map else { continue };
            for (&shard, layers) in unrecorded {
                if let Some(theirs) =
                    map.get(shard).filter(|theirs| !stack::can_replace(theirs, layers))
                {
                    let evidence =
                        format!("the member at {address} has {}", stack::describe(theirs));
                    return Err(mismatch(shard, layers, evidence));
                }
            }
        }
        Ok(())
    }
}

/// Returns the layers that the newest snapshot of a shard starts with, or `None` without a
/// readable snapshot.
async fn layers_in_snapshot<D: Disk>(
    store: &SnapshotStore<D>,
    shard: ShardId,
) -> Option<Vec<Layer>> {
    let mut chunks = store.reader(store.newest(shard)?.id).await.ok()?.sequential(0);
    let mut found = Vec::new();
    for _ in 0..LAYER_SAMPLE_CHUNKS {
        let Some(piece) = chunks.next().await else { break };
        found.extend(Layer::of_magic(piece.ok()?.bytes()));
        if found.is_empty() {
            break;
        }
    }
    Some(found)
}

/// Reads the first entries of these shards in one bounded pass over the log.
async fn first_entries<E: Env>(
    env: &E,
    storage: &Storage<E::Disk>,
    shards: Vec<ShardId>,
) -> BTreeMap<ShardId, Vec<Entry>> {
    let index = storage.index();
    let mut samples: BTreeMap<_, _> = shards.into_iter().map(|id| (id, Vec::new())).collect();
    let starts = samples.keys().filter_map(|shard| index.shard(*shard)?.runs.oldest());
    let Some(from) = starts.min() else { return samples };
    let end = storage.wal().durable();
    let mut reader = storage.wal().reader(from).ahead(READS_IN_FLIGHT_MAX);
    let mut bytes = 0;
    while let Ok(Some(batch)) = reader.next().await {
        for record in batch.records() {
            bytes += record.payload.len();
            let shard = ShardId(record.stream);
            if let Some(sample) = samples.get_mut(&shard)
                && sample.len() < LAYER_SAMPLE_ENTRIES
                && let Some(run) = run_of(&record).filter(|run| run.kind() == EntryKind::Normal)
                && let Some(log) = index.shard(shard)
            {
                for entry in run.entries().filter(|it| log.is_live(it.index, it.term)) {
                    let is_new = sample.last().is_none_or(|last: &Entry| last.index < entry.index);
                    if is_new && sample.len() < LAYER_SAMPLE_ENTRIES {
                        // A slice would keep the whole read buffer alive.
                        sample.push(Entry { payload: entry.payload.to_vec().into(), ..entry });
                    }
                }
            }
        }
        if batch.next >= end || bytes >= LAYER_SAMPLE_BYTES {
            break;
        }
        env.yield_now().await;
    }
    samples
}

pub(super) fn make(factory: &TryMachine<'_>, shard: ShardId) -> Result<Machine, CheckedOpenError> {
    let (made, layers) = stack::observe(|| contain_panic(|| factory(shard)));
    match made.unwrap_or_else(|text| Err(format!("the factory panicked: {text}"))) {
        Ok(machine) => Ok(Machine::with_layers(machine, layers)),
        Err(reason) => Err(CheckedOpenError::Factory { shard, reason }),
    }
}

fn uses(data: &str, layer: Layer) -> String {
    format!(
        "its {data} was written with {layer} at a position where the state machine has no such \
         layer"
    )
}

fn mismatch(shard: ShardId, layers: &[Layer], evidence: String) -> CheckedOpenError {
    CheckedOpenError::Layers { shard, layers: layers.to_vec(), evidence }
}
