//! Real processes of the server, and the harness that runs them.
//!
//! All in one program: the harness is compiled once, and tests run beside each other. `cargo test --test server crash::`
//! runs one of the modules.

#![allow(clippy::unwrap_used)]

#[path = "../support/mod.rs"]
mod support;

mod addresses;
mod blocked_log;
mod catch_up;
mod clients;
mod clients_restart;
mod crash;
mod dev;
mod disk_errors;
mod disk_fills_up;
mod disk_full;
mod faulty_disk;
mod harness;
mod hostile;
mod many_starts;
mod monitoring;
mod pipelines;
mod proxy;
mod redis_tools;
mod refusals;
mod repair;
mod sessions;
mod small_files;
mod spread;
mod tiers;
