//! Scenarios that start `coracle serve` processes, and observe them from outside.
//!
//! A [`stage::Stage`] loads the cluster over RESP, samples its processes and directories
//! ([`monitor`]), and collects the [`outcome`]. [`raw`] measures the machine in the same run.
//! Some scenarios can run an [`app`] instead of the server.

mod app;
mod control;
pub mod endurance;
pub mod idle;
pub mod memory;
mod monitor;
pub mod node;
mod outcome;
mod raw;
pub mod rejoin;
pub mod restart;
mod settings;
pub mod snapshot;
mod spans;
mod stage;
