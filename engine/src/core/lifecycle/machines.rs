//! Makes the state machines of fixed shards, and checks that their layers match the stored data.
//!
//! | a shard that | is compared with |
//! |---|---|
//! | has recorded layers | the record, before the log is opened |
//! | has none (new, or from an earlier version) | its snapshot or first entries, then the members that respond |

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use coracle_wal::Disk;
use coracle_wal::limits::READS_IN_FLIGHT_MAX;
use thiserror::Error;

use crate::core::config::{CoreConfig, OpenError};
use crate::core::lifecycle::blueprint::{Blueprint, Made};
use crate::core::lifecycle::open::ask_members;
use crate::durable::{DurableShards, ReadQueue};
use crate::env::Env;
use crate::feed::is_reserved;
use crate::host::Machine;
use crate::limits::{LAYER_SAMPLE_BYTES, LAYER_SAMPLE_CHUNKS, LAYER_SAMPLE_ENTRIES};
use crate::log::{Storage, run_of};
use crate::machine::layers::detect::{self, Mismatch, Sample};
use crate::machine::layers::{Layer, LayerMap, stack};
use crate::machine::versions::InEffect;
use crate::raft::EntryKind;
use crate::services::Services;
use crate::snapshot::SnapshotStore;
use crate::task::join::join_all;
use crate::transport::wire::client::{AnyRequest, AnyResponse, Request};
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
    /// They are in memory, and the core knows nothing of their layers. The factory is called after
    /// the log is opened, and its panics are not caught.
    #[doc(hidden)]
    Opaque(&'a dyn Fn(ShardId) -> Box<dyn StateMachine>),
    /// Each is in memory or on disk, as this factory decides.
    #[doc(hidden)]
    Mixed(&'a dyn Fn(ShardId) -> Result<Blueprint, String>),
}

impl FixedMachines<'_> {
    fn make(
        self,
        config: &CoreConfig,
        shard: ShardId,
        reads: &Arc<ReadQueue>,
    ) -> Result<Made, CheckedOpenError> {
        let made = match self {
            Self::InMemory(factory) => {
                Made::new(config, shard, || factory(shard).map(Blueprint::InMemory))
            }
            Self::Durable(host) => {
                Made::new(config, shard, || Ok(Blueprint::Durable(host.clone())))
            }
            Self::Mixed(factory) => Made::new(config, shard, || Ok(factory(shard)?.sharing(reads))),
            Self::Opaque(factory) => {
                Ok(Made { machine: Machine::new(factory(shard)), worker: None })
            }
        };
        made.map_err(|reason| CheckedOpenError::Factory { shard, reason })
    }
}

impl std::fmt::Debug for FixedMachines<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("FixedMachines").finish_non_exhaustive()
    }
}

/// Why [`Core::open_with`](crate::core::Core::open_with) failed. The stored entries and snapshots
/// are unchanged.
#[derive(Debug, Error)]
#[non_exhaustive]
pub enum CheckedOpenError {
    /// The settings, the stored data or the peer port are unusable.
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
    /// A state machine cannot read its data, which an earlier release of Coracle can still open.
    #[error("shard {shard}: {reason}")]
    #[non_exhaustive]
    Unreadable {
        /// The shard.
        shard: ShardId,
        /// The cause and the remedy.
        reason: String,
    },
    /// The layers of a state machine do not match those that wrote the shard's data.
    #[error(
        "the state machine of shard {shard} has {}, but {evidence}: use the same layers, in the \
         same order. To add sessions to a shard that has data, use `Kind::sessions_since`; timers \
         from `effects::after` need no layer. Layers cannot be removed, and a shard cannot \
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
    /// The layers to store for the core's created shards, if they are checked.
    #[doc(hidden)]
    pub created: LayerMap,
}

/// The state machines of the fixed shards of a core that is starting, and their layers.
pub(crate) struct Machines<'a> {
    fixed: FixedMachines<'a>,
    /// The machines that no replica has taken yet.
    made: BTreeMap<ShardId, Made>,
    current: LayerMap,
    /// The layers of the shards that have no record to compare them with.
    unrecorded: BTreeMap<ShardId, Vec<Layer>>,
    reads: Arc<ReadQueue>,
}

