//! Tests of the simulator, and of `coraclectl` with clusters of real processes.

#![allow(clippy::unwrap_used)]

mod archive;
#[allow(dead_code, reason = "the tests of the library use the rest")]
#[path = "../../tests/embedding/cluster.rs"]
mod in_process;
mod membership;
#[cfg(feature = "sim")]
mod mutants;
mod nodes;
mod operations;
mod recover;
#[cfg(feature = "sim")]
mod sim;

use coracle_test_support as support;
