//! Black-box tests of the Raft core: test data from another implementation, scripted scenarios with
//! golden transcripts, and random clusters under faults.

#![allow(clippy::unwrap_used)]
#![allow(clippy::disallowed_methods, clippy::disallowed_macros)]

mod cluster;
mod conformance;
mod direct;
mod leases;
mod membership;
mod priorities;
mod quiescence;
mod reconfigure;
mod render;
mod scenarios;
mod simulation;
mod snapshots;
mod support;
