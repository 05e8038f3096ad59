//! Starts the thread of each core, which opens the core's log and ports and runs its event loop.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock, mpsc};

use coracle_base::CoreId;
use coracle_base::env::Env;
use coracle_engine::core::{
    CheckedOpenError, Core, CoreConfig, CoreLayers, CreatedShards, DetectorFactory, Mailbox,
    MembershipQueue, OpenError, RemoteCore, applications_of_members,
};
use coracle_engine::limits::Limits;
use coracle_engine::placement::Directives;
use coracle_io::any::{AnyDisk, AnyEnv};
use coracle_io::executor::spawn_blocking_or_drop;
use coracle_io::fork::ProcessLocal;
use coracle_io::runtime::{self, CoreSpec, GlommioEnv, listen_as, with_tls};
use coracle_io::uring::{SyncMethod, Tuning, UringDisk, UringOptions, open_tuned};
use coracle_raft as raft;
use coracle_raft::LeaseConfig;
use coracle_shard::MemoryLimit;
use coracle_shard::machine::layers::LayerMap;
use futures_channel::oneshot;
use futures_util::future::select;

use super::backup::{BackupService, PeerPort};
use super::balancer::NodeHost;
use super::catalog::{Admission, CatalogHost, NodeKinds, run_catalog};
use super::config::{Config, Pin};
use super::courier::run_couriers;
use super::data_dir::kind_record::created_layers::Stacks;
use super::data_dir::kind_record::{StoredLayers, commitments, fixed_layers};
use super::data_dir::{DataDir, random_u128, scrub_record};
use super::guard::CoreGuard;
use super::handle::HandleInner;
use super::members::MembershipHandle;
use super::monitor::{self, Vitals};
use super::ports::CorePorts;
use super::security::Security;
use super::service::{LocalFuture, Service, ServiceContext};
use super::{Node, NodeHandle, StartError};
use crate::app::Commitments;
use crate::app::reports::describe_in;
use crate::client::ClientBuilder;
use crate::durable::Pool;
use crate::limits::{DRAIN_TIMEOUT, EARLIER_WRITES_WAITS};

/// The reply to a plain-text connection on a client port that requires TLS.
const CLIENT_REFUSAL: &[u8] = b"-ERR this port requires TLS: use rediss://, or redis-cli --tls\r\n";

/// The inputs for starting each core, shared until all cores have started.
pub(super) struct CoreStart {
    pub(super) config: Config,
    pub(super) ports: CorePorts,
    /// The configuration of core 0. The others differ in `core` and ports.
    pub(super) core_config: CoreConfig,
    pub(super) cpus: Option<Vec<usize>>,
    pub(super) memory_limit: Option<MemoryLimit>,
    /// Dropped before the directory is unlocked, because a factory may keep files open.
    pub(super) kinds: NodeKinds,
    pub(super) data_dir: Arc<DataDir>,
    /// The layers with which the replicas last ran.
    pub(super) layers: StoredLayers,
    /// The balancer's stored directives.
    pub(super) directives: Directives,
    pub(super) service: Option<Service>,
    pub(super) is_redis_server: bool,
    pub(super) detectors: Option<DetectorFactory>,
    pub(super) before_serving: Option<Box<dyn Fn() + Send + Sync>>,
    pub(super) security: Security,
    pub(super) client: ClientBuilder,
    /// The address at which other machines find the live page.
    pub(super) page: Option<String>,
}

/// Builds the engine configuration of core 0.
pub(super) fn core_config(
    config: &Config,
    membership: &MembershipHandle,
    membership_queue: MembershipQueue,
    mailboxes: Vec<Mailbox>,
) -> Result<CoreConfig, StartError> {
    Ok(CoreConfig {
        cluster_id: config.cluster_id.clone(),
        identity: membership.update().identity,
        node: config.id,
        core: CoreId(0),
        cores: config.cores,
        shards: config.shards,
        members: membership.update().members.clone(),
        book: membership.update().member_table().clone(),
        news: Some(membership_queue),
        join: membership.join(),
        voters: membership.voters(),
        instance: random_u128().map_err(StartError::Random)?,
        election_timeout: config.election_timeout(),
        lease: config.lease_drift_ppm.map(|drift_ppm| LeaseConfig { drift_ppm }),
        quiesce: true,
        detection: config.failure_detector.into(),
        priority: config.priority,
        spread_leaders: config.spread_leaders,
        replica_read_staleness: config.replica_read_staleness(),
        heartbeat_interval: config.heartbeat_interval(),
        peer_listen: String::new(),
        wal: wal_options(config),
        limits: Limits::default(),
        tiers: config.tiers(),
        mailboxes,
    })
}

