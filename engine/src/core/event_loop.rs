//! [`Core`]: the event loop. It owns the components of a core, and calls them in the order that the
//! [module documentation](super) describes.

use std::future::poll_fn;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use coracle_wal::{AlignedBuf, Recovery};
use futures_util::future::join_all;

use crate::answer::Answer;
use crate::balancer::{self, Balancer};
use crate::client::command::{Command, CreatedCommand};
use crate::client::command_queue::{CommandQueue, HealthReporter, Request};
use crate::client::created::CatalogPort;
use crate::client::events::ClusterEvent;
use crate::client::handle::CoreHandle;
use crate::client::mailbox::{MailboxReceiver, RemoteCore};
use crate::client::remote::ClientService;
use crate::client::status::CoreCounters;
use crate::core::admission::Admission;
use crate::core::commit_announcer::CommitAnnouncer;
use crate::core::comparisons::Comparisons;
use crate::core::config::{CoreConfig, OpenError};
use crate::core::drain::Drain;
use crate::core::durable_start::DurableWorkers;
use crate::core::event_queue::{Event, EventQueue};
use crate::core::hang_detector::HangDetector;
use crate::core::kinds::CreatedShards;
use crate::core::leader_balancer::LeaderBalancer;
use crate::core::leader_hints::LeaderHints;
use crate::core::lifecycle::{Lifecycle, LifecycleState};
use crate::core::log::CoreLog;
use crate::core::machines::{
    self, CheckedOpenError, CoreLayers, FixedMachines, Machines, TryMachine,
};
use crate::core::membership::Membership;
use crate::core::memory_guard::MemoryGuard;
use crate::core::metrics::Meter;
use crate::core::observe::Observer;
use crate::core::old_entries::OldEntries;
use crate::core::open;
use crate::core::peers::Peers;
use crate::core::publisher::Publisher;
use crate::core::receipts::{Receipt, Receipts};
use crate::core::removals::{RemovalState, Removals, is_about_removal};
use crate::core::replicas::{Halt, ReplicaSet};
use crate::core::snapshots::Snapshots;
use crate::core::stall_detector::StallDetector;
use crate::core::start::start_replicas;
use crate::core::status::{self, Inspector};
use crate::core::surveys::{SurveyState, Surveys};
use crate::core::wake_gate::{WakeGate, Waking};
use crate::durable::{DurableShards, Worker};
use crate::env::Env;
use crate::layers::LayerMap;
use crate::limits::{
    APPLY_TURN_MAX, EVENTS_PER_SHARD_OF_TURN, MACHINE_ISSUES_MAX, QUICK_APPLY_MAX,
};
use crate::log::fetcher::LogFetcher;
use crate::log::{self, RUN_RECORDS_SINCE, Storage};
use crate::placement::{BalancerError, Directives};
use crate::raft::{self, Envelope, Message};
use crate::replica::Replica;
use crate::replica::durable::JobDone;
use crate::replica::round::Round;
use crate::snapshot::FoldTask;
use crate::state_machine::machine::Machine;
use crate::transport::acks::Expected;
use crate::transport::cluster::Cluster;
use crate::transport::connection::{Messages, PeerConnection, PeerEvent};
use crate::transport::detector::DetectorFactory;
use crate::transport::manager::ConnectionManager;
use crate::transport::view::MemberUpdate;
use crate::transport::wire::Topic;
use crate::versions::Marker;
use crate::{CoreId, MemoryLimit, ProposeError, ShardId, StateMachine, batch};

