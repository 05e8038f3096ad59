//! Opens a core from its log and snapshots.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use coracle_wal::{Lsn, Wal};
use thiserror::Error;

use crate::cancel::Cancel;
use crate::client::command_queue::CommandQueue;
use crate::client::handle::CoreHandle;
use crate::client::mailbox::{Mailbox, MailboxReceiver};
use crate::client::remote::ClientService;
use crate::client::status::{CoreCounters, ShardStatus};
use crate::core::decommission::Decommission;
use crate::core::event_queue::{Event, EventQueue};
use crate::core::snapshots::{Snapshots, refused};
use crate::core::stall_detector::StallDetector;
use crate::core::{Core, silence_max};
use crate::env::Env;
use crate::identity::{ClusterIdentity, Phase};
use crate::layers::LayerMap;
use crate::limits::{Limits, SNAPSHOT_BURST_BYTES, SNAPSHOT_WRITE_BYTES_PER_S};
use crate::log::Storage;
use crate::log::config::TierConfig;
use crate::log::disk_share::{self, DiskShare};
use crate::log::fetcher::LogFetcher;
use crate::log::maintenance::LogMaintenance;
use crate::log::{self, Budget, Recovered, RecoveredShard, ReplayError, ShardIndex};
use crate::raft::membership::Configuration;
use crate::raft::{self, HardState, LeaseConfig, Raft, RaftLog, Ready, Role, VotingStatus};
use crate::replica::hook::Hooks;
use crate::replica::{Replica, Scratch};
use crate::signal::Signal;
use crate::snapshot::installer::{self, RestoreError, SnapshotInstaller};
use crate::snapshot::scheduler::SnapshotScheduler;
use crate::snapshot::transfer::budget::TransferBudget;
use crate::snapshot::transfer::serve::{ServeLimits, SnapshotService};
use crate::snapshot::{self, Manifest, ReadError, SnapshotId, SnapshotStore};
use crate::state_machine::machine::Machine;
use crate::transport::cluster::Cluster;
use crate::transport::connection::Endpoint;
use crate::transport::detector::Detection;
use crate::transport::liveness::Liveness;
use crate::transport::manager::ConnectionManager;
use crate::transport::members::MemberTable;
use crate::transport::membership_queue::MembershipQueue;
use crate::transport::view::{ClusterView, MemberView, Replicas};
use crate::transport::wire::{Hello, VERSION};
use crate::{CoreId, LogIndex, NodeId, ShardId, StateMachine, Term};

/// The startup configuration of a core. All cores of a node have the same values, except for
/// `core`.
#[derive(Clone, Debug)]
pub struct CoreConfig {
    /// The name that distinguishes this cluster from others.
    pub cluster_id: String,
    /// The identity of this node's cluster, if known.
    pub identity: Option<ClusterIdentity>,
    /// This node.
    pub node: NodeId,
    /// This core.
    pub core: CoreId,
    /// The number of cores of this node.
    pub cores: u16,
    /// The number of shards in the cluster.
    pub shards: u32,
    /// All nodes that may host replicas, including this one, with their addresses. Each shard's log
    /// records which of them belong to the shard.
    pub members: Vec<MemberView>,
    /// The member table that `members` is derived from, and that is sent to other nodes. Empty if
    /// membership is static.
    pub book: Arc<MemberTable>,
    /// The queue to the membership service, which owns the member table and receives the tables of
    /// peers. `None` if membership is static.
    pub news: Option<MembershipQueue>,
    /// The peer address (`IP:PORT`) of a core in the cluster that this node joins. That core is
    /// asked for the member table until a connection is established.
    pub join: Option<String>,
    /// The initial voters of every shard, usually all of `members`. Must be the same on all nodes
    /// and never change.
    ///
    /// Empty on a node that joins a running cluster, which learns the voters from the leaders.
    /// Members that are not listed belong to no shard until a reconfiguration adds them.
    pub voters: Vec<NodeId>,
    /// A number that uniquely identifies this process.
    pub instance: u128,
    /// Shortest time without a leader before an election; each replica waits up to twice this.
    pub election_timeout: Duration,
    /// The interval between a leader's heartbeats.
    pub heartbeat_interval: Duration,
    /// Whether leaders may answer reads by lease; the same on all nodes.
    pub lease: Option<LeaseConfig>,
    /// Whether idle shards quiesce.
    pub quiesce: bool,
    /// The failure detector that decides when a silent peer is considered down.
    pub detection: Detection,
    /// Leader priority of this node; see [`raft::Config::priority`].
    pub priority: i8,
    /// Whether this core transfers leaderships until all nodes lead about the same number of
    /// shards.
    pub spread_leaders: bool,
    /// Maximum staleness of follower reads, for services that let the operator choose it. `None`
    /// means unbounded. See [`CoreHandle::replica_reads`](super::CoreHandle::replica_reads).
    pub replica_read_staleness: Option<Duration>,
    /// The `host:port` on which this core listens for peers.
    pub peer_listen: String,
    /// Options of the write-ahead log.
    pub wal: coracle_wal::Options,
    /// Limits on queues, replication windows and turns.
    pub limits: Limits,
    /// Log retention in memory and on disk, and the snapshot schedule.
    pub tiers: TierConfig,
    /// The mailboxes of all cores of this node, in order.
    pub mailboxes: Vec<Mailbox>,
}

