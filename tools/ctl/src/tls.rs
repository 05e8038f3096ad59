//! The flags for a connection with TLS.

use std::path::PathBuf;

use coracle::error::CredentialsError;
use coracle::tls::{Connector, TlsConfig};

/// The flags for TLS.
#[derive(Clone, Debug, Default, clap::Args)]
pub struct ConnectorArgs {
    /// Connect with TLS, using a directory from `coraclectl certs`. The next flags take precedence.
    #[arg(
        long,
        global = true,
        env = "CORACLE_TLS_DIR",
        value_name = "DIR",
        help_heading = "Security"
    )]
    tls_dir: Option<PathBuf>,
    /// Connect with TLS, trusting these CA certificates.
    #[arg(
        long,
        global = true,
        env = "CORACLE_TLS_CA",
        value_name = "FILE",
        help_heading = "Security"
    )]
    tls_ca: Option<PathBuf>,
    /// Client certificate to present.
    #[arg(
        long,
        global = true,
        env = "CORACLE_TLS_CERT",
        value_name = "FILE",
        help_heading = "Security"
    )]
    tls_cert: Option<PathBuf>,
    /// Private key of the certificate [default: in the file of the certificate].
    #[arg(
        long,
        global = true,
        env = "CORACLE_TLS_KEY",
        value_name = "FILE",
        help_heading = "Security"
    )]
    tls_key: Option<PathBuf>,
}

impl ConnectorArgs {
    /// Builds a TLS connector from the flags, or returns `None` for plain text.
    ///
    /// # Errors
    /// Fails if a file is unusable or a required flag is missing.
    pub fn connector(&self) -> Result<Option<Connector>, CredentialsError> {
        let (mut ca, mut cert, mut key) =
            (self.tls_ca.as_deref(), self.tls_cert.as_deref(), self.tls_key.as_deref());
        let in_dir = self.tls_dir.as_deref().map(TlsConfig::from_dir);
        if let Some(in_dir) = &in_dir {
            ca = ca.or(in_dir.ca.as_deref());
            // The directory's key belongs to the directory's certificate only.
            if cert.is_none() {
                cert = Some(&in_dir.cert);
                key.get_or_insert(&in_dir.key);
            }
        }
        match (ca, cert, key) {
            (_, None, Some(key)) => Err(CredentialsError::new(key, "--tls-key needs --tls-cert")),
            (None, Some(cert), _) => Err(CredentialsError::new(cert, "--tls-cert needs --tls-ca")),
            (None, None, None) => Ok(None),
            (Some(ca), cert, key) => Connector::new(ca, cert.zip(key.or(cert))).map(Some),
        }
    }
}
