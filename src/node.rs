//! Starts, accesses and stops a node. This is the center of the embedding API.
//!
//! [`Node::builder`] takes a configuration and a state machine factory, which is called for each
//! shard on the thread of the core that hosts it. You can also add a service: an async function
//! that runs on every core alongside the shards, with a listener on the core's client port. The
//! built-in server is one such service, and your own protocol can be another.
//!
//! [`NodeHandle`] gives access to the node from any thread and any runtime.

use std::error::Error as StdError;
use std::io;
use std::net::TcpListener as AdminListener;
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::sync::mpsc;
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use coracle_engine::core::{
    CheckedOpenError, ClusterEvent, ClusterEvents, Committed, Consistency, Core, CoreConfig,
    CoreHandle, CoreLayers, CoreMetrics, CoreStatus, DetectorFactory, DrainReport, FailureDetector,
    Mailbox, MemberStatus, MembershipQueue, OpenError, Pending, Position, RemoteCore, Setting,
    SettingError, ShardStatus,
};
use coracle_engine::env::Env;
use coracle_engine::identity::ClusterUuid;
use coracle_engine::layers::{Layer, LayerMap};
use coracle_engine::limits::{Limits, SUBSCRIBERS_MAX};
use coracle_engine::members::Waiting;
use coracle_engine::raft::LeaseConfig;
use coracle_engine::raft::membership::Reconfiguration;
use coracle_engine::{Batch, BatchError, CommittedBatch};
use futures_channel::oneshot;
use futures_util::Stream;
use futures_util::future::select;
use thiserror::Error;

use crate::acceptor::Acceptor;
use crate::admin::{self, AdminOptions};
use crate::client::{Client, ClientBuilder};
use crate::credentials::CredentialsError;
use crate::data_dir::{DataDir, DataDirError, random_u128};
use crate::layer_record;
use crate::limits::{DRAIN_TIMEOUT, EARLIER_WRITES_WAITS, FOUND_AFTER};
use crate::members::{self, MembershipHandle, MembershipThread};
use crate::monitor::Monitor;
use crate::runtime::{self, CoreHandle as CoreThread, CoreSpec, GlommioEnv, TcpListener};
use crate::security::Security;
use crate::slots;
use crate::uring::{SyncMethod, UringDisk};
use crate::{
    AddMemberError, Config, ConfigError, CoreId, LogIndex, MemberRecord, NodeId, Pin as PinMode,
    ProposeError, QueryError, ReconfigureError, RemoveMemberError, ShardId, SnapshotRequestError,
    StateMachine, TransferError,
};

/// Creates the state machine of a shard. Called once per shard, on its core's thread.
pub type MachineFactory = Arc<dyn Fn(ShardId) -> Box<dyn StateMachine> + Send + Sync>;

/// A fallible state machine factory. The error is a message.
type TryFactory = Arc<dyn Fn(ShardId) -> Result<Box<dyn StateMachine>, String> + Send + Sync>;

/// The context passed to a service on each core.
pub struct ServiceContext {
    /// The core's runtime: tasks, clock, streams.
    pub env: GlommioEnv,
    /// A handle to the core's shards.
    pub core: CoreHandle,
    /// A listener bound to the core's client port.
    pub listener: TcpListener,
}

type LocalFuture = Pin<Box<dyn Future<Output = ()>>>;
type Service = Arc<dyn Fn(ServiceContext) -> LocalFuture + Send + Sync>;
/// Creates a service before the cores start, given a client builder for the cluster.
type ServiceFactory = Box<dyn FnOnce(ClientBuilder) -> Result<Service, StartError> + Send + Sync>;

/// The reply to a plain-text connection on a client port that requires TLS.
const CLIENT_REFUSAL: &[u8] = b"-ERR this port requires TLS: use rediss://, or redis-cli --tls\r\n";

/// The reason that a node failed to start. Anything that had already started has been stopped.
#[derive(Debug, Error)]
pub enum StartError {
    /// The configuration is invalid.
    #[error("configuration: {0}")]
    Config(#[from] ConfigError),
    /// A file with certificates, a password or users is not usable.
    #[error(transparent)]
    Credentials(#[from] CredentialsError),
    /// The data directory is not usable.
    #[error(transparent)]
    DataDir(#[from] DataDirError),
    /// The configured initial voters differ from those of the node's first start.
    #[error(
        "this node first started with the voters {first}, not {now}: the initial voters cannot be \
         changed; omit --voter (or 'voters'), or list the initial voters"
    )]
    Voters {
        /// The voters of the first start.
        first: String,
        /// The voters in the current configuration.
        now: String,
    },
    /// The membership thread could not be started.
    #[error("cannot start the membership thread: {0}")]
    Keeper(std::io::Error),
    /// The host does not meet the requirements for running a core.
    #[error(transparent)]
    Preflight(#[from] runtime::preflight::PreflightError),
    /// The host name of a member could not be resolved.
    #[error(transparent)]
    Resolve(#[from] runtime::ResolveError),
    /// A core's thread or runtime could not be started, the state machine factory failed, or a
    /// state machine's [layers](Layer) do not match its shard's.
    #[error("cannot start core {core}: {reason}")]
    Core {
        /// The core that failed.
        core: CoreId,
        /// A description of the failure.
        reason: String,
    },
    /// A core's log, replicas or peer port could not be opened.
    #[error("{0}{hint}", hint = way_out(.0))]
    Open(#[from] OpenError),
    /// The client port could not be opened.
    #[error("core {core} cannot listen for clients on {address}: {source}")]
    Listen {
        /// The core that failed.
        core: CoreId,
        /// The address.
        address: String,
        /// The underlying error.
        source: std::io::Error,
    },
    /// The monitoring port could not be opened.
    #[error(
        "cannot listen for metrics on {address}: {source}; choose another address with --metrics HOST:PORT"
    )]
    Metrics {
        /// The address.
        address: String,
        /// The underlying error.
        source: std::io::Error,
    },
    /// The admin port could not be opened.
    #[error(
        "cannot listen for administration on {address}: {source}; choose another address with \
         --admin HOST:PORT (`admin` in the file), or disable the admin port with --no-admin"
    )]
    Admin {
        /// The address.
        address: String,
        /// The underlying error.
        source: std::io::Error,
    },
}

