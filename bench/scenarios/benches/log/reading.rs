//! Reading and recovering a log on an in-memory disk, which shows their processor time.
//! `coracle-bench scenario recovery` measures both on a real disk.

use std::cell::LazyCell;
use std::hint::black_box;
use std::pin::pin;

use coracle_wal::mem::{MemDisk, run_to_end};
use coracle_wal::{Driver, Lsn, RecordView, Recovery, Wal};
use criterion::{BatchSize, BenchmarkId, Criterion, SamplingMode, Throughput};
use futures_util::future::select;

use crate::records::{options, write};

/// Size of all records in the log, without their headers. A debug build only tests the benchmarks,
/// so one batch of the largest records is enough.
const PAYLOAD_BYTES: usize = if cfg!(debug_assertions) { 2 << 20 } else { 16 << 20 };
const RECORDS_PER_BATCH: usize = 512;

/// Measures two passes over all records, each of which verifies the checksums. `read` uses a
/// `LogReader`, as a leader does for a follower that is far behind. `recover` opens the log after a
/// power failure, replays it without summaries, and starts a new segment.
pub fn read_and_recover(criterion: &mut Criterion) {
    let mut benchmarks = criterion.benchmark_group("wal/16_mib_in_memory");
    benchmarks.throughput(Throughput::Bytes(PAYLOAD_BYTES as u64));
    benchmarks.sampling_mode(SamplingMode::Flat).sample_size(30);
    for bytes in [128, 4096] {
        let disk = LazyCell::new(|| written_disk(bytes));
        let after_crash = || disk.crash(&mut |_| 0);

        let wal = LazyCell::new(|| {
            let (wal, driver, _) = open(after_crash(), &mut |_| {});
            assert_eq!(read(&wal), PAYLOAD_BYTES);
            (wal, driver)
        });
        benchmarks.bench_function(BenchmarkId::new("read", bytes), |bencher| {
            let (wal, _) = &*wal;
            bencher.iter(|| read(wal));
        });

        benchmarks.bench_function(BenchmarkId::new("recover", bytes), |bencher| {
            let recover = |disk| {
                let mut replayed = 0;
                let opened = open(disk, &mut |record| replayed += record.payload.len());
                assert_eq!(replayed, PAYLOAD_BYTES);
                opened
            };
            bencher.iter_batched(after_crash, recover, BatchSize::PerIteration);
        });
    }
    benchmarks.finish();
}

fn open(
    disk: MemDisk,
    mut replay: &mut dyn FnMut(RecordView<'_>),
) -> (Wal<MemDisk>, Driver<MemDisk>, Recovery) {
    run_to_end(Wal::open(disk, options(), &mut replay)).expect("an undamaged log")
}

/// Returns a disk with a log of durable records of `bytes` bytes each. The log was not closed.
fn written_disk(bytes: usize) -> MemDisk {
    let (disk, body) = (MemDisk::new(), vec![7; bytes]);
    let (wal, driver, _) = open(disk.clone(), &mut |_| {});
    let fill = async {
        for _ in 0..PAYLOAD_BYTES / bytes / RECORDS_PER_BATCH {
            write(&wal, RECORDS_PER_BATCH as u64, &body).await;
        }
    };
    run_to_end(select(pin!(fill), pin!(driver.run())));
    disk
}

/// Reads all records, and returns their total size.
fn read(wal: &Wal<MemDisk>) -> usize {
    run_to_end(async {
        let (mut reader, mut bytes) = (wal.reader(Lsn(0)), 0);
        while let Some(batch) = reader.next().await.expect("an undamaged log") {
            bytes += batch.records().map(|record| black_box(record).payload.len()).sum::<usize>();
        }
        bytes
    })
}
