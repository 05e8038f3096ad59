//! Checks that the kind of a created shard still has the layers that wrote the shard's data.
//!
//! | a replica that | is compared with | on a mismatch |
//! |---|---|---|
//! | has recorded layers | the record, before its files are opened | the core does not start |
//! | has data but no record | its files, snapshot and first entries, before any is applied | the core does not start |
//! | is new | a running replica, by the [`LayerHost`] | the replica does not run |

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;

use futures_util::future::LocalBoxFuture;

use crate::core::config::{CoreConfig, OpenError};
use crate::core::lifecycle::blueprint::Made;
use crate::core::lifecycle::machines::{self, Verdict};
use crate::directory::{Definition, Directory};
use crate::env::Env;
use crate::log::Storage;
use crate::machine::layers::detect::Mismatch;
use crate::machine::layers::{Layer, LayerMap, stack};
use crate::raft::StartError;
use crate::snapshot::SnapshotStore;
use crate::{NodeId, ShardId};

/// The node services that the check of layers requires.
pub trait LayerHost: 'static {
    /// Returns true if `shard` had a directory for a readable log when the node started.
    fn has_log(&self, shard: ShardId) -> bool;

    /// Compares a new replica with the others of its shard, and then records its layers. The error
    /// is the reason why the replica must not run.
    fn admit(self: Rc<Self>, replica: NewReplica) -> LocalBoxFuture<'static, Result<(), String>>;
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
    pub fn compare(&self, node: NodeId, theirs: &[Layer]) -> Result<(), String> {
        // Shards can be created while a rolling upgrade adds a layer that is not in use yet.
        let is_behind = self.leader.is_none() && stack::can_replace(&self.layers, theirs);
        if is_behind || stack::can_replace(theirs, &self.layers) {
            return Ok(());
        }
        let evidence = format!("the replica on node {node} has {}", stack::describe(theirs));
        Err(changed_kind(&self.definition.kind, &self.layers, &evidence))
    }
}

/// The state of the check. Only the host is needed after the core has started.
#[derive(Default)]
pub(crate) struct LayerCheck {
    /// `None` if layers are not checked.
    pub(crate) host: Option<Rc<dyn LayerHost>>,
    records: Vec<Arc<LayerMap>>,
    current: LayerMap,
    unrecorded: BTreeMap<ShardId, Vec<Layer>>,
}

impl LayerCheck {
    pub(crate) fn new(host: impl LayerHost, records: Vec<Arc<LayerMap>>) -> Self {
        Self { host: Some(Rc::new(host)), records, ..Self::default() }
    }

    /// Compares a state machine that is not open yet with its record, or else with its files. Must
    /// be called in order of shard id. `has_files` is `None` for a replica that has never run.
    pub(crate) async fn check_machine(
        &mut self,
        config: &CoreConfig,
        directory: &Directory,
        shard: ShardId,
        made: &Made,
        has_files: Option<bool>,
    ) -> Result<(), OpenError> {
        let Some(host) = self.host.as_ref().filter(|_| shard != ShardId::CATALOG) else {
            return Ok(());
        };
        let layers = made.machine.layers();
        self.current.push(shard.0..=shard.0, layers);
        let evidence = match self.records.iter().find_map(|record| record.get(shard)) {
            Some(old) if stack::can_replace(old, layers) => None,
            Some(old) => Some(format!("its data was written with {}", stack::describe(old))),
            None => {
                self.unrecorded.insert(shard, layers.to_vec());
                let Some(has_files) = has_files else { return Ok(()) };
                evidence_in_files(made, has_files, host.has_log(shard)).await
            }
        };
        evidence
            .map_or(Ok(()), |evidence| Err(refusal(config, directory, shard, layers, &evidence)))
    }

    /// Compares the shards that have no record with their snapshots and entries. Returns the layers
    /// to record, which leave out the `refused` shards.
    pub(crate) async fn check_data<E: Env>(
        &mut self,
        env: &E,
        config: &CoreConfig,
        directory: &Directory,
        storage: &Storage<E::Disk>,
        store: &SnapshotStore<E::Disk>,
        refused: &BTreeSet<ShardId>,
    ) -> Result<LayerMap, OpenError> {
        let done = Self { host: self.host.clone(), ..Self::default() };
        let Self { current, unrecorded, .. } = std::mem::replace(self, done);
        let verdicts = machines::judge(env, storage, store, &unrecorded, refused).await;
        // A small shard may hold nothing but a client's malformed payloads. Shards with the same
        // kind and parameters have the same layers, so they can outvote it.
        let group = |shard| directory.get(shard).map(|it| (&it.kind[..], &it.parameters[..]));
        let mut votes = BTreeMap::<_, i32>::new();
        for (shard, verdict) in &verdicts {
            *votes.entry(group(*shard)).or_default() +=
                if *verdict == Verdict::Fits { 1 } else { -1 };
        }
        for (shard, verdict) in verdicts {
            match verdict {
                Verdict::Fits => {}
                Verdict::Doubtful(_) if votes[&group(shard)] > 0 => {}
                Verdict::Doubtful(evidence) | Verdict::Differs(evidence) => {
                    return Err(refusal(config, directory, shard, &unrecorded[&shard], &evidence));
                }
            }
        }
        let mut record = LayerMap::default();
        for (shard, layers) in current.iter().filter(|(shard, _)| !refused.contains(shard)) {
            record.push(shard.0..=shard.0, layers);
        }
        Ok(record)
    }
}

fn refusal(
    config: &CoreConfig,
    directory: &Directory,
    shard: ShardId,
    layers: &[Layer],
    evidence: &str,
) -> OpenError {
    let kind = directory.get(shard).map_or("", |it| &it.kind);
    let source = StartError::Config(changed_kind(kind, layers, evidence));
    OpenError::Replica { core: config.core, shard, source }
}

/// Describes how the files of a shard contradict the layers of its state machine, if they do.
async fn evidence_in_files(made: &Made, has_files: bool, has_log: bool) -> Option<String> {
    let Some(worker) = &made.worker else {
        return has_files.then(|| "its state is on disk".to_owned());
    };
    let missing = |what, name| {
        let dir = format!("state/{name}-{}", worker.shard());
        format!("it has no {what} (if the directory `{dir}` was lost, create an empty one)")
    };
    Some(match (worker.has_history(), has_log) {
        _ if !has_files => missing("state on disk", "shard"),
        (true, false) => missing("log for readers", "log"),
        (false, true) => "it has a log for readers".to_owned(),
        _ => match worker.find_other_layers().await? {
            Mismatch::Uses(layer) => format!("its files were written with {layer}"),
            Mismatch::Lacks(layer, _) => format!(
                "its files were written without {layer} (if the shard only received malformed \
                 payloads, write `layers.toml` as the guide describes)"
            ),
        },
    })
}

fn changed_kind(kind: &str, layers: &[Layer], evidence: &str) -> String {
    format!(
        "the kind {kind:?} gives this shard {}, but {evidence}: no data was changed, so give every \
         node the previous kind, and register the new one under another name. A kind that has \
         shards cannot move between memory and disk, and \
         can gain sessions only with `Kind::sessions_since`",
        stack::describe(layers)
    )
}
