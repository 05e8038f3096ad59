//! [`NodeKinds`]: gives the cores of a node its kinds of shards, their files, and its copy of the
//! catalog.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};

use coracle_engine::ShardId;
use coracle_engine::core::{Blueprint, Kinds};
use coracle_engine::directory::{Definition, Directory, Update};
use coracle_engine::placement::Zone;
use futures_util::FutureExt;
use futures_util::future::LocalBoxFuture;

use super::CatalogHost;
use crate::durable::{Site, remove_shards, shards_with_files};
use crate::io::executor::unblock;
use crate::io::tuning::release_freed_memory;
use crate::node::config::Config;
use crate::node::data_dir::catalog_copy::{self, CatalogCopy};
use crate::node::data_dir::created_layers::{Recorder, Stacks};
use crate::node::data_dir::{DataDir, DataDirError};
use crate::node::error::with_sources;
use crate::shards::{Kind, Make};

/// Everything that a node needs for the shards that are created at run time.
#[derive(Clone)]
pub(in crate::node) struct NodeKinds(Arc<Shared>);

struct Shared {
    kinds: BTreeMap<String, Kind>,
    zone: Option<Zone>,
    address: (String, u16),
    /// Present if a kind is durable.
    site: Option<Site>,
    /// The shards that had files at the start, and whether each had a log.
    with_files: BTreeMap<ShardId, bool>,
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
        kinds: BTreeMap<String, Kind>,
        (config, zone): (&Config, Option<Zone>),
        data_dir: Arc<DataDir>,
        site: Option<Site>,
    ) -> Result<Self, DataDirError> {
        let stored = catalog_copy::read(data_dir.path())?;
        let with_files = shards_with_files(data_dir.path());
        let address = config.own_member().map(|own| (own.peer_host.clone(), own.peer_port));
        let copy = Mutex::new(CatalogCopy::new(data_dir.path(), stored));
        let address = address.unwrap_or_default();
        let layers = Mutex::default();
        let shared = Shared { kinds, zone, address, site, with_files, copy, layers, data_dir };
        Ok(Self(Arc::new(shared)))
    }

    pub(super) fn has_log(&self, shard: ShardId) -> bool {
        self.0.with_files.get(&shard) == Some(&true)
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

impl Kinds for NodeKinds {
    fn make(&self, shard: ShardId, definition: &Definition) -> Result<Blueprint, String> {
        if shard == ShardId::CATALOG {
            return Ok(Blueprint::InMemory(crate::catalog::machine()));
        }
        let Definition { kind, parameters, replicas, founders, .. } = definition;
        match (self.0.kinds.get(kind), &self.0.site) {
            (Some(Kind(Make::InMemory(make))), _) => {
                make(shard, parameters).map(Blueprint::InMemory).map_err(|it| with_sources(&*it))
            }
            (Some(Kind(Make::Durable(describe))), Some(site)) => {
                let durable = describe(parameters).map_err(|error| with_sources(&*error))?;
                let has_peers = replicas.unwrap_or(founders.len()) > 1;
                site.host_created(&durable, has_peers).map(Blueprint::Durable)
            }
            _ => Err(format!("this program does not register the kind {kind:?}")),
        }
    }

    fn with_files(&self) -> Vec<ShardId> {
        self.0.with_files.keys().copied().collect()
    }

    fn remove_files(&self, shards: Vec<ShardId>) -> LocalBoxFuture<'static, bool> {
        let dir = self.0.data_dir.clone();
        let warn = |error: &_| tracing::warn!("the files of a shard cannot be removed: {error}");
        dir.run_job(move |dir| remove_shards(dir.path(), shards).inspect_err(warn).is_ok())
            .boxed_local()
    }
}

impl CatalogHost for NodeKinds {
    fn zone(&self) -> Option<Zone> {
        self.0.zone.clone()
    }

    fn kinds(&self) -> Vec<String> {
        self.0.kinds.keys().cloned().collect()
    }

    fn address(&self) -> (String, u16) {
        self.0.address.clone()
    }

    fn stored(&self) -> Directory {
        self.0.copy.lock().unwrap_or_else(PoisonError::into_inner).directory().clone()
    }

    async fn store(&self, update: Arc<Update>) -> Result<(), String> {
        let (shared, dir) = (self.0.clone(), self.0.data_dir.clone());
        let stored = dir.run_job(move |_| {
            shared.copy.lock().unwrap_or_else(PoisonError::into_inner).store(&update)
        });
        stored.await.map_err(|error| format!("{}: {error}", self.0.data_dir.path().display()))
    }

    async fn release_memory(&self) {
        unblock(release_freed_memory).await;
    }
}