/// Returns the options of each core's log, without its id.
pub(super) fn wal_options(config: &Config) -> coracle_wal::Options {
    let mut options = coracle_wal::Options::default();
    options.segment_bytes = u64::from(config.segment_mib) << 20;
    // The log starts with 18 MiB, whose last segment holds the whole reserve for a full disk. With
    // smaller segments there is little to save, and a log with a budget needs files that it can reuse.
    if config.segment_mib > 16 && config.log_disk_mib == 0 {
        (options.first_segment_bytes, options.segment_growth) = (256 << 10, 8);
    }
    options.start_on_damage = config.start_on_damage;
    options
}

/// Chooses one CPU per core, or `None` to run unpinned. Also returns the reservations that keep
/// other nodes off those CPUs.
pub(super) fn choose_cpus(
    config: &Config,
    membership: &MembershipHandle,
) -> (Option<Vec<usize>>, Vec<runtime::cpus::Reservation>) {
    let cpus = runtime::allowed_cpus();
    let cores = usize::from(config.cores);
    // Other members on this host need CPUs too, even if they are not running now.
    let needed = membership.members_here() * cores;
    let reserved = match config.pin {
        Pin::Never => return (None, Vec::new()),
        Pin::Always => Ok(((0..cores).map(|core| cpus[core % cpus.len()]).collect(), Vec::new())),
        Pin::Auto if needed > cpus.len() => Err(format!("{needed} cores for {} CPUs", cpus.len())),
        Pin::Auto => runtime::cpus::reserve(&cpus, cores).map_err(str::to_owned),
    };
    let reserved = reserved.inspect_err(|reason| tracing::info!("{reason}: running unpinned"));
    reserved.map_or((None, Vec::new()), |(chosen, held)| (Some(chosen), held))
}

/// Starts all cores, and returns once each of them has read its log.
pub(super) fn start_cores(
    shared: &Arc<CoreStart>,
    membership: &mut MembershipHandle,
    membership_queue: MembershipQueue,
    workers: Option<Pool>,
) -> Result<Node, StartError> {
    let mailboxes = shared.core_config.mailboxes.clone();
    let cores = mailboxes.iter().cloned().map(RemoteCore::new).collect();
    let inner = HandleInner {
        client: shared.client.clone(),
        #[cfg(feature = "store")]
        data_path: shared.data_dir.path().to_owned(),
        vitals: Vitals {
            security: shared.security.clone(),
            memory: shared.memory_limit.clone(),
            page: shared.page.clone(),
        },
        backups: BackupService::new(
            &shared.kinds.host().app,
            shared.data_dir.path(),
            shared.is_redis_server,
            shared.kinds.switchboard(),
        ),
        layers: OnceLock::new(),
        id: shared.config.id,
        cluster_id: shared.config.cluster_id.clone(),
        shards: shared.config.shards,
        election_timeout: shared.config.election_timeout(),
        cores,
        membership_queue,
        subscribers: Arc::default(),
    };
    let mut node = Node {
        handle: NodeHandle(Arc::new(inner)),
        mailboxes,
        threads: Vec::new(),
        membership: None,
        monitor: None,
        admin: None,
        _workers: workers.map(ProcessLocal::new),
        _files: ProcessLocal::new(shared.kinds.host().open_files()),
        data_dir: shared.data_dir.clone(),
        _cpus: Vec::new(),
    };
    let (ready, started) = mpsc::channel();
    for core in (0..shared.config.cores).map(CoreId) {
        let spec = CoreSpec {
            cpu: shared.cpus.as_ref().map(|cpus| cpus[usize::from(core.0)]),
            ..CoreSpec::new(format!("coracle-{}-{}", shared.config.id, core))
        };
        let (shared, handle, ready) = (shared.clone(), node.handle(), ready.clone());
        // The future is large, and an unoptimised build copies it many times on the stack.
        let run = move |env| Box::pin(run_core(shared, handle, core, env, ready));
        let thread = runtime::spawn_core(spec, run)
            .map_err(|source| StartError::Runtime { core, source })?;
        node.threads.push(thread);
    }
    drop(ready);
    let exited = |mpsc::RecvError| {
        let reason = "its thread exited before it was ready".to_owned();
        Err(StartError::Core { core: CoreId(0), reason })
    };
    // Wait for every core before reporting a failure. The opened cores are dropped before `node`,
    // whose drop waits for their threads.
    let outcomes: Vec<_> =
        node.threads.iter().map(|_| started.recv().unwrap_or_else(exited)).collect();
    let opened = outcomes.into_iter().collect::<Result<Vec<_>, _>>()?;
    let layers = record_layers(shared, &opened)?;
    membership.raise_old_format(&shared.config)?;
    for core in opened {
        let _ = core.recorded.send(());
    }
    node.handle.0.layers.get_or_init(|| layers);
    Ok(node)
}

