//! The tree that all shards of a core share: reads, atomic writes, and waiting for flushes.
//!
//! The tree has no log. Writes go to the [buffers](super::buffer) of their shard, and a flush stores
//! the buffers of all shards in one atomic step. The writes between two flushes are a *generation*,
//! numbered from 1. A crash loses whole generations, and a write never spans two of them.
//!
//! Only one job at a time uses a shard's keys. Reads therefore always want the newest version of a
//! key, and older versions can be dropped at once.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError, RwLock, Weak};
use std::time::{Duration, Instant};
use std::{io, mem, thread};

use arc_swap::ArcSwap;
use coracle_base::ShardId;
use coracle_shard::machine::durable::DiskUse;
use coracle_shard::machine::feed_sync::FeedSync;
use lsm_tree::{
    AbstractTree, AnyTree, InternalValue, SeqNo, SequenceNumberCounter, Slice, Table, TableId,
    ValueType,
};

use super::buffer::{Buffers, Growth, Item, Writes};
use super::error::StorageError;
use super::files;
use super::gate::Gate;
use super::limits::{
    AMPLE_ROOM_FACTOR, COMPACTION_GENERATIONS, GENERATION_AGE_MAX, GENERATION_BYTES_PER_AGE,
    ID_FILTER_ONE_IN, IDLE_TIME, LEVEL_0_RUNS_AT_START, LEVEL_0_RUNS_MAX,
    LEVEL_0_RUNS_WHILE_LOADING, LEVEL_0_RUNS_WITHOUT_ROOM, LEVEL_0_TABLES_WHILE_LOADING,
    LOOKUP_COST_BYTES, POLL_INTERVAL, ROOM_MARGIN_BYTES, SEEK_COST_BYTES, SLOW_BYTES_PER_SECOND,
    SLOW_RUNS, SLOW_WAIT_MAX, TABLE_BYTES_MAX, TIGHT_DISK_BYTES,
};
use super::lookup::Lookup;
use super::obsolete::Obsolete;
use super::options::Options;
use super::plan::Plan;
use super::reads::Reads;
use super::recent_ids::{self, RecentIds};
use super::sizes::Sizes;
use super::tables::{self, Tables};
use super::values::ValueCache;
use super::write_back::WriteBack;
use super::write_buffer;
use crate::durable::sync_feeds;

/// The disk use of all trees in a node. Only writing or removing a table changes it.
#[derive(Default)]
pub(super) struct Totals {
    bytes: AtomicU64,
    /// The space that running compactions may take.
    claimed: AtomicU64,
}

/// The locks are taken in the order of their fields.
pub(super) struct Tree {
    /// Calls that change its files must go through `gate`.
    pub lsm: AnyTree,
    pub gate: Arc<Gate>,
    pub path: PathBuf,
    pub options: Options,
    /// The feeds of the shards, which must be durable before the records that describe them.
    pub feeds: FeedSync,
    /// Each [loader](super::loader) holds a clone.
    pub loaders: Arc<()>,
    pub values: ValueCache,
    pub write_back: WriteBack,
    pub obsolete: Obsolete,
    seqno: SequenceNumberCounter,
    /// The tables that reads use.
    tables: ArcSwap<Tables>,
    pub recent_ids: RecentIds,
    pub lookup: Lookup,
    pub sizes: Sizes,
    reads: Reads,
    totals: Arc<Totals>,
    /// Shared by compactions.
    compactions: RwLock<()>,
    /// Held while a run is added to level 0.
    flushes: Mutex<()>,
    /// The tables that views hold. Also locked while `tables` is replaced.
    frozen: Mutex<Vec<Weak<Tables>>>,
    /// Shared by writers, and exclusive while a generation ends.
    rotation: RwLock<()>,
    state: Mutex<State>,
    changed: Condvar,
}