impl StartError {
    /// Returns the error for a background thread that could not be started.
    pub(crate) fn thread(error: std::io::Error) -> Self {
        Self::Keeper(error)
    }
}

/// Returns advice for errors that the node cannot repair by itself.
fn way_out(error: &OpenError) -> &'static str {
    match error {
        OpenError::Wal { source: coracle_wal::OpenError::Damaged(_), .. } => {
            "; `coraclectl recover DATA_DIR` reports which data is intact and lets the node \
             continue with that data"
        }
        _ => "",
    }
}

/// Formats an error, followed by any of its sources that the message does not already include.
fn with_sources(error: &(dyn StdError + 'static)) -> String {
    let sources = std::iter::successors(error.source(), |&error| error.source());
    sources.map(ToString::to_string).fold(error.to_string(), |text, source| {
        if text.contains(&source) { text } else { format!("{text}: {source}") }
    })
}

fn listen_beside_cores(config: &Config, address: &str) -> io::Result<AdminListener> {
    // Report the conflict here. Otherwise it would surface later as a failure of the client or peer
    // port.
    let port = address.rsplit_once(':').and_then(|(_, port)| port.parse::<u16>().ok());
    let is_in = |first: u16| port.is_some_and(|port| port >= first && port - first < config.cores);
    let own = config.own_member().is_some_and(|own| is_in(own.client_port) || is_in(own.peer_port));
    match own {
        true => Err(std::io::Error::other("this node uses the port for its clients or its peers")),
        false => AdminListener::bind(address),
    }
}

/// Returns the admin address to advertise. Uses the peer host if the port listens on all
/// interfaces.
fn published(config: &Config, given: &str, listener: &AdminListener) -> Option<String> {
    let address = listener.local_addr().ok()?;
    // Keep host names unresolved, since certificates are checked against them.
    let host = if address.ip().is_unspecified() {
        &config.own_member()?.peer_host
    } else {
        given.rsplit_once(':')?.0
    };
    Some(format!("{host}:{}", address.port()))
}

/// A builder for a node, created by [`Node::builder`].
#[must_use = "a builder does nothing until it is started"]
pub struct NodeBuilder {
    config: Config,
    machines: TryFactory,
    service: Option<ServiceFactory>,
    admin: Option<String>,
    admin_options: AdminOptions,
    memory_limit: Option<crate::MemoryLimit>,
    detectors: Option<DetectorFactory>,
}

impl NodeBuilder {
    /// Opens an [admin port](crate::admin) at `host:port`. Port 0 selects a free port, which is
    /// logged. [`Config::tls`] and [`Config::admin_token_file`] protect it. By default there is no
    /// admin port.
    pub fn admin(mut self, address: impl Into<String>) -> Self {
        self.admin = Some(address.into());
        self
    }

    /// Sets admin port options, such as log control.
    pub fn admin_options(mut self, options: AdminOptions) -> Self {
        self.admin_options = options;
        self
    }

    /// Limits the memory of the node's state machines, which report their size with
    /// [`StateMachine::memory_bytes`]. Keep a clone of `limit` to read the usage or to change the
    /// limit. [`default_limit`](crate::memory::default_limit) suggests a value. By default there is
    /// no limit.
    pub fn memory_limit(mut self, limit: crate::MemoryLimit) -> Self {
        self.memory_limit = Some(limit);
        self
    }

    /// Overrides the configured failure detector. `make` is called on a core's thread for each new
    /// peer connection, with the peer's ID and the current time on the core's clock. An inaccurate
    /// detector causes delays but never compromises safety.
    pub fn failure_detector(
        mut self,
        make: impl Fn(NodeId, Duration) -> Box<dyn FailureDetector> + Send + Sync + 'static,
    ) -> Self {
        self.detectors = Some(Arc::new(make));
        self
    }

    /// Runs `service` on every core, with a listener on the core's client port. Once
    /// [`CoreHandle::stopping`] resolves, the service has a bounded time to finish its in-flight
    /// requests and return. Without a service, the client ports stay closed.
    pub fn service<F, S>(self, service: S) -> Self
    where
        S: Fn(ServiceContext) -> F + Send + Sync + 'static,
        F: Future<Output = ()> + 'static,
    {
        self.service_from(|_| Ok(service))
    }

    /// Like [`NodeBuilder::service`], for a service whose setup can fail.
    pub(crate) fn service_from<F, S>(
        mut self,
        make: impl FnOnce(ClientBuilder) -> Result<S, StartError> + Send + Sync + 'static,
    ) -> Self
    where
        S: Fn(ServiceContext) -> F + Send + Sync + 'static,
        F: Future<Output = ()> + 'static,
    {
        self.service = Some(Box::new(|client| {
            let service = make(client)?;
            Ok(Arc::new(move |context| Box::pin(service(context)) as LocalFuture))
        }));
        self
    }

    /// Validates the configuration and the files that it refers to, without touching the data
    /// directory or any port.
    ///
    /// # Errors
    /// The same [`StartError::Config`] or [`StartError::Credentials`] that starting the node would
    /// return.
    pub fn check(self) -> Result<(), StartError> {
        prepare(&self.config, self.service).map(drop)
    }

    /// Starts the node. Returns once all cores have read their logs and are listening and running.
    ///
    /// # Errors
    /// [`StartError`], whose message suggests a remedy. Nothing is left running.
    pub fn start(self) -> Result<Node, StartError> {
        let Self { config, machines, service, admin, admin_options, memory_limit, detectors } =
            self;
        let (security, client, service) = prepare(&config, service)?;
        runtime::preflight::prepare(usize::from(config.cores), runtime::IO_MEMORY_BYTES)?;
        let data_dir = Arc::new(DataDir::open(&config)?);
        let given = admin.clone().unwrap_or_default();
        let admin = admin.map(|address| {
            listen_beside_cores(&config, &address)
                .map_err(|source| StartError::Admin { address, source })
        });
        let admin = admin.transpose()?;
        let admin_address =
            admin.as_ref().and_then(|listener| published(&config, &given, listener));
        let metrics = config.metrics.clone().unwrap_or_default();
        let no_metrics = |source| StartError::Metrics { address: metrics.clone(), source };
        let monitor = config.metrics.as_ref().map(|address| listen_beside_cores(&config, address));
        let monitor = monitor.transpose().map_err(no_metrics)?;
        let mailboxes: Vec<Mailbox> = (0..config.cores).map(|_| Mailbox::new()).collect();
        let (mut membership, membership_queue) =
            MembershipHandle::open(&config, &data_dir, admin_address.clone(), mailboxes.clone())?;
        let (cpus, held_cpus) = choose_cpus(&config, &membership);
        let shared = Arc::new(CoreStart {
            listen: listen_hosts(&config)?,
            core_config: core_config(&config, &membership, membership_queue.clone(), mailboxes)?,
            recorded: layer_record::read(data_dir.path())?,
            cpus,
            memory_limit,
            config,
            data_dir,
            machines,
            service,
            detectors,
            security,
            client,
        });
        shared.security.warn_of_peer_port(&shared.listen[1]);
        let mut node = start_cores(&shared, membership_queue.clone())?;
        node._cpus = held_cpus;
        let founding = membership.founds_alone();
        let started = membership.start(membership_queue).map_err(StartError::thread)?;
        node.membership = Some(started);
        if let Some(listener) = monitor {
            let log = admin_options.log.clone();
            let started = Monitor::start(listener, node.handle(), move || {
                Some(log.as_ref()?.dropped_lines())
            });
            node.monitor = Some(started.map_err(no_metrics)?);
        }
        if let Some(listener) = admin {
            let server =
                admin::start(listener, node.handle(), admin_options, shared.security.clone());
            let server = server.map_err(|source| StartError::Admin {
                address: admin_address.unwrap_or_default(),
                source,
            })?;
            node.admin = Some(server);
        }
        if let Some(founding) = founding {
            // Wait until the cluster is created, so that a new single-node store accepts requests
            // immediately.
            let _ = founding.recv_timeout(FOUND_AFTER);
        }
        Ok(node)
    }
}

/// Runs the startup steps that have no side effects.
fn prepare(
    config: &Config,
    service: Option<ServiceFactory>,
) -> Result<(Security, ClientBuilder, Option<Service>), StartError> {
    config.validate()?;
    let security = Security::load(config)?;
    let own = config.own_member().ok_or(ConfigError::NotAMember(config.id))?;
    let client = Client::builder([format!("{}:{}", own.peer_host, own.peer_port)])
        .tls(security.tls.connector.clone());
    let service = service.map(|make| make(client.clone())).transpose()?;
    Ok((security, client, service))
}

/// The inputs for starting each core, shared until all cores have started.
struct CoreStart {
    config: Config,
    /// The hosts to listen on for clients and for peers.
    listen: [String; 2],
    /// The configuration of core 0. The others differ in `core` and ports.
    core_config: CoreConfig,
    cpus: Option<Vec<usize>>,
    memory_limit: Option<crate::MemoryLimit>,
    data_dir: Arc<DataDir>,
    machines: TryFactory,
    /// The recorded layers, and whether both copies of the file are intact.
    recorded: (LayerMap, bool),
    service: Option<Service>,
    detectors: Option<DetectorFactory>,
    security: Security,
    client: ClientBuilder,
}

/// A running node. Dropping it also stops it, but only [`Node::stop`] transfers leadership first.
pub struct Node {
    handle: NodeHandle,
    mailboxes: Vec<Mailbox>,
    threads: Vec<CoreThread<()>>,
    /// Must stop before the directory lock is released, because it writes to the directory.
    membership: Option<MembershipThread>,
    /// Dropped after the cores exit, so that their status can be queried until then.
    admin: Option<Acceptor>,
    monitor: Option<Monitor>,
    /// Keeps the directory locked until all cores have exited.
    _data_dir: Arc<DataDir>,
    /// The CPU reservations of the cores.
    _cpus: Vec<runtime::cpus::Reservation>,
}

impl Node {
    /// Returns a builder for a node with `config`, whose state machines are created by `machines`.
    ///
    /// The [layers](Layer) that `machines` constructs are recorded in the data directory. A later
    /// start with different layers fails, unless it only adds `over_old_log` forms.
    pub fn builder(
        config: Config,
        machines: impl Fn(ShardId) -> Box<dyn StateMachine> + Send + Sync + 'static,
    ) -> NodeBuilder {
        Self::try_builder(config, move |shard| Ok(machines(shard)))
    }

    /// Like [`Node::builder`], but the factory can fail. [`NodeBuilder::start`] then returns
    /// [`StartError::Core`] with the messages of the error and its sources.
    pub fn try_builder(
        config: Config,
        machines: impl Fn(ShardId) -> Result<Box<dyn StateMachine>, Box<dyn StdError + Send + Sync>>
        + Send
        + Sync
        + 'static,
    ) -> NodeBuilder {
        NodeBuilder {
            config,
            machines: Arc::new(move |shard| machines(shard).map_err(|error| with_sources(&*error))),
            service: None,
            admin: None,
            admin_options: AdminOptions::default(),
            memory_limit: None,
            detectors: None,
        }
    }

    /// Returns a handle to the node. The handle is cheap to clone and may outlive the node, after
    /// which requests fail with `ShuttingDown`.
    #[must_use]
    pub fn handle(&self) -> NodeHandle {
        self.handle.clone()
    }

    /// Stops the node gracefully and blocks until it has stopped.
    ///
    /// The node first transfers leadership, which takes at most two election timeouts. It then
    /// stops accepting requests, finishes in-flight requests within a bounded time, and makes the
    /// logs durable.
    pub fn stop(mut self) {
        self.stop_cores(Mailbox::drain_and_stop);
    }

    fn stop_cores(&mut self, stop: fn(&Mailbox) -> bool) {
        if self.threads.iter().any(CoreThread::is_inherited) {
            // Dropping these would wait for threads that exist only in the parent process.
            std::mem::forget((self.membership.take(), self.admin.take(), self.monitor.take()));
            return self.threads.clear();
        }
        self.membership = None;
        for (mailbox, thread) in self.mailboxes.iter().zip(&self.threads) {
            while !thread.is_finished() && !stop(mailbox) {
                std::thread::yield_now(); // the mailbox is full and being drained
            }
        }
        for thread in self.threads.drain(..) {
            if let Err(error) = thread.join() {
                tracing::error!("{error}");
            }
        }
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        self.stop_cores(Mailbox::stop);
    }
}

/// A handle for using a node from any thread and any runtime. Cheap to clone.
#[derive(Clone, Debug)]
pub struct NodeHandle(Arc<HandleInner>);

#[derive(Debug)]
struct HandleInner {
    id: NodeId,
    cluster_id: String,
    shards: u32,
    election_timeout: Duration,
    cores: Vec<RemoteCore>,
    membership_queue: MembershipQueue,
    client: ClientBuilder,
    core_dirs: Vec<PathBuf>,
    /// Set once the cores have created their state machines.
    layers: OnceLock<LayerMap>,
    /// Its reference count tracks the number of subscriptions.
    subscribers: Arc<()>,
}

impl NodeHandle {
    /// Returns the node's ID.
    #[must_use]
    pub fn id(&self) -> NodeId {
        self.0.id
    }

    /// Returns the cluster name.
    #[must_use]
    pub fn cluster_id(&self) -> &str {
        &self.0.cluster_id
    }

    /// Returns the UUID assigned to the cluster at creation. Returns `None` if the node does not
    /// belong to a cluster yet, or has stopped.
    pub async fn cluster_uuid(&self) -> Option<ClusterUuid> {
        Some(self.0.cores.first()?.status().await?.identity?.uuid)
    }

    /// If the node does not belong to a cluster yet, returns what it is waiting for and what an
    /// operator can do.
    pub async fn waits_for(&self) -> Option<Waiting> {
        self.0.membership_queue.waits_for().await
    }

    /// Returns the number of shards in the cluster.
    #[must_use]
    pub fn shards(&self) -> u32 {
        self.0.shards
    }

    /// Returns the layers of the state machine of `shard`, outermost first, or `None` if there is
    /// no such shard.
    #[must_use]
    pub fn layers(&self, shard: ShardId) -> Option<&[Layer]> {
        self.0.layers.get()?.get(shard)
    }

    /// Returns the minimum time without a leader before an election.
    #[must_use]
    pub fn election_timeout(&self) -> Duration {
        self.0.election_timeout
    }

    /// Returns a builder for a [`Client`] of this node's cluster. A client routes proposals and
    /// queries to the leader in cases where this handle would return `NotLeader`. Connect once and
    /// clone the client.
    pub fn client(&self) -> ClientBuilder {
        self.0.client.clone()
    }

    /// Proposes `payload` to `shard`. Resolves once it is durably committed and applied on this
    /// node.
    ///
    /// # Errors
    /// [`ProposeError`]: `NotLeader` includes a leader hint, `Overloaded` is returned immediately when a limit is reached, and `OutcomeUnknown` means that leadership was lost with the proposal in flight. A payload that the shard's sessions or timers cannot decode fails with a [rejection](ProposeError::rejection).
    pub fn propose(
        &self,
        shard: ShardId,
        payload: impl Into<Bytes>,
    ) -> Pending<Committed, ProposeError> {
        match self.core_of(shard) {
            Some(core) => core.propose(shard, payload.into()),
            None => Pending::ready(Err(ProposeError::UnknownShard(shard))),
        }
    }

    /// Proposes all commands of `batch` to `shard`, which this node must lead. This is the fastest
    /// way to write, because the batch is submitted, logged, replicated and applied as a unit. Its
    /// commands get consecutive indexes. Resolves when the last one is durable on a majority and
    /// applied on this node.
    ///
    /// # Errors
    /// [`BatchError`]. A batch that is empty, is too large or hits a limit is rejected as a whole.
    /// After a leader change, possibly only a prefix is applied, and the error reports what is
    /// known.
    pub fn propose_batch(
        &self,
        shard: ShardId,
        batch: Batch,
    ) -> Pending<CommittedBatch, BatchError> {
        match self.core_of(shard) {
            Some(core) => core.propose_batch(shard, batch),
            None => Pending::ready(Err(BatchError::Failed(ProposeError::UnknownShard(shard)))),
        }
    }

    /// Proposes several payloads to `shard` in order. Each has its own result, so some may be
    /// rejected while others are applied. Payloads that arrive together share messages and durable
    /// writes.
    ///
    /// # Errors
    /// Each proposal can fail like [`NodeHandle::propose`].
    pub fn propose_many<P: Into<Bytes>>(
        &self,
        shard: ShardId,
        payloads: impl IntoIterator<Item = P>,
    ) -> Vec<Pending<Committed, ProposeError>> {
        payloads.into_iter().map(|payload| self.propose(shard, payload)).collect()
    }

    /// Returns the shard that owns `key`. Like the server, it uses Redis Cluster hash slots, so
    /// keys with the same hash tag (the part in braces) map to the same shard.
    #[must_use]
    pub fn shard_of(&self, key: &[u8]) -> ShardId {
        slots::shard_of_slot(slots::key_hash_slot(key), self.0.shards)
    }

    /// Like [`NodeHandle::propose`], but returns two futures: one for the entry's position in the
    /// leader's log, and one for its result.
    ///
    /// # Errors
    /// Each future can fail like [`NodeHandle::propose`].
    pub fn propose_in_steps(
        &self,
        shard: ShardId,
        payload: impl Into<Bytes>,
    ) -> (Pending<Position, ProposeError>, Pending<Committed, ProposeError>) {
        match self.core_of(shard) {
            Some(core) => core.propose_in_steps(shard, payload.into()),
            None => {
                let error = ProposeError::UnknownShard(shard);
                (Pending::ready(Err(error.clone())), Pending::ready(Err(error)))
            }
        }
    }

    /// Queries the state machine of `shard`.
    ///
    /// With [`Consistency::Linearizable`], this node must lead the shard. With
    /// [`Consistency::Bounded`], any replica can respond from a state that is proven recent enough.
    /// With [`Consistency::Stale`], any replica responds from its current state.
    ///
    /// # Errors
    /// [`QueryError`]. Queries are always safe to retry.
    pub fn query(
        &self,
        shard: ShardId,
        request: impl Into<Bytes>,
        consistency: Consistency,
    ) -> Pending<Bytes, QueryError> {
        match self.core_of(shard) {
            Some(core) => core.query(shard, request.into(), consistency),
            None => Pending::ready(Err(QueryError::UnknownShard(shard))),
        }
    }

    /// Returns the quorum-confirmed status of `shard`, which this node must lead.
    ///
    /// The status is from some point between the call and the response. It includes the leader and
    /// term, the commit and applied indexes, and the members and their progress. In contrast,
    /// [`NodeHandle::status`] works on any node and returns its local view immediately, which may
    /// be stale.
    ///
    /// # Errors
    /// [`QueryError`]. `NotLeader` names the node to ask instead. The call is always safe to retry.
    pub fn shard_status(&self, shard: ShardId) -> Pending<ShardStatus, QueryError> {
        match self.core_of(shard) {
            Some(core) => core.shard_status(shard),
            None => Pending::ready(Err(QueryError::UnknownShard(shard))),
        }
    }

    /// Takes a snapshot of this node's replica of `shard`, even if none is due. Resolves to the
    /// index of the snapshot's last entry once the snapshot is durable.
    ///
    /// # Errors
    /// [`SnapshotRequestError`]. On error, the state and the log are unchanged.
    pub fn snapshot(&self, shard: ShardId) -> Pending<LogIndex, SnapshotRequestError> {
        match self.core_of(shard) {
            Some(core) => core.snapshot(shard),
            None => Pending::ready(Err(SnapshotRequestError::UnknownShard(shard))),
        }
    }

    /// Changes the membership of `shard`, which this node must lead; see
    /// [`CoreHandle::reconfigure`](coracle_engine::core::CoreHandle::reconfigure). Resolves when
    /// the change is committed. If the change uses a joint configuration, the leader leaves it
    /// afterwards, which you can observe with [`NodeHandle::status`].
    ///
    /// # Errors
    /// [`ReconfigureError`]: `Refused` explains why nothing was changed and what to do, and `OutcomeUnknown` means that leadership was lost during the change.
    pub fn reconfigure(
        &self,
        shard: ShardId,
        change: Reconfiguration,
    ) -> Pending<Position, ReconfigureError> {
        match self.core_of(shard) {
            Some(core) => core.reconfigure(shard, change),
            None => Pending::ready(Err(ReconfigureError::UnknownShard(shard))),
        }
    }

    /// Transfers leadership of `shard`, which this node must lead, to node `to`, or to the node
    /// that can take over soonest. Resolves to the new leader within about one election timeout.
    /// Requests wait during the transfer and then fail with `NotLeader`, naming the new leader.
    ///
    /// # Errors
    /// [`TransferError`]. Either this node remains the leader, or a node other than the target
    /// became leader.
    pub fn transfer_leadership(
        &self,
        shard: ShardId,
        to: Option<NodeId>,
    ) -> Pending<NodeId, TransferError> {
        match self.core_of(shard) {
            Some(core) => core.transfer_leadership(shard, to),
            None => Pending::ready(Err(TransferError::UnknownShard(shard))),
        }
    }

    /// Transfers leadership of all shards away from this node, and returns a report for each core
    /// that is still running. Takes at most two election timeouts. The node then declines to lead
    /// until it restarts, but continues to vote and store entries.
    pub async fn drain(&self) -> Vec<DrainReport> {
        let all = futures_util::future::join_all(self.0.cores.iter().map(RemoteCore::drain));
        all.await.into_iter().flatten().collect()
    }

    /// Returns all members of the cluster, including removed ones, ordered by ID. Each item has the
    /// member's addresses and its status as seen by this node. The list is empty if the node has
    /// stopped.
    pub async fn members(&self) -> Vec<MemberStatus> {
        match self.0.cores.first() {
            Some(first) => first.members().await.unwrap_or_default(),
            None => Vec::new(),
        }
    }

    /// Adds a member to the cluster, changes a member's addresses, or re-adds a removed member.
    ///
    /// The version and `removed` flag of `record` are ignored, and unset fields keep their known
    /// values. Resolves to the new record once this node has stored it. Other nodes receive it
    /// immediately, or when they reconnect. A new member belongs to no shard until
    /// [`NodeHandle::reconfigure`] adds it.
    ///
    /// # Errors
    /// [`AddMemberError`]. On error, nothing has changed.
    pub fn add_member(&self, record: MemberRecord) -> Pending<MemberRecord, AddMemberError> {
        self.0.membership_queue.add(record)
    }

    /// Removes a member from the cluster. Nodes stop communicating with it, except to notify it of
    /// the removal. Resolves to its record once this node has stored the change.
    ///
    /// Without `force`, the call fails if the member belongs to any shard in this node's view. With
    /// `force`, the shard leaders remove the member afterwards, one shard at a time, wherever other
    /// voters remain.
    ///
    /// # Errors
    /// [`RemoveMemberError`]. On error, nothing has changed.
    pub async fn remove_member(
        &self,
        id: NodeId,
        force: bool,
    ) -> Result<MemberRecord, RemoveMemberError> {
        if !force {
            let status = self.status().await;
            let shards = status.iter().flat_map(|core| &core.shards);
            let of = shards.filter(|shard| shard.configuration.is_member(id));
            let of: Vec<ShardId> = of.map(|shard| shard.shard).collect();
            if let Some(&example) = of.first() {
                return Err(RemoveMemberError::InUse { id, shards: of.len(), example });
            }
        }
        self.0.membership_queue.remove(id).await
    }

    /// Changes a setting on all cores until the node stops.
    ///
    /// # Errors
    /// [`SettingError`]. An invalid value is rejected by all cores. After any other error, the call
    /// can be retried.
    pub async fn set(&self, setting: Setting) -> Result<(), SettingError> {
        for core in &self.0.cores {
            core.set(setting).await?;
        }
        Ok(())
    }

    /// Returns the leader of `shard`, as last known to this node.
    pub async fn leader(&self, shard: ShardId) -> Option<NodeId> {
        let status = self.core_of(shard)?.status().await?;
        status.shards.iter().find(|found| found.shard == shard)?.leader
    }

    /// Subscribes to this node's events: changes of leaders, members, snapshots and health. Returns
    /// `None` if there are already [`SUBSCRIBERS_MAX`] subscriptions, or if a core has stopped or
    /// is overloaded.
    ///
    /// See the [event stream](coracle_engine::core::ClusterEvents) for the events and their order.
    /// A slow subscriber never blocks the node.
    ///
    /// ```no_run
    /// # async fn watch(node: coracle::NodeHandle) {
    /// use coracle::ClusterEvent;
    ///
    /// let Some(mut events) = node.subscribe() else { return };
    /// while let Some(event) = events.next().await {
    ///     if let ClusterEvent::Leader { shard, leader: None, .. } = event {
    ///         println!("shard {shard} has no leader");
    ///     }
    /// }
    /// # }
    /// ```
    #[must_use]
    pub fn subscribe(&self) -> Option<Subscription> {
        let counted = self.0.subscribers.clone();
        // Exclude `counted` and the node's own reference.
        let taken = Arc::strong_count(&counted) - 2;
        let events = (taken < SUBSCRIBERS_MAX).then(|| RemoteCore::subscribe(&self.0.cores))??;
        Some(Subscription { events, _counted: counted })
    }

    /// Returns the local status of each running core and its shards, without contacting other
    /// nodes. Use [`NodeHandle::shard_status`] for a view that a quorum has confirmed.
    pub async fn status(&self) -> Vec<CoreStatus> {
        let mut all = Vec::with_capacity(self.0.cores.len());
        for core in &self.0.cores {
            all.extend(core.status().await);
        }
        all
    }

    /// Returns the latencies, queue depths and sizes of each running core and its shards, for use
    /// in a custom exporter.
    pub async fn metrics(&self) -> Vec<CoreMetrics> {
        let all =
            futures_util::future::join_all(self.cores().iter().map(|core| core.metrics(true)));
        all.await.into_iter().flatten().collect()
    }

    pub(crate) fn cores(&self) -> &[RemoteCore] {
        &self.0.cores
    }

    /// Returns the directory that holds the log and snapshots of `shard`, which must exist.
    pub(crate) fn dir_of(&self, shard: ShardId) -> &Path {
        let dirs = &self.0.core_dirs;
        &dirs[usize::from(CoreId::hosting(shard, self.0.shards, dirs.len() as u16).0)]
    }

    fn core_of(&self, shard: ShardId) -> Option<&RemoteCore> {
        let cores = u16::try_from(self.0.cores.len()).ok()?;
        if shard.0 >= self.0.shards {
            return None;
        }
        self.0.cores.get(usize::from(CoreId::hosting(shard, self.0.shards, cores).0))
    }
}

/// A stream of a node's events; see [`NodeHandle::subscribe`].
#[derive(Debug)]
pub struct Subscription {
    events: ClusterEvents,
    _counted: Arc<()>,
}

impl Subscription {
    /// Returns the next event, or `None` once the node has stopped.
    pub async fn next(&mut self) -> Option<ClusterEvent> {
        self.events.next().await
    }
}

impl Stream for Subscription {
    type Item = ClusterEvent;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<ClusterEvent>> {
        self.events.poll_next(cx)
    }
}

/// Builds the engine configuration of core 0.
fn core_config(
    config: &Config,
    membership: &MembershipHandle,
    membership_queue: MembershipQueue,
    mailboxes: Vec<Mailbox>,
) -> Result<CoreConfig, StartError> {
    let mut wal = coracle_wal::Options::default();
    wal.segment_bytes = u64::from(config.segment_mib) << 20;
    wal.start_on_damage = config.start_on_damage;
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
        instance: random_u128().map_err(|source| StartError::Core {
            core: CoreId(0),
            reason: format!("cannot generate random numbers: {source}"),
        })?,
        election_timeout: config.election_timeout(),
        lease: config.lease_drift_ppm.map(|drift_ppm| LeaseConfig { drift_ppm }),
        quiesce: true,
        detection: config.failure_detector.into(),
        priority: config.priority,
        spread_leaders: config.spread_leaders,
        replica_read_staleness: config.replica_read_staleness(),
        heartbeat_interval: config.heartbeat_interval(),
        peer_listen: String::new(),
        wal,
        limits: Limits::default(),
        tiers: config.tiers(),
        mailboxes,
    })
}

