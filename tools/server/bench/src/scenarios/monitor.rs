//! Samples each node's resident memory and the allocated blocks of its data directory every 100 ms,
//! on a dedicated thread.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::mpsc;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use coracle_bench::files::{self, unless_gone};
use coracle_bench::report::{mib, peak};
use coracle_bench::usage::rss_bytes;
use rustix::fs::{SeekFrom, seek};
use rustix::io::Errno;
use serde::Serialize;

/// Extension of snapshot chunk files.
const CHUNKS: &str = "chunks";
/// Sampling interval.
const EVERY: Duration = Duration::from_millis(100);

/// One sample of one node.
#[derive(Clone, Debug)]
struct Sample {
    at: Instant,
    node: u16,
    /// `VmRSS`, or `None` if the node is not running.
    rss_bytes: Option<u64>,
    /// Allocated bytes by kind of file, or `None` if the directory cannot be read.
    disk: Option<Disk>,
}

/// Allocated bytes of a data directory, by kind of file.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Disk {
    /// Bytes by kind of file, which is the leading letters of the file name.
    pub kinds: BTreeMap<String, u64>,
    /// Bytes written to snapshot chunk files. Tracked separately because those files are
    /// preallocated.
    pub chunks_written: u64,
}

impl Disk {
    /// Measures `dir` recursively. Files deleted during the walk are not counted.
    pub fn of(dir: &Path) -> io::Result<Self> {
        let mut disk = Self::default();
        for path in files::below(dir)? {
            let name = path.file_name().unwrap_or_default();
            let kind = kind_of(&name.to_string_lossy());
            *disk.kinds.entry(kind).or_default() += files::allocated_bytes(&path);
            if path.extension().is_some_and(|extension| extension == CHUNKS) {
                let Some(file) = unless_gone(File::open(&path))? else { continue };
                disk.chunks_written += written_bytes(&file)?;
            }
        }
        Ok(disk)
    }

    /// Returns the total bytes.
    pub fn total(&self) -> u64 {
        self.kinds.values().sum()
    }
}

/// Returns the bytes of a file that hold data, excluding space that is only allocated (lseek(2),
/// `SEEK_DATA`).
fn written_bytes(file: &File) -> io::Result<u64> {
    let mut written = 0;
    let mut position = 0;
    loop {
        let begin = match seek(file, SeekFrom::Data(position)) {
            Ok(begin) => begin,
            // The rest of the file is a hole.
            Err(Errno::NXIO) => return Ok(written),
            Err(error) => return Err(error.into()),
        };
        let end = seek(file, SeekFrom::Hole(begin))?;
        written += end - begin;
        position = end;
    }
}

fn kind_of(name: &str) -> String {
    let letters: String = name.chars().take_while(char::is_ascii_alphabetic).collect();
    if letters.is_empty() { "other".to_owned() } else { letters.to_ascii_lowercase() }
}

/// The samples of a run. Dropping it stops its thread.
pub struct Monitor {
    samples: Arc<Mutex<Vec<Sample>>>,
    thread: Option<(mpsc::Sender<()>, JoinHandle<()>)>,
}

impl Monitor {
    /// Starts sampling the nodes from 1 on, whose data is in `dirs`.
    pub fn start(dirs: Vec<PathBuf>, pid: impl Fn(u16) -> Option<u32> + Send + 'static) -> Self {
        let (samples, (stop, stopped)) = (Arc::new(Mutex::new(Vec::new())), mpsc::channel());
        let (shared, mut pause) = (samples.clone(), Duration::ZERO);
        let thread = std::thread::spawn(move || {
            while stopped.recv_timeout(pause) == Err(mpsc::RecvTimeoutError::Timeout) {
                let began = Instant::now();
                for (node, dir) in (1..).zip(&dirs) {
                    let (rss_bytes, disk) = (pid(node).and_then(rss_bytes), Disk::of(dir).ok());
                    lock(&shared).push(Sample { at: Instant::now(), node, rss_bytes, disk });
                }
                pause = EVERY.saturating_sub(began.elapsed());
            }
        });
        Self { samples, thread: Some((stop, thread)) }
    }

    fn select<T>(
        &self,
        node: u16,
        from: Instant,
        to: Instant,
        pick: impl Fn(&Sample) -> Option<T>,
    ) -> Vec<T> {
        let samples = lock(&self.samples);
        let wanted = |sample: &&Sample| sample.node == node && (from..=to).contains(&sample.at);
        samples.iter().filter(wanted).filter_map(pick).collect()
    }

    /// Returns a node's peak resident memory in a time span, or NaN if there are no samples.
    pub fn rss_mib(&self, node: u16, from: Instant, to: Instant) -> f64 {
        peak(self.select(node, from, to, |sample| sample.rss_bytes.map(mib)))
    }

    /// Returns a node's peak disk usage in a time span, or NaN if there are no samples.
    pub fn disk_mib(&self, node: u16, from: Instant, to: Instant) -> f64 {
        peak(self.select(node, from, to, |sample| Some(mib(sample.disk.as_ref()?.total()))))
    }

    /// Returns a node's peak disk usage in a time span, by kind of file.
    pub fn disk_max(&self, node: u16, from: Instant, to: Instant) -> Disk {
        let disks = self.select(node, from, to, |sample| sample.disk.clone());
        disks.into_iter().max_by_key(Disk::total).unwrap_or_default()
    }

    /// Returns the samples of a node's written snapshot chunk bytes in a time span.
    pub fn chunks_written(&self, node: u16, from: Instant, to: Instant) -> Vec<(Instant, u64)> {
        self.select(node, from, to, |sample| {
            Some((sample.at, sample.disk.as_ref()?.chunks_written))
        })
    }
}

impl Drop for Monitor {
    fn drop(&mut self) {
        if let Some((stop, thread)) = self.thread.take() {
            drop(stop);
            // The thread has no result.
            let _ = thread.join();
        }
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::os::unix::fs::FileExt as _;

    use super::*;

    #[test]
    fn our_own_memory_and_the_blocks_of_a_directory_are_seen() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::create_dir_all(dir.path().join("node-1/core-000")).unwrap();
        let file = File::create(dir.path().join("node-1/core-000/snap-7.chunks")).unwrap();
        rustix::fs::fallocate(&file, rustix::fs::FallocateFlags::empty(), 0, 1 << 20).unwrap();
        file.write_all_at(&vec![1; 100_000], 40_960).unwrap();
        let start = Instant::now();
        let monitor = Monitor::start(vec![dir.path().join("node-1")], |_| Some(std::process::id()));
        while monitor.rss_mib(1, start, Instant::now()).is_nan()
            || monitor.chunks_written(1, start, Instant::now()).is_empty()
        {
            std::thread::sleep(Duration::from_millis(5));
        }
        let now = Instant::now();
        assert!(monitor.rss_mib(1, start, now) > 1.0);
        let unseen = [monitor.rss_mib(2, start, now), monitor.disk_mib(2, start, now)];
        assert!(unseen.iter().all(|mib| mib.is_nan()), "no samples are not 0 MiB: {unseen:?}");
        let disk = monitor.disk_max(1, start, now);
        assert!(disk.total() >= 1 << 20, "{disk:?}");
        assert!((100_000..200_000).contains(&disk.chunks_written), "{disk:?}");
    }

    #[test]
    fn kinds_are_the_letters_before_the_number() {
        for (name, kind) in [
            ("seg-12", "seg"),
            ("snap-00000001-2.chunks", "snap"),
            ("LOCK", "lock"),
            (".tmp1", "other"),
        ] {
            assert_eq!(kind_of(name), kind);
        }
    }
}
