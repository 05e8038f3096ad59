//! The flags with which the tools of this workspace connect.

use std::path::PathBuf;

use super::Connector;
use crate::CredentialsError;

/// The flags for TLS.
#[derive(Clone, Debug, Default, clap::Args)]
pub struct ConnectorArgs {
    /// Connect with TLS, and trust these authorities.
    #[arg(
        long,
        global = true,
        env = "CORACLE_TLS_CA",
        value_name = "FILE",
        help_heading = "Security"
    )]
    tls_ca: Option<PathBuf>,
    /// Show this certificate.
    #[arg(
        long,
        global = true,
        env = "CORACLE_TLS_CERT",
        value_name = "FILE",
        help_heading = "Security"
    )]
    tls_cert: Option<PathBuf>,
    /// Its private key [default: in the file of the certificate].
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
    /// `None` stands for plain text.
    ///
    /// # Errors
    /// A file cannot be used, or one is missing.
    pub fn connector(&self) -> Result<Option<Connector>, CredentialsError> {
        match (&self.tls_ca, self.tls_cert.as_deref(), self.tls_key.as_deref()) {
            (_, None, Some(key)) => Err(CredentialsError::new(key, "--tls-key needs --tls-cert")),
            (None, Some(cert), _) => Err(CredentialsError::new(cert, "--tls-cert needs --tls-ca")),
            (None, None, None) => Ok(None),
            (Some(ca), cert, key) => Connector::new(ca, cert.zip(key.or(cert))).map(Some),
        }
    }
}
