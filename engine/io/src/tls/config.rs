//! The `[tls]` table of a node's configuration.

use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

/// The TLS mode of one kind of port. To enable TLS on a running cluster, step through the modes in
/// order, with a rolling restart for each.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Deserialize, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum TlsMode {
    /// Plain text only.
    Off,
    /// Accept both; connect to peers in plain text.
    Accept,
    /// Accept both; connect to peers with TLS.
    Prefer,
    /// TLS only.
    #[default]
    Require,
}

/// The certificates of a node, and the ports that use them. All files are PEM.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct TlsConfig {
    /// The node's certificate, followed by any intermediate certificates. It must name the node's
    /// hosts.
    pub cert: PathBuf,
    /// The certificate's private key, unencrypted.
    pub key: PathBuf,
    /// The CA certificates for nodes and administrators. Any certificate they issue grants full
    /// access to the cluster.
    pub ca: Option<PathBuf>,
    /// If set, the client ports require a certificate issued by one of these CAs or by `ca`.
    pub client_ca: Option<PathBuf>,
    /// The CA certificates for applications. With a certificate from one of them, a
    /// `Client` can call and follow shards, and nothing else. The certificate can narrow
    /// or widen that: see `docs/security.md`. These CAs must be independent of `ca`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub app_ca: Option<PathBuf>,
    /// The mode of the client ports.
    pub clients: TlsMode,
    /// The mode of the peer ports.
    pub peers: TlsMode,
    /// The mode of the admin port.
    pub admin: TlsMode,
}

/// Returns the authority, the certificate and the key in a directory from `coraclectl certs`.
pub(super) fn files_in(dir: &Path) -> [PathBuf; 3] {
    ["ca.crt", "tls.crt", "tls.key"].map(|name| dir.join(name))
}

impl TlsConfig {
    /// Creates a configuration that requires TLS on all ports.
    pub fn new(cert: impl Into<PathBuf>, key: impl Into<PathBuf>, ca: impl Into<PathBuf>) -> Self {
        Self { cert: cert.into(), key: key.into(), ca: Some(ca.into()), ..Self::default() }
    }

    /// Like [`TlsConfig::new`], with the files in a node's directory from `coraclectl certs`:
    /// `tls.crt`, `tls.key` and `ca.crt`. If `apps.crt` exists there, it is the
    /// [`app_ca`](Self::app_ca).
    pub fn from_dir(dir: impl AsRef<Path>) -> Self {
        let [ca, cert, key] = files_in(dir.as_ref());
        let app_ca = Some(dir.as_ref().join("apps.crt")).filter(|file| file.exists());
        Self { app_ca, ..Self::new(cert, key, ca) }
    }

    /// Returns whether a port verifies certificates with `ca`. Otherwise that file only serves to
    /// check the node's own certificate, and may be missing or invalid.
    pub(super) fn needs_ca(&self) -> bool {
        self.peers != TlsMode::Off || self.admin != TlsMode::Off || self.client_ca.is_some()
    }
}

/// Returns the reason that these settings are invalid, if any.
pub fn config_flaw(config: &TlsConfig, has_admin_token: bool) -> Option<&'static str> {
    if config.cert.as_os_str().is_empty() || config.key.as_os_str().is_empty() {
        Some("TLS needs a certificate and its key: give --tls-cert and --tls-key")
    } else if config.app_ca.is_some() && config.peers != TlsMode::Require {
        Some("--tls-app-ca has no effect while plain text is accepted: give --tls-peers require")
    } else if config.ca.is_some() {
        None
    } else if config.peers != TlsMode::Off {
        Some("TLS between nodes needs their authority: give --tls-ca, or --tls-peers off")
    } else if config.admin != TlsMode::Off && !has_admin_token {
        Some("TLS on the admin port needs --tls-ca or --admin-token-file; or give --tls-admin off")
    } else {
        None
    }
}
