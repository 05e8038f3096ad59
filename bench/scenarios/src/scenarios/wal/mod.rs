//! The scenario `wal`: compares the raw device, a core's disk layer and the log in one run.
//!
//! The three layers repeatedly take turns at the same work, so that changes in machine speed cancel
//! out. **raw** is plain io_uring with a blocking wait, **disk** is [`UringDisk`] in a core's
//! executor, and **wal** is the log on that disk. An "idle" core does nothing else. A "busy" core
//! has a task that computes for 200 us between polls, like a core that applies entries.

mod log;
pub(crate) mod raw;
mod verdict;

use std::cell::Cell;
use std::io;
use std::path::Path;
use std::rc::Rc;
use std::time::{Duration, Instant};

use clap::Args;
use coracle_base::env::Env;
use coracle_bench::flame::CORE_THREAD;
use coracle_bench::frame::{self, Fallible};
use coracle_bench::interrupt::interruptible;
use coracle_bench::page;
use coracle_bench::report::{self, Progress, Table};
use coracle_bench::scratch::{FileArgs, scratch};
use coracle_io::runtime::{CoreSpec, GlommioEnv, preflight, spawn_core};
use coracle_io::uring::{DeviceFacts, SyncMethod, UringDisk, UringFile, UringOptions};
use coracle_wal::{Disk, DiskFile, OpenMode};
use hdrhistogram::Histogram;
use serde::Serialize;

use self::log::Log;
use self::raw::RawDevice;
use self::verdict::{MethodFigures, verdict};

/// How long a busy core computes between I/O polls.
const COMPUTE: Duration = Duration::from_micros(200);

/// Measures durable writes on the raw disk and through the log.
#[derive(Args, Clone, Debug)]
pub struct WalArgs {
    #[command(flatten)]
    files: FileArgs,
    /// How durable writes reach the device: auto, linked, dsync, buffered-none
    #[arg(long, default_value_t)]
    sync_method: SyncMethod,
    /// Pin the core to this CPU
    #[arg(long)]
    cpu: Option<usize>,
    /// Microseconds to poll for completions before sleeping
    #[arg(long, default_value_t = 0)]
    spin_us: u64,
    /// Measure only the rows whose name contains this
    #[arg(long, value_parser = parse_only)]
    only: Option<String>,
    /// Run for a few seconds instead of about a minute
    #[arg(long)]
    quick: bool,
}

fn parse_only(part: &str) -> Result<String, String> {
    if CASES.iter().any(|case| case.name.contains(part)) {
        return Ok(part.to_owned());
    }
    Err(format!("no row has such a name; the rows are {:?}", CASES.map(|case| case.name)))
}

/// Whether the core also computes while it does I/O.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
enum Mode {
    Idle,
    Busy,
}

/// The workload of one result row.
#[derive(Clone, Copy, Debug)]
struct Case {
    name: &'static str,
    /// The size of a raw write, and the number in flight.
    raw_bytes: usize,
    raw_depth: usize,
    /// The payload size of a record, and the number in flight.
    record_bytes: usize,
    records: usize,
    /// Bytes counted per record when computing MiB/s: either the size of the batch that the record
    /// fills, or its payload size.
    counted: usize,
    mode: Mode,
}

/// Returns a case in which each record, with the log's overhead, fills one batch of `bytes`.
const fn batches(name: &'static str, bytes: usize, depth: usize, mode: Mode) -> Case {
    let record_bytes = bytes - log::BATCH_OVERHEAD_BYTES;
    Case {
        name,
        raw_bytes: bytes,
        raw_depth: depth,
        record_bytes,
        records: depth,
        counted: bytes,
        mode,
    }
}

/// Returns a case with many small records in flight. Raw writes have the same total size and run
/// one at a time.
const fn records(name: &'static str, bytes: usize, count: usize, mode: Mode) -> Case {
    Case {
        name,
        raw_bytes: (bytes * count).next_multiple_of(4096),
        raw_depth: 1,
        record_bytes: bytes,
        records: count,
        counted: bytes,
        mode,
    }
}

