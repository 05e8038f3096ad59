//! `coraclectl`: manages a cluster through the admin ports of its nodes.
//!
//! ```text
//! args -> commands -> session -------- admin port of each node (one operation on one node)
//!            |           |  look: what all nodes that answer say
//!            |           v
//!            |        cluster -> plan: what each shard needs next (pure)
//!            v                     |
//!          show <----- drive <-----+ carry out, look again, until done or out of time
//! ```
//!
//! A multi-step command is expressed as a *goal*: for each shard, which nodes should be voters,
//! learners or absent. The command polls the cluster, takes a step toward the goal, and polls
//! again. It keeps no state between polls, so it tolerates leader changes and node failures, and an
//! interrupted command continues when it is run again.
//!
//! [`inspect`], [`recover`] and `certs` work on files and do not contact any node. `tail` and the
//! commands in `contents` find the nodes through an admin port, and then read from their peer ports.
//!
//! # Exit codes
//! | exit code | meaning |
//! |---|---|
//! | 0 | the command succeeded, or there was nothing to do |
//! | 1 | the command failed or is incomplete: the message says what is missing and what to do |
//! | 2 | the command line is invalid |
//! | 3, 4 | `health`: the cluster is degraded or a node is not safe to stop; writes fail |
//! | 3, 4 | `verify`: not all replicas were compared; replicas differ |
//! | 3, 4 | `write`, `query`: the machine has refused; a write without a reply may have been applied |

pub mod args;
mod backup;
mod balancer;
mod catalog;
mod certs;
pub mod client;
pub mod cluster;
mod commands;
mod contents;
mod date;
mod disk;
mod drive;
mod exclude;
mod health;
pub mod inspect;
mod keyboard;
mod names;
mod new_file;
mod observe;
pub mod plan;
mod rdb;
pub mod recover;
mod resolver;
mod session;
mod shards;
pub mod show;
mod stdio;
mod stored;
mod tail;
mod tls;
mod top;
mod trace;
mod verify;

pub use commands::{main, run};
pub use rdb::rewrite as rewrite_rdb;

use std::path::Path;

use coracle::error::CredentialsError;
use serde_json::{Value, json};
use thiserror::Error;

/// The output of a successful command.
struct Done {
    text: String,
    json: Value,
}

impl Done {
    /// Creates the output from a line of text. The JSON form is `facts` plus that line.
    fn new(text: String, mut facts: Value) -> Self {
        facts["done"] = json!(text);
        Self { text: text + "\n", json: facts }
    }
}

/// An error from a command.
#[derive(Clone, Debug, Error, PartialEq, Eq)]
pub enum CtlError {
    /// No node responds.
    #[error(
        "no member is reachable: {0}; specify the admin port of a running node with --admin \
         HOST:PORT"
    )]
    NoContact(String),
    /// A required node does not respond.
    #[error("node {node} does not answer: {reason}")]
    NoAnswer {
        /// The node.
        node: coracle::NodeId,
        /// The reason, and a suggested action.
        reason: String,
    },
    /// A node rejected the request, and retrying would not help.
    #[error("{0}")]
    Refused(String),
    /// The command is not valid for this cluster.
    #[error("{0}")]
    Unfit(String),
    /// The timeout expired.
    #[error("not done after {seconds} s: {missing}; run the same command again to go on")]
    TimedOut {
        /// The timeout, in seconds.
        seconds: u64,
        /// The work that remains.
        missing: String,
    },
}

impl From<CredentialsError> for CtlError {
    fn from(error: CredentialsError) -> Self {
        Self::file(&error.path, error.reason)
    }
}

impl CtlError {
    /// Returns the error for an unusable file.
    fn file(path: &Path, reason: impl std::fmt::Display) -> Self {
        Self::Unfit(format!("{}: {reason}", path.display()))
    }

    /// Formats the error as the JSON document that is printed instead of a result.
    fn json(&self) -> String {
        format!("{:#}\n", json!({"error": self.to_string()}))
    }
}