/// Why a core could not start.
#[derive(Debug, Error)]
pub enum OpenError {
    /// The limits or the tier settings conflict with each other or with the log's options.
    #[error("core {core}: {flaw}")]
    Limits {
        /// The core.
        core: CoreId,
        /// A description of the conflict and the allowed values.
        flaw: String,
    },
    /// The log could not be opened.
    #[error("core {core}: {source}")]
    Wal {
        /// The core.
        core: CoreId,
        /// The underlying error.
        source: coracle_wal::OpenError,
    },
    /// The log contains records that the engine did not write.
    #[error("core {core}: {source}")]
    Replay {
        /// The core.
        core: CoreId,
        /// The underlying error.
        source: ReplayError,
    },
    /// The snapshot directory could not be read.
    #[error("core {core}: {source}")]
    Snapshots {
        /// The core.
        core: CoreId,
        /// The underlying error.
        source: snapshot::OpenError,
    },
    /// A shard's records in the log contradict each other or the configuration.
    #[error("core {core}, shard {shard}: {source}")]
    Replica {
        /// The core.
        core: CoreId,
        /// The shard.
        shard: ShardId,
        /// The underlying error.
        source: raft::StartError,
    },
    /// The peer port could not be opened.
    #[error("core {core} cannot listen for peers on {address}: {source}")]
    Listen {
        /// The core.
        core: CoreId,
        /// The address.
        address: String,
        /// The operating system's error.
        source: io::Error,
    },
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
        let mut core = Self::open_log(env, disk, config, &machines, None).await?;
        core.finish_open().await;
        Ok(core)
    }

    /// Restores the snapshots and starts the replicas, without applying any entries.
    pub(super) async fn open_log<F: From<OpenError>>(
        env: E,
        disk: E::Disk,
        config: CoreConfig,
        machines: &dyn Fn(ShardId) -> Result<Machine, F>,
        layers: Option<&LayerMap>,
    ) -> Result<Self, F> {
        let (core, limits) = (config.core, config.limits);
        // Take the mailbox first, so that senders get an answer even if the core fails to start.
        let mailbox = MailboxReceiver(config.mailboxes[usize::from(core.0)].clone());
        let flaw = limits.flaw(config.wal.group_bytes_max());
        if let Some(flaw) = flaw.or_else(|| config.tiers.flaw(&config.wal)) {
            return Err(OpenError::Limits { core, flaw }.into());
        }
        let log_id = config.wal.log_id;
        let (store, inventory) = SnapshotStore::open(disk.clone(), log_id)
            .await
            .map_err(|source| OpenError::Snapshots { core, source })?;
        let cluster = config.identity.filter(|own| own.settled).map(|own| own.uuid);
        store.set_cluster(cluster).map_err(|source| OpenError::Snapshots { core, source })?;
        for problem in &inventory.problems {
            tracing::error!(%core, "snapshot: {problem}");
        }
        let begun = env.now();
        let mut replay = log::Recovery::new(config.tiers.log_memory_bytes);
        let options = wal_options(&config, store.disk_bytes());
        let (wal, driver, recovery) = Wal::open(disk, options, &mut replay)
            .await
            .map_err(|source| OpenError::Wal { core, source })?;
        tracing::info!(
            %core, records = recovery.records, bytes = recovery.bytes, segments = recovery.segments,
            by_summary = recovery.summarized, ms = (env.now() - begun).as_millis(), "log recovered"
        );
        let share =
            DiskShare::new(wal.clone(), config.tiers.disk_bytes_max, config.wal.segment_bytes);
        share.look(&store, config.cores).await;
        share.looked(env.now());
        share.give_log_the_rest(store.disk_bytes(), 0);
        let damaged = recovery.damage.iter().map(|lost| lost.to).max();
        for lost in &recovery.damage {
            tracing::error!(%core, "the log is damaged: {lost} can't be read");
        }
        if let Some(cut) = &recovery.cut {
            tracing::warn!(%core, "the log's torn end was cut off; none of it is known to have \
                been durable: {cut}");
        }
        if let Some(behind) = damaged {
            replay.damaged(behind);
        }
        let hosted = (0..config.shards).map(ShardId);
        let hosted = hosted.filter(|id| CoreId::hosting(*id, config.shards, config.cores) == core);
        let hosted: Vec<ShardId> = hosted.collect();
        if config.members.len() == 1 || config.wal.start_on_damage {
            replay.trust_marked();
        }
        // Restore before reconciling the log with the snapshots, so that a rejected snapshot leaves
        // the log unchanged.
        let mut restored = BTreeMap::new();
        for id in &hosted {
            let found = restore(&env, &store, *id, machines(*id)?).await;
            let found = found.map_err(|source| OpenError::Snapshots { core, source })?;
            if let Restored::Refused { .. } = found {
                replay.leave(*id);
            }
            restored.insert(*id, found);
        }
        let newest = |id: &ShardId| {
            let manifest = store.newest(*id)?;
            Some((*id, (manifest.id.index, manifest.id.term)))
        };
        let Recovered { mut shards, index, mut memory } = replay
            .finish(&hosted.iter().filter_map(newest).collect())
            .map_err(|source| OpenError::Replay { core, source })?;
        let address = config.peer_listen.clone();
        let listener = env.listen(&address).await.map_err(|source| OpenError::Listen {
            core,
            address,
            source,
        })?;
        // The log latches a driver failure, and every turn checks for it.
        env.spawn_first(async move { drop(driver.run().await) });

        let cluster = Cluster::new(first_view(&config), config.identity);
        let cluster = Rc::new(cluster.with_member_table(config.book.clone(), config.news.clone()));
        let arrived = Rc::<Signal>::default();
        let events = Rc::new(EventQueue::new(limits, arrived.clone()));
        let commands = Rc::new(CommandQueue::new(cluster.clone(), limits, arrived.clone()));
        commands.replica_read_staleness.set(config.replica_read_staleness);
        let shared = Rc::new(limits);
        let endpoint =
            Endpoint { cluster: cluster.clone(), inbound: events.clone(), limits: shared.clone() };
        let stop = commands.stop.clone();
        let manager = ConnectionManager::new(endpoint, stop, hello(&config), silence_max(&config));
        let scratch = Scratch::default();
        let (mut live, mut lost) = (Vec::<Replica>::with_capacity(hosted.len()), BTreeMap::new());
        let (mut promised, mut unreadable) = (BTreeMap::new(), BTreeMap::new());
        let (mut refusing, mut lost_statuses) = (BTreeSet::new(), Vec::new());
        for (id, restored) in restored {
            let log = shards.remove(&id).or_else(|| Some(Err(nothing_left(id, damaged?))));
            let whole = log.as_ref().and_then(|log| log.as_ref().ok()).map(|found| found.recorded);
            let (machine, snapshot) = match (restored, whole) {
                (Restored::Whole(machine, snapshot), _) => {
                    // An earlier process may have kept older snapshots for peers, or failed to
                    // remove them.
                    if let Err(error) = store.remove_older(id).await {
                        tracing::warn!(%core, shard = %id, "an old snapshot could not be removed: {error}");
                    }
                    (machine, snapshot)
                }
                (Restored::Refused { snapshot, reason }, Some(hard_state)) => {
                    sometimes!(snapshot_refused_at_start);
                    tracing::error!(%core, shard = %id, "this replica does not run: {reason}");
                    promised.insert(id, hard_state);
                    let last = index.shard(id).map_or(LogIndex(0), ShardIndex::last);
                    let found =
                        (hard_state, last.max(snapshot.id.index), snapshot.configuration.clone());
                    lost_statuses.push(status_of_lost(id, found, &reason));
                    lost.insert(id, reason);
                    refusing.insert(id);
                    continue;
                }
                // If the log is damaged too, the replica can recover everything from its peers.
                (
                    Restored::Refused { snapshot, reason }
                    | Restored::Unreadable { snapshot, reason },
                    _,
                ) => {
                    tracing::error!(%core, shard = %id, "{} can't be restored: {reason}", snapshot.id);
                    unreadable.insert(id, snapshot.id);
                    (machines(id)?, None)
                }
            };
            let whole = snapshot.as_ref().map(|newest| newest.id);
            let found = judge(id, log, whole, unreadable.get(&id).copied());
            promised.extend(found.hard_state().map(|hard_state| (id, hard_state)));
            if let Found::Damaged { reason, .. } = &found {
                memory.reset(id);
                if config.members.len() == 1 {
                    tracing::error!(%core, shard = %id, "this replica does not run: {reason}");
                    let hard_state = found.hard_state().unwrap_or_default();
                    let nothing = (hard_state, LogIndex(0), Configuration::default());
                    lost_statuses.push(status_of_lost(id, nothing, reason));
                    lost.insert(id, reason.clone());
                    continue;
                }
                tracing::error!(
                    %core, shard = %id,
                    "this replica is damaged: {reason}; once the shard's leader contacts it, it \
                     will discard the rest of its log and recover as a replica that lost its data"
                );
            }
            let (raft, ready, applied) = bring_up(&config, id, found, snapshot, &env)
                .map_err(|source| OpenError::Replica { core, shard: id, source })?;
            let mut shard =
                Replica::new(id, raft, machine, applied, scratch.clone(), shared.clone());
            if let Some(first) = live.first() {
                shard.raft.share_with(&first.raft);
            }
            *shard.ready = ready;
            live.push(shard);
        }
        let transfers = Rc::new(budget(config.tiers.transfer_bytes_per_s));
        let service =
            SnapshotService::new(store.clone(), transfers.clone(), ServeLimits::default());
        let handle = CoreHandle::new(commands.clone());
        let clients = ClientService::new(handle, config.cores, config.election_timeout, layers);
        manager.start(&env, listener, Some(service.clone()), clients);
        if let Some(address) = config.join.clone().filter(|_| core == CoreId(0)) {
            manager.join(&env, address);
        }
        store.limit(share.quota());
        let fetcher = LogFetcher::new(
            wal.clone(),
            config.tiers.log_memory_bytes,
            events.report(Event::LogRead),
            arrived,
        );
        let snapshots = Snapshots {
            store,
            scheduler: SnapshotScheduler::default(),
            installer: SnapshotInstaller::default(),
            service,
            catch_ups: Default::default(),
            unreadable,
            rotten: BTreeMap::new(),
            transfers,
            writes: Rc::new(budget(SNAPSHOT_WRITE_BYTES_PER_S)),
            cancel: Cancel::default(),
            offered: BTreeMap::new(),
        };
        let wal_options = &config.wal;
        let disk_budget = Budget::new(
            config.tiers.disk_bytes_max,
            wal_options.segment_bytes,
            wal_options.spares,
            config.tiers.snapshot_log_bytes,
            config.tiers.keep_log_bytes,
        );
        let liveness = Liveness::new(env.now());
        let decommission = Decommission::new(&config.book, env.now());
        let mut core = Self {
            mailbox,
            storage: Storage::new(wal, index, memory, promised, limits),
            fetcher,
            disk_share: share,
            snapshots,
            env,
            config,
            events,
            commands,
            cluster,
            manager,
            active: (0..live.len()).collect(),
            resting_entries: 0,
            shards: live,
            lost,
            refused: refusing,
            lost_statuses,
            touched: Vec::new(),
            unvisited: Vec::new(),
            connections: BTreeMap::new(),
            liveness,
            leader_hints: Default::default(),
            hooks: Hooks::default(),
            counters: CoreCounters::default(),
            recovery,
            missed_updates: Default::default(),
            member_table_unsent: false,
            formed: false,
            decommission,
            failed: false,
            maintenance: LogMaintenance::new(disk_budget),
            memory: Default::default(),
            drain: None,
            drained: false,
            stall: StallDetector::default(),
            balancer: Default::default(),
            subscribers: Default::default(),
            detectors: None,
            meter: Default::default(),
            observer: None,
        };
        for shard in &core.shards {
            if core.snapshots.store.newest(shard.id).is_some() {
                core.maintenance.note_snapshot(shard.id, core.env.unix_ms());
            }
        }
        core.note_all_replicas();
        Ok(core)
    }

    /// Applies the entries that are known to be committed.
    pub(super) async fn finish_open(&mut self) {
        self.apply_old().await;
        // Determine the free space before accepting any write.
        self.maintain_log(self.env.now());
        // Store the writes that startup left pending. Replicas whose state machine panicked halt
        // afterwards.
        (0..self.shards.len()).for_each(|at| self.touch(at));
    }
}

