//! The scenario `recovery`: measures how fast a log is read back, compared with the raw device in
//! the same run.
//!
//! One core writes a log and exits without closing it. Four methods then take turns. **raw** reads
//! the log's files directly through io_uring, with sixteen reads of one MiB in flight. **open** is
//! [`Wal::open`] with every record passed to a visitor. **summaries** is the same with a visitor
//! that accepts the summaries of sealed segments. **reader** is a
//! [`LogReader`](coracle_wal::LogReader) from the first record to the last.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use clap::Args;
use coracle_base::env::Env;
use coracle_bench::files;
use coracle_bench::flame::CORE_THREAD;
use coracle_bench::frame::{self, Fallible};
use coracle_bench::interrupt::interruptible;
use coracle_bench::report::{self, Progress, Table};
use coracle_bench::scratch::{FileArgs, scratch};
use coracle_io::runtime::{CoreSpec, GlommioEnv, preflight, spawn_core};
use coracle_io::uring::{UringDisk, UringOptions};
use coracle_wal::limits::BATCH_BYTES_MAX;
use coracle_wal::{AppendError, Options, Record, RecordView, Replay, SegmentInfo, Wal};
use serde::Serialize;

use super::wal::raw;

/// Measures how fast a log is opened and read.
#[derive(Args, Clone, Debug)]
pub struct RecoveryArgs {
    #[command(flatten)]
    files: FileArgs,
    /// MiB of records in the log
    #[arg(long, default_value_t = 1024, value_parser = clap::value_parser!(u64).range(1..=1 << 24))]
    mib: u64,
    /// Size of a record's payload in bytes
    #[arg(long, default_value_t = 4096, value_parser = clap::value_parser!(u64).range(0..=BATCH_BYTES_MAX as u64))]
    record_bytes: u64,
    /// Number of times to repeat each measurement
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..))]
    rounds: u32,
    /// Pin the core to this CPU
    #[arg(long)]
    cpu: Option<usize>,
}

impl RecoveryArgs {
    /// Returns the number of records in the log.
    fn records(&self) -> u64 {
        (self.mib << 20).div_ceil(self.record_bytes.max(1))
    }
}

/// The measurements of one method of reading the log.
#[derive(Clone, Debug, Default, Serialize)]
struct Layer {
    name: &'static str,
    /// Bytes read per round.
    bytes: u64,
    seconds: Vec<f64>,
}

impl Layer {
    fn add(&mut self, bytes: u64, took: Duration) {
        self.bytes = bytes;
        self.seconds.push(took.as_secs_f64());
    }

    fn median(&self) -> f64 {
        report::median(self.seconds.iter().copied()).unwrap_or_default().max(1e-9)
    }

    fn mib_per_s(&self) -> f64 {
        self.bytes as f64 / self.median() / (1 << 20) as f64
    }
}

/// Counts the replayed payload bytes, and optionally accepts summaries.
struct Visitor {
    summaries: bool,
    payload_bytes: u64,
}

impl Replay for Visitor {
    fn record(&mut self, record: RecordView<'_>) {
        self.payload_bytes += record.payload.len() as u64;
    }

    fn summary(&mut self, _: &SegmentInfo, _: &[u8]) -> bool {
        self.summaries
    }
}

/// Runs the scenario.
pub fn run(args: &RecoveryArgs) -> Fallible {
    frame::begin_in(&args.files.dir)?;
    preflight::prepare(1, coracle_io::runtime::IO_MEMORY_BYTES)?;
    let scratch = scratch(&args.files.dir)?;
    let spec = || CoreSpec::new(CORE_THREAD).pinned_to(args.cpu);
    let (path, arguments) = (scratch.path().to_owned(), args.clone());
    let writing = spawn_core(spec(), move |env| async move {
        interruptible(write(env, &path, &arguments)).await
    })?;
    let (path, arguments) = (scratch.path().to_owned(), args.clone());
    let (layers, ending) = match writing.join()? {
        Ok(()) => spawn_core(spec(), move |_| read_back(path, arguments))?.join()?,
        Err(error) => (Vec::new(), Err(error)),
    };
    print(&layers);
    frame::conclude(&layers, ending)
}

