//! Packing commands into a [`Batch`], and unpacking a batch that arrived from a client.

use std::hint::black_box;

use bytes::BytesMut;
use coracle_base::collections::payloads::put_packed;
use coracle_engine::call::batch::seal;
use coracle_engine::{Batch, Replies, SealedBatch};
use criterion::{BenchmarkId, Criterion, Throughput};

const COMMANDS: usize = 512;
const COMMAND_BYTES: [usize; 3] = [16, 128, 1024];

fn batch_of(command: &[u8]) -> SealedBatch {
    let mut batch = Batch::with_capacity(COMMANDS, COMMANDS * command.len());
    (0..COMMANDS).for_each(|_| batch.push(black_box(command)));
    seal(batch).expect("within the limits")
}

/// Measures allocating, filling, sealing and dropping a batch.
pub fn encode(criterion: &mut Criterion) {
    let mut benchmarks = criterion.benchmark_group("batch/encode_512_commands");
    benchmarks.throughput(Throughput::Elements(COMMANDS as u64));
    for bytes in COMMAND_BYTES {
        benchmarks.bench_function(BenchmarkId::from_parameter(bytes), |bencher| {
            let command = vec![7; bytes];
            assert!(batch_of(&command).commands().iter().eq([&command[..]; COMMANDS]));
            bencher.iter(|| batch_of(&command));
        });
    }
    benchmarks.finish();
}

/// Measures validating a packed batch, and then finding each of its commands.
pub fn decode(criterion: &mut Criterion) {
    let mut benchmarks = criterion.benchmark_group("batch/decode_512_commands");
    benchmarks.throughput(Throughput::Elements(COMMANDS as u64));
    for bytes in COMMAND_BYTES {
        benchmarks.bench_function(BenchmarkId::from_parameter(bytes), |bencher| {
            let mut packed = BytesMut::new();
            put_packed(batch_of(&vec![7; bytes]).commands(), &mut packed);
            let packed = packed.freeze();
            let decode = || {
                let packed = black_box(packed.clone());
                let batch = SealedBatch::from_packed(COMMANDS as u32, packed, Replies::None);
                batch.expect("a valid batch").commands().iter().map(<[u8]>::len).sum::<usize>()
            };
            assert_eq!(decode(), COMMANDS * bytes);
            bencher.iter(decode);
        });
    }
    benchmarks.finish();
}
