//! Durable writes to the real log, on a core and on the disk that holds Cargo's target directory.

use std::cell::LazyCell;
use std::path::PathBuf;
use std::sync::mpsc;
use std::time::{Duration, Instant};

use coracle::wal::{self, CoreSpec, CoreThread, RecordView, UringOptions, spawn_core};
use coracle_io::runtime::preflight::{self, Io};
use criterion::{BenchmarkId, Criterion, SamplingMode, Throughput};
use futures_channel::mpsc::{UnboundedReceiver, UnboundedSender, unbounded};
use futures_util::StreamExt;
use tempfile::TempDir;

use crate::records::{options, write};

/// Measures the time from the first append of a batch until all its records are durable. One batch
/// is in flight at a time. The name of the group says so if the host denies io_uring.
pub fn append(criterion: &mut Criterion) {
    let mut benchmarks = criterion.benchmark_group(match preflight::io() {
        Io::Rings => "wal/io_uring_to_durable",
        Io::Threads => "wal/threads_to_durable",
    });
    benchmarks.sampling_mode(SamplingMode::Flat);
    let core = LazyCell::new(LogCore::start);
    for (records, bytes) in [(1, 128), (512, 128), (512, 1024)] {
        benchmarks.throughput(Throughput::Elements(records));
        let id = BenchmarkId::from_parameter(format!("{records}x{bytes}"));
        benchmarks.bench_function(id, |bencher| {
            let core = &*core;
            bencher.iter_custom(|batches| core.measure(Sample { batches, records, bytes }));
        });
    }
    benchmarks.finish();
}

/// The writes of one measurement.
struct Sample {
    batches: u64,
    /// Number of records per batch.
    records: u64,
    /// Size of each record.
    bytes: usize,
}

/// A core that owns a log, and measures one sample at a time.
struct LogCore {
    samples: UnboundedSender<Sample>,
    times: mpsc::Receiver<Duration>,
    /// `None` once the thread has been joined.
    thread: Option<CoreThread<()>>,
    _dir: TempDir,
}

impl LogCore {
    fn start() -> Self {
        // The system's temporary directory is often in memory.
        let dir = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).expect("a directory");
        let ((samples, queue), (report, times)) = (unbounded(), mpsc::channel());
        let path = dir.path().to_owned();
        let thread = spawn_core(CoreSpec::new("log"), move |_| serve(path, queue, report));
        Self { samples, times, thread: Some(thread.expect("a core")), _dir: dir }
    }

    fn measure(&self, sample: Sample) -> Duration {
        self.samples.unbounded_send(sample).expect("a running core");
        self.times.recv().expect("a running core")
    }
}

impl Drop for LogCore {
    fn drop(&mut self) {
        // The log must be closed before its directory is removed.
        self.samples.close_channel();
        drop(self.thread.take().map(CoreThread::join));
    }
}

async fn serve(dir: PathBuf, mut queue: UnboundedReceiver<Sample>, report: mpsc::Sender<Duration>) {
    let mut ignore = |_: RecordView<'_>| {};
    let opened = wal::open(&dir, UringOptions::default(), options(), &mut ignore).await;
    let (log, _) = opened.expect("a new log");
    // A new segment is first filled with zeros. Write until segments are reused, as in a log that
    // has run for a while.
    while log.stats().segments_trimmed <= log.stats().segments_filled + 1 {
        write(&log, 512, &[7; 4096]).await;
        log.trim(log.durable());
    }
    while let Some(Sample { batches, records, bytes }) = queue.next().await {
        let (body, before, start) = (vec![7; bytes], log.stats(), Instant::now());
        for _ in 0..batches {
            write(&log, records, &body).await;
            log.trim(log.durable());
        }
        let (took, after) = (start.elapsed(), log.stats());
        assert_eq!(after.records - before.records, batches * records);
        assert!(after.durable_writes - before.durable_writes >= batches);
        report.send(took).expect("a waiting benchmark");
    }
    log.close().await;
}
