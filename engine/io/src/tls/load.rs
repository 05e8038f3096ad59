//! Builds rustls configurations from PEM files.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustls::client::{Resumption, verify_server_name};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::server::danger::ClientCertVerifier;
use rustls::server::{NoServerSessionStorage, ParsedCertificate, WebPkiClientVerifier};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{ClientConfig, Error, RootCertStore, ServerConfig};
use webpki::EndEntityCert;

use super::explain::flaw_of;
use super::provider::provider;
use crate::credentials::{CredentialsError, read_text};

/// The CA certificates in one file. There is at least one.
pub(super) struct Authorities {
    pub(super) file: PathBuf,
    pub(super) certificates: Vec<CertificateDer<'static>>,
    /// The trust anchors, in the order of `certificates`.
    pub(super) store: RootCertStore,
}

impl Authorities {
    pub(super) fn read(file: &Path) -> Result<Self, CredentialsError> {
        let (certificates, mut store) = (certificates(file)?, RootCertStore::empty());
        for certificate in &certificates {
            store.add(certificate.clone()).map_err(|error| CredentialsError::new(file, error))?;
        }
        Ok(Self { file: file.to_owned(), certificates, store })
    }

    /// Fails if one of these authorities is among `others`, or was issued by one of them.
    pub(super) fn check_independent_of(&self, others: &Self) -> Result<(), CredentialsError> {
        let is_other = |name: &[u8]| others.store.roots.iter().any(|it| *it.subject == *name);
        let is_issued = |it| EndEntityCert::try_from(it).is_ok_and(|it| is_other(it.issuer()));
        if self.store.roots.iter().any(|it| is_other(&it.subject))
            || self.certificates.iter().any(is_issued)
        {
            let reason = format!(
                "its certificates could pass for those of {}, which have all rights: use a \
                 separate authority with another name",
                others.file.display()
            );
            return Err(CredentialsError::new(&self.file, reason));
        }
        Ok(())
    }
}

/// Returns true if the certificate is valid for `host`.
pub(crate) fn is_valid_for(certificate: &CertificateDer<'_>, host: &str) -> bool {
    let both = ParsedCertificate::try_from(certificate).ok().zip(server_name(host).ok());
    both.is_some_and(|(certificate, name)| verify_server_name(&certificate, &name).is_ok())
}

const HAS_VERSIONS: &str = "the provider has cipher suites for TLS 1.2 and 1.3";

pub(super) fn server_name(host: &str) -> io::Result<ServerName<'static>> {
    ServerName::try_from(host.trim_matches(['[', ']']).to_owned()).map_err(|_| {
        io::Error::new(io::ErrorKind::InvalidInput, format!("TLS: {host:?} is not a host name"))
    })
}

pub(super) fn client_config(trusted: &Authorities, own: Option<CertifiedKey>) -> Arc<ClientConfig> {
    let builder = ClientConfig::builder_with_provider(provider())
        .with_safe_default_protocol_versions()
        .expect(HAS_VERSIONS)
        .with_root_certificates(trusted.store.clone());
    let mut config = match own {
        Some(own) => builder.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(own))),
        None => builder.with_no_client_auth(),
    };
    config.resumption = Resumption::disabled();
    Arc::new(config)
}

pub(super) fn server_config(
    own: CertifiedKey,
    verifier: Arc<dyn ClientCertVerifier>,
) -> Arc<ServerConfig> {
    let mut config = ServerConfig::builder_with_provider(provider())
        .with_safe_default_protocol_versions()
        .expect(HAS_VERSIONS)
        .with_client_cert_verifier(verifier)
        .with_cert_resolver(Arc::new(SingleCertAndKey::from(own)));
    // Disable session resumption. A session cache would need a lock shared between cores, and would
    // let a certificate be used past its expiry.
    config.session_storage = Arc::new(NoServerSessionStorage {});
    config.send_tls13_tickets = 0;
    Arc::new(config)
}

/// Builds a client certificate verifier. If `trusted` is empty, no certificate is requested.
pub(super) fn verifier(
    trusted: &[&Authorities],
    is_optional: bool,
) -> Result<Arc<dyn ClientCertVerifier>, CredentialsError> {
    let Some(first) = trusted.first() else { return Ok(WebPkiClientVerifier::no_client_auth()) };
    let store: RootCertStore = trusted.iter().flat_map(|ca| ca.store.roots.clone()).collect();
    let builder = WebPkiClientVerifier::builder_with_provider(store.into(), provider());
    let builder = if is_optional { builder.allow_unauthenticated() } else { builder };
    builder.build().map_err(|error| CredentialsError::new(&first.file, error))
}

/// Reads a PEM file, which may be the concatenation of several. The parser would silently skip a
/// part that has its own byte-order mark, or that follows a part without a final newline.
fn read_pem(file: &Path) -> Result<String, CredentialsError> {
    Ok(read_text(file)?.replace('\u{feff}', "").replace("----------BEGIN ", "-----\n-----BEGIN "))
}

fn certificates(file: &Path) -> Result<Vec<CertificateDer<'static>>, CredentialsError> {
    match CertificateDer::pem_slice_iter(read_pem(file)?.as_bytes()).collect::<Result<Vec<_>, _>>()
    {
        Ok(chain) if !chain.is_empty() => Ok(chain),
        _ => Err(CredentialsError::new(
            file,
            "expected PEM certificates, each from BEGIN CERTIFICATE to END CERTIFICATE",
        )),
    }
}

pub(super) fn certified_key(cert: &Path, key: &Path) -> Result<CertifiedKey, CredentialsError> {
    let (chain, text) = (certificates(cert)?, read_pem(key)?);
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