/// Chooses one CPU per core, or `None` to run unpinned. Also returns the reservations that keep
/// other nodes off those CPUs.
fn choose_cpus(
    config: &Config,
    membership: &MembershipHandle,
) -> (Option<Vec<usize>>, Vec<runtime::cpus::Reservation>) {
    let cpus = runtime::allowed_cpus();
    let cores = usize::from(config.cores);
    // Other members on this host need CPUs too, even if they are not running now.
    let needed = membership.members_here().len() * cores;
    match config.pin {
        PinMode::Never => (None, Vec::new()),
        PinMode::Always => {
            (Some((0..cores).map(|core| cpus[core % cpus.len()]).collect()), Vec::new())
        }
        PinMode::Auto if needed > cpus.len() => {
            tracing::info!("{needed} cores for {} CPUs: running unpinned", cpus.len());
            (None, Vec::new())
        }
        PinMode::Auto => match runtime::cpus::reserve(&cpus, cores) {
            Ok((chosen, held)) => (Some(chosen), held),
            Err(reason) => {
                tracing::info!("{reason}: running unpinned");
                (None, Vec::new())
            }
        },
    }
}

fn start_cores(
    shared: &Arc<CoreStart>,
    membership_queue: MembershipQueue,
) -> Result<Node, StartError> {
    let mailboxes = shared.core_config.mailboxes.clone();
    let cores = mailboxes.iter().cloned().map(RemoteCore::new).collect();
    let inner = HandleInner {
        client: shared.client.clone(),
        core_dirs: (0..shared.config.cores)
            .map(|core| shared.data_dir.core_dir(CoreId(core)))
            .collect(),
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
        _data_dir: shared.data_dir.clone(),
        _cpus: Vec::new(),
    };
    let (ready, started) = mpsc::channel();
    for core in (0..shared.config.cores).map(CoreId) {
        let spec = CoreSpec {
            cpu: shared.cpus.as_ref().map(|cpus| cpus[usize::from(core.0)]),
            ..CoreSpec::new(format!("coracle-{}-{}", shared.config.id, core))
        };
        let (shared, ready_here) = (shared.clone(), ready.clone());
        let thread = runtime::spawn_core(spec, move |env| run_core(shared, core, env, ready_here))
            .map_err(|error| StartError::Core { core, reason: error.to_string() })?;
        node.threads.push(thread);
    }
    drop(ready);
    // Dropped before `node`, which waits for the cores.
    let mut opened = Vec::new();
    let mut failure = None;
    for _ in 0..shared.config.cores {
        match started.recv() {
            Ok(Ok(core)) => opened.push(core),
            Ok(Err(error)) => drop(failure.get_or_insert(error)),
            Err(mpsc::RecvError) => {
                let reason = "its thread exited before it was ready".to_owned();
                failure.get_or_insert(StartError::Core { core: CoreId(0), reason });
            }
        }
    }
    failure.map_or(Ok(()), Err)?;
    let layers = record_layers(shared, opened)?;
    node.handle.0.layers.get_or_init(|| layers);
    Ok(node)
}

