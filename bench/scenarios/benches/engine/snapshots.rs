//! Writing and restoring a snapshot of a shard of the key-value server, on an in-memory disk.

use std::cell::LazyCell;

use coracle::snapshot::{ChunkSink, Restore};
use coracle::{LogIndex, NodeId, ShardId, StateMachine, Term};
use coracle_engine::snapshot::{SnapshotId, SnapshotStore};
use coracle_raft::membership::Configuration;
use coracle_server::KvSessions;
use coracle_wal::mem::{MemDisk, run_to_end};
use criterion::{BatchSize, Criterion, SamplingMode, Throughput};

use crate::machines::{Applier, KEYS, VALUE, assert_has_all_keys, sets};

const ID: SnapshotId = SnapshotId { shard: ShardId(0), index: LogIndex(KEYS), term: Term(1) };

/// Measures both directions through a [`SnapshotStore`]. `write` serialises all keys into chunks,
/// and stores them with their checksums and the manifest. `restore` reads the manifest, verifies
/// each chunk, and fills an empty shard.
pub fn write_and_restore(criterion: &mut Criterion) {
    let mut benchmarks = criterion.benchmark_group("snapshot/kv_in_memory");
    benchmarks.throughput(Throughput::Elements(KEYS)).sampling_mode(SamplingMode::Flat);
    let mut shard = LazyCell::new(|| {
        let (mut applier, mut shard) = (Applier::default(), KvSessions::default());
        sets().iter().for_each(|run| applier.as_run(&mut shard, run));
        shard
    });
    benchmarks.bench_function("write", |bencher| {
        let shard = &mut *shard;
        let routine = |disk: &mut MemDisk| run_to_end(write(shard, disk));
        bencher.iter_batched_ref(MemDisk::new, routine, BatchSize::PerIteration);
    });
    let disk = LazyCell::new(|| {
        let disk = MemDisk::new();
        run_to_end(write(&mut shard, &disk));
        // Keep only the durable contents.
        disk.crash(&mut |_| 0)
    });
    benchmarks.bench_function("restore", |bencher| {
        let disk = &*disk;
        let routine = |shard: &mut KvSessions| run_to_end(restore(shard, disk));
        bencher.iter_batched_ref(KvSessions::default, routine, BatchSize::PerIteration);
    });
    benchmarks.finish();
}

async fn open(disk: &MemDisk) -> SnapshotStore<MemDisk> {
    SnapshotStore::open(disk.clone(), [1; 16]).await.expect("a working disk").0
}

async fn write(shard: &mut KvSessions, disk: &MemDisk) {
    let mut writer = open(disk).await.create(ID).await.expect("a new snapshot");
    let (mut stream, mut has_more) = (shard.snapshot().expect("a snapshot"), true);
    while has_more {
        let mut buf = writer.buffer();
        let mut chunk = ChunkSink::new(&mut buf);
        has_more = stream.fill(&mut chunk).expect("a chunk");
        if let len @ 1.. = chunk.len() {
            writer.put(buf, len).await.expect("a working disk");
        }
    }
    let voters = Configuration::of_voters([NodeId(1)]).expect("one voter");
    let manifest = writer.finish(voters).await.expect("a working disk");
    let bytes: u64 = manifest.chunks.iter().map(|chunk| u64::from(chunk.bytes)).sum();
    assert!(bytes > KEYS * VALUE.len() as u64, "the snapshot has only {bytes} bytes");
}

async fn restore(shard: &mut KvSessions, disk: &MemDisk) {
    let mut chunks = open(disk).await.reader(ID).await.expect("a snapshot").sequential(0);
    shard.restore(Restore::Begin).expect("an empty shard");
    while let Some(chunk) = chunks.next().await {
        let chunk = chunk.expect("a matching checksum");
        shard.restore(Restore::Chunk(chunk.bytes())).expect("a valid chunk");
    }
    shard.restore(Restore::End).expect("a complete snapshot");
    assert_has_all_keys(shard);
}
