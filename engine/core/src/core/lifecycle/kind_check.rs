//! Checks that the kind of a shard still has the layers that wrote the shard's data.
//!
//! | a replica that | is compared with | on a mismatch |
//! |---|---|---|
//! | has a record | the record, before its files are opened | the core does not start |
//! | has none | its data, before any entry is applied; if fixed, also the members that respond | the core does not start |
//! | is added at run time | a running replica, by the [`LayerHost`] | the replica does not run |
//! | is imported | its backup | the replica does not run |
//!
//! Before the comparison, a machine gets the [timers](stored_timers) that its shard has.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;

use coracle_base::env::Env;
use coracle_base::panics::contain_panic;
use coracle_base::{CoreId, NodeId, ShardId};
use coracle_raft::StartError;
use coracle_shard::directory::{Definition, Directory};
use coracle_shard::machine::layers::{Layer, LayerMap, LayerRecord, stack};
use coracle_shard::wrappers::observe::observe;
use futures_util::future::LocalBoxFuture;

use crate::core::config::{CoreConfig, OpenError};
use crate::core::lifecycle::blueprint::Made;
use crate::core::lifecycle::kinds::CreatedShards;
use crate::core::lifecycle::machines::CheckedOpenError;
use crate::core::lifecycle::open::{ask_members, layers_of_members};
use crate::legacy::{detect, stored_timers};
use crate::log::Storage;
use crate::snapshot::SnapshotStore;
use crate::transport::wire::Property;
use crate::transport::wire::client::Request;

/// The node services that the check of kinds requires.
pub trait LayerHost: 'static {
    /// Returns true if `shard` had a directory for a readable log when the node started.
    fn has_log(&self, shard: ShardId) -> bool;

    /// Compares a new replica with the others of its shard, and then records its layers. The error
    /// is the reason why the replica must not run.
    fn admit(
        self: Rc<Self>,
        replica: NewReplica,
    ) -> LocalBoxFuture<'static, Result<Admitted, String>>;
}

/// The outcome of comparing a new replica, unless it must not run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Admitted {
    /// The replica may run.
    Yes,
    /// The shard has these layers, with timers that the replica lacks. Nothing was recorded. The
    /// replica must be made again, and then compared again.
    OnlyWith(Vec<Layer>),
}

/// A replica that has no data yet.
#[derive(Debug)]
#[non_exhaustive]
pub struct NewReplica {
    /// The shard.
    pub shard: ShardId,
    /// The shard's definition.
    pub definition: Arc<Definition>,
    /// The layers of the replica's state machine, outermost first.
    pub layers: Vec<Layer>,
    /// The leader that has contacted the replica. `None` for a founder.
    pub leader: Option<NodeId>,
}

impl NewReplica {
    /// Compares the replica's layers with those that the replica on `node` has.
    ///
    /// # Errors
    /// Returns the reason why the replica must not run.
    pub fn compare(&self, node: NodeId, theirs: &[Layer]) -> Result<Admitted, String> {
        if stored_timers::are_missing(theirs, &self.layers) {
            return Ok(Admitted::OnlyWith(theirs.to_vec()));
        }
        // Shards can be created while a rolling upgrade adds a layer that is not in use yet.
        let is_behind = self.leader.is_none() && stack::can_replace(&self.layers, theirs);
        if is_behind || stack::can_replace(theirs, &self.layers) {
            return Ok(Admitted::Yes);
        }
        Err(self.refusal(&stack::describe(&self.layers), node, &stack::describe(theirs)))
    }

    /// Returns the reason why a replica with the machine `ours` must not join the one on `node`.
    #[must_use]
    pub fn refusal(&self, ours: &str, node: NodeId, theirs: &str) -> String {
        let evidence = format!("the replica on node {node} has {theirs}");
        message(Some(&self.definition), ours, &evidence)
    }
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
    /// The layers to store for the core's created shards, if they are checked.
    pub created: LayerMap,
}

