//! The turns of a real core with 1 and with 1,000 shards, in a [`MemoryCluster`] of one node.
//!
//! An iteration is a round trip, not a single turn. It includes the client, the hand-over between
//! the benchmark's thread and the cluster's thread, and the turns that append the commands to a log
//! in memory and then commit, apply and answer them. There are no peers, sockets or files. Compare
//! the two numbers of shards to see what the core spends per shard.

use std::cell::LazyCell;

use bytes::Buf;
use coracle::testing::MemoryCluster;
use coracle::{Client, ShardId};
use criterion::{BenchmarkId, Criterion, Throughput};

use crate::machines::{Counter, VALUE};

/// Measures committing one command while any other shards are idle, and 1,000 concurrent commands
/// that are spread evenly over the shards. The client keeps at most 512 in flight to one shard.
pub fn commit(criterion: &mut Criterion) {
    let mut benchmarks = criterion.benchmark_group("core/round_trip_in_memory");
    for (name, shards) in [("1_shard", 1), ("1000_shards", 1000)] {
        let cluster = LazyCell::new(|| {
            let builder = MemoryCluster::builder().nodes(1).shards(shards);
            builder.start(|_| Box::new(Counter::default())).expect("a cluster in memory")
        });
        for commands in [1, 1000] {
            benchmarks.throughput(Throughput::Elements(commands.into()));
            let client = LazyCell::new(|| {
                let client = cluster.client();
                let before = round_trip(&client, commands);
                let per_shard = commands.div_ceil(shards).into();
                assert_eq!(round_trip(&client, commands) - before, per_shard);
                client
            });
            benchmarks.bench_function(BenchmarkId::new(name, commands), |bencher| {
                let client = &*client;
                bencher.iter(|| round_trip(client, commands));
            });
        }
    }
    benchmarks.finish();
}

/// Proposes `commands` commands at once and waits for all of them. Returns the highest count that a
/// shard replied with.
fn round_trip(client: &Client, commands: u32) -> u64 {
    let propose = |number| client.propose(ShardId(number % client.shards()), VALUE);
    let pending: Vec<_> = (0..commands).map(propose).collect();
    let counts = pending.into_iter().map(|it| it.wait().expect("a commit").reply.get_u64());
    counts.max().expect("at least one command")
}
