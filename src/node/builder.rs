//! [`NodeBuilder`] collects the options of a node and starts its parts in order.

use std::net::TcpListener as AdminListener;
use std::sync::Arc;
use std::time::Duration;

use coracle_base::{CoreId, NodeId};
use coracle_engine::core::{CoreConfig, DetectorFactory, FailureDetector, Mailbox};
use coracle_engine::placement::Zone;
use coracle_io::{runtime, stderr, volatile};
use coracle_shard::MemoryLimit;

use super::admin::{self, AdminAddress, AdminOptions};
use super::catalog::NodeKinds;
use super::config::{Config, ConfigError, ConfigFile};
use super::cores::{CoreStart, choose_cpus, core_config, start_cores};
use super::data_dir::{balancer_record, kind_record};
use super::exposure::{self, Login};
use super::members::{MembershipHandle, stored};
use super::memory::NodeMemory;
use super::monitor::{Monitor, Sources};
use super::ports::{CorePorts, listen_beside_cores};
use super::security::Security;
use super::service::{
    LocalFuture, Service, ServiceContext, ServiceFactory, ServiceMetrics, ServiceSetup,
};
use super::{Node, StartError, core_count, dry_run};
use crate::app::App;
use crate::client::{Client, ClientBuilder};
use crate::durable::Pool;
use crate::limits::FOUND_AFTER;

impl Node {
    /// Returns a builder for a node that runs `app`. The application's fixed shards replace
    /// [`Config::shards`].
    pub fn for_app(mut config: Config, app: &App) -> NodeBuilder {
        config.shards = app.fixed_shards();
        NodeBuilder::new(config, app.clone())
    }
}

impl ConfigFile {
    /// Returns a builder for a node on which every setting of the file takes effect.
    ///
    /// `make` creates the builder, for example with [`Node::for_app`], and adds any service
    /// and default admin port. The file's `admin`, `zone` and `scrub_mib_per_s` take precedence over
    /// what `make` sets.
    ///
    /// # Errors
    /// Names a setting that cannot take effect: a setting for a port that the node lacks, `maxmemory`
    /// if all machines are durable, or [`log`](Self::log) or [`log_format`](Self::log_format) if you
    /// have not taken them.
    pub fn into_builder(
        self,
        make: impl FnOnce(Config) -> NodeBuilder,
    ) -> Result<NodeBuilder, ConfigError> {
        let mut node = make(self.to_config()?);
        if !self.config.admin.is_default() {
            node.config.admin = self.config.admin.clone();
        }
        if self.config.zone.is_some() {
            node.config.zone = self.config.zone.clone();
        }
        if self.has_key("scrub_mib_per_s") {
            node.config.scrub_mib_per_s = self.config.scrub_mib_per_s;
        }

        let is_set_by_app = node.app.fixed_shards() == 0 || !node.app.fixed_kinds().is_empty();
        if is_set_by_app && self.has_key("shards") && self.config.shards != node.config.shards {
            return Err(self.no_effect("shards", "the application defines its shards; remove it"));
        }
        match ignored_settings(&node.config, &node.app, node.service.is_some()).first() {
            Some((key, reason)) => Err(self.no_effect(key, reason)),
            None => Ok(node),
        }
    }
}

/// A builder for a node, created by [`Node::for_app`].
///
/// It holds the options that are not plain values, such as services. The methods for plain settings
/// set a field of the [`Config`].
#[must_use = "a builder does nothing until it is started"]
pub struct NodeBuilder {
    config: Config,
    pub(crate) app: App,
    service: Option<ServiceFactory>,
    service_metrics: Option<Arc<dyn Fn() -> ServiceMetrics + Send + Sync>>,
    admin_options: AdminOptions,
    memory_limit: Option<MemoryLimit>,
    /// The nodes that share the memory of this process.
    nodes_in_process: u16,
    detectors: Option<DetectorFactory>,
    before_serving: Option<Box<dyn Fn() + Send + Sync>>,
}

impl NodeBuilder {
    fn new(config: Config, app: App) -> Self {
        Self {
            config,
            app,
            service: None,
            service_metrics: None,
            admin_options: AdminOptions::default(),
            memory_limit: None,
            nodes_in_process: 1,
            detectors: None,
            before_serving: None,
        }
    }

