//! A node: its configuration, data directory, cores, members, and admin and monitoring ports.
//!
//! `builder` checks the configuration and starts the parts in order, `cores` starts the thread of
//! each core, `running` stops them again, and `handle` passes requests to them.

pub mod admin;
mod backup;
mod balancer;
mod builder;
pub(crate) mod catalog;
pub mod config;
mod core_count;
mod cores;
pub(crate) mod courier;
pub mod data_dir;
mod dry_run;
mod error;
pub(crate) mod exposure;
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
pub mod stored_node;

pub use balancer::Balancer;
pub use builder::NodeBuilder;
pub use catalog::{CatalogHost, run_catalog};
pub use courier::{Switchboard, run_couriers};
pub use error::StartError;
pub use exposure::Login;
pub use handle::{NodeHandle, Subscription, layers_on};
pub use running::Node;
pub use service::{Reloaded, ServiceContext, ServiceMetrics, ServiceSetup};
