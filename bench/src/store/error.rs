//! The errors of `coracle-bench store`.

use std::io;
use std::path::PathBuf;
use std::time::Duration;

use thiserror::Error;

use crate::interrupt::Interrupted;
use crate::report::JsonError;
use crate::scratch::ScratchError;

/// The reason that a run has no valid result.
#[derive(Debug, Error)]
pub enum StoreError {
    #[error("the phase `rebuild` needs --nodes 3 or more")]
    TooFewNodes,
    #[error(
        "cannot limit memory with {}: {source}; run as root, or pass a cgroup that you own and \
         that has the memory controller with --cgroup-parent", path.display()
    )]
    Cgroup { path: PathBuf, source: io::Error },
    #[error("cannot {action}: {source}")]
    Io { action: &'static str, source: io::Error },
    #[error("node {id} {problem}; its last output:\n{output}")]
    Node { id: u16, problem: String, output: String },
    #[error("the nodes did not catch up within {0:?}")]
    Timeout(Duration),
    #[error("a request failed: {0}")]
    Client(#[from] coracle::ClientError),
    #[error("an operation failed: {0}")]
    Operation(#[from] coracle::store::Error),
    #[error("record {0} is missing or has a wrong value")]
    WrongRecord(u64),
    #[error(transparent)]
    Dir(#[from] ScratchError),
    #[error(transparent)]
    Json(#[from] JsonError),
    #[error(transparent)]
    Interrupted(#[from] Interrupted),
}

/// Returns a function that describes an I/O error as a failure to do `action`.
pub fn cannot(action: &'static str) -> impl FnOnce(io::Error) -> StoreError {
    move |source| StoreError::Io { action, source }
}
