//! Decides whether a node's ports are closed. A node with an open port starts only if it is
//! [`insecure`](Config::insecure).
//!
//! | port | must require TLS | must ask for a credential |
//! |---|---|---|
//! | peer, admin, the client port of the server | beyond loopback | beyond loopback, or if the node has any |
//! | the client port of another service | beyond loopback | as the service decides |
//! | monitoring, which gives no data | never | never |
//!
//! The decision reads only the configuration, and resolves no name. A host therefore cannot pass as
//! loopback, and then resolve to another address when the port is opened.

use std::fmt;
use std::net::IpAddr;

use coracle_io::tls::{TlsConfig, TlsMode};

use super::config::{Config, ConfigError};

/// How the service on the client port treats a new connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Login {
    /// The node does not check how the service decides.
    Unknown,
    /// The service asks for a password, so the node's other ports need a credential too.
    Required,
    /// The service needs no password, so the node refuses to start with it beyond loopback.
    Anonymous,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Role {
    Peer,
    Client,
    Admin,
}

/// A port that gives data, and its protection.
struct Port<'a> {
    role: Role,
    host: &'a str,
    requires_tls: bool,
    asks_for_credential: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Gap {
    PlainText,
    NoCredential,
}

/// A port that lacks protection. It is displayed with the remedy.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OpenPort {
    role: Role,
    host: String,
    gap: Gap,
}

/// Checks all ports of a validated configuration. `admin` is the address of the admin port, and
/// `service` describes the client port, if the node has them.
pub(super) fn check(
    config: &Config,
    admin: Option<&str>,
    service: Option<Login>,
) -> Result<(), ConfigError> {
    refuse_or_warn(config, open_ports(config, admin, service))
}

impl Config {
    /// Checks that a service with [`Login::Required`] may begin to serve clients without a password,
    /// as its reloaded files can permit.
    ///
    /// # Errors
    /// [`ConfigError::OpenPorts`], unless the node is [`insecure`](Self::insecure).
    pub fn check_anonymous_clients(&self) -> Result<(), ConfigError> {
        // The service has a credential, so not even loopback may be open.
        let mut open = lacking_protection(ports(self, None, Some(Login::Anonymous)), true);
        open.retain(|port| port.role == Role::Client);
        refuse_or_warn(self, open)
    }
}

fn refuse_or_warn(config: &Config, open: Vec<OpenPort>) -> Result<(), ConfigError> {
    if !config.insecure && !open.is_empty() {
        return Err(ConfigError::OpenPorts(open));
    }
    for port in open {
        coracle_wal::log_warn!("this node is `insecure`: {port}");
    }
    Ok(())
}

fn open_ports(config: &Config, admin: Option<&str>, service: Option<Login>) -> Vec<OpenPort> {
    let has_credential = has_credential(config) || service == Some(Login::Required);
    lacking_protection(ports(config, admin, service), has_credential)
}

fn lacking_protection(ports: Vec<Port<'_>>, has_credential: bool) -> Vec<OpenPort> {
    let mut open = Vec::new();
    for port in ports {
        let is_on_network = !is_loopback(port.host);
        let mut report = |gap| open.push(OpenPort { role: port.role, host: port.host.into(), gap });
        let lacks_tls = is_on_network && !port.requires_tls;
        if lacks_tls {
            report(Gap::PlainText);
        }
        // On the peer and admin ports, TLS also brings the credential.
        let is_reported = lacks_tls && port.role != Role::Client;
        if (is_on_network || has_credential) && !port.asks_for_credential && !is_reported {
            report(Gap::NoCredential);
        }
    }
    open
}