/// Returns the log's options, adjusted by the tier settings. The initial size limit is the disk
/// budget that snapshots leave.
fn wal_options(config: &CoreConfig, snapshot_bytes: u64) -> coracle_wal::Options {
    let mut options = config.wal.clone();
    let (max, segment) = (config.tiers.disk_bytes_max, options.segment_bytes);
    options.log_bytes_max = disk_share::log_bytes_at_start(max, segment, snapshot_bytes);
    options.archive = config.tiers.archive;
    // Peers can resupply lost data. Without peers, the operator decides.
    options.start_on_gaps = config.members.len() > 1;
    options
}

/// Creates a bandwidth budget. 0 means unlimited.
fn budget(bytes_per_s: u64) -> TransferBudget {
    let (rate, burst) = transfer_rate(bytes_per_s);
    TransferBudget::new(rate, burst)
}

/// Returns the rate and the burst size of a bandwidth budget.
pub(crate) fn transfer_rate(bytes_per_s: u64) -> (u64, u64) {
    (bytes_per_s, bytes_per_s.min(SNAPSHOT_BURST_BYTES))
}

/// The result of restoring a state machine from its newest snapshot.
enum Restored {
    /// The snapshot was restored, or there is none.
    Whole(Machine, Option<Rc<Manifest>>),
    /// The state machine rejected the snapshot or panicked. The snapshot itself may be intact.
    Refused { snapshot: Rc<Manifest>, reason: String },
    /// The snapshot is damaged.
    Unreadable { snapshot: Rc<Manifest>, reason: String },
}