/// A core, ready to run.
pub struct Core<E: Env> {
    env: E,
    config: CoreConfig,
    events: Rc<EventQueue>,
    commands: Rc<CommandQueue>,
    cluster: Rc<Cluster>,
    manager: Rc<ConnectionManager>,
    mailbox: MailboxReceiver,
    gate: WakeGate,
    log: CoreLog<E>,
    snapshots: Snapshots<E>,
    memory: MemoryGuard,
    replicas: ReplicaSet<E>,
    peers: Peers<E>,
    receipts: Receipts,
    announcer: CommitAnnouncer,
    membership: Membership<E>,
    leader_hints: LeaderHints,
    removals: RemovalState,
    lifecycle: LifecycleState,
    surveys: SurveyState,
    comparisons: Comparisons,
    drain: Drain,
    stall: StallDetector,
    hangs: HangDetector,
    last_tick: Option<Duration>,
    balancer: LeaderBalancer,
    publisher: Publisher,
    counters: CoreCounters,
    meter: Meter,
    recovery: Recovery,
    /// Inspects the core after each turn. `None` outside of tests.
    observer: Option<Box<dyn Observer>>,
}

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

    /// Runs until the core is asked to stop. Then waits a bounded time for in-flight work and makes
    /// the log durable.
    pub async fn run(mut self) {
        let ticks = tick(self.env.clone(), self.events.clone(), self.config.heartbeat_interval / 2);
        self.env.spawn(ticks);
        // The first tick elects the replicas that are sole voters, and starts the others' timers.
        self.events.push(Event::Tick);
        let mut stop_by: Option<Duration> = None;
        loop {
            poll_fn(|cx| self.poll_work(cx)).await;
            self.take_turns();
            if self.commands.stop.is_cancelled() {
                self.removals().on_stop();
                let deadline = self.env.now() + self.config.election_timeout;
                let deadline = *stop_by.get_or_insert(deadline);
                let idle = !self.has_pending_work()
                    && !self.log.storage.is_busy()
                    && !self.replicas.iter().any(Replica::is_busy);
                if idle || self.log.failed || self.env.now() >= deadline {
                    break;
                }
            }
            if self.has_pending_work() {
                // Yield for pending commands too, because other threads may send them continuously.
                self.env.yield_now().await;
            }
        }
        self.gate.refuse_all();
        self.commands.refuse_all();
        self.commands.local_reads.close_all();
        self.commands.catalog.take();
        self.snapshots.cancel.cancel();
        self.manager.close();
        self.log.storage.wal().close().await;
    }

    /// Returns true if commands, events or committed entries are pending.
    fn has_pending_work(&self) -> bool {
        let asked = !(self.commands.is_empty() && self.mailbox.0.is_empty());
        asked
            || self.gate.next().is_some()
            || !(self.events.is_empty() && self.replicas.touched().is_empty())
    }

    /// Returns `Ready` when there is work for a turn.
    fn poll_work(&self, cx: &mut Context<'_>) -> Poll<()> {
        let mut ready = self.has_pending_work() || self.mailbox.0.poll_ready(cx);
        // Register the waker even if other work is ready. This is cheap and avoids lost wakeups.
        ready |= self.events.arrived.poll_take(cx).is_ready();
        if !self.log.failed && self.log.storage.is_busy() {
            ready |= self.log.storage.poll_progress(cx);
        }
        if ready { Poll::Ready(()) } else { Poll::Pending }
    }

    /// Processes the queued commands and events. Events of many shards are split over several short
    /// turns. The other tasks wait meanwhile, so that these turns share their writes to the log and
    /// the connections.
    fn take_turns(&mut self) {
        let began = self.env.now();
        let mut intake = Intake { commands: true, few_shards: true };
        while self.turn(intake) {
            let few_shards = self.env.now().saturating_sub(began) < APPLY_TURN_MAX;
            intake = Intake { commands: false, few_shards };
        }
        let (now, replicas) = (self.env.now(), &self.replicas);
        self.gate.settle(now, |shard| {
            let replica = &replicas[replicas.running(shard)?];
            replica.is_busy().then(|| replica.raft.commit())
        });
        self.meter.turn.record(now.saturating_sub(began), 1);
    }

    /// Runs one turn; see the module documentation. Returns true if the turn ended early with
    /// events still queued, so that another turn must follow at once.
    fn turn(&mut self, intake: Intake) -> bool {
        // Shards that are still scheduled from the last turn have slow state machines. Avoid short
        // turns then, because each would visit those shards again.
        let may_be_short = intake.few_shards && self.replicas.touched().is_empty();
        self.counters.turns += 1;
        self.check_storage();
        self.release_synced();
        self.log.storage.retry();
        if intake.commands {
            self.take_commands();
        }
        let is_short = self.take_events(may_be_short);
        often!(events_left_over, !self.events.is_empty());
        self.finish_turn();
        let log_failed = self.log.failed;
        self.peers.report_disk_space(self.log.lacks_space(), log_failed);
        if self.drain.check(&self.env, self.config.core, &self.replicas, log_failed) {
            self.commands.stop.cancel();
        }
        status::publish_counters(&mut self.counters, &self.commands, &self.log, &self.replicas);
        if self.observer.is_some() {
            self.replicas.check_local_reads(log_failed);
        }
        is_short
    }

    /// Stops serving if the log has failed.
    fn check_storage(&mut self) {
        let Some(failure) = self.log.storage.wal().failure() else { return };
        let reason = failure.to_string();
        if !std::mem::replace(&mut self.log.failed, true) {
            let core = self.config.core;
            tracing::error!(%core, "the log failed, this core stops serving: {reason}");
            self.commands.local_reads.close_all();
            self.publisher.notify(|| ClusterEvent::LogFailed { core, reason: reason.clone() });
            self.manager.close();
            self.publisher.clear_leaders(&self.replicas);
        }
        self.replicas.iter_mut().for_each(|shard| shard.fail(&reason));
    }

    /// Reports to Raft which writes are durable, and sends the messages that waited for them.
    fn release_synced(&mut self) {
        while let Some(promise) = self.log.storage.next_synced() {
            let Some(slot) = self.replicas.running(promise.shard) else { continue };
            if let Some(mark) = promise.mark {
                self.replicas.on_durable(slot, mark);
            } else if self.replicas[slot].wants_log_read().is_some() {
                self.replicas.touch(slot); // the rewritten entries are now readable
            }
            for (to, message) in promise.messages {
                self.peers.send(slot, to, message, &mut self.replicas, &mut self.counters);
            }
        }
        self.receipts.release(self.log.storage.wal().durable(), &mut self.counters);
    }

    /// Handles the requests that were held, then those from other threads and from this core's tasks.
    fn take_commands(&mut self) {
        for _ in 0..self.config.limits.events_per_turn_max {
            let Some(shard) = self.gate.next() else { break };
            let requests = self.gate.release(self.waking(shard));
            requests.into_iter().for_each(|request| self.serve(request));
        }
        for _ in 0..self.config.limits.events_per_turn_max {
            let Some(command) = self.mailbox.0.take() else { break };
            self.on_request(Request::Command(command));
        }
        for _ in 0..self.config.limits.events_per_turn_max {
            let Some(request) = self.commands.pop() else { break };
            self.on_request(request);
        }
    }

    #[inline]
    fn on_request(&mut self, request: Request) {
        let Some(shard) = request.shard_to_wake().filter(|shard| *shard > ShardId::CATALOG) else {
            return self.serve(request);
        };
        if let Some(request) = self.gate.pass(shard, self.waking(shard), request) {
            self.serve(request);
        }
    }

    /// Returns `Some` if a request would wake `shard`, because its leader is here and quiescent.
    fn waking(&self, shard: ShardId) -> Option<Waking> {
        let replica = &self.replicas[self.replicas.slot_of(shard)?];
        (replica.raft.is_asleep() && replica.is_led_here()).then(|| Waking {
            commit: replica.raft.commit(),
            until: self.env.now() + self.config.election_timeout,
        })
    }

    #[inline]
    fn serve(&mut self, request: Request) {
        match request {
            Request::Command(command) => self.on_command(command),
            Request::Propose { shard, payload, answer } => {
                self.admission().propose(shard, payload, None, Answer::Pooled(answer));
            }
            Request::Round { shard, commands, shares_header, responder } => {
                self.admission().propose_round(shard, Round { commands, shares_header, responder });
            }
            Request::ReadInOrder { shard, payload, answer } => {
                self.admission().read_in_order(shard, payload, Answer::Pooled(answer));
            }
            Request::Query { shard, payload, consistency, answer } => {
                self.admission().query(shard, payload, consistency, Answer::Pooled(answer));
            }
            Request::LeadingQuery { shard, payload, consistency, then } => {
                self.admission().leading_query(shard, payload, consistency, then);
            }
            Request::History { shard, read, answer } => {
                drop(answer.send(self.admission().remote_reader(shard, &read)));
            }
        }
    }

    #[inline]
    fn admission(&mut self) -> Admission<'_, E> {
        let Self { env, replicas, log, membership, meter, config, lifecycle, .. } = self;
        Admission { env, replicas, log, membership, meter, config, created: &lifecycle.shards }
    }

    fn lifecycle(&mut self) -> Lifecycle<'_, E> {
        let declines = self.declines();
        let Self { env, config, events, replicas, log, snapshots, peers, memory, meter, .. } = self;
        let state = &mut self.lifecycle;
        Lifecycle {
            state,
            env,
            config,
            events,
            replicas,
            log,
            snapshots,
            peers,
            memory,
            meter,
            declines,
        }
    }

    /// Returns true if the core is drained or stalled, and so declines to lead.
    fn declines(&self) -> bool {
        self.drain.is_requested() || self.stall.is_stalled()
    }

    fn old_entries(&mut self) -> OldEntries<'_, E> {
        let Self { env, config, replicas, log, snapshots, .. } = self;
        OldEntries { env, config, replicas, log, snapshots }
    }

    fn removals(&mut self) -> Removals<'_, E> {
        let Self { removals: state, env, config, replicas, log, snapshots, .. } = self;
        let (peers, counters) = (&self.peers, &mut self.counters);
        Removals { state, env, config, replicas, log, snapshots, peers, counters }
    }

    fn surveys(&mut self) -> Surveys<'_, E> {
        let Self { surveys: state, env, replicas, log, peers, .. } = self;
        let log_has_room = !log.failed && log.storage.is_accepting();
        Surveys { state, replicas, peers, now: env.now(), log_has_room }
    }

    fn inspect(&self) -> Inspector<'_, E> {
        let Self { config, commands, events, log, snapshots, replicas, peers, counters, .. } = self;
        let mailbox = &self.mailbox.0;
        Inspector { config, commands, mailbox, events, log, snapshots, replicas, peers, counters }
    }

    fn on_command(&mut self, command: Command) {
        match command {
            Command::Propose { shard, payload, accepted, answer } => {
                self.admission().propose(shard, payload, accepted, answer.into());
            }
            Command::ProposeRound { shard, calls, responder } => {
                let round = Round { commands: calls.close(), shares_header: false, responder };
                self.admission().propose_round(shard, round);
            }
            Command::ProposeBatch { shard, batch, answer } => {
                self.admission().propose_batch(shard, batch, answer);
            }
            Command::Query { shard, payload, consistency, answer } => {
                self.admission().query(shard, payload, consistency, answer.into());
            }
            Command::ReadHistory { shard, read, answer } => {
                let lanes = self.commands.history_lanes.clone();
                self.admission().read_history(shard, read, lanes, answer);
            }
            Command::Reconfigure { shard, change, answer } => {
                self.admission().reconfigure(shard, change, answer);
            }
            Command::Transfer { shard, to, answer } => self.admission().transfer(shard, to, answer),
            Command::Status { shard, answer } => self.admission().confirm_status(shard, answer),
            Command::Snapshot { shard, answer } => {
                let log_failure = self.log.failed.then(|| self.log.failure_text());
                self.snapshots.on_request(shard, answer, log_failure, &self.replicas);
            }
            Command::Verify { shard, timeout, answer } => {
                match self.admission().admit_own_entry(shard) {
                    Ok(slot) => {
                        self.replicas.touch(slot);
                        let deadline = self.env.now().saturating_add(timeout);
                        self.comparisons.verify(&mut self.replicas[slot], deadline, answer);
                    }
                    Err(error) => drop(answer.send(Err(error.into()))),
                }
            }
            Command::SnapshotDamaged(_) if self.log.failed => {}
            Command::SnapshotDamaged(id) => self.snapshots.on_damaged(id, &mut self.replicas),
            Command::CoreStatus(answer) => {
                let _ = answer.send(self.inspect().status(self.drain.is_requested()));
            }
            Command::Metrics { with_sizes, answer } => {
                let Self { env, meter, stall, leader_hints, lifecycle, .. } = &*self;
                let mut metrics = self.inspect().metrics(
                    meter,
                    (stall, leader_hints, lifecycle),
                    env.now(),
                    self.drain.is_requested(),
                    with_sizes,
                );
                metrics
                    .machine_issues
                    .extend(self.comparisons.issues(&self.replicas).take(MACHINE_ISSUES_MAX));
                let _ = answer.send(metrics);
            }
            Command::Trace { shortest, answer } => {
                drop(answer.send(self.commands.tracer.restart(shortest, self.env.now())));
            }
            Command::Members(answer) => drop(answer.send(self.membership.member_statuses())),
            Command::Placement(answer) => {
                let placement = self.inspect().placement(&self.lifecycle.shards, self.declines());
                drop(answer.send(placement));
            }
            Command::Created(command) => self.on_created_command(command),
            Command::Balancer(call) => match self.commands.balancer() {
                Some(balancer) => balancer.call(*call),
                None => call.refuse(BalancerError::ShuttingDown),
            },
            Command::Locate { shards, answer } => drop(answer.send(self.membership.locate(shards))),
            Command::Subscribe(source) => self.publisher.subscribers.add(source),
            Command::Set { setting, answer } => {
                let Self { config, commands, replicas, snapshots, .. } = self;
                let result = status::apply_setting(setting, config, commands, replicas, snapshots);
                let _ = answer.send(result);
            }
            Command::Drain(answer) => {
                self.drain.begin(answer, self.env.now(), &self.config, &mut self.replicas);
                if !self.log.failed {
                    self.replicas.transfer_leaders();
                }
            }
            Command::Stop => self.commands.stop.cancel(),
            Command::NoteLeader { shard, term, leader } => {
                self.cluster.view.borrow_mut().replace_leader(shard, term, leader);
            }
            Command::NoteReplicas { shard, nodes } => {
                self.cluster.view.borrow_mut().replicas.note(shard, nodes);
            }
            Command::UpdateMembers(update) => self.on_members(update),
        }
    }

    fn on_created_command(&mut self, command: CreatedCommand) {
        match command {
            CreatedCommand::Update(update, answer) => {
                self.lifecycle().on_update(&update);
                self.commands.created_shards.set(self.lifecycle.shards.count(self.config.core));
                let _ = answer.send(());
            }
            CreatedCommand::FoundCatalog(answer) => {
                self.lifecycle().found_catalog();
                let _ = answer.send(());
            }
            CreatedCommand::Presence(shard, answer) => {
                drop(answer.send(self.lifecycle().presence(shard)));
            }
            CreatedCommand::Known(answer) => {
                let shards = &self.lifecycle.shards;
                drop(
                    answer.send((shards.ids(self.config.core), shards.directory.highest_factor())),
                );
            }
            CreatedCommand::Capacity(answer) => {
                let _ = answer.send(self.inspect().capacity(self.declines()));
            }
        }
    }

    fn on_members(&mut self, update: Arc<MemberUpdate>) {
        let Self { membership, snapshots, replicas, publisher, .. } = self;
        let updated = membership.update(update, &snapshots.store, replicas, publisher);
        if let Some(reason) = &updated.fence {
            (0..self.replicas.len()).for_each(|slot| self.halt(slot, reason));
        }
        self.membership.reconnect(&updated.moved, &self.peers);
    }

    /// Handles the queued events. With `may_be_short`, stops early once enough shards are scheduled
    /// for a visit. Returns true if it stopped early.
    fn take_events(&mut self, may_be_short: bool) -> bool {
        let mut left = self.config.limits.events_per_turn_max;
        let visits = (left / EVENTS_PER_SHARD_OF_TURN).max(2);
        let mut touched_max =
            if may_be_short { self.replicas.touched().len() + visits } else { usize::MAX };
        while left > 0 && !self.events.is_empty() {
            if self.replicas.touched().len() >= touched_max {
                often!(turn_short);
                return true;
            }
            match self.events.pop() {
                Some(Event::Peer(PeerEvent::Messages(frame))) => {
                    left -= self.on_messages(frame, left, touched_max);
                    continue;
                }
                Some(Event::Tick) => {
                    self.on_tick();
                    // A tick schedules all active leaders, so the remaining events add few visits
                    // to this turn.
                    touched_max = usize::MAX;
                }
                Some(event) => self.on_event(event),
                None => break,
            }
            left -= 1;
        }
        false
    }

    /// Handles at least one and at most `count_max` messages of a frame, until `touched_max` replicas
    /// wait for a visit. Returns their number, and queues the rest again.
    fn on_messages(&mut self, mut frame: Messages, count_max: usize, touched_max: usize) -> usize {
        let mut count = 1;
        while let Some((shard, envelope, number)) = frame.next() {
            self.on_message(&frame.connection, shard, envelope, number);
            if count == count_max || self.replicas.touched().len() >= touched_max {
                break;
            }
            count += 1;
        }
        if !frame.is_empty() {
            self.events.put_back(frame);
        }
        count
    }

    /// Handles an event of one of the core's other tasks.
    fn on_event(&mut self, event: Event) {
        let Self { config, replicas, log, snapshots, peers, publisher, counters, .. } = self;
        match event {
            Event::Peer(PeerEvent::Messages(_)) | Event::Tick => {
                unreachable!("the turn handles these itself")
            }
            Event::MayAnnounce => self.announcer.resume(),
            Event::Peer(PeerEvent::Connected(connection)) if log.failed => {
                connection.close();
            }
            Event::Peer(PeerEvent::Connected(connection)) => {
                self.membership.send_member_table(&connection);
                self.leader_hints.on_connected(&connection, &self.cluster, replicas, publisher);
                let node = connection.peer.node;
                peers.on_connected(connection, config, replicas, publisher);
                self.comparisons.remind(node, replicas, peers);
            }
            Event::Peer(PeerEvent::Disconnected(connection)) => {
                peers.on_disconnected(&connection, replicas, publisher);
            }
            Event::Peer(PeerEvent::Notes(connection)) => self.on_notes(&connection),
            Event::LogRead(read) => {
                let result = self.old_entries().on_log_read(*read);
                self.halt_on(result);
            }
            Event::SnapshotProgress(shard) => replicas.resume_applying(*shard),
            Event::SnapshotCollected(shard) => snapshots.scheduler.release(*shard),
            Event::SnapshotTaken(taken) => {
                snapshots.on_taken(&taken, replicas, log.storage.wal(), publisher, counters);
                if taken.result.is_ok() {
                    log.note_snapshot(taken.id.shard);
                }
            }
            Event::SnapshotPulled(pulled) => {
                snapshots.on_pulled(*pulled, replicas, log.storage.wal());
            }
            Event::SnapshotRestored(restored) => {
                let shard = restored.manifest.id.shard;
                if snapshots.on_restored(*restored, replicas, &log.fetcher, publisher, counters) {
                    log.note_snapshot(shard);
                }
            }
            Event::EntriesWanted(wanted) => self.old_entries().read_for_fold(*wanted),
            Event::JobDone(done) => self.on_job_done(*done),
            Event::StateRead(shard) => {
                replicas.running(*shard).into_iter().for_each(|slot| replicas.touch(slot));
            }
            Event::MachineOpened(opened) => self.lifecycle().on_opened(*opened),
            Event::FilesDeleted(is_done) => self.lifecycle().on_files_deleted(*is_done),
        }
    }

    /// Handles what a peer has sent about its state machines.
    fn on_notes(&mut self, connection: &PeerConnection) {
        let (from, now) = (connection.peer.node, self.env.now());
        let mut has_replies = false;
        for note in connection.notes_in.take() {
            let Some(slot) = self.replicas.slot_of(note.shard) else { continue };
            let replica = &self.replicas[slot];
            match note.topic {
                // A program that cannot run the shard must remain free to go back.
                Topic::VersionQuery { .. } if !replica.has_replayed() => {}
                Topic::State(index, Some(_)) if replica.out_of_service().is_some() => {
                    self.peers.send_note(from, replica, Topic::State(index, None));
                }
                Topic::VersionQuery { round } => {
                    self.peers.send_note(from, replica, Topic::VersionReply { round });
                    has_replies = true;
                }
                Topic::VersionReply { round } => self.surveys().on_reply(slot, from, note, round),
                topic => self.comparisons.receive(replica, (from, note.version), topic, now),
            }
        }
        if has_replies {
            connection.flush_notes();
        }
    }

    fn on_job_done(&mut self, mut done: JobDone) {
        let Some(slot) = self.replicas.slot_of(done.shard) else { return };
        self.replicas.touch(slot);
        let shard = &mut self.replicas[slot];
        if let Some(digest) = shard.start_digest(&mut done) {
            let (id, read) = (shard.id, self.events.report(Event::StateRead));
            self.env.spawn(async move {
                digest.await;
                read.send(id);
            });
        }
        if let Some(view) = shard.end_job(done, &mut self.counters) {
            self.snapshots.exports.on_view(shard, view, self.snapshots.store.cluster());
        }
        if shard.id.is_fixed() {
            let disk = shard.durable.as_ref().map(|durable| durable.worker.status().disk);
            self.snapshots.shared_machine_bytes = disk.map(|disk| disk.shared_bytes);
        }
        // Under load the next job starts before any tick, so this is the hook's only chance.
        if shard.take_missed_hook() && shard.call_hook(self.env.now(), self.env.unix_ms()) {
            self.counters.hook_calls += 1;
        }
    }

    /// Passes a peer's message to its replica. An append may have a `number` to acknowledge it by.
    #[inline]
    fn on_message(
        &mut self,
        connection: &Rc<PeerConnection>,
        shard: ShardId,
        envelope: Envelope,
        number: Option<u64>,
    ) {
        let (from, message) = (connection.peer.node, &envelope.message);
        let Some(slot) = self.replicas.running(shard) else {
            return self.on_stray_message(connection, shard, envelope.message);
        };
        if is_about_removal(message) {
            self.removals().on_message(slot, from, message);
            return self.lifecycle.ending.extend(self.removals.freed_created.drain(..));
        }
        // Track lag even for dropped messages, because a replica with a full disk falls behind.
        if let Some(request) = self.replicas[slot].observe_leader(message) {
            self.peers.send(slot, from, request, &mut self.replicas, &mut self.counters);
        }
        let is_behind = !envelope.runs.is_empty() && self.replicas[slot].refuses_entries();
        if is_behind || !self.log.accepts_message(&envelope.runs) {
            self.counters.messages_dropped += 1;
            return;
        }
        let numbered =
            number.and_then(|number| Some((number, Expected::of(message, &envelope.runs)?)));
        let Self { replicas, peers, counters, .. } = self;
        replicas.receive(slot, from, envelope, |shard| peers.send_messages(shard, counters));
        if let Some((number, reply)) = numbered
            && replicas[slot].take_reply(from, reply)
        {
            self.receipts.push(Receipt { connection: connection.clone(), number, shard, reply });
        }
    }

    /// Handles a message for a shard that has no running replica on this core.
    #[cold]
    fn on_stray_message(&mut self, connection: &PeerConnection, shard: ShardId, message: Message) {
        let from = connection.peer.node;
        if !shard.is_fixed() {
            self.lifecycle().on_stray_message(shard, from, message);
        } else if !self.replicas.hosts(shard) {
            tracing::debug!(peer = %connection.peer, %shard, "message for a shard that is not on this core");
        } else if let Message::Append(_) | Message::Heartbeat(_) = message {
            // The replica does not run, but its clients can still be redirected.
            self.publisher.publish_leader(shard, message.term(), Some(from));
        }
    }

    fn on_tick(&mut self) {
        let now = self.env.now();
        if self.log.failed {
            return;
        }
        // Ticks are due twice per heartbeat interval.
        let gap = now.saturating_sub(self.last_tick.replace(now).unwrap_or(now));
        let lateness = gap.saturating_sub(self.config.heartbeat_interval);
        self.replicas.adapt_pace(!lateness.is_zero());
        self.stall.excuse(lateness);
        self.lifecycle().advance();
        self.log.storage.wal().retry_space();
        self.log.check_free_space(now, self.config.cores, &self.snapshots);
        self.maintain_log(now);
        for shard in self.snapshots.installer.due_again(now) {
            let result = self.snapshots.retry_restore(shard, &mut self.replicas);
            self.halt_on(result);
        }
        let Self { env, config, log, replicas, peers, publisher, counters, .. } = self;
        peers.check_liveness(now, config, replicas);
        self.leader_hints.exchange(now, config, peers, replicas, publisher);
        replicas.tick(now, config.election_timeout, &peers.disconnected());
        replicas.call_hooks(now, counters);
        self.hangs.check(gap - lateness, replicas);
        let is_drained = self.drain.is_requested();
        self.stall.check(now, config, &log.storage, is_drained, replicas, publisher);
        if self.drain.is_in_progress() && !replicas.transfer_leaders() {
            self.drain.extend(now, config, replicas);
        }
        let may_balance = config.spread_leaders && !is_drained && !self.stall.is_stalled();
        if may_balance && self.balancer.begin_round(env, now, config, replicas) {
            self.balancer.run_round(peers, replicas, counters);
        }
        self.membership.maintain(config, &log.storage, peers, replicas);
        self.membership.check_formed(&log.storage, replicas);
        self.removals().on_tick(now);
        self.surveys().on_tick();
        self.comparisons.on_tick(self.config.node, &self.replicas, &self.peers, now);
        self.peers.flush_notes();
        // Shrink the queues that grew in a burst. Doing this every turn would cost too much under
        // load.
        self.events.shrink();
        self.commands.shrink();
        self.log.storage.give_back();
        self.receipts.give_back();
        self.peers.connections().for_each(PeerConnection::give_back);
        self.replicas.shrink();
        AlignedBuf::give_back();
        batch::release_unused();
        self.publisher.resend_updates(self.replicas.fixed());
    }

    fn maintain_log(&mut self, now: Duration) {
        let Self { config, replicas, snapshots, counters, .. } = self;
        self.log.maintain(now, config, replicas, snapshots, counters);
    }

    /// Performs the pending work of the shards touched in this turn.
    fn finish_turn(&mut self) {
        let is_stopping = self.commands.stop.is_cancelled();
        let refusal = self.log.write_refusal(is_stopping);
        let accepts_space_freeing = refusal
            .as_ref()
            .is_some_and(|error| self.log.accepts_space_freeing(error, is_stopping));
        let any_peer_full = self.peers.is_any_full();
        // Read the clock after all of this turn's input, because lease reads are evaluated at this
        // time.
        let now = self.env.now();
        self.memory.collect_rooms(now, &self.config, &self.cluster, &self.peers);
        let allows_runs = self.cluster.view.borrow().all_support(RUN_RECORDS_SINCE);
        self.log.storage.allow_run_records(allows_runs);
        self.replicas.allow_markers(self.cluster.view.borrow().all_support(Marker::SINCE));
        // Shards that are touched from here on wait for the next turn.
        let done = self.replicas.touched().len();
        // Split the time budget so that slow state machines delay neither heartbeats nor other
        // shards.
        let share = APPLY_TURN_MAX / u32::try_from(done).unwrap_or(u32::MAX).max(1);
        let is_busy = self.meter.is_collecting();
        let applied = self.counters.applied;
        let mut clock = ApplyClock { now, spent: Duration::ZERO };
        for i in 0..done {
            let slot = self.replicas.begin_visit(i);
            let (shard, counters) = (&mut self.replicas[slot], &mut self.counters);
            if shard.has_requests() {
                if let Some(error) = &refusal {
                    shard.refuse_incoming(error, accepts_space_freeing, counters);
                } else if any_peer_full
                    && shard.has_incoming()
                    && self.peers.is_majority_full(shard)
                {
                    shard.refuse_incoming(&ProposeError::NoSpace, true, counters);
                }
                let before = counters.proposals;
                if is_busy && shard.may_collect() {
                    often!(proposals_collected);
                    shard.submit_except_proposals(now);
                } else {
                    self.memory.submit(slot, shard, now, counters);
                }
                self.meter.proposed(shard, counters.proposals - before, now);
            }
            if shard.durable.is_some() {
                self.snapshots.exports.visit(shard);
            }
            self.peers.send_messages(shard, counters);
            if i == 0 {
                // Wake the connection tasks before the log task: the followers' writes are on the
                // critical path of a commit, and the leader's write is not.
                self.peers.flush();
            }
            self.store(slot);
            self.apply(slot, share, &mut clock);
            self.memory.measure(slot, &self.replicas[slot]);
            self.check_machine(slot, now);
            self.meter.applied(&mut self.replicas[slot], clock.now, &self.commands.tracer);
            self.read_evicted(slot);
            self.announcer.note(&mut self.replicas[slot]);
            self.replicas[slot].return_outputs();
        }
        let Self { env, replicas, peers, log, counters, .. } = self;
        self.receipts
            .seal(&mut log.storage, |shard| !log.failed && replicas.running(shard).is_some());
        self.announcer.announce(env, is_busy, (replicas, peers), counters);
        self.peers.flush();
        let (appended, durable) = (self.log.storage.appended(), self.log.storage.wal().durable());
        self.meter.logged(appended, durable, now, &self.commands.tracer);
        if self.counters.applied > applied {
            self.commands.tracer.record("apply", None, clock.now - clock.spent, clock.now);
            self.meter.apply.record(clock.spent, 1);
        }
        self.maintain_after_turn();
        self.end_visits(done, now);
    }

    /// Ends a turn that has visited the first `done` touched replicas.
    fn end_visits(&mut self, done: usize, now: Duration) {
        if let Some(mut observer) = self.observer.take() {
            let changed = self.replicas.take_changed(done);
            observer.after_turn(&self.inspect().view(Some(&changed)));
            self.observer = Some(observer);
        }
        let log_failed = self.log.failed;
        for i in 0..done {
            let slot = self.replicas.touched()[i];
            self.update_schedules(slot, now);
            if !log_failed {
                self.replicas.open_for_reads(slot);
            }
        }
        self.replicas.end_visits(done);
        let room = self.memory.settle(now, self.config.core, &self.replicas);
        self.peers.report_memory_room(room, now, log_failed);
        self.memory.retry_deferred(now, &self.counters, &mut self.replicas);
    }

    /// Updates the tick schedule, quiescence digests and hook schedule for a replica that may have
    /// changed.
    #[inline]
    fn update_schedules(&mut self, slot: usize, now: Duration) {
        if !self.replicas[slot].ticking {
            self.replicas.shrink_inactive(slot, &mut self.log.storage);
        }
        self.peers.update_digests(&mut self.replicas[slot]);
        if self.replicas[slot].hook.is_some() {
            self.replicas.reschedule_hook(slot, now);
        }
    }

    /// Passes a shard's pending writes, and the messages that depend on them, to the log.
    fn store(&mut self, slot: usize) {
        let shard = &mut self.replicas[slot];
        if self.log.failed || shard.halted().is_some() {
            return shard.discard_ready();
        }
        let runs = shard.take_unstored();
        self.log.storage.take_with_runs((shard.id, &mut shard.log_slots), runs, &mut shard.ready);
        if shard.has_changes() {
            self.publish_changes(slot);
        }
    }

    /// Acts on a change of a shard's leader or members, on a snapshot offer, and on a fault.
    #[cold]
    fn publish_changes(&mut self, slot: usize) {
        let shard = &mut self.replicas[slot];
        let offered = shard.ready.offered.take();
        let leadership_changed = shard.ready.soft_state.take().is_some();
        self.meter.elections_won +=
            u64::from(leadership_changed && shard.raft.role() == raft::Role::Leader);
        shard.end_transfers();
        // During a leadership transfer, do not publish "no leader". Clients then keep sending
        // requests to this replica, which holds them until the new leader is known.
        let wait = shard.raft.leader().is_none() && shard.raft.holds_clients();
        let leadership_changed = (leadership_changed || shard.unpublished) && !wait;
        shard.unpublished = wait;
        let fault = shard.ready.fault.take();
        if shard.ready.configuration.take().is_some() {
            self.leader_hints.on_members(shard, &self.cluster, &mut self.publisher);
            self.publisher.publish_members(shard);
        }
        if leadership_changed {
            shard.interrupt_readers();
            self.leader_hints.on_leadership(shard, &self.cluster, &mut self.publisher);
        }
        if let Some(offered) = offered {
            self.snapshots.on_offer(shard, offered);
        }
        if leadership_changed {
            self.survey_versions(slot);
        }
        if let Some(fault) = fault {
            self.counters.faults += 1;
            let reason = format!(
                "a peer violated a Raft invariant: {fault}; either acknowledged data was lost, or \
                 two processes have the same node id"
            );
            self.halt(slot, &reason);
        }
    }

    /// Applies a shard's committed entries for at most about `share`, and answers its reads.
    fn apply(&mut self, slot: usize, share: Duration, clock: &mut ApplyClock) {
        let shard = &mut self.replicas[slot];
        let has_entries = shard.applied() < shard.raft.commit();
        let began = if has_entries { self.env.now() } else { clock.now };
        let has_more = shard.apply(&mut self.counters, || self.env.now(), (began, share));
        if has_entries {
            clock.now = self.env.now();
            let spent = clock.now.saturating_sub(began);
            clock.spent += spent;
            shard.applies_quickly = spent <= QUICK_APPLY_MAX;
        }
        if shard.durable.is_some()
            && let Some(job) = shard.start_job(&|| self.env.unix_ms())
        {
            self.hangs.watch(shard.id);
            let done = self.events.report(Event::JobDone);
            self.env.spawn(async move { done.send(job.await) });
        }
        if has_more {
            self.replicas.touch(slot);
        }
    }

    /// Requests the evicted entries that a shard's followers or state machine need.
    fn read_evicted(&mut self, slot: usize) {
        if !self.log.failed && self.replicas[slot].halted().is_none() {
            self.snapshots.pin_offered(&mut self.replicas[slot]);
            if !self.replicas[slot].ready.fetches.is_empty() {
                self.old_entries().read_for_followers(slot);
            }
            if self.replicas[slot].wants_log_read().is_some() {
                let result = self.old_entries().read_for_machine(slot);
                self.halt_on(result);
            }
        }
    }

    /// Evicts entries to meet the memory budget, and starts pending log reads and the next
    /// snapshot.
    fn maintain_after_turn(&mut self) {
        if self.log.failed {
            return;
        }
        self.replicas.evict(&mut self.log.storage);
        self.log.storage.summarize();
        if self.log.expedite_maintenance() {
            self.maintain_log(self.env.now());
        }
        self.snapshots.start_queued_pulls(&self.replicas);
        self.log.fetcher.start(&self.env);
        let now = self.env.now();
        for _ in 0..self.snapshots.scheduler.count() {
            let Some(shard) = self.snapshots.scheduler.next() else { break };
            let result = self.snapshots.begin(shard, now, &mut self.replicas, &mut self.counters);
            self.halt_on(result);
        }
    }

    /// Halts one replica. Another replica may take over as leader.
    fn halt(&mut self, slot: usize, reason: &str) {
        self.replicas[slot].halt(reason);
        self.commands.local_reads.close(self.replicas[slot].id);
        self.snapshots.exports.end(self.replicas[slot].id);
        self.update_schedules(slot, self.env.now());
        self.publisher.publish_halt(&self.replicas[slot], reason);
        self.leader_hints.on_halt(&self.replicas[slot], &self.cluster, &mut self.publisher);
    }

    /// Halts a replica if a component has asked for it.
    fn halt_on(&mut self, result: Result<(), Halt>) {
        if let Err(Halt { slot, reason }) = result {
            self.halt(slot, &reason);
        }
    }

    /// Asks for the members' machine versions, if this replica leads and has a newer one.
    fn survey_versions(&mut self, slot: usize) {
        if self.replicas[slot].wants_switch() {
            self.surveys().begin(slot);
            self.peers.flush_notes();
        }
    }

    /// Publishes the digests of a replica's state machine. Halts or suspends the replica if the
    /// machine has panicked or met unreadable data. The machine is not called after either, so no
    /// result of the failed entry or request reaches a client.
    ///
    /// Call this after passing the turn's writes to the log. After a start, the log index already
    /// assumes that they are stored.
    fn check_machine(&mut self, slot: usize, now: Duration) {
        let replica = &self.replicas[slot];
        let (shard, machine) = (replica.id, replica.machine());
        if replica.halted().is_some() {
            return;
        }
        if machine.has_findings() {
            self.comparisons.publish(replica, &self.peers, now);
        }
        if let Some(reason) = machine.stopped() {
            return self.halt(slot, &reason.to_owned());
        }
        match (machine.suspended(), replica.suspended()) {
            (Some(reason), None) => {
                let reason = reason.to_string();
                self.replicas.touch(slot);
                self.replicas[slot].suspend(&reason);
                self.snapshots.exports.end(shard);
                self.publisher.notify(|| ClusterEvent::ReplicaHalted { shard, reason });
            }
            (None, Some(_)) if replica.has_state() => {
                self.replicas.touch(slot);
                self.replicas[slot].end_suspension();
                self.survey_versions(slot);
            }
            _ => {}
        }
    }
}

/// Selects which commands and events a turn processes.
#[derive(Clone, Copy)]
struct Intake {
    commands: bool,
    /// Whether the turn stops taking events once enough shards are scheduled for a visit.
    few_shards: bool,
}

/// The time that a turn has spent in state machines.
struct ApplyClock {
    /// The latest reading of the clock.
    now: Duration,
    spent: Duration,
}

/// Queues a tick at each interval, for as long as the core's tasks live.
async fn tick<E: Env>(env: E, events: Rc<EventQueue>, interval: Duration) {
    loop {
        env.sleep(interval).await;
        events.push(Event::Tick);
    }
}
