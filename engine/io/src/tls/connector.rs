//! TLS settings for outgoing connections.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use arc_swap::ArcSwap;
use rustls::pki_types::UnixTime;
use rustls::{ClientConfig, ClientConnection, Connection};

use super::config::files_in;
use super::explain::explain;
use super::load::{Authorities, certified_key, client_config, server_name};
use super::validity::Validity;
use crate::credentials::{CredentialsError, Reloaded, Watcher};

/// Client-side TLS settings: the trusted CAs and an optional client certificate.
#[derive(Clone, Debug)]
pub struct Connector(pub(super) Reloaded<ClientConfig>);

impl Connector {
    /// Creates a connector that trusts the CAs in the PEM file `ca`. `identity` is a certificate
    /// and its key, which peer ports require. The files are reloaded when they change, but a
    /// certificate that has expired or is not valid yet does not replace a valid one.
    ///
    /// # Errors
    /// Fails if a file is unreadable or invalid.
    pub fn new(ca: &Path, identity: Option<(&Path, &Path)>) -> Result<Self, CredentialsError> {
        let (ca, identity) =
            (ca.to_owned(), identity.map(|(cert, key)| [cert, key].map(Path::to_owned)));
        let files = identity.iter().flatten().chain([&ca]).cloned().collect();
        let watcher = Watcher::new(files).with_retries();
        let (config, mut in_use) = load(&ca, identity.as_ref(), None)?;
        let config = Arc::new(ArcSwap::new(config));
        watcher.spawn(&config, move |watcher, config| {
            watcher.poll(|| {
                let (new, validity) = load(&ca, identity.as_ref(), in_use)?;
                config.store(new);
                in_use = validity;
                Ok(())
            });
        })?;
        Ok(Self(config))
    }

    /// Like [`Connector::new`], with the files in a directory from `coraclectl certs`: `ca.crt`,
    /// `tls.crt` and `tls.key`.
    ///
    /// # Errors
    /// Fails if a file is unreadable or invalid.
    pub fn from_dir(dir: impl AsRef<Path>) -> Result<Self, CredentialsError> {
        let [ca, cert, key] = files_in(dir.as_ref());
        Self::new(&ca, Some((&cert, &key)))
    }

    pub(crate) fn begin(&self, host: &str) -> io::Result<Connection> {
        let connection = ClientConnection::new(self.0.load_full(), server_name(host)?);
        connection.map(Into::into).map_err(|error| explain(&error))
    }
}

/// Returns a configuration and the validity of its certificate. `in_use` is the validity of the
/// certificate that it would replace.
pub(super) fn load(
    ca: &Path,
    identity: Option<&[PathBuf; 2]>,
    in_use: Option<Validity>,
) -> Result<(Arc<ClientConfig>, Option<Validity>), CredentialsError> {
    let trusted = Authorities::read(ca)?;
    let Some([cert, key]) = identity else { return Ok((client_config(&trusted, None), None)) };
    let own = certified_key(cert, key)?;
    let (validity, now) = (Validity::of(&own.cert[..1]), UnixTime::now().as_secs());
    match validity.flaw(now).filter(|_| in_use.is_some_and(|old| old.contains(now))) {
        Some(flaw) => Err(CredentialsError::new(cert, format!("the certificate {flaw}"))),
        None => Ok((client_config(&trusted, Some(own)), Some(validity))),
    }
}
