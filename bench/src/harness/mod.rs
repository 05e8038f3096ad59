//! An embedded application as a target of the [driver](crate::driver), for `coracle-bench embedded`
//! and for users of the library.
//!
//! A [`site::Site`] is the cluster under load, and [`measure`] runs a load on it. [`program`] is the
//! command line around the [`workload`] of a library user.

pub mod check;
pub mod cluster;
pub mod measure;
pub mod options;
pub mod program;
pub mod serve;
pub mod site;
pub mod workload;