    /// Opens an [admin port](crate::admin) at `host:port`. Port 0 selects a free port, which is
    /// logged. [`Config::tls`] and [`Config::admin_token_file`] protect it. By default there is no
    /// admin port.
    pub fn admin(mut self, address: impl Into<String>) -> Self {
        self.config.admin = AdminAddress::At(address.into());
        self
    }

    /// Sets admin port options, such as log control.
    pub fn admin_options(mut self, options: AdminOptions) -> Self {
        self.admin_options = options;
        self
    }

    /// Limits the memory of the node's state machines, which report their size with
    /// [`StateMachine::memory_bytes`](crate::StateMachine::memory_bytes). Keep a clone of `limit` to read the usage or to change the
    /// limit. A limit of 0 means none. If [`Config::maxmemory`] is set, it becomes the value of
    /// `limit` at the start.
    ///
    /// By default, the node [derives](crate::memory::default_limit) its limit from its cgroup, its
    /// resource limits and its host. It then also measures its process, which covers machines that do
    /// not report their size.
    pub fn memory_limit(mut self, limit: MemoryLimit) -> Self {
        self.memory_limit = Some(limit);
        self
    }

    /// Makes the node derive its budgets from its part of a process with this many `nodes`.
    pub(super) fn one_of(mut self, nodes: u16) -> Self {
        self.nodes_in_process = nodes.max(1);
        self
    }

    /// Sets [`Config::zone`], such as a rack or an availability zone.
    pub fn zone(mut self, zone: Zone) -> Self {
        self.config.zone = Some(zone);
        self
    }

    /// Takes snapshots without a pause, even if [`StateMachine::snapshot`](crate::StateMachine::snapshot) serializes the whole
    /// state at once. A second instance of the machine, on another thread, restores the previous
    /// snapshot, applies the entries since, and writes the next one.
    ///
    /// Each core then holds one more copy of a shard's state while it takes a snapshot. That copy
    /// does not count towards the [memory limit](Self::memory_limit). The instances must not share
    /// state or have side effects. [Durable](crate::durable) state machines take no such snapshots,
    /// and ignore this option.
    pub fn fold_snapshots(mut self) -> Self {
        self.config.fold_snapshots = true;
        self
    }

    /// Sets [`Config::scrub_mib_per_s`], the rate at which each core searches its data for damage.
    pub fn scrub_mib_per_s(mut self, mib: u64) -> Self {
        self.config.scrub_mib_per_s = mib;
        self
    }

