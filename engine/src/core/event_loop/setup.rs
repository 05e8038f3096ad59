//! Opens a [`Core`], and configures it before it runs.

use coracle_wal::Recovery;
use futures_util::future::join_all;

use crate::balancer::{self, Balancer};
use crate::client::command_queue::HealthReporter;
use crate::client::created::CatalogPort;
use crate::client::handle::CoreHandle;
use crate::client::mailbox::{MailboxReceiver, RemoteCore};
use crate::client::remote::ClientService;
use crate::client::status::CoreCounters;
use crate::core::cluster::comparisons::Comparisons;
use crate::core::cluster::membership::Membership;
use crate::core::cluster::peers::Peers;
use crate::core::cluster::publisher::Publisher;
use crate::core::cluster::surveys::SurveyState;
use crate::core::commit_announcer::CommitAnnouncer;
use crate::core::config::{CoreConfig, OpenError};
use crate::core::event_queue::Event;
use crate::core::inspect::metrics::Meter;
use crate::core::inspect::observe::Observer;
use crate::core::leadership::balancer::LeaderBalancer;
use crate::core::leadership::drain::Drain;
use crate::core::leadership::hang_detector::HangDetector;
use crate::core::leadership::hints::LeaderHints;
use crate::core::leadership::stall_detector::StallDetector;
use crate::core::lifecycle::created::LifecycleState;
use crate::core::lifecycle::durable_start::DurableWorkers;
use crate::core::lifecycle::kinds::CreatedShards;
use crate::core::lifecycle::machines::{
    self, CheckedOpenError, CoreLayers, FixedMachines, Machines, TryMachine,
};
use crate::core::lifecycle::open;
use crate::core::lifecycle::removals::RemovalState;
use crate::core::lifecycle::start::start_replicas;
use crate::core::memory_guard::MemoryGuard;
use crate::core::receipts::Receipts;
use crate::core::replicas::ReplicaSet;
use crate::core::storage::log::CoreLog;
use crate::core::storage::old_entries::OldEntries;
use crate::core::storage::snapshots::Snapshots;
use crate::core::wake_gate::WakeGate;
use crate::durable::{DurableShards, Worker};
use crate::env::Env;
use crate::log::fetcher::LogFetcher;
use crate::log::{self, Storage};
use crate::machine::host::Machine;
use crate::machine::layers::LayerMap;
use crate::placement::Directives;
use crate::raft::{self};
use crate::snapshot::FoldTask;
use crate::transport::detector::DetectorFactory;
use crate::{CoreId, MemoryLimit, ShardId, StateMachine};

use super::Core;

impl<E: Env> Core<E> {
    /// Recovers the log in `disk`, starts the replicas that this core hosts, and begins listening
    /// for and dialing peers. The replicas make no progress until [`Core::run`] is called.
    ///
    /// # Errors
    /// Returns [`OpenError`] if the log or the port is unusable. Nothing is changed in that case.
    pub async fn open(
        env: E,
        disk: E::Disk,
        config: CoreConfig,
        machines: &dyn Fn(ShardId) -> Box<dyn StateMachine>,
    ) -> Result<Self, OpenError> {
        let machines = |shard| Ok::<_, OpenError>(Machine::new(machines(shard)));
        let mut core =
            Self::recover(env, disk, config, &machines, None, Default::default()).await?;
        core.finish_open().await;
        Ok(core)
    }

    /// Opens a core like [`Core::open`], with a factory that can fail, and checks the layers of the
    /// state machines against the `recorded` ones. The core reports the layers to clients, and
    /// fails proposals that a layer drops.
    ///
    /// # Errors
    /// [`CheckedOpenError`].
    pub async fn open_checked(
        env: E,
        disk: E::Disk,
        config: CoreConfig,
        factory: &TryMachine<'_>,
        recorded: &LayerMap,
    ) -> Result<(Self, CoreLayers), CheckedOpenError> {
        let (fixed, created) = (FixedMachines::InMemory(factory), CreatedShards::default());
        Self::open_with(env, disk, config, fixed, Some(recorded), created).await
    }

