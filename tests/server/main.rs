//! Tests that run real server processes, and their harness.
//!
//! They form one binary, so the harness is compiled once and the tests run in parallel.
//! `cargo test --test server crash::` runs a single module.

#![allow(clippy::unwrap_used)]

#[path = "../support/mod.rs"]
mod support;

mod addresses;
mod blocked_log;
mod catch_up;
mod check;
mod clients;
mod clients_restart;
mod core_count;
mod crash;
mod dev;
mod disk_errors;
mod disk_fills_up;
mod disk_full;
mod faulty_disk;
mod hostile;
mod many_starts;
mod maxmemory;
mod monitoring;
mod pipelines;
mod proxy;
mod redis_tools;
mod refusals;
mod repair;
mod sessions;
mod small_files;
mod spread;
mod test_support;
mod tiers;