    /// Sets [`Config::scrub_pause`], the pause between two passes of the scrub.
    pub fn scrub_pause(mut self, pause: Duration) -> Self {
        self.config.scrub_pause = pause;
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

    /// Calls `notify` on each core just before it serves, which may be before
    /// [`NodeBuilder::start`] returns.
    pub fn before_serving(mut self, notify: impl Fn() + Send + Sync + 'static) -> Self {
        self.before_serving = Some(Box::new(notify));
        self
    }

    /// Runs `service` on every core, with a listener on the core's client port. Once
    /// [`CoreHandle::stopping`](crate::service::CoreHandle::stopping) resolves, the service has a
    /// bounded time to finish its in-flight requests and return. Without a service, the client
    /// ports stay closed, and the node's [`Member`](crate::Member) needs no client address.
    ///
    /// Beyond loopback, the listener must require [TLS](Config::tls). Authentication is up to the
    /// service, or to [`client_ca`](crate::tls::TlsConfig::client_ca).
    pub fn service<F, S>(self, service: S) -> Self
    where
        S: Fn(ServiceContext) -> F + Send + Sync + 'static,
        F: Future<Output = ()> + 'static,
    {
        self.service_with(Login::Unknown, |_| Ok(service))
    }

    /// Like [`NodeBuilder::service`], for a service that `make` prepares when the node is checked or
    /// started. With `login`, the node also checks that the client port is closed.
    pub fn service_with<F, S>(
        mut self,
        login: Login,
        make: impl FnOnce(&ServiceSetup) -> Result<S, StartError> + Send + Sync + 'static,
    ) -> Self
    where
        S: Fn(ServiceContext) -> F + Send + Sync + 'static,
        F: Future<Output = ()> + 'static,
    {
        self.service = Some(ServiceFactory {
            login,
            make: Box::new(|setup| {
                let service = make(setup)?;
                Ok(Arc::new(move |context| Box::pin(service(context)) as LocalFuture))
            }),
        });
        self
    }

    /// Sets the function that returns the service's numbers. It may be called on any thread.
    pub fn service_metrics(
        mut self,
        read: impl Fn() -> ServiceMetrics + Send + Sync + 'static,
    ) -> Self {
        self.service_metrics = Some(Arc::new(read));
        self
    }

    /// Validates the configuration and the files that it refers to, without touching the data
    /// directory or any port. Like [`NodeBuilder::start`], it logs a warning for each
    /// setting that the node would ignore.
    /// [`NodeBuilder::dry_run`] checks more.
    ///
    /// # Errors
    /// The same [`StartError::Config`] or [`StartError::Credentials`] that starting the node would
    /// return.
    pub fn check(self) -> Result<(), StartError> {
        let _warnings = stderr::enable_for_call();
        prepare(&self.config, &self.app, self.service).map(drop)
    }

    /// Checks whether the node would start on this machine, as this user. In addition to what
    /// [`NodeBuilder::check`] does, it reads the data directory, resolves host names and opens each
    /// port for a moment. It changes nothing on disk. Blocking.
    ///
    /// If the node is running, the result applies to a restart: the node's own lock and ports do
    /// not count as in use.
    ///
    /// It creates no state machines, reads neither log entries nor snapshots, and contacts no other
    /// node. A start can therefore still fail because of damaged data, a changed kind or a full
    /// disk.
    ///
    /// # Errors
    /// The [`StartError`] that starting the node would return.
    pub fn dry_run(self) -> Result<(), StartError> {
        let _warnings = stderr::enable_for_call();
        let (_, _, service) = prepare(&self.config, &self.app, self.service)?;
        dry_run::run(&self.config, self.config.admin_address(), service.is_some())
    }

    /// Starts the node. Returns once all cores have read their logs and are listening and running.
    ///
    /// # Errors
    /// [`StartError`], whose message suggests a remedy. Nothing is left running.
    pub fn start(self) -> Result<Node, StartError> {
        let _warnings = stderr::enable_for_call();
        let Self {
            mut config,
            app,
            service,
            admin_options,
            mut memory_limit,
            nodes_in_process,
            detectors,
            service_metrics,
            before_serving,
        } = self;
        let (security, client, service) = prepare(&config, &app, service)?;
        runtime::preflight::prepare(usize::from(config.cores), runtime::IO_MEMORY_BYTES)?;
        let data_dir = Arc::new(core_count::open(&config)?);
        if let Some(bytes) = config.maxmemory {
            // The program may hold a clone of its limit.
            memory_limit.get_or_insert_default().set_bytes(bytes);
        }
        let memory = NodeMemory::plan(
            &config,
            app.store_use(),
            memory_limit,
            nodes_in_process.into(),
            &data_dir,
        );
        let NodeMemory { budgets, limit } = memory.map_err(StartError::Thread)?;
        config.log_memory_mib = budgets.log_mib;
        let app = app.with_default_store_mib(budgets.store_mib);
        volatile::warn_if_in_memory(data_dir.path());
        // A node that the cluster has refused for its kinds has no data, and needs other ones.
        kind_record::commitments::check(data_dir.path(), &app).or_else(|error| {
            stored::is_blank(data_dir.path(), data_dir.identity()).then_some(()).ok_or(error)
        })?;
        let given = config.admin_address().unwrap_or_default();
        let bind = |addresses: &[_]| AdminListener::bind(addresses);
        let [admin, monitor] = listen_beside_cores(&config, config.admin_address(), bind)?;
        let admin_address =
            admin.as_ref().and_then(|listener| advertised(&config, given, listener));
        let metrics = config.metrics.clone().unwrap_or_default();
        let no_metrics = |source| StartError::Metrics { address: metrics.clone(), source };
        let page = monitor.as_ref().and_then(|listener| advertised(&config, &metrics, listener));
        let mailboxes: Vec<Mailbox> =
            (0..config.cores).map(|_| Mailbox::within(&budgets.queues)).collect();
        let (mut membership, membership_queue) =
            MembershipHandle::open(&config, &data_dir, admin_address.clone(), mailboxes.clone())?;
        let ports = CorePorts::resolve(&config, service.is_some())?;
        let others = admin.iter().chain(&monitor).filter_map(|port| port.local_addr().ok());
        data_dir.record_addresses(ports.addresses().chain(others));
        let (cpus, held_cpus) = choose_cpus(&config, &membership);
        let workers =
            app.may_use_disk().then(|| Pool::start(config.cores)).transpose().map_err(|error| {
                refused(format!("cannot start a thread for the state machines: {error}"))
            })?;
        let queues = workers.as_ref().map(Pool::queues).unwrap_or_default();
        let kinds = NodeKinds::open(app, &config, data_dir.clone(), queues)?;
        let core_config = core_config(&config, &membership, membership_queue.clone(), mailboxes)?;
        let shared = Arc::new(CoreStart {
            ports,
            core_config: CoreConfig { limits: budgets.queues, ..core_config },
            layers: kind_record::read_layers(data_dir.path())?,
            directives: balancer_record::read(data_dir.path())?,
            cpus,
            memory_limit: Some(limit),
            config,
            data_dir,
            kinds,
            service,
            is_redis_server: service_metrics.is_some(),
            detectors,
            before_serving,
            security,
            client,
            page,
        });
        let mut node = start_cores(&shared, &mut membership, membership_queue.clone(), workers)?;
        node._cpus = held_cpus;
        if let Some(listener) = monitor {
            let log = admin_options.log.clone();
            let dropped_lines = Box::new(move || Some(log.as_ref()?.dropped_lines()));
            let sources = Sources { dropped_lines, service: service_metrics };
            let started = Monitor::start(listener, node.handle(), sources);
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
        let founding = membership.founds_alone();
        let started = membership.start(membership_queue).map_err(StartError::Thread)?;
        node.membership = Some(started);
        if let Some(founding) = founding {
            // Wait until the cluster is created, so that a new single-node store accepts requests
            // immediately.
            let _ = founding.recv_timeout(FOUND_AFTER);
        }
        Ok(node)
    }
}

/// Runs the startup steps that touch neither the data directory nor a port.
fn prepare(
    config: &Config,
    app: &App,
    service: Option<ServiceFactory>,
) -> Result<(Security, ClientBuilder, Option<Service>), StartError> {
    config.validate()?;
    for (name, reason) in ignored_settings(config, app, service.is_some()) {
        coracle_wal::log_warn!("the setting `{name}` has no effect on this node: {reason}");
    }
    let admin = config.admin_address();
    let security = Security::load(config, admin)?;
    let own = config.own_member().ok_or(ConfigError::NotAMember(config.id))?;
    if service.is_some() {
        own.check_client_address()?;
    }
    let client = Client::builder([format!("{}:{}", own.peer_host, own.peer_port)])
        .tls(security.tls.connector.clone());
    let login = service.as_ref().map(|factory| factory.login);
    let setup =
        ServiceSetup { client: client.clone(), rejection: security.service_rejection.clone() };
    let service = service.map(|factory| (factory.make)(&setup)).transpose()?;
    exposure::check(config, admin, login)?;
    app.check().map_err(refused)?;
    Ok((security, client, service))
}

/// Returns the name of each setting that has no effect on the node, together with the reason.
fn ignored_settings(
    config: &Config,
    app: &App,
    has_service: bool,
) -> Vec<(&'static str, &'static str)> {
    let mut ignored = Vec::new();
    if !app.may_use_memory() && config.maxmemory.is_some_and(|bytes| bytes > 0) {
        ignored.push(("maxmemory", "all state machines are durable; remove it"));
    }
    if !has_service && config.replica_read_staleness_ms != 0 {
        let reason = "only a service can use it; query with `Consistency::Bounded` instead";
        ignored.push(("replica_read_staleness_ms", reason));
    }
    if config.admin_address().is_none() && config.admin_token_file.is_some() {
        ignored.push(("admin_token_file", "the node has no admin port"));
    }
    if !has_service && config.tls.as_ref().is_some_and(|tls| tls.client_ca.is_some()) {
        ignored.push(("tls.client_ca", "the node has no service, and so no client port"));
    }
    ignored
}

fn refused(reason: String) -> StartError {
    StartError::Core { core: CoreId(0), reason }
}

/// Returns the address of a port to advertise. Uses the peer host if the port listens on all
/// interfaces.
fn advertised(config: &Config, given: &str, listener: &AdminListener) -> Option<String> {
    let address = listener.local_addr().ok()?;
    // Keep host names unresolved, since certificates are checked against them.
    let host = if address.ip().is_unspecified() {
        &config.own_member()?.peer_host
    } else {
        given.rsplit_once(':')?.0
    };
    Some(format!("{host}:{}", address.port()))
}