/// The state that the writers and the background threads share.
pub(super) struct State {
    /// The buffers of each shard that is open, or has writes in memory.
    buffers: HashMap<ShardId, Weak<Buffers>>,
    /// The generation that takes new writes.
    active: u64,
    /// The shards that have writes in that generation.
    written: BTreeMap<ShardId, Arc<Buffers>>,
    /// The shards that still have the last flushed generation in memory, and its size there.
    kept: Vec<Arc<Buffers>>,
    kept_bytes: u64,
    pub active_bytes: u64,
    /// The size of the writes that are entering it, if they replace nothing. Other writers leave room for that.
    arriving_bytes: u64,
    /// The bytes that it may hold beyond its usual size. See [`Plan::lends_memory`].
    pub borrowed_bytes: u64,
    /// The newest generation that someone needs on disk.
    wanted: u64,
    /// The newest generation that is on disk.
    pub flushed: u64,
    /// The number of writes in those generations.
    pub flushed_writes: u64,
    /// The times of the first and the last write of the active generation.
    first_write: Instant,
    last_write: Instant,
    /// When the last large generation ended.
    last_large: Option<Instant>,
    /// The same for one that was written fast enough to fill up before it grew old.
    last_fast: Option<Instant>,
    pub level_0_runs: usize,
    /// The number of runs in level 0 at which writers wait.
    level_0_runs_max: usize,
    /// The time from which the next write may go ahead, while writers are slowed down.
    next_write: Instant,
    pub disk_bytes: u64,
    /// The input of the next compaction of level 0. A load makes it larger than usual.
    level_0_merge_bytes: u64,
    /// The size of the tables that are on disk only because views hold them.
    frozen_bytes: u64,
    /// See [`Plan::has_ample_room`].
    pub has_ample_room: bool,
    /// Whether a flush waits for disk space.
    pub cannot_flush: bool,
    /// Whether a compaction does.
    pub cannot_compact: bool,
    /// Since when either has held up writers.
    stuck_since: Option<Instant>,
    pub is_closing: bool,
}

impl State {
    pub fn is_busy(&self) -> bool {
        self.active_bytes > GENERATION_BYTES_PER_AGE
            || self.last_large.is_some_and(|time| time.elapsed() < GENERATION_AGE_MAX)
    }

    /// Returns the age at which the active generation ends.
    pub fn age_max(&self) -> Duration {
        let bytes = if self.has_ample_room { self.active_bytes } else { 0 };
        GENERATION_AGE_MAX.mul_f64((bytes as f64 / GENERATION_BYTES_PER_AGE as f64).max(1.0))
    }

    fn has_few_writes(&self) -> bool {
        self.last_fast.is_none_or(|time| time.elapsed() >= IDLE_TIME)
    }

    /// Returns true if writers are slowed down until level 0 is compacted.
    pub fn slows_writers(&self) -> bool {
        self.level_0_runs + SLOW_RUNS >= self.level_0_runs_max
    }

    /// Lets level 0 grow to `runs`, until it is compacted.
    pub fn allow_runs(&mut self, runs: usize) {
        self.level_0_runs_max = self.level_0_runs_max.max(runs);
    }

    pub fn is_level_0_at_limit(&self) -> bool {
        self.level_0_runs >= self.level_0_runs_max
    }

    fn is_stuck(&self) -> bool {
        self.cannot_flush || self.cannot_compact && self.is_level_0_full()
    }

    /// Returns how long a writer that has added `bytes` has to wait. Writers slow down as level 0 nears its limit,
    /// where they would stop for a whole compaction.
    fn pace(&mut self, bytes: usize) -> Duration {
        if !self.slows_writers() || self.cannot_compact {
            return Duration::ZERO;
        }
        let spare_runs = self.level_0_runs_max.saturating_sub(self.level_0_runs).max(1);
        let (now, rate) = (Instant::now(), spare_runs * SLOW_BYTES_PER_SECOND);
        let turn = self.next_write.clamp(now, now + SLOW_WAIT_MAX);
        self.next_write = turn + Duration::from_secs_f64(bytes as f64 / rate as f64);
        turn - now
    }

    /// Without room to compact, level 0 may grow further, because deletes must pass it to free space.
    fn is_level_0_full(&self) -> bool {
        let max =
            if self.cannot_compact { LEVEL_0_RUNS_WITHOUT_ROOM / 2 } else { self.level_0_runs_max };
        self.level_0_runs >= max
    }
}

/// Disk space that other compactions leave alone until this is dropped.
pub(super) struct Room<'a>(&'a Tree, u64);

impl Drop for Room<'_> {
    fn drop(&mut self) {
        self.0.totals.claimed.fetch_sub(self.1, Relaxed);
    }
}

/// Counts a file that the tree does not list towards the node's disk use, until this is dropped.
pub(super) struct Unlisted(Arc<Totals>, u64);

impl Drop for Unlisted {
    fn drop(&mut self) {
        self.0.bytes.fetch_sub(self.1, Relaxed);
    }
}