/// The check of the replicas that a core starts with.
pub(crate) struct KindCheck {
    core: CoreId,
    /// `None` if created shards are not checked.
    host: Option<Rc<dyn LayerHost>>,
    record: Arc<LayerRecord>,
    /// The fixed shards that have timers on another member. The record comes first.
    timed_elsewhere: LayerMap,
    pub(crate) fixed: LayerMap,
    created: LayerMap,
    unrecorded: BTreeMap<ShardId, Vec<Layer>>,
}

impl KindCheck {
    pub(crate) fn new(core: CoreId, record: Arc<LayerRecord>, shards: &CreatedShards) -> Self {
        Self {
            core,
            host: shards.host.clone(),
            record,
            timed_elsewhere: LayerMap::default(),
            fixed: LayerMap::default(),
            created: LayerMap::default(),
            unrecorded: BTreeMap::new(),
        }
    }

    /// Returns the layers to make a shard's machine for. They are empty if nothing is known.
    pub(crate) fn stored(&self, shard: ShardId) -> &[Layer] {
        self.record.get(shard).or(self.timed_elsewhere.get(shard)).unwrap_or_default()
    }

    /// Finds out which fixed shards have timers, on any core, and describes them for the peers. Must
    /// precede the making of machines.
    pub(crate) async fn find_timers(&mut self, env: &impl Env, config: &CoreConfig) -> Property {
        let fixed = || (0..config.shards).map(ShardId);
        if fixed().any(|shard| self.record.get(shard).is_none()) {
            let reported = layers_of_members(env, config).await;
            self.timed_elsewhere = stored_timers::among_members(&reported, config.shards);
        }
        stored_timers::property(fixed().map(|shard| (shard, self.stored(shard))))
    }

    /// Compares a state machine that is not open yet with its record, or else with its files. Must
    /// be called in order of shard id. `has_files` is known only for a created shard that has run.
    pub(crate) async fn machine(
        &mut self,
        shard: ShardId,
        definition: Option<&Arc<Definition>>,
        made: &Made,
        has_files: Option<bool>,
    ) -> Result<(), CheckedOpenError> {
        let layers = made.machine.layers();
        match shard.is_fixed() {
            true => self.fixed.push(shard.0..=shard.0, layers),
            false if self.host.is_none() || shard == ShardId::CATALOG => return Ok(()),
            false => self.created.push(shard.0..=shard.0, layers),
        }
        let evidence = if let Some(old) = self.record.get(shard) {
            conflict("its data was written by", old, layers)
        } else {
            self.unrecorded.insert(shard, layers.to_vec());
            let Some((host, has_files)) = self.host.as_ref().zip(has_files) else { return Ok(()) };
            detect::in_files(made.worker.as_deref(), has_files, host.has_log(shard)).await
        };
        evidence.map_or(Ok(()), |evidence| Err(self.error(shard, definition, layers, evidence)))
    }

    /// Compares the shards that have no record with their snapshots and entries, and with the other
    /// members. The `refused` shards have rejected their snapshots.
    pub(crate) async fn data<E: Env>(
        &self,
        env: &E,
        config: &CoreConfig,
        directory: &Directory,
        storage: &Storage<E::Disk>,
        store: &SnapshotStore<E::Disk>,
        refused: &BTreeSet<ShardId>,
    ) -> Result<(), CheckedOpenError> {
        let shards = &self.unrecorded;
        let mut found = detect::in_data(env, storage, store, directory, shards, refused).await;
        if found.is_none() {
            found = self.conflict_with_members(env, config).await;
        }
        let Some((shard, evidence)) = found else { return Ok(()) };
        Err(self.error(shard, directory.get(shard), &shards[&shard], evidence))
    }

