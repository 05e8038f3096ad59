//! Opens a [`Core`], and configures it before it runs.

use std::num::NonZeroU64;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use coracle_base::env::Env;
use coracle_base::{CoreId, ShardId};
use coracle_raft as raft;
use coracle_shard::machine::layers::LayerRecord;
use coracle_shard::{MemoryLimit, StateMachine};
use coracle_wal::Recovery;

use super::Core;
use super::changeover::Changeovers;
use super::metrics::MetricsRequests;
use super::repairs::Repairs;
use crate::balancer::{self, Balancer};
use crate::core::cluster::comparisons::Comparisons;
use crate::core::cluster::differences::Differences;
use crate::core::cluster::exclusions::Exclusions;
use crate::core::cluster::membership::Membership;
use crate::core::cluster::peers::Peers;
use crate::core::cluster::publisher::Publisher;
use crate::core::cluster::stages::Reporter;
use crate::core::cluster::surveys::SurveyState;
use crate::core::commit_announcer::CommitAnnouncer;
use crate::core::config::{CoreConfig, OpenError};
use crate::core::event_queue::Event;
use crate::core::inspect::metrics::Meter;
use crate::core::inspect::observe::Observer;
use crate::core::job_pacer::JobPacer;
use crate::core::leadership::balancer::LeaderBalancer;
use crate::core::leadership::clock_guard::ClockGuard;
use crate::core::leadership::drain::Drain;
use crate::core::leadership::hang_detector::HangDetector;
use crate::core::leadership::hints::LeaderHints;
use crate::core::leadership::stall_detector::StallDetector;
use crate::core::lifecycle::blueprint::Factory;
use crate::core::lifecycle::created::LifecycleState;
use crate::core::lifecycle::healing::HealingState;
use crate::core::lifecycle::kind_check::{CoreLayers, KindCheck};
use crate::core::lifecycle::kinds::CreatedShards;
use crate::core::lifecycle::machines::{CheckedOpenError, Machines};
use crate::core::lifecycle::open;
use crate::core::lifecycle::removals::RemovalState;
use crate::core::lifecycle::start::Startup;
use crate::core::memory_guard::MemoryGuard;
use crate::core::receipts::Receipts;
use crate::core::replicas::ReplicaSet;
use crate::core::storage::log::CoreLog;
use crate::core::storage::old_entries::OldEntries;
use crate::core::storage::scrub::{Scrub, ScrubProgress};
use crate::core::storage::snapshots::Snapshots;
use crate::core::wake_gate::WakeGate;
use crate::intake::backup::BackupPort;
use crate::intake::command_queue::HealthReporter;
use crate::intake::created::CatalogPort;
use crate::intake::handle::CoreHandle;
use crate::intake::mailbox::{MailboxReceiver, RemoteCore};
use crate::intake::remote::ClientService;
use crate::intake::status::CoreCounters;
use crate::log::fetcher::LogFetcher;
use crate::log::{self, Storage};
use crate::placement::Directives;
use crate::snapshot::FoldTask;
use crate::transport::detector::DetectorFactory;

impl<E: Env> Core<E> {
    /// Recovers the log in `disk`, starts the replicas of this core's `fixed` and `created` shards,
    /// and begins listening for and dialing peers. The replicas make no progress until
    /// [`Core::run`] is called.
    ///
    /// The layers of the state machines are checked against the `recorded` ones, if those are
    /// given. The core reports the layers to clients, and fails proposals that a layer drops.
    ///
    /// # Errors
    /// [`CheckedOpenError`]. A created shard whose state machine cannot be made causes no error:
    /// its replica does not run.
    pub async fn open_with(
        env: E,
        disk: E::Disk,
        config: CoreConfig,
        fixed: &Factory<'_>,
        recorded: Option<Arc<LayerRecord>>,
        mut created: CreatedShards,
    ) -> Result<(Self, CoreLayers), CheckedOpenError> {
        let is_checked = recorded.is_some();
        let mut check = KindCheck::new(config.core, recorded.unwrap_or_default(), &created);
        if is_checked {
            // A greeting has room only for the first properties.
            created.properties.insert(0, check.find_timers(&env, &config).await);
        }
        let mut machines = Machines::open(&config, fixed, &mut check).await?;
        let mut core = Self::recover(env, disk, config, &mut machines, created, &mut check).await?;
        let checked = if is_checked { core.check_data(&check).await } else { Ok(()) };
        let replayed = match checked {
            Ok(()) => core.replay().await,
            Err(error) => Err(error),
        };
        if let Err(error) = replayed {
            core.close().await;
            return Err(error);
        }
        core.finish_open();
        let layers = check.finish(&core.config, &core.replicas.failed.refused);
        Ok((core, layers))
    }

