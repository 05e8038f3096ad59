//! The turns of a real core with 1 and with 1,000 shards, in a [`MemoryCluster`] of one node.
//!
//! An iteration is a round trip, not a single turn. It includes the client, the hand-over between
//! the benchmark's thread and the cluster's thread, and the turns that append the commands to a
//! growing log in memory and then commit, apply and answer them. There are no peers, sockets or
//! files. Compare the two numbers of shards to see what the core spends per shard.

use std::time::{Duration, Instant};

use bytes::Buf;
use coracle::testing::MemoryCluster;
use coracle::{App, Client, Kind, ShardId};
use criterion::measurement::WallTime;
use criterion::{BenchmarkGroup, BenchmarkId, Criterion, Throughput};

use crate::machines::{Counter, VALUE};

/// Measures committing one command while any other shards are idle, and 1,000 concurrent commands
/// that are spread evenly over the shards. The client keeps at most 512 in flight to one shard.
pub fn commit(criterion: &mut Criterion) {
    let group = &mut criterion.benchmark_group("core/round_trip_in_memory");
    for (name, shards) in [("1_shard", 1), ("1000_shards", 1000)] {
        for commands in [1, 1000] {
            let start = || start(shards, commands);
            measure(group, name, commands, start, |client| round_trip(client, commands));
        }
    }
}

/// Measures `work`, which handles `elements` commands or records on a cluster from `start`.
pub fn measure<H, R>(
    group: &mut BenchmarkGroup<'_, WallTime>,
    name: &str,
    elements: u32,
    start: impl Fn() -> (MemoryCluster, H),
    work: impl Fn(&H) -> R,
) {
    group.throughput(Throughput::Elements(elements.into()));
    let (mut cluster, mut left) = (None, 0);
    group.bench_function(BenchmarkId::new(name, elements), |bencher| {
        bencher.iter_custom(|iterations| {
            let mut spent = Duration::ZERO;
            for _ in 0..iterations {
                // The log is never trimmed, so replace the cluster to limit its memory.
                if left == 0 {
                    (cluster, left) = (None, (250_000 / elements).min(10_000));
                }
                left -= 1;
                let (_, handle) = cluster.get_or_insert_with(&start);
                let before = Instant::now();
                work(handle);
                spent += before.elapsed();
            }
            spent
        });
    });
}

/// Starts a cluster, and asserts that a round trip spreads its commands over the shards.
fn start(shards: u32, commands: u32) -> (MemoryCluster, Client) {
    let kind = Kind::bytes(|_| Counter::default()).without_sessions();
    let app = App::new().fixed("counter", kind, shards);
    let cluster = MemoryCluster::builder().nodes(1).start_app(&app).expect("a cluster in memory");
    let client = cluster.client();
    assert_eq!(round_trip(&client, commands), u64::from(commands.div_ceil(shards)));
    (cluster, client)
}

/// Proposes `commands` commands at once and waits for all of them. Returns the highest count that a
/// shard replied with.
fn round_trip(client: &Client, commands: u32) -> u64 {
    let propose = |number| client.propose(ShardId(number % client.shards()), VALUE);
    let pending: Vec<_> = (0..commands).map(propose).collect();
    let counts = pending.into_iter().map(|it| it.wait().expect("a commit").reply.get_u64());
    counts.max().expect("at least one command")
}
