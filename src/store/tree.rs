//! The tree that all shards of a node share: reads, atomic writes, and waiting for flushes.
//!
//! The tree has no log. Writes go to the [buffers](super::buffer) of their shard, and a flush stores
//! the buffers of all shards in one atomic step. The writes between two flushes are a *generation*,
//! numbered from 1. A crash loses whole generations, and a write never spans two of them.
//!
//! Only one job at a time uses a shard's keys. Reads therefore always want the newest version of a
//! key, and older versions can be dropped at once.

use std::collections::{BTreeMap, HashMap};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, OnceLock, PoisonError, RwLock, Weak};
use std::time::Instant;
use std::{io, mem};

use lsm_tree::merge::Merger;
use lsm_tree::mvcc_stream::MvccStream;
use lsm_tree::{
    AbstractTree, AnyTree, InternalValue, SeqNo, SequenceNumberCounter, Slice, ValueType,
};

use super::buffer::{self, Buffers, Item, Writes};
use super::error::StorageError;
use super::files;
use super::frozen::Frozen;
use super::keys::in_tree;
use super::limits::{
    COMPACTION_GENERATIONS, LEVEL_0_RUNS_AT_START, LEVEL_0_RUNS_MAX, POLL_INTERVAL,
    ROOM_MARGIN_BYTES, TABLE_BYTES_MAX,
};
use crate::ShardId;
use crate::durable::DiskUse;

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
    /// Shared by writers, and exclusive while a generation ends. Taken before `state`.
    rotation: RwLock<()>,
    state: Mutex<State>,
    changed: Condvar,
    failure: OnceLock<StorageError>,
}

/// The state that the writers and the background threads share.
pub(super) struct State {
    /// The buffers of each shard that is open, or has writes in memory.
    buffers: HashMap<ShardId, Weak<Buffers>>,
    /// The generation that takes new writes.
    active: u64,
    /// The shards that have writes in that generation.
    written: BTreeMap<ShardId, Arc<Buffers>>,
    pub active_bytes: u64,
    /// The newest generation that someone needs on disk.
    wanted: u64,
    /// The newest generation that is on disk.
    pub flushed: u64,
    pub last_write: Instant,
    /// Changes whenever the set of tables does.
    pub version: u64,
    pub level_0_runs: usize,
    /// The number of runs in level 0 at which writers wait.
    level_0_runs_max: usize,
    pub disk_bytes: u64,
    frozen: Vec<Weak<Frozen>>,
    /// The size of the tables that are on disk only because they are frozen.
    frozen_bytes: u64,
    /// The number of background threads that wait for disk space.
    pub short_of_room: usize,
    pub is_closing: bool,
}

/// A generation that has ended and is not on disk yet.
pub(super) struct Sealed {
    generation: u64,
    pub bytes: u64,
    /// In the order of the shards.
    shards: Vec<(ShardId, Arc<Buffers>, Arc<Writes>)>,
}

