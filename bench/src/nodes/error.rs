//! The errors of a [`Cluster`](super::Cluster).

use std::io;
use std::path::PathBuf;
use std::time::Duration;

use thiserror::Error;

use crate::interrupt::Interrupted;

/// The reason that the nodes cannot be started or used.
#[derive(Debug, Error)]
pub enum ClusterError {
    /// The memory limit of a node cannot be set.
    #[error(
        "cannot limit memory with {}: {source}; run as root, or pass a cgroup that you own and \
         that has the memory controller with --cgroup-parent", path.display()
    )]
    Cgroup {
        /// The file or directory of the cgroup.
        path: PathBuf,
        /// The underlying error.
        source: io::Error,
    },
    /// An operation on this machine has failed.
    #[error("cannot {action}: {source}")]
    Io {
        /// The operation that failed.
        action: &'static str,
        /// The underlying error.
        source: io::Error,
    },
    /// The process of a node has failed.
    #[error("node {id} {problem}; from its output:\n{output}")]
    Node {
        /// The node.
        id: u16,
        /// The failure of the node.
        problem: String,
        /// The relevant part of its output.
        output: String,
    },
    /// A node has not answered a request.
    #[error("a request to node {id} failed: {source}")]
    Request {
        /// The node.
        id: u16,
        /// The underlying error.
        source: io::Error,
    },
    /// The cluster has not reached a condition in time.
    #[error("waited {bound:?} for {what}; last: {last}")]
    Timeout {
        /// The condition.
        what: String,
        /// The time that was allowed.
        bound: Duration,
        /// The last observation.
        last: String,
    },
    /// The user has interrupted the run.
    #[error(transparent)]
    Interrupted(#[from] Interrupted),
}

/// Returns a function that describes an I/O error as a failure to do `action`.
pub fn cannot(action: &'static str) -> impl FnOnce(io::Error) -> ClusterError {
    move |source| ClusterError::Io { action, source }
}
