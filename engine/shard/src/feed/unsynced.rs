//! [`Unsynced`]: the writes to a feed's files since their last sync.
//!
//! A node may have more busy files than descriptors. If Linux fails to write a page of a closed file,
//! it keeps the error only as long as it caches the file. A later sync thus either reports the error,
//! or reads show what the disk really has. The writes to such a file are therefore read back after
//! the sync, and compared with their checksums.

use std::io;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use crc32fast::Hasher;
use crossbeam_queue::SegQueue;

use super::files::HistoryFiles;
use super::limits::READ_BYTES;
use crate::machine::feed_sync::{FeedSync, PendingWrites};

/// Consecutive writes to a file.
struct Extent {
    file: u64,
    range: Range<u64>,
    checksum: Hasher,
    /// Whether the core has made all of them.
    is_from_core: bool,
}

#[derive(Default)]
pub(super) struct Unsynced {
    /// At most two for each file: one in its table, and one in its records.
    extents: Vec<Extent>,
    handed_over: Option<Arc<HandedOver>>,
}

impl Unsynced {
    pub(super) fn add(&mut self, file: u64, offset: u64, bytes: &[u8], is_from_core: bool) {
        let continued =
            self.extents.iter().rposition(|it| (it.file, it.range.end) == (file, offset));
        let at = continued.unwrap_or_else(|| {
            let (range, checksum) = (offset..offset, Hasher::new());
            self.extents.push(Extent { file, range, checksum, is_from_core });
            self.extents.len() - 1
        });
        let extent = &mut self.extents[at];
        extent.range.end += bytes.len() as u64;
        extent.checksum.update(bytes);
        extent.is_from_core &= is_from_core;
    }

    pub(super) fn forget(&mut self, file: u64) {
        self.extents.retain(|extent| extent.file != file);
    }

    /// Returns the files that only the core has written.
    pub(super) fn files_of_core(&mut self) -> impl Iterator<Item = u64> {
        let files = by_file(&mut self.extents);
        files.filter(|all| all.iter().all(|it| it.is_from_core)).map(|all| all[0].file)
    }

    /// Makes the writes durable, except those that were handed over.
    pub(super) fn sync(&mut self, files: &dyn HistoryFiles) -> io::Result<()> {
        by_file(&mut std::mem::take(&mut self.extents)).try_for_each(|it| sync_file(files, it))
    }

    /// Returns true if the machine has not begun to sync all writes that were handed over.
    pub(super) fn awaits_machine(&self) -> bool {
        self.handed_over.as_ref().is_some_and(|it| !it.extents.is_empty())
    }

    /// Leaves the writes to the machine's next sync.
    pub(super) fn hand_over(&mut self, files: &Arc<dyn HistoryFiles>, machine: &FeedSync) {
        if self.extents.is_empty() {
            return;
        }
        let shared = self.handed_over.get_or_insert_with(|| {
            let (extents, is_listed) = Default::default();
            Arc::new(HandedOver { files: files.clone(), extents, is_listed })
        });
        self.extents.drain(..).for_each(|extent| shared.extents.push(extent));
        if !shared.is_listed.swap(true, Ordering::SeqCst) {
            machine.add(shared.clone());
        }
    }
}

/// The writes of commits that the machine has not made durable. They take less memory than the
/// records of those commits.
struct HandedOver {
    files: Arc<dyn HistoryFiles>,
    extents: SegQueue<Extent>,
    /// Whether the machine's [`FeedSync`] has this feed.
    is_listed: AtomicBool,
}

impl PendingWrites for HandedOver {
    fn sync(&self) -> io::Result<()> {
        self.is_listed.store(false, Ordering::SeqCst);
        let mut extents =
            Vec::from_iter((0..self.extents.len()).filter_map(|_| self.extents.pop()));
        by_file(&mut extents).try_for_each(|extents| match sync_file(&*self.files, extents) {
            // The feed has been cleared since.
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            synced => synced,
        })
    }
}

fn by_file(extents: &mut [Extent]) -> impl Iterator<Item = &[Extent]> {
    extents.sort_by_key(|extent| (extent.file, extent.range.start));
    extents.chunk_by(|one, next| one.file == next.file)
}

fn sync_file(files: &dyn HistoryFiles, extents: &[Extent]) -> io::Result<()> {
    let file = extents[0].file;
    files.sync(file)?;
    if !files.was_closed_unsynced(file) {
        return Ok(());
    }
    let mut buffer = Vec::new();
    for run in extents.chunk_by(|one, next| one.range.end == next.range.start) {
        let (start, end) = (run[0].range.start, run[run.len() - 1].range.end);
        let (mut written, mut found) = (Hasher::new(), Hasher::new());
        run.iter().for_each(|extent| written.combine(&extent.checksum));
        for offset in (start..end).step_by(READ_BYTES) {
            buffer.resize(READ_BYTES.min((end - offset) as usize), 0);
            files.read(file, offset, &mut buffer)?;
            found.update(&buffer);
        }
        if found.finalize() != written.finalize() {
            return Err(io::Error::other(format!(
                "the disk has lost a write to segment {file} of a feed, after byte {start}"
            )));
        }
    }
    Ok(())
}
