//! The calls that users make, on a [`MemoryCluster`] of one node: typed calls, the store and feeds.
//!
//! The Raft log is in memory. The store and the feed have files in a temporary directory.

use std::fmt::Debug;

use coracle::store::KeyRange;
use coracle::testing::MemoryCluster;
use coracle::{App, Context, Kind, Log, Machine, Protocol, Shard, Start, Store, Tables};
use criterion::Criterion;

use crate::machines::VALUE;
use crate::turns::measure;

/// Concurrent calls of one iteration. A debug build only tests the benchmarks, and needs few.
pub const CALLS: u32 = if cfg!(debug_assertions) { 10 } else { 1000 };

#[derive(Default, serde::Serialize, serde::Deserialize)]
struct Sum(u64);

impl Machine for Sum {
    type Command = u64;
    type Query = ();
    type Reply = u64;
    type Error = String;

    fn apply(&mut self, _: &mut Context<Self>, amount: u64) -> Result<u64, String> {
        self.0 += amount;
        Ok(self.0)
    }

    fn query(&self, _: &Tables, (): ()) -> Result<u64, String> {
        Ok(self.0)
    }
}

/// Measures typed writes and queries, alone and many at once.
pub fn typed(criterion: &mut Criterion) {
    let group = &mut criterion.benchmark_group("typed");
    let start = || start::<Sum>(Kind::of::<Sum>());
    for calls in [1, CALLS] {
        measure(group, "write", calls, start, |sum| {
            assert!(at_once(calls, |_| sum.write(&1)).all(|call| call.wait().is_ok()));
        });
        measure(group, "read", calls, start, |sum| {
            assert!(at_once(calls, |_| sum.read(&())).all(|call| call.wait().is_ok()));
        });
    }
}

/// Measures the store with so few keys that it reads none from its files.
pub fn store(criterion: &mut Criterion) {
    let group = &mut criterion.benchmark_group("store");
    let put = |store: &Shard<Store>| {
        let mut calls = at_once(CALLS, |key| store.put(key.to_be_bytes(), VALUE));
        assert!(calls.all(|call| call.wait().is_ok()));
    };
    let filled = || {
        let (cluster, store) = start(Store::new());
        put(&store);
        (cluster, store)
    };
    measure(group, "put", CALLS, filled, put);
    measure(group, "get", CALLS, filled, |store| {
        let mut calls = at_once(CALLS, |key| store.get(key.to_be_bytes()));
        assert!(calls.all(|call| call.wait().expect("a read").is_some()));
    });
    measure(group, "scan", CALLS, filled, |store| {
        let pairs = store.scan(KeyRange::all(), CALLS as usize).wait().expect("a scan");
        assert_eq!(pairs.len(), CALLS as usize);
    });
}

/// Measures appending records to a log, and reading them from the first one on.
pub fn feed(criterion: &mut Criterion) {
    let group = &mut criterion.benchmark_group("feed");
    let append = |log: &Shard<Log>| {
        assert!(at_once(CALLS, |_| log.write(VALUE)).all(|call| call.wait().is_ok()));
    };
    let filled = || {
        let (cluster, log) = start(Log::new());
        append(&log);
        (cluster, log)
    };
    measure(group, "append", CALLS, filled, append);
    measure(group, "read", CALLS, filled, |log| {
        let (mut from, mut left) = (Start::First, CALLS as usize);
        while left > 0 {
            let events = log.read_feed(from).wait().expect("a read");
            from = events.last().expect("a record").position().into();
            left -= events.len();
        }
    });
}

/// Starts a cluster with one shard of `kind`.
pub fn start<K: Protocol<Refusal: Debug>>(kind: impl Into<Kind>) -> (MemoryCluster, Shard<K>) {
    let app = App::new().fixed("bench", kind, 1);
    let cluster = MemoryCluster::builder().nodes(1).start_app(&app).expect("a cluster in memory");
    let shard = cluster.client().shard(0).wait().expect("the fixed shard");
    (cluster, shard)
}

/// Starts all calls before it returns the first.
pub fn at_once<C>(calls: u32, call: impl Fn(u32) -> C) -> impl Iterator<Item = C> {
    Vec::from_iter((0..calls).map(call)).into_iter()
}
