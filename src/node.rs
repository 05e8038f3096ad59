//! A node: its cores started, reached, and stopped. The heart of the embedding API.
//!
//! [`Node::builder`] takes a configuration, a factory of state machines (one for each shard, made on
//! the thread of the core that hosts it) and, if wanted, a service: an async function that runs on
//! every core beside the shards, with a listener on the core's client port. The server is such a
//! service; an embedder's own protocol is another.
//!
//! [`NodeHandle`] is the way in from any thread and any runtime.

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

/// Makes the state machine of a shard. Called once for each shard, on its core's thread.
pub type MachineFactory = Arc<dyn Fn(ShardId) -> Box<dyn StateMachine> + Send + Sync>;

/// A factory of state machines that can fail, with the text of its error.
type TryFactory = Arc<dyn Fn(ShardId) -> Result<Box<dyn StateMachine>, String> + Send + Sync>;

/// What a service is given on each core.
pub struct ServiceContext {
    /// The core's runtime: tasks, clock, streams.
    pub env: GlommioEnv,
    /// The core's shards.
    pub core: CoreHandle,
    /// Bound to the core's client port.
    pub listener: TcpListener,
}

type LocalFuture = Pin<Box<dyn Future<Output = ()>>>;
type Service = Arc<dyn Fn(ServiceContext) -> LocalFuture + Send + Sync>;
/// Makes a service before the cores start, given a way to the cluster.
type ServiceFactory = Box<dyn FnOnce(ClientBuilder) -> Result<Service, StartError> + Send + Sync>;

/// The answer of a client port to plain text where TLS is required.
const CLIENT_REFUSAL: &[u8] = b"-ERR this port requires TLS: use rediss://, or redis-cli --tls\r\n";

/// Why a node did not start. Whatever had been started is stopped again.
#[derive(Debug, Error)]
pub enum StartError {
    /// The configuration cannot work.
    #[error("configuration: {0}")]
    Config(#[from] ConfigError),
    /// A file with certificates, a password or users is not usable.
    #[error(transparent)]
    Credentials(#[from] CredentialsError),
    /// The data directory is not usable.
    #[error(transparent)]
    DataDir(#[from] DataDirError),
    /// The node has run before, with other voters.
    #[error(
        "this node first started with the voters {first}, not {now}: the initial voters cannot be changed; \
         leave --voter (or 'voters') away, or name the first ones"
    )]
    Voters {
        /// At the first start.
        first: String,
        /// In the configuration.
        now: String,
    },
    /// The thread that keeps the members could not be started.
    #[error("cannot start the thread that keeps the members: {0}")]
    Keeper(std::io::Error),
    /// The machine does not let us do what a core needs.
    #[error(transparent)]
    Preflight(#[from] runtime::preflight::PreflightError),
    /// The host name of a member could not be resolved.
    #[error(transparent)]
    Resolve(#[from] runtime::ResolveError),
    /// A core's thread or its runtime could not be started, the factory of state machines failed, or a state machine has
    /// other [layers](Layer) than its shard.
    #[error("cannot start core {core}: {reason}")]
    Core {
        /// Which core.
        core: CoreId,
        /// What went wrong.
        reason: String,
    },
    /// A core's log, its replicas or its peer port are not usable.
    #[error("{0}{hint}", hint = way_out(.0))]
    Open(#[from] OpenError),
    /// The client port could not be opened.
    #[error("core {core} cannot listen for clients on {address}: {source}")]
    Listen {
        /// Which core.
        core: CoreId,
        /// The address.
        address: String,
        /// What the system said.
        source: std::io::Error,
    },
    /// The monitoring port could not be opened.
    #[error(
        "cannot listen for metrics on {address}: {source}; choose another address with --metrics HOST:PORT"
    )]
    Metrics {
        /// The address.
        address: String,
        /// The reason of the system.
        source: std::io::Error,
    },
    /// The admin port could not be opened.
    #[error(
        "cannot listen for administration on {address}: {source}; choose another address with --admin \
         HOST:PORT (`admin` in the file), or do without with --no-admin"
    )]
    Admin {
        /// The address.
        address: String,
        /// What the system said.
        source: std::io::Error,
    },
}

/// What to do about an error that a node can't mend without others.
fn way_out(error: &OpenError) -> &'static str {
    match error {
        OpenError::Wal { source: coracle_wal::OpenError::Damaged(_), .. } => {
            "; `coraclectl recover DATA_DIR` says what is left, and has the node go on with that"
        }
        _ => "",
    }
}