const CASES: [Case; 10] = [
    batches("4 KiB, depth 1", 4 << 10, 1, Mode::Idle),
    batches("4 KiB, depth 1, busy", 4 << 10, 1, Mode::Busy),
    batches("4 KiB, depth 2", 4 << 10, 2, Mode::Idle),
    batches("64 KiB, depth 1", 64 << 10, 1, Mode::Idle),
    batches("64 KiB, depth 2", 64 << 10, 2, Mode::Idle),
    batches("64 KiB, depth 2, busy", 64 << 10, 2, Mode::Busy),
    records("1 KiB x 64 in flight", 1 << 10, 64, Mode::Idle),
    records("1 KiB x 1024 in flight", 1 << 10, 1024, Mode::Idle),
    records("128 B x 1024 in flight", 128, 1024, Mode::Idle),
    records("128 B x 1024 in flight, busy", 128, 1024, Mode::Busy),
];

/// The measurements of one layer (raw device, disk or log) over one or more rounds.
#[derive(Clone, Debug)]
struct Sample {
    latency_ns: Histogram<u64>,
    bytes: u64,
    elapsed: Duration,
}

impl Sample {
    fn new() -> Self {
        let latency_ns = Histogram::new_with_bounds(1, 60_000_000_000, 3);
        let latency_ns = latency_ns.expect("one nanosecond to a minute are valid bounds");
        Self { latency_ns, bytes: 0, elapsed: Duration::ZERO }
    }

    fn record(&mut self, latency: Duration, bytes: u64) {
        self.record_many(latency, bytes, 1);
    }

    fn record_many(&mut self, latency: Duration, bytes_each: u64, count: u64) {
        self.latency_ns.saturating_record_n(latency.as_nanos() as u64, count);
        self.bytes += bytes_each * count;
    }

    fn add(&mut self, other: &Sample) {
        self.latency_ns.add(&other.latency_ns).expect("all histograms have the same bounds");
        self.bytes += other.bytes;
        self.elapsed += other.elapsed;
    }

    fn us(&self, quantile: f64) -> f64 {
        self.latency_ns.value_at_quantile(quantile) as f64 / 1e3
    }

    fn figures(&self) -> Figures {
        let seconds = self.elapsed.as_secs_f64().max(1e-9);
        Figures {
            p50_us: self.us(0.5),
            p99_us: self.us(0.99),
            p999_us: self.us(0.999),
            max_us: self.latency_ns.max() as f64 / 1e3,
            mib_per_s: self.bytes as f64 / seconds / (1 << 20) as f64,
            per_s: self.latency_ns.len() as f64 / seconds,
        }
    }
}

/// The results of one layer (raw device, disk or log) for one workload.
#[derive(Clone, Copy, Debug, Serialize)]
struct Figures {
    p50_us: f64,
    p99_us: f64,
    p999_us: f64,
    max_us: f64,
    mib_per_s: f64,
    per_s: f64,
}

#[derive(Clone, Debug, Serialize)]
struct Row {
    case: &'static str,
    raw: Figures,
    disk: Figures,
    wal: Figures,
    /// The log's throughput divided by that of the raw device.
    wal_to_raw: f64,
    /// The log's median latency minus that of the raw device.
    p50_over_raw_us: f64,
}

#[derive(Clone, Debug, Serialize)]
struct Report {
    device: DeviceFacts,
    sync: String,
    o_direct: bool,
    rows: Vec<Row>,
    methods: Vec<MethodFigures>,
    verdict: Vec<String>,
}

/// The measurements so far.
#[derive(Default)]
struct Measured {
    sync: String,
    o_direct: bool,
    /// The samples of the three layers, for each case that has completed a round.
    cases: Vec<(Case, [Sample; 3])>,
    methods: Vec<MethodFigures>,
}

