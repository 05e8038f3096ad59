//! Measures the memory of an idle replica by comparing the live heap bytes of two fully quiescent
//! in-process clusters, one with many shards and one with few. The result does not depend on the
//! machine or on timing.
//!
//! `cargo test an_idle_replica -- --nocapture` prints the value. Resident memory is higher, and
//! `coracle-bench idle` measures that.

use std::time::Duration;

use coracle::server::KvSessions;
use coracle::{LocalCluster, LocalClusterConfig, NodeHandle};
use futures_executor::block_on;
use peak_alloc::PeakAlloc;

use crate::support::{child, wait};

#[global_allocator]
static MEMORY: PeakAlloc = PeakAlloc;

/// Maximum bytes per idle replica, which has an empty key-value store with no open sessions and a
/// log of one or two entries.
const REPLICA_BYTES_MAX: usize = 3000;

/// Shard counts of the smaller and the larger cluster.
const SHARDS: [u32; 2] = [100, 600];
const NODES: usize = 3;

/// Samples in a row without a new minimum after which the heap counts as settled.
const STEADY_SAMPLES: u32 = 40;

#[test]
fn an_idle_replica_takes_little_memory() {
    child::alone(compare_clusters);
}

fn compare_clusters() {
    let [few, many] = SHARDS.map(bytes_asleep);
    let replicas = NODES * (SHARDS[1] - SHARDS[0]) as usize;
    let each = many.saturating_sub(few) / replicas;
    println!("{each} bytes per idle replica");
    assert!(
        each <= REPLICA_BYTES_MAX,
        "{each} bytes per idle replica, at most {REPLICA_BYTES_MAX}"
    );
}

/// Returns the bytes allocated by a cluster with `shards` shards once all of them are quiescent.
fn bytes_asleep(shards: u32) -> usize {
    let dir = tempfile::tempdir().unwrap();
    let free = LocalClusterConfig::on_free_ports(dir.path()).unwrap();
    let config = LocalClusterConfig { shards, ..free };
    let before = MEMORY.current_usage();
    let cluster = LocalCluster::start(&config, |_| Box::<KvSessions>::default()).unwrap();
    let nodes = cluster.handles();
    wait::until("all shards to quiesce", Duration::from_secs(120), || awake(&nodes));
    let bytes = settled_usage().saturating_sub(before);
    cluster.stop();
    bytes
}

/// Returns the heap usage once it has stopped falling. The cores shrink their queues on the ticks
/// after the last shard has quiesced, and the last status reports may not be freed yet.
fn settled_usage() -> usize {
    let (mut lowest, mut steady) = (MEMORY.current_usage(), 0);
    while steady < STEADY_SAMPLES {
        std::thread::sleep(Duration::from_millis(25));
        let usage = MEMORY.current_usage();
        steady = if usage < lowest { 0 } else { steady + 1 };
        lowest = lowest.min(usage);
    }
    lowest
}

/// Returns an error while any shard has no leader or any replica is not quiescent.
fn awake(nodes: &[NodeHandle]) -> Result<(), String> {
    let cores: Vec<_> = nodes.iter().flat_map(|node| block_on(node.status())).collect();
    let awake: u64 = cores.iter().map(|core| core.counters.shards_awake).sum();
    let replicas = cores.iter().flat_map(|core| &core.shards);
    let leaderless = replicas.filter(|replica| replica.leader.is_none()).count();
    match (cores.len(), awake, leaderless) {
        (NODES, 0, 0) => Ok(()),
        _ => Err(format!("{awake} replicas active, {leaderless} without a leader")),
    }
}
