//! Connects the created shards to the life of the simulated nodes.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;

use coracle::internals::{CatalogHost, run_catalog, run_couriers};
use coracle_base::{CoreId, LogIndex, NodeId, ShardId};
use coracle_engine::core::{Core, CoreConfig, CoreView, CreatedShards, Observer};

use super::Tenants;
use super::host::TenantHost;
use crate::cluster::{CreatedShardsHost, MakeFixed};
use crate::env::SimEnv;
use crate::world::ProcessId;

/// The hosts of the running processes.
pub(crate) struct Nodes(Rc<Tenants>, RefCell<BTreeMap<NodeId, TenantHost>>);

impl Nodes {
    pub(crate) fn new(tenants: &Rc<Tenants>) -> Rc<Self> {
        Rc::new(Self(tenants.clone(), RefCell::default()))
    }
}

impl CreatedShardsHost for Nodes {
    fn start(&self, node: NodeId, process: ProcessId) {
        self.1.borrow_mut().insert(node, TenantHost::start(&self.0, node, process));
    }

    fn describe(&self, config: &CoreConfig) -> Option<CreatedShards> {
        Some(self.1.borrow().get(&config.node).filter(|_| self.0.has_catalog)?.shards(config))
    }

    fn fixed_machines(&self, node: NodeId) -> Option<Box<MakeFixed>> {
        let host = self.1.borrow().get(&node)?.clone();
        let app = host.app.clone()?;
        Some(Box::new(move |shard| Ok(host.make_of(&app, shard, None))))
    }

    fn applied(&self, node: NodeId) -> Vec<(ShardId, LogIndex)> {
        let files = self.0.app_files.borrow();
        let own = files.iter().filter(|((owner, _), _)| *owner == node);
        own.map(|((_, shard), files)| (*shard, files.applied())).collect()
    }

    fn on_open(
        &self,
        (core, config, env): (&mut Core<SimEnv>, &CoreConfig, &SimEnv),
        observer: Box<dyn Observer>,
    ) -> Box<dyn Observer> {
        let host = self.1.borrow()[&config.node].clone();
        if let Some(app) = host.app().cloned() {
            run_couriers(
                core,
                config,
                (env.clone(), host.address()),
                (app, host.switchboard.clone()),
            );
        }
        if config.core == CoreId(0) && self.0.has_catalog {
            run_catalog(core, config, env.clone(), host);
        }
        Box::new(Turns(self.0.clone(), observer))
    }

    fn end(&self, node: NodeId, power_cut: bool) {
        self.1.borrow_mut().remove(&node).iter().for_each(TenantHost::end);
        if power_cut {
            self.0.ledgers.cut_power(node, &mut self.0.rng.borrow_mut());
            let files = self.0.app_files.borrow();
            let own = files.iter().filter(|((owner, _), _)| *owner == node);
            own.flat_map(|(_, files)| files.cut_power()).for_each(|loss| self.0.world.count(loss));
        }
    }

    fn damage(&self, node: NodeId) {
        self.0.replicas.borrow_mut().damage(node);
    }

    fn wipe(&self, node: NodeId) {
        self.0.directories.borrow_mut().remove(&node);
        self.0.ledgers.lock().files.retain(|(owner, _), _| *owner != node);
        self.0.app_files.borrow_mut().retain(|(owner, _), _| *owner != node);
        self.0.replicas.borrow_mut().wipe(node);
    }

    fn can_spare(&self, at: usize) -> bool {
        self.0.replicas.borrow().can_spare(NodeId(at as u64 + 1))
    }

    fn has_excused(&self) -> bool {
        self.0.replicas.borrow().has_excused()
    }
}

struct Turns(Rc<Tenants>, Box<dyn Observer>);

impl Observer for Turns {
    fn after_turn(&mut self, core: &CoreView<'_>) {
        self.1.after_turn(core);
        let tenants = &self.0;
        if let Some(watcher) = tenants.turn_watcher.get() {
            watcher(core);
        }
        let found = tenants.replicas.borrow_mut().observe(core);
        let diverged = tenants.ledgers.lock().diverged.take();
        found.into_iter().chain(diverged).for_each(|(shard, text)| tenants.report(shard, text));
    }
}