    /// Restores the snapshots and starts the replicas, without applying any entries.
    async fn recover(
        env: E,
        disk: E::Disk,
        config: CoreConfig,
        fixed: &mut Machines<'_>,
        mut created: CreatedShards,
        check: &mut KindCheck,
    ) -> Result<Self, CheckedOpenError> {
        // Take the mailbox first, so that senders get an answer even if the core fails to start.
        let mailbox = MailboxReceiver(config.mailboxes[usize::from(config.core.0)].clone());

        let store = open::snapshot_store(disk.clone(), &config).await?;
        let names = open::file_names(&disk, &config).await?;
        let differences = Differences::open(env.clone(), disk.clone(), &names);
        let exclusions = Exclusions::open(disk.clone(), &names);
        let memory_bytes = config.tiers.log_memory_bytes;
        let mut replay = log::Recovery::new(memory_bytes);
        let (wal, driver, recovery) = open::wal(&env, disk, &config, &store, &mut replay).await?;
        let disk_share = open::share_disk(&env, &config, &wal, &store).await;
        let mut startup = Startup {
            env: &env,
            config: &config,
            store: &store,
            fixed,
            created: &mut created,
            check,
        };
        let mut candidates = startup.restore(&mut replay).await?;
        let mut found = startup.reconcile(&mut candidates, replay).await?;
        let (core, address) = (config.core, config.peer_listen.clone());
        let listener = env.listen(&address).await;
        let listener = listener.map_err(|source| OpenError::Listen { core, address, source })?;
        // The driver's result can be dropped: the log records a failure, and every turn checks for
        // one.
        env.spawn_first(async move { drop(driver.run().await) });
        let damaged = open::end_of_damage(&recovery);
        let mut started = startup.start(candidates, &mut found, damaged).await?;

        let (events, commands, manager) =
            open::queues(&config, std::mem::take(&mut created.properties), check.fixed.clone());
        let (cluster, handle) = (commands.cluster.clone(), CoreHandle::new(commands.clone()));
        store.limit(disk_share.quota());
        let unreadable = std::mem::take(&mut started.unreadable);
        let snapshots = Snapshots::new(&env, &config.tiers, store, unreadable, &events, &manager);
        started.durable.iter().for_each(|shard| snapshots.service.serve_export(*shard, None));
        let clients = ClientService::new(
            handle,
            config.cores,
            config.election_timeout,
            Some(&check.fixed),
            &created.description,
        );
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
        started.scratch.calls.get_or_init(|| commands.calls.clone());
        started.scratch.cluster_clock.get_or_init(|| cluster.clock.clone());
        let parts = (started.replicas, started.failed, started.scratch);
        let replicas = ReplicaSet::new(env.clone(), commands.clone(), parts, &config.limits);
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
            healing: HealingState::default(),
            scrub: None,
            surveys: SurveyState::new(env.now(), &config),
            stages: Reporter::new(exclusions),
            comparisons: Comparisons::new(differences),
            changeovers: Changeovers::default(),
            repairs: Repairs::default(),
            drain: Drain::default(),
            stall: StallDetector::default(),
            clock: ClockGuard::default(),
            hangs: HangDetector::default(),
            jobs: JobPacer::default(),
            metrics: MetricsRequests::default(),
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

    /// Fails if the state machines do not fit the stored data or the other members.
    async fn check_data(&self, check: &KindCheck) -> Result<(), CheckedOpenError> {
        let (env, config, storage) = (&self.env, &self.config, &self.log.storage);
        let (store, refused) = (&self.snapshots.store, &self.replicas.failed.refused);
        check.data(env, config, &self.lifecycle.shards.directory, storage, store, refused).await?;
        // A start could complete an upgrade, and lock out the program that can read the data.
        match self.replicas.iter().find_map(|it| Some((it.id, it.machine().suspended()?))) {
            Some((shard, reason)) if self.cluster.defers_handshakes() => {
                Err(CheckedOpenError::Unreadable { shard, reason: reason.to_string() })
            }
            _ => Ok(()),
        }
    }

    /// Applies the entries that are known to be committed, which writes nothing. Fails if a state is then too
    /// large for outcomes.
    async fn replay(&mut self) -> Result<(), CheckedOpenError> {
        let Self { env, config, replicas, log, receipts, snapshots, counters, .. } = self;
        OldEntries { env, config, replicas, log, receipts, snapshots }
            .apply_at_start(counters)
            .await;
        self.check_fields().await
    }

    fn finish_open(&mut self) {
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

    /// Declares that all nodes read the same wall clock, so that a jump takes effect at once.
    pub fn share_clock(&mut self) {
        self.cluster.clock.share();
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

    /// Reads the stored data in the background, with a `pause` between passes. A rate of 0 turns
    /// that off. `save` must not block, and `progress` is the last value that it has stored.
    pub fn scrub(
        &mut self,
        bytes_per_s: u64,
        pause: Duration,
        progress: ScrubProgress,
        save: impl Fn(ScrubProgress) + 'static,
    ) {
        self.scrub = NonZeroU64::new(bytes_per_s)
            .map(|rate| Scrub::new((rate, pause), progress, Box::new(save), self.env.now()));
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

    /// Sets the service for the backup clients that connect to the peer port.
    pub fn serve_backups_with(&mut self, port: impl BackupPort + 'static) {
        self.commands.backups.replace(Some(Rc::new(port)));
    }

    /// Sets the policy for clients with limited rights. Without one, their connections are closed.
    pub fn guard_with(&mut self, guard: impl crate::core::Guard + 'static) {
        self.commands.guard.replace(Some(Rc::new(guard)));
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
