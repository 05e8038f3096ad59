//! The errors of a load test of a state machine.

use std::path::PathBuf;

use coracle::{ClientError, CredentialsError};
use thiserror::Error;

use super::cluster::StartError;
use super::drive::DriveError;
use crate::flame::FlameError;
use crate::nodes::ClusterError;
use crate::report::JsonError;
use crate::scratch::ScratchError;
use crate::sweep::NoRate;

/// The reason that a load test has failed.
#[derive(Debug, Error)]
pub enum HarnessError {
    /// The options are incompatible.
    #[error("{0}")]
    Options(String),
    /// The data directory cannot be created.
    #[error(transparent)]
    Dir(#[from] ScratchError),
    /// The cluster does not start.
    #[error("cannot start the cluster: {0}")]
    Start(StartError),
    /// The configuration of a served node is unusable.
    #[error("cannot start the node that {} describes: {reason}", path.display())]
    Serve {
        /// The configuration file.
        path: PathBuf,
        /// The cause.
        reason: StartError,
    },
    /// A child process cannot start, or has failed.
    #[error(transparent)]
    Nodes(ClusterError),
    /// The TLS files are unusable.
    #[error(transparent)]
    Tls(#[from] CredentialsError),
    /// No node answers.
    #[error("cannot connect: {0}; check that the nodes run, their peer addresses, and TLS")]
    Connect(ClientError),
    /// The shards for the load cannot be found or created.
    #[error("cannot open the shards: {0}")]
    Shards(String),
    /// The user stopped the program before the load began.
    #[error("interrupted before the load began")]
    Interrupted,
    /// The run ended early.
    #[error(transparent)]
    Drive(#[from] DriveError),
    /// Commands failed although no fault was injected.
    #[error("{count} commands failed: {kinds}")]
    Failed {
        /// The number of failed commands.
        count: u64,
        /// The kinds of errors.
        kinds: String,
    },
    /// No command was acknowledged in the measured time.
    #[error("nothing was committed in the measured time: lower --in-flight, or raise --seconds")]
    NothingMeasured,
    /// Commands were failing or stalled at the end of a run with a fault.
    #[error(
        "the cluster had not recovered from the fault at the end of the run, which may have \
         been too short for a failover: raise --seconds, inject the fault earlier, or end a pause \
         sooner with --pause-seconds"
    )]
    NoRecovery,
    /// The cluster has stopped working during a sweep.
    #[error(
        "commands failed in the last step of the sweep, and the cluster did not commit \
         afterwards ({0}); check that the nodes run"
    )]
    Outage(String),
    /// The fault could not be injected.
    #[error("no fault was injected, because no leader of the first shard was known")]
    NoFault,
    /// No step of a sweep met the target.
    #[error(transparent)]
    Sweep(#[from] NoRate),
    /// The flame graph cannot be produced.
    #[error(transparent)]
    FlameGraph(#[from] FlameError),
    /// The results cannot be written.
    #[error(transparent)]
    Output(#[from] JsonError),
}

impl From<ClusterError> for HarnessError {
    fn from(error: ClusterError) -> Self {
        match error {
            ClusterError::Interrupted(_) => Self::Interrupted,
            error => Self::Nodes(error),
        }
    }
}
