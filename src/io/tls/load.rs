//! Builds rustls configurations from PEM files.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustls::client::{Resumption, verify_server_name};
use rustls::crypto::CryptoProvider;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::server::danger::ClientCertVerifier;
use rustls::server::{NoServerSessionStorage, ParsedCertificate, WebPkiClientVerifier};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{
    ClientConfig, ClientConnection, Connection, Error, RootCertStore, ServerConfig,
    ServerConnection,
};

use super::explain::{explain, flaw_of};
use super::{TlsConfig, TlsMode};
use crate::io::credentials::{self, CredentialsError, Reloaded, read_text};

/// Client-side TLS settings: the trusted CAs and an optional client certificate.
#[derive(Clone, Debug)]
pub struct Connector(Reloaded<ClientConfig>);

impl Connector {
    /// Creates a connector that trusts the CAs in the PEM file `ca`. `identity` is a certificate
    /// and its key, which peer ports require. The files are reloaded when they change.
    ///
    /// # Errors
    /// Fails if a file is unreadable or invalid.
    pub fn new(ca: &Path, identity: Option<(&Path, &Path)>) -> Result<Self, CredentialsError> {
        let (ca, identity) =
            (ca.to_owned(), identity.map(|(cert, key)| [cert, key].map(Path::to_owned)));
        let files = identity.iter().flatten().chain([&ca]).cloned().collect();
        let load = move || {
            let builder = ClientConfig::builder_with_provider(provider())
                .with_safe_default_protocol_versions()
                .expect(HAS_VERSIONS)
                .with_root_certificates(authorities(&[&ca])?);
            let mut config = match &identity {
                Some([cert, key]) => builder.with_client_cert_resolver(Arc::new(
                    SingleCertAndKey::from(certified_key(cert, key)?),
                )),
                None => builder.with_no_client_auth(),
            };
            config.resumption = Resumption::disabled();
            Ok(config)
        };
        credentials::watch(files, load).map(Self)
    }

    pub(crate) fn begin(&self, host: &str) -> io::Result<Connection> {
        let connection = ClientConnection::new(self.0.load_full(), server_name(host)?);
        connection.map(Into::into).map_err(|error| explain(&error))
    }
}

/// Server-side TLS settings for one kind of port.
#[derive(Clone, Debug)]
pub(crate) struct Port {
    pub(crate) takes_plain_text: bool,
    config: Reloaded<ServerConfig>,
}

impl Port {
    pub(crate) fn begin(&self) -> io::Result<Connection> {
        ServerConnection::new(self.config.load_full())
            .map(Into::into)
            .map_err(|error| explain(&error))
    }
}

/// All TLS settings of a node. `None` means plain text.
#[derive(Clone, Debug, Default)]
pub(crate) struct NodeTls {
    pub(crate) clients: Option<Port>,
    pub(crate) peers: Option<Port>,
    pub(crate) admin: Option<Port>,
    pub(crate) connector: Option<Connector>,
}

impl NodeTls {
    /// Loads a validated configuration. With an admin token, client certificates are optional on
    /// the admin port.
    pub(crate) fn load(tls: &TlsConfig, has_admin_token: bool) -> Result<Self, CredentialsError> {
        let port = |mode, trusted: Vec<PathBuf>, is_optional| {
            if mode == TlsMode::Off {
                return Ok(None);
            }
            let (cert, key) = (tls.cert.clone(), tls.key.clone());
            let files = [&cert, &key].into_iter().chain(&trusted).cloned().collect();
            let load = move || {
                Ok(server_config(certified_key(&cert, &key)?, verifier(&trusted, is_optional)?))
            };
            Ok(Some(Port {
                takes_plain_text: mode != TlsMode::Require,
                config: credentials::watch(files, load)?,
            }))
        };
        let cluster = Vec::from_iter(tls.ca.clone());
        let clients =
            tls.client_ca.iter().flat_map(|ca| cluster.iter().chain([ca])).cloned().collect();
        let dials = tls.ca.as_ref().filter(|_| tls.peers >= TlsMode::Prefer);
        Ok(Self {
            clients: port(tls.clients, clients, false)?,
            peers: port(tls.peers, cluster.clone(), false)?,
            admin: port(tls.admin, cluster, has_admin_token)?,
            connector: dials
                .map(|ca| Connector::new(ca, Some((&tls.cert, &tls.key))))
                .transpose()?,
        })
    }
}

