//! TLS connection flags shared by the tools in this workspace.

use std::path::PathBuf;

use super::Connector;
use crate::io::credentials::CredentialsError;

/// The flags for TLS.
#[derive(Clone, Debug, Default, clap::Args)]
pub struct ConnectorArgs {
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
        match (&self.tls_ca, self.tls_cert.as_deref(), self.tls_key.as_deref()) {
            (_, None, Some(key)) => Err(CredentialsError::new(key, "--tls-key needs --tls-cert")),
            (None, Some(cert), _) => Err(CredentialsError::new(cert, "--tls-cert needs --tls-ca")),
            (None, None, None) => Ok(None),
            (Some(ca), cert, key) => Connector::new(ca, cert.zip(key.or(cert))).map(Some),
        }
    }
}
