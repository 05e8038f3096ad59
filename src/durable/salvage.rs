//! Examines and copies the files that one shard has in the `state/` of a stopped node. All functions
//! block.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::sync::{Arc, Mutex, PoisonError};

use coracle_base::ShardId;
use coracle_shard::feed::HistoryFiles;
use coracle_shard::machine::durable::MachineError;
use coracle_shard::on_disk::verify_feed;

use super::damage::marker;
use super::files::{copy, directory, unless_missing};
use super::in_memory::{CHECKPOINT, Checkpoint};
use super::log_files::LogFiles;

/// The contents of a shard's own directory.
pub(crate) enum OwnFiles {
    Missing,
    /// Only the application can read them.
    Opaque,
    /// An intact checkpoint with these records.
    Records(Vec<(u64, Vec<u8>)>),
}

pub(crate) fn examine(root: &Path, shard: ShardId) -> Result<OwnFiles, MachineError> {
    let dir = directory(root, shard);
    if marker(&dir).try_exists()? {
        return Err(MachineError::damaged("its node has marked them as damaged"));
    }
    if !dir.try_exists()? || fs::read_dir(&dir)?.next().is_none() {
        return Ok(OwnFiles::Missing);
    }
    let path = dir.join(CHECKPOINT);
    if !Checkpoint::is_at(&path) {
        return Ok(OwnFiles::Opaque);
    }
    let mut checkpoint = Checkpoint::new(File::open(&path)?, &path);
    let (_, records) = checkpoint.head()?;
    while !checkpoint.item()?.is_empty() {}
    Ok(OwnFiles::Records(records.into_iter().collect()))
}

/// Reads the whole feed that the `records` of `shard` describe.
pub(crate) fn examine_feed(
    root: &Path,
    shard: ShardId,
    records: &[(u64, Vec<u8>)],
) -> Result<(), MachineError> {
    let [log, events] = ["log", "events"].map(|name| root.join(format!("{name}-{}", shard.0)));
    let files = LogFiles::at(if log.try_exists()? { log } else { events });
    verify_feed(records, Arc::new(Overlay { files, writes: Mutex::default() }))
}

/// Keeps in memory the writes that a feed repeats when it is opened. Missing data reads as zeros, which
/// fail their checksums.
struct Overlay {
    files: LogFiles,
    /// The file, the offset and the bytes of each write.
    writes: Mutex<Vec<(u64, u64, Vec<u8>)>>,
}

impl HistoryFiles for Overlay {
    fn list(&self) -> io::Result<BTreeMap<u64, u64>> {
        if self.files.dir.try_exists()? { self.files.list() } else { Ok(BTreeMap::new()) }
    }

    fn write(&self, file: u64, offset: u64, bytes: &[u8]) -> io::Result<()> {
        self.writes.lock().unwrap_or_else(PoisonError::into_inner).push((
            file,
            offset,
            bytes.into(),
        ));
        Ok(())
    }

    fn sync(&self, _: u64) -> io::Result<()> {
        Ok(())
    }

    fn read(&self, file: u64, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        buffer.fill(0);
        unless_missing(File::open(self.files.path(file)).and_then(|stored| {
            let length = buffer.len().min(stored.metadata()?.len().saturating_sub(offset) as usize);
            stored.read_exact_at(&mut buffer[..length], offset)
        }))?;
        let writes = self.writes.lock().unwrap_or_else(PoisonError::into_inner);
        for (_, at, bytes) in writes.iter().filter(|write| write.0 == file) {
            let to = buffer.iter_mut().skip(at.saturating_sub(offset) as usize);
            let from = bytes.iter().skip(offset.saturating_sub(*at) as usize);
            to.zip(from).for_each(|(to, from)| *to = *from);
        }
        Ok(())
    }

    fn remove(&self, _: u64) -> io::Result<()> {
        Ok(())
    }
}

/// Copies all files of `shard` except its keys in the store. Even without their contents, the directories
/// show a node what kind of state the shard has. The caller must sync `to`.
pub(crate) fn copy_shard(
    from: &Path,
    to: &Path,
    shard: ShardId,
    with_contents: bool,
) -> io::Result<()> {
    for name in ["shard", "log", "events", "keys"].map(|name| format!("{name}-{}", shard.0)) {
        if from.join(&name).try_exists()? {
            copy(
                &from.join(&name),
                &to.join(name),
                if with_contents { |_| true } else { |_| false },
            )?;
        }
    }
    Ok(())
}