    /// Finds a fixed shard without a record whose layers cannot replace those of a member that
    /// responds, and describes that member's.
    async fn conflict_with_members(
        &self,
        env: &impl Env,
        config: &CoreConfig,
    ) -> Option<(ShardId, String)> {
        let fixed = || self.unrecorded.range(..ShardId::CATALOG);
        // The first cores of two nodes always have fixed shards in common.
        if self.core != CoreId(0) || fixed().next().is_none() {
            return None;
        }
        // The peer port is open by now, so of two nodes that start together at least one sees the
        // other.
        for (address, response) in ask_members(env, config, &Request::Layers).await {
            let Some(reported) = response.layers() else { continue };
            let source = format!("the member at {address} has");
            for (&shard, ours) in fixed() {
                let Some(theirs) = reported.get(shard) else { continue };
                if let Some(evidence) = conflict(&source, theirs, ours) {
                    return Some((shard, evidence));
                }
            }
        }
        None
    }

    /// Returns the layers to record. The `refused` shards keep their records.
    pub(crate) fn finish(self, config: &CoreConfig, refused: &BTreeSet<ShardId>) -> CoreLayers {
        let mut record = Vec::new();
        for shard in config.hosted_shards() {
            let is_refused = refused.contains(&shard);
            let kept = if is_refused { self.record.get(shard) } else { self.fixed.get(shard) };
            if let Some(layers) = kept {
                record.push((shard, layers));
            }
        }
        let record = LayerMap::from_iter(record);
        let created = self.created.iter().filter(|(id, _)| !refused.contains(id)).collect();
        CoreLayers { current: self.fixed, record, created }
    }

    fn error(
        &self,
        shard: ShardId,
        definition: Option<&Arc<Definition>>,
        layers: &[Layer],
        evidence: String,
    ) -> CheckedOpenError {
        if shard.is_fixed() {
            return CheckedOpenError::Layers { shard, layers: layers.to_vec(), evidence };
        }
        let source = StartError::Config(message(definition, &stack::describe(layers), &evidence));
        OpenError::Replica { core: self.core, shard, source }.into()
    }
}

/// Calls `factory`, and also returns the wrappers that it puts around its machine.
pub(super) fn run_factory<T>(
    factory: impl FnOnce() -> Result<T, String>,
) -> Result<(T, Vec<Layer>), String> {
    let (made, wrappers) = observe(|| contain_panic(factory));
    Ok((made.map_err(|text| format!("the factory panicked: {text}"))??, wrappers))
}

/// Compares the `layers` of a new replica with those of the `backup` that it imports.
pub(super) fn imported(backup: &[Layer], layers: &[Layer]) -> Result<(), String> {
    conflict("the backup was written by", backup, layers)
        .map_or(Ok(()), |evidence| Err(message(None, &stack::describe(layers), &evidence)))
}

/// Fails if a new replica's `layers` lack the timers that it was made for.
pub(super) fn has_timers_of(stored: &[Layer], layers: &[Layer]) -> Result<(), String> {
    if !stored_timers::are_missing(stored, layers) {
        return Ok(());
    }
    let evidence = format!("another replica has {}", stack::describe(stored));
    Err(message(None, &stack::describe(layers), &evidence))
}

/// Describes `theirs` and its `source`, unless `ours` can take its place.
fn conflict(source: &str, theirs: &[Layer], ours: &[Layer]) -> Option<String> {
    (!stack::can_replace(theirs, ours)).then(|| format!("{source} {}", stack::describe(theirs)))
}

/// Returns the message for every mismatch.
pub(super) fn message(definition: Option<&Arc<Definition>>, ours: &str, evidence: &str) -> String {
    let kind = definition.map_or("the program".to_owned(), |it| format!("the kind {:?}", it.kind));
    format!(
        "{kind} gives this shard {ours}, but {evidence}: no data was changed, so give every node \
         the previous kind, and register the new one under another name, or copy fixed shards to a \
         new cluster. A kind that has shards cannot move between memory and disk, and can gain \
         sessions only with `Kind::sessions_since`"
    )
}
