//! [`NodeKinds`]: gives the cores of a node its kinds of shards, their files, and its copy of the
//! catalog.

use std::rc::Rc;
use std::sync::{Arc, Mutex, PoisonError};

use coracle_base::{CoreId, ShardId};
use coracle_engine::core::{Blueprint, Kinds};
use coracle_engine::placement::Zone;
use coracle_io::executor::unblock;
use coracle_io::tuning::release_freed_memory;
use coracle_shard::directory::{Definition, Directory, Update};
use futures_util::FutureExt;
use futures_util::future::LocalBoxFuture;

use super::CatalogHost;
use crate::app::{App, AppHost};
use crate::durable::{NodeFacts, Queue};
use crate::node::config::Config;
use crate::node::courier::Switchboard;
use crate::node::data_dir::catalog_copy::{self, CatalogCopy};
use crate::node::data_dir::kind_record::created_layers::{Recorder, Stacks};
use crate::node::data_dir::{DataDir, DataDirError, io_error, read_identity};
use crate::node::members::stored;

/// Everything that a node needs to start and remove replicas.
#[derive(Clone)]
pub(in crate::node) struct NodeKinds(Arc<Shared>);

struct Shared {
    host: Arc<AppHost>,
    switchboard: Arc<Switchboard>,
    zone: Option<Zone>,
    address: (String, u16),
    /// The queue of each core, if a kind is durable.
    workers: Vec<Queue>,
    /// Locked during the start, and afterwards only by blocking threads.
    copy: Mutex<CatalogCopy>,
    /// Locked like `copy`, and before it.
    layers: Mutex<Recorder>,
    /// Dropped last, because a kind may keep files open.
    data_dir: Arc<DataDir>,
}

impl NodeKinds {
    /// Reads the node's copy of the catalog. Blocking.
    pub(in crate::node) fn open(
        app: App,
        config: &Config,
        data_dir: Arc<DataDir>,
        workers: Vec<Queue>,
    ) -> Result<Self, DataDirError> {
        let stored = match app.kinds().is_empty() {
            true => Default::default(),
            false => catalog_copy::read(data_dir.path())?,
        };
        let copy = CatalogCopy::new(data_dir.path(), stored);
        app.introduce_kinds();
        let host = AppHost::open(app, data_dir.path(), facts(config, &data_dir), copy.directory());
        let host = Arc::new(host.map_err(io_error(data_dir.path(), "list its state files"))?);
        let address = config.own_member().map(|own| (own.peer_host.clone(), own.peer_port));
        let (address, copy, layers) = (address.unwrap_or_default(), copy.into(), Mutex::default());
        let switchboard = Arc::default();
        Ok(Self(Arc::new(Shared {
            host,
            switchboard,
            zone: config.zone.clone(),
            address,
            workers,
            copy,
            layers,
            data_dir,
        })))
    }

    pub(in crate::node) fn host(&self) -> &Arc<AppHost> {
        &self.0.host
    }

    pub(in crate::node) fn switchboard(&self) -> Arc<Switchboard> {
        self.0.switchboard.clone()
    }

    /// Makes the state machine of a replica. A fixed shard has no `definition`.
    pub(in crate::node) fn blueprint(
        &self,
        shard: ShardId,
        definition: Option<&Definition>,
    ) -> Result<Blueprint, String> {
        let Shared { host, workers, .. } = &*self.0;
        let core = || CoreId::hosting(shard, host.app.fixed_shards(), workers.len().max(1) as u16);
        host.make(shard, definition, &|| Some(Rc::new(workers.get(usize::from(core().0))?.clone())))
    }

    pub(super) fn has_log(&self, shard: ShardId) -> bool {
        self.0.host.with_files.get(&shard) == Some(&true)
    }

    /// Records the layers of some replicas, durably. Blocking.
    pub(in crate::node) fn record_layers(&self, stacks: Stacks) -> Result<(), DataDirError> {
        let copy = || self.0.copy.lock().unwrap_or_else(PoisonError::into_inner);
        let mut recorder = self.0.layers.lock().unwrap_or_else(PoisonError::into_inner);
        recorder.store(self.0.data_dir.path(), stacks, |id| copy().directory().is_deleted(id))
    }

    /// Runs [`Self::record_layers`] on a thread that may block.
    pub(super) async fn record_layers_elsewhere(self, stacks: Stacks) -> Result<(), String> {
        let recorded = self.0.data_dir.clone().run_job(move |_| self.record_layers(stacks));
        recorded.await.map_err(|error| error.to_string())
    }
}

/// The answers come from the node's files. If those cannot be read, each is the cautious one.
fn facts(config: &Config, data_dir: &DataDir) -> NodeFacts {
    /// The first format in which each core has its own tree.
    const TREES_SINCE: u32 = 3;
    let (path, owner) = (data_dir.path().to_owned(), data_dir.identity().clone());
    let is_upgraded = Arc::new({
        let (path, format) = (path.clone(), owner.format);
        move || {
            format >= TREES_SINCE
                || matches!(read_identity(&path), Ok(Some((now, _))) if now.format >= TREES_SINCE)
        }
    });
    let has_peers = Arc::new(
        move || matches!(stored::read(&path, &owner), Ok(Some(known)) if known.member_table().members().count() > 1),
    );
    NodeFacts { cores: config.cores, fixed_shards: config.shards, has_peers, is_upgraded }
}

impl Kinds for NodeKinds {
    fn make(&self, shard: ShardId, definition: &Definition) -> Result<Blueprint, String> {
        self.blueprint(shard, Some(definition))
    }

    fn with_files(&self) -> Vec<ShardId> {
        self.0.host.with_files.keys().copied().collect()
    }

    fn remove_files(&self, shards: Vec<ShardId>) -> LocalBoxFuture<'static, bool> {
        let host = self.0.host.clone();
        self.0.data_dir.clone().run_job(move |_| host.remove_files(shards)).boxed_local()
    }
}

impl CatalogHost for NodeKinds {
    fn zone(&self) -> Option<Zone> {
        self.0.zone.clone()
    }

    fn kinds(&self) -> Vec<String> {
        self.0.host.app.kinds()
    }

    fn app(&self) -> Option<&App> {
        Some(&self.0.host.app)
    }

    fn address(&self) -> (String, u16) {
        self.0.address.clone()
    }

    fn stored(&self) -> Directory {
        self.0.copy.lock().unwrap_or_else(PoisonError::into_inner).directory().clone()
    }

    fn store(&self, update: Arc<Update>) -> LocalBoxFuture<'_, Result<(), String>> {
        Box::pin(async move {
            let (shared, dir) = (self.0.clone(), self.0.data_dir.clone());
            let stored = dir.run_job(move |_| {
                shared.copy.lock().unwrap_or_else(PoisonError::into_inner).store(&update)
            });
            stored.await.map_err(|error| format!("{}: {error}", self.0.data_dir.path().display()))
        })
    }

    fn note_deletions(&self) {
        self.0.switchboard.note_deletions();
    }

    fn release_memory(&self) -> LocalBoxFuture<'_, ()> {
        Box::pin(unblock(release_freed_memory))
    }
}
