//! [`StartError`], the reason that a node failed to start.

use std::path::PathBuf;

use coracle_base::CoreId;
use coracle_engine::core::OpenError;
use coracle_io::credentials::CredentialsError;
use coracle_io::runtime;
use thiserror::Error;

use super::config::ConfigError;
use super::data_dir::DataDirError;

/// The reason that a node failed to start. Anything that had already started has been stopped.
#[derive(Debug, Error)]
#[non_exhaustive]
pub enum StartError {
    /// The configuration is invalid.
    #[error("configuration: {0}")]
    Config(#[from] ConfigError),
    /// A file with certificates, a password or users is not usable.
    #[error(transparent)]
    Credentials(#[from] CredentialsError),
    /// The data directory is not usable.
    #[error(transparent)]
    DataDir(#[from] DataDirError),
    /// The configured initial voters differ from those of the node's first start.
    #[error(
        "this node first started with the voters {first}, not {now}: the initial voters cannot be \
         changed; omit --voter (or 'voters'), or list the initial voters"
    )]
    Voters {
        /// The voters of the first start.
        first: String,
        /// The voters in the current configuration.
        now: String,
    },
    /// A background thread of the node or of its service could not be started.
    #[error("cannot start a background thread: {0}")]
    Thread(std::io::Error),
    /// The host does not meet the requirements for running a core.
    #[error(transparent)]
    Preflight(#[from] runtime::preflight::PreflightError),
    /// The host name of a member could not be resolved.
    #[error(transparent)]
    Resolve(#[from] runtime::ResolveError),
    /// A core's thread or runtime could not be started.
    #[error("cannot start core {core}: {source}")]
    Runtime {
        /// The core that failed.
        core: CoreId,
        /// The underlying error.
        source: runtime::RuntimeError,
    },
    /// The operating system gave no random numbers.
    #[error("cannot start core 0: cannot generate random numbers: {0}")]
    Random(std::io::Error),
    /// A core cannot use the directory of its log.
    #[error("cannot start core {core}: its log directory {}: {source}", dir.display())]
    LogDirectory {
        /// The core that failed.
        core: CoreId,
        /// The directory.
        dir: PathBuf,
        /// The underlying error.
        source: std::io::Error,
    },
    /// A kind failed to make a machine or does not match the data of its shards, or a core's thread
    /// ended before it was ready.
    #[error("cannot start core {core}: {reason}")]
    Core {
        /// The core that failed.
        core: CoreId,
        /// A description of the failure.
        reason: String,
    },
    /// A core's log, replicas or peer port could not be opened.
    #[error("{0}{hint}", hint = advice(.0))]
    Open(#[from] OpenError),
    /// The client port could not be opened.
    #[error("core {core} cannot listen for clients on {address}: {source}")]
    Listen {
        /// The core that failed.
        core: CoreId,
        /// The address.
        address: String,
        /// The underlying error.
        source: std::io::Error,
    },
    /// The monitoring port could not be opened.
    #[error(
        "cannot listen for metrics on {address}: {source}; choose another address with --metrics HOST:PORT"
    )]
    Metrics {
        /// The address.
        address: String,
        /// The underlying error.
        source: std::io::Error,
    },
    /// The admin port could not be opened.
    #[error(
        "cannot listen for administration on {address}: {source}; choose another address with \
         --admin HOST:PORT (`admin` in the file), or disable the admin port with --no-admin"
    )]
    Admin {
        /// The address.
        address: String,
        /// The underlying error.
        source: std::io::Error,
    },
}

/// Returns advice for errors that the node cannot repair by itself.
fn advice(error: &OpenError) -> &'static str {
    match error {
        OpenError::Wal { source: coracle_wal::OpenError::Damaged(_), .. } => {
            "; `coraclectl recover DATA_DIR` reports which data is intact and lets the node \
             continue with that data"
        }
        _ => "",
    }
}