impl Tree {
    pub fn open(path: &Path, options: Options) -> Result<Self, StorageError> {
        let (lsm, seqno) = files::open(path, options.memory_bytes / 2)?;
        let state = State {
            buffers: HashMap::new(),
            active: 1,
            written: BTreeMap::new(),
            active_bytes: 0,
            wanted: 0,
            flushed: 0,
            last_write: Instant::now(),
            version: 0,
            level_0_runs: 0,
            level_0_runs_max: LEVEL_0_RUNS_MAX + LEVEL_0_RUNS_AT_START,
            disk_bytes: 0,
            frozen: Vec::new(),
            frozen_bytes: 0,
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

    /// Returns the write buffers of a shard.
    pub fn buffers(&self, shard: ShardId) -> Arc<Buffers> {
        let mut state = self.state();
        let known = state.buffers.entry(shard).or_default();
        let buffers = known.upgrade().unwrap_or_default();
        *known = Arc::downgrade(&buffers);
        buffers
    }

    /// Returns the value of a key as of the last flush.
    pub fn get(&self, key: &[u8]) -> Result<Option<Slice>, StorageError> {
        self.lsm.get(key, SeqNo::MAX).map_err(|error| self.error(error))
    }

    /// Returns the items in `range` as of the last flush. The tree's own scan would hide tombstones.
    pub fn range(
        &self,
        range: Range<Slice>,
    ) -> impl DoubleEndedIterator<Item = Result<Item, StorageError>> {
        let version = self.lsm.current_version();
        let runs = version.iter_levels().flat_map(|level| level.iter()).filter_map(|run| {
            let (first, last) = run.range_overlap_indexes(&range)?;
            // The run keeps its files on disk, even if they are compacted meanwhile.
            let (run, range) = (Arc::clone(run), range.clone());
            Some((first..=last).flat_map(move |table| run[table].range(range.clone())))
        });
        MvccStream::new(Merger::new(runs.collect())).map(|item| {
            let InternalValue { key, value } = item.map_err(|error| self.error(error))?;
            let value = (!key.is_tombstone()).then_some(value);
            Ok((key.user_key, value))
        })
    }

    /// Returns the keys in `range` as of the last flush. Call [`note_tables`](Self::note_tables)
    /// after dropping the result.
    pub fn freeze(&self, range: &Range<Slice>) -> Arc<Frozen> {
        let frozen = Arc::new(Frozen::new(&self.lsm, range));
        self.state().frozen.push(Arc::downgrade(&frozen));
        frozen
    }

    /// Adds `writes` to the `buffers` of a shard, and returns their generation. Waits while flushes
    /// or compactions are behind.
    pub fn write(
        &self,
        shard: ShardId,
        buffers: &Arc<Buffers>,
        writes: Writes,
    ) -> Result<u64, StorageError> {
        let costs = writes.iter().map(|(key, value)| buffer::cost(key, value.as_deref()));
        let bytes: usize = costs.sum();
        let has_room =
            |state: &State| !self.is_full(state) && state.level_0_runs < state.level_0_runs_max;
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
        if buffers.add(writes) {
            self.state().written.insert(shard, Arc::clone(buffers));
        }
        Ok(generation)
    }

    /// Returns when `generation` is on disk. Concurrent callers share a flush.
    pub fn flush(&self, generation: u64) -> Result<(), StorageError> {
        self.update(|state| state.wanted = state.wanted.max(generation));
        self.wait_until(|state| state.flushed >= generation)
    }

    /// Removes the tables that lie wholly in `range`. This may uncover older values in the range.
    pub fn drop_tables(&self, range: Range<Slice>) -> Result<(), StorageError> {
        self.lsm.drop_range(range).map_err(|error| self.error(error))?;
        // The files stay on disk while an older version refers to them.
        let released = self.lsm.get_version_history_lock().maintenance(&self.path, SeqNo::MAX);
        self.note_tables();
        released.map_err(|error| self.error(error))
    }

    /// Returns the size of the files, and the room for a flush and a compaction.
    pub fn disk_use(&self) -> DiskUse {
        let state = self.state();
        let reserve = self.generation_bytes() + self.compaction_bytes(&state) + ROOM_MARGIN_BYTES;
        DiskUse::shared(state.disk_bytes + state.frozen_bytes, reserve)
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

    /// Ends the active generation. The previous one must have been [stored](Self::store).
    pub fn seal(&self) -> Sealed {
        let _rotation = self.rotation.write().unwrap_or_else(PoisonError::into_inner);
        self.update(|state| {
            let seal =
                |(shard, buffers): (_, Arc<Buffers>)| (shard, Arc::clone(&buffers), buffers.seal());
            let shards = mem::take(&mut state.written).into_iter().map(seal).collect();
            state.buffers.retain(|_, buffers| buffers.strong_count() > 0);
            state.active += 1;
            let bytes = mem::take(&mut state.active_bytes);
            Sealed { generation: state.active - 1, bytes, shards }
        })
    }

    /// Writes a generation to disk, as one new run of level 0.
    pub fn store(&self, sealed: Sealed) -> lsm_tree::Result<()> {
        let seqno = self.seqno.next();
        let items = sealed.shards.iter().flat_map(|(shard, _, writes)| {
            writes.iter().map(move |(key, value)| {
                let kind = if value.is_some() { ValueType::Value } else { ValueType::Tombstone };
                let (key, value) = (in_tree(*shard, key), value.clone().unwrap_or_default());
                Ok(InternalValue::from_components(key, value, seqno, kind))
            })
        });
        let tables = self.lsm.flush_to_tables(items)?.filter(|(tables, _)| !tables.is_empty());
        if let Some((tables, _)) = tables {
            self.lsm.register_tables(&tables, None, None, &[], SeqNo::MAX)?;
        }
        sealed.shards.iter().for_each(|(_, buffers, _)| buffers.release());
        self.note_tables();
        self.update(|state| state.flushed = sealed.generation);
        Ok(())
    }

    /// Brings the state up to date after the set of tables may have changed.
    pub fn note_tables(&self) {
        self.update(|state| {
            // Read first, so that a concurrent change is never taken as seen.
            let version = self.lsm.current_version();
            state.version = version.id();
            let runs = self.lsm.l0_run_count();
            if runs < mem::replace(&mut state.level_0_runs, runs) {
                state.level_0_runs_max = LEVEL_0_RUNS_MAX;
            }
            state.disk_bytes = self.lsm.disk_space();
            state.frozen.retain(|frozen| frozen.strong_count() > 0);
            let mut sizes = HashMap::new();
            for frozen in state.frozen.iter().filter_map(Weak::upgrade) {
                sizes.extend(frozen.tables().map(|table| (table.id(), table.metadata.file_size)));
            }
            for table in version.iter_tables() {
                sizes.remove(&table.id());
            }
            state.frozen_bytes = sizes.values().sum();
        });
    }

    pub fn needs_flush(&self, state: &State) -> bool {
        self.is_full(state) || state.wanted > state.flushed
    }

    pub fn table_bytes(&self) -> u64 {
        self.generation_bytes().min(TABLE_BYTES_MAX)
    }

    /// Estimates the room that the next compactions need.
    pub fn compaction_bytes(&self, state: &State) -> u64 {
        state.disk_bytes.min(COMPACTION_GENERATIONS * self.generation_bytes())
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

    /// Two generations are in memory at once, and the cache has the other half.
    fn generation_bytes(&self) -> u64 {
        self.options.memory_bytes / 4
    }

    fn is_full(&self, state: &State) -> bool {
        state.active_bytes >= self.generation_bytes()
    }
}
