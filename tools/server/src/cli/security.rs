//! The flags for TLS, passwords and users, which `serve` and `dev` share.

use std::path::PathBuf;

use clap::builder::BoolishValueParser;
use coracle::Config;
use coracle::tls::{TlsConfig, TlsMode};
use coracle_server::ServerConfig;

use super::set;

#[derive(Clone, clap::Args)]
#[command(next_help_heading = "Security")]
pub struct SecurityArgs {
    /// File with the password of the default user; or set CORACLE_REQUIREPASS. No flag takes the
    /// password itself, because the process list would show it.
    #[arg(long, value_name = "FILE")]
    requirepass_file: Option<PathBuf>,
    /// File with users, in the ACL syntax of Redis.
    #[arg(long, value_name = "FILE")]
    acl_file: Option<PathBuf>,
    /// File with the token that grants access to the admin port.
    #[arg(long, value_name = "FILE")]
    admin_token_file: Option<PathBuf>,
    /// Directory of this node from `coraclectl certs`. Makes all ports except the metrics port
    /// require TLS. The next flags take precedence.
    #[arg(long, value_name = "DIR")]
    tls_dir: Option<PathBuf>,
    /// Certificate of this node (PEM). Makes all ports except the metrics port require TLS.
    #[arg(long, value_name = "FILE")]
    tls_cert: Option<PathBuf>,
    /// Private key of the certificate.
    #[arg(long, value_name = "FILE")]
    tls_key: Option<PathBuf>,
    /// CA certificates for nodes and administrators; any certificate they issue grants full access.
    #[arg(long, value_name = "FILE")]
    tls_ca: Option<PathBuf>,
    /// Require clients to present a certificate issued by one of these CAs.
    #[arg(long, value_name = "FILE")]
    tls_client_ca: Option<PathBuf>,
    /// Let certificates from these CAs call and follow shards through the peer ports, and nothing else.
    #[arg(long, value_name = "FILE")]
    tls_app_ca: Option<PathBuf>,
    /// TLS between nodes [default: require].
    #[arg(long, value_name = "MODE")]
    tls_peers: Option<Mode>,
    /// TLS for clients: off, accept, require [default: require].
    #[arg(long, value_name = "MODE", hide_possible_values = true)]
    tls_clients: Option<Mode>,
    /// TLS on the admin port: off, accept, require [default: require].
    #[arg(long, value_name = "MODE", hide_possible_values = true)]
    tls_admin: Option<Mode>,
    /// Start although a port accepts plain text from the network, or gives data without a
    /// credential. Use it while you upgrade an open cluster, or change it over to TLS.
    #[arg(long, env = "CORACLE_INSECURE", value_name = "BOOL", hide_possible_values = true)]
    #[arg(num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    #[arg(value_parser = BoolishValueParser::new())]
    insecure: Option<bool>,
}

/// A [`TlsMode`] on the command line.
#[derive(Clone, Copy, clap::ValueEnum)]
enum Mode {
    /// Plain text only.
    Off,
    /// Accept both; connect to peers in plain text.
    Accept,
    /// Accept both; connect to peers with TLS.
    Prefer,
    /// TLS only.
    Require,
}

impl From<Mode> for TlsMode {
    fn from(mode: Mode) -> Self {
        match mode {
            Mode::Off => Self::Off,
            Mode::Accept => Self::Accept,
            Mode::Prefer => Self::Prefer,
            Mode::Require => Self::Require,
        }
    }
}

impl SecurityArgs {
    /// Applies the flags. Flags override the environment, which overrides the file.
    pub fn apply(self, config: &mut Config, server: &mut ServerConfig) {
        if let Some(file) = self.requirepass_file {
            (server.requirepass, server.requirepass_file) = (None, Some(file));
        } else if let Some(password) = std::env::var_os("CORACLE_REQUIREPASS") {
            // A non-UTF-8 password becomes empty, and is rejected later.
            server.requirepass = Some(password.into_string().unwrap_or_default().into());
            server.requirepass_file = None;
        }
        server.acl_file = self.acl_file.or(server.acl_file.take());
        config.admin_token_file = self.admin_token_file.or(config.admin_token_file.take());
        set(&mut config.insecure, self.insecure);

        let files =
            [&self.tls_cert, &self.tls_key, &self.tls_ca, &self.tls_client_ca, &self.tls_app_ca];
        let modes =
            [self.tls_clients, self.tls_peers, self.tls_admin].map(|mode| mode.map(TlsMode::from));
        let [clients, peers, admin] = modes;
        if self.tls_dir.is_some()
            || files.into_iter().any(Option::is_some)
            || modes.into_iter().any(|mode| mode > Some(TlsMode::Off))
        {
            config.tls.get_or_insert_with(TlsConfig::default);
        }
        let Some(tls) = &mut config.tls else { return };
        set(&mut tls.clients, clients);
        set(&mut tls.peers, peers);
        set(&mut tls.admin, admin);
        if let Some(found) = self.tls_dir.map(TlsConfig::from_dir) {
            (tls.cert, tls.key, tls.ca) = (found.cert, found.key, found.ca);
            // While a cluster changes over to TLS, applications connect in plain text.
            if tls.peers == TlsMode::Require {
                set(&mut tls.app_ca, found.app_ca.map(Some));
            }
        }
        set(&mut tls.cert, self.tls_cert);
        set(&mut tls.key, self.tls_key);
        set(&mut tls.ca, self.tls_ca.map(Some));
        set(&mut tls.client_ca, self.tls_client_ca.map(Some));
        set(&mut tls.app_ca, self.tls_app_ca.map(Some));
    }
}
