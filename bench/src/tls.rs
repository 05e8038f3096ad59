//! The options for connecting with TLS. They repeat those of `coraclectl`, whose crate needs the
//! server.

use std::path::{Path, PathBuf};

use coracle::error::CredentialsError;
use coracle::tls::Connector;

/// The flags for TLS.
#[derive(Clone, Debug, clap::Args)]
pub struct TlsArgs {
    /// Connect with TLS, trusting these CA certificates
    #[arg(long, global = true, env = "CORACLE_TLS_CA", value_name = "FILE")]
    #[arg(help_heading = "Security")]
    tls_ca: Option<PathBuf>,
    /// Client certificate to present
    #[arg(long, global = true, env = "CORACLE_TLS_CERT", value_name = "FILE")]
    #[arg(help_heading = "Security")]
    tls_cert: Option<PathBuf>,
    /// Private key of the certificate [default: in the file of the certificate]
    #[arg(long, global = true, env = "CORACLE_TLS_KEY", value_name = "FILE")]
    #[arg(help_heading = "Security")]
    tls_key: Option<PathBuf>,
}

impl TlsArgs {
    /// Reads the files that the flags name. Returns `None` for plain text.
    pub fn connector(&self) -> Result<Option<Connector>, CredentialsError> {
        let error = |path: &Path, reason: &str| CredentialsError::new(path, reason);
        match (&self.tls_ca, self.tls_cert.as_deref(), self.tls_key.as_deref()) {
            (_, None, Some(key)) => Err(error(key, "--tls-key needs --tls-cert")),
            (None, Some(cert), _) => Err(error(cert, "--tls-cert needs --tls-ca")),
            (None, None, None) => Ok(None),
            (Some(ca), cert, key) => Connector::new(ca, cert.zip(key.or(cert))).map(Some),
        }
    }
}
