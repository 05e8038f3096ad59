//! The open trees of this process. All kinds of shards that a node keeps in its store share one.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError, Weak};

use super::database::Database;
use super::error::StorageError;
use super::files;
use super::limits::{MEMORY_MIB, MEMORY_MIB_MAX, WAIT_MAX};
use super::tree::Options;

/// Locked while its tree is being opened, which does not delay the other nodes of the process.
type Slot = Arc<Mutex<Weak<Database>>>;

static TREES: Mutex<BTreeMap<PathBuf, Slot>> = Mutex::new(BTreeMap::new());

fn slot(path: &Path) -> Slot {
    let mut trees = TREES.lock().unwrap_or_else(PoisonError::into_inner);
    trees.retain(|_, slot| {
        Arc::get_mut(slot).is_none_or(|it| it.get_mut().is_ok_and(|tree| tree.strong_count() > 0))
    });
    trees.entry(path.to_owned()).or_default().clone()
}

/// Returns the tree in `path`, and opens it if necessary. Blocking.
pub(super) fn tree(path: &Path, memory_mib: Option<u64>) -> Result<Arc<Database>, StorageError> {
    let slot = slot(path);
    let mut open = slot.lock().unwrap_or_else(PoisonError::into_inner);
    if let Some(database) = open.upgrade() {
        return Ok(database);
    }
    let memory_bytes = memory_mib.unwrap_or(MEMORY_MIB).clamp(1, MEMORY_MIB_MAX) << 20;
    let options = Options { memory_bytes, free_bytes: files::free_bytes, wait_max: WAIT_MAX };
    let database = Arc::new(Database::open(path, options)?);
    *open = Arc::downgrade(&database);
    Ok(database)
}

/// Returns the name, help text and value of each metric of the tree in `path`, if that is open.
#[rustfmt::skip]
pub(crate) fn metrics(path: &Path) -> Option<[(&'static str, &'static str, u64); 6]> {
    let tree = slot(path).try_lock().ok()?.upgrade()?;
    let state = tree.state();
    Some([
        ("coracle_store_disk_bytes", "Bytes of the store's files.", state.disk_bytes),
        ("coracle_store_memory_limit_bytes", "Budget of the store's buffers and cache.", tree.options.memory_bytes),
        ("coracle_store_buffered_bytes", "Bytes of writes that wait for the next flush.", state.active_bytes),
        ("coracle_store_flushes_total", "Flushes of the store's buffers.", state.flushed),
        ("coracle_store_level0_runs", "Flushed runs that wait for a compaction.", state.level_0_runs as u64),
        ("coracle_store_out_of_space", "1 while a flush or a compaction waits for disk space.", (state.short_of_room > 0).into()),
    ])
}
