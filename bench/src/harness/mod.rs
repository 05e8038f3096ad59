//! Loads any state machine, for `coracle-bench embedded` and for users of the library.
//!
//! A [`site::Site`] is the cluster under load. [`drive`] sends the commands, and a [`meter::Meter`]
//! counts them. [`measure`] runs one load or a sweep, and returns the [`results::Results`].
//! [`program`] is the command line around the [`workload`] of a library user.

pub mod cluster;
pub mod drive;
pub mod error;
pub mod failure;
mod fault;
pub mod measure;
pub mod meter;
pub mod options;
pub mod program;
pub mod results;
pub mod schedule;
pub mod sender;
pub mod serve;
pub mod site;
mod stall;
pub mod workload;

pub(crate) use crate::wait;