/// The state of a shard after log recovery.
enum Found {
    /// The log has no records of the shard.
    Blank,
    /// The shard is intact.
    Whole(RecoveredShard),
    /// The replica may have lost acknowledged data. Everything except its hard state must be
    /// rebuilt.
    Damaged { hard_state: HardState, reason: String },
}

impl Found {
    /// Returns the hard state that is in the log, or that will be written to it first.
    fn hard_state(&self) -> Option<HardState> {
        match self {
            Self::Blank => None,
            Self::Whole(found) => Some(found.recorded),
            Self::Damaged { hard_state, .. } => Some(marked(*hard_state)),
        }
    }
}

/// Restores a shard's state machine from the newest snapshot, if there is one. A persistent I/O
/// error fails startup, because it does not show whether the snapshot is damaged.
async fn restore<E: Env>(
    env: &E,
    store: &SnapshotStore<E::Disk>,
    shard: ShardId,
    machine: Machine,
) -> Result<Restored, snapshot::OpenError> {
    let Some(snapshot) = store.newest(shard) else { return Ok(Restored::Whole(machine, None)) };
    Ok(match installer::restore(env, store, &snapshot, &machine).await {
        Ok(()) => Restored::Whole(machine, Some(snapshot)),
        Err(RestoreError::Machine(refusal)) => {
            Restored::Refused { reason: refused(snapshot.id, &refusal), snapshot }
        }
        Err(RestoreError::Stopped(stopped)) => {
            Restored::Refused { reason: stopped.to_string(), snapshot }
        }
        Err(RestoreError::Store(ReadError::Io { file, kind, message, .. })) => {
            let (what, source) = (file.to_string(), io::Error::new(kind, &*message));
            return Err(snapshot::OpenError { action: "reading", what, source });
        }
        Err(RestoreError::Store(error)) => {
            Restored::Unreadable { reason: error.to_string(), snapshot }
        }
    })
}

