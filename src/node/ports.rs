//! Resolves the addresses that a node listens on, and checks that they do not collide.

use std::net::{IpAddr, SocketAddr, ToSocketAddrs as _};
use std::time::Instant;
use std::{io, thread};

use coracle_base::CoreId;
use coracle_io::runtime::{PORT_RELEASE_MAX, PORT_RETRY};

use super::config::{Config, ConfigError};
use super::{StartError, members};

/// The client and peer addresses of a node's cores.
pub(super) struct CorePorts {
    /// The client address of core 0.
    client: SocketAddr,
    /// The peer address of core 0.
    peer: SocketAddr,
    cores: u16,
    /// Whether the node opens its client ports.
    has_service: bool,
}

impl CorePorts {
    /// Resolves the addresses of a validated configuration. Blocking.
    pub(super) fn resolve(config: &Config, has_service: bool) -> Result<Self, StartError> {
        let own = config.own_member().ok_or(ConfigError::NotAMember(config.id))?;
        let address = |host, port| {
            let ip = members::resolve_ip(config.listen.as_deref().unwrap_or(host))?;
            Ok::<_, StartError>(SocketAddr::new(ip, port))
        };
        let client = address(&own.client_host, own.client_port)?;
        let peer = address(&own.peer_host, own.peer_port)?;
        // Hosts that differ in the configuration may be the same after `listen` and resolution.
        let first_shared = SocketAddr::new(peer.ip(), client.port().max(peer.port()));
        if has_service
            && collide(SocketAddr::new(client.ip(), peer.port()), peer)
            && client.port().abs_diff(peer.port()) < config.cores
        {
            return Err(
                ConfigError::DuplicateAddress(first_shared.to_string(), config.cores).into()
            );
        }
        Ok(Self { client, peer, cores: config.cores, has_service })
    }

    pub(super) fn client(&self, core: CoreId) -> SocketAddr {
        SocketAddr::new(self.client.ip(), self.client.port() + core.0)
    }

    pub(super) fn peer(&self, core: CoreId) -> SocketAddr {
        SocketAddr::new(self.peer.ip(), self.peer.port() + core.0)
    }

    /// Returns all addresses that the cores listen on.
    pub(super) fn addresses(&self) -> impl Iterator<Item = SocketAddr> {
        let cores = (0..self.cores).map(CoreId);
        let clients = cores.clone().filter(|_| self.has_service).map(|core| self.client(core));
        clients.chain(cores.map(|core| self.peer(core)))
    }
}

/// Opens the admin port and the metrics port, as far as the node has them. `bind` listens on the
/// first of its addresses that works. Blocking.
pub(super) fn listen_beside_cores<T>(
    config: &Config,
    admin: Option<&str>,
    bind: impl Fn(&[SocketAddr]) -> io::Result<T>,
) -> Result<[Option<T>; 2], StartError> {
    let mut admin_address = None;
    let admin = admin.map(|address| {
        let listener = resolve_beside_cores(config, address).and_then(|found| {
            admin_address = found.first().copied();
            when_released(|| bind(&found))
        });
        listener.map_err(|source| StartError::Admin { address: address.to_owned(), source })
    });
    let admin = admin.transpose()?;
    let metrics = config.metrics.as_ref().map(|address| {
        let listener = resolve_beside_cores(config, address).and_then(|found| {
            if admin_address.is_some_and(|admin| found.iter().any(|it| collide(admin, *it))) {
                return Err(io::Error::other("this node uses the port for administration"));
            }
            when_released(|| bind(&found))
        });
        listener.map_err(|source| StartError::Metrics { address: address.clone(), source })
    });
    Ok([admin, metrics.transpose()?])
}

/// Repeats `bind` while its port is in use, for as long as a core would. A killed process, or a
/// child that is starting, keeps a port for a moment.
pub(super) fn when_released<T>(bind: impl Fn() -> io::Result<T>) -> io::Result<T> {
    let deadline = Instant::now() + PORT_RELEASE_MAX;
    loop {
        match bind() {
            Err(error) if error.kind() == io::ErrorKind::AddrInUse && Instant::now() < deadline => {
                thread::sleep(PORT_RETRY);
            }
            bound => return bound,
        }
    }
}

/// Resolves `address`, unless its port belongs to one of the node's cores.
fn resolve_beside_cores(config: &Config, address: &str) -> io::Result<Vec<SocketAddr>> {
    // Report a conflict with a core's port here. Otherwise it would surface later as a failure of
    // the client or peer port.
    let port = address.rsplit_once(':').and_then(|(_, port)| port.parse::<u16>().ok());
    let is_in = |first: u16| port.is_some_and(|port| port >= first && port - first < config.cores);
    if config.own_member().is_some_and(|own| is_in(own.client_port) || is_in(own.peer_port)) {
        return Err(io::Error::other("this node uses the port for its clients or its peers"));
    }
    Ok(address.to_socket_addrs()?.collect())
}

/// Returns true if a listener on one address excludes a listener on the other.
pub(super) fn collide(one: SocketAddr, other: SocketAddr) -> bool {
    // By default, Linux accepts IPv4 connections on `[::]` too.
    let covers =
        |a: IpAddr, b: IpAddr| a == b || a.is_unspecified() && (a.is_ipv6() || b.is_ipv4());
    let (a, b) = (one.ip().to_canonical(), other.ip().to_canonical());
    one.port() == other.port() && one.port() != 0 && (covers(a, b) || covers(b, a))
}