    /// Opens a core like [`Core::open_checked`], with state machines that keep their state on disk.
    /// Without `recorded`, the layers are not checked.
    ///
    /// # Errors
    /// [`CheckedOpenError`].
    pub async fn open_durable(
        env: E,
        disk: E::Disk,
        config: CoreConfig,
        shards: &DurableShards,
        recorded: Option<&LayerMap>,
    ) -> Result<(Self, CoreLayers), CheckedOpenError> {
        let (fixed, created) = (FixedMachines::Durable(shards), CreatedShards::default());
        Self::open_with(env, disk, config, fixed, recorded, created).await
    }

    /// Opens a core like [`Core::open_checked`] or [`Core::open_durable`], which also runs the
    /// shards that are `created` at run time.
    ///
    /// # Errors
    /// [`CheckedOpenError`]. A created shard whose state machine cannot be made causes no error:
    /// its replica does not run.
    pub async fn open_with(
        env: E,
        disk: E::Disk,
        config: CoreConfig,
        fixed: FixedMachines<'_>,
        recorded: Option<&LayerMap>,
        created: CreatedShards,
    ) -> Result<(Self, CoreLayers), CheckedOpenError> {
        let workers = fixed.workers(&config);
        let make = |shard| match fixed {
            FixedMachines::InMemory(factory) => machines::make(factory, shard),
            FixedMachines::Durable(_) => Ok(workers[&shard].machine().clone()),
        };
        let machines = Machines::new(&config, &make, recorded.unwrap_or(&LayerMap::default()))?;
        let opened = join_all(workers.values().map(Worker::open)).await;
        for (&shard, result) in workers.keys().zip(opened) {
            result.map_err(|reason| CheckedOpenError::Factory { shard, reason })?;
        }
        let (take, layers) = (|shard| machines.take(shard), Some(&machines.current));
        let shards = (workers.clone(), created);
        let mut core = Self::recover(env, disk, config, &take, layers, shards).await?;
        let checks = async {
            if recorded.is_none() {
                return Ok(LayerMap::default());
            }
            let (store, refused) = (&core.snapshots.store, &core.replicas.failed.refused);
            machines.check_data(&core.env, &core.log.storage, store, refused).await?;
            // The peer port is open by now, so of two nodes that start together at least one sees
            // the other.
            machines.check_members(&core.env, &core.config, &core.manager).await?;
            let (created, data) = (&mut core.lifecycle.shards, (&core.log.storage, store));
            let created = created.check_data((&core.env, &core.config), data, refused).await?;
            // A start could complete an upgrade, and lock out the program that can read the data.
            match core.replicas.iter().find_map(|it| Some((it.id, it.machine().suspended()?))) {
                Some((shard, reason)) if core.cluster.defers_handshakes() => {
                    Err(CheckedOpenError::Unreadable { shard, reason: reason.to_string() })
                }
                _ => Ok(created),
            }
        };
        let created = match checks.await {
            Ok(created) => created,
            Err(error) => {
                core.close().await;
                return Err(error);
            }
        };
        core.finish_open().await;
        let nothing = LayerMap::default();
        let recorded = recorded.unwrap_or(&nothing);
        let layers = machines.into_layers(&core.config, recorded, &core.replicas.failed.refused);
        Ok((core, CoreLayers { created, ..layers }))
    }