/// A generation that has ended and is not on disk yet.
pub(super) struct Sealed {
    generation: u64,
    pub bytes: u64,
    shards: BTreeMap<ShardId, Arc<Buffers>>,
}

impl Tree {
    pub fn open(path: &Path, options: Options, totals: Arc<Totals>) -> Result<Self, StorageError> {
        let (gate, write_back) = (Arc::new(Gate::new(path)), WriteBack::new(path));
        let (lsm, seqno) = files::open(path, options, &gate, &write_back)?;
        let state = State {
            buffers: HashMap::new(),
            active: 1,
            written: BTreeMap::new(),
            kept: Vec::new(),
            kept_bytes: 0,
            active_bytes: 0,
            arriving_bytes: 0,
            borrowed_bytes: 0,
            wanted: 0,
            flushed: 0,
            last_write: Instant::now(),
            first_write: Instant::now(),
            last_large: None,
            last_fast: None,
            flushed_writes: 0,
            level_0_runs: 0,
            level_0_runs_max: LEVEL_0_RUNS_MAX,
            next_write: Instant::now(),
            disk_bytes: 0,
            level_0_merge_bytes: 0,
            frozen_bytes: 0,
            has_ample_room: false,
            cannot_flush: false,
            cannot_compact: false,
            stuck_since: None,
            is_closing: false,
        };
        let tree = Self {
            lookup: Lookup::new(&lsm),
            lsm,
            path: path.into(),
            options,
            feeds: FeedSync::default(),
            loaders: Arc::default(),
            values: ValueCache::new(options.value_cache_bytes()),
            write_back,
            obsolete: Obsolete::new(&gate),
            gate,
            seqno,
            tables: ArcSwap::default(),
            recent_ids: RecentIds::new(options.memory_bytes / ID_FILTER_ONE_IN),
            sizes: Sizes::default(),
            reads: Reads::new(),
            totals,
            compactions: RwLock::new(()),
            flushes: Mutex::new(()),
            frozen: Mutex::default(),
            rotation: RwLock::new(()),
            state: Mutex::new(state),
            changed: Condvar::new(),
        };
        tree.note_tables();
        let runs = tree.tables().level_0_runs().clamp(LEVEL_0_RUNS_MAX, LEVEL_0_RUNS_WHILE_LOADING);
        tree.state().allow_runs(runs + LEVEL_0_RUNS_AT_START);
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

    /// Returns a generation whose flush makes all writes of `shard` durable.
    pub fn last_generation(&self, shard: ShardId) -> u64 {
        let state = self.state();
        state.active - u64::from(!state.written.contains_key(&shard))
    }

    /// Returns the tables as of the last flush.
    pub fn tables(&self) -> Arc<Tables> {
        self.tables.load_full()
    }

    pub fn plan(&self, state: &State) -> Plan {
        let tables = self.tables.load();
        Plan {
            table_bytes: self.table_bytes(),
            generation_bytes: self.generation_bytes(),
            tree_bytes: state.disk_bytes,
            level_0_bytes: tables.level_bytes(0),
            newer_level_0_bytes: tables.newer_level_0_bytes(),
            level_0_tables: tables.level(0).count(),
            level_0_runs: tables.level_0_runs(),
            level_1_bytes: tables.level_bytes(tables.top_level()),
            read_cost: self.reads.cost(),
            has_reads: self.reads.are_recent(),
            has_few_writes: state.has_few_writes(),
            has_ample_room: state.has_ample_room,
            receives_shards: Arc::strong_count(&self.loaders) > 1,
        }
    }

    /// Returns the value of a key as of the last flush.
    pub fn get(&self, key: &[u8]) -> Result<Option<Slice>, StorageError> {
        self.get_in(&self.tables.load(), key)
    }

    /// Like [`get`](Self::get), if only these `tables` can have `key`.
    pub fn get_in(&self, tables: &Tables, key: &[u8]) -> Result<Option<Slice>, StorageError> {
        // No compaction would speed up the read of a key that is beyond all tables.
        if tables.around(key).next().is_none() {
            return Ok(None);
        }
        self.reads.note(LOOKUP_COST_BYTES, tables.level_0_runs());
        self.lookup.get(tables, key).map_err(|error| self.read_error(error))
    }

    /// Returns the items in `range` as of the last flush.
    pub fn range(
        &self,
        range: Range<Slice>,
    ) -> impl DoubleEndedIterator<Item = Result<Item, StorageError>> {
        let tables = self.tables.load();
        self.reads.note(SEEK_COST_BYTES, tables.level_0_runs());
        tables.items(&range).map(|item| {
            let InternalValue { key, value } = item.map_err(|error| self.read_error(error))?;
            let value = (!key.is_tombstone()).then_some(value);
            Ok((key.user_key, value))
        })
    }

    /// Returns the keys in `range` as of the last flush. Call [`note_tables`](Self::note_tables)
    /// after dropping the result.
    pub fn freeze(&self, range: &Range<Slice>) -> Arc<Tables> {
        let mut all = lock(&self.frozen);
        let frozen = Arc::new(self.tables().select(range, |_| true));
        all.push(Arc::downgrade(&frozen));
        frozen
    }

    /// Adds `writes` to the `buffers` of a shard, and returns their generation. Waits while flushes or
    /// compactions are behind.
    pub fn write(
        &self,
        shard: ShardId,
        buffers: &Arc<Buffers>,
        writes: &Writes,
    ) -> Result<u64, StorageError> {
        let estimate = write_buffer::memory_bytes(writes) as u64;
        let (rotation, generation) = loop {
            self.wait_until(|state| self.takes_writes(state), State::is_stuck)?;
            let rotation = self.rotation.read().unwrap_or_else(PoisonError::into_inner);
            let mut state = self.state();
            if self.takes_writes(&state) {
                state.arriving_bytes += estimate;
                break (rotation, state.active);
            }
        };
        let evict = |owner: &_, key: &[u8]| self.values.remove(owner, key);
        let Growth { is_first, bytes } = buffers.lock().commit(writes, evict);
        let ids = writes.iter().filter_map(|(key, _)| key.strip_prefix(&recent_ids::PREFIX));
        self.recent_ids.add(shard, ids);

        let mut state = self.state();
        if is_first {
            state.written.insert(shard, Arc::clone(buffers));
        }
        let may_have_waiters = !self.takes_writes(&state);
        state.arriving_bytes -= estimate;
        self.count_write(&mut state, bytes as u64);
        if may_have_waiters || self.is_full(&state) {
            self.changed.notify_all();
        }
        let pause = state.pace(bytes);
        drop((state, rotation));
        thread::sleep(pause);
        Ok(generation)
    }

    fn takes_writes(&self, state: &State) -> bool {
        state.active_bytes + state.arriving_bytes < self.active_bytes_max(state)
            && !state.is_level_0_full()
    }

    fn count_write(&self, state: &mut State, bytes: u64) {
        state.last_write = Instant::now();
        if state.active_bytes == 0 {
            state.first_write = state.last_write;
        }
        let was_small = state.active_bytes < self.generation_bytes();
        state.active_bytes += bytes;
        if state.borrowed_bytes > 0 {
            if was_small && state.active_bytes >= self.generation_bytes() {
                // Larger generations end less often, which must not look like slower writers.
                state.last_fast = Some(state.last_write);
                // The last flush may be long ago.
                state.borrowed_bytes = state.borrowed_bytes.min(self.spare_bytes(state, 0));
            }
            if self.reads.are_recent() {
                state.borrowed_bytes = 0;
            }
        }
    }

    /// Returns what the active generation may borrow, while another one of `sealed` bytes is in memory.
    fn spare_bytes(&self, state: &State, sealed: u64) -> u64 {
        let cached = self.values.bytes() + self.lsm.tree_config().cache.size();
        let sealed = sealed + state.kept_bytes;
        if self.plan(state).lends_memory() { self.options.spare_bytes(cached, sealed) } else { 0 }
    }

    /// Returns when `generation` is on disk. Concurrent callers share a flush.
    pub fn flush(&self, generation: u64) -> Result<(), StorageError> {
        self.start_flush(generation);
        self.wait_until(|state| state.flushed >= generation, |state| state.cannot_flush)
    }

    /// Has `generation` written in the background. Returns false while flushes lack disk space, for
    /// which only [`flush`](Self::flush) has a time limit.
    pub fn start_flush(&self, generation: u64) -> bool {
        let mut state = self.state();
        if state.wanted < generation {
            state.wanted = generation;
            self.changed.notify_all();
        }
        !state.cannot_flush
    }

    /// Removes the tables that lie wholly in `range`. This may uncover older values in the range.
    pub fn drop_tables(&self, range: Range<Slice>) -> Result<(), StorageError> {
        let _compactions = self.pause_compactions();
        self.drop_range(range).map_err(|error| self.error(error))
    }

    /// Like [`drop_tables`](Self::drop_tables), for a caller that has paused the compactions.
    pub fn drop_range(&self, range: Range<Slice>) -> lsm_tree::Result<()> {
        self.update_list(|lsm| {
            lsm.drop_range(range)?;
            // The files stay on disk while an older version refers to them.
            lsm.get_version_history_lock().maintenance(&self.path, SeqNo::MAX)
        })
    }

    /// Runs an [update](Gate::update) of the list of tables, and shows its result to readers.
    pub fn update_list(
        &self,
        work: impl FnOnce(&AnyTree) -> lsm_tree::Result<()>,
    ) -> lsm_tree::Result<()> {
        self.gate.update(|| work(&self.lsm)).inspect(|()| self.note_tables())
    }

    pub fn share_compactions(&self) -> impl Sized {
        self.compactions.read().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn pause_compactions(&self) -> impl Sized {
        self.compactions.write().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn pause_flushes(&self) -> impl Sized {
        lock(&self.flushes)
    }

    pub fn free_bytes(&self) -> io::Result<u64> {
        (self.options.free_bytes)(&self.path)
    }

    /// Returns true if `bytes` fit on the disk, after removing the obsolete tables if necessary.
    pub fn make_room(&self, bytes: u64) -> io::Result<bool> {
        let fits = || self.free_bytes().map(|free| free >= bytes + ROOM_MARGIN_BYTES);
        Ok(fits()? || self.obsolete.remove_now() && fits()?)
    }

    /// Returns true if a running compaction of the node is going to give its room back.
    pub fn is_room_claimed(&self) -> bool {
        self.totals.claimed.load(Relaxed) > 0
    }

    /// Claims disk space for a compaction, if there is enough.
    pub fn claim_room(&self, bytes: u64) -> io::Result<Option<Room<'_>>> {
        let claimed = self.totals.claimed.fetch_add(bytes, Relaxed) + bytes;
        let room = Room(self, bytes);
        Ok(self.make_room(claimed)?.then_some(room))
    }

    pub fn count_unlisted(&self, bytes: u64) -> Unlisted {
        self.totals.bytes.fetch_add(bytes, Relaxed);
        Unlisted(Arc::clone(&self.totals), bytes)
    }

    /// Returns the size of the node's trees, and this one's room for a flush and a compaction.
    pub fn disk_use(&self) -> DiskUse {
        let level_0_merge = self.state().level_0_merge_bytes;
        DiskUse::shared(self.totals.bytes.load(Relaxed), self.reserve_bytes(level_0_merge))
    }

    /// Returns the room for a flush, and for a usual compaction or a `larger` one.
    fn reserve_bytes(&self, larger: u64) -> u64 {
        let flush = self.generation_bytes();
        let usual = self.state().disk_bytes.min(COMPACTION_GENERATIONS * flush);
        flush + usual.max(larger) + ROOM_MARGIN_BYTES
    }

    /// Returns the free space below which the disk counts as nearly full.
    pub fn tight_bytes(&self) -> u64 {
        2 * self.reserve_bytes(0) * self.options.trees + TIGHT_DISK_BYTES
    }

    /// Updates and returns [`State::has_ample_room`].
    pub fn check_room(&self) -> io::Result<bool> {
        let is_ample = self.free_bytes()? >= AMPLE_ROOM_FACTOR * self.tight_bytes();
        self.state().has_ample_room = is_ample;
        Ok(is_ample)
    }

    pub fn is_running(&self) -> bool {
        !self.state().is_closing && self.check().is_ok()
    }

    /// Fails if a flush or a compaction has failed.
    pub fn check(&self) -> Result<(), StorageError> {
        self.gate.failure().cloned().map_or(Ok(()), Err)
    }

    /// Makes all later calls fail.
    pub fn fail(&self, error: StorageError) {
        self.gate.close(|| error);
        for view in lock(&self.frozen).iter().filter_map(Weak::upgrade) {
            self.gate.keep(view.iter());
        }
        self.update(|_| ());
    }

    pub fn error(&self, error: impl Into<lsm_tree::Error>) -> StorageError {
        StorageError::of(&self.path, error)
    }

    pub fn read_error(&self, error: lsm_tree::Error) -> StorageError {
        StorageError::of_read(&self.path, error)
    }

    /// Ends the active generation. The previous one must have been [stored](Self::store).
    pub fn seal(&self) -> Sealed {
        let kept = mem::take(&mut self.state().kept);
        drop(Vec::from_iter(kept.iter().map(|buffers| buffers.lock().flushed.take())));
        let _rotation = self.rotation.write().unwrap_or_else(PoisonError::into_inner);
        let written = Vec::from_iter(self.state().written.values().cloned());
        written.iter().for_each(|buffers| buffers.seal());
        self.update(|state| {
            let shards = mem::take(&mut state.written);
            state.buffers.retain(|_, buffers| buffers.strong_count() > 0);
            (state.active, state.kept_bytes) = (state.active + 1, 0);
            let bytes = mem::take(&mut state.active_bytes);
            if bytes >= self.generation_bytes() / 4 {
                state.last_large = Some(Instant::now());
                let filled = bytes as f64 / self.generation_bytes() as f64;
                if state.first_write.elapsed() < GENERATION_AGE_MAX.mul_f64(filled.min(1.0)) {
                    state.last_fast = state.last_large;
                }
            }
            state.borrowed_bytes = self.spare_bytes(state, bytes);
            Sealed { generation: state.active - 1, bytes, shards }
        })
    }

    /// Writes a generation to disk, as one new run of level 0, unless the tree has stopped meanwhile.
    pub fn store(&self, sealed: Sealed) -> lsm_tree::Result<()> {
        // The generation has the records that say where the feeds end.
        self.gate.write(|| Ok(sync_feeds(&self.feeds)?))?;
        let _flushes = self.pause_flushes();
        if !self.is_running() {
            return Ok(());
        }
        // Each buffer is sorted just before it is written, which finds it in the processor's cache.
        let shards = sealed.shards.iter();
        let buffers = shards.filter_map(|(shard, buffers)| Some((*shard, buffers.sealed()?)));
        let items = buffers.flat_map(|(shard, buffer)| {
            buffer.into_items(shard).map(|(key, value)| {
                let kind = if value.is_some() { ValueType::Value } else { ValueType::Tombstone };
                Ok(InternalValue::from_components(key, value.unwrap_or_default(), 0, kind))
            })
        });
        let mut writes = 0;
        let tables = self.add_run(items.inspect(|_| writes += 1))?;
        self.recent_ids.note_flush(sealed.generation, tables);
        self.note_tables();
        let (mut kept, mut kept_bytes) = (Vec::new(), 0);
        for buffers in sealed.shards.into_values() {
            let bytes = buffers.release();
            kept.extend((bytes > 0).then_some(buffers));
            kept_bytes += bytes as u64;
        }
        self.update(|state| {
            (state.kept, state.kept_bytes) = (kept, kept_bytes);
            state.flushed = sealed.generation;
            state.flushed_writes += writes;
            state.borrowed_bytes = self.spare_bytes(state, 0);
        });
        Ok(())
    }

    /// Returns a sequence number above those of all stored items.
    pub fn next_seqno(&self) -> SeqNo {
        self.seqno.next()
    }

    /// Stores sorted `items` as the newest versions of their keys, and returns their tables. Flushes must be
    /// paused.
    pub fn add_run(
        &self,
        items: impl Iterator<Item = lsm_tree::Result<InternalValue>>,
    ) -> lsm_tree::Result<Vec<TableId>> {
        let (seqno, mut write_back) = (self.next_seqno(), self.write_back.clone());
        let mut renew = |mut item: InternalValue| {
            write_back.note(item.key.user_key.len() + item.value.len());
            item.key.seqno = seqno;
            self.gate.pass().map(|()| item)
        };
        let items = items.map(|item| item.and_then(&mut renew));
        let tables = self.gate.write(|| self.lsm.flush_to_tables(items))?;
        let tables = tables.map(|(tables, _)| tables).unwrap_or_default();
        if !tables.is_empty() {
            self.update_list(|lsm| lsm.register_tables(&tables, None, None, &[], SeqNo::MAX))?;
        }
        Ok(tables.iter().map(Table::id).collect())
    }

    /// Shows the current tables to readers, after they may have changed.
    pub fn note_tables(&self) {
        let mut frozen = lock(&self.frozen);
        let current = Arc::new(Tables::of(&self.lsm));
        frozen.retain(|view| view.strong_count() > 0);
        let mut sizes = HashMap::new();
        for view in frozen.iter().filter_map(Weak::upgrade) {
            sizes.extend(view.iter().map(|table| (table.id(), tables::bytes(table))));
        }
        for table in current.iter() {
            sizes.remove(&table.id());
        }
        let (runs, bytes) = (current.level_0_runs(), current.bytes());
        // A larger level 1 can shrink first, in small steps.
        let level_1_max = self.table_bytes() * u64::from(LEVEL_0_TABLES_WHILE_LOADING);
        let merge =
            current.level_bytes(0) + current.level_bytes(current.top_level()).min(level_1_max);
        let listed: HashSet<_> = current.iter().map(Table::id).collect();
        self.sizes.retain(&current);
        self.recent_ids.publish(&current);
        let previous = self.tables.swap(current);
        if self.state().has_ample_room {
            let is_unused = |id| !listed.contains(&id) && !sizes.contains_key(&id);
            let unused = previous.iter().filter(|table| is_unused(table.id()));
            self.obsolete
                .add(unused.map(|it| (it.clone(), self.count_unlisted(tables::bytes(it)))));
        }
        self.update(|state| {
            if runs < mem::replace(&mut state.level_0_runs, runs) {
                state.level_0_runs_max = LEVEL_0_RUNS_MAX;
                self.reads.note_merge();
            }
            state.level_0_merge_bytes = merge;
            self.set_bytes(state, bytes, sizes.values().sum());
        });
        // Removing the files that are no longer used can be slow.
        drop((frozen, previous));
    }

    fn set_bytes(&self, state: &mut State, disk_bytes: u64, frozen_bytes: u64) {
        let growth =
            (disk_bytes + frozen_bytes).wrapping_sub(state.disk_bytes + state.frozen_bytes);
        self.totals.bytes.fetch_add(growth, Relaxed);
        (state.disk_bytes, state.frozen_bytes) = (disk_bytes, frozen_bytes);
    }

    /// Returns true if the active generation is full, wanted, idle or old.
    pub fn needs_flush(&self, state: &State) -> bool {
        let is_old = || {
            state.last_write.elapsed() >= IDLE_TIME
                || state.first_write.elapsed() >= state.age_max()
        };
        self.is_full(state) || state.wanted > state.flushed || state.active_bytes > 0 && is_old()
    }

    pub fn table_bytes(&self) -> u64 {
        self.generation_bytes().min(TABLE_BYTES_MAX)
    }

    pub fn state(&self) -> MutexGuard<'_, State> {
        lock(&self.state)
    }

    /// Changes the state, and wakes all threads that wait for it.
    pub fn update<T>(&self, change: impl FnOnce(&mut State) -> T) -> T {
        let mut state = self.state();
        let result = change(&mut state);
        state.stuck_since =
            state.is_stuck().then(|| state.stuck_since.unwrap_or_else(Instant::now));
        drop(state);
        self.changed.notify_all();
        result
    }

    /// Waits until the state changes, or for `time`.
    pub fn pause<'a>(&self, state: MutexGuard<'a, State>, time: Duration) -> MutexGuard<'a, State> {
        self.changed.wait_timeout(state, time).unwrap_or_else(PoisonError::into_inner).0
    }

    /// All callers share one time limit for disk space, or they would occupy the core's threads in turn.
    fn wait_until(
        &self,
        is_done: impl Fn(&State) -> bool,
        lacks_space: fn(&State) -> bool,
    ) -> Result<(), StorageError> {
        let mut state = self.state();
        loop {
            self.check()?;
            if is_done(&state) {
                return Ok(());
            }
            let is_over = |since: Instant| since.elapsed() > self.options.wait_max;
            if lacks_space(&state) && state.stuck_since.is_some_and(is_over) {
                return Err(StorageError::full(&self.path));
            }
            state = self.pause(state, POLL_INTERVAL);
        }
    }

    pub fn generation_bytes(&self) -> u64 {
        self.options.generation_bytes()
    }

    pub fn is_full(&self, state: &State) -> bool {
        state.active_bytes >= self.active_bytes_max(state)
    }

    fn active_bytes_max(&self, state: &State) -> u64 {
        self.generation_bytes() + state.borrowed_bytes
    }
}

impl Drop for Tree {
    fn drop(&mut self) {
        self.set_bytes(&mut self.state(), 0, 0);
    }
}

pub(super) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
