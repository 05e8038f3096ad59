//! Tests that run `coracle-bench` as a process.

#![allow(clippy::unwrap_used)]

mod apps;
mod harness;
mod interrupt;
mod load;
mod program;
mod report;
mod store;
mod via_client;
