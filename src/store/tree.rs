//! The tree that all shards of a node share: reads, atomic writes, and waiting for flushes.
//!
//! The tree has no log. A crash loses whole memtables, and a write never spans two of them, so
//! writes are atomic. Memtables are numbered from 1, and the number is called a *generation*.
//!
//! Only one job at a time uses a shard's keys. Reads therefore always want the newest version of a
//! key, and older versions can be dropped at once.

use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, OnceLock, PoisonError, RwLock};
use std::time::Instant;

use bytes::Bytes;
use lsm_tree::{
    AbstractTree, AnyTree, Guard, KvPair, Memtable, SeqNo, SequenceNumberCounter, Slice,
};

use super::error::StorageError;
use super::files;
use super::limits::{
    COMPACTION_TABLES, LEVEL_0_RUNS_MAX, POLL_INTERVAL, ROOM_MARGIN_BYTES, TABLE_BYTES_MAX,
    WRITE_OVERHEAD_BYTES,
};
use crate::durable::DiskUse;

/// A key of the tree with its new value, or `None` to delete it.
pub(super) type Write = (Vec<u8>, Option<Bytes>);

/// Reads a range from tables that do not change.
pub(super) type Frozen = Box<dyn Fn(Range<Vec<u8>>) -> Pairs + Send + Sync>;

type Pairs = Box<dyn Iterator<Item = lsm_tree::Result<KvPair>>>;

/// The resources of a tree.
#[derive(Clone, Copy, Debug)]
pub(super) struct Options {
    pub memory_bytes: u64,
    pub free_bytes: fn(&Path) -> io::Result<u64>,
    /// How long writers wait for disk space.
    pub wait_max: std::time::Duration,
}

pub(super) struct Tree {
    pub lsm: AnyTree,
    pub path: PathBuf,
    pub options: Options,
    seqno: SequenceNumberCounter,
    /// Shared by writers, and exclusive while the memtable is replaced. Taken before `state`.
    rotation: RwLock<()>,
    state: Mutex<State>,
    changed: Condvar,
    failure: OnceLock<StorageError>,
}

/// The state that the writers and the background threads share.
pub(super) struct State {
    /// The generation of the active memtable.
    active: u64,
    pub active_bytes: u64,
    /// The newest generation that someone needs on disk.
    wanted: u64,
    /// The newest generation that is on disk.
    pub flushed: u64,
    pub last_write: Instant,
    /// Changes whenever the set of tables does.
    pub version: u64,
    pub level_0_runs: usize,
    pub disk_bytes: u64,
    /// The number of background threads that wait for disk space.
    pub short_of_room: usize,
    pub is_closing: bool,
}

impl Tree {
    pub fn open(path: &Path, options: Options) -> Result<Self, StorageError> {
        let (lsm, seqno) = files::open(path, options.memory_bytes / 2)?;
        let state = State {
            active: 1,
            active_bytes: 0,
            wanted: 0,
            flushed: 0,
            last_write: Instant::now(),
            version: 0,
            level_0_runs: 0,
            disk_bytes: 0,
            short_of_room: 0,
            is_closing: false,
        };
        let tree = Self {
            lsm,
            path: path.into(),
            options,
            seqno,
            rotation: RwLock::new(()),
            state: Mutex::new(state),
            changed: Condvar::new(),
            failure: OnceLock::new(),
        };
        tree.note_tables();
        Ok(tree)
    }

    pub fn get(&self, key: &[u8]) -> Result<Option<Slice>, StorageError> {
        self.lsm.get(key, SeqNo::MAX).map_err(|error| self.error(error))
    }

    pub fn range(
        &self,
        range: Range<Vec<u8>>,
    ) -> impl Iterator<Item = Result<KvPair, StorageError>> {
        let pairs = self.lsm.range(range, SeqNo::MAX, None);
        pairs.map(|pair| pair.into_inner().map_err(|error| self.error(error)))
    }

    /// Returns a reader of what has been flushed so far. It keeps the current tables on disk.
    ///
    /// An ordinary snapshot of `lsm-tree` would keep every later memtable in memory.
    pub fn freeze(&self) -> Frozen {
        let mut version = self.lsm.get_version_history_lock().latest_version();
        version.active_memtable = Arc::new(Memtable::new(0));
        Box::new(move |range| {
            let items =
                lsm_tree::Tree::create_internal_range(version.clone(), &range, SeqNo::MAX, None);
            Box::new(items.map(|item| item.map(|item| (item.key.user_key, item.value))))
        })
    }

