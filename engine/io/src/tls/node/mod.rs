//! The TLS settings of a node. Its files are loaded and reloaded together, for all ports.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use arc_swap::{ArcSwap, ArcSwapOption};
use bytes::Bytes;
use rustls::pki_types::UnixTime;
use rustls::server::danger::ClientCertVerifier;
use rustls::{ClientConfig, Connection, ServerConfig, ServerConnection};

use super::expiry::{Expiry, Reminders};
use super::explain::explain;
use super::inspect::{Findings, Hosts};
use super::load::{Authorities, certified_key, client_config, server_config, verifier};
use super::{Connector, Denials, Rights, TlsConfig, TlsMode};
use crate::credentials::{CredentialsError, Watcher};

/// All TLS settings of a node. `None` means plain text.
#[derive(Clone, Debug, Default)]
pub struct NodeTls {
    /// The settings of the client ports.
    pub clients: Option<Port>,
    /// The settings of the peer ports.
    pub peers: Option<Port>,
    /// The settings of the admin port.
    pub admin: Option<Port>,
    /// The settings of connections to other nodes.
    pub connector: Option<Connector>,
    /// The counters of denied connections and requests.
    pub denials: Arc<Denials>,
    state: Option<Arc<State>>,
}

/// Server-side TLS settings for one kind of port.
#[derive(Clone, Debug)]
pub struct Port {
    /// Whether the port also accepts connections without TLS.
    pub takes_plain_text: bool,
    pub(crate) denials: Arc<Denials>,
    state: Arc<State>,
    config: fn(&Loaded) -> &Arc<ServerConfig>,
    serves_apps: bool,
}

/// The state that the ports share. The files are watched until it is dropped.
#[derive(Debug)]
struct State {
    in_use: ArcSwap<Loaded>,
    rejected: ArcSwapOption<CredentialsError>,
}

/// The result of reading the files once.
#[derive(Debug)]
struct Loaded {
    clients: Arc<ServerConfig>,
    peers: Arc<ServerConfig>,
    admin: Arc<ServerConfig>,
    outgoing: Option<Arc<ClientConfig>>,
    /// Recognizes the certificates from `ca`, if the peer port accepts others too.
    operators: Option<Arc<dyn ClientCertVerifier>>,
    findings: Findings,
}

/// Loads and reloads the files of a node.
struct Loader {
    tls: TlsConfig,
    hosts: Hosts,
    has_admin_token: bool,
    connector: Option<Connector>,
    reminders: Reminders,
}

impl NodeTls {
    /// Loads a validated configuration, warns of its flaws, and starts to watch its files. With an
    /// admin token, client certificates are optional on the admin port.
    pub fn load(
        tls: &TlsConfig,
        hosts: Hosts,
        has_admin_token: bool,
    ) -> Result<Self, CredentialsError> {
        let now = || UnixTime::now().as_secs();
        let mut loader = Loader::new(tls, hosts, has_admin_token);
        let watcher = loader.watcher();
        let node = loader.start(now())?;
        if let Some(state) = &node.state {
            watcher.spawn(state, move |watcher, state| loader.poll(watcher, state, now()))?;
        }
        Ok(node)
    }

    /// Returns when the certificates in use expire, with at most one entry per role. Takes no lock.
    pub fn expiries(&self) -> Vec<Expiry> {
        let of = |state: &Arc<State>| state.in_use.load().findings.expiries.clone();
        self.state.as_ref().map(of).unwrap_or_default()
    }

    /// Returns why peers refuse the certificate in use, apart from its dates. Takes no lock.
    pub fn objection_of_peers(&self) -> Option<CredentialsError> {
        self.state.as_ref()?.in_use.load().findings.objection_of_peers()
    }

    /// Returns the reason why the files on disk are not in use, if any. Takes no lock.
    pub fn rejected(&self) -> Option<CredentialsError> {
        self.state.as_ref()?.rejected.load().as_deref().cloned()
    }
}

impl Port {
    pub(crate) fn begin(&self) -> io::Result<Connection> {
        let config = (self.config)(&self.state.in_use.load()).clone();
        ServerConnection::new(config).map(Into::into).map_err(|error| explain(&error))
    }

    /// Returns the [`Rights`] of a client after its handshake, unless it has all.
    pub(crate) fn rights(&self, connection: &Connection) -> Option<Bytes> {
        let operators = self.state.in_use.load().operators.clone().filter(|_| self.serves_apps)?;
        let (own, others) = connection.peer_certificates()?.split_first()?;
        operators.verify_client_cert(own, others, UnixTime::now()).err().map(|_| Rights::of(own))
    }
}