/// A core that has read its log.
struct OpenedCore {
    layers: CoreLayers,
    /// Tells the core that all cores have accepted their data, and that the layers are recorded. No
    /// core runs before then, so a refused program stores nothing that the previous one must read.
    recorded: oneshot::Sender<()>,
}

/// Records and returns the layers of all cores. Must run only after every core has accepted its
/// data, because a core with empty shards accepts any layers.
fn record_layers(shared: &CoreStart, cores: &[OpenedCore]) -> Result<LayerMap, StartError> {
    let record: LayerMap = cores.iter().flat_map(|core| core.layers.record.iter()).collect();
    let current: LayerMap = cores.iter().flat_map(|core| core.layers.current.iter()).collect();
    let created = cores.iter().flat_map(|core| core.layers.created.iter());
    let changed =
        created.filter(|(shard, layers)| shared.layers.record.created.get(*shard) != Some(layers));
    let changed: Stacks = changed.map(|(shard, layers)| (shard, layers.to_vec())).collect();
    commitments::write(shared.data_dir.path(), &Commitments::of(&shared.kinds.host().app))?;
    if !changed.is_empty() {
        shared.kinds.record_layers(changed)?;
    }
    if record != shared.layers.record.listed || !shared.layers.is_whole {
        fixed_layers::write(shared.data_dir.path(), shared.data_dir.identity(), &record)?;
    }
    Ok(current)
}

/// The main task of a core's thread.
async fn run_core(
    shared: Arc<CoreStart>,
    node: NodeHandle,
    core: CoreId,
    env: GlommioEnv,
    ready: mpsc::Sender<Result<OpenedCore, StartError>>,
) {
    let (mut opened, layers, service) = match open_core(&shared, core, &env).await {
        Ok(opened) => opened,
        Err(error) => return drop(ready.send(Err(error))),
    };
    shared.before_serving.iter().for_each(|notify| notify());
    drop(shared);
    opened.serve_backups_with(PeerPort(node.clone()));
    opened.report_health_with(monitor::reporter(node));
    let (recorded, may_run) = oneshot::channel();
    let _ = ready.send(Ok(OpenedCore { layers, recorded }));
    drop(ready);
    if may_run.await.is_err() {
        return opened.close().await;
    }
    // Run the service in its own task, because the core's loop wakes far more often than the
    // service needs to be polled.
    let service_ended = service.map(|service| {
        let (ended, service_ended) = oneshot::channel();
        env.spawn(async move {
            service.await;
            let _ = ended.send(());
        });
        service_ended
    });
    opened.run().await;
    if let Some(ended) = service_ended {
        // The core has answered all requests. Give the service time to send the replies.
        select(ended, std::pin::pin!(env.sleep(DRAIN_TIMEOUT))).await;
    }
}

/// Opens the directory of a core's log, waiting while the log is locked. The data directory lock
/// excludes other live processes, so a locked log belongs to a killed process whose last writes the
/// kernel is still finishing. The wait lasts as long as the disk is stalled.
pub(super) async fn open_disk(
    dir: &Path,
    sync_method: SyncMethod,
    core_cpus: &[usize],
) -> io::Result<UringDisk> {
    let options = UringOptions { sync_method, ..UringOptions::default() };
    let open = || open_tuned(dir, options, Tuning { core_cpus, ..Tuning::default() });
    for _ in 1..EARLIER_WRITES_WAITS {
        match open().await {
            Err(error) if error.kind() == io::ErrorKind::ResourceBusy => {
                coracle_wal::log_warn!(dir = %dir.display(), "waiting for the disk to finish the writes of a process that was killed");
            }
            opened => return opened,
        }
    }
    open().await
}

/// Continues the scrub where the last process left it. The core does not serve yet, so this may block.
fn start_scrub(opened: &mut Core<AnyEnv>, shared: &CoreStart, core: CoreId, env: GlommioEnv) {
    let (data_dir, bytes_per_s) =
        (shared.data_dir.clone(), shared.config.scrub_mib_per_s.saturating_mul(1 << 20));
    let progress = scrub_record::read(&data_dir.core_dir(core)).unwrap_or_default();
    let jobs = Arc::new(());
    opened.scrub(bytes_per_s, shared.config.scrub_pause, progress, move |progress| {
        // Jobs must not pile up on a stalled disk.
        let Some(job) = (Arc::strong_count(&jobs) == 1).then(|| jobs.clone()) else { return };
        env.spawn(data_dir.clone().run_job(move |dir| {
            if let Err(error) = scrub_record::write(&dir.core_dir(core), progress) {
                tracing::debug!(%core, "cannot save the position of the scrub: {error}");
            }
            drop(job);
        }));
    });
}