/// Builds the status of a replica that failed to start from its hard state, last index and
/// configuration.
fn status_of_lost(
    shard: ShardId,
    (hard_state, last, configuration): (HardState, LogIndex, Configuration),
    reason: &str,
) -> ShardStatus {
    ShardStatus {
        shard,
        term: hard_state.term,
        role: Role::Follower,
        leader: None,
        commit: hard_state.commit,
        applied: LogIndex(0),
        last,
        configuration,
        configuration_committed: true,
        followers: Vec::new(),
        halted: Some(reason.to_owned()),
    }
}

/// Returns the error for a shard that has no records in a damaged log. Its records may have been in
/// the damaged part.
fn nothing_left(shard: ShardId, behind: Lsn) -> log::Unusable {
    let error = log::ShardError::LogDamaged { shard, behind };
    log::Unusable { error, hard_state: HardState::default() }
}

/// Decides whether a shard can continue from its recovered data.
///
/// An unreadable snapshot is not needed if the log still has all entries. The term and vote become
/// durable before any data of that term, so data of a later term means that this replica's vote was
/// lost.
fn judge(
    shard: ShardId,
    log: Option<Result<RecoveredShard, log::Unusable>>,
    snapshot: Option<SnapshotId>,
    unreadable: Option<SnapshotId>,
) -> Found {
    match (log, unreadable) {
        (None, _) => Found::Blank,
        (Some(Ok(found)), _) if found.last_term() > found.hard_state.term => {
            sometimes!(hard_state_lost);
            let reason = format!(
                "shard {shard} has data from term {}, but the newest vote in its log is from term \
                 {}: later votes were stored and have been lost",
                found.last_term(),
                found.hard_state.term
            );
            Found::Damaged { hard_state: found.hard_state, reason }
        }
        (Some(Ok(found)), None) => Found::Whole(found),
        (Some(Ok(found)), Some(lost)) => {
            sometimes!(snapshot_unreadable_at_start);
            if found.base.0 == LogIndex(0) && snapshot.is_none() {
                return Found::Whole(found);
            }
            let reason = format!(
                "the log of shard {shard} starts after entry {}, and {lost}, which covers the \
                 earlier entries, can't be read",
                found.base.0
            );
            Found::Damaged { hard_state: found.hard_state, reason }
        }
        (Some(Err(unusable)), _) => {
            Found::Damaged { hard_state: unusable.hard_state, reason: unusable.error.to_string() }
        }
    }
}

