//! The errors of `coracle-bench store`.

use thiserror::Error;

use crate::interrupt::Interrupted;
use crate::nodes::ClusterError;
use crate::report::JsonError;
use crate::scratch::ScratchError;

/// The reason that a run has no valid result.
#[derive(Debug, Error)]
pub enum StoreError {
    #[error("the phase `rebuild` needs --nodes 3 or more")]
    TooFewNodes,
    #[error(transparent)]
    Cluster(#[from] ClusterError),
    #[error("a request failed: {0}")]
    Client(#[from] coracle::ClientError),
    #[error("an operation failed: {0}")]
    Operation(#[from] coracle::store::Error),
    #[error("record {0} is missing or has a wrong value")]
    WrongRecord(u64),
    #[error("queue {0} does not start with its oldest job")]
    WrongJob(u32),
    #[error(transparent)]
    Dir(#[from] ScratchError),
    #[error(transparent)]
    Json(#[from] JsonError),
    #[error(transparent)]
    Interrupted(#[from] Interrupted),
}
