//! Tests that run whole servers, most of them as real processes.

#![allow(clippy::unwrap_used)]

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
mod faults;
mod flush;
mod hostile;
mod idle;
#[allow(dead_code, reason = "the tests of the library use the rest")]
#[path = "../../../tests/embedding/cluster.rs"]
mod in_process;
mod many_starts;
mod maxmemory;
mod member_races;
mod members;
mod monitoring;
mod pipelines;
mod proxy;
mod redis_tools;
mod refusals;
mod repair;
mod replica_memory;
mod routing;
mod sessions;
mod settings;
mod small_files;
mod spread;
mod stall;
mod test_support;
mod tiers;

use coracle_test_support as support;
