//! The errors of a [`Cluster`](super::Cluster).

use std::io;
use std::path::PathBuf;
use std::time::Duration;

use thiserror::Error;

use crate::interrupt::Interrupted;

/// The reason that the nodes cannot be started or used.
#[derive(Debug, Error)]
pub enum ClusterError {
    #[error(
        "cannot limit memory with {}: {source}; run as root, or pass a cgroup that you own and \
         that has the memory controller with --cgroup-parent", path.display()
    )]
    Cgroup { path: PathBuf, source: io::Error },
    #[error("cannot {action}: {source}")]
    Io { action: &'static str, source: io::Error },
    #[error("node {id} {problem}; from its output:\n{output}")]
    Node { id: u16, problem: String, output: String },
    #[error("a request to node {id} failed: {source}")]
    Request { id: u16, source: io::Error },
    #[error("waited {bound:?} for {what}; last: {last}")]
    Timeout { what: String, bound: Duration, last: String },
    #[error(transparent)]
    Interrupted(#[from] Interrupted),
}

/// Returns a function that describes an I/O error as a failure to do `action`.
pub fn cannot(action: &'static str) -> impl FnOnce(io::Error) -> ClusterError {
    move |source| ClusterError::Io { action, source }
}