impl TlsConfig {
    /// Returns the reason, if any, that peers trusting the same CAs would reject a node at `host`.
    pub(crate) fn objection_of_peers(&self, host: &str) -> Option<String> {
        let ca = self.ca.clone().filter(|_| self.peers != TlsMode::Off)?;
        let chain = certificates(&self.cert).ok()?;
        let (own, intermediates) = chain.split_first()?;
        match verifier(&[ca], false).ok()?.verify_client_cert(own, intermediates, UnixTime::now()) {
            Err(Error::InvalidCertificate(flaw)) => Some(flaw_of(&flaw)),
            _ => (!is_valid_for(own, host)).then(|| format!("is not valid for the host {host}")),
        }
    }
}

/// Returns true if the certificate is valid for `host`.
pub(crate) fn is_valid_for(certificate: &CertificateDer<'_>, host: &str) -> bool {
    let both = ParsedCertificate::try_from(certificate).ok().zip(server_name(host).ok());
    both.is_some_and(|(certificate, name)| verify_server_name(&certificate, &name).is_ok())
}

const HAS_VERSIONS: &str = "the provider has cipher suites for TLS 1.2 and 1.3";

/// Returns our own crypto provider. The process-wide default belongs to the embedding program and
/// is never used.
fn provider() -> Arc<CryptoProvider> {
    Arc::new(rustls::crypto::aws_lc_rs::default_provider())
}

fn server_name(host: &str) -> io::Result<ServerName<'static>> {
    ServerName::try_from(host.trim_matches(['[', ']']).to_owned()).map_err(|_| {
        io::Error::new(io::ErrorKind::InvalidInput, format!("TLS: {host:?} is not a host name"))
    })
}

fn server_config(own: CertifiedKey, verifier: Arc<dyn ClientCertVerifier>) -> ServerConfig {
    let mut config = ServerConfig::builder_with_provider(provider())
        .with_safe_default_protocol_versions()
        .expect(HAS_VERSIONS)
        .with_client_cert_verifier(verifier)
        .with_cert_resolver(Arc::new(SingleCertAndKey::from(own)));
    // Disable session resumption. A session cache would need a lock shared between cores, and would
    // let a certificate be used past its expiry.
    config.session_storage = Arc::new(NoServerSessionStorage {});
    config.send_tls13_tickets = 0;
    config
}

/// Builds a client certificate verifier. If `trusted` is empty, no certificate is requested.
fn verifier(
    trusted: &[PathBuf],
    is_optional: bool,
) -> Result<Arc<dyn ClientCertVerifier>, CredentialsError> {
    let Some(first) = trusted.first() else { return Ok(WebPkiClientVerifier::no_client_auth()) };
    let builder =
        WebPkiClientVerifier::builder_with_provider(authorities(trusted)?.into(), provider());
    let builder = if is_optional { builder.allow_unauthenticated() } else { builder };
    builder.build().map_err(|error| CredentialsError::new(first, error))
}

fn authorities(files: &[impl AsRef<Path>]) -> Result<RootCertStore, CredentialsError> {
    let mut store = RootCertStore::empty();
    for file in files.iter().map(AsRef::as_ref) {
        for certificate in certificates(file)? {
            store.add(certificate).map_err(|error| CredentialsError::new(file, error))?;
        }
    }
    Ok(store)
}

fn certificates(file: &Path) -> Result<Vec<CertificateDer<'static>>, CredentialsError> {
    match CertificateDer::pem_slice_iter(read_text(file)?.as_bytes()).collect::<Result<Vec<_>, _>>()
    {
        Ok(chain) if !chain.is_empty() => Ok(chain),
        _ => Err(CredentialsError::new(
            file,
            "expected PEM certificates, each from BEGIN CERTIFICATE to END CERTIFICATE",
        )),
    }
}

fn certified_key(cert: &Path, key: &Path) -> Result<CertifiedKey, CredentialsError> {
    let (chain, text) = (certificates(cert)?, read_text(key)?);
    let refused = |reason: &str| CredentialsError::new(key, reason);
    let der = PrivateKeyDer::from_pem_slice(text.as_bytes()).map_err(|_| {
        match text.contains("ENCRYPTED") {
            true => refused("the key is encrypted; decrypt it with `openssl pkey`"),
            false => refused("expected a PEM private key"),
        }
    })?;
    CertifiedKey::from_der(chain, der, &provider()).map_err(|error| match error {
        Error::InconsistentKeys(_) => {
            refused(&format!("this is not the key of {}", cert.display()))
        }
        Error::InvalidCertificate(flaw) => {
            CredentialsError::new(cert, format!("the certificate {}", flaw_of(&flaw)))
        }
        _ => refused(
            "expected a key for RSA of at least 2048 bits, ECDSA on a NIST curve, or Ed25519",
        ),
    })
}