/// Returns the text of an error, followed by those of its sources that it does not include.
fn with_sources(error: &(dyn StdError + 'static)) -> String {
    let sources = std::iter::successors(error.source(), |&error| error.source());
    sources.map(ToString::to_string).fold(error.to_string(), |text, source| {
        if text.contains(&source) { text } else { format!("{text}: {source}") }
    })
}

fn listen_beside_cores(config: &Config, address: &str) -> io::Result<AdminListener> {
    // Said here because it would be found later, and blamed on those ports.
    let port = address.rsplit_once(':').and_then(|(_, port)| port.parse::<u16>().ok());
    let is_in = |first: u16| port.is_some_and(|port| port >= first && port - first < config.cores);
    let own = config.own_member().is_some_and(|own| is_in(own.client_port) || is_in(own.peer_port));
    match own {
        true => Err(std::io::Error::other("this node has it for its clients or its peers")),
        false => AdminListener::bind(address),
    }
}

/// Where others find an admin port: on the host for peers, if it listens on all interfaces.
fn published(config: &Config, given: &str, listener: &AdminListener) -> Option<String> {
    let address = listener.local_addr().ok()?;
    // A name stays a name, since certificates are checked against it.
    let host = if address.ip().is_unspecified() {
        &config.own_member()?.peer_host
    } else {
        given.rsplit_once(':')?.0
    };
    Some(format!("{host}:{}", address.port()))
}

/// A node being described. Made by [`Node::builder`].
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
    /// Opens an [admin port](crate::admin) at `host:port`; port 0 is any that is free, which the log tells.
    /// [`Config::tls`] and [`Config::admin_token_file`] protect it. Without this call, there is none.
    pub fn admin(mut self, address: impl Into<String>) -> Self {
        self.admin = Some(address.into());
        self
    }

    /// Lets the admin port do more than its node.
    pub fn admin_options(mut self, options: AdminOptions) -> Self {
        self.admin_options = options;
        self
    }

    /// Limits the memory of the node's state machines, which report their size with [`StateMachine::memory_bytes`]. Keep a
    /// clone of `limit` to read the usage or to change the limit. [`default_limit`](crate::memory::default_limit) suggests
    /// a value. Without this call, there is no limit.
    pub fn memory_limit(mut self, limit: crate::MemoryLimit) -> Self {
        self.memory_limit = Some(limit);
        self
    }

    /// Replaces the failure detector of the configuration. `make` is called on the thread of a core for each new connection
    /// to a peer, with the peer's id and the time of the core's clock. A wrong verdict costs time, never safety.
    pub fn failure_detector(
        mut self,
        make: impl Fn(NodeId, Duration) -> Box<dyn FailureDetector> + Send + Sync + 'static,
    ) -> Self {
        self.detectors = Some(Arc::new(make));
        self
    }

    /// Runs `service` on every core, with a listener on the core's client port. It ends when
    /// [`CoreHandle::stopping`] resolves and it has answered what is in flight; it is given a bounded
    /// time for that. Without a service, the client ports stay closed.
    pub fn service<F, S>(self, service: S) -> Self
    where
        S: Fn(ServiceContext) -> F + Send + Sync + 'static,
        F: Future<Output = ()> + 'static,
    {
        self.service_from(|_| Ok(service))
    }

    /// As [`NodeBuilder::service`], for a service whose preparation may fail.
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

    /// Checks the configuration and the files that it names, without touching the data directory or a port.
    ///
    /// # Errors
    /// [`StartError::Config`] or [`StartError::Credentials`], as a start would give them.
    pub fn check(self) -> Result<(), StartError> {
        prepare(&self.config, self.service).map(drop)
    }

    /// Starts the node: returns when all its cores have read their logs, listen, and run.
    ///
    /// # Errors
    /// [`StartError`] with what to do about it. Nothing is left running.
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
        let (mut keeper, news) =
            MembershipHandle::open(&config, &data_dir, admin_address.clone(), mailboxes.clone())?;
        let (cpus, held_cpus) = choose_cpus(&config, &keeper);
        let shared = Arc::new(CoreStart {
            listen: listen_hosts(&config)?,
            core_config: core_config(&config, &keeper, news.clone(), mailboxes)?,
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
        let mut node = start_cores(&shared, news.clone())?;
        node._cpus = held_cpus;
        let founding = keeper.founds_alone();
        let started = keeper.start(news).map_err(StartError::Keeper)?;
        node.keeper = Some(started);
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
            // So that a new store of one node takes requests from now on. It ends when there is a cluster.
            let _ = founding.recv_timeout(FOUND_AFTER);
        }
        Ok(node)
    }
}

