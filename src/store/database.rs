//! An open tree, with the threads that flush and compact it.

use std::ops::Deref;
use std::panic::{self, AssertUnwindSafe};
use std::path::Path;
use std::sync::Arc;
use std::thread::{self, JoinHandle};
use std::time::Instant;

use lsm_tree::compaction::Leveled;
use lsm_tree::{AbstractTree, SeqNo};

use super::error::StorageError;
use super::files;
use super::limits::{
    COMPACTION_DELAY, COMPACTION_THREADS, IDLE_TIME, LEVEL_0_RUNS_MAX, LEVEL_0_TABLES,
    LEVEL_RATIO_MAX, ROOM_MARGIN_BYTES, TOMBSTONES_ONE_IN,
};
use super::tree::{Options, State, Tree};
use crate::io::fork::LockedFile;

/// Dropping it waits for the threads, and does not flush: the Raft log has the recent writes.
pub(super) struct Database {
    tree: Arc<Tree>,
    threads: Vec<JoinHandle<()>>,
    /// Declared last, so that it is released after the tree is closed.
    _lock: LockedFile,
}

impl Database {
    pub fn open(path: &Path, options: Options) -> Result<Self, StorageError> {
        let mut database = Self::without_threads(path, options)?;
        database.spawn("store-flush", flush)?;
        for number in 0..COMPACTION_THREADS {
            database.spawn("store-compact", move |tree| compact(tree, number == 0))?;
        }
        Ok(database)
    }

    pub fn without_threads(path: &Path, options: Options) -> Result<Self, StorageError> {
        let lock = files::lock(path)?;
        let began = Instant::now();
        let tree = Arc::new(Tree::open(path, options)?);
        let (bytes, ms) = (tree.state().disk_bytes, began.elapsed().as_millis() as u64);
        tracing::info!(bytes, ms, "store opened");
        Ok(Self { tree, threads: Vec::new(), _lock: lock })
    }

    fn spawn(
        &mut self,
        name: &str,
        work: impl FnOnce(&Tree) -> lsm_tree::Result<()> + Send + 'static,
    ) -> Result<(), StorageError> {
        let tree = Arc::clone(&self.tree);
        let run = move || {
            let error = match panic::catch_unwind(AssertUnwindSafe(|| work(&tree))) {
                Ok(Ok(())) => return,
                Ok(Err(error)) => tree.error(error),
                Err(_) => StorageError::failed(&tree.path, "a flush or a compaction panicked"),
            };
            tracing::error!(%error, "the store has stopped");
            tree.fail(error);
        };
        let thread = thread::Builder::new().name(name.into()).spawn(run);
        self.threads.push(thread.map_err(|error| StorageError::failed(&self.tree.path, error))?);
        Ok(())
    }
}

impl Deref for Database {
    type Target = Tree;

    fn deref(&self) -> &Tree {
        &self.tree
    }
}

impl Drop for Database {
    fn drop(&mut self) {
        // A running compaction is not interrupted: `lsm-tree` would install its partial output.
        self.tree.update(|state| state.is_closing = true);
        for thread in self.threads.drain(..) {
            drop(thread.join());
        }
    }
}

/// Writes each generation to disk when it is full, wanted or idle.
fn flush(tree: &Tree) -> lsm_tree::Result<()> {
    let is_due =
        |state: &State| tree.needs_flush(state) || state.active_bytes > 0 && is_idle(state);
    while wait_for(tree, is_due) {
        let sealed = tree.seal();
        if !wait_for_room(tree, sealed.bytes)? {
            break;
        }
        tree.store(sealed)?;
    }
    Ok(())
}

