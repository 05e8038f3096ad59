//! The errors of the benchmarks that run an in-process cluster.

use thiserror::Error;

use super::baseline::BaselineError;
use super::outcome::Mismatch;
use crate::harness::drive::DriveError;
use crate::harness::error::HarnessError;
use crate::harness::meter::Driven;
use crate::report::JsonError;
use crate::scratch::ScratchError;

/// The reason that a run has no valid result.
#[derive(Debug, Error)]
pub enum RunError {
    /// The data directory cannot be created.
    #[error(transparent)]
    Dir(#[from] ScratchError),
    /// The baseline cannot be measured.
    #[error(transparent)]
    Baseline(#[from] BaselineError),
    /// Requests failed with an error other than a redirect.
    #[error("{count} {requests} failed: {kind}")]
    Failed {
        /// The number of failed requests.
        count: u64,
        /// A description of the requests, such as "proposals".
        requests: String,
        /// The kind of error.
        kind: String,
    },
    /// Leadership did not move.
    #[error("transfer {number} failed: {reason}")]
    Transfer {
        /// The sequence number of the leadership transfer that failed.
        number: u32,
        /// The cause of the failure.
        reason: String,
    },
    /// The run ended early.
    #[error(transparent)]
    Drive(#[from] DriveError),
    /// The load test has failed.
    #[error(transparent)]
    Harness(#[from] HarnessError),
    /// The applied commands do not match the acknowledged commands.
    #[error(transparent)]
    Mismatch(#[from] Mismatch),
    /// The results cannot be written.
    #[error(transparent)]
    Json(#[from] JsonError),
}

/// Checks that no request of a run failed.
///
/// # Errors
/// [`RunError::Failed`], which describes the requests as `requests`.
pub fn check_no_failures(driven: &Driven, requests: &str) -> Result<(), RunError> {
    let Some((kind, &count)) = driven.errors.iter().next() else { return Ok(()) };
    Err(RunError::Failed { count, requests: requests.to_owned(), kind: kind.clone() })
}
