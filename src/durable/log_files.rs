//! The files in which a shard keeps its log for readers: `DATA_DIR/state/log-N/NUMBER.log`.
//!
//! The operations here block. `log_ring.rs` has those of a core.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::fs::{self, File};
use std::io;
use std::num::NonZeroU64;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::{Relaxed, SeqCst};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use coracle_io::executor::is_core;
use coracle_io::uncached::Uncached;
use coracle_shard::feed::{CoreFiles, HistoryFiles};
use rustix::fs::Advice;
use rustix::process::{Resource, getrlimit};

use super::files::create;
use super::log_ring;
use crate::limits::{FEED_DESCRIPTORS_ONE_IN, LOG_WRITEBACK_BYTES};

/// The number of digits in a file's name.
const DIGITS: usize = 16;

pub(super) struct LogFiles {
    pub(super) dir: PathBuf,
    /// The files with writes that are not synced. They stay open if the process has descriptors to
    /// spare, so that the sync reports every error of their writes. Cores do not use the lock.
    unsynced: Mutex<BTreeMap<u64, (File, Kept)>>,
    /// No file from this number on was closed with unsynced writes.
    closed_below: AtomicU64,
    /// No file from this number on was dropped or removed.
    dropped_below: AtomicU64,
    /// The last file whose name was synced, or `u64::MAX`.
    named: AtomicU64,
}

/// The number of files that the feeds of this process keep open.
static KEPT: AtomicU64 = AtomicU64::new(0);

/// The right to keep a file open.
pub(super) struct Kept(());

impl Kept {
    pub(super) fn reserve() -> Option<Self> {
        let max = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX) / FEED_DESCRIPTORS_ONE_IN;
        KEPT.try_update(Relaxed, Relaxed, |kept| (kept < max).then_some(kept + 1))
            .ok()
            .map(|_| Self(()))
    }
}

impl Drop for Kept {
    fn drop(&mut self) {
        KEPT.fetch_sub(1, Relaxed);
    }
}

impl LogFiles {
    /// Opens the directory, and creates it if necessary.
    pub(super) fn open(dir: PathBuf) -> io::Result<Self> {
        create(&dir).map_err(cannot("create", &dir))?;
        Ok(Self::at(dir))
    }

    pub(super) fn at(dir: PathBuf) -> Self {
        let (unsynced, closed_below, dropped_below) = Default::default();
        Self { dir, unsynced, closed_below, dropped_below, named: u64::MAX.into() }
    }

    /// Must be called before a file with unsynced writes is closed.
    pub(super) fn note_closing(&self, file: u64) {
        self.closed_below.fetch_max(file + 1, SeqCst);
    }

    pub(super) fn may_be_dropped(&self, file: u64) -> bool {
        file < self.dropped_below.load(SeqCst)
    }

    pub(super) fn path(&self, file: u64) -> PathBuf {
        self.dir.join(format!("{file:0DIGITS$}.log"))
    }

    fn unsynced(&self) -> MutexGuard<'_, BTreeMap<u64, (File, Kept)>> {
        self.unsynced.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn sizes(&self) -> io::Result<BTreeMap<u64, u64>> {
        let mut sizes = BTreeMap::new();
        for entry in fs::read_dir(&self.dir)? {
            let entry = entry?;
            let name = entry.file_name();
            let digits = name.to_str().and_then(|name| name.strip_suffix(".log"));
            if let Some(file) =
                digits.filter(|it| it.len() == DIGITS).and_then(|it| it.parse().ok())
            {
                sizes.insert(file, entry.metadata()?.len());
            }
        }
        Ok(sizes)
    }

    fn write_at(&self, file: u64, offset: u64, bytes: &[u8]) -> io::Result<()> {
        let mut unsynced = self.unsynced();
        let (file, _) = match unsynced.entry(file) {
            Entry::Occupied(entry) => entry.into_mut(),
            Entry::Vacant(entry) => {
                let open = File::options()
                    .write(true)
                    .create(true)
                    .truncate(false)
                    .open(self.path(file))?;
                let Some(kept) = Kept::reserve() else {
                    self.note_closing(file);
                    return open.write_all_at(bytes, offset);
                };
                entry.insert((open, kept))
            }
        };
        file.write_all_at(bytes, offset)?;
        if let Some((from, length)) = completed_part(offset, bytes) {
            // This starts to write dirty pages, which stay in the cache.
            let _ = rustix::fs::fadvise(file, from, Some(length), Advice::DontNeed);
        }
        Ok(())
    }
}

/// Returns the offset and the length of the part of a file that a write completes. That part should
/// go to the disk now, so that a sync has little left to do.
pub(super) fn completed_part(offset: u64, bytes: &[u8]) -> Option<(u64, NonZeroU64)> {
    let [from, to] = [offset, offset + bytes.len() as u64].map(|it| it - it % LOG_WRITEBACK_BYTES);
    Some((from, NonZeroU64::new(to - from)?))
}

impl HistoryFiles for LogFiles {
    fn list(&self) -> io::Result<BTreeMap<u64, u64>> {
        self.sizes().map_err(cannot("read", &self.dir))
    }

    fn write(&self, file: u64, offset: u64, bytes: &[u8]) -> io::Result<()> {
        self.write_at(file, offset, bytes).map_err(|error| cannot("write", &self.path(file))(error))
    }

    fn sync(&self, file: u64) -> io::Result<()> {
        let (kept, path) = (self.unsynced().remove(&file), self.path(file));
        let open = kept.map_or_else(|| File::open(&path), |(open, _)| Ok(open));
        open.and_then(|open| open.sync_data()).map_err(cannot("sync", &path))?;
        if self.named.load(SeqCst) != file {
            File::open(&self.dir)
                .and_then(|dir| dir.sync_all())
                .map_err(cannot("sync", &self.dir))?;
            self.named.store(file, SeqCst);
        }
        Ok(())
    }

    fn read(&self, file: u64, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        let path = self.path(file);
        let read = File::open(&path).and_then(|file| file.read_exact_at(buffer, offset));
        read.map_err(cannot("read", &path))
    }

    fn read_uncached(&self, file: u64, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        let path = self.path(file);
        let read = Uncached::open(&path).and_then(|file| file.read_exact(offset, buffer.len()));
        read.map(|bytes| buffer.copy_from_slice(&bytes)).map_err(cannot("read", &path))
    }

    fn close(&self, file: u64) {
        // A core may call this, and must neither wait nor close a file. `remove` follows anyway.
        self.dropped_below.fetch_max(file + 1, SeqCst);
        if !is_core()
            && let Entry::Occupied(open) = self.unsynced().entry(file)
        {
            self.note_closing(file);
            open.remove();
        }
    }

    fn was_closed_unsynced(&self, file: u64) -> bool {
        file < self.closed_below.load(SeqCst)
    }

    fn on_core(self: Arc<Self>) -> Option<Box<dyn CoreFiles>> {
        log_ring::access(self)
    }

    fn remove(&self, file: u64) -> io::Result<()> {
        self.close(file);
        self.named.store(u64::MAX, SeqCst);
        let path = self.path(file);
        super::files::unless_missing(fs::remove_file(&path)).map_err(cannot("remove", &path))
    }
}

/// Adds the path to an error, and keeps its kind.
pub(super) fn cannot(what: &str, path: &Path) -> impl FnOnce(io::Error) -> io::Error {
    move |error| super::files::in_context(what, path, error)
}
