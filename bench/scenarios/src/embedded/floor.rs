//! Measures the floor: the minimum cost of a durable commit on this machine, without Raft, an index
//! or futures.
//!
//! A leader packs commands into one buffer, computes its checksum, sends it to its followers over
//! loopback TCP and writes it. Every node writes to a prefilled file with `O_DIRECT` and
//! `fdatasync`, and reads each command as a state machine would. Two such groups run concurrently,
//! so that disk and CPU work overlap.

use std::fs::File;
use std::hint::black_box;
use std::io::{self, Read, Write};
use std::net::TcpStream;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use coracle_bench::busy::processor_time;
use coracle_bench::harness::measure::Rate;
use coracle_bench::interrupt::{self, check_interrupt};
use coracle_wal::AlignedBuf;
use coracle_wal::limits::{BLOCK_BYTES, HUGE_PAGE_BYTES};
use rustix::fs::{OFlags, fcntl_setfl};
use serde::Serialize;
use thiserror::Error;

use super::baseline::connected_pair;

/// Number of leader-and-follower groups that run concurrently and share the commands in flight.
const GROUPS: usize = 2;
/// Size of each node's file. Writes wrap around at its end.
const FILE_BYTES: usize = 64 << 20;
/// Maximum size of a batch, which bounds the buffers. Larger batches would not be faster.
const BATCH_BYTES_MAX: usize = 16 << 20;
/// Size of the length that precedes each command.
const LENGTH_BYTES: usize = 4;
/// Polling interval while a measurement waits for its first commit.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The load under which the floor is measured.
#[derive(Clone, Copy, Debug)]
pub struct Load {
    /// Nodes in each group.
    pub nodes: usize,
    /// Size of each command.
    pub value_bytes: usize,
    /// Commands in flight over all groups.
    pub in_flight: usize,
    /// Time before the measurement starts.
    pub warmup: Duration,
    /// Length of the measurement.
    pub duration: Duration,
}

/// The best commit rate that this machine allows (the floor), and how a cluster compares with it.
#[derive(Clone, Copy, Debug, Serialize)]
pub struct Comparison {
    /// The throughput and cost of the floor.
    #[serde(flatten)]
    pub rate: Rate,
    /// The cluster's commits per second divided by the floor's.
    pub share: f64,
}

/// An error while measuring the floor.
#[derive(Debug, Error)]
pub enum FloorError {
    /// The file system refuses direct I/O.
    #[error("the file system does not support O_DIRECT; choose another one with --dir")]
    NoDirectIo,
    /// A file or a connection failed, or an interrupt stopped the preparation of the files.
    #[error(transparent)]
    Io(#[from] io::Error),
}

/// Measures the floor with unnamed files in `dir`.
///
/// # Errors
/// [`FloorError`].
pub fn measure(dir: &Path, load: Load) -> Result<Rate, FloorError> {
    let (mut leaders, mut followers) = (Vec::new(), Vec::new());
    for commands in batch_sizes(load.in_flight, load.value_bytes) {
        let bytes = commands * (LENGTH_BYTES + load.value_bytes);
        let mut streams = Vec::new();
        for _ in 1..load.nodes {
            let (near, far) = connected_pair()?;
            streams.push(near);
            followers.push((Node::open(dir, bytes)?, far));
        }
        leaders.push((Node::open(dir, bytes)?, streams));
    }
    let shared = &Shared::default();
    thread::scope(|scope| {
        // Join the followers first, because their errors are the cause of the leaders' errors.
        let mut threads = Vec::new();
        for (node, stream) in followers {
            threads.push(scope.spawn(move || node.follow(stream)));
        }
        for (node, streams) in leaders {
            threads.push(scope.spawn(move || node.lead(streams, load.value_bytes, shared)));
        }
        let rate = shared.sample(load, || threads.iter().any(|thread| thread.is_finished()));
        shared.stop.store(true, Ordering::Relaxed);
        for thread in threads {
            thread.join().expect("a node does not panic")?;
        }
        Ok(rate)
    })
}

/// Returns the number of commands per batch for each group.
fn batch_sizes(in_flight: usize, value_bytes: usize) -> impl Iterator<Item = usize> {
    let most = BATCH_BYTES_MAX / (LENGTH_BYTES + value_bytes);
    let shares = (0..GROUPS).map(move |group| (in_flight + group) / GROUPS);
    shares.filter(|&commands| commands > 0).map(move |commands| commands.min(most))
}

#[derive(Default)]
struct Shared {
    commits: AtomicU64,
    stop: AtomicBool,
}

impl Shared {
    /// Counts commits for `load.duration`, or until the first commit if that takes longer.
    fn sample(&self, load: Load, has_failed: impl Fn() -> bool) -> Rate {
        let commits = || self.commits.load(Ordering::Relaxed);
        // After an interrupt, the caller discards the result.
        let _ = interrupt::sleep(load.warmup);
        let (before, began, used) = (commits(), Instant::now(), processor_time());
        let _ = interrupt::sleep(load.duration);
        while commits() == before && !has_failed() && !interrupt::is_requested() {
            thread::sleep(POLL_INTERVAL);
        }
        Rate::new(commits() - before, began.elapsed(), processor_time() - used)
    }
}

struct Node {
    file: File,
    position: usize,
    buffer: AlignedBuf,
    batch_bytes: usize,
}

impl Node {
    fn open(dir: &Path, batch_bytes: usize) -> Result<Self, FloorError> {
        let file = tempfile::tempfile_in(dir)?;
        let fill = || {
            fcntl_setfl(&file, OFlags::DIRECT)?;
            let zeros = huge_buffer(HUGE_PAGE_BYTES);
            for position in (0..FILE_BYTES).step_by(HUGE_PAGE_BYTES) {
                check_interrupt()?;
                file.write_all_at(&zeros, position as u64)?;
            }
            file.sync_all()
        };
        fill().map_err(|error| match error.kind() {
            io::ErrorKind::InvalidInput => FloorError::NoDirectIo,
            _ => FloorError::Io(error),
        })?;
        Ok(Self { file, position: 0, buffer: huge_buffer(batch_bytes), batch_bytes })
    }

