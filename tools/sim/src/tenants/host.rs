//! [`TenantHost`]: the kinds of one simulated process, and its copy of the catalog.

use std::cell::Cell;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use coracle::App;
use coracle::internals::{CatalogHost, Switchboard, describe_in, make_simulated};
use coracle_base::{NodeId, ShardId};
use coracle_engine::core::{Blueprint, CoreConfig, CreatedShards, Kinds};
use coracle_engine::durable::{DurableShards, Workers};
use coracle_engine::placement::Zone;
use coracle_shard::directory::{Definition, Directory, Update};
use futures_util::FutureExt;
use futures_util::future::LocalBoxFuture;

use super::Tenants;
use super::machines::Ledger;
use crate::checks::BAD_PARAMETERS;
use crate::durable_model::AppFiles;
use crate::members::PEER_PORT;
use crate::settings::log_uniform;
use crate::world::ProcessId;

pub(super) const KINDS: [&str; 2] = ["memory", "disk"];

/// In a run with long jobs, one job in this many is long.
const LONG_JOB_ONE_IN: u8 = 4;

#[derive(Clone)]
pub(super) struct TenantHost {
    tenants: Rc<Tenants>,
    node: NodeId,
    process: ProcessId,
    pub(super) app: Option<Rc<App>>,
    pub(super) switchboard: Arc<Switchboard>,
    /// Cleared when the process ends.
    is_alive: Rc<Cell<bool>>,
}

impl TenantHost {
    pub(super) fn start(tenants: &Rc<Tenants>, node: NodeId, process: ProcessId) -> Self {
        let app = tenants.make_app.as_ref().map(|make| Rc::new(make(node)));
        let (switchboard, is_alive) = (Arc::default(), Rc::new(true.into()));
        Self { tenants: tenants.clone(), node, process, app, switchboard, is_alive }
    }

    /// Records that the process is about to be killed.
    pub(super) fn end(&self) {
        self.is_alive.set(false);
    }

    pub(super) fn shards(&self, config: &CoreConfig) -> CreatedShards {
        let shards = CreatedShards::new(config, self.clone(), &self.stored());
        match self.app() {
            Some(app) => describe_in(app, shards),
            None => shards,
        }
    }

    /// Makes a state machine of `app`. A fixed shard has no `definition`.
    ///
    /// # Panics
    /// The machine cannot be made. This ends the run at once, with the reason.
    pub(super) fn make_of(
        &self,
        app: &App,
        shard: ShardId,
        definition: Option<&Definition>,
    ) -> Blueprint {
        let (all, place) = (&mut *self.tenants.app_files.borrow_mut(), (self.node, shard));
        let empty = || AppFiles::new(self.tenants.rng.borrow_mut().fork());
        let files = all.get(&place).cloned().unwrap_or_else(empty);
        let made = make_simulated(app, shard, definition, &files, &(Rc::new(self.clone()) as _));
        if let Ok(Blueprint::Durable(_)) = made {
            all.insert(place, files);
        }
        made.unwrap_or_else(|reason| panic!("shard {shard} cannot start: {reason}"))
    }

    fn draw_job_time(&self) -> Duration {
        let Tenants { has_long_jobs, is_calm, settings, rng, .. } = &*self.tenants;
        if has_long_jobs.get() && !is_calm.get() && rng.borrow_mut().u8(..LONG_JOB_ONE_IN) == 0 {
            return settings.election_timeout().mul_f64(2.0 * rng.borrow_mut().f64());
        }
        self.draw_call().0
    }

    /// Draws the duration of a blocking call, and whether it fails.
    fn draw_call(&self) -> (Duration, bool) {
        let (rng, is_calm) = (&mut *self.tenants.rng.borrow_mut(), self.tenants.is_calm.get());
        let most_us = if !is_calm && rng.u8(..16) == 0 { 1_000_000 } else { 5000 };
        (Duration::from_micros(log_uniform(rng, 1, most_us)), !is_calm && rng.u8(..16) == 0)
    }
}

impl Kinds for TenantHost {
    fn make(&self, shard: ShardId, definition: &Definition) -> Result<Blueprint, String> {
        if let Some(app) = self.app().filter(|_| shard != ShardId::CATALOG) {
            return Ok(self.make_of(app, shard, Some(definition)));
        }
        let ledger = Ledger::new(&self.tenants.ledgers, (self.node, shard));
        match &*definition.kind {
            _ if shard == ShardId::CATALOG => {
                Ok(Blueprint::bare(coracle::internals::catalog_machine()))
            }
            _ if !definition.parameters.is_empty() => Err(BAD_PARAMETERS.to_owned()),
            "memory" => Ok(Blueprint::bare(ledger.in_memory())),
            _ => {
                Ok(Blueprint::Durable(DurableShards::new(Arc::new(ledger), Rc::new(self.clone()))))
            }
        }
    }

    fn with_files(&self) -> Vec<ShardId> {
        self.tenants.with_files(self.node)
    }

    fn remove_files(&self, shards: Vec<ShardId>) -> LocalBoxFuture<'static, bool> {
        let (Self { tenants, node, .. }, (duration, _)) = (self.clone(), self.draw_call());
        Box::pin(tenants.world.sleep(duration).map(move |()| {
            for shard in shards {
                tenants.ledgers.lock().files.remove(&(node, shard));
                tenants.app_files.borrow().get(&(node, shard)).inspect(|files| files.erase());
            }
            true
        }))
    }
}

impl Workers for TenantHost {
    fn run(&self, job: Box<dyn FnOnce() + Send>) {
        // Destructors may start jobs while the process is being killed.
        if self.is_alive.get() {
            let world = &self.tenants.world;
            world.spawn(self.process, world.sleep(self.draw_job_time()).map(|()| job()));
        }
    }
}

impl CatalogHost for TenantHost {
    fn zone(&self) -> Option<Zone> {
        self.tenants.zones[self.node.0 as usize - 1]?.to_string().parse().ok()
    }

    fn kinds(&self) -> Vec<String> {
        self.app().map_or_else(|| KINDS.map(str::to_owned).into(), App::kinds)
    }

    fn app(&self) -> Option<&App> {
        self.app.as_deref()
    }

    fn address(&self) -> (String, u16) {
        (format!("n{}", self.node), PEER_PORT)
    }

    fn note_deletions(&self) {
        self.switchboard.note_deletions();
    }

    fn stored(&self) -> Directory {
        self.tenants.directories.borrow().get(&self.node).cloned().unwrap_or_default()
    }

    fn store(&self, update: Arc<Update>) -> LocalBoxFuture<'_, Result<(), String>> {
        Box::pin(async move {
            let (Tenants { world, directories, .. }, (duration, fails)) =
                (&*self.tenants, self.draw_call());
            world.sleep(duration / 2).await;
            if fails {
                world.count("balancer.tenants.store_failed");
                return Err("the disk is full".to_owned());
            }
            directories.borrow_mut().entry(self.node).or_default().apply(&update);
            world.sleep(duration / 2).await;
            Ok(())
        })
    }
}