/// Runs the scenario.
pub fn run(args: &WalArgs) -> Fallible {
    frame::begin_in(&args.files.dir)?;
    preflight::prepare(1, coracle_io::runtime::IO_MEMORY_BYTES)?;
    let scratch = scratch(&args.files.dir)?;
    let device = DeviceFacts::of(scratch.path())?;
    let (spec, path) = (CoreSpec::new(CORE_THREAD).pinned_to(args.cpu), scratch.path().to_owned());
    let arguments = args.clone();
    let core = spawn_core(spec, move |env| async move {
        let mut measured = Measured::default();
        let ending = interruptible(measure(env, &path, &arguments, &mut measured)).await;
        (measured, ending)
    })?;
    let (Measured { sync, o_direct, cases, methods }, ending) = core.join()?;
    for (case, samples) in &cases {
        for (layer, sample) in ["raw", "disk", "wal"].into_iter().zip(samples) {
            page::distribution(case.name, layer, &sample.latency_ns);
        }
    }
    let rows = cases.iter().map(|(case, samples)| row_of(case, samples)).collect();
    let verdict = match ending {
        Ok(()) => verdict(&device, &methods),
        Err(_) => vec!["none, because the run ended early".to_owned()],
    };
    let report = Report { device, sync, o_direct, rows, methods, verdict };
    print(&report);
    frame::conclude(&report, ending)
}

async fn measure(env: GlommioEnv, dir: &Path, args: &WalArgs, measured: &mut Measured) -> Fallible {
    let options =
        UringOptions { sync_method: args.sync_method, spin: Duration::from_micros(args.spin_us) };
    let disk = UringDisk::open_with(dir, options).await?;
    (measured.sync, measured.o_direct) = (disk.sync_choice().reason.clone(), disk.is_direct());
    let mut raw = RawDevice::new(&dir.join("raw"), disk.sync_choice().method, disk.is_direct())?;
    let file = disk.open("raw", OpenMode::Existing).await?;
    let (round, rounds) = if args.quick { (0.1, 2) } else { (0.4, 5) };
    let time = Duration::from_secs_f64(round);
    let wanted = |case: &Case| args.only.as_ref().is_none_or(|part| case.name.contains(part));
    let cases: Vec<Case> = CASES.into_iter().filter(wanted).collect();
    let progress = Progress::new("wal", cases.len() as u64);
    let log = Log::open(&env, &dir.join("log"), options).await?;
    if !args.quick {
        log.warm_up().await?;
    }
    for (at, case) in cases.into_iter().enumerate() {
        for _ in 0..rounds {
            log.settle(&env).await?;
            let on_device = raw.run(case.raw_bytes, case.raw_depth, time, case.mode)?;
            let busy = Computing::start(&env, case.mode);
            let on_disk = run_disk(&file, case.raw_bytes, case.raw_depth, time).await?;
            let in_log =
                log.run(case.record_bytes, case.records, case.counted as u64, time).await?;
            drop(busy);
            let samples = [on_device, on_disk, in_log];
            match measured.cases.get_mut(at) {
                Some((_, sums)) => sums.iter_mut().zip(&samples).for_each(|(sum, s)| sum.add(s)),
                None => measured.cases.push((case, samples)),
            }
        }
        progress.step(at as u64 + 1, case.name);
    }
    log.close().await?;
    drop((file, disk)); // a directory has one owner at a time
    measure_methods(&env, dir, time * rounds, &progress, &mut measured.methods).await
}

fn row_of(case: &Case, samples: &[Sample; 3]) -> Row {
    let [raw, disk, wal] = [0, 1, 2].map(|layer| samples[layer].figures());
    Row {
        case: case.name,
        wal_to_raw: wal.mib_per_s / raw.mib_per_s,
        p50_over_raw_us: wal.p50_us - raw.p50_us,
        raw,
        disk,
        wal,
    }
}