/// The part of a start that changes nothing.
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

/// What the start of each core needs. Shared until all have started.
struct CoreStart {
    config: Config,
    /// Addresses to listen at for clients and for peers.
    listen: [String; 2],
    /// Of core 0; the others differ in `core` and ports.
    core_config: CoreConfig,
    cpus: Option<Vec<usize>>,
    memory_limit: Option<crate::MemoryLimit>,
    data_dir: Arc<DataDir>,
    machines: TryFactory,
    /// The recorded layers, and whether both copies of the file have them.
    recorded: (LayerMap, bool),
    service: Option<Service>,
    detectors: Option<DetectorFactory>,
    security: Security,
    client: ClientBuilder,
}

/// A running node. Dropping it stops it, too, but [`Node::stop`] says how it went.
pub struct Node {
    handle: NodeHandle,
    mailboxes: Vec<Mailbox>,
    threads: Vec<CoreThread<()>>,
    /// Ends before the lock on the directory does: it writes there.
    keeper: Option<MembershipThread>,
    /// Dropped after the cores have ended: until then they can be asked how they are.
    admin: Option<Acceptor>,
    monitor: Option<Monitor>,
    /// Held until all cores have ended.
    _data_dir: Arc<DataDir>,
    /// Reservations of their CPUs.
    _cpus: Vec<runtime::cpus::Reservation>,
}

impl Node {
    /// Describes a node of `config` whose shards have the state machines that `machines` makes.
    ///
    /// The [layers](Layer) that `machines` constructs are recorded in the data directory. A later start with other layers
    /// fails, unless it only adds `over_old_log` forms.
    pub fn builder(
        config: Config,
        machines: impl Fn(ShardId) -> Box<dyn StateMachine> + Send + Sync + 'static,
    ) -> NodeBuilder {
        Self::try_builder(config, move |shard| Ok(machines(shard)))
    }

    /// Describes a node like [`Node::builder`], with a factory that can fail. [`NodeBuilder::start`] then returns
    /// [`StartError::Core`] with the text of the error and its sources.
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

    /// The way in. Cheap to clone; outlives the node, and then answers `ShuttingDown`.
    #[must_use]
    pub fn handle(&self) -> NodeHandle {
        self.handle.clone()
    }

    /// Stops the node: leadership is handed over, which takes two election timeouts at most; then nothing new is
    /// accepted, what is in flight is finished within a bounded time, the logs are made durable. Blocks until all
    /// is done.
    pub fn stop(mut self) {
        self.stop_cores(Mailbox::drain_and_stop);
    }