    /// Stores `writes` atomically, and returns their generation. No key may occur twice. Waits
    /// while flushes or compactions are behind.
    pub fn write(&self, writes: Vec<Write>) -> Result<u64, StorageError> {
        let bytes: usize = writes.iter().map(|(key, value)| cost(key, value.as_deref())).sum();
        let has_room =
            |state: &State| !self.is_full(state) && state.level_0_runs < LEVEL_0_RUNS_MAX;
        let (_rotation, generation) = loop {
            self.wait_until(has_room)?;
            let rotation = self.rotation.read().unwrap_or_else(PoisonError::into_inner);
            let mut state = self.state();
            if has_room(&state) {
                state.active_bytes += bytes as u64;
                state.last_write = Instant::now();
                if self.is_full(&state) {
                    self.changed.notify_all();
                }
                break (rotation, state.active);
            }
        };
        let seqno = self.seqno.next();
        for (key, value) in writes {
            match value {
                Some(value) => self.lsm.insert(key, &value[..], seqno),
                None => self.lsm.remove(key, seqno),
            };
        }
        Ok(generation)
    }

    /// Returns when `generation` is on disk. Concurrent callers share a flush.
    pub fn flush(&self, generation: u64) -> Result<(), StorageError> {
        self.update(|state| state.wanted = state.wanted.max(generation));
        self.wait_until(|state| state.flushed >= generation)
    }

    /// Removes the tables that lie wholly in `range`. This may uncover older values in the range.
    pub fn drop_tables(&self, range: Range<Vec<u8>>) -> Result<(), StorageError> {
        self.lsm.drop_range(range).map_err(|error| self.error(error))?;
        // The files stay on disk while an older version refers to them.
        let released = self.lsm.get_version_history_lock().maintenance(&self.path, SeqNo::MAX);
        self.note_tables();
        released.map_err(|error| self.error(error))
    }

    /// Returns the size of the files, and the room for a flush and a compaction.
    pub fn disk_use(&self) -> DiskUse {
        let state = self.state();
        let reserve = self.memtable_bytes() + self.compaction_bytes(&state) + ROOM_MARGIN_BYTES;
        DiskUse::shared(state.disk_bytes, reserve)
    }

    /// Fails if a flush or a compaction has failed.
    pub fn check(&self) -> Result<(), StorageError> {
        self.failure.get().cloned().map_or(Ok(()), Err)
    }

    /// Makes all later calls fail.
    pub fn fail(&self, error: StorageError) {
        self.update(|_| drop(self.failure.set(error)));
    }

    pub fn error(&self, error: impl Into<lsm_tree::Error>) -> StorageError {
        StorageError::of(&self.path, error)
    }

    /// Starts a new memtable, and returns the generation and size of the previous one.
    pub fn rotate(&self) -> (u64, u64) {
        let _rotation = self.rotation.write().unwrap_or_else(PoisonError::into_inner);
        self.lsm.rotate_memtable();
        self.update(|state| {
            state.active += 1;
            (state.active - 1, std::mem::take(&mut state.active_bytes))
        })
    }

    /// Brings the state up to date after the set of tables may have changed.
    pub fn note_tables(&self) {
        self.update(|state| {
            // Read first, so that a concurrent change is never taken as seen.
            state.version = self.lsm.current_version().id();
            state.level_0_runs = self.lsm.l0_run_count();
            state.disk_bytes = self.lsm.disk_space();
        });
    }

    pub fn needs_flush(&self, state: &State) -> bool {
        self.is_full(state) || state.wanted > state.flushed
    }

    pub fn table_bytes(&self) -> u64 {
        self.memtable_bytes().min(TABLE_BYTES_MAX)
    }

    /// Estimates the room that the next compactions need.
    pub fn compaction_bytes(&self, state: &State) -> u64 {
        state.disk_bytes.min(COMPACTION_TABLES * self.memtable_bytes())
    }

    pub fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Changes the state, and wakes all threads that wait for it.
    pub fn update<T>(&self, change: impl FnOnce(&mut State) -> T) -> T {
        let result = change(&mut self.state());
        self.changed.notify_all();
        result
    }

    /// Waits until the state changes, or for [`POLL_INTERVAL`].
    pub fn pause<'a>(&self, state: MutexGuard<'a, State>) -> MutexGuard<'a, State> {
        self.changed.wait_timeout(state, POLL_INTERVAL).unwrap_or_else(PoisonError::into_inner).0
    }

    fn wait_until(&self, is_done: impl Fn(&State) -> bool) -> Result<(), StorageError> {
        let mut state = self.state();
        let mut short_since = None;
        loop {
            self.check()?;
            if is_done(&state) {
                return Ok(());
            }
            if state.short_of_room == 0 {
                short_since = None;
            } else if short_since.get_or_insert_with(Instant::now).elapsed() > self.options.wait_max
            {
                let cause = "the disk is full; free some space and restart the node";
                return Err(StorageError::failed(&self.path, cause));
            }
            state = self.pause(state);
        }
    }

    fn memtable_bytes(&self) -> u64 {
        self.options.memory_bytes / 4
    }

    fn is_full(&self, state: &State) -> bool {
        state.active_bytes >= self.memtable_bytes()
    }
}

/// Returns the memory that a buffered write takes.
pub(super) fn cost(key: &[u8], value: Option<&[u8]>) -> usize {
    key.len() + value.map_or(0, <[u8]>::len) + WRITE_OVERHEAD_BYTES
}
