//! `coraclectl`: looks after a cluster through the admin ports of its nodes.
//!
//! ```text
//! args -> commands -> session -------- admin port of each node (one operation on one node)
//!            |           |  look: what all nodes that answer say
//!            |           v
//!            |        cluster -> plan: what each shard needs next (pure)
//!            v                     |
//!          show <----- drive <-----+ carry out, look again, until done or out of time
//! ```
//! A command that takes several steps is a *goal*: for each shard, which nodes are to vote, to learn, to be gone. It
//! looks at the cluster, does what brings it nearer, and looks again. Nothing is remembered between two looks, so that
//! leaders may change and nodes die meanwhile, and a command that ended half way goes on when it is run again.
//!
//! `inspect` and `recover` talk to no node: they read data directories ([`inspect`], [`recover`]).
//!
//! # When it ends
//! | exit code | meaning |
//! |---|---|
//! | 0 | it is done, or was done already |
//! | 1 | it is not done, or not all of it: the message says what is missing and what to do |
//! | 2 | the command line makes no sense |

pub mod args;
mod backup;
pub mod client;
pub mod cluster;
mod commands;
mod disk;
mod drive;
pub mod inspect;
mod new_file;
pub mod plan;
mod rdb;
pub mod recover;
mod session;
pub mod show;
mod stored;
mod top;
mod trace;

pub use commands::run;

use std::path::Path;

use coracle::CredentialsError;
use serde_json::{Value, json};
use thiserror::Error;

/// What a command prints when it is done.
struct Done {
    text: String,
    json: Value,
}

impl Done {
    /// A line for people, and the same with `facts` for programs.
    fn new(text: String, mut facts: Value) -> Self {
        facts["done"] = json!(text);
        Self { text: text + "\n", json: facts }
    }
}

/// Why a command was not done.
#[derive(Clone, Debug, Error, PartialEq, Eq)]
pub enum CtlError {
    /// No node answers.
    #[error("no member answers: {0}; name the admin port of one that runs with --admin HOST:PORT")]
    NoContact(String),
    /// A node has to do it and does not answer.
    #[error("node {node} does not answer: {reason}")]
    NoAnswer {
        /// The node.
        node: coracle::NodeId,
        /// Why, and what to do.
        reason: String,
    },
    /// A node refused, and would refuse again.
    #[error("{0}")]
    Refused(String),
    /// The command does not fit the cluster.
    #[error("{0}")]
    Unfit(String),
    /// Time is up.
    #[error("not done after {seconds} s: {missing}; run the same command again to go on")]
    TimedOut {
        /// How long it tried.
        seconds: u64,
        /// What is missing.
        missing: String,
    },
}

impl From<CredentialsError> for CtlError {
    fn from(error: CredentialsError) -> Self {
        Self::file(&error.path, error.reason)
    }
}

impl CtlError {
    /// A file cannot be used.
    fn file(path: &Path, reason: impl std::fmt::Display) -> Self {
        Self::Unfit(format!("{}: {reason}", path.display()))
    }

    /// The error for programs, as it stands in place of a result.
    fn json(&self) -> String {
        format!("{:#}\n", json!({"error": self.to_string()}))
    }
}
