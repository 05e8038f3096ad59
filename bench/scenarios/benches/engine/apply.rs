//! Applying committed entries one by one, as a leader does to answer each of them, and as a run, as
//! a follower does.

use std::cell::LazyCell;
use std::hint::black_box;

use coracle::StateMachine;
use coracle::batch::Payloads;
use coracle_server::KvSessions;
use criterion::{BenchmarkId, Criterion, Throughput};

use crate::machines::{Applier, Counter, RUN, VALUE, assert_has_all_keys, sets};

type Method = fn(&mut Applier, &mut dyn StateMachine, &Payloads);

/// Measures applying 512 entries. `counter` shows the cost of the calls alone. `kv_set` overwrites
/// keys in a shard of the key-value server, with all its layers.
pub fn apply(criterion: &mut Criterion) {
    let methods: [(&str, Method); 2] =
        [("one_by_one", Applier::one_by_one), ("as_run", Applier::as_run)];
    let mut benchmarks = criterion.benchmark_group("apply/512_entries");
    benchmarks.throughput(Throughput::Elements(RUN));
    let runs = LazyCell::new(sets);
    for (name, method) in methods {
        benchmarks.bench_function(BenchmarkId::new("counter", name), |bencher| {
            let run: Payloads = (0..RUN).map(|_| VALUE).collect();
            let (mut applier, mut counter) = (Applier::default(), Counter::default());
            method(&mut applier, &mut counter, &run);
            assert_eq!(counter.count, RUN);
            // A replica knows only the trait, so the compiler must not inline the calls here.
            bencher.iter(|| black_box(method)(&mut applier, &mut counter, &run));
        });

        let mut filled = LazyCell::new(|| {
            let (mut applier, mut shard) = (Applier::default(), KvSessions::default());
            runs.iter().for_each(|run| method(&mut applier, &mut shard, run));
            assert_has_all_keys(&shard);
            (applier, shard, runs.iter().cycle())
        });
        benchmarks.bench_function(BenchmarkId::new("kv_set", name), |bencher| {
            let (applier, shard, runs) = &mut *filled;
            bencher.iter(|| method(applier, shard, runs.next().expect("it never ends")));
        });
    }
    benchmarks.finish();
}
