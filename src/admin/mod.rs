//! The admin port of a node: how it is, who belongs to its shards, and how to change that.
//!
//! A listener of its own with plain threads, beside the cores and their clients: it answers as long as the process
//! lives, whatever the cores do, and a core is only asked through its mailbox. What is said is in [`protocol`];
//! `coraclectl` (in `tools/`) says it.
//!
//! A certificate of the cluster's authority opens the port, and so does the token; without either configured, it is open.
//! It listens on the loopback interface unless told otherwise, and a connection whose first line is no request is closed,
//! so that a web page cannot make a browser on the same machine talk to it.

mod answer;
mod copy;
pub mod limits;
mod members;
pub mod protocol;
mod server;
mod settings;
mod trace;

use std::fmt;
use std::sync::Arc;

pub(crate) use server::start;
pub use settings::SETTINGS;

pub use crate::admin_address::AdminAddress;

/// The log filter of the process, as an admin port changes it.
pub trait LogFilter: Send + Sync {
    /// The filter that holds now.
    fn get(&self) -> String;

    /// Takes another filter.
    ///
    /// # Errors
    /// Why it makes no sense; the one before stays.
    fn set(&self, filter: &str) -> Result<(), String>;

    /// The number of lines that the log has dropped, for the metrics.
    fn dropped_lines(&self) -> u64 {
        0
    }
}

/// What an admin port may do beside its node.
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
