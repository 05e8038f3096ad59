//! The files in which a shard keeps its log for readers: `DATA_DIR/state/log-N/NUMBER.log`.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::fs::{self, File};
use std::io;
use std::num::NonZeroU64;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Mutex, MutexGuard, PoisonError};

use coracle_engine::durable::history::HistoryFiles;
use rustix::fs::Advice;
use rustix::process::{Resource, getrlimit};

use super::files::create;
use crate::limits::{FEED_DESCRIPTORS_ONE_IN, LOG_WRITEBACK_BYTES};

/// The number of digits in a file's name.
const DIGITS: usize = 16;

pub(super) struct LogFiles {
    dir: PathBuf,
    /// The files with writes that are not synced. They stay open, so that the sync reports every
    /// error of their writes. If too many are open, a write is synced at once. Readers do not use
    /// the lock.
    unsynced: Mutex<BTreeMap<u64, (File, Kept)>>,
}

/// The number of files that the feeds of this process keep open.
static KEPT: AtomicU64 = AtomicU64::new(0);

/// The right to keep a file open.
struct Kept;

impl Kept {
    fn reserve() -> Option<Self> {
        let max = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX) / FEED_DESCRIPTORS_ONE_IN;
        KEPT.fetch_update(Relaxed, Relaxed, |kept| (kept < max).then_some(kept + 1))
            .ok()
            .map(|_| Self)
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
        Ok(Self { dir, unsynced: Mutex::default() })
    }

    fn path(&self, file: u64) -> PathBuf {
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
                    return open.write_all_at(bytes, offset).and_then(|()| open.sync_data());
                };
                entry.insert((open, kept))
            }
        };
        file.write_all_at(bytes, offset)?;
        // This starts to write completed parts to the disk, so that a sync has little left to do.
        // Dirty pages stay in the cache.
        let [from, to] =
            [offset, offset + bytes.len() as u64].map(|it| it - it % LOG_WRITEBACK_BYTES);
        if let Some(length) = NonZeroU64::new(to - from) {
            let _ = rustix::fs::fadvise(file, from, Some(length), Advice::DontNeed);
        }
        Ok(())
    }
}

impl HistoryFiles for LogFiles {
    fn list(&self) -> io::Result<BTreeMap<u64, u64>> {
        self.sizes().map_err(cannot("read", &self.dir))
    }

    fn write(&self, file: u64, offset: u64, bytes: &[u8]) -> io::Result<()> {
        self.write_at(file, offset, bytes).map_err(|error| cannot("write", &self.path(file))(error))
    }

    fn sync(&self, file: u64) -> io::Result<()> {
        if let Some((open, _)) = self.unsynced().remove(&file) {
            open.sync_data().map_err(cannot("sync", &self.path(file)))?;
        }
        File::open(&self.dir).and_then(|dir| dir.sync_all()).map_err(cannot("sync", &self.dir))
    }

    fn read(&self, file: u64, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        let path = self.path(file);
        let read = File::open(&path).and_then(|file| file.read_exact_at(buffer, offset));
        read.map_err(cannot("read", &path))
    }

    fn close(&self, file: u64) {
        self.unsynced().remove(&file);
    }

    fn remove(&self, file: u64) -> io::Result<()> {
        self.close(file);
        match fs::remove_file(self.path(file)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            removed => removed.map_err(cannot("remove", &self.path(file))),
        }
    }
}

/// Adds the path to an error, and keeps its kind.
fn cannot(what: &str, path: &Path) -> impl FnOnce(io::Error) -> io::Error {
    move |error| io::Error::new(error.kind(), format!("cannot {what} {}: {error}", path.display()))
}
