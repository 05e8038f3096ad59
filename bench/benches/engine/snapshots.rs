//! Taking and restoring a snapshot of a shard of the key-value server, without files.

use std::cell::LazyCell;

use coracle::StateMachine;
use coracle::server::KvSessions;
use coracle::snapshot::{ChunkSink, restore_chunks, snapshot_chunks};
use coracle_engine::limits::SNAPSHOT_CHUNK_BYTES_MAX;
use coracle_wal::AlignedBuf;
use criterion::{BatchSize, Criterion, SamplingMode, Throughput};

use crate::machines::{Applier, KEYS, VALUE, assert_has_all_keys, sets};

fn filled_shard() -> KvSessions {
    let (mut applier, mut shard) = (Applier::default(), KvSessions::default());
    sets().iter().for_each(|run| applier.as_run(&mut shard, run));
    shard
}

/// Measures writing all keys into chunks, while no entries are applied.
pub fn take(criterion: &mut Criterion) {
    let mut benchmarks = criterion.benchmark_group("snapshot/take");
    benchmarks.throughput(Throughput::Elements(KEYS)).sampling_mode(SamplingMode::Flat);
    let mut state = LazyCell::new(|| {
        let (mut shard, mut buf) = (filled_shard(), AlignedBuf::zeroed(SNAPSHOT_CHUNK_BYTES_MAX));
        let bytes = fill_chunks(&mut shard, &mut buf);
        assert!(bytes > KEYS as usize * VALUE.len(), "the snapshot has only {bytes} bytes");
        (shard, buf)
    });
    benchmarks.bench_function("kv", |bencher| {
        let (shard, buf) = &mut *state;
        bencher.iter(|| fill_chunks(shard, buf));
    });
    benchmarks.finish();
}

/// Writes each chunk of a snapshot into `buf`, and returns their total size.
fn fill_chunks(shard: &mut KvSessions, buf: &mut AlignedBuf) -> usize {
    let mut stream = shard.snapshot().expect("a snapshot");
    let mut bytes = 0;
    loop {
        let mut chunk = ChunkSink::new(buf);
        let has_more = stream.fill(&mut chunk).expect("a chunk");
        bytes += chunk.len();
        if !has_more {
            return bytes;
        }
    }
}

/// Measures restoring all keys into an empty shard.
pub fn restore(criterion: &mut Criterion) {
    let mut benchmarks = criterion.benchmark_group("snapshot/restore");
    benchmarks.throughput(Throughput::Elements(KEYS)).sampling_mode(SamplingMode::Flat);
    let chunks = LazyCell::new(|| {
        let (mut shard, mut restored) = (filled_shard(), KvSessions::default());
        let chunks = shard.snapshot().and_then(snapshot_chunks).expect("a snapshot");
        restore_chunks(&mut restored, &chunks).expect("a valid snapshot");
        assert_has_all_keys(&restored);
        chunks
    });
    benchmarks.bench_function("kv", |bencher| {
        let chunks = &*chunks;
        bencher.iter_batched_ref(
            KvSessions::default,
            |shard| restore_chunks(shard, chunks).expect("a valid snapshot"),
            BatchSize::PerIteration,
        );
    });
    benchmarks.finish();
}
