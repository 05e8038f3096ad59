//! The workload: tasks that each append a record, wait until it is durable, and repeat.

use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use crate::Failure;
use crate::logs::Log;

/// Interval at which the records are discarded, so that every log can reuse its files.
const TRIM_INTERVAL: Duration = Duration::from_millis(100);

/// The unit of the CPU times in `/proc`.
const TICKS_PER_SECOND: f64 = 100.0;

#[derive(Clone, Copy)]
pub struct Load {
    pub writers: usize,
    pub bytes: usize,
    pub duration: Duration,
}

#[derive(Clone, Copy)]
pub struct Measured {
    /// Appends per second.
    pub rate: u64,
    pub p50: Duration,
    pub p99: Duration,
    /// CPU time of the process per second.
    pub cpus: f64,
}

impl Load {
    pub fn run(self, log: Log) -> Result<Measured, Failure> {
        // Every writer can block a thread, so the pool does not limit a group commit.
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .max_blocking_threads(self.writers + 8)
            .build()?;
        let log = Arc::new(log);
        let start = Instant::now() + self.duration / 2;
        let end = start + self.duration;
        let tasks: Vec<_> = (0..self.writers)
            .map(|writer| runtime.spawn(write(log.clone(), writer, self.bytes, start, end)))
            .collect();
        trim_until(&log, start)?;
        let (measured_from, cpu_before) = (Instant::now(), cpu_seconds()?);
        trim_until(&log, end)?;
        let cpus = (cpu_seconds()? - cpu_before) / measured_from.elapsed().as_secs_f64();
        let mut latencies = Vec::new();
        for task in tasks {
            latencies.extend(runtime.block_on(task)??);
        }
        latencies.sort_unstable();
        let percentile = |p: usize| latencies.get(latencies.len() * p / 100).copied();
        let (p50, p99) = percentile(50).zip(percentile(99)).ok_or("no append completed")?;
        let rate = (latencies.len() as f64 / self.duration.as_secs_f64()) as u64;
        Ok(Measured { rate, p50, p99, cpus })
    }
}

/// Returns the latency of each append that completed between `start` and `end`.
async fn write(
    log: Arc<Log>,
    writer: usize,
    bytes: usize,
    start: Instant,
    end: Instant,
) -> Result<Vec<Duration>, Failure> {
    let record: Arc<[u8]> = (0..bytes).map(|at| (at * 31 + writer) as u8).collect();
    let (mut latencies, mut sent) = (Vec::new(), Instant::now());
    loop {
        log.append(writer, &record).await?;
        let now = Instant::now();
        if now >= end {
            return Ok(latencies);
        }
        if now >= start {
            latencies.push(now - sent);
        }
        sent = now;
    }
}

fn trim_until(log: &Log, deadline: Instant) -> Result<(), Failure> {
    while let Some(left) = deadline.checked_duration_since(Instant::now()) {
        thread::sleep(left.min(TRIM_INTERVAL));
        log.trim()?;
    }
    Ok(())
}

/// Returns the user and system time of this process, including its io_uring workers.
fn cpu_seconds() -> Result<f64, Failure> {
    let stat = std::fs::read_to_string("/proc/self/stat")?;
    let (_, fields) = stat.rsplit_once(')').ok_or("cannot parse /proc/self/stat")?;
    let ticks = fields.split_whitespace().skip(11).take(2).map(str::parse::<f64>);
    Ok(ticks.sum::<Result<f64, _>>()? / TICKS_PER_SECOND)
}