impl<'a> Machines<'a> {
    /// Makes the state machines, compares their layers with the `recorded` ones, and then opens the
    /// files of those that are durable.
    pub(crate) async fn open(
        config: &CoreConfig,
        fixed: FixedMachines<'a>,
        recorded: &LayerMap,
    ) -> Result<Self, CheckedOpenError> {
        let (made, current, unrecorded, reads) = Default::default();
        let mut all = Self { fixed, made, current, unrecorded, reads };
        if let FixedMachines::Opaque(_) = fixed {
            return Ok(all);
        }
        for shard in config.hosted_shards() {
            let made = fixed.make(config, shard, &all.reads)?;
            let layers = made.machine.layers();
            match recorded.get(shard) {
                Some(old) if !stack::can_replace(old, layers) => {
                    let evidence = format!("its data was written with {}", stack::describe(old));
                    return Err(mismatch(shard, layers, evidence));
                }
                Some(_) => {}
                None => drop(all.unrecorded.insert(shard, layers.to_vec())),
            }
            all.current.push(shard.0..=shard.0, layers);
            all.made.insert(shard, made);
        }
        let workers = all.made.values().filter_map(|made| made.worker.as_ref());
        let opened = join_all(workers.clone().map(|worker| worker.open())).await;
        for (worker, result) in workers.zip(opened) {
            result.map_err(|reason| CheckedOpenError::Factory { shard: worker.shard(), reason })?;
        }
        Ok(all)
    }

    /// Returns a shard's state machine. A repeated call makes a new one, which is needed in memory
    /// after an unreadable snapshot.
    pub(crate) fn take(
        &mut self,
        config: &CoreConfig,
        shard: ShardId,
    ) -> Result<Made, CheckedOpenError> {
        self.made.remove(&shard).map_or_else(|| self.fixed.make(config, shard, &self.reads), Ok)
    }

    /// Returns the layers to report to clients, if they are known.
    pub(crate) fn layers(&self) -> Option<&LayerMap> {
        (!matches!(self.fixed, FixedMachines::Opaque(_))).then_some(&self.current)
    }

    /// Returns the layers to record. `refused` has the shards that rejected their snapshots.
    pub(crate) fn into_layers(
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
        CoreLayers { current, record, is_changed, created: LayerMap::default() }
    }

    /// Looks for evidence that shards without a record were written with other layers.
    pub(crate) async fn check_data<E: Env>(
        &self,
        env: &E,
        storage: &Storage<E::Disk>,
        store: &SnapshotStore<E::Disk>,
        refused: &BTreeSet<ShardId>,
    ) -> Result<(), CheckedOpenError> {
        for (shard, verdict) in judge(env, storage, store, &self.unrecorded, refused).await {
            if let Verdict::Doubtful(evidence) | Verdict::Differs(evidence) = verdict {
                return Err(mismatch(shard, &self.unrecorded[&shard], evidence));
            }
        }
        Ok(())
    }