fn first_view(config: &CoreConfig) -> ClusterView {
    let mut members = config.members.clone();
    members.sort_by_key(|member| member.id);
    for member in &mut members {
        if member.id == config.node {
            member.cores = Some(config.cores);
            member.up = true;
        }
    }
    let mut view = ClusterView {
        cluster_id: config.cluster_id.clone(),
        node: config.node,
        core: config.core,
        shards: config.shards,
        replicas: Replicas::on_all(config.shards, &members),
        members,
        leaders: vec![(Term(0), None); config.shards as usize],
    };
    if config.identity.is_some_and(|own| own.settled) {
        view.note_upgraded();
    }
    view
}

fn hello(config: &CoreConfig) -> Hello {
    Hello {
        cluster_id: config.cluster_id.clone(),
        node: config.node,
        core: config.core,
        cores: config.cores,
        shards: config.shards,
        instance: config.instance,
        identity: config.identity,
        protocol: VERSION,
    }
}

/// Builds a replica's Raft core from its recovered data. `snapshot` is the one that its state
/// machine was restored from.
fn bring_up<E: Env>(
    config: &CoreConfig,
    shard: ShardId,
    found: Found,
    snapshot: Option<Rc<Manifest>>,
    env: &E,
) -> Result<(Raft, Ready, LogIndex), raft::StartError> {
    // Vary the seed so that the shards of a node have different election timeouts.
    let seed = env.random() ^ u64::from(shard.0);
    let limits = &config.limits;
    let raft_config = raft::Config {
        election_timeout: config.election_timeout,
        heartbeat_interval: config.heartbeat_interval,
        payload_bytes_max: limits.payload_bytes_max,
        append_bytes_min: limits.append_bytes_min,
        append_bytes_max: limits.append_bytes_max,
        inflight_messages_max: limits.inflight_messages_max,
        inflight_bytes_max: limits.inflight_bytes_max,
        uncommitted_bytes_max: limits.uncommitted_bytes_max,
        read_batches_max: limits.read_batches_max,
        lease: config.lease,
        priority: config.priority,
        quiesce: config.quiesce,
        blank: matches!(found, Found::Blank).then(|| incarnation(env)),
        founding: config.identity.is_some_and(|own| own.phase == Phase::Founding),
        damaged: matches!(found, Found::Damaged { .. }).then(|| incarnation(env)),
        ..raft::Config::new(config.node, config.voters.clone(), seed)
    };
    let mark = match &found {
        Found::Damaged { hard_state, .. } => Some(marked(*hard_state)),
        _ => None,
    };
    let found = match found {
        Found::Blank => RecoveredShard::default(),
        Found::Whole(found) => found,
        Found::Damaged { hard_state, .. } => {
            anew(hard_state, snapshot.as_ref().map(|newest| newest.id))
        }
    };
    let (base, base_term) = found.base;
    let mut log = RaftLog::restore(base, base_term, found.terms, found.last, found.entries)?;
    log = match &snapshot {
        Some(newest) => {
            let known = newest.configuration.clone();
            log.with_configurations(newest.id.index, known, found.configurations)
        }
        None => log.with_configurations(base, Configuration::default(), found.configurations),
    };
    let mut raft = Raft::new(raft_config, found.hard_state, log, env.now())?;
    let mut ready = Ready { base: found.unstored, hard_state: mark, ..Ready::default() };
    let applied = match snapshot {
        Some(newest) => {
            let SnapshotId { index, term, .. } = newest.id;
            let configuration = newest.configuration.clone();
            raft.step(raft::Event::Snapshot { index, term, configuration }, &mut ready);
            index
        }
        None => base,
    };
    Ok((raft, ready, applied))
}

/// Returns a random id for this start of a replica. It is never 0, which means none.
fn incarnation<E: Env>(env: &E) -> u64 {
    env.random().max(1)
}

/// Marks a hard state as damaged. The mark is stored immediately, because the evidence of damage
/// may be gone at the next start.
fn marked(hard_state: HardState) -> HardState {
    HardState { standing: VotingStatus::DAMAGED, ..hard_state }
}

/// Returns an empty log that starts after `snapshot`, or at 0.
fn anew(hard_state: HardState, snapshot: Option<SnapshotId>) -> RecoveredShard {
    let base = snapshot.map_or((LogIndex(0), Term(0)), |id| (id.index, id.term));
    let HardState { term, vote, standing: status, .. } = hard_state;
    // The vote in a lost term is unknown. The replica does not vote until its peers readmit it.
    let (term, vote) = if base.1 > term { (base.1, None) } else { (term, vote) };
    let hard_state = HardState { term, vote, commit: base.0, standing: status };
    RecoveredShard { hard_state, base, last: base.0, ..RecoveredShard::default() }
}
