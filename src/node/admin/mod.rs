//! The admin port, used to inspect a node and change the membership of its shards.
//!
//! The port has its own listener and threads, separate from the cores and their clients. It reaches
//! a core only through the core's mailbox, so it responds for as long as the process runs, whatever
//! state the cores are in. The wire format is defined in [`protocol`], and `coraclectl` (in
//! `tools/`) is the client.
//!
//! Clients authenticate with either a certificate from the cluster's CA or the admin token. If
//! the node has no credentials at all, the port is unauthenticated, and must be on loopback. A
//! connection whose first line is not a request is closed, so that a web page cannot reach the port
//! through a browser on the same machine.

mod answer;
pub mod balancer;
pub mod catalog;
pub mod limits;
mod members;
pub mod protocol;
mod server;
mod settings;
mod trace;
mod upgrade;
pub mod verify;

use std::fmt;
use std::sync::Arc;

pub(crate) use server::start;
pub use settings::SETTINGS;

#[doc(inline)]
pub use crate::node::config::admin_address::AdminAddress;

/// Lets the admin port read and change the log filter of the process.
pub trait LogFilter: Send + Sync {
    /// Returns the current filter.
    fn get(&self) -> String;

    /// Replaces the filter.
    ///
    /// # Errors
    /// Returns the reason if the filter is invalid. The previous filter stays in effect.
    fn set(&self, filter: &str) -> Result<(), String>;

    /// Returns the number of dropped log lines, for metrics.
    fn dropped_lines(&self) -> u64 {
        0
    }
}

/// Admin port options, such as log control.
#[derive(Clone, Default)]
pub struct AdminOptions {
    /// The log filter, if it can be changed.
    pub log: Option<Arc<dyn LogFilter>>,
}

impl fmt::Debug for AdminOptions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("AdminOptions").field("log", &self.log.is_some()).finish()
    }
}

#[cfg(test)]
mod tests;