    fn lead(
        mut self,
        mut followers: Vec<TcpStream>,
        value_bytes: usize,
        shared: &Shared,
    ) -> io::Result<()> {
        let value = vec![b'v'; value_bytes];
        while !shared.stop.load(Ordering::Relaxed) {
            pack(black_box(&value), self.batch());
            black_box(crc32fast::hash(self.batch()));
            for follower in &mut followers {
                follower.write_all(self.batch())?;
            }
            self.write_durably()?;
            for follower in &mut followers {
                follower.read_exact(&mut [0])?;
            }
            let (commands, _) = black_box(apply(self.batch()));
            shared.commits.fetch_add(commands, Ordering::Relaxed);
        }
        Ok(())
    }

    fn follow(mut self, mut leader: TcpStream) -> io::Result<()> {
        loop {
            match leader.read_exact(self.batch()) {
                Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return Ok(()),
                received => received?,
            }
            black_box(crc32fast::hash(self.batch()));
            self.write_durably()?;
            leader.write_all(b"k")?;
            black_box(apply(self.batch()));
        }
    }

    fn batch(&mut self) -> &mut [u8] {
        &mut self.buffer[..self.batch_bytes]
    }

    fn write_durably(&mut self) -> io::Result<()> {
        let blocks = &self.buffer[..self.batch_bytes.next_multiple_of(BLOCK_BYTES)];
        if self.position + blocks.len() > FILE_BYTES {
            self.position = 0;
        }
        self.file.write_all_at(blocks, self.position as u64)?;
        self.position += blocks.len();
        self.file.sync_data()
    }
}

/// Returns a prefaulted buffer backed by huge pages.
fn huge_buffer(bytes: usize) -> AlignedBuf {
    let mut buffer = AlignedBuf::arbitrary(bytes.next_multiple_of(HUGE_PAGE_BYTES));
    buffer.fill(0);
    buffer
}

/// Fills `batch` with length-prefixed copies of `value`.
fn pack(value: &[u8], batch: &mut [u8]) {
    let length = (value.len() as u32).to_le_bytes();
    for command in batch.chunks_exact_mut(LENGTH_BYTES + value.len()) {
        let (head, body) = command.split_at_mut(LENGTH_BYTES);
        head.copy_from_slice(&length);
        body.copy_from_slice(value);
    }
}

/// Returns the number of commands in `batch`, and the sum of their first bytes.
fn apply(mut batch: &[u8]) -> (u64, u64) {
    let (mut commands, mut sum) = (0, 0);
    while let Some((length, rest)) = batch.split_first_chunk() {
        let (command, rest) = rest.split_at(u32::from_le_bytes(*length) as usize);
        sum += u64::from(command.first().copied().unwrap_or(0));
        commands += 1;
        batch = rest;
    }
    (commands, sum)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn the_groups_share_the_commands_in_flight() {
        let sizes = |in_flight, bytes| batch_sizes(in_flight, bytes).collect::<Vec<_>>();
        assert_eq!(sizes(1, 0), [1]);
        assert_eq!(sizes(7, 16), [3, 4]);
        assert_eq!(sizes(4096, 256), [2048, 2048]);
        assert_eq!(sizes(65_536, 1 << 20), [15, 15]);
    }

    #[test]
    fn every_packed_command_is_applied() {
        for (value, sum) in [(&b""[..], 0), (&[7, 1, 1][..], 35)] {
            let mut batch = vec![0xff; 5 * (LENGTH_BYTES + value.len())];
            pack(value, &mut batch);
            assert_eq!(apply(&batch), (5, sum));
        }
    }

    #[test]
    fn a_small_floor_commits_and_leaves_no_files() {
        let dir = tempfile::tempdir().unwrap();
        let (warmup, duration) = (Duration::ZERO, Duration::ZERO);
        let load = Load { nodes: 2, value_bytes: 0, in_flight: 1, warmup, duration };
        match measure(dir.path(), load) {
            Err(FloorError::NoDirectIo) => {}
            rate => assert!(rate.unwrap().commits_per_second > 0.0),
        }
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0);
    }
}
