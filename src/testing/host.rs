//! [`NodeHost`]: gives a node in memory its state machines, and what a real node keeps in its data
//! directory.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;

use coracle_base::ShardId;
use coracle_engine::core::{
    Admitted, Blueprint, CoreConfig, CreatedShards, Kinds, LayerHost, NewReplica,
};
use coracle_engine::durable::Workers;
use coracle_engine::placement::Zone;
use coracle_io::memory::executor::Spawner;
use coracle_shard::directory::{Definition, Directory, Update};
use coracle_shard::machine::layers::Layer;
use futures_util::future::LocalBoxFuture;

use crate::app::{App, AppHost};
use crate::node::catalog::CatalogHost;
use crate::node::courier::Switchboard;

/// The records that survive a restart.
#[derive(Clone, Default)]
pub(super) struct Stored {
    pub(super) directory: Directory,
    pub(super) layers: BTreeMap<ShardId, Vec<Layer>>,
}

#[derive(Clone)]
pub(super) struct NodeHost {
    pub(super) machines: Rc<AppHost>,
    pub(super) stored: Rc<RefCell<Stored>>,
    pub(super) spawner: Spawner,
    pub(super) address: (String, u16),
    pub(super) switchboard: Arc<Switchboard>,
}

impl NodeHost {
    pub(super) fn blueprint(
        &self,
        shard: ShardId,
        definition: Option<&Definition>,
    ) -> Result<Blueprint, String> {
        self.machines.app.introduce_kinds();
        self.machines.make(shard, definition, &|| Some(Rc::new(OwnThread(self.spawner.clone()))))
    }

    pub(super) fn created_shards(&self, config: &CoreConfig) -> CreatedShards {
        if self.kinds().is_empty() {
            return CreatedShards::default();
        }
        let stored = self.stored.borrow();
        CreatedShards::new(config, self.clone(), &stored.directory).check_layers_with(self.clone())
    }
}

/// The jobs of machines on disk run on the cluster's thread, so its clock waits for them.
struct OwnThread(Spawner);

impl Workers for OwnThread {
    fn run(&self, job: Box<dyn FnOnce() + Send>) {
        self.0.spawn(async move { job() });
    }

    fn is_awaited_by_clock(&self) -> bool {
        true
    }
}

impl Kinds for NodeHost {
    fn make(&self, shard: ShardId, definition: &Definition) -> Result<Blueprint, String> {
        self.blueprint(shard, Some(definition))
    }

    fn with_files(&self) -> Vec<ShardId> {
        self.machines.with_files.keys().copied().collect()
    }

    fn remove_files(&self, shards: Vec<ShardId>) -> LocalBoxFuture<'static, bool> {
        Box::pin(std::future::ready(self.machines.remove_files(shards)))
    }
}

impl LayerHost for NodeHost {
    fn has_log(&self, shard: ShardId) -> bool {
        self.machines.with_files.get(&shard) == Some(&true)
    }

    fn admit(
        self: Rc<Self>,
        replica: NewReplica,
    ) -> LocalBoxFuture<'static, Result<Admitted, String>> {
        self.stored.borrow_mut().layers.insert(replica.shard, replica.layers);
        Box::pin(std::future::ready(Ok(Admitted::Yes)))
    }
}

impl CatalogHost for NodeHost {
    fn zone(&self) -> Option<Zone> {
        None
    }

    fn kinds(&self) -> Vec<String> {
        self.machines.app.kinds()
    }

    fn app(&self) -> Option<&App> {
        Some(&self.machines.app)
    }

    fn address(&self) -> (String, u16) {
        self.address.clone()
    }

    fn stored(&self) -> Directory {
        self.stored.borrow().directory.clone()
    }

    fn note_deletions(&self) {
        self.switchboard.note_deletions();
    }

    fn store(&self, update: Arc<Update>) -> LocalBoxFuture<'_, Result<(), String>> {
        self.stored.borrow_mut().directory.apply(&update);
        Box::pin(std::future::ready(Ok(())))
    }
}