/// Compacts whenever the tables have changed. One thread also `tidies` the idle tree.
fn compact(tree: &Tree, tidies: bool) -> lsm_tree::Result<()> {
    let (mut compacted, mut tidied) = (None, None);
    let opened = Instant::now();
    wait_for(tree, |_| opened.elapsed() >= COMPACTION_DELAY);
    while wait_for(tree, |state| {
        compacted != Some(state.version) || tidies && tidied != compacted && is_idle(state)
    }) {
        let state = tree.state();
        let (version, all_bytes) = (Some(state.version), state.disk_bytes);
        let bytes = tree.compaction_bytes(&state);
        drop(state);
        if compacted != version {
            if !wait_for_room(tree, bytes)? {
                break;
            }
            tree.lsm.compact(Arc::new(strategy(tree.table_bytes(), all_bytes)), SeqNo::MAX)?;
            compacted = version;
        } else {
            let is_due = if is_stuck(tree) {
                wait_for_room(tree, all_bytes + bytes)?
            } else if !has_many_tombstones(tree) {
                false
            } else if has_room(tree, all_bytes + bytes)? {
                true
            } else {
                // Writers need not wait for this, but it is tried again until there is room.
                drop(tree.pause(tree.state()));
                continue;
            };
            if is_due {
                tree.lsm.major_compact(tree.table_bytes(), SeqNo::MAX)?;
            }
            tidied = version;
        }
        tree.note_tables();
    }
    Ok(())
}

/// Returns the strategy for a tree of `all_bytes`. Its levels grow by equal ratios up to that size.
/// With a fixed ratio, the last two levels can be equally large, which doubles the disk use.
fn strategy(table_bytes: u64, all_bytes: u64) -> Leveled {
    let level_1_bytes = table_bytes * u64::from(LEVEL_0_TABLES);
    let growth = (all_bytes as f64 / level_1_bytes as f64).max(2.0);
    let ratio = growth.powf(growth.log(LEVEL_RATIO_MAX).ceil().recip());
    Leveled::default()
        .with_l0_threshold(LEVEL_0_TABLES)
        .with_table_target_size(table_bytes)
        .with_level_ratio_policy(vec![ratio as f32])
}

/// Leveled compaction may find no step to take although level 0 is keeping the writers waiting.
fn is_stuck(tree: &Tree) -> bool {
    tree.lsm.l0_run_count() >= LEVEL_0_RUNS_MAX
        && !matches!(&tree.lsm, lsm_tree::AnyTree::Standard(lsm) if lsm.is_compacting())
}

/// Leveled compaction only acts on levels that grow, so on its own it frees little after deletes.
fn has_many_tombstones(tree: &Tree) -> bool {
    let version = tree.lsm.current_version();
    let items: u64 = version.iter_tables().map(|table| table.metadata.item_count).sum();
    tree.lsm.tombstone_count() * TOMBSTONES_ONE_IN > items
}

fn is_idle(state: &State) -> bool {
    state.last_write.elapsed() >= IDLE_TIME
}

/// Returns true when `is_due` does, or false when the thread should end.
fn wait_for(tree: &Tree, is_due: impl Fn(&State) -> bool) -> bool {
    let mut state = tree.state();
    while !state.is_closing && tree.check().is_ok() {
        if is_due(&state) {
            return true;
        }
        state = tree.pause(state);
    }
    false
}

/// Returns true when the disk has room for `bytes`, or false when the thread should end.
fn wait_for_room(tree: &Tree, bytes: u64) -> lsm_tree::Result<bool> {
    if has_room(tree, bytes)? {
        return Ok(true);
    }
    tracing::warn!(path = %tree.path.display(), bytes, "the store is waiting for disk space");
    tree.update(|state| state.short_of_room += 1);
    while !has_room(tree, bytes)? {
        let state = tree.state();
        if state.is_closing {
            return Ok(false);
        }
        drop(tree.pause(state));
    }
    tree.update(|state| state.short_of_room -= 1);
    Ok(true)
}

fn has_room(tree: &Tree, bytes: u64) -> lsm_tree::Result<bool> {
    Ok((tree.options.free_bytes)(&tree.path)? >= bytes + ROOM_MARGIN_BYTES)
}