fn ports<'a>(config: &'a Config, admin: Option<&'a str>, service: Option<Login>) -> Vec<Port<'a>> {
    let Some(own) = config.own_member() else { return Vec::new() };
    let tls = config.tls.as_ref();
    let requires = |mode: fn(&TlsConfig) -> TlsMode| tls.map(mode) == Some(TlsMode::Require);
    let listen = config.listen.as_deref();

    let requires_tls = requires(|tls| tls.peers);
    let host = listen.unwrap_or(&own.peer_host);
    let mut ports =
        vec![Port { role: Role::Peer, host, requires_tls, asks_for_credential: requires_tls }];
    if let Some(login) = service {
        let requires_tls = requires(|tls| tls.clients);
        let needs_certificate = requires_tls && tls.is_some_and(|tls| tls.client_ca.is_some());
        let asks_for_credential = needs_certificate || login != Login::Anonymous;
        let host = listen.unwrap_or(&own.client_host);
        ports.push(Port { role: Role::Client, host, requires_tls, asks_for_credential });
    }
    // An address without a port cannot be opened, which the start reports.
    if let Some((host, _)) = admin.and_then(|address| address.rsplit_once(':')) {
        // With TLS, a connection needs a certificate or the token.
        let requires_tls = requires(|tls| tls.admin);
        let asks_for_credential = requires_tls || config.admin_token_file.is_some();
        ports.push(Port { role: Role::Admin, host, requires_tls, asks_for_credential });
    }
    ports
}

/// Returns true if the configuration shows the intent to protect the node.
fn has_credential(config: &Config) -> bool {
    let uses_tls = |tls: &TlsConfig| [tls.peers, tls.clients, tls.admin] != [TlsMode::Off; 3];
    config.tls.as_ref().is_some_and(uses_tls) || config.admin_token_file.is_some()
}

pub(super) fn is_loopback(host: &str) -> bool {
    match host.trim_matches(['[', ']']).parse::<IpAddr>() {
        Ok(ip) => ip.to_canonical().is_loopback(),
        Err(_) => host.eq_ignore_ascii_case("localhost"),
    }
}

impl OpenPort {
    /// Joins the descriptions of `ports`.
    pub(super) fn list(ports: &[Self]) -> String {
        Vec::from_iter(ports.iter().map(Self::to_string)).join("; ")
    }
}