impl Loader {
    fn new(tls: &TlsConfig, hosts: Hosts, has_admin_token: bool) -> Self {
        let mut tls = tls.clone();
        tls.client_ca.take_if(|_| tls.clients == TlsMode::Off);
        if !tls.needs_ca() {
            tls.ca.take_if(|ca| !ca.is_file());
        }
        Self { tls, hosts, has_admin_token, connector: None, reminders: Reminders::default() }
    }

    fn watcher(&self) -> Watcher {
        let TlsConfig { cert, key, ca, client_ca, app_ca, .. } = &self.tls;
        let files: Vec<PathBuf> =
            [cert, key].into_iter().chain(ca).chain(client_ca).chain(app_ca).cloned().collect();
        Watcher::new(files).with_retries()
    }

    fn start(&mut self, now: u64) -> Result<NodeTls, CredentialsError> {
        let TlsConfig { clients, peers, admin, .. } = self.tls;
        if [clients, peers, admin] == [TlsMode::Off; 3] {
            return Ok(NodeTls::default());
        }
        let loaded = self.load()?;
        warn(loaded.findings.warnings(now));
        warn(self.reminders.due(&loaded.findings.expiries, now));
        self.connector = loaded.outgoing.clone().map(|new| Connector(ArcSwap::new(new).into()));
        let state =
            Arc::new(State { in_use: ArcSwap::from_pointee(loaded), rejected: None.into() });
        let denials = Arc::<Denials>::default();
        let port = |mode, serves_apps, config| {
            let takes_plain_text = mode != TlsMode::Require;
            let (state, denials) = (state.clone(), denials.clone());
            (mode != TlsMode::Off).then_some(Port {
                takes_plain_text,
                denials,
                state,
                config,
                serves_apps,
            })
        };
        Ok(NodeTls {
            clients: port(clients, false, |loaded| &loaded.clients),
            peers: port(peers, true, |loaded| &loaded.peers),
            admin: port(admin, false, |loaded| &loaded.admin),
            connector: self.connector.clone(),
            denials,
            state: Some(state),
        })
    }

    fn poll(&mut self, watcher: &mut Watcher, state: &State, now: u64) {
        watcher.poll(|| {
            let loaded = self.load()?;
            loaded.findings.may_replace(&state.in_use.load().findings, now)?;
            warn(loaded.findings.warnings(now));
            if let Some((connector, new)) = self.connector.as_ref().zip(loaded.outgoing.clone()) {
                connector.0.store(new);
            }
            state.in_use.store(Arc::new(loaded));
            Ok(())
        });
        state.rejected.store(watcher.rejected().cloned().map(Arc::new));
        warn(self.reminders.due(&state.in_use.load().findings.expiries, now));
    }

    fn load(&self) -> Result<Loaded, CredentialsError> {
        let tls = &self.tls;
        let own = certified_key(&tls.cert, &tls.key)?;
        let ca = tls.ca.as_deref().map(Authorities::read);
        let ca = ca.filter(|read| read.is_ok() || tls.needs_ca()).transpose()?;
        let client_ca = tls.client_ca.as_deref().map(Authorities::read).transpose()?;
        let app_ca = tls.app_ca.as_deref().map(Authorities::read).transpose()?;
        let (ca, client_ca, app_ca) = (ca.as_ref(), client_ca.as_ref(), app_ca.as_ref());
        let operators = ca
            .zip(app_ca)
            .map(|(ca, apps)| apps.check_independent_of(ca).and_then(|()| verifier(&[ca], false)));
        let port = |trusted: &[&Authorities], is_optional| {
            verifier(trusted, is_optional).map(|verifier| server_config(own.clone(), verifier))
        };
        let of_clients =
            Vec::from_iter(client_ca.into_iter().flat_map(|apps| ca.into_iter().chain([apps])));
        Ok(Loaded {
            clients: port(&of_clients, false)?,
            peers: port(&[ca.as_slice(), app_ca.as_slice()].concat(), false)?,
            admin: port(ca.as_slice(), self.has_admin_token)?,
            outgoing: ca
                .filter(|_| tls.peers >= TlsMode::Prefer)
                .map(|ca| client_config(ca, Some(own.clone()))),
            operators: operators.transpose()?,
            findings: Findings::of(tls, &self.hosts, &own.cert, ca, [client_ca, app_ca]),
        })
    }
}

fn warn(warnings: Vec<String>) {
    for warning in warnings {
        coracle_wal::log_warn!("{warning}");
    }
}

#[cfg(test)]
mod tests;