    /// Restores the snapshots and starts the replicas, without applying any entries.
    async fn recover<F: From<OpenError>>(
        env: E,
        disk: E::Disk,
        config: CoreConfig,
        machines: &dyn Fn(ShardId) -> Result<Machine, F>,
        layers: Option<&LayerMap>,
        (mut workers, mut created): (DurableWorkers, CreatedShards),
    ) -> Result<Self, F> {
        // Take the mailbox first, so that senders get an answer even if the core fails to start.
        let mailbox = MailboxReceiver(config.mailboxes[usize::from(config.core.0)].clone());

        let store = open::snapshot_store(disk.clone(), &config).await?;
        let memory_bytes = config.tiers.log_memory_bytes;
        let mut replay = log::Recovery::new(memory_bytes);
        let (wal, driver, recovery) = open::wal(&env, disk, &config, &store, &mut replay).await?;
        let disk_share = open::share_disk(&env, &config, &wal, &store).await;
        let shards = (&config, &mut created);
        let (restored, mut found) =
            open::restore_machines(&env, shards, &store, replay, machines, &mut workers).await?;
        let (core, address) = (config.core, config.peer_listen.clone());
        let listener = env.listen(&address).await;
        let listener = listener.map_err(|source| OpenError::Listen { core, address, source })?;
        // The driver's result can be dropped: the log records a failure, and every turn checks for
        // one.
        env.spawn_first(async move { drop(driver.run().await) });
        let shards = (&config, &created);
        let machines = |shard: ShardId| match workers.get(&shard) {
            _ if shard.is_fixed() => machines(shard),
            Some(worker) => Ok(worker.machine().clone()),
            None => Ok(created.make_again(&config, shard)?),
        };
        let mut started =
            start_replicas(&env, shards, &store, &recovery, restored, &mut found, &machines)
                .await?;

        let (events, commands, manager) = open::queues(&config);
        let (cluster, handle) = (commands.cluster.clone(), CoreHandle::new(commands.clone()));
        store.limit(disk_share.quota());
        let unreadable = std::mem::take(&mut started.unreadable);
        let snapshots = Snapshots::new(&env, &config.tiers, store, unreadable, &events, &manager);
        for replica in &mut started.replicas {
            if let Some(worker) = workers.get(&replica.id) {
                replica.make_durable(worker.clone(), worker.progress().index);
            }
        }
        workers.keys().for_each(|shard| snapshots.service.serve_export(*shard, None));
        let clients = ClientService::new(handle, config.cores, config.election_timeout, layers);
        manager.start(&env, listener, Some(snapshots.service.clone()), clients);
        if let Some(address) = config.join.clone().filter(|_| core == CoreId(0)) {
            manager.join(&env, address);
        }
        let on_read = events.report(Event::LogRead);
        let fetcher = LogFetcher::new(wal.clone(), memory_bytes, on_read, events.arrived.clone());
        let hard_states = std::mem::take(&mut started.hard_states);
        let mut storage = Storage::new(wal, found.index, found.memory, hard_states, config.limits);
        for &shard in &started.unmarked {
            let hard_state = storage.hard_state(shard);
            storage.take(shard, &mut raft::Ready { hard_state, ..raft::Ready::default() });
        }
        let mut log = CoreLog::new(env.clone(), &config, storage, fetcher, disk_share);
        let replicas = ReplicaSet::new(env.clone(), commands.clone(), started, &config.limits);
        for shard in replicas.iter().filter(|shard| snapshots.store.newest(shard.id).is_some()) {
            log.note_snapshot(shard.id);
        }
        commands.created_shards.set(created.count(core));
        Ok(Self {
            publisher: Publisher::new(&config, cluster.clone(), replicas.fixed()),
            removals: RemovalState::new(replicas.fixed()),
            lifecycle: LifecycleState::new(created, config.limits),
            replicas,
            peers: Peers::new(env.clone(), &config, cluster.clone()),
            membership: Membership::new(env.clone(), &config, cluster.clone(), manager.clone()),
            receipts: Receipts::default(),
            announcer: CommitAnnouncer::new(events.clone(), config.heartbeat_interval),
            gate: WakeGate::new(config.limits),
            memory: MemoryGuard::default(),
            leader_hints: LeaderHints::default(),
            surveys: SurveyState::default(),
            comparisons: Comparisons::default(),
            drain: Drain::default(),
            stall: StallDetector::default(),
            hangs: HangDetector::default(),
            last_tick: None,
            balancer: LeaderBalancer::default(),
            counters: CoreCounters::default(),
            meter: Meter::default(),
            observer: None,
            env,
            config,
            events,
            commands,
            cluster,
            manager,
            mailbox,
            log,
            snapshots,
            recovery,
        })
    }

