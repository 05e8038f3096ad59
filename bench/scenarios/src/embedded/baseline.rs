//! Measures the raw disk and network latency of the machine, which gives a lower bound on commit
//! latency in the same run.
//!
//! A commit with one proposal in flight needs a round trip and a durable write, while all three
//! nodes write to the same disk. To model this, three threads write 4 KiB blocks durably as fast as
//! they can, each to its own prefilled file, and a 64-byte message is echoed over loopback TCP.
//! Both measurements block in the kernel, without spinning or batching.

use std::fs::{File, OpenOptions};
use std::io::{self, IoSlice, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;
use std::sync::Barrier;
use std::time::{Duration, Instant};

use coracle_bench::interrupt;
use coracle_bench::latency::{LatencySummary, latency_histogram};
use coracle_wal::AlignedBuf;
use hdrhistogram::Histogram;
use rustix::io::ReadWriteFlags;
use thiserror::Error;

/// Number of concurrent writers, one per node.
pub const WRITERS: usize = 3;
/// Bytes of each durable write.
const BLOCK_BYTES: usize = 4096;
/// Size of each file. Writes wrap around, and the file is prefilled so that no write allocates.
const FILE_BYTES: usize = 8 << 20;
/// How long each write method is measured.
const WRITE_FOR: Duration = Duration::from_millis(400);
/// Size of the echoed message.
const MESSAGE_BYTES: usize = 64;
/// Number of round trips. The first tenth is warm-up.
const ROUND_TRIPS: usize = 10_000;

/// Raw latencies of a machine and a directory.
#[derive(Clone, Debug)]
pub struct Baseline {
    /// Latency of a write and `fdatasync`, with three concurrent writers, in nanoseconds.
    pub flush: Histogram<u64>,
    /// Latency of `pwritev2` with `RWF_DSYNC`, with three concurrent writers, in nanoseconds.
    pub dsync: Histogram<u64>,
    /// Loopback round trip, in nanoseconds.
    pub round_trip: Histogram<u64>,
}

/// A summary of the baseline for reports.
#[derive(Clone, Debug, serde::Serialize)]
pub struct BaselineSummary {
    /// Latency of a write and `fdatasync`, with three concurrent writers.
    pub flush: LatencySummary,
    /// Latency of a write with `RWF_DSYNC`, with three concurrent writers.
    pub dsync: LatencySummary,
    /// Loopback round trip.
    pub round_trip: LatencySummary,
    /// Median of the faster write method plus the median round trip.
    pub commit_bound_us: f64,
}

/// An error while measuring the baseline.
#[derive(Debug, Error)]
pub enum BaselineError {
    /// The test files cannot be written in the directory.
    #[error("cannot measure durable writes in {dir}: {source}")]
    Disk {
        /// The directory.
        dir: String,
        /// The operating system error.
        source: io::Error,
    },
    /// Loopback does not work.
    #[error("cannot measure the loopback round trip: {0}")]
    Network(io::Error),
}

impl BaselineSummary {
    /// Returns the latencies with their names.
    pub fn rows(&self) -> [(&str, &LatencySummary); 3] {
        [
            ("raw write + fdatasync, 3 at once", &self.flush),
            ("raw RWF_DSYNC, 3 at once", &self.dsync),
            ("raw loopback round trip", &self.round_trip),
        ]
    }
}

impl Baseline {
    /// Measures the baseline, which takes about 1.5 seconds. Returns `None` after an interrupt.
    ///
    /// # Errors
    /// [`BaselineError`].
    pub fn measure(dir: &Path) -> Result<Option<Self>, BaselineError> {
        let disk = |source| BaselineError::Disk { dir: dir.display().to_string(), source };
        let stop = interrupt::is_requested;
        let baseline = Self {
            flush: durable_writes(dir, write_and_flush, stop).map_err(disk)?,
            dsync: durable_writes(dir, write_dsync, stop).map_err(disk)?,
            round_trip: round_trips(stop).map_err(BaselineError::Network)?,
        };
        Ok((!stop()).then_some(baseline))
    }

    /// Merges in another measurement, since the speed of the machine may vary over time.
    pub fn add(&mut self, other: &Self) {
        for (mine, theirs) in [
            (&mut self.flush, &other.flush),
            (&mut self.dsync, &other.dsync),
            (&mut self.round_trip, &other.round_trip),
        ] {
            mine.add(theirs).expect("all histograms have the same bounds");
        }
    }

    /// Returns the lower bound on commit latency in nanoseconds: the median durable write plus the
    /// median round trip.
    pub fn commit_bound_ns(&self) -> u64 {
        let write = self.flush.value_at_quantile(0.5).min(self.dsync.value_at_quantile(0.5));
        write + self.round_trip.value_at_quantile(0.5)
    }

    /// Returns a summary for reports.
    pub fn summary(&self) -> BaselineSummary {
        BaselineSummary {
            flush: LatencySummary::from(&self.flush),
            dsync: LatencySummary::from(&self.dsync),
            round_trip: LatencySummary::from(&self.round_trip),
            commit_bound_us: self.commit_bound_ns() as f64 / 1e3,
        }
    }
}

/// Returns true if a measurement must end early.
type Stop = fn() -> bool;
type WriteDurably = fn(&File, &[u8], u64) -> io::Result<()>;

fn write_and_flush(file: &File, block: &[u8], position: u64) -> io::Result<()> {
    file.write_all_at(block, position)?;
    file.sync_data()
}

fn write_dsync(file: &File, block: &[u8], position: u64) -> io::Result<()> {
    let slices = [IoSlice::new(block)];
    let written = rustix::io::pwritev2(file, &slices, position, ReadWriteFlags::DSYNC)?;
    if written == block.len() { Ok(()) } else { Err(io::ErrorKind::WriteZero.into()) }
}

fn durable_writes(dir: &Path, write: WriteDurably, stop: Stop) -> io::Result<Histogram<u64>> {
    let files = (0..WRITERS).take_while(|_| !stop()).map(|_| prepared_file(dir));
    let files: Vec<File> = files.collect::<io::Result<_>>()?;
    let barrier = Barrier::new(files.len());
    let results: Vec<io::Result<Histogram<u64>>> = std::thread::scope(|scope| {
        let writers: Vec<_> = files
            .iter()
            .map(|file| {
                let barrier = &barrier;
                scope.spawn(move || {
                    barrier.wait();
                    write_for(file, write, stop)
                })
            })
            .collect();
        writers.into_iter().map(|writer| writer.join().expect("a writer does not panic")).collect()
    });
    let mut all = latency_histogram();
    for result in results {
        all.add(result?).expect("all histograms have the same bounds");
    }
    Ok(all)
}

/// Creates a zero-filled, synced and unlinked file. Uses direct I/O if the file system supports it.
fn prepared_file(dir: &Path) -> io::Result<File> {
    let named = tempfile::NamedTempFile::new_in(dir)?;
    named.as_file().write_all_at(&vec![0; FILE_BYTES], 0)?;
    named.as_file().sync_all()?;
    let direct = rustix::fs::OFlags::DIRECT.bits() as i32;
    let mut options = OpenOptions::new();
    options.read(true).write(true);
    match options.clone().custom_flags(direct).open(named.path()) {
        Err(error) if error.kind() == io::ErrorKind::InvalidInput => options.open(named.path()),
        other => other,
    }
}

fn write_for(file: &File, write: WriteDurably, stop: Stop) -> io::Result<Histogram<u64>> {
    let block = AlignedBuf::zeroed(BLOCK_BYTES);
    let mut latency = latency_histogram();
    let start = Instant::now();
    let mut position = 0;
    loop {
        let before = Instant::now();
        if before - start > WRITE_FOR || stop() {
            return Ok(latency);
        }
        write(file, &block, position)?;
        latency.saturating_record(before.elapsed().as_nanos() as u64);
        position = (position + BLOCK_BYTES as u64) % FILE_BYTES as u64;
    }
}

/// Returns both ends of a loopback TCP connection that sends without delay.
pub fn connected_pair() -> io::Result<(TcpStream, TcpStream)> {
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let near = TcpStream::connect(listener.local_addr()?)?;
    let (far, _) = listener.accept()?;
    near.set_nodelay(true)?;
    far.set_nodelay(true)?;
    Ok((near, far))
}

fn round_trips(stop: Stop) -> io::Result<Histogram<u64>> {
    let (mut stream, mut far) = connected_pair()?;
    let echo = std::thread::spawn(move || -> io::Result<()> {
        let mut message = [0; MESSAGE_BYTES];
        while far.read_exact(&mut message).is_ok() {
            far.write_all(&message)?;
        }
        Ok(())
    });
    let mut latency = latency_histogram();
    let mut message = [7; MESSAGE_BYTES];
    for number in (0..ROUND_TRIPS).take_while(|_| !stop()) {
        let before = Instant::now();
        stream.write_all(&message)?;
        stream.read_exact(&mut message)?;
        if number >= ROUND_TRIPS / 10 {
            latency.saturating_record(before.elapsed().as_nanos() as u64);
        }
    }
    drop(stream);
    echo.join().expect("the echo thread does not panic")?;
    Ok(latency)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn the_baseline_is_taken_and_leaves_nothing_behind() {
        let dir = tempfile::tempdir().unwrap();
        let mut baseline = Baseline::measure(dir.path()).unwrap().unwrap();
        assert!(baseline.flush.len() >= WRITERS as u64);
        assert!(baseline.dsync.len() >= WRITERS as u64);
        assert_eq!(baseline.round_trip.len(), (ROUND_TRIPS - ROUND_TRIPS / 10) as u64);
        assert!(baseline.commit_bound_ns() >= baseline.round_trip.value_at_quantile(0.5));
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0);
        let once = baseline.clone();
        baseline.add(&once);
        assert_eq!(baseline.flush.len(), 2 * once.flush.len());
    }

    #[test]
    fn every_part_stops_on_request() {
        let (stop, file) = (|| true, tempfile::tempfile().unwrap());
        assert!(durable_writes(Path::new("/no/such/place"), write_dsync, stop).unwrap().is_empty());
        assert!(write_for(&file, write_dsync, stop).unwrap().is_empty());
        assert!(round_trips(stop).unwrap().is_empty());
    }

    #[test]
    fn a_missing_directory_is_named() {
        let error = Baseline::measure(Path::new("/no/such/place")).unwrap_err().to_string();
        assert!(error.contains("/no/such/place"), "{error}");
    }
}
