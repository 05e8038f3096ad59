//! A node: its configuration, data directory, cores, members, and admin and monitoring ports.
//!
//! `builder` checks the configuration and starts the parts in order, `cores` starts the thread of
//! each core, `running` stops them again, and `handle` passes requests to them.

// `#[doc(hidden)]` on this module turns `missing_docs` off. Turn it back on, because the crate root
// re-exports the module's items.
#![warn(missing_docs)]

pub mod admin;
mod backup;
mod balancer;
mod builder;
pub(crate) mod catalog;
pub mod config;
mod core_count;
mod cores;
#[cfg_attr(not(feature = "internals"), allow(unreachable_pub, reason = "for the simulator"))]
pub(crate) mod courier;
pub mod data_dir;
mod dry_run;
mod error;
pub(crate) mod exposure;
#[cfg(feature = "internals")]
pub mod fuzzing;
mod guard;
mod handle;
pub(crate) mod local_cluster;
pub(crate) mod members;
pub mod memory;
mod monitor;
pub(crate) mod panics;
mod ports;
mod restore;
mod running;
mod security;
mod service;
#[cfg_attr(not(feature = "internals"), deprecated = "internal to Coracle; see the upgrade notes")]
pub mod stored_node;

pub use balancer::Balancer;
pub use builder::NodeBuilder;
#[cfg(feature = "internals")]
pub use catalog::{CatalogHost, run_catalog};
#[cfg(feature = "internals")]
pub use courier::{Switchboard, run_couriers};
pub use error::StartError;
pub use exposure::Login;
pub use handle::{NodeHandle, Subscription};
pub use running::Node;
pub use service::{Reloaded, ServiceContext, ServiceMetrics, ServiceSetup};