async fn open_core(
    shared: &CoreStart,
    core: CoreId,
    env: &GlommioEnv,
) -> Result<(Core<AnyEnv>, CoreLayers, Option<LocalFuture>), StartError> {
    let config = &shared.config;
    let dir: PathBuf = shared.data_dir.core_dir(core);
    let disk =
        open_disk(&dir, config.sync_method, shared.cpus.as_deref().unwrap_or_default()).await;
    let disk =
        disk.map_err(|source| StartError::LogDirectory { core, dir: dir.clone(), source })?;
    crate::durable::share_ring_with_feeds(&disk);
    let disk = AnyDisk::Real(disk);
    let mut core_config = shared.core_config.clone();
    core_config.core = core;
    core_config.wal.log_id = shared.data_dir.log_id(core);
    core_config.peer_listen = shared.ports.peer(core).to_string();
    let client = shared.ports.client(core).to_string();

    let tls = shared.security.tls.clone();
    // Bind the client port first, so that a port conflict is detected before anything is written.
    let listener = match &shared.service {
        None => None,
        Some(service) => Some((
            service,
            listen_as(env, &client, tls.clients, CLIENT_REFUSAL)
                .await
                .map_err(|source| StartError::Listen { core, address: client.clone(), source })?,
        )),
    };
    let peers = AnyEnv::Real(with_tls(env, tls.peers, tls.connector));
    let created = |kinds: &NodeKinds| {
        let admission = Admission::new(peers.clone(), &core_config, kinds.clone());
        CreatedShards::new(&core_config, kinds.clone(), &kinds.stored())
            .check_layers_with(admission)
    };
    let (host, has_kinds) = (shared.kinds.host(), !shared.kinds.kinds().is_empty());
    let created = if has_kinds { created(&shared.kinds) } else { CreatedShards::default() };
    let created = describe_in(&host.app, created);
    // The members would refuse this node anyway, but by then it would have recorded its kinds.
    if core_config.identity.is_none() && Commitments::of(&host.app) != Commitments::default() {
        let members = applications_of_members(&peers, &core_config).await;
        host.app.compare(&members).map_err(|reason| StartError::Core { core, reason })?;
    }
    let fixed = &|shard| shared.kinds.blueprint(shard, None);
    let recorded = Some(shared.layers.record.clone());
    let opened = Core::open_with(peers.clone(), disk, core_config, fixed, recorded, created).await;
    let (mut opened, layers) = opened.map_err(|error| match error {
        // This is about the kind of a created shard, and not about Raft.
        CheckedOpenError::Open(OpenError::Replica {
            shard,
            source: raft::StartError::Config(reason),
            ..
        }) if !shard.is_fixed() => {
            StartError::Core { core, reason: format!("shard {shard}: {reason}") }
        }
        CheckedOpenError::Open(error) => StartError::Open(error),
        error => StartError::Core { core, reason: error.to_string() },
    })?;
    if let Some(detectors) = &shared.detectors {
        opened.detect_failures_with(detectors.clone());
    }
    let factory = {
        let host = host.clone();
        move |shard| host.make_in_memory(shard)
    };
    if shared.config.fold_snapshots {
        let factory = factory.clone();
        opened.fold_snapshots_with(move |task| {
            let factory = factory.clone();
            spawn_blocking_or_drop(move || futures_executor::block_on(task.run(&factory)));
        });
    }
    opened.free_replicas_with(factory);
    start_scrub(&mut opened, shared, core, env.clone());
    if let Some(limit) = &shared.memory_limit {
        opened.limit_memory(limit.clone());
    }
    let (app, denials) = (host.app.clone(), shared.security.tls.denials.clone());
    opened.guard_with(CoreGuard::new(peers.clone(), shared.kinds.address(), app, denials));
    let route = (peers.clone(), shared.kinds.address());
    run_couriers(
        &opened,
        &shared.core_config,
        route,
        (shared.kinds.host().app.clone(), shared.kinds.switchboard()),
    );
    if core == CoreId(0) {
        let host = NodeHost { zone: shared.config.zone.clone(), data_dir: shared.data_dir.clone() };
        opened.run_balancer(host, shared.directives.clone());
        if has_kinds {
            run_catalog(&mut opened, &shared.core_config, peers, shared.kinds.clone());
        }
    }
    let service = listener.map(|(service, listener)| {
        service(ServiceContext { env: env.clone(), core: opened.handle(), listener })
    });
    Ok((opened, layers, service))
}