    /// Compares the layers of shards that have no recorded layers with those of the members that
    /// respond. Only core 0 does this. It asks core 0 of each peer, because the first cores of two
    /// nodes always have shards in common.
    pub(crate) async fn check_members<E: Env>(
        &self,
        env: &E,
        config: &CoreConfig,
    ) -> Result<(), CheckedOpenError> {
        let unrecorded = &self.unrecorded;
        if config.core != CoreId(0) || unrecorded.is_empty() {
            return Ok(());
        }
        let request = AnyRequest::Basic(Request::Describe);
        for (address, response) in ask_members(env, config, &request).await {
            let AnyResponse::Basic(response) = response else { continue };
            let Some(map) = response.layers() else { continue };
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

/// How a shard's data compares with the layers of its state machine.
#[derive(PartialEq, Eq)]
pub(crate) enum Verdict {
    Fits,
    /// The layers would drop most of its entries, as this text describes.
    Doubtful(String),
    /// It was written with other layers, as this text describes.
    Differs(String),
}

/// Compares the layers of `shards` with their data. A shard with too little data gets no verdict.
pub(crate) async fn judge<E: Env>(
    env: &E,
    storage: &Storage<E::Disk>,
    store: &SnapshotStore<E::Disk>,
    shards: &BTreeMap<ShardId, Vec<Layer>>,
    refused: &BTreeSet<ShardId>,
) -> Vec<(ShardId, Verdict)> {
    let (mut verdicts, mut without_snapshot) = (Vec::new(), Vec::new());
    for (&shard, layers) in shards {
        // The snapshots of a durable state machine do not start with its layers.
        let is_telling = |found: &Vec<_>| !found.is_empty() || !layers.contains(&Layer::Durable);
        match layers_in_snapshot(store, shard).await.filter(is_telling) {
            Some(found) => {
                verdicts.push((shard, judge_snapshot(layers, &found, refused.contains(&shard))));
            }
            None => without_snapshot.push(shard),
        }
    }
    let judge = |shard, sample| {
        verdicts.extend(judge_log(&shards[&shard], sample).map(|verdict| (shard, verdict)));
    };
    sample_entries(env, storage, without_snapshot, judge).await;
    verdicts
}

fn judge_snapshot(layers: &[Layer], found: &[Layer], is_refused: bool) -> Verdict {
    if let Some(layer) = detect::in_snapshot(layers, found) {
        return Verdict::Differs(uses("snapshot", layer));
    }
    // A custom wrapper may write its own chunks first, so a layer counts as missing only if the
    // state machine has also rejected the snapshot.
    match layers.iter().find(|layer| is_refused && layer.is_strict() && !found.contains(layer)) {
        Some(layer) => Verdict::Differs(format!("its snapshot was written without {layer}")),
        None => Verdict::Fits,
    }
}

fn judge_log(layers: &[Layer], mut sample: Sample) -> Option<Verdict> {
    // The entries that maintain a feed bypass the layers.
    sample.retain(|(_, payload)| !is_reserved(payload));
    match detect::in_log(layers, sample.clone()) {
        Some(Mismatch::Uses(layer)) => Some(Verdict::Differs(uses("log", layer))),
        Some(Mismatch::Lacks(layer, index)) => Some(Verdict::Doubtful(format!(
            "its log was written without {layer} (entry {index}; if a wrapper of yours translates \
             the payloads, write `layers.toml` as the guide describes)"
        ))),
        None => (!detect::innermost(layers, sample).is_empty()).then_some(Verdict::Fits),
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
        let piece = piece.ok()?;
        if found.is_empty() && Services::starts_with(piece.bytes()) {
            return None; // a feed of any size precedes the layers
        }
        found.extend(Layer::of_magic(piece.bytes()));
        if found.is_empty() && InEffect::from_chunk(piece.bytes()).is_none() {
            break;
        }
    }
    Some(found)
}

/// Passes the first entries of each of these shards to `examine`, in one pass over the log.
async fn sample_entries<E: Env>(
    env: &E,
    storage: &Storage<E::Disk>,
    shards: Vec<ShardId>,
    mut examine: impl FnMut(ShardId, Sample),
) {
    let index = storage.index();
    let start = |shard: &ShardId| index.shard(*shard)?.runs.oldest();
    let Some(from) = shards.iter().filter_map(start).min() else { return };
    let with_entries = shards.into_iter().filter(|shard| start(shard).is_some());
    let mut samples: BTreeMap<_, _> = with_entries.map(|shard| (shard, Sample::new())).collect();
    let end = storage.wal().durable();
    let mut reader = storage.wal().reader(from).ahead(READS_IN_FLIGHT_MAX);
    let mut bytes = 0;
    while let Ok(Some(batch)) = reader.next().await {
        for record in batch.records() {
            let shard = ShardId(record.stream);
            let Some((sample, log)) = samples.get_mut(&shard).zip(index.shard(shard)) else {
                continue;
            };
            let Some(run) = run_of(&record) else { continue };
            for entry in run.entries().filter(|it| log.is_live(it.index, it.term)) {
                let is_new = sample.last().is_none_or(|(last, _)| *last < entry.index);
                if is_new && entry.kind == EntryKind::Normal {
                    bytes += entry.cost();
                    // A slice would keep the whole read buffer alive.
                    sample.push((entry.index, entry.payload.to_vec().into()));
                }
                if sample.len() == LAYER_SAMPLE_ENTRIES {
                    examine(shard, std::mem::take(sample));
                    samples.remove(&shard);
                    break;
                }
            }
        }
        if bytes >= LAYER_SAMPLE_BYTES {
            // Entries of one byte, which open sessions, say nothing about the inner layers.
            let is_enough = |sample: &Sample| {
                sample.iter().map(|(_, payload)| payload.len()).sum::<usize>() > sample.len()
            };
            let enough = samples.extract_if(.., |_, sample| is_enough(sample));
            enough.for_each(|(shard, sample)| examine(shard, sample));
            bytes = 0;
        }
        if batch.next >= end || samples.is_empty() {
            break;
        }
        env.yield_now().await;
    }
    samples.into_iter().for_each(|(shard, sample)| examine(shard, sample));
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