/// Measures durable writes of 4 KiB with each sync method, idle and busy.
async fn measure_methods(
    env: &GlommioEnv,
    dir: &Path,
    time: Duration,
    progress: &Progress,
    all: &mut Vec<MethodFigures>,
) -> Fallible {
    for method in [SyncMethod::Linked, SyncMethod::Dsync, SyncMethod::BufferedNone] {
        let disk = UringDisk::open(dir, method).await?;
        let file = disk.open("raw", OpenMode::Existing).await?;
        let mut figures = Vec::new();
        for mode in [Mode::Idle, Mode::Busy] {
            let busy = Computing::start(env, mode);
            figures.push(run_disk(&file, 4096, 1, time / 2).await?.figures());
            drop(busy);
        }
        all.push(MethodFigures {
            method,
            idle_p50_us: figures[0].p50_us,
            idle_p99_us: figures[0].p99_us,
            busy_p50_us: figures[1].p50_us,
            busy_p99_us: figures[1].p99_us,
        });
        progress.note(&format!("{method} done"));
    }
    Ok(())
}

/// Keeps `depth` durable writes in flight through the disk of a core. Makes at least one write,
/// so that no figure comes from an empty sample.
async fn run_disk(
    file: &UringFile,
    bytes: usize,
    depth: usize,
    time: Duration,
) -> io::Result<Sample> {
    let position = Rc::new(Cell::new(0));
    let buffers: Vec<_> = (0..depth).map(|_| raw::pattern(bytes)).collect();
    let start = Instant::now();
    let writers = buffers.into_iter().map(|mut buf| {
        let position = position.clone();
        async move {
            let mut sample = Sample::new();
            while sample.bytes == 0 || start.elapsed() < time {
                let at = position.get();
                let next = at + bytes as u64;
                position.set(if next + bytes as u64 > raw::FILE_BYTES { 0 } else { next });
                let since = Instant::now();
                let (result, back) = file.write_durable(at, buf, bytes).await;
                result?;
                sample.record(since.elapsed(), bytes as u64);
                buf = back;
            }
            io::Result::Ok(sample)
        }
    });
    let mut all = Sample::new();
    for sample in futures_util::future::join_all(writers).await {
        all.add(&sample?);
    }
    all.elapsed = start.elapsed();
    Ok(all)
}

/// Keeps the CPU busy for `COMPUTE`, in a way that is not optimised away.
fn compute() {
    let start = Instant::now();
    while start.elapsed() < COMPUTE {
        std::hint::spin_loop();
    }
}

/// A guard for a task that computes until the guard is dropped.
struct Computing(Rc<Cell<bool>>);

impl Computing {
    fn start(env: &GlommioEnv, mode: Mode) -> Self {
        let on = Rc::new(Cell::new(mode == Mode::Busy));
        let (flag, turns) = (on.clone(), env.clone());
        env.spawn(async move {
            while flag.get() {
                compute();
                turns.yield_now().await;
            }
        });
        Self(on)
    }
}

impl Drop for Computing {
    fn drop(&mut self) {
        self.0.set(false);
    }
}

fn print(report: &Report) {
    let heads = ["", "", "p50", "p99", "p99.9", "max", "MiB/s", "per s", "of raw"];
    let mut table = Table::new(format!("durable writes, sync method {}", report.sync), &heads);
    for row in &report.rows {
        for (layer, figures) in [("raw", row.raw), ("disk", row.disk), ("wal", row.wal)] {
            let name = if layer == "raw" { row.case } else { "" };
            table.row([
                name.to_owned(),
                layer.to_owned(),
                report::micros(figures.p50_us),
                report::micros(figures.p99_us),
                report::micros(figures.p999_us),
                report::micros(figures.max_us),
                format!("{:.1}", figures.mib_per_s),
                report::three_digits(figures.per_s),
                format!("{:.0} %", 100.0 * figures.mib_per_s / row.raw.mib_per_s),
            ]);
        }
    }
    table.print();
    report::print("\nverdict\n");
    for line in &report.verdict {
        report::print(&format!("  {line}\n"));
    }
}
