//! Locks and opens the files of the tree.

use std::fs::{self, File, TryLockError};
use std::num::NonZeroU64;
use std::path::Path;
use std::sync::Arc;
use std::time::Instant;
use std::{io, thread};

use coracle_io::fork::LockedFile;
use coracle_io::uring::files::available_bytes;
use lsm_tree::config::{
    BlockSizePolicy, BloomConstructionPolicy, CompressionPolicy, FilterPolicy, FilterPolicyEntry,
    PinningPolicy, RestartIntervalPolicy,
};
use lsm_tree::file::{CURRENT_VERSION_FILE, TABLES_FOLDER};
use lsm_tree::{
    AbstractTree, AnyTree, Cache, CompressionType, Config, DescriptorTable, SequenceNumberCounter,
};
use rustix::fs::Advice;

use super::error::StorageError;
use super::gate::{Gate, Merge};
use super::limits::{
    BLOCK_BYTES, DESCRIPTORS, FILTER_BITS, POLL_INTERVAL, PREFETCH_BYTES_MAX, PREFETCH_ONE_IN,
    RESTART_ITEMS, TREE_DESCRIPTORS_MIN, WAIT_MAX,
};
use super::options::Options;
use super::write_back::WriteBack;
use super::{integrity, table_list};
use crate::limits::CORES_MAX;

/// Returns the name of a tree's directory.
pub(super) fn name(number: u16) -> String {
    if number == 0 { "store".to_owned() } else { format!("store.{number}") }
}

/// Returns one more than the highest number of a tree in `root`.
pub(super) fn count(root: &Path) -> io::Result<u16> {
    let mut count = 0;
    for entry in entries(root)? {
        let found = entry?.file_name();
        let digits = found.to_str().and_then(|name| name.strip_prefix("store."));
        let number = digits.and_then(|digits| digits.parse().ok()).unwrap_or(0);
        if *found == *name(number) && number < CORES_MAX {
            count = count.max(number + 1);
        }
    }
    Ok(count)
}

/// Returns true if a tree has been created in `path`.
pub(super) fn exists(path: &Path) -> io::Result<bool> {
    path.join(CURRENT_VERSION_FILE).try_exists()
}

pub(super) fn is_empty(path: &Path) -> io::Result<bool> {
    Ok(entries(&path.join(TABLES_FOLDER))?.next().is_none())
}

/// Lists a directory that may not exist.
pub(super) fn entries(
    dir: &Path,
) -> io::Result<impl Iterator<Item = io::Result<fs::DirEntry>> + use<>> {
    Ok(dir.try_exists()?.then(|| fs::read_dir(dir)).transpose()?.into_iter().flatten())
}

/// Locks the directory until the result is dropped. After a restart within one process, the
/// previous tree may still be finishing a compaction.
pub(super) fn lock(path: &Path) -> Result<LockedFile, StorageError> {
    let directory = File::open(path).map_err(|error| match error.kind() {
        io::ErrorKind::NotFound => StorageError::failed(path, error),
        _ => StorageError::of(path, error),
    })?;
    let start = Instant::now();
    loop {
        match directory.try_lock() {
            Ok(()) => return Ok(LockedFile::new(directory)),
            Err(TryLockError::WouldBlock) if start.elapsed() < WAIT_MAX => {
                thread::sleep(POLL_INTERVAL);
            }
            Err(TryLockError::WouldBlock) => {
                return Err(StorageError::failed(path, "another node still uses it"));
            }
            Err(TryLockError::Error(error)) => return Err(StorageError::failed(path, error)),
        }
    }
}

/// Opens or creates the tree, and returns it with the counter for its next writes.
pub(super) fn open(
    path: &Path,
    options: Options,
    gate: &Arc<Gate>,
    write_back: &WriteBack,
) -> Result<(AnyTree, SequenceNumberCounter), StorageError> {
    // Opening the tree reports the errors that matter.
    let _ = prefetch_tables(path, PREFETCH_BYTES_MAX / options.trees);
    table_list::settle(path).map_err(|error| integrity::diagnose(path, error.into()))?;
    integrity::check(path)?;
    let seqno = SequenceNumberCounter::default();
    let descriptors = (DESCRIPTORS / options.trees).max(TREE_DESCRIPTORS_MIN);
    let filters =
        FILTER_BITS.map(BloomConstructionPolicy::BitsPerKey).map(FilterPolicyEntry::Bloom);
    // Below level 0, indexes and filters are only cached, so memory does not grow with the data.
    let tree = Config::new(path, seqno.clone(), SequenceNumberCounter::default())
        .use_cache(Arc::new(Cache::with_capacity_bytes(options.block_cache_bytes())))
        .data_block_size_policy(BlockSizePolicy::all(BLOCK_BYTES))
        .data_block_restart_interval_policy(RestartIntervalPolicy::all(RESTART_ITEMS))
        // The default depends on the features of `lsm-tree`.
        .data_block_compression_policy(CompressionPolicy::all(CompressionType::None))
        .filter_policy(FilterPolicy::new(filters))
        .use_descriptor_table(Some(Arc::new(DescriptorTable::new(descriptors as usize))))
        .index_block_pinning_policy(PinningPolicy::new([true, false]))
        .filter_block_pinning_policy(PinningPolicy::new([true, false]))
        .index_block_partitioning_policy(PinningPolicy::new([false, true]))
        .filter_block_partitioning_policy(PinningPolicy::new([false, true]))
        .with_compaction_filter_factory(Some(Arc::new(Merge::new(gate, write_back))))
        .open()
        .map_err(|error| integrity::diagnose(path, error))?;
    write_back.attach(&tree);
    seqno.set(tree.get_highest_persisted_seqno().map_or(0, |highest| highest + 1));
    Ok((tree, seqno))
}

/// Starts to read the ends of the tables, which hold their indexes and filters. `lsm-tree` reads
/// them one after another, which takes seconds on a busy disk.
fn prefetch_tables(path: &Path, mut budget: u64) -> io::Result<()> {
    for entry in fs::read_dir(path.join(TABLES_FOLDER))? {
        let table = File::open(entry?.path())?;
        let size = table.metadata()?.len();
        let bytes = size.div_ceil(PREFETCH_ONE_IN).min(budget);
        if let Some(length) = NonZeroU64::new(bytes) {
            rustix::fs::fadvise(&table, size - bytes, Some(length), Advice::WillNeed)?;
        }
        budget -= bytes;
    }
    Ok(())
}

/// Returns the bytes that can still be written to the file system of `path`. One that reports no
/// size has room until a write fails.
pub(super) fn free_bytes(path: &Path) -> io::Result<u64> {
    Ok(available_bytes(&rustix::fs::statvfs(path)?).unwrap_or(u64::MAX))
}