/// Writes the log and leaves it as a killed process would.
async fn write(env: GlommioEnv, dir: &Path, args: &RecoveryArgs) -> Fallible {
    let disk = UringDisk::open_with(dir, UringOptions::default()).await?;
    let mut visitor = Visitor { summaries: false, payload_bytes: 0 };
    let (wal, driver, _) = Wal::open(disk, Options::default(), &mut visitor).await?;
    env.spawn(async move {
        // Ignore the result: the log records any failure itself. The driver runs until the core
        // exits.
        let _ = driver.run().await;
    });
    let payload = vec![0x5a; args.record_bytes as usize];
    let record = [Record { stream: 1, kind: 1, head: &[], body: &payload }];
    let mut left = args.records();
    while left > 0 {
        match wal.append(&record) {
            Ok(_) => left -= 1,
            Err(AppendError::Full { .. }) => {
                wal.durable_beyond(wal.durable()).await?;
            }
            Err(error) => return Err(error.into()),
        }
        summarize(&wal);
    }
    while wal.backlog_bytes() > 0 {
        wal.durable_beyond(wal.durable()).await?;
    }
    while wal.stats().summaries + 1 < wal.stats().segments {
        if let Some(failure) = wal.failure() {
            return Err(failure.into());
        }
        summarize(&wal);
        env.sleep(Duration::from_millis(1)).await;
    }
    Ok(())
}

fn summarize(wal: &Wal<UringDisk>) {
    while let Some(segment) = wal.take_sealed() {
        wal.summarize(segment.sequence, vec![0; 4096]);
    }
}

/// Returns the methods that were measured at least once, and how the measurement ended.
async fn read_back(dir: PathBuf, args: RecoveryArgs) -> (Vec<Layer>, Fallible) {
    let names = ["raw", "open", "summaries", "reader"];
    let mut layers = names.map(|name| Layer { name, ..Layer::default() });
    let ending = interruptible(measure(&dir, &args, &mut layers)).await;
    (layers.into_iter().filter(|layer| !layer.seconds.is_empty()).collect(), ending)
}

async fn measure(dir: &Path, args: &RecoveryArgs, layers: &mut [Layer; 4]) -> Fallible {
    let disk = UringDisk::open_with(dir, UringOptions::default()).await?;
    let written = args.records() * args.record_bytes;
    let progress = Progress::new("reading", u64::from(args.rounds));
    for round in 0..args.rounds {
        let files = files::segments(dir)?;
        let start = Instant::now();
        let bytes = raw::read_files(&files, disk.is_direct())?;
        layers[0].add(bytes, start.elapsed());
        for (layer, summaries) in [(1, false), (2, true)] {
            let start = Instant::now();
            let mut visitor = Visitor { summaries, payload_bytes: 0 };
            let (wal, _, recovery) =
                Wal::open(disk.clone(), Options::default(), &mut visitor).await?;
            if !summaries && visitor.payload_bytes != written {
                let replayed = visitor.payload_bytes;
                return Err(
                    format!("the log replayed {replayed} bytes instead of {written}").into()
                );
            }
            layers[layer].add(recovery.bytes, start.elapsed());
            if !summaries {
                continue;
            }
            let (start, mut bytes) = (Instant::now(), 0);
            let mut reader = wal.reader(coracle_wal::Lsn(0));
            while let Some(batch) = reader.next().await? {
                bytes += batch.bytes() as u64;
            }
            layers[3].add(bytes, start.elapsed());
        }
        progress.step(u64::from(round) + 1, "rounds");
    }
    Ok(())
}

fn print(layers: &[Layer]) {
    let Some(raw) = layers.first().map(Layer::mib_per_s) else {
        return report::print("the log was not read\n");
    };
    let heads = ["", "MiB", "median s", "MiB/s", "of raw"];
    let mut table = Table::new("reading a log", &heads);
    for layer in layers {
        table.row([
            layer.name.to_owned(),
            (layer.bytes >> 20).to_string(),
            format!("{:.3}", layer.median()),
            format!("{:.0}", layer.mib_per_s()),
            format!("{:.0} %", 100.0 * layer.mib_per_s() / raw),
        ]);
    }
    table.print();
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use coracle_bench::testing::parse;

    use super::*;

    #[test]
    fn a_log_that_lost_its_records_has_no_replay_rate() {
        let dir = tempfile::tempdir().unwrap();
        let (path, args) = (dir.path().to_owned(), parse("test --dir . --mib 1".split(' ')));
        let core = spawn_core(CoreSpec::new("test"), move |_| read_back(path, args)).unwrap();
        let (layers, ending) = core.join().unwrap();
        assert!(ending.unwrap_err().to_string().contains("replayed 0 bytes"));
        assert!(layers.iter().all(|layer| layer.name == "raw"), "{layers:?}");
    }
}