    fn stop_cores(&mut self, stop: fn(&Mailbox) -> bool) {
        if self.threads.iter().any(CoreThread::is_inherited) {
            // Dropping these would wait for threads that exist only in the parent process.
            std::mem::forget((self.keeper.take(), self.admin.take(), self.monitor.take()));
            return self.threads.clear();
        }
        self.keeper = None;
        for (mailbox, thread) in self.mailboxes.iter().zip(&self.threads) {
            while !thread.is_finished() && !stop(mailbox) {
                std::thread::yield_now(); // full: the core is emptying it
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

/// The way into a node from any thread and any runtime. Cheap to clone.
#[derive(Clone, Debug)]
pub struct NodeHandle(Arc<HandleInner>);

#[derive(Debug)]
struct HandleInner {
    id: NodeId,
    cluster_id: String,
    shards: u32,
    election_timeout: Duration,
    cores: Vec<RemoteCore>,
    news: MembershipQueue,
    client: ClientBuilder,
    core_dirs: Vec<PathBuf>,
    /// Set when the cores have made their state machines.
    layers: OnceLock<LayerMap>,
    /// How many subscriptions there are.
    subscribers: Arc<()>,
}

impl NodeHandle {
    /// The node's id.
    #[must_use]
    pub fn id(&self) -> NodeId {
        self.0.id
    }

    /// The name of its cluster.
    #[must_use]
    pub fn cluster_id(&self) -> &str {
        &self.0.cluster_id
    }

    /// The number that its cluster got when it was founded; no other cluster has it. `None` while the node has found no
    /// cluster, or has ended.
    pub async fn cluster_uuid(&self) -> Option<ClusterUuid> {
        Some(self.0.cores.first()?.status().await?.identity?.uuid)
    }

    /// What the node waits for, and what an operator can do, while it has found no cluster.
    pub async fn waits_for(&self) -> Option<Waiting> {
        self.0.news.waits_for().await
    }

    /// Shards of the cluster.
    #[must_use]
    pub fn shards(&self) -> u32 {
        self.0.shards
    }

    /// Returns the layers of the state machine of `shard`, outermost first, or `None` if there is no such shard.
    #[must_use]
    pub fn layers(&self, shard: ShardId) -> Option<&[Layer]> {
        self.0.layers.get()?.get(shard)
    }

    /// Shortest time without a leader before an election.
    #[must_use]
    pub fn election_timeout(&self) -> Duration {
        self.0.election_timeout
    }

    /// Describes a [`Client`] of this node's cluster. It forwards proposals and queries to the leader, where this handle
    /// would answer `NotLeader`. Connect once, and clone the client.
    pub fn client(&self) -> ClientBuilder {
        self.0.client.clone()
    }

    /// Proposes `payload` to `shard`. Resolves when it is committed durably and applied on this node,
    /// or with the reason why it is not.
    ///
    /// # Errors
    /// [`ProposeError`]: `NotLeader` says where to try, `Overloaded` is said at once when a limit is
    /// reached, `OutcomeUnknown` when leadership was lost with the proposal in flight. A payload that the shard's
    /// sessions or timers cannot read ends with a [rejection](ProposeError::rejection).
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

    /// Proposes all commands of `batch` to `shard`, which this node must lead. This is the fastest way to write: the
    /// batch is handed over, logged, replicated and applied as a whole. Its commands get consecutive indexes. Resolves when
    /// the last one is durable on a majority and applied here.
    ///
    /// # Errors
    /// [`BatchError`]. A batch that is empty, too large or meets a limit is refused as a whole. After a change of leader
    /// only a prefix may be applied, and the error says what is known.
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

    /// Proposes several payloads to `shard`, in this order. Each gets an answer of its own: some may be refused while others
    /// are applied. Payloads that arrive together share messages and durable
    /// writes.
    ///
    /// # Errors
    /// As [`NodeHandle::propose`], for each of them.
    pub fn propose_many<P: Into<Bytes>>(
        &self,
        shard: ShardId,
        payloads: impl IntoIterator<Item = P>,
    ) -> Vec<Pending<Committed, ProposeError>> {
        payloads.into_iter().map(|payload| self.propose(shard, payload)).collect()
    }

    /// The shard of a key, as the server shares keys out: by the hash slots of Redis Cluster, so that keys with the same part
    /// in braces are in one shard.
    #[must_use]
    pub fn shard_of(&self, key: &[u8]) -> ShardId {
        slots::shard_of_slot(slots::key_hash_slot(key), self.0.shards)
    }

    /// Like [`NodeHandle::propose`], in two steps: where the entry stands in the leader's log, and
    /// later its result.
    ///
    /// # Errors
    /// As [`NodeHandle::propose`], from each of the two.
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

    /// Asks the state machine of `shard`. With [`Consistency::Linearizable`] this node has to lead it. With
    /// [`Consistency::Bounded`] any node that has a replica answers, from a state that is shown to be new enough; with
    /// [`Consistency::Stale`], from whatever it has.
    ///
    /// # Errors
    /// [`QueryError`]; a query may always be asked again.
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

    /// How `shard`, which this node must lead, is at some moment between call and answer, as a quorum has confirmed:
    /// who leads it in which term, what is committed and applied, who belongs to it and how far each of them is.
    /// [`NodeHandle::status`] tells at once, and on every node, what that node knew last, which may be old.
    ///
    /// # Errors
    /// [`QueryError`]: `NotLeader` names who is to be asked instead. It may always be asked again.
    pub fn shard_status(&self, shard: ShardId) -> Pending<ShardStatus, QueryError> {
        match self.core_of(shard) {
            Some(core) => core.shard_status(shard),
            None => Pending::ready(Err(QueryError::UnknownShard(shard))),
        }
    }

    /// Has this node take a snapshot of its replica of `shard`, whether one is due or not. Resolves with the
    /// index of the last entry in it when it is durable.
    ///
    /// # Errors
    /// [`SnapshotRequestError`]; the state and the log are as before then.
    pub fn snapshot(&self, shard: ShardId) -> Pending<LogIndex, SnapshotRequestError> {
        match self.core_of(shard) {
            Some(core) => core.snapshot(shard),
            None => Pending::ready(Err(SnapshotRequestError::UnknownShard(shard))),
        }
    }

    /// Changes who belongs to `shard`, which this node must lead: see
    /// [`CoreHandle::reconfigure`](coracle_engine::core::CoreHandle::reconfigure). Resolves when the change is
    /// committed; one that goes through a joint configuration is left by the leader afterwards, which
    /// [`NodeHandle::status`] tells.
    ///
    /// # Errors
    /// [`ReconfigureError`]: `Refused` says why nothing was changed and what to do, `OutcomeUnknown` that leadership
    /// was lost meanwhile.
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

    /// Hands leadership of `shard`, which this node must have, over to node `to`, or to whoever can take it soonest.
    /// Resolves within about an election timeout, with the node that leads. Meanwhile requests wait, and are then
    /// refused as `NotLeader` with the name of the leader.
    ///
    /// # Errors
    /// [`TransferError`]; this node leads on, or another one than was chosen.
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

    /// Hands over all shards that this node leads, and says what came of it on each core; those that have ended are
    /// left out. It takes two election timeouts at most. From then on the node declines to lead until it is started
    /// again; it goes on to vote and to store.
    pub async fn drain(&self) -> Vec<DrainReport> {
        let all = futures_util::future::join_all(self.0.cores.iter().map(RemoteCore::drain));
        all.await.into_iter().flatten().collect()
    }

    /// All members of the cluster, those that were removed included: where they are reached, and what this node knows of
    /// each besides. In the order of their ids. Empty when the node has ended.
    pub async fn members(&self) -> Vec<MemberStatus> {
        match self.0.cores.first() {
            Some(first) => first.members().await.unwrap_or_default(),
            None => Vec::new(),
        }
    }

    /// Adds a member to the cluster, or changes how one is reached. The version of `record` and whether it says
    /// `removed` do not matter; what it leaves open stays as it is known. Resolves with the new record when
    /// this node has it on disk; the others hear of it at once, or when they are there again. A new member
    /// belongs to no shard: [`NodeHandle::reconfigure`] adds it to them. One that was removed comes back this way.
    ///
    /// # Errors
    /// [`AddMemberError`]; nothing has changed then.
    pub fn add_member(&self, record: MemberRecord) -> Pending<MemberRecord, AddMemberError> {
        self.0.news.add(record)
    }

    /// Removes a member from the cluster: no node talks to it any more, but for telling it so. Resolves with its record
    /// when this node has that on disk. Unless `force` is given, it is refused for a node that belongs to a shard, as
    /// far as this node knows. With `force`, the leaders of its shards take it out afterwards, one by one, where others
    /// can vote.
    ///
    /// # Errors
    /// [`RemoveMemberError`]; nothing has changed then.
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
        self.0.news.remove(id).await
    }

    /// Changes a setting of all cores, until the node ends.
    ///
    /// # Errors
    /// [`SettingError`]. What makes no sense is refused by all cores; else the same may be asked for again.
    pub async fn set(&self, setting: Setting) -> Result<(), SettingError> {
        for core in &self.0.cores {
            core.set(setting).await?;
        }
        Ok(())
    }

    /// Who leads `shard`, as far as this node knows.
    pub async fn leader(&self, shard: ShardId) -> Option<NodeId> {
        let status = self.core_of(shard)?.status().await?;
        status.shards.iter().find(|found| found.shard == shard)?.leader
    }

    /// Begins to tell what changes on this node: leaders, members, snapshots, its health. `None` if there are
    /// [`SUBSCRIBERS_MAX`] subscriptions already, or a core has ended or has too much to do.
    ///
    /// What is told and in which order is said in [`Changes`](coracle_engine::core::ClusterEvents); a subscriber that takes
    /// nothing never holds the node up.
    ///
    /// ```no_run
    /// # async fn watch(node: coracle::NodeHandle) {
    /// use coracle::ClusterEvent;
    ///
    /// let Some(mut events) = node.subscribe() else { return };
    /// while let Some(event) = events.next().await {
    ///     if let ClusterEvent::Leader { shard, leader: None, .. } = event {
    ///         println!("nobody leads shard {shard}");
    ///     }
    /// }
    /// # }
    /// ```
    #[must_use]
    pub fn subscribe(&self) -> Option<Subscription> {
        let counted = self.0.subscribers.clone();
        // One is ours, one is that of the node.
        let taken = Arc::strong_count(&counted) - 2;
        let events = (taken < SUBSCRIBERS_MAX).then(|| RemoteCore::subscribe(&self.0.cores))??;
        Some(Subscription { events, _counted: counted })
    }

    /// How each core is and what it knows of its shards, without asking anybody; those that have ended are left out.
    /// What a leader knows for sure, [`NodeHandle::shard_status`] tells.
    pub async fn status(&self) -> Vec<CoreStatus> {
        let mut all = Vec::with_capacity(self.0.cores.len());
        for core in &self.0.cores {
            all.extend(core.status().await);
        }
        all
    }

    /// The latencies, queue depths and sizes of each core and its shards, for an exporter of your own. Cores that have
    /// ended are left out.
    pub async fn metrics(&self) -> Vec<CoreMetrics> {
        let all =
            futures_util::future::join_all(self.cores().iter().map(|core| core.metrics(true)));
        all.await.into_iter().flatten().collect()
    }

    pub(crate) fn cores(&self) -> &[RemoteCore] {
        &self.0.cores
    }

    /// The directory with the log and the snapshots of a shard that exists.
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

/// What changes on a node, as it happens: see [`NodeHandle::subscribe`].
#[derive(Debug)]
pub struct Subscription {
    events: ClusterEvents,
    _counted: Arc<()>,
}

impl Subscription {
    /// The next event; `None` when the node has ended.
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

/// The engine's configuration of core 0.
fn core_config(
    config: &Config,
    keeper: &MembershipHandle,
    news: MembershipQueue,
    mailboxes: Vec<Mailbox>,
) -> Result<CoreConfig, StartError> {
    let mut wal = coracle_wal::Options::default();
    wal.segment_bytes = u64::from(config.segment_mib) << 20;
    wal.start_on_damage = config.start_on_damage;
    Ok(CoreConfig {
        cluster_id: config.cluster_id.clone(),
        identity: keeper.update().identity,
        node: config.id,
        core: CoreId(0),
        cores: config.cores,
        shards: config.shards,
        members: keeper.update().members.clone(),
        book: keeper.update().book.clone(),
        news: Some(news),
        join: keeper.join(),
        voters: keeper.voters(),
        instance: random_u128().map_err(|source| StartError::Core {
            core: CoreId(0),
            reason: format!("no random numbers: {source}"),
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

/// One CPU for each core, or none for any; and what keeps other nodes off them.
fn choose_cpus(
    config: &Config,
    keeper: &MembershipHandle,
) -> (Option<Vec<usize>>, Vec<runtime::cpus::Reservation>) {
    let cpus = runtime::allowed_cpus();
    let cores = usize::from(config.cores);
    // Members on our own host take their share of the same CPUs, also those that are not running now.
    let needed = keeper.members_here().len() * cores;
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

fn start_cores(shared: &Arc<CoreStart>, news: MembershipQueue) -> Result<Node, StartError> {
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
        news,
        subscribers: Arc::default(),
    };
    let mut node = Node {
        handle: NodeHandle(Arc::new(inner)),
        mailboxes,
        threads: Vec::new(),
        keeper: None,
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
                let reason = "its thread ended before it was ready".to_owned();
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
    /// Lets the core run, if it waits for its layers to be recorded.
    recorded: oneshot::Sender<()>,
}

/// Records the layers of all cores, and returns them. This comes after all cores have accepted their data: a core with
/// empty shards accepts any layers.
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

/// The life of a core on its thread.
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
    // A task of its own: the core's loop turns far more often than the service has to look.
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
        // The core has answered everything; let the answers leave.
        select(ended, std::pin::pin!(env.sleep(DRAIN_TIMEOUT))).await;
    }
}

/// Opens the directory of a core's log. No other process uses the data directory, which is locked. So a log that stays
/// locked belongs to a process that was killed, and the kernel still finishes its last writes: that lasts as long as the
/// disk stalls.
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
    // The client port first: a port in use should be found before anything is written.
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

/// The addresses at which the node listens for clients and for peers.
fn listen_hosts(config: &Config) -> Result<[String; 2], StartError> {
    let own = config.own_member().ok_or(ConfigError::NotAMember(config.id))?;
    let address = |host| members::resolve(config.listen.as_deref().unwrap_or(host));
    Ok([address(&own.client_host)?, address(&own.peer_host)?])
}