    /// Applies the entries that are known to be committed.
    async fn finish_open(&mut self) {
        let Self { env, config, replicas, log, snapshots, counters, .. } = self;
        OldEntries { env, config, replicas, log, snapshots }.apply_at_start(counters).await;
        // Determine the free space before accepting any write.
        self.maintain_log(self.env.now());
        // Store the writes that startup left pending. Replicas whose state machine panicked halt
        // afterwards.
        (0..self.replicas.len()).for_each(|slot| self.replicas.touch(slot));
    }

    /// Closes a core that has not run.
    pub async fn close(self) {
        self.commands.stop.cancel();
        self.commands.refuse_all();
        self.manager.close();
        self.log.storage.wal().close().await;
    }

    /// Returns a handle for other tasks on this core.
    #[must_use]
    pub fn handle(&self) -> CoreHandle {
        CoreHandle::new(self.commands.clone())
    }

    /// Calls `observer` with the state of the core now and after each turn.
    pub fn observe(&mut self, mut observer: Box<dyn Observer>) {
        observer.after_turn(&self.inspect().view(None));
        self.replicas.record_changes();
        self.observer = Some(observer);
    }

    /// Monitors each peer connection with a detector from `detectors` instead of the configured
    /// kind.
    pub fn detect_failures_with(&mut self, detectors: DetectorFactory) {
        self.peers.detectors = Some(detectors);
    }

    /// Takes snapshots with a second instance of each state machine, so that the one that serves
    /// requests never pauses. `host` must run each task on another thread, without blocking.
    pub fn fold_snapshots_with(&mut self, host: impl Fn(FoldTask) + 'static) {
        self.snapshots.folds.host = Some(Box::new(host));
    }

    /// Lets the core call `factory` to replace the state machine of a replica that was removed from
    /// its shard, if that machine is [self-contained](StateMachine::is_self_contained). Other
    /// replicas with a state in memory are freed only when the core stops.
    pub fn free_replicas_with(
        &mut self,
        factory: impl Fn(ShardId) -> Result<Box<dyn StateMachine>, String> + 'static,
    ) {
        if self.replicas.fixed().iter().any(|shard| shard.machine().is_self_contained()) {
            self.removals.factory = Some(Box::new(factory));
        }
    }

    /// Counts this core's state machines towards `limit`. All cores of a node get clones of the
    /// same limit.
    pub fn limit_memory(&mut self, limit: MemoryLimit) {
        self.commands.memory_limit.replace(Some(limit.clone()));
        let index = self.log.storage.index();
        self.memory.set_limit(limit, self.env.now(), &self.config, index, &self.replicas);
    }

    /// Sets the source of the health reports that other nodes request on the peer port. The
    /// argument of `reports` says whether to include those of other nodes. Its result is opaque to
    /// the engine, and `None` means that the node is too busy.
    pub fn report_health_with<F>(&mut self, reports: impl Fn(bool) -> F + 'static)
    where
        F: Future<Output = Option<bytes::Bytes>> + 'static,
    {
        let reporter = HealthReporter(Box::new(move |relay| Box::pin(reports(relay))));
        self.commands.health_reporter.replace(Some(reporter));
    }

    /// Runs the node's [balancer](crate::balancer) on this core, which must be the node's first.
    /// `stored` is what `host` has stored last.
    pub fn run_balancer(&self, host: impl balancer::Host, stored: Directives) {
        let cores = self.config.mailboxes.iter().cloned().map(RemoteCore::new).collect();
        let (env, timeout) = (self.env.clone(), self.config.election_timeout);
        Balancer::start(env, host, (self.handle(), cores), timeout, stored);
    }

    /// Sets the function that answers the questions of clients and other nodes about the shards
    /// that are created at run time. They are opaque to the engine, and a result of `None` means
    /// that the node is too busy.
    pub fn serve_catalog_with<F>(&mut self, answer: impl Fn(bytes::Bytes) -> F + 'static)
    where
        F: Future<Output = Option<bytes::Bytes>> + 'static,
    {
        let port = CatalogPort(Box::new(move |question| Box::pin(answer(question))));
        self.commands.catalog.replace(Some(port));
    }

    /// Returns the result of log recovery.
    #[must_use]
    pub fn recovery(&self) -> &Recovery {
        &self.recovery
    }
}
