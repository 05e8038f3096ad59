//! Measures the memory of an idle replica by comparing the live heap bytes of two fully quiescent
//! in-process clusters, one with many shards and one with few. I/O buffers are counted apart,
//! because their number and sizes depend on how messages and writes happened to be batched.
//!
//! `cargo test an_idle_replica -- --nocapture` prints the value. Resident memory is higher, and
//! `coracle-bench scenario idle` measures that.

#![allow(unsafe_code, reason = "an allocator that counts")]

use std::alloc::{GlobalAlloc, Layout, System};
use std::sync::atomic::{AtomicIsize, Ordering::Relaxed};
use std::time::Duration;

use coracle::{App, Kind, Node, NodeHandle, ShardId};
use coracle_server::KvSessions;
use futures_executor::block_on;

use crate::in_process::Cluster;
use crate::support::{child, wait};

#[global_allocator]
static ALLOCATOR: Counting = Counting;

/// The number of live I/O buffers: long byte arrays and aligned blocks.
static BUFFERS: AtomicIsize = AtomicIsize::new(0);
/// The size of all other live allocations.
static BYTES: AtomicIsize = AtomicIsize::new(0);

fn count(size: usize, align: usize, sign: isize) {
    match (size, align) {
        (2048.., 1 | 4096..) => BUFFERS.fetch_add(sign, Relaxed),
        _ => BYTES.fetch_add(sign * size as isize, Relaxed),
    };
}

struct Counting;

// SAFETY: every call is passed on to `System` unchanged.
unsafe impl GlobalAlloc for Counting {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        count(layout.size(), layout.align(), 1);
        // SAFETY: the caller upholds the same contract.
        unsafe { System.alloc(layout) }
    }

    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        count(layout.size(), layout.align(), 1);
        // SAFETY: the caller upholds the same contract.
        unsafe { System.alloc_zeroed(layout) }
    }

    unsafe fn realloc(&self, old: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        count(size, layout.align(), 1);
        count(layout.size(), layout.align(), -1);
        // SAFETY: the caller upholds the same contract.
        unsafe { System.realloc(old, layout, size) }
    }

    unsafe fn dealloc(&self, old: *mut u8, layout: Layout) {
        count(layout.size(), layout.align(), -1);
        // SAFETY: the caller upholds the same contract.
        unsafe { System.dealloc(old, layout) }
    }
}

/// Maximum bytes per idle replica, which has an empty key-value store with no open sessions and a
/// log of one or two entries.
const REPLICA_BYTES_MAX: isize = 3100;

/// Shard counts of the smaller and the larger cluster.
const SHARDS: [u32; 2] = [64, 256];
const NODES: usize = 3;

/// Samples in a row without a new minimum after which the heap counts as settled.
const STEADY_SAMPLES: u32 = 40;

#[test]
fn an_idle_replica_takes_little_memory() {
    child::alone(compare_clusters);
}

fn compare_clusters() {
    let [(few, few_buffers), (many, many_buffers)] = SHARDS.map(usage_asleep);
    let shards = (SHARDS[1] - SHARDS[0]) as isize;
    let buffers = many_buffers - few_buffers;
    assert!(buffers < shards / 2, "{shards} idle shards hold {buffers} buffers");
    let each = (many - few) / (NODES as isize * shards);
    println!("{each} bytes per idle replica");
    assert!(
        each <= REPLICA_BYTES_MAX,
        "{each} bytes per idle replica, at most {REPLICA_BYTES_MAX}"
    );
}

/// Returns the bytes and buffers of a cluster with `shards` shards once all of them are quiescent.
fn usage_asleep(shards: u32) -> (isize, isize) {
    let mut cluster = Cluster::new(NODES as u16, shards).with(|config| {
        // Every repeated election adds to the logs, so give a busy machine more time.
        config.election_timeout_ms *= 3;
        config.heartbeat_interval_ms *= 3;
    });
    // The server's machine has sessions of its own.
    let keys = Kind::bytes(|_| KvSessions::default()).without_sessions();
    let app = App::new().fixed("keys", keys, shards);
    let (bytes, buffers) = (BYTES.load(Relaxed), BUFFERS.load(Relaxed));
    // Without a client, whose memory would count too.
    for at in 0..NODES {
        cluster.start(at, |config| Node::for_app(config, &app));
    }
    let nodes = cluster.handles();
    wait::until("all shards to quiesce", Duration::from_secs(120), || awake(&nodes));
    (settled_usage(&nodes) - bytes, BUFFERS.load(Relaxed) - buffers)
}

/// Returns the heap usage once it has stopped falling. The cores shrink their queues on the ticks
/// after the last shard has quiesced, and the last status reports may not be freed yet.
fn settled_usage(nodes: &[NodeHandle]) -> isize {
    let (mut lowest, mut steady) = (BYTES.load(Relaxed), 0);
    while steady < STEADY_SAMPLES {
        // A sample means nothing unless every core has run since the previous one.
        for node in nodes {
            block_on(node.leader(ShardId(0)));
        }
        std::thread::sleep(Duration::from_millis(25));
        let usage = BYTES.load(Relaxed);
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
