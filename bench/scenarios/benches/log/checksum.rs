//! The checksum of the log's batches and of the chunks of snapshots.

use std::hint::black_box;

use criterion::{BenchmarkId, Criterion, Throughput};

/// Measures CRC-32 over a small record, a block and a chunk.
pub fn crc32(criterion: &mut Criterion) {
    let mut benchmarks = criterion.benchmark_group("checksum/crc32");
    for bytes in [128, 4096, 1 << 20] {
        benchmarks.throughput(Throughput::Bytes(bytes as u64));
        benchmarks.bench_function(BenchmarkId::from_parameter(bytes), |bencher| {
            let checksum = |data: &[u8]| crc32fast::hash(black_box(data));
            let mut data = vec![7; bytes];
            let before = checksum(&data);
            data[bytes - 1] = 8;
            assert_ne!(checksum(&data), before, "the checksum covers the last byte");
            bencher.iter(|| checksum(&data));
        });
    }
    benchmarks.finish();
}
