//! Tests that run whole nodes in the test process, as an application that embeds the engine does.

#[cfg(feature = "store")]
mod apps;
mod backpressure;
mod batches;
mod client;
#[allow(dead_code, reason = "the tests of the tools use the rest")]
mod cluster;
mod created_shards;
mod digests;
mod durable;
mod examples;
mod fold;
mod guide;
mod handle;
mod leader_kills;
mod log;
mod machines;
mod memory_cluster;
mod memory_limit;
mod mistakes;
mod moved_replicas;
mod networks;
#[cfg(feature = "store")]
mod power_cuts;
#[cfg(feature = "store")]
mod privacy;
mod process;
mod producer;
mod released;
mod retries;
mod rounds;
#[cfg(feature = "store")]
mod scrub;
mod session_expiry;
mod settings;
#[cfg(feature = "store")]
mod small_hosts;
#[cfg(feature = "store")]
mod store;
#[cfg(feature = "store")]
mod store_faults;
mod stored_timers;
mod typed;
mod typed_bytes;
#[cfg(feature = "store")]
mod upgrade;
mod versions;
#[cfg(feature = "store")]
mod workload;