impl fmt::Display for OpenPort {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (role, credential) = match self.role {
            Role::Peer => ("peer", "require TLS on it"),
            Role::Admin => ("admin", "require TLS on it, or set an admin token"),
            Role::Client => ("client", "give the user `default` a password"),
        };
        write!(f, "the {role} port on {} ", self.host)?;
        match self.gap {
            Gap::PlainText => {
                f.write_str("accepts plain text from the network (require TLS on it)")
            }
            Gap::NoCredential => write!(f, "gives data without a credential ({credential})"),
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;
    use crate::node::config::ConfigFile;

    const TLS: &str = "tls.cert = 'c'\ntls.key = 'k'\ntls.ca = 'a'\n";
    const TOKEN: &str = "admin_token_file = 't'\n";
    const ALL: &str = "listen = '0.0.0.0'\n";

    /// Returns the configuration of a node whose client port is on `client`, and whose peer port is
    /// on `peer`.
    fn node(client: &str, peer: &str, settings: &[&str]) -> Config {
        let member = format!("members = ['1={client}:7001,{peer}:8001']");
        let text = format!("id = 1\ndata_dir = 'd'\n{member}\n{}", settings.concat());
        let config = ConfigFile::parse(&text).unwrap().config;
        config.validate().unwrap();
        config
    }

    #[test]
    fn a_port_is_open_unless_it_has_the_protection_that_it_needs() {
        use Gap::{NoCredential as Bare, PlainText as Plain};
        use Login::{Anonymous, Required, Unknown};
        use Role::{Admin, Client, Peer};
        type Row<'a> = (&'a [&'a str], Option<&'a str>, Option<Login>, &'a [(Role, Gap)]);
        let (near, far) = (Some("127.0.0.1:9001"), Some("0.0.0.0:9001"));
        #[rustfmt::skip]
        let rows: &[Row<'_>] = &[
            // Loopback without credentials needs no set-up.
            (&[], near, Some(Anonymous), &[]),
            (&["metrics = '0.0.0.0:9101'"], near, None, &[]),
            (&[TLS, "tls.peers = 'off'\ntls.clients = 'off'\ntls.admin = 'off'"], near, None, &[]),
            // The network needs TLS and a credential.
            (&[ALL], None, None, &[(Peer, Plain)]),
            (&[], far, None, &[(Admin, Plain)]),
            (&[ALL], near, Some(Anonymous), &[(Peer, Plain), (Client, Plain), (Client, Bare)]),
            (&[ALL, TLS], far, None, &[]),
            (&[ALL, TLS], far, Some(Required), &[]),
            (&[ALL, TLS], far, Some(Unknown), &[]),
            (&[ALL, TLS], far, Some(Anonymous), &[(Client, Bare)]),
            (&[ALL, TLS, "tls.client_ca = 'u'"], far, Some(Anonymous), &[]),
            (&[ALL, TLS, "tls.peers = 'prefer'"], far, None, &[(Peer, Plain)]),
            (&[ALL, TLS, "tls.clients = 'accept'"], far, Some(Required), &[(Client, Plain)]),
            (&[ALL, TLS, "tls.clients = 'off'"], far, Some(Unknown), &[(Client, Plain)]),
            (&[ALL, TLS, "tls.clients = 'off'"], far, None, &[]),
            (&[ALL, TLS, TOKEN, "tls.admin = 'off'"], far, None, &[(Admin, Plain)]),
            // Any credential closes all ports, on loopback too.
            (&[], near, Some(Required), &[(Peer, Bare), (Admin, Bare)]),
            (&[TOKEN], near, Some(Anonymous), &[(Peer, Bare), (Client, Bare)]),
            (&[TLS], near, Some(Anonymous), &[(Client, Bare)]),
            (&[TLS, "tls.peers = 'accept'"], near, None, &[(Peer, Bare)]),
            (&[TLS, "tls.admin = 'accept'"], near, None, &[(Admin, Bare)]),
            (&[TLS, "tls.client_ca = 'u'\ntls.clients = 'accept'"], near, Some(Anonymous), &[(Client, Bare)]),
            // A password or a token may cross loopback in plain text.
            (&[TLS, TOKEN, "tls.clients = 'off'\ntls.admin = 'off'"], near, Some(Required), &[]),
        ];
        for &(settings, admin, service, expected) in rows {
            let mut config = node("127.0.0.1", "127.0.0.1", settings);
            let open = open_ports(&config, admin, service);
            let gaps = Vec::from_iter(open.iter().map(|port| (port.role, port.gap)));
            assert_eq!(gaps, expected, "{settings:?} {admin:?} {service:?}");
            assert_eq!(check(&config, admin, service).is_ok(), expected.is_empty());
            config.insecure = true;
            assert_eq!(check(&config, admin, service), Ok(()));
        }
    }

    #[test]
    fn a_service_with_a_login_cannot_open_its_port_on_loopback() {
        let mut config = node("127.0.0.1", "127.0.0.1", &[]);
        assert!(matches!(config.check_anonymous_clients(), Err(ConfigError::OpenPorts(_))));
        config.insecure = true;
        assert_eq!(config.check_anonymous_clients(), Ok(()));
    }

    #[test]
    fn the_host_on_which_a_port_listens_decides() {
        let is_closed = |config| check(&config, None, Some(Login::Unknown)).is_ok();
        for host in ["127.0.0.1", "127.8.8.8", "[::1]", "[::ffff:127.0.0.1]", "LocalHost"] {
            assert!(is_closed(node(host, host, &[])), "{host}");
        }
        for host in ["10.0.0.1", "[fe80::1]", "db1", "localhost.example.com"] {
            assert!(!is_closed(node(host, "127.0.0.1", &[])), "{host}");
            assert!(!is_closed(node("127.0.0.1", host, &[])), "{host}");
            assert!(is_closed(node(host, host, &["listen = '127.0.0.1'"])), "{host}");
        }
    }
}