/// A core that has read its log.
struct OpenedCore {
    layers: CoreLayers,
    /// Releases the core if it is waiting for its layers to be recorded.
    recorded: oneshot::Sender<()>,
}

/// Records and returns the layers of all cores. Must run only after every core has accepted its
/// data, because a core with empty shards accepts any layers.
fn record_layers(shared: &CoreStart, cores: Vec<OpenedCore>) -> Result<LayerMap, StartError> {
    let merge = |part: fn(&CoreLayers) -> &LayerMap| {
        let runs = cores.iter().flat_map(|core| part(&core.layers).runs().iter().cloned());
        LayerMap::new(runs).expect("each shard is on one core")
    };
    let (record, current) = (merge(|layers| &layers.record), merge(|layers| &layers.current));
    let (old, is_whole) = &shared.recorded;
    if record != *old || !is_whole {
        layer_record::write(shared.data_dir.path(), shared.data_dir.identity(), &record)?;
    }
    for core in cores {
        let _ = core.recorded.send(());
    }
    Ok(current)
}

/// The main task of a core's thread.
async fn run_core(
    shared: Arc<CoreStart>,
    core: CoreId,
    env: GlommioEnv,
    ready: mpsc::Sender<Result<OpenedCore, StartError>>,
) {
    let (opened, layers, service) = match open_core(&shared, core, &env).await {
        Ok(opened) => opened,
        Err(error) => return drop(ready.send(Err(error))),
    };
    drop(shared);
    let (is_changed, (recorded, may_run)) = (layers.is_changed, oneshot::channel());
    let _ = ready.send(Ok(OpenedCore { layers, recorded }));
    drop(ready);
    if is_changed && may_run.await.is_err() {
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
/// kernel is still finishing. That takes as long as the disk is stalled.
async fn open_disk(dir: &Path, method: SyncMethod) -> io::Result<UringDisk> {
    for _ in 1..EARLIER_WRITES_WAITS {
        match UringDisk::open(dir, method).await {
            Err(error) if error.kind() == io::ErrorKind::ResourceBusy => {
                tracing::warn!(dir = %dir.display(), "waiting for the disk to finish the writes of a process that was killed");
            }
            opened => return opened,
        }
    }
    UringDisk::open(dir, method).await
}

async fn open_core(
    shared: &CoreStart,
    core: CoreId,
    env: &GlommioEnv,
) -> Result<(Core<GlommioEnv>, CoreLayers, Option<LocalFuture>), StartError> {
    let config = &shared.config;
    let dir: PathBuf = shared.data_dir.core_dir(core);
    let disk = open_disk(&dir, config.sync_method).await.map_err(|error| StartError::Core {
        core,
        reason: format!("its log directory {}: {error}", dir.display()),
    })?;
    let mut core_config = shared.core_config.clone();
    core_config.core = core;
    core_config.wal.log_id = shared.data_dir.log_id(core);
    let own = config.own_member().ok_or(ConfigError::NotAMember(config.id))?;
    let [client_host, peer_host] = &shared.listen;
    core_config.peer_listen = format!("{peer_host}:{}", own.peer_port + core.0);
    let client = format!("{client_host}:{}", own.client_port + core.0);

    let tls = shared.security.tls.clone();
    // Bind the client port first, so that a port conflict is detected before anything is written.
    let listener = match &shared.service {
        None => None,
        Some(service) => Some((
            service,
            env.listen_as(&client, tls.clients, CLIENT_REFUSAL)
                .await
                .map_err(|source| StartError::Listen { core, address: client.clone(), source })?,
        )),
    };
    let peers = env.with_tls(tls.peers, tls.connector);
    let opened =
        Core::open_checked(peers, disk, core_config, &*shared.machines, &shared.recorded.0);
    let (mut opened, layers) = opened.await.map_err(|error| match error {
        CheckedOpenError::Open(error) => StartError::Open(error),
        error => StartError::Core { core, reason: error.to_string() },
    })?;
    if let Some(detectors) = &shared.detectors {
        opened.detect_failures_with(detectors.clone());
    }
    if let Some(limit) = &shared.memory_limit {
        opened.limit_memory(limit.clone());
    }
    let service = listener.map(|(service, listener)| {
        service(ServiceContext { env: env.clone(), core: opened.handle(), listener })
    });
    Ok((opened, layers, service))
}

/// Returns the resolved hosts to listen on for clients and for peers.
fn listen_hosts(config: &Config) -> Result<[String; 2], StartError> {
    let own = config.own_member().ok_or(ConfigError::NotAMember(config.id))?;
    let address = |host| members::resolve(config.listen.as_deref().unwrap_or(host));
    Ok([address(&own.client_host)?, address(&own.peer_host)?])
}
